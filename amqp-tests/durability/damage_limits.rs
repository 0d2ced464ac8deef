//! Damage on a single node is found early, is reported with queues and counts, and costs only the messages in it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::durability::damaged_files::{body, copy_dir, files, newest_table, number_of};
use crate::durability::startup::startup_error;
use crate::support::bad_sector::BadSectors;
use crate::support::fixtures;
use crate::support::program::{CommandOutput, output_of, run, warren};
use crate::support::wire::*;

const SMALL_LOG: &str = "[storage]\nsegment_bytes = 1048576\nlog_bytes_max = 2097152\n";
const SCRUBBING: &str = "scrub_interval_s = 1\nscrub_bytes_per_s = 1000000000\n";

fn declare(broker: &Broker, queue: &str, kind: &str) {
    broker.connect().channel(1).queue_declare(queue).durable().arg("x-queue-type", kind).ok();
}

/// Publishes each body in a log record of its own.
fn publish(broker: &Broker, queue: &str, bodies: impl IntoIterator<Item = Vec<u8>>) {
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    for body in bodies {
        ch.publish("", queue, body).persistent().send();
        assert!(ch.confirm().acked);
    }
}

fn short_bodies(queue: &str, numbers: Range<usize>) -> impl Iterator<Item = Vec<u8>> {
    numbers.map(move |number| format!("<{queue} {number:03}> {:100}", "").into_bytes())
}

/// Publishes to the queue `filler` until a checkpoint has released all present log segments.
fn checkpoint(broker: &Broker) {
    let newest = files(&broker.data_dir().join("log"), ".log").pop().expect("a segment");
    declare(broker, "filler", "classic");
    eventually("a checkpoint", || {
        publish(broker, "filler", [vec![0; 300_000]]);
        (!newest.exists()).then_some(())
    });
}

fn stop(broker: &mut Broker) {
    broker.terminate();
    assert!(broker.await_end());
}

fn count(broker: &Broker, queue: &str) -> usize {
    broker.connect().channel(1).counts(queue).0 as usize
}

/// Returns the file and offset at which a text first occurs in the files whose paths contain `part`.
fn locate(dir: &Path, part: &str, text: &[u8]) -> (PathBuf, u64) {
    let found = files(dir, part).into_iter().find_map(|path| {
        let bytes = std::fs::read(&path).expect("a file");
        Some((path, memchr::memmem::find(&bytes, text)? as u64))
    });
    found.unwrap_or_else(|| panic!("no file contains '{}'", text.escape_ascii()))
}

fn in_log(broker: &Broker, text: &str) -> (PathBuf, u64) {
    locate(&broker.data_dir().join("log"), ".log", text.as_bytes())
}

/// Finds the part of a [`body`] that is not compressed.
fn in_chunk(broker: &Broker, number: usize) -> (PathBuf, u64) {
    locate(&broker.data_dir().join("cold"), ".blob", &body(number)[1000..1016])
}

fn overwrite((path, offset): &(PathBuf, u64), bytes: &[u8]) {
    let file = std::fs::File::options().write(true).open(path).expect("an existing file");
    file.write_all_at(bytes, *offset).expect("a writable file");
}

fn replace_dir(dir: &Path, source: &Path) {
    std::fs::remove_dir_all(dir).expect("an existing directory");
    copy_dir(source, dir);
}

fn content(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| match std::fs::read(&path) {
        Ok(bytes) => BTreeMap::from([(path, bytes)]),
        Err(_) if path.is_dir() => content(&path),
        Err(_) => BTreeMap::from([(path, Vec::new())]),
    };
    files(dir, "").into_iter().flat_map(read).collect()
}

/// Runs `warren check`, and checks that it leaves no trace.
fn check(broker: &Broker, variables: &[(&str, &str)]) -> CommandOutput {
    let (data, scratch) = (broker.data_dir(), tempfile::tempdir().expect("a directory"));
    let before = content(&data);
    let variables = [variables, &[("TMPDIR", scratch.path().to_str().expect("a text"))]].concat();
    let output = run(&variables, &["check", data.to_str().expect("a text")], "");
    assert!(content(&data) == before, "the check has changed the data directory");
    assert!(files(scratch.path(), "").is_empty() && !output.out.contains("warren-check"), "{}", output.out);
    output
}

