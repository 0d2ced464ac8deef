//! `warren backup` and `warren restore` on a single node: the contents, the guarantees, and the rules of a restore.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::backup::{BackupFile, HeldBackup, piped};
use crate::support::program::{run, warren};
use crate::support::setup::SMALL_NODE;
use crate::support::waiting::*;
use crate::support::wire::*;

/// With [`padded`] bodies, this many messages fill three pages of a backup.
const MANY: usize = 600;
const YEARS_MS: i64 = 100 * 365 * 24 * 3_600_000;

fn padded(word: &str) -> String {
    format!("{word:10000}")
}

fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

fn fill(conn: &Conn, queue: &str, range: std::ops::Range<usize>) {
    all_acked(conn, range, |ch, number| ch.publish("", queue, padded(number)).persistent());
}

fn two_brokers() -> Option<(Broker, Broker)> {
    Broker::own_with(SMALL_NODE).zip(Broker::own_with(SMALL_NODE))
}

/// Returns the offsets and bodies of the first messages of a stream.
fn read_stream(conn: &Conn, stream: &str, count: usize) -> Vec<(i64, String)> {
    let ch = conn.channel(8);
    ch.qos(0, 1000, false).ok();
    ch.consume(stream, "").arg("x-stream-offset", "first").ok();
    let read = ch.deliveries(count).iter().map(|it| (it.offset(), it.text().trim().to_owned())).collect();
    ch.close().ok();
    read
}

/// Creates one of each thing that a backup contains or leaves out. The connection holds an unacknowledged message.
fn create_everything(broker: &Broker) -> Conn {
    let (conn, api) = (broker.connect(), HttpApi::of(broker));
    let ch = confirming(&conn, 1);
    let retrying = table([("x-delayed-retry-type", "all".into()), ("x-delayed-retry-min", HOUR_MS.into())]);
    ch.queue_declare("orders").durable().args(retrying).ok();
    ch.offer_words("orders", "unacknowledged retrying ready");
    ch.get_soon("orders");
    ch.nack(ch.get_soon("orders").tag).requeue().send();
    ch.queue_declare("transient").ok();
    ch.queue_declare("exclusive").durable().exclusive().ok();
    ch.queue_declare("paused").durable().ok();
    for queue in ["transient", "exclusive", "paused"] {
        acked(ch, ch.publish("", queue, "not persistent"));
    }
    warren(broker, &["pause", "paused"]).expect_success();
    // The refused commit leaves a gap in the offsets.
    let stream = table([("x-queue-type", "stream".into()), ("x-producer-sequences", "deduplicate".into())]);
    ch.queue_declare("events").durable().args(stream).ok();
    ch.queue_declare("full").exclusive().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    let numbered = |ch: Channel<'_>, number: i32, body: &str| {
        ch.publish("", "events", body)
            .header("x-producer-name", "p")
            .header("x-sequence-number", number)
            .send();
    };
    numbered(ch, 1, "first");
    assert!(ch.confirm().acked);
    let tx = conn.channel(2);
    tx.tx_select().ok();
    numbered(tx, 2, "refused");
    tx.put("full", "");
    tx.tx_commit().expect_close(406, (90, 20), "PRECONDITION_FAILED...");
    numbered(ch, 2, "second");
    assert!(ch.confirm().acked);
    assert_eq!(api.put("/queues/%2F/events/offsets/billing", &json!({"offset": 2})).0, 204);
    delayed_exchange(ch, "later").ok();
    shop(ch, "fanout", HOUR_MS, HOUR_MS).ok();
    bind_new(ch, "out", "classic", "later");
    ch.queue_bind("out", "shop", "").ok();
    for id in ["kept", "cancelled"] {
        let publish = ch.publish("later", "key", id).header("x-delay-id", id);
        acked(ch, publish.header("x-delay", Value::I64(YEARS_MS)));
    }
    acked(ch, prepare(ch, "order-7", "half"));
    for strategy in ["at-most-once", "at-least-once"] {
        let declare = ch.queue_declare(strategy).durable().arg("x-queue-type", "quorum");
        let declare = declare.arg("x-overflow", "reject-publish").arg("x-dead-letter-strategy", strategy);
        declare.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "dead").ok();
        acked(ch, ch.publish("", strategy, strategy).expiration("0"));
        api.await_queue(strategy, json!({"flow": {"undeliverable": 1}}));
    }
    conn
}

