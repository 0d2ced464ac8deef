//! Every subcommand of the command line, used with a real broker.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::resources::alarms::NO_DISK;
use crate::support::broker::{Broker, program};
use crate::support::program::{run, warren};
use crate::support::wait::eventually;

fn names(list: &Value) -> Vec<&str> {
    let rows = list.as_array().expect("a list");
    rows.iter().filter_map(|row| row["name"].as_str()).filter(|name| !name.starts_with("amq.")).collect()
}

#[test]
fn declared_objects_are_listed_until_deleted() {
    let Some(broker) = Broker::own() else { return };
    let go = |arguments: &[&str]| warren(&broker, arguments).expect_success();
    go(&["declare", "vhost", "v 1", "--description", "for tests"]);
    go(&["declare", "permissions", "guest", "--vhost", "v 1"]);
    go(&["declare", "queue", "a/b", "--vhost", "v 1", "--argument", "x-max-length=5", "--type", "quorum"]);
    go(&["declare", "queue", "plain", "-V", "v 1"]);
    go(&["declare", "exchange", "x", "topic", "-V", "v 1"]);
    go(&["declare", "binding", "x", "a/b", "--key", "k.#", "-V", "v 1", "-a", "n=1"]);
    let queues = go(&["list", "queues", "--vhost", "v 1", "--output", "json"]).json();
    assert_eq!(names(&queues), ["a/b", "plain"]);
    let queue = queues.as_array().and_then(|rows| rows.first().cloned()).expect("a queue");
    assert_eq!(queue["arguments"]["x-max-length"], json!(5));
    assert_eq!(queue["arguments"]["x-queue-type"], json!("quorum"));
    let sorted = go(&["list", "queues", "-V", "v 1", "--sort", "-name", "-c", "name", "-o", "tsv"]);
    assert_eq!(sorted.out, "name\nplain\na/b\n");
    let filtered =
        go(&["list", "queues", "-V", "v 1", "--filter", "^pl", "-c", "name,durable", "-o", "json"]);
    assert_eq!(filtered.json(), json!([{"name": "plain", "durable": true}]));
    let table = go(&["list", "exchanges", "-V", "v 1"]);
    assert!(table.out.lines().next().is_some_and(|head| head.starts_with("vhost")), "{}", table.out);
    let bindings = go(&["list", "bindings", "-V", "v 1", "-f", "source=x", "-o", "json"]).json();
    assert_eq!(bindings[0]["routing_key"], json!("k.#"));
    assert_eq!(bindings[0]["arguments"], json!({"n": 1}));
    go(&["delete", "binding", "x", "a/b", "--key", "k.#", "-V", "v 1"]);
    assert_eq!(warren(&broker, &["delete", "binding", "x", "a/b", "--key", "k.#", "-V", "v 1"]).code, 4);
    go(&["delete", "queue", "a/b", "-V", "v 1"]);
    go(&["delete", "exchange", "x", "-V", "v 1"]);
    assert_eq!(names(&go(&["list", "queues", "-V", "v 1", "-o", "json"]).json()), ["plain"]);
    go(&["delete", "vhost", "v 1"]);
    assert_eq!(names(&go(&["list", "vhosts", "-o", "json"]).json()), ["/"]);
}

