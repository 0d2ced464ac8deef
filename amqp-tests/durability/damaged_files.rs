//! Missing and damaged files: the broker does not start, names the file and the remedy, and `--salvage` keeps
//! everything else.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::durability::startup::startup_error;
use crate::support::wire::*;

const MESSAGES: usize = 300;
/// After this number of messages the log exceeds its limit, and a checkpoint moves them to the cold store.
const STORED: usize = 220;
const CONFIG: &str = "[storage]\nsegment_bytes = 1048576\nlog_bytes_max = 8388608\n";

#[test]
fn a_missing_log_or_cold_store_prevents_startup() {
    for part in ["log", "cold"] {
        let Some(mut broker) = Broker::own() else { return };
        broker.kill();
        let lost = broker.data_dir().join(part);
        std::fs::remove_dir_all(&lost).expect("the directory exists");
        // In the second round the directory is empty, like a mount point without its file system.
        for _ in 0..2 {
            let error = startup_error(&broker.data_dir(), "127.0.0.1:0", &[]);
            assert!(error.contains(&format!("'{}' is missing or empty", lost.display())), "{error}");
            assert!(error.contains("mounted?") && error.contains("--salvage"), "{error}");
            std::fs::create_dir_all(&lost).expect("an empty directory");
        }
    }
}

/// A kind of damage: its name, the change of the data directory, and the minimum number of messages that
/// remain.
type Damage = (&'static str, fn(&Path), usize);

/// Messages that are acknowledged before the checkpoint. They are a part of the first chunk.
const ACKNOWLEDGED: usize = 3;
const LEFT: usize = MESSAGES - ACKNOWLEDGED;
/// Damaged messages are found when they are read, not at the start.
const DAMAGED_MESSAGES: &str = "messages in the cold store are damaged";

#[test]
fn each_missing_or_damaged_file_is_reported_and_salvage_keeps_the_rest() {
    let Some(mut broker) = Broker::own_with(CONFIG) else { return };
    let log = broker.data_dir().join("log");
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    ch.confirm_select().ok();
    for number in 0..MESSAGES {
        ch.publish("", "q", body(number)).persistent().send();
        assert!(ch.confirm().acked);
        if number == ACKNOWLEDGED {
            (0..ACKNOWLEDGED).for_each(|number| assert_eq!(number_of(&ch.pull_soon("q").body), number));
        }
        if number == STORED {
            eventually("a checkpoint", || (files(&log, ".log").len() < 4).then_some(()));
        }
    }
    drop(conn);
    // The log notes that the newest message is synced 10 ms after its confirm.
    std::thread::sleep(Duration::from_millis(500));
    broker.kill();
    let (data, copy) = (broker.data_dir(), tempfile::tempdir().expect("a directory"));
    let copy = copy.path().join("data");
    copy_dir(&data, &copy);
    assert!(files(&data.join("log"), ".log").len() > 2, "the log must have several segments");
    let damages: [Damage; 12] = [
        ("the first log segment is missing", |data| remove(&files(&data.join("log"), ".log")[0]), 1),
        ("the last log segment is missing", |data| remove(newest_segment(data)), 1),
        ("the last log segment is empty", |data| truncate(newest_segment(data), 0), 1),
        ("the newest message is damaged", damage_newest_message, LEFT - 1),
        ("CURRENT is missing", |data| remove(data.join("cold/CURRENT")), LEFT),
        ("the manifest is truncated", |data| truncate(&files(&data.join("cold"), "MANIFEST")[0], 600), LEFT),
        (
            "the table with log positions is truncated",
            |data| truncate(newest_table(data, "default"), 100),
            LEFT,
        ),
        (
            "the table with chunk descriptors is truncated",
            |data| truncate(newest_table(data, "chunks"), 100),
            LEFT,
        ),
        ("the table with declarations is truncated", |data| truncate(newest_table(data, "meta"), 100), LEFT),
        ("the table with the state of queues is missing", |data| remove(newest_table(data, "queues")), LEFT),
        ("the table with the places of chunks is missing", |data| remove(newest_table(data, "data")), LEFT),
        // A chunk has up to 256 KiB.
        (DAMAGED_MESSAGES, damage_stored_message, LEFT - 7),
    ];
    for (name, damage, messages_min) in damages {
        std::fs::remove_dir_all(&data).expect("the data of the last round");
        copy_dir(&copy, &data);
        damage(&data);
        if name != DAMAGED_MESSAGES {
            let error = startup_error(&data, "127.0.0.1:0", &[]);
            let path = data.display().to_string();
            assert!(error.contains("--salvage") && error.contains(&path), "{name}: {error}");
        }
        broker.salvage();
        let count = || broker.connect().channel(1).queue_declare("q").durable().ok().declare_ok().1 as usize;
        assert!(count() >= messages_min, "{name}: {} messages left", count());
        // A checkpoint releases the damaged segments, so that the next start does not find them.
        eventually("the checkpoint", || (files(&data.join("log"), ".log").len() == 1).then_some(()));
        broker.kill();
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        let bodies = std::iter::from_fn(|| ch.get("q").map(|got| got.body)).collect::<Vec<_>>();
        assert!(bodies.len() >= messages_min, "{name}: {} messages read", bodies.len());
        let numbers: Vec<usize> = bodies.iter().map(|body| number_of(body)).collect();
        assert!(numbers.is_sorted_by(|one, next| one < next), "{name}: {numbers:?}");
        assert!(numbers[0] >= ACKNOWLEDGED, "{name}: acknowledged messages are back");
        drop(conn);
        broker.kill();
    }
}

/// A fifth of the body cannot be compressed. Otherwise the chunks would be too small for blob files.
pub(crate) fn body(number: usize) -> Vec<u8> {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    let noise = std::iter::successors(Some(number as u64), next).map(|state| state.to_be_bytes()[0]);
    [format!("message {number:06} ").into_bytes(), noise.take(8000).collect(), vec![b'x'; 32_000]].concat()
}

pub(crate) fn number_of(content: &[u8]) -> usize {
    let number = std::str::from_utf8(&content[8..14]).expect("digits").parse().expect("a number");
    assert!(content == body(number), "message {number} is damaged");
    number
}

fn damage_newest_message(data: &Path) {
    let newest = format!("message {:06} ", MESSAGES - 1);
    for segment in files(&data.join("log"), ".log") {
        let mut bytes = std::fs::read(&segment).expect("a segment");
        if let Some(at) = memchr::memmem::rfind(&bytes, newest.as_bytes()) {
            bytes[at + 5000] ^= 1;
            return std::fs::write(segment, bytes).expect("a writable segment");
        }
    }
    panic!("the log must contain the newest message");
}

fn damage_stored_message(data: &Path) {
    let file = &files(&data.join("cold"), ".blob")[0];
    let mut bytes = std::fs::read(file).expect("a file with chunks");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).expect("a writable file");
}