/// Checks a broker to which the backup of [`create_everything`] was restored.
fn check_everything(broker: &Broker) {
    let (conn, api) = (broker.connect(), HttpApi::of(broker));
    let ch = confirming(&conn, 1);
    for body in ["unacknowledged", "retrying", "ready"] {
        let got = ch.pull_soon("orders");
        assert_eq!((got.text().as_str(), got.redelivered, got.routing_key.as_str()), (body, true, "orders"));
    }
    assert_eq!([api.get("/queues/%2F/transient").0, api.get("/queues/%2F/exclusive").0], [404, 404]);
    assert!(ch.pull("paused").is_none());
    warren(broker, &["resume", "paused"]).expect_success();
    assert_eq!(ch.pull_soon("paused").text(), "not persistent");
    assert_eq!(read_stream(&conn, "events", 2), [(0, "first".to_owned()), (2, "second".to_owned())]);
    api.await_queue("events/offsets", json!([{"name": "billing", "offset": 2}]));
    assert_eq!(api.delete("/exchanges/%2F/later/delayed/cancelled").0, 204);
    assert_eq!(ch.counts("out").0, 0);
    acked(ch, resolve(ch, "commit", "order-7"));
    assert_eq!(ch.pull_soon("out").text(), "half");
    api.job("/exchanges/%2F/later/delayed/release", &json!({"filter": {}}));
    assert_eq!(ch.pull_soon("out").text(), "kept");
    ch.queue_declare("dead").durable().ok();
    assert_eq!(ch.pull_soon("dead").text(), "at-least-once");
}

#[test]
fn everything_that_is_confirmed_returns_and_is_on_disk() {
    let Some((old, mut new)) = two_brokers() else { return };
    let _conn = create_everything(&old);
    let file = BackupFile::of(old.management());
    let counts = file.run("restore", new.management(), &["--output", "json"]).json();
    let orders = counts.as_array().and_then(|rows| rows.iter().find(|row| row["name"] == "orders"));
    assert_eq!(
        orders.map(|row| (&row["restored"], &row["refused"])),
        Some((&json!(3), &json!(0))),
        "{counts}"
    );
    new.kill();
    new.restart();
    assert!(file.messages() == BackupFile::of(new.management()).messages(), "times or messages have changed");
    check_everything(&new);
    assert_eq!(HttpApi::of(&new).job("/undeliverable/%2F/messages/retry", &json!({"filter": {}}))["done"], 1);
    assert_eq!(new.connect().channel(1).pull_soon("dead").text(), "at-most-once");
}

/// Each file is a backup of [`create_everything`]. Unlike the other golden files, none may ever be written again.
#[test]
fn files_of_all_versions_can_be_restored() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/backup");
    let Some(broker) = Broker::own() else { return };
    let _conn = create_everything(&broker);
    let newest = BackupFile::of(broker.management());
    let path = folder.join(format!("version-{}", newest.bytes()[8]));
    assert!(path.exists(), "keep this file as {}: {}", path.display(), newest.dir.keep().display());
    for entry in std::fs::read_dir(folder).expect("the golden files") {
        let (Some(broker), path) = (Broker::own(), entry.expect("a file").path()) else { return };
        warren(&broker, &["restore", &path.display().to_string(), "--restart-ttl"]).expect_success();
        check_everything(&broker);
    }
}

