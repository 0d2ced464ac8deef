//! The backup file: its messages return byte for byte, damage is refused, and its size does not cost memory.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use crate::support::backup::{BackupFile, piped};
use crate::support::setup::{Dice, SMALL_NODE};
use crate::support::waiting::{HOUR_MS, acked, confirming, delayed_exchange};
use crate::support::wire::*;

const MIB: u64 = 1 << 20;

fn any_value() -> impl Strategy<Value = Value> {
    let simple = prop_oneof![
        any::<bool>().prop_map(Value::Bool),
        any::<i8>().prop_map(Value::I8),
        any::<u8>().prop_map(Value::U8),
        any::<i16>().prop_map(Value::I16),
        any::<u16>().prop_map(Value::U16),
        any::<i32>().prop_map(Value::I32),
        any::<u32>().prop_map(Value::U32),
        any::<i64>().prop_map(Value::I64),
        proptest::num::f32::NORMAL.prop_map(Value::F32),
        proptest::num::f64::NORMAL.prop_map(Value::F64),
        any::<(u8, u32)>().prop_map(|(scale, value)| Value::Decimal(scale, value)),
        ".{0,9}".prop_map(Value::Str),
        any::<Vec<u8>>().prop_map(Value::Bytes),
        any::<u64>().prop_map(Value::Time),
        Just(Value::Void),
    ];
    simple.prop_recursive(2, 8, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Value::Array),
            prop::collection::vec(("[a-c]", inner), 0..3).prop_map(Value::Table),
        ]
    })
}

/// The first byte of the body is the tenant and the group. Keys of headers repeat, and are not sorted.
fn any_message() -> impl Strategy<Value = (Props, Vec<u8>)> {
    let headers = prop::collection::vec(("[a-e]", any_value()), 0..6);
    let fields = (any::<Option<u8>>(), 1..=2_u8, prop::option::of("[a-z]{0,9}"), any::<bool>());
    (headers, fields, b'a'..b'f', 0..20_000_usize, any::<u8>()).prop_map(
        |(mut headers, fields, key, size, byte)| {
            let (priority, mode, message_id, expires) = fields;
            headers.push(("key".to_owned(), Value::Str(char::from(key).to_string())));
            headers.push(("x-delay".to_owned(), HOUR_MS.into()));
            let (headers, expiration) = (Some(headers), expires.then(|| HOUR_MS.to_string()));
            let props = Props {
                headers,
                priority,
                delivery_mode: Some(mode),
                message_id,
                expiration,
                ..Props::default()
            };
            (props, [vec![key], vec![byte; size]].concat())
        },
    )
}

/// Consumes everything. Tenants take turns in any order, so each key is compared separately where there are keys.
fn consume_all(conn: &Conn, queue: &str, count: usize) -> Vec<(String, String, Props, Vec<u8>)> {
    let ch = conn.channel(7);
    ch.qos(0, 1000, false).ok();
    ch.consume(queue, "")
        .args(if queue == "stream" { table([("x-stream-offset", 0.into())]) } else { vec![] })
        .ok();
    let next = |_| {
        let Delivery { tag, exchange, routing_key, mut props, body, .. } = ch.delivery();
        ch.ack(tag).send();
        props.headers.iter_mut().for_each(|headers| headers.retain(|(name, _)| name != "x-delivery-count"));
        (exchange, routing_key, props, body)
    };
    let mut all: Vec<_> = (0..count).map(next).collect();
    ch.close().ok();
    if ["tenants", "groups"].contains(&queue) {
        all.sort_by_key(|(.., body)| body[0]);
    }
    all
}