#[test]
fn an_unreadable_sector_costs_only_its_messages_and_the_check_predicts_them() {
    const MESSAGES: usize = 40;
    let Some(mut broker) = Broker::own_with(SMALL_LOG) else { return };
    for queue in ["stored", "large", "logged"] {
        declare(&broker, queue, "classic");
    }
    publish(&broker, "stored", (0..MESSAGES).map(body));
    // Messages of one transaction must not be lost together.
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.tx_select().ok();
    for byte in 1..3 {
        ch.publish("", "large", vec![byte; 5 << 20]).persistent().send();
    }
    ch.tx_commit().ok();
    drop(conn);
    checkpoint(&broker);
    stop(&mut broker);
    // With a larger log, no checkpoint takes the next messages out of it.
    broker.rewrite_config("[storage]\nsegment_bytes = 1048576\n");
    broker.restart();
    publish(&broker, "logged", short_bodies("logged", 0..MESSAGES));
    let (data, copy) = (broker.data_dir(), tempfile::tempdir().expect("a directory"));
    let running = run(&[], &["check", "--data-dir", data.to_str().expect("a text")], "");
    assert!(running.code == 1 && running.err.contains("stop the node"), "{}", running.err);
    stop(&mut broker);
    assert!(check(&broker, &[]).expect_success().out.contains("is intact"));
    let (copy, cold) = (copy.path().join("data"), data.join("cold"));
    copy_dir(&data, &copy);

    let places = [
        (in_log(&broker, "<logged 020>"), "logged", 2..=5),
        (in_chunk(&broker, 20), "stored", 1..=14),
        ((files(&cold.join("large"), ".chunk").remove(0), 1 << 20), "large", 1..=1),
        ((newest_table(&data, "meta"), 0), "", 0..=0),
    ];
    let sectors = BadSectors::compile();
    for ((file, offset), damaged_queue, expected) in places {
        replace_dir(&data, &copy);
        let variables = sectors.at(&file, offset);
        let variables: Vec<_> = variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let predicted = check(&broker, &variables);
        assert_eq!(predicted.code, 5, "{}: {}{}", file.display(), predicted.out, predicted.err);
        broker.salvage_with(&variables);
        for (queue, published) in [("stored", MESSAGES), ("large", 2), ("logged", MESSAGES)] {
            let lost = published - count(&broker, queue);
            if queue == damaged_queue {
                let line = format!("queue '{queue}' in vhost '/' loses {lost} message");
                assert!(
                    expected.contains(&lost) && predicted.out.contains(&line),
                    "{line}: {}",
                    predicted.out
                );
                broker.log_with(&[&line]);
            } else {
                assert!(lost == 0 && !predicted.out.contains(&format!("'{queue}'")), "{}", predicted.out);
            }
        }
        let conn = broker.connect();
        let ch = conn.channel(1);
        let stored = count(&broker, "stored");
        let numbers: Vec<_> = (0..stored).map(|_| number_of(&ch.get_soon("stored").body)).collect();
        assert!(numbers.is_sorted(), "{numbers:?}");
        drop(conn);
        broker.kill();
    }
}

#[test]
fn a_damaged_declaration_costs_no_message() {
    let Some(mut broker) = Broker::own() else { return };
    let (data, copies) = (broker.data_dir(), tempfile::tempdir().expect("a directory"));
    let (cold, early_cold) = (data.join("cold"), copies.path().join("cold"));
    stop(&mut broker);
    copy_dir(&cold, &early_cold);
    broker.restart();
    declare(&broker, "deleted", "classic");
    publish(&broker, "deleted", short_bodies("d", 0..3));
    broker.connect().channel(1).queue_delete("deleted").ok();
    declare(&broker, "invoices", "classic");
    publish(&broker, "invoices", short_bodies("i", 0..20));
    let has_copy = |table: &PathBuf| {
        std::fs::read(table).is_ok_and(|bytes| bytes.windows(8).any(|window| window == b"invoices"))
    };
    eventually("the second copy of the declaration", || files(&cold, ".sst").into_iter().find(has_copy));
    stop(&mut broker);
    overwrite(&in_log(&broker, "invoices"), b"X");
    let checked = check(&broker, &[]);
    assert!(checked.code == 5 && checked.out.contains("no message is lost"), "{}", checked.out);

    // After a crash right behind the declaration, the cold store has no copy.
    replace_dir(&cold, &early_cold);
    broker.salvage();
    broker.log_with(&["its 20 intact messages are kept in queue 'salvaged."]);
    broker.kill();
    broker.salvage();
    let queues = warren(&broker, &["list", "queues", "--output", "json"]).json();
    let [queue] = &queues.as_array().expect("a list")[..] else { panic!("{queues}") };
    let bodies = broker.connect().channel(1).pull_all(queue["name"].as_str().expect("a name"));
    assert!(bodies.into_iter().map(String::into_bytes).eq(short_bodies("i", 0..20)));
}