#[test]
fn a_backup_ends_at_the_last_message_of_each_lane_and_changes_nothing() {
    let Some(broker) = Broker::own_with(SMALL_NODE) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-max-priority", 9).ok();
    let publish = |range, priority| {
        let props = Props { priority: Some(priority), ..Props::default() };
        all_acked(&conn, range, |ch, number| ch.publish("", "q", padded(number)).props(props.clone()));
    };
    publish(0..MANY, 9);
    publish(MANY..MANY + 10, 1);
    let held = HeldBackup::start(broker.management(), &[]);
    [9, 5, 1, 0].into_iter().for_each(|priority| publish(5000..5300, priority));
    assert_eq!(held.finish().expect("a backup").words("/ Queue q"), numbers(0..MANY + 10));
    assert_eq!(ch.counts("q").0, 1810);
    let first = ch.pull_soon("q");
    assert_eq!((first.number(), first.redelivered), (0, false));
}

#[test]
fn messages_that_move_during_a_backup_are_saved_where_they_were() {
    let Some((old, new)) = two_brokers() else { return };
    let (conn, api) = (old.connect(), HttpApi::of(&old));
    let ch = conn.channel(1);
    ch.queue_declare("a").durable().ok();
    ch.queue_declare("events").durable().arg("x-queue-type", "stream").ok();
    delayed_exchange(ch, "later").ok();
    ch.exchange_bind("later", "amq.fanout", "").ok();
    ["a", "events"].iter().for_each(|queue| drop(ch.queue_bind(queue, "amq.fanout", "").ok()));
    ch.queue_declare("z").durable().arg("x-dead-letter-exchange", "amq.fanout").ok();
    let declare =
        ch.queue_declare("zz").durable().arg("x-queue-type", "quorum").arg("x-overflow", "reject-publish");
    declare.arg("x-dead-letter-strategy", "at-least-once").arg("x-dead-letter-exchange", "missing").ok();
    all_acked(&conn, 0..MANY, |ch, number| ch.publish("", "z", padded(number)).header("x-delay", HOUR_MS));
    fill(&conn, "zz", 0..1);
    let held = HeldBackup::start(old.management(), &[]);
    for queue in ["z", "zz"] {
        while let Some(got) = ch.get(queue) {
            ch.reject(got.tag).send();
        }
        api.await_queue(queue, json!({"messages": 0}));
    }
    ch.await_ready("a", u32::try_from(MANY).expect("a few"));
    api.await_queue("zz", json!({"flow": {"undeliverable": 1}}));
    let file = held.finish().expect("a backup");
    assert_eq!(Vec::from_iter(file.messages().into_keys()), ["/ Queue z", "/ Queue zz"]);
    assert_eq!(file.words("/ Queue z"), numbers(0..MANY));
    file.run("restore", new.management(), &[]).expect_success();
}

#[test]
fn a_restored_stream_gives_no_used_offset_to_a_publish_before_its_messages() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let (ch, tx) = (conn.channel(1), conn.channel(2));
    ch.queue_declare("existing").durable().arg("x-queue-type", "stream").ok();
    // This is the first step of a restore.
    let stream = |name| json!({"name": name, "durable": true, "type": "stream", "restored_below": 3});
    assert_eq!(api.post("/definitions/%2F", &json!({"queues": [stream("existing"), stream("new")]})).0, 204);
    fill(&conn, "existing", 0..1);
    tx.tx_select().ok();
    tx.put("new", "0");
    tx.tx_commit().ok();
    for name in ["existing", "new"] {
        fill(&conn, name, 1..2);
        let read = read_stream(&conn, name, 2);
        assert!(read[0].0 > 1_000_000 && read[1].0 == read[0].0 + 1, "{name}: {read:?}");
    }
}

#[test]
fn a_stream_that_was_saved_before_its_first_message_skips_its_initial_offset() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("s").durable().arg("x-queue-type", "stream").arg("x-stream-initial-offset", 1000).ok();
    let file = BackupFile::of(broker.management());
    ch.queue_delete("s").ok();
    file.run("restore", broker.management(), &[]).expect_success();
    fill(&conn, "s", 0..1);
    assert!(read_stream(&conn, "s", 1)[0].0 > 1_000_000);
}