#[test]
fn a_backup_of_a_restored_broker_has_the_same_bytes() {
    let queues = [
        ("plain", table([])),
        ("priorities", table([("x-max-priority", 200.into())])),
        ("quorum", table([("x-queue-type", "quorum".into())])),
        ("stream", table([("x-queue-type", "stream".into()), ("x-stream-initial-offset", 7.into())])),
        ("tenants", table([("x-tenant-header", "key".into())])),
        ("groups", table([("x-message-group-header", "key".into())])),
    ];
    let config = Config { cases: 4, max_shrink_iters: 0, failure_persistence: None, ..Config::default() };
    let result = TestRunner::new(config).run(&prop::collection::vec(any_message(), 1..300), |messages| {
        let Some((old, new)) = Broker::own_with(SMALL_NODE).zip(Broker::own_with(SMALL_NODE)) else {
            return Ok(());
        };
        let conn = old.connect();
        let ch = confirming(&conn, 1);
        delayed_exchange(ch, "later").ok();
        ch.exchange_bind("later", "amq.fanout", "").ok();
        for (queue, arguments) in &queues {
            ch.queue_declare(queue).durable().args(arguments.clone()).ok();
            ch.queue_bind(queue, "amq.fanout", "").ok();
        }
        for (number, (props, body)) in messages.iter().enumerate() {
            ch.publish("amq.fanout", &number.to_string(), body).props(props.clone()).send();
        }
        assert!(!ch.confirms(1, messages.len() as u64).contains(&false));
        let first = BackupFile::of(old.management());
        first.run("restore", new.management(), &[]).expect_success();
        let [before, after] = [first, BackupFile::of(new.management())].map(|file| {
            let mut all = file.messages();
            all.get_mut("/ Queue tenants").expect("messages").sort_by_key(|message| message.body()[0]);
            all
        });
        assert_eq!(before.values().map(Vec::len).collect::<Vec<_>>(), [messages.len(); 7]);
        assert!(before == after, "the second backup differs");
        for (queue, _) in &queues {
            let [before, after] =
                [&old, &new].map(|broker| consume_all(&broker.connect(), queue, messages.len()));
            assert!(before == after, "consumers of {queue} get other messages");
        }
        Ok(())
    });
    result.map_err(|error| error.to_string().chars().take(2000).collect::<String>()).expect("all cases pass");
}

#[test]
fn a_message_of_128_mib_returns_byte_for_byte() {
    let Some((old, new)) = Broker::own().zip(Broker::own()) else { return };
    let conn = old.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    let mut large = (0..251).collect::<Vec<u8>>().repeat(540_000);
    large.truncate(128 << 20);
    for body in [b"before", &large[..], b"after"] {
        acked(ch, ch.publish("", "q", body).persistent());
    }
    let file = BackupFile::of(old.management());
    drop((conn, old));
    file.run("restore", new.management(), &[]).expect_success();
    let saved = file.messages();
    assert!(saved["/ Queue q"].iter().map(|message| message.body()).eq([b"before", &large[..], b"after"]));
    assert!(saved == BackupFile::of(new.management()).messages(), "the second backup differs");
}

fn small_backup(broker: &Broker) -> BackupFile {
    let conn = broker.connect();
    let ch = conn.channel(1);
    for queue in ["one", "two"] {
        ch.queue_declare(queue).durable().ok();
        ch.offer_words(queue, "a1 b2");
    }
    BackupFile::of(broker.management())
}

// Each case starts the program, so only the unit test in `backup/file.rs` tries every byte.
#[test]
fn truncated_and_damaged_files_are_refused() {
    let Some((old, new)) = Broker::own().zip(Broker::own()) else { return };
    let file = small_backup(&old);
    let (bytes, mut dice) = (file.bytes(), Dice(38));
    let truncated =
        (0..bytes.len()).map(|length| (bytes[..length].to_vec(), format!("truncated at byte {length},")));
    let flipped = (0..1000).map(|_| {
        let bit = usize::try_from(dice.below(i32::try_from(bytes.len() * 8).expect("a small file")))
            .expect("a bit");
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        (damaged, "at byte ".to_owned())
    });
    let extended = ([&bytes[..], b"x"].concat(), format!("at byte {}", bytes.len()));
    for (damaged, text) in truncated.chain(flipped).step_by(if is_long() { 1 } else { 23 }).chain([extended])
    {
        std::fs::write(&file.path, damaged).expect("a file");
        let output = file.run("restore", new.management(), &[]);
        assert!(
            output.code == 1 && output.err.contains("is refused") && output.err.contains(&text),
            "{}",
            output.err
        );
    }
    assert_eq!(HttpApi::of(&new).get("/queues").1, serde_json::json!([]));
}