#[test]
fn a_stream_does_not_use_the_offsets_of_lost_messages_again() {
    let Some(mut broker) = Broker::own() else { return };
    for stream in ["cut", "whole"] {
        declare(&broker, stream, "stream");
    }
    publish(&broker, "cut", short_bodies("cut", 0..10));
    publish(&broker, "whole", short_bodies("whole", 0..10));
    stop(&mut broker);
    overwrite(&in_log(&broker, "<cut 009>"), b"X");
    broker.salvage();
    broker.log_with(&["queue 'cut' in vhost '/' loses 1 message", "stream 'cut' in vhost '/' continues at"]);
    // The new offset must survive without a new message, when the damage is gone.
    eventually("the checkpoint", || (files(&broker.data_dir().join("log"), ".log").len() == 1).then_some(()));
    broker.kill();
    broker.restart();
    let offsets = |stream: &str, count: usize| {
        publish(&broker, stream, short_bodies(stream, 10..11));
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.qos(0, 100, false).ok();
        ch.consume(stream, "c").arg("x-stream-offset", "first").ok();
        ch.deliveries(count).iter().map(Delivery::offset).collect::<Vec<_>>()
    };
    let cut = offsets("cut", 10);
    assert!(cut[..9].iter().copied().eq(0..9) && cut[9] > 9, "{cut:?}");
    assert!(offsets("whole", 11).into_iter().eq(0..11));
}

#[test]
fn a_copy_whose_parts_are_from_different_moments_or_nodes_is_refused() {
    let (Some(mut broker), Some(mut other)) = (Broker::own_with(SMALL_LOG), Broker::own()) else { return };
    let (data, copies) = (broker.data_dir(), tempfile::tempdir().expect("a directory"));
    let (early, late) = (copies.path().join("early"), copies.path().join("late"));
    declare(&broker, "orders", "classic");
    publish(&broker, "orders", short_bodies("orders", 0..10));
    stop(&mut broker);
    copy_dir(&data, &early);
    broker.restart();
    checkpoint(&broker);
    stop(&mut broker);
    copy_dir(&data, &late);
    stop(&mut other);
    let mixtures = [
        (&late, &other.data_dir(), "from different data directories"),
        (&early, &late, "is missing"),
        (&late, &early, "cold/ is older than log/"),
    ];
    for (log, cold, reason) in mixtures {
        replace_dir(&data.join("log"), &log.join("log"));
        replace_dir(&data.join("cold"), &cold.join("cold"));
        assert!(check(&broker, &[]).out.contains(reason));
        // The first attempt must not make the second one succeed.
        for _ in 0..2 {
            let error = startup_error(&data, "127.0.0.1:0", &[]);
            assert!(error.contains(reason) && error.contains("--salvage"), "{error}");
        }
    }
    broker.salvage();
    broker.log_with(&["recent changes of the cold store are lost"]);
    stop(&mut broker);
    broker.restart();
}