#[test]
fn each_restore_gives_new_offsets_to_new_messages() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("s").durable().arg("x-queue-type", "stream").ok();
    fill(&conn, "s", 0..2);
    assert_eq!(api.put("/queues/%2F/s/offsets/billing", &json!({"offset": 1})).0, 204);
    let (file, mut offsets) = (BackupFile::of(broker.management()), Vec::new());
    for _ in 0..3 {
        fill(&conn, "s", 2..4);
        offsets.extend(read_stream(&conn, "s", 4)[2..].iter().map(|(offset, _)| *offset));
        api.await_queue("s/offsets", json!([{"name": "billing", "lag": 3}]));
        ch.queue_delete("s").ok();
        file.run("restore", broker.management(), &[]).expect_success();
    }
    assert!(offsets.is_sorted_by(|one, next| one < next), "{offsets:?}");
}

#[test]
fn a_copy_of_the_data_directory_gives_new_offsets_but_a_restart_does_not() {
    let Some(mut broker) = Broker::own() else { return };
    broker.connect().channel(1).queue_declare("s").durable().arg("x-queue-type", "stream").ok();
    for script in ["", "", r#"cp -a "$0" "$0.copy" && rm -r "$0" && mv "$0.copy" "$0""#, ""] {
        broker.kill();
        assert!(
            Command::new("sh")
                .args(["-c", script])
                .arg(broker.data_dir())
                .status()
                .is_ok_and(|it| it.success())
        );
        broker.restart();
        fill(&broker.connect(), "s", 0..1);
    }
    let offsets: Vec<_> =
        read_stream(&broker.connect(), "s", 4).into_iter().map(|(offset, _)| offset).collect();
    assert!(
        matches!(offsets[..], [0, 1, third @ (1_000_000_000..), fourth] if fourth == third + 1),
        "{offsets:?}"
    );
}

#[test]
fn half_messages_that_are_checked_meanwhile_are_saved_once() {
    let Some((old, new)) = two_brokers() else { return };
    let conn = old.connect();
    let ch = conn.channel(1);
    ch.queue_declare("checks").ok();
    shop(ch, "fanout", 3000, HOUR_MS).ok();
    all_acked(&conn, 0..MANY, |ch, number| prepare(ch, number, &padded(number)));
    let held = HeldBackup::start(old.management(), &[]);
    ch.await_ready("checks", u32::try_from(MANY).expect("a few"));
    let file = held.finish().expect("a backup");
    let mut saved = file.words("/ Transactions shop");
    saved.sort_by_key(|word| word.parse::<usize>().ok());
    assert_eq!(saved, numbers(0..MANY));
    let conn = new.connect();
    conn.channel(1).queue_declare("checks").ok();
    file.run("restore", new.management(), &[]).expect_success();
    assert_eq!(conn.channel(2).pull_soon("checks").props.header("x-transaction-check-count").int(), 1);
}

#[test]
fn delayed_messages_that_are_rescheduled_meanwhile_are_saved_once() {
    let Some(broker) = Broker::own_with(SMALL_NODE) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    delayed_exchange(conn.channel(1), "later").ok();
    all_acked(&conn, 0..MANY, |ch, number| delay(ch, number, HOUR_MS, &padded(number)));
    all_acked(&conn, 0..3, |ch, _| delay(ch, "equal", HOUR_MS, "equal"));
    let held = HeldBackup::start(broker.management(), &[]);
    for id in ["0", "599", "equal"] {
        assert_eq!(
            api.patch(&format!("/exchanges/%2F/later/delayed/{id}"), &json!({"delay_ms": 2 * HOUR_MS})).0,
            204
        );
    }
    let saved = held.finish().expect("a backup").words("/ Delayed later");
    assert_eq!(saved, [numbers(0..MANY), vec!["equal".to_owned(); 3]].concat());
}