/// Returns the newest table of a column family, whose name is in its properties.
pub(crate) fn newest_table(data: &Path, family: &str) -> PathBuf {
    let property = format!("name{family}");
    let is_of_family = |table: &PathBuf| {
        let bytes = std::fs::read(table).expect("a table");
        bytes.windows(property.len()).any(|window| window == property.as_bytes())
    };
    files(&data.join("cold"), ".sst").into_iter().rfind(is_of_family).expect("a table of the family")
}

fn newest_segment(data: &Path) -> PathBuf {
    files(&data.join("log"), ".log").pop().expect("a segment")
}

/// Returns the files of a directory whose names contain `part`, sorted.
pub(crate) fn files(dir: &Path, part: &str) -> Vec<PathBuf> {
    let all = std::fs::read_dir(dir).expect("a directory").map(|file| file.expect("a file").path());
    let mut files: Vec<_> = all.filter(|path| path.display().to_string().contains(part)).collect();
    files.sort();
    files
}

fn remove(path: impl AsRef<Path>) {
    std::fs::remove_file(path).expect("an existing file");
}

fn truncate(path: impl AsRef<Path>, bytes: u64) {
    let file = std::fs::File::options().write(true).open(path).expect("an existing file");
    file.set_len(bytes).expect("a shorter file");
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs");
    assert!(copied.success(), "cp failed");
}
