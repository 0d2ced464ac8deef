//! Data directories that earlier releases have written; see `docs/internals/formats.md`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use super::waiting::{acked, bind_new, confirming, delayed_exchange, transactional};
use super::wire::*;

pub(crate) const FIFTY_YEARS_MS: i64 = 50 * 365 * 24 * 3600 * 1000;

/// Returns the newest cluster version of the program under test.
pub(crate) fn newest_version() -> u16 {
    version_detail("cluster version ")
}

/// Returns the revision of the program's formats.
pub(crate) fn revision() -> u16 {
    version_detail("revision ")
}

/// Returns the number that follows `label` in the output of `warren --version`.
fn version_detail(label: &str) -> u16 {
    let text = super::program::run(&[], &["--version"], "").expect_success().out;
    let number = text.split_once(label).and_then(|(_, rest)| rest.split([',', '\n']).next()?.parse().ok());
    number.unwrap_or_else(|| panic!("no {label}in {text}"))
}

/// Returns the archive with this name, such as `node` or `cluster`, for the newest cluster version.
pub(crate) fn archive(kind: &str) -> PathBuf {
    archive_of(newest_version(), kind)
}

/// Returns the archive with this name that the release of a cluster version has written.
pub(crate) fn archive_of(version: u16, kind: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/data/{version}/{kind}.tar.gz"))
}

/// Returns the cluster version in the file `FORMAT` of a data directory.
pub(crate) fn version_of(data_dir: &Path) -> u16 {
    let text = std::fs::read_to_string(data_dir.join("FORMAT")).expect("the file exists");
    let number =
        text.split_once("cluster version ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    number.unwrap_or_else(|| panic!("no version in {text}"))
}

/// Returns the checksums and names of all files in a directory.
pub(crate) fn checksums(dir: &Path) -> String {
    let output = Command::new("find").arg(dir).args(["-type", "f", "-exec", "cksum", "{}", "+"]).output();
    let text = String::from_utf8(output.expect("find runs").stdout).expect("text");
    assert!(!text.is_empty(), "{} has no files", dir.display());
    text
}

/// The variable that makes the program act as the next release, which supports one more cluster version.
pub(crate) const NEXT_RELEASE: (&str, &str) = ("WARREN_TEST_NEXT_VERSION", "1");

/// Calls `write` if the archive of the newest version must be written again with the program under test. This happens
/// once for each archive, and other tests wait for it.
pub(crate) fn write_if_requested(archive: &Path, write: impl FnOnce()) {
    static WRITTEN: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    if std::env::var_os("WARREN_WRITE_FIXTURES").is_some() {
        let mut written = WRITTEN.lock().expect("no other test has failed to write its archive");
        if written.insert(archive.to_owned()) {
            write();
        }
    }
}

/// Packs the data directories in `dir`.
pub(crate) fn pack(dir: &Path, archive: &Path) {
    let script = "mkdir -p \"${0%/*}\" && tar --numeric-owner --exclude 'LOG*' -czf \"$0\" *data";
    run(script, dir, archive);
}

/// Replaces the data directories in `dir`.
pub(crate) fn unpack(archive: &Path, dir: &Path) {
    run("rm -rf *data && tar -xmzf \"$0\"", dir, archive);
}

fn run(script: &str, dir: &Path, archive: &Path) {
    let status = Command::new("sh").args(["-c", script]).arg(archive).current_dir(dir).status();
    assert!(status.expect("sh runs").success(), "{}: {script}", archive.display());
}

fn feature_names(place: &str) -> [String; 3] {
    ["stream", "fair", "waiting"].map(|name| format!("{place}.{name}"))
}

fn publish_in_sequence(ch: Channel<'_>, stream: &str, number: i32) {
    let publish = ch.publish("", stream, number.to_string()).header("x-producer-name", "p");
    acked(ch, publish.header("x-sequence-number", number));
}

/// Writes the data of streams, producers, tenants, and named delayed and half messages.
pub(crate) fn fill_features(conn: &Conn, api: &HttpApi, place: &str) {
    let (ch, [stream, fair, waiting]) = (confirming(conn, 1), feature_names(place));
    ch.queue_declare(&stream)
        .durable()
        .arg("x-queue-type", "stream")
        .arg("x-producer-sequences", "deduplicate")
        .ok();
    (0..3).for_each(|number| publish_in_sequence(ch, &stream, number));
    assert_eq!(
        api.put(&format!("/queues/%2F/{stream}/offsets/reader"), &serde_json::json!({"offset": 2})).0,
        204
    );
    ch.queue_declare(&fair).durable().arg("x-queue-type", "quorum").arg("x-tenant-header", "tenant").ok();
    for tenant in ["a", "a", "b"] {
        acked(ch, ch.publish("", &fair, tenant).persistent().header("tenant", tenant));
    }
    let never = || Value::I64(FIFTY_YEARS_MS);
    delayed_exchange(ch, &waiting)
        .arg("x-transaction-check-queue", "checks")
        .arg("x-transaction-timeout", never())
        .ok();
    bind_new(ch, &waiting, "quorum", &waiting);
    for id in ["committed", "pending"] {
        let publish = || ch.publish(&waiting, "", id).persistent();
        acked(ch, transactional(publish(), "prepare", id));
        acked(
            ch,
            publish().header("x-delay", never()).header("x-delay-id", "name").header("x-delay-replace", true),
        );
    }
    acked(ch, transactional(ch.publish(&waiting, "", ""), "commit", "committed"));
}

/// Checks and consumes the data of [`fill_features`].
pub(crate) fn check_features(conn: &Conn, api: &HttpApi, place: &str) {
    let (ch, reader, [stream, fair, waiting]) = (confirming(conn, 1), conn.channel(2), feature_names(place));
    (0..4).for_each(|number| publish_in_sequence(ch, &stream, number));
    reader.qos(0, 9, false).ok();
    reader.consume(&stream, "").arg("x-stream-consumer-name", "reader").arg("x-stream-offset", "first").ok();
    assert_eq!(reader.texts(2), ["2", "3"]);
    eventually("the tenants", || {
        (api.get(&format!("/queues/%2F/{fair}/tenants")).1[0]["tenant"] == "a").then_some(())
    });
    assert_ne!(ch.pull_soon(&fair).text(), ch.pull_soon(&fair).text(), "tenants take turns");
    let delayed = || api.get(&format!("/exchanges/%2F/{waiting}")).1["messages_delayed"].as_u64();
    assert_eq!(eventually("the leader", delayed), 1);
    acked(
        ch,
        ch.publish(&waiting, "", "").header("x-delay-id", "name").header("x-delay-cancel", true).mandatory(),
    );
    acked(ch, transactional(ch.publish(&waiting, "", ""), "commit", "pending"));
    assert_eq!([ch.pull_soon(&waiting).text(), ch.pull_soon(&waiting).text()], ["committed", "pending"]);
}