#[test]
fn a_backup_outlasts_the_deletion_of_a_queue_but_fails_at_damage() {
    let Some(mut broker) = Broker::own_with(SMALL_NODE) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    for queue in ["deleted", "large"] {
        ch.queue_declare(queue).durable().ok();
    }
    fill(&conn, "deleted", 0..MANY);
    let held = HeldBackup::start(broker.management(), &[]);
    ch.queue_delete("deleted").ok();
    assert_eq!(held.finish().expect("a backup").words("/ Queue deleted"), numbers(0..MANY));

    let mut dice = crate::support::setup::Dice(1);
    let body: Vec<_> = (0..5 << 20).map(|_| dice.below(256).to_le_bytes()[0]).collect();
    all_acked(&conn, 0..1, |ch, _| ch.publish("", "large", &body).persistent());
    let file = BackupFile::of(broker.management());
    let (previous, folder) = (file.bytes(), broker.data_dir().join("cold/large"));
    ch.fill_log();
    broker.terminate();
    broker.await_end();
    broker.restart();
    let files: Vec<_> = std::fs::read_dir(folder).expect("large messages").flatten().collect();
    assert!(!files.is_empty());
    files.iter().for_each(|file| std::fs::write(file.path(), b"damaged").expect("a file"));
    let output = file.run("backup", broker.management(), &["--timeout", "0"]);
    assert!(output.code != 0 && output.err.contains("cannot read queue 'large'"), "{}", output.err);
    assert!(file.bytes() == previous, "the previous backup must stay");
    assert_eq!(std::fs::read_dir(file.dir.path()).expect("a folder").count(), 1);
}

#[test]
fn a_backup_to_a_pipe_fails_after_a_restart_and_one_to_a_file_begins_again() {
    let Some(mut broker) = Broker::own_with(SMALL_NODE) else { return };
    let conn = broker.connect();
    conn.channel(1).queue_declare("q").durable().ok();
    fill(&conn, "q", 0..MANY);
    let held = HeldBackup::start(broker.management(), &[]);
    let file = BackupFile::new();
    let slow = piped(broker.management(), &["backup", &file.path, "--rate", "2"])
        .spawn()
        .expect("the program starts");
    eventually("the unfinished file", || std::fs::read_dir(file.dir.path()).ok()?.next().map(drop));
    broker.kill();
    let started = Instant::now();
    broker.restart();
    let error = held.finish().err().expect("a failure");
    assert!(error.contains("no longer has this backup"), "{error}");
    let output = slow.wait_with_output().expect("the program ends");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(file.words("/ Queue q"), numbers(0..MANY));
    assert!(started.elapsed() >= Duration::from_secs(3), "6 MB took {:?}", started.elapsed());
}

#[test]
fn queues_with_messages_and_used_streams_are_refused_before_anything_changes() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api, node) = (broker.connect(), HttpApi::of(&broker), broker.management());
    let ch = conn.channel(1);
    for (queue, kind) in [("gone", "classic"), ("q", "classic"), ("s", "stream")] {
        ch.queue_declare(queue).durable().arg("x-queue-type", kind).ok();
        ch.offer_words(queue, "old");
    }
    api.apply_policy(json!({"max-length": 10}));
    let file = BackupFile::of(node);
    api.apply_policy(json!({"max-length": 20}));
    ch.queue_delete("gone").ok();
    ch.get_soon("q");
    for (options, refused) in
        [(&[][..], "queue 'q'"), (&["--append"], "queue 's'"), (&["--dry-run"], "queue 'q'")]
    {
        let output = file.run("restore", node, options);
        assert!(output.code == 2 && output.err.contains(refused), "{}", output.err);
    }
    file.run("restore", node, &["--queues", "^(gone|q)$", "--append", "--dry-run"]).expect_success();
    assert_eq!((api.get("/queues/%2F/gone").0, ch.counts("q").0), (404, 0));
    file.run("restore", node, &["--queues", "^(gone|q)$", "--append"]).expect_success();
    assert_eq!([ch.pull_all("gone"), ch.pull_all("q")], [["old"], ["old"]]);
    assert_eq!(api.get("/policies/%2F/p").1["definition"]["max-length"], 20);
}