#[test]
fn scrubbing_replaces_a_damaged_log_segment_without_a_loss() {
    let Some(mut broker) = Broker::own_with(&format!("[storage]\n{SCRUBBING}")) else { return };
    declare(&broker, "q", "classic");
    publish(&broker, "q", short_bodies("q", 0..100));
    let place = in_log(&broker, "<q 010>");
    overwrite(&place, b"X");
    broker.log_with(&["scrubbing has found damage in the write-ahead log"]);
    eventually("the segment to be removed", || (!place.0.exists()).then_some(()));
    assert!(!place.0.with_extension("spare").exists(), "a damaged file must not be reused");
    let metrics = || {
        ["damage_found_total", "damaged_places"].map(|name| broker.metric(&format!("warren_storage_{name}")))
    };
    eventually("the metrics", || (metrics() == [1, 0]).then_some(()));
    broker.kill();
    broker.restart();
    let bodies = broker.connect().channel(1).pull_all("q");
    assert!(bodies.into_iter().map(String::into_bytes).eq(short_bodies("q", 0..100)));
}

#[test]
fn scrubbing_finds_damaged_messages_before_a_consumer_and_the_health_check_fails_until_they_are_gone() {
    let Some(broker) = Broker::own_with(&format!("{SMALL_LOG}{SCRUBBING}")) else { return };
    declare(&broker, "archive", "classic");
    publish(&broker, "archive", (0..20).map(body));
    checkpoint(&broker);
    warren(&broker, &["health"]).expect_success();
    overwrite(&in_chunk(&broker, 10), b"X");
    broker.log_with(&["scrubbing has found damaged messages", "archive"]);
    eventually("the metric", || (broker.metric("warren_storage_damaged_places") == 1).then_some(()));
    let failed = eventually("the health check", || {
        Some(warren(&broker, &["health"])).filter(|health| health.code == 5)
    });
    assert!(failed.out.contains("failed\tstorage: Stored data is damaged"), "{}", failed.out);
    broker.connect().channel(1).queue_purge("archive").ok();
    eventually("the node to be healthy", || (warren(&broker, &["health"]).code == 0).then_some(()));
    assert_eq!(broker.metric("warren_storage_damage_found_total"), 1);
}

#[test]
fn a_chunk_that_does_not_fit_its_descriptor_is_reported_and_can_be_salvaged() {
    let Some(mut broker) = Broker::own_with(SMALL_LOG) else { return };
    let (archive, dir) = (fixtures::archive("empty-chunk"), broker.data_dir().with_file_name(""));
    // Only code of the broker can write a wrong row with a correct checksum, so `scripts/write-fixtures` builds a tool.
    if let Some(tool) = std::env::var_os("WARREN_TEST_EMPTY_FIRST_CHUNK") {
        declare(&broker, "archive", "classic");
        publish(&broker, "archive", short_bodies("archive", 0..3));
        checkpoint(&broker);
        publish(&broker, "archive", [b"later".to_vec()]);
        stop(&mut broker);
        output_of(std::process::Command::new(tool).arg(broker.data_dir().join("cold")), "").expect_success();
        fixtures::pack(&dir, &archive);
    } else {
        stop(&mut broker);
    }
    fixtures::unpack(&archive, &dir);
    broker.restart();
    let conn = broker.connect();
    conn.channel(1).consume("archive", "stuck").ok();
    broker.log_with(&["delivery stops at the first of them", "--salvage", "archive"]);
    stop(&mut broker);
    broker.salvage();
    assert_eq!(count(&broker, "archive"), 1);
    assert_eq!(broker.connect().channel(1).pull_soon("archive").text(), "later");
}

#[test]
fn a_large_message_that_was_acknowledged_before_a_crash_is_not_reported_as_damage() {
    let Some(mut broker) = Broker::own_with(SMALL_LOG) else { return };
    declare(&broker, "large", "classic");
    let conn = broker.connect();
    let ch = conn.channel(1);
    (1..3).for_each(|byte| ch.publish("", "large", vec![byte; 15 << 20]).persistent().send());
    ch.sync();
    checkpoint(&broker);
    stop(&mut broker);
    // With a larger log, no checkpoint flushes the cold store.
    broker.rewrite_config("");
    broker.restart();
    let stored_bytes = || content(&broker.data_dir().join("cold")).values().map(Vec::len).sum::<usize>();
    let before = stored_bytes();
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.ack(ch.get_soon("large").tag).send();
    eventually("the deletion of its file", || (stored_bytes() < before - (10 << 20)).then_some(()));
    broker.kill();
    assert!(check(&broker, &[]).expect_success().out.contains("is intact"));
}
