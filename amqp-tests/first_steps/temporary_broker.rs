//! `warren server --temporary` and `warren demo`: start, end, reset and alarms. The clock is in `test_clock.rs`.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value as Json, json};

use crate::support::program::run;
use crate::support::wire::*;

const HOUR_MS: u64 = 3_600_000;

fn spawn(dir: &Path, arguments: &[&str]) -> Child {
    let mut command = Command::new(program());
    command.args(arguments).env("TMPDIR", dir).stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(Stdio::null()).spawn().expect("the program starts")
}

fn terminate(child: &Child) {
    let status = Command::new("sh").args(["-c", &format!("kill {}", child.id())]).status();
    assert!(status.expect("sh runs").success());
}

fn entries(dir: &Path) -> usize {
    std::fs::read_dir(dir).expect("a directory").count()
}

#[test]
fn a_start_that_fails_leaves_no_directory() {
    let (dir, port) = (tempfile::tempdir().expect("a directory"), std::net::TcpListener::bind("127.0.0.1:0"));
    let in_use = port.as_ref().expect("a port").local_addr().expect("an address").to_string();
    let tmp = ("TMPDIR", dir.path().to_str().expect("a path"));
    let cases: [(&[_], &[_], _); 3] = [
        (&[tmp], &["--data-dir", "data"], "cannot be used with '--data-dir"),
        (
            &[tmp, ("WARREN_CLUSTER__SEEDS", "127.0.0.1:25682")],
            &[],
            "cannot be used with a [cluster] section",
        ),
        (&[tmp], &["--bind", in_use.as_str()], in_use.as_str()),
    ];
    for (variables, options, text) in cases {
        let output = run(variables, &[&["server", "--temporary"], options].concat(), "");
        assert!(output.code != 0 && output.out.is_empty() && output.err.contains(text), "{}", output.err);
        assert_eq!(entries(dir.path()), 0);
    }
}

#[test]
fn only_administrators_of_a_temporary_broker_have_the_requests() {
    let (Some(temporary), Some(other)) = (Broker::temporary(), Broker::own()) else { return };
    HttpApi::of(&temporary).put("/users/watcher", &json!({"password": "secret", "tags": "monitoring"}));
    for (broker, user, password, status) in
        [(&temporary, "watcher", "secret", 401), (&other, "guest", "guest", 404)]
    {
        // A new connection each time: the server may close one whose body it has not read.
        let api = || HttpApi::of(broker).with_login(user, password);
        let body = json!({"advance_ms": 1});
        let posts = ["/test/clock", "/test/reset"].map(|path| api().post(path, &body).0);
        let alarms = [api().put("/test/alarms/memory", &body).0, api().delete("/test/alarms/disk").0];
        assert_eq!((posts, alarms), ([status; 2], [status; 2]));
    }
    assert_eq!(HttpApi::of(&temporary).put("/test/alarms/fire", &json!({})).0, 404);
}

#[test]
fn an_alarm_of_a_test_blocks_publishers_until_the_test_ends_it() {
    let Some(broker) = Broker::temporary() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    for resource in ["memory", "disk"] {
        let path = format!("/test/alarms/{resource}");
        assert_eq!(api.put(&path, &json!({})).0, 204);
        ch.put("q", "m");
        assert_eq!(conn.next(0).method().is((10, 60)).short(), format!("low on {resource}"));
        // Longer than the interval of the real checks, which find no shortage.
        conn.next_within(1, std::time::Duration::from_millis(300)).expect_silence();
        assert_eq!(api.get("/health/checks/alarms").0, 503);
        assert_eq!(api.delete(&path).0, 204);
        conn.next(0).method().is((10, 61));
        assert!(ch.confirm().acked);
    }
}