#[test]
fn vhosts_are_selected_and_renamed_and_need_permissions() {
    let Some((old, new)) = two_brokers() else { return };
    let (api, node) = (HttpApi::of(&old), old.management());
    for vhost in ["prod", "other"] {
        api.put(&format!("/vhosts/{vhost}"), &json!({}));
        for queue in ["q", "skipped"] {
            warren(&old, &["declare", "queue", queue, "--vhost", vhost]).expect_success();
            warren(&old, &["publish", "", queue, vhost, "--vhost", vhost]).expect_success();
        }
    }
    let all = BackupFile::of(node);
    assert_eq!(all.run("restore", node, &["--into-vhost", "copy"]).code, 1);
    all.run("restore", node, &["--vhost", "prod", "--into-vhost", "copy"]).expect_success();
    let part = BackupFile::new();
    part.run("backup", node, &["--vhost", "copy", "--queues", "^q$"]).expect_success();
    part.run("restore", new.management(), &[]).expect_success();
    let restored = BackupFile::of(new.management());
    assert_eq!((restored.messages().len(), restored.words("copy Queue q")), (1, vec!["prod".to_owned()]));
    assert_eq!(HttpApi::of(&new).get("/vhosts/prod").0, 404);
    api.delete("/permissions/other/guest");
    for (command, options) in [("backup", &[][..]), ("restore", &["--append"])] {
        let output = all.run(command, node, options);
        assert!(output.code == 2 && output.err.contains("vhost 'other'"), "{}", output.err);
    }
    api.put("/users/ann", &json!({"password": "secret", "tags": "monitoring"}));
    api.put("/permissions/prod/ann", &json!({"configure": ".*", "write": ".*", "read": ".*"}));
    let (ann, name) = (api.with_login("ann", "secret"), json!({"vhost": "prod", "queue": "q"}));
    for path in ["/backup", "/backup/messages", "/restore/check", "/restore/messages?vhost=prod&queue=q"] {
        assert_eq!(ann.post(path, &json!({"name": name})).0, 401);
    }
}

#[test]
fn shovels_and_the_own_password_are_restored_after_the_messages() {
    let Some((old, new)) = two_brokers() else { return };
    let (conn, api) = (old.connect(), HttpApi::of(&old));
    let ch = conn.channel(1);
    ch.queue_declare("in").durable().ok();
    ch.queue_declare("s").durable().arg("x-queue-type", "stream").ok();
    fill(&conn, "s", 0..MANY);
    ch.offer_words("in", "shovelled");
    warren(&old, &["pause", "in"]).expect_success();
    let mut value =
        json!({"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": "in", "dest-queue": "s"});
    // This shovel would end at once if it started before its queue has the message.
    value["src-delete-after"] = json!("queue-length");
    assert_eq!(api.put("/parameters/shovel/%2F/s", &json!({"value": value})).0, 201);
    api.put("/users/guest", &json!({"password": "earlier", "tags": "administrator"}));
    let file = BackupFile::new();
    file.run("backup", old.management(), &["-p", "earlier"]).expect_success();
    let conn = new.connect();
    file.run("restore", new.management(), &[]).expect_success();
    run(&[("WARREN_NODE", new.management())], &["resume", "in", "-p", "earlier"], "").expect_success();
    assert_eq!(read_stream(&conn, "s", MANY + 1)[MANY].1, "shovelled");
}