#[test]
fn a_backup_can_pass_through_pipes_and_a_cut_one_fails() {
    let Some((old, new)) = Broker::own().zip(Broker::own()) else { return };
    let file = small_backup(&old);
    assert_eq!(std::fs::metadata(&file.path).expect("a file").permissions().mode() & 0o777, 0o600);
    let bytes = piped(old.management(), &["backup", "-"]).output().expect("the program runs").stdout;
    let restore = |input: &[u8], option: &str| {
        let mut command = piped(new.management(), &["restore", "-", option]);
        let mut child = command.stdin(Stdio::piped()).spawn().expect("the program starts");
        child.stdin.take().expect("a pipe").write_all(input).expect("the program reads");
        let output = child.wait_with_output().expect("the program ends");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for option in ["--dry-run", "--yes"] {
        let (is_success, notice) = restore(&bytes, option);
        let is_only_renaming = notice.lines().count() == 1 && notice.contains("renames this cluster");
        assert!(is_success && is_only_renaming, "{notice}");
    }
    assert_eq!(new.connect().channel(1).pull_all("two"), ["a1", "b2"]);
    let (is_success, error) = restore(&bytes[..bytes.len() - 1], "--append");
    assert!(!is_success && error.contains("incomplete") && error.contains("truncated"), "{error}");
}

#[test]
fn the_progress_bar_appears_only_on_a_terminal() {
    let Some((old, new)) = Broker::own().zip(Broker::own()) else { return };
    let file = small_backup(&old);
    assert_eq!(file.run("backup", old.management(), &[]).expect_success().err, "");
    for (command, broker, action) in [("backup", &old, "saving ["), ("restore", &new, "restoring [")] {
        let line =
            format!("'{}' {command} '{}' --node {}", program().display(), file.path, broker.management());
        let mut script = Command::new("script");
        script.args(["-qec", &line, "/dev/null"]).env("XDG_CONFIG_HOME", "/nowhere").env("SHELL", "/bin/sh");
        if !Command::new("script")
            .args(["-qec", "true", "/dev/null"])
            .output()
            .is_ok_and(|it| it.status.success())
        {
            return crate::support::skip::skip("`script` cannot provide a terminal");
        }
        let output = script.output().expect("the program runs");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains(action) && text.contains("MB/s"), "{text:?}");
    }
}

/// Runs a command, and returns its highest resident memory and its duration.
fn measure(node: &Broker, arguments: &[&str]) -> (u64, Duration) {
    let started = Instant::now();
    let mut child = piped(node.management(), arguments).spawn().expect("the program starts");
    let mut peak_kib = 0;
    while child.try_wait().expect("a child process").is_none() {
        let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.trim_end_matches("kB").trim().parse().ok());
        peak_kib = peak.unwrap_or(peak_kib);
        std::thread::sleep(Duration::from_millis(10));
    }
    let mut error = String::new();
    child.stderr.take().expect("a pipe").read_to_string(&mut error).expect("text");
    assert!(child.wait().expect("it has ended").success(), "{error}");
    (peak_kib * 1024, started.elapsed())
}

/// `WARREN_BACKUP_MB=5000` gives the figures of `docs/reference/performance.md`.
#[test]
fn a_large_queue_needs_little_memory() {
    const CONFIG: &str = "[memory]\nmessages_bytes = 33554432\n";
    let megabytes: u32 =
        std::env::var("WARREN_BACKUP_MB").map_or(400, |text| text.parse().expect("a number"));
    let Some(mut old) = Broker::own_with(CONFIG) else { return };
    let (conn, mut dice) = (old.connect(), Dice(9));
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    // Random bodies, because the cold store would compress others.
    let mut body = || (0..1000).map(|_| dice.below(256).to_le_bytes()[0]).collect::<Vec<_>>();
    let megabyte: Vec<_> = (0..1000).flat_map(|_| ch.publish("", "q", body()).persistent().bytes()).collect();
    for number in 0..u64::from(megabytes) {
        conn.raw(&megabyte);
        assert!(!ch.confirms(number * 1000 + 1, number * 1000 + 1000).contains(&false));
    }
    let file = BackupFile::new();
    let check = |command: &str, broker: &Broker| {
        // Resets the highest resident memory to the present one.
        let _ = std::fs::write(format!("/proc/{}/clear_refs", broker.pid()), "5");
        let before = broker.peak_bytes();
        let (of_command, time) = measure(broker, &[command, &file.path]);
        let (of_command, of_node) = (of_command / MIB, broker.peak_bytes().saturating_sub(before) / MIB);
        let rate = f64::from(megabytes) / time.as_secs_f64();
        eprintln!("{command}: {rate:.0} MB/s, command {of_command} MiB, node {of_node} MiB more");
        assert!(of_command <= 200 && of_node <= 200, "{command}: {of_command} and {of_node} MiB");
    };
    check("backup", &old);
    old.kill();
    drop(old);
    let Some(new) = Broker::own_with(CONFIG) else { return };
    check("restore", &new);
    assert_eq!(new.connect().channel(1).counts("q").0, megabytes * 1000);
}