#[test]
fn policies_and_limits_are_set_listed_and_deleted() {
    let Some(broker) = Broker::own() else { return };
    let go = |arguments: &[&str]| warren(&broker, arguments).expect_success();
    go(&["set", "policy", "p", "^q", r#"{"max-length": 7}"#, "--apply-to", "queues", "--priority", "-1"]);
    go(&["set", "operator-policy", "o", "^q", r#"{"max-length": 9}"#, "--apply-to", "queues"]);
    go(&["set", "vhost-limit", "max-queues", "40"]);
    let policies = go(&["list", "policies", "-o", "json"]).json();
    assert_eq!(policies[0]["definition"], json!({"max-length": 7}));
    assert_eq!(policies[0]["priority"], json!(-1));
    assert_eq!(names(&go(&["list", "operator-policies", "-o", "json"]).json()), ["o"]);
    let limits = go(&["list", "limits", "-o", "json"]).json();
    assert_eq!(limits, json!([{"kind": "vhost", "name": "/", "limits": {"max-queues": 40}}]));
    go(&["delete", "policy", "p"]);
    go(&["delete", "operator-policy", "o"]);
    go(&["delete", "vhost-limit", "max-queues"]);
    assert_eq!(go(&["list", "policies", "-o", "json"]).json(), json!([]));
    let bad = warren(&broker, &["set", "policy", "p", "^q", r#"{"no-such": 7}"#]);
    assert_eq!(bad.code, 2);
    assert!(bad.err.contains("not recognised"), "{}", bad.err);
    assert_eq!(warren(&broker, &["set", "policy", "p", "^q", "7"]).code, 1);
}

#[test]
fn users_permissions_and_limits_are_set_listed_and_deleted() {
    let Some(broker) = Broker::own() else { return };
    let go = |arguments: &[&str]| warren(&broker, arguments).expect_success();
    let variables = [("WARREN_NODE", broker.management())];
    run(&variables, &["declare", "user", "ann", "--password-stdin", "--tags", "management"], "se cret\n")
        .expect_success();
    go(&["declare", "permissions", "ann", "^ann", ".*", "x"]);
    go(&["set", "topic-permissions", "ann", "amq.topic", "^a", "^b"]);
    go(&["set", "user-limit", "ann", "max-channels", "5"]);
    run(&variables, &["list", "queues", "-u", "ann", "-p", "se cret"], "").expect_success();
    let permissions = go(&["list", "permissions", "-f", "user=ann", "-o", "json"]).json();
    let wanted = json!([{"user": "ann", "vhost": "/", "configure": "^ann", "write": ".*", "read": "x"}]);
    assert_eq!(permissions, wanted);
    let topics = go(&["list", "topic-permissions", "-c", "exchange,write,read", "-o", "tsv"]);
    assert_eq!(topics.out, "exchange\twrite\tread\namq.topic\t^a\t^b\n");
    let limits = go(&["list", "limits", "-o", "json"]).json();
    assert_eq!(limits, json!([{"kind": "user", "name": "ann", "limits": {"max-channels": 5}}]));
    go(&["delete", "user-limit", "ann", "max-channels"]);
    go(&["delete", "topic-permissions", "ann"]);
    go(&["delete", "permissions", "ann"]);
    go(&["delete", "user", "ann"]);
    assert_eq!(names(&go(&["list", "users", "-o", "json"]).json()), ["guest"]);
}

#[test]
fn set_user_keeps_properties_that_are_not_given() {
    let Some(broker) = Broker::own() else { return };
    let tags = || warren(&broker, &["list", "users", "-f", "name=ann", "-c", "tags", "-o", "json"]).json();
    let log_in = |password: &str| {
        run(&[("WARREN_NODE", broker.management())], &["list", "queues", "-u", "ann", "-p", password], "")
    };
    warren(&broker, &["declare", "user", "ann", "--new-password", "one", "--tags", "management"])
        .expect_success();
    warren(&broker, &["set", "user", "ann", "--tags", "monitoring"]).expect_success();
    assert_eq!(tags(), json!([{"tags": ["monitoring"]}]));
    log_in("one").expect_success();
    warren(&broker, &["set", "user", "ann", "--new-password", "two"]).expect_success();
    assert_eq!(tags(), json!([{"tags": ["monitoring"]}]));
    log_in("two").expect_success();
    assert_eq!(log_in("one").code, 2);
}

#[test]
fn close_connection_sends_the_reason_to_the_client() {
    let Some(broker) = Broker::own() else { return };
    let connection = broker.connect();
    let name = eventually("the connection to be listed", || {
        let list = warren(&broker, &["list", "connections", "-o", "json"]).json();
        list[0]["name"].as_str().map(str::to_owned)
    });
    warren(&broker, &["close", "connection", &name, "--reason", "to move on"]).expect_success();
    connection.expect_close(320, (0, 0), "CONNECTION_FORCED - to move on");
}

#[test]
fn publish_converts_message_properties() {
    let Some(broker) = Broker::own() else { return };
    warren(&broker, &["declare", "queue", "q"]).expect_success();
    let properties =
        ["expiration=60000", "message_id=7", "priority=4", "delivery_mode=2", r#"headers={"a": 1}"#];
    let properties = properties.iter().flat_map(|property| ["--property", *property]);
    let arguments: Vec<_> = ["publish", "", "q", "hello"].into_iter().chain(properties).collect();
    warren(&broker, &arguments).expect_success();
    let got = warren(&broker, &["get", "q", "-o", "json"]).json();
    let expected = json!({
        "expiration": "60000", "message_id": "7", "priority": 4, "delivery_mode": 2, "headers": {"a": 1},
    });
    assert_eq!(got[0]["properties"], expected);
}

#[test]
fn messages_are_published_browsed_consumed_and_purged() {
    let Some(broker) = Broker::own() else { return };
    let go = |arguments: &[&str]| warren(&broker, arguments).expect_success();
    go(&["declare", "queue", "q"]);
    go(&["publish", "", "q", "one", "--property", "content_type=text/plain"]);
    run(&[("WARREN_NODE", broker.management())], &["publish", "", "q"], "two\n").expect_success();
    let got = go(&["get", "q", "-n", "5", "-o", "json"]).json();
    assert_eq!(got[0]["payload"], json!("one"));
    assert_eq!(got[0]["properties"]["content_type"], json!("text/plain"));
    assert_eq!(got[1]["payload"], json!("two\n"));
    assert_eq!(go(&["peek", "q", "-o", "json"]).json().as_array().map(Vec::len), Some(2));
    assert_eq!(go(&["get", "q", "--ack", "-o", "json"]).json()[0]["payload"], json!("one"));
    go(&["pause", "q"]);
    let paused = go(&["list", "queues", "--filter", "state=paused", "-c", "name", "-o", "json"]);
    assert_eq!(paused.json(), json!([{"name": "q"}]));
    go(&["resume", "q"]);
    go(&["purge", "q"]);
    assert_eq!(go(&["get", "q", "-o", "json"]).json(), json!([]));
    let lost = warren(&broker, &["publish", "", "nowhere", "x"]);
    assert_eq!(lost.code, 4, "{}", lost.err);
    let missing = warren(&broker, &["purge", "nowhere"]);
    assert_eq!((missing.code, &*missing.err), (4, "warren: no queue 'nowhere' in vhost '/'\n"));
}

#[test]
fn move_waits_until_all_messages_are_moved() {
    let Some(broker) = Broker::own() else { return };
    let go = |arguments: &[&str]| warren(&broker, arguments).expect_success();
    for queue in ["from", "to"] {
        go(&["declare", "queue", queue]);
    }
    go(&["publish", "", "from", "a"]);
    go(&["publish", "", "from", "b"]);
    let dry_run = go(&["move", "from", "to", "--dry-run", "-o", "json"]).json();
    assert_eq!(dry_run["matched"], json!(2));
    go(&["move", "from", "to"]);
    assert_eq!(go(&["get", "from", "-o", "json"]).json(), json!([]));
    assert_eq!(go(&["get", "to", "-n", "9", "-o", "json"]).json().as_array().map(Vec::len), Some(2));
}

#[test]
fn redrive_fails_if_messages_stay_in_the_queue() {
    let Some(broker) = Broker::own() else { return };
    warren(&broker, &["declare", "queue", "dead"]).expect_success();
    warren(&broker, &["publish", "", "dead", "not a dead letter"]).expect_success();
    let incomplete = warren(&broker, &["redrive", "dead"]);
    assert_eq!(incomplete.code, 6, "{}", incomplete.err);
    assert!(
        incomplete.err.contains("1 messages failed") && incomplete.err.contains("x-death"),
        "{}",
        incomplete.err
    );
}

#[test]
fn exit_codes_distinguish_errors() {
    let Some(broker) = Broker::own() else { return };
    assert_eq!(run(&[], &["list", "nothing-of-that-kind"], "").code, 1);
    assert_eq!(run(&[], &["no-such-command"], "").code, 1);
    let refused = warren(&broker, &["list", "queues", "--password", "wrong"]);
    assert_eq!(refused.code, 2, "{}", refused.err);
    assert!(refused.err.contains("guest") && refused.err.contains("--password"), "{}", refused.err);
    let unreachable = run(&[("WARREN_NODE", "http://127.0.0.1:1")], &["status"], "");
    assert_eq!(unreachable.code, 3);
    assert!(unreachable.err.contains("http://127.0.0.1:1"), "{}", unreachable.err);
    let missing = warren(&broker, &["delete", "queue", "none"]);
    assert_eq!(missing.code, 4);
    assert!(missing.err.contains("none"), "{}", missing.err);
    let unhealthy = warren(&broker, &["health", "port-listener/1"]);
    assert_eq!(unhealthy.code, 5, "{}", unhealthy.err);
    warren(&broker, &["health"]).expect_success();
}

#[test]
fn status_shows_the_node_of_an_alarm() {
    let Some(broker) = Broker::own_with(NO_DISK) else { return };
    let named = eventually("the alarm", || {
        let status = warren(&broker, &["status", "-o", "tsv"]).expect_success().out;
        let alarms =
            status.lines().find_map(|line| line.strip_prefix("alarms\t")).expect("a line").to_owned();
        (alarms != "none").then_some(alarms)
    });
    assert!(named.starts_with("disk on "), "{named}");
    let health = warren(&broker, &["health", "alarms"]);
    assert!(health.code == 5 && health.out.contains(&named), "{}", health.out);
}

#[test]
fn health_checks_respond_like_rabbitmqs() {
    let Some(broker) = Broker::own() else { return };
    let healthy_checks = [
        "alarms",
        "local-alarms",
        "certificate-expiration/4/weeks",
        "virtual-hosts",
        "quorum-queues-without-elected-leaders/all-vhosts",
        "metadata-store/initialized",
        "is-in-service",
        "reached-target-cluster-size",
    ];
    let checked = |checks: &[&str]| {
        let arguments = [&["health", "--output", "json"], checks].concat();
        let ran = warren(&broker, &arguments);
        let answers: Value = serde_json::from_str(&ran.out).unwrap_or_default();
        (ran.code, answers)
    };
    let (code, answers) = checked(&healthy_checks);
    assert_eq!(code, 0, "{answers}");
    for answer in answers.as_array().expect("a list") {
        assert_eq!(answer["response"], json!({"status": "ok"}), "{answer}");
    }
    let (code, answers) = checked(&["protocol-listener/amqp", "node-is-quorum-critical"]);
    assert_eq!(code, 0);
    assert_eq!(answers[0]["response"], json!({"status": "ok", "protocol": "amqp"}));
    assert_eq!(answers[1]["response"], json!({"status": "ok", "reason": "single node cluster"}));
    let (code, answers) = checked(&["port-listener/1"]);
    assert_eq!(code, 5);
    assert_eq!(answers[0]["response"]["reason"], json!("No active listener"));
    assert_eq!(answers[0]["response"]["missing"], json!(1));
    assert_eq!(checked(&["certificate-expiration/4/moons"]).0, 2);
    assert_eq!(checked(&["no-such-check"]).0, 4);
}

#[test]
fn help_has_examples_and_exit_codes() {
    let commands = [
        "status",
        "health",
        "list",
        "declare",
        "set",
        "delete",
        "purge",
        "pause",
        "resume",
        "close",
        "publish",
        "get",
        "peek",
        "move",
        "copy",
        "redrive",
        "offsets",
        "producers",
        "delayed",
        "transactions",
        "export",
        "import",
        "completions",
    ];
    let program_help = run(&[], &["--help"], "").expect_success().out;
    assert!(program_help.contains("Exit codes:"), "{program_help}");
    for command in commands {
        assert!(program_help.contains(command), "--help does not list {command}");
        let help = run(&[], &[command, "--help"], "").expect_success().out;
        assert!(
            help.contains("Examples:") && help.contains(&format!("warren {command}")),
            "{command}: {help}"
        );
    }
}

#[test]
fn completions_are_valid_shell_scripts() {
    for shell in ["bash", "zsh", "fish"] {
        let script = run(&[], &["completions", shell], "").expect_success().out;
        assert!(script.contains("warren") && script.contains("redrive"), "{shell}");
        if shell == "bash" {
            let file = tempfile::NamedTempFile::new().expect("a file");
            std::fs::write(file.path(), &script).expect("a file");
            let checked = Command::new("bash").arg("-n").arg(file.path()).status().expect("bash runs");
            assert!(checked.success());
        }
    }
}

#[test]
fn completions_ignore_a_closed_pipe() {
    let mut command = Command::new(program());
    command.args(["completions", "bash"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the program starts");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

#[test]
fn the_environment_overrides_the_file_with_the_node() {
    let Some(broker) = Broker::own() else { return };
    let file = tempfile::NamedTempFile::new().expect("a file");
    let text = format!("node = \"{}\"\nuser = \"guest\"\npassword = \"guest\"\n", broker.management());
    std::fs::write(file.path(), text).expect("a file");
    let path = file.path().to_str().expect("a path");
    run(&[("WARREN_CLI_CONFIG", path)], &["list", "users"], "").expect_success();
    let variables = [("WARREN_CLI_CONFIG", path), ("WARREN_NODE", "127.0.0.1:1")];
    let refused = run(&variables, &["list", "users"], "");
    assert!(refused.code == 1 && refused.err.contains("the stored login is for"), "{}", refused.err);
    let overridden = run(&variables, &["list", "users", "--send-stored-login"], "");
    assert_eq!(overridden.code, 3, "the environment overrides the file");
    std::fs::write(file.path(), "nod = 1\n").expect("a file");
    let bad = run(&[("WARREN_CLI_CONFIG", path)], &["list", "users"], "");
    assert_eq!(bad.code, 1);
    assert!(bad.err.contains("nod"), "{}", bad.err);
}

#[test]
fn a_redirect_is_not_followed() {
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = server.local_addr().expect("an address").to_string();
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            let (mut client, _) = server.accept().expect("a client");
            let response = "HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:1/\r\ncontent-length: 0\r\n\r\n";
            assert!(client.read(&mut [0; 4096]).expect("a request") > 0);
            client.write_all(response.as_bytes()).expect("a response");
            let _ = client.read_to_end(&mut Vec::new());
        });
        run(&[("WARREN_NODE", &address)], &["list", "users"], "")
    });
    assert!(output.code == 3 && output.err.contains("redirects to 'http://127.0.0.1:1/'"), "{}", output.err);
}

#[test]
fn names_are_escaped_in_all_output() {
    const NAME: &str = "a\u{1b}]0;x\u{7}\u{9b}\u{202e}\nforged";
    let Some(broker) = Broker::own() else { return };
    let mut texts = Vec::new();
    let mut go = |arguments: &[&str]| {
        let output = warren(&broker, arguments);
        texts.push(format!("{}{}", output.out, output.err));
        output
    };
    go(&["declare", "queue", "q"]).expect_success();
    go(&["declare", "binding", "amq.direct", "q", "--key", NAME]).expect_success();
    go(&["publish", "amq.direct", NAME, NAME]).expect_success();
    for format in ["text", "tsv", "json"] {
        go(&["list", "bindings", "-o", format]).expect_success();
        go(&["peek", "q", "-o", format]).expect_success();
        go(&["route", "amq.direct", NAME, "-o", format]).expect_success();
    }
    assert_eq!(go(&["get", "q", "-o", "json"]).json()[0]["payload"], NAME, "JSON stays exact");
    assert_eq!(go(&["why", NAME]).code, 4);
    for text in texts {
        let is_raw = text.contains(['\u{1b}', '\u{7}', '\u{9b}', '\u{202e}']) || text.contains("\nforged");
        assert!(!is_raw, "{text:?}");
    }
}

#[test]
fn each_command_has_a_manual_page() {
    let folder = crate::support::certificates::Folder::new();
    run(&[], &["man-pages", folder.path("man1").to_str().unwrap()], "").expect_success();
    for (page, text) in
        [("warren", "server"), ("warren-server", "salvage"), ("warren-delete-queue", "Deletes a queue")]
    {
        let roff = std::fs::read_to_string(folder.path(&format!("man1/{page}.1"))).unwrap();
        assert!(roff.contains(".SH SYNOPSIS") && roff.contains(text), "{page}: {roff}");
    }
}

#[test]
fn contexts_keep_the_address_and_the_login_of_each_broker() {
    let Some(broker) = Broker::own() else { return };
    let folder = tempfile::tempdir().unwrap();
    let home = ("XDG_CONFIG_HOME", folder.path().to_str().unwrap());
    let warren = |variables: &[_], line: &str| {
        run(&[&[home], variables].concat(), &line.split(' ').collect::<Vec<_>>(), "guest\n")
    };
    warren(&[], &format!("context add near --node {} --password-stdin", broker.management()))
        .expect_success();
    warren(&[], "context add far --node 127.0.0.1:1 -u ops -p hidden").expect_success();
    warren(&[], "context select far").expect_success();
    let listed = warren(&[], "context list -o tsv").out;
    assert!(listed.contains("far\t127.0.0.1:1\tops\ttrue") && !listed.contains("hidden"), "{listed}");
    assert_eq!(warren(&[], "status").code, 3);
    assert!(warren(&[], &format!("status --node {}", broker.management())).err.contains("nothing was sent"));
    warren(&[("WARREN_CONTEXT", "near"), ("WARREN_PASSWORD", "other")], "status").expect_success();
    assert_eq!(warren(&[("WARREN_CONTEXT", "near"), ("WARREN_NODE", broker.management())], "status").code, 1);
    warren(&[("WARREN_NODE", "127.0.0.1:1"), ("WARREN_PASSWORD", "other")], "status --context near")
        .expect_success();
    warren(&[], "context delete far").expect_success();
    assert!(warren(&[], "status --context far").err.contains("no context 'far'"));
    assert_eq!(warren(&[], "context add ../cli --node a").code, 1);
    assert_eq!(warren(&[], "context add listed --node ann:secret@a").code, 1);
    warren(&[("WARREN_NODE", broker.management())], "status").expect_success();
}