#[test]
fn due_times_stay_unless_the_ttl_is_restarted() {
    let Some((old, new)) = two_brokers() else { return };
    let conn = old.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("dead").durable().ok();
    ch.queue_bind("dead", "amq.fanout", "").ok();
    ch.queue_declare("q").durable().arg("x-dead-letter-exchange", "amq.fanout").ok();
    ch.queue_declare("ttl").durable().arg("x-message-ttl", 4000).ok();
    ch.queue_declare("events").durable().arg("x-queue-type", "stream").ok();
    delayed_exchange(ch, "later").ok();
    ch.queue_bind("events", "later", "").ok();
    fill(&conn, "events", 0..MANY);
    // Unacknowledged messages do not expire, however long the backup takes.
    acked(ch, ch.publish("", "q", "own").expiration("4000"));
    acked(ch, ch.publish("", "ttl", "of the queue"));
    drop([ch.get_soon("q"), ch.get_soon("ttl")]);
    acked(ch, delay(ch, "id", 4000, "overdue"));
    let file = BackupFile::of(old.management());
    assert_eq!(read_stream(&conn, "events", MANY + 1).len(), MANY + 1);
    let conn = new.connect();
    let (ch, waiting) = (conn.channel(1), conn.channel(2));
    waiting.queue_declare("q").durable().arg("x-dead-letter-exchange", "amq.fanout").ok();
    waiting.consume("q", "").no_ack().ok();
    let notes = file.run("restore", new.management(), &[]).expect_success().err;
    assert!(notes.contains("2 messages have expired"), "{notes}");
    assert_eq!(notes.contains("1 delayed messages are overdue"), !file.words("/ Delayed later").is_empty());
    assert_eq!((ch.pull_soon("dead").text().as_str(), ch.counts("ttl").0), ("own", 0));
    assert_eq!(read_stream(&conn, "events", MANY + 1)[MANY].1, "overdue");
    ch.consume("ttl", "").no_ack().ok();
    file.run("restore", new.management(), &["--queues", "^(q|ttl)$", "--restart-ttl"]).expect_success();
    assert_eq!([waiting.delivery().text(), ch.delivery().text()], ["own", "of the queue"]);
}

#[test]
fn a_restore_waits_for_alarms_and_counts_what_a_limit_refuses() {
    let Some((old, new)) = two_brokers() else { return };
    let conn = old.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-max-length", 2).ok();
    ch.offer_words("q", "a");
    ch.get_soon("q");
    ch.offer_words("q", "b c");
    let (file, api) = (BackupFile::of(old.management()), HttpApi::of(&new));
    new.rewrite_config(&format!("{SMALL_NODE}[disk]\nfree_bytes_min = {}\n", 1_u64 << 50));
    new.signal("HUP");
    eventually("the alarm", || (api.get("/health/checks/alarms").0 == 503).then_some(()));
    let mut child = piped(new.management(), &["restore", &file.path]).spawn().expect("the program starts");
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(child.stderr.take().expect("a pipe")));
    assert!(lines.any(|line| line.is_ok_and(|line| line.contains("alarm"))));
    assert_eq!(api.get("/queues/%2F/q/messages").1["messages"], json!([]));
    new.rewrite_config(SMALL_NODE);
    new.signal("HUP");
    let errors: String = lines.map_while(Result::ok).collect();
    assert_eq!(child.wait().expect("the program ends").code(), Some(6), "{errors}");
    assert!(errors.contains("queue 'q' in vhost '/': 1 messages were refused"), "{errors}");
    assert_eq!(new.connect().channel(1).pull_all("q"), ["a", "b"]);
    assert_eq!(api.post("/restore/messages?vhost=%2F&queue=q", &json!("no messages")).0, 400);
}

#[test]
fn streams_get_their_offsets_back_before_the_events_of_the_restore() {
    let Some((old, new)) = two_brokers() else { return };
    let conn = old.connect();
    let ch = conn.channel(1);
    ch.queue_declare("audit").durable().arg("x-queue-type", "stream").ok();
    ch.offer_words("audit", "first second");
    ch.queue_bind("audit", "amq.rabbitmq.event", "#").ok();
    ch.queue_declare("q").durable().ok();
    ch.queue_bind("q", "amq.topic", "key").ok();
    let file = BackupFile::of(old.management());
    file.run("restore", new.management(), &[]).expect_success();
    let (conn, saved) = (new.connect(), file.words("/ Queue audit").len());
    conn.channel(1).queue_declare("after").ok();
    assert_eq!(
        read_stream(&conn, "audit", saved + 1)[..2],
        [(0, "first".to_owned()), (1, "second".to_owned())]
    );
}