#[test]
fn a_reset_returns_to_the_state_after_the_start() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("definitions.json");
    let queue =
        json!({"name": "loaded", "vhost": "/", "durable": true, "auto_delete": false, "arguments": {}});
    // Neither may cost the test its login, or a reset its shovel.
    let users = ["ann", "guest"].map(|name| json!({"name": name, "password": "other", "tags": ""}));
    let value = json!({"src-uri": "amqp://ann:other@127.0.0.1:1", "src-queue": "far", "dest-uri": "amqp://127.0.0.1:1", "dest-queue": "loaded"});
    let shovel = json!({"component": "shovel", "vhost": "/", "name": "s", "value": value});
    let definitions = json!({"queues": [queue], "users": users, "parameters": [shovel]});
    std::fs::write(&file, definitions.to_string()).expect("a file");
    let Some(broker) = Broker::temporary_with(&format!("[management]\nload_definitions = {file:?}")) else {
        return;
    };
    let api = HttpApi::of(&broker);
    let now_ms = || api.post("/test/clock", &json!({"advance_ms": 0})).1["now_ms"].as_u64().expect("a time");
    let (initial, started_ms) = (api.get("/definitions").1, now_ms());
    for _ in 0..2 {
        let conn = broker.connect();
        let ch = conn.channel(1);
        assert_eq!(ch.counts("loaded").0, 0);
        ch.queue_declare("own").exclusive().ok();
        ch.exchange_declare("x", "topic").durable().ok();
        ch.confirm_select().ok();
        ch.publish("", "loaded", "m").persistent().send();
        assert!(ch.confirm().acked, "no alarm is left");
        for (path, body) in [
            ("/vhosts/other", json!({})),
            ("/users/other", json!({"password": "secret", "tags": ""})),
            ("/user-limits/guest/max-connections", json!({"value": 1})),
            ("/policies/%2F/p", json!({"pattern": "", "definition": {"max-length": 1}})),
            ("/global-parameters/cluster_name", json!({"value": "changed"})),
            ("/test/alarms/memory", json!({})),
        ] {
            assert!(api.put(path, &body).0 < 300, "{path}");
        }
        assert_eq!(HttpApi::of(&broker).post("/vhosts/other/deletion/protection", &json!({})).0, 204);
        assert_eq!(api.post("/cluster/drain", &json!({})).0, 200);
        broker.advance(1000 * HOUR_MS);
        assert!(now_ms() >= started_ms + 1000 * HOUR_MS);
        assert_eq!(api.post("/test/reset", &json!({})), (204, Json::Null));
        conn.expect_close_code(&[320]);
        assert_eq!(api.get("/health/checks/is-in-service").0, 200);
        assert_eq!(api.get("/definitions").1, initial);
        assert_eq!(api.get("/connections").1, json!([]));
        assert_eq!(api.get("/overview").1["message_stats"]["publish"].as_u64().unwrap_or(0), 0);
        assert!(now_ms() < started_ms + HOUR_MS);
    }
}

#[test]
fn the_demo_has_retries_delays_a_stream_and_a_dead_letter() {
    /// The demo does not end with its standard input, so a test that fails must end it.
    struct Demo(Child);
    impl Drop for Demo {
        fn drop(&mut self) {
            terminate(&self.0);
            let _ = self.0.wait();
        }
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut demo =
        Demo(spawn(dir.path(), &["demo", "--bind", "127.0.0.1:0", "--management-bind", "127.0.0.1:0"]));
    drop(demo.0.stdin.take());
    let mut lines = BufReader::new(demo.0.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
    let line = lines.find(|line| line.starts_with("the web UI is at")).expect("an address");
    let api = HttpApi::at(line.split(['/', ' ']).find(|part| part.starts_with("127.")).expect("an address"));
    let number = |path: &str, field: &str| api.get(path).1.pointer(field).and_then(Json::as_u64).unwrap_or(0);
    for (path, field) in [
        ("/queues/%2F/payments.failed", "/messages"),
        ("/queues/%2F/payments", "/message_stats/redeliver"),
        ("/queues/%2F/order-events", "/message_stats/ack"),
        ("/queues/%2F/invoices.waiting", "/messages"),
        ("/queues/%2F/mails", "/message_stats/ack"),
        ("/queues/%2F/tracking", "/message_stats/ack"),
        ("/failures", "/0/count"),
        ("/undeliverable", "/0/count"),
        ("/jobs", "/0/done"),
    ] {
        eventually(&format!("{field} of {path}"), || {
            assert_eq!(api.post("/test/clock", &json!({"advance_ms": 1000})).0, 200);
            (number(path, field) > 0).then_some(())
        });
    }
    assert!(number("/exchanges/%2F/shop.later", "/messages_delayed") > 0);
    assert_eq!(number("/overview", "/object_totals/connections"), 8, "six clients and a shovel");
    drop(demo);
    assert_eq!(entries(dir.path()), 0);
}

mod measurements {
    use super::*;

    #[test]
    fn twenty_brokers_start_at_once_and_leave_nothing_behind() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut children: Vec<_> = (0..20).map(|_| spawn(dir.path(), &["server", "--temporary"])).collect();
        let connect = |child: &mut Child| {
            let (mut output, mut line) =
                (BufReader::new(child.stdout.take().expect("a pipe")), String::new());
            output.read_line(&mut line).expect("a line");
            let line: Json = serde_json::from_str(&line).expect("JSON");
            assert_eq!(line["pid"], child.id());
            let address = line["amqp_url"].as_str().and_then(|url| url.strip_prefix("amqp://guest:guest@"));
            let conn = Dial::to(address.and_then(|rest| rest.strip_suffix("/%2F")).expect("a URL")).open();
            conn.channel(1).queue_declare("own").exclusive().ok();
            (conn, output)
        };
        let clients: Vec<_> = children.iter_mut().map(connect).collect();
        assert_eq!(entries(dir.path()), 20);
        // `wait` would close the standard input, so that SIGTERM would not be tested.
        children[..10].iter().for_each(terminate);
        children[10..].iter_mut().for_each(|child| drop(child.stdin.take()));
        for (child, (_conn, mut output)) in children.iter_mut().zip(clients) {
            assert!(eventually("the end", || child.try_wait().expect("a child")).success());
            assert_eq!(output.read_to_end(&mut Vec::new()).expect("an end"), 0, "there is only one line");
        }
        assert_eq!(entries(dir.path()), 0);
    }
}