#[test]
fn a_stopped_stream_is_saved_with_its_offsets() {
    let Some((mut old, new)) = two_brokers() else { return };
    let conn = old.connect();
    conn.channel(1).queue_declare("s").durable().arg("x-queue-type", "stream").ok();
    fill(&conn, "s", 0..2);
    assert_eq!(HttpApi::of(&old).put("/queues/%2F/s/offsets/billing", &json!({"offset": 1})).0, 204);
    old.kill();
    old.rewrite_config(&format!("{SMALL_NODE}[recovery]\nwithout_queues = [\"s@/\", \"typo@/\"]\n"));
    old.restart();
    assert!(!old.log_with(&["\"typo@/\"", "no such queue"]).contains("\"s@/\""));
    let (_, refusal) = HttpApi::of(&old).put("/queues/%2F/s/offsets/billing", &json!({"offset": 0}));
    assert!(refusal.to_string().contains("the queue has stopped"), "{refusal}");
    BackupFile::of(old.management()).run("restore", new.management(), &[]).expect_success();
    assert_eq!(read_stream(&new.connect(), "s", 2).len(), 2);
    HttpApi::of(&new).await_queue("s/offsets", json!([{"name": "billing", "offset": 1}]));
}

#[test]
fn a_restore_names_the_way_out_if_late_messages_or_a_removed_policy_are_in_its_way() {
    let Some((old, new)) = two_brokers() else { return };
    let (conn, api) = (old.connect(), HttpApi::of(&old));
    let ch = confirming(&conn, 1);
    ch.queue_declare("dead").durable().arg("x-max-length", 1).ok();
    ch.queue_bind("dead", "amq.fanout", "").ok();
    ch.offer_words("dead", "own");
    ch.queue_declare("q").durable().arg("x-dead-letter-exchange", "amq.fanout").ok();
    // An unacknowledged message does not expire.
    conn.channel(2).consume("q", "").ok();
    acked(ch, ch.publish("", "q", "late").expiration("0"));
    let policy = json!({"pattern": "^shop$", "definition": {"transaction-check-queue": "checks"}});
    ch.exchange_declare("shop", "fanout").durable().ok();
    assert_eq!(api.put("/policies/%2F/p", &policy).0, 201);
    acked(ch, prepare(ch, "order-7", "half"));
    api.delete("/policies/%2F/p");
    let (file, api) = (BackupFile::of(old.management()), HttpApi::of(&new));
    // Whether the dead letter arrives before the restore of its target is a matter of time, so the queue is filled here.
    file.run("restore", new.management(), &["--queues", "^dead$"]).expect_success();
    let errors = file.run("restore", new.management(), &["--append"]).err;
    assert!(
        errors.contains("raise its limit") && errors.contains("set one with transaction-check-queue"),
        "{errors}"
    );
    assert_eq!(api.put("/policies/%2F/p", &policy).0, 201);
    file.run("restore", new.management(), &["--queues", "^shop$"]).expect_success();
    assert_eq!(BackupFile::of(new.management()).words("/ Transactions shop"), ["half"]);
}

// behaviour 500
#[test]
fn only_a_complete_restore_takes_over_the_name_of_the_cluster_and_says_so() {
    let Some((old, new)) = Broker::own().zip(Broker::own()) else { return };
    let name = |broker| HttpApi::of(broker).get("/cluster-name").1;
    let (file, own_name) = (BackupFile::of(old.management()), name(&new));
    for options in [&["--keep-cluster-name"][..], &["--vhost", "/"], &["--queues", "."], &["--dry-run"]] {
        file.run("restore", new.management(), options).expect_success();
        assert_eq!(name(&new), own_name, "{options:?}");
    }
    assert!(file.run("restore", new.management(), &[]).expect_success().err.contains("renames this cluster"));
    assert_eq!(name(&new), name(&old));
}
