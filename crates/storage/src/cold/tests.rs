//! Tests of batches, deletions, restarts with and without a flush, and blobs.

use std::{fs, process::Command, sync::Arc, thread, time::Duration};

use super::*;
use crate::SyncPolicy;

fn open(dir: &Path) -> ColdStore {
    ColdStore::open(dir, &ColdOptions::default()).unwrap()
}

/// Returns incompressible bytes that depend on `seed`.
fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(2) + 1;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    (0..len).map(|_| next()).collect()
}

fn chunks(store: &ColdStore, queue: u64) -> Vec<(u64, Vec<u8>)> {
    store
        .chunks(queue)
        .map(|chunk| chunk.map(|(seq, descriptor)| (seq, descriptor.into_vec())).unwrap())
        .collect()
}

fn metadata(store: &ColdStore) -> Vec<(Vec<u8>, Vec<u8>)> {
    store.metadata().map(|row| row.map(|(key, value)| (key.into_vec(), value.into_vec())).unwrap()).collect()
}

fn queues(store: &ColdStore) -> Vec<u64> {
    store.queues().map(|row| row.unwrap().0).collect()
}

#[test]
fn batches_can_be_read_after_a_flush_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut batch = ColdBatch::new();
    batch.put_metadata(b"b", b"2");
    batch.put_metadata(b"a", b"1");
    batch.put_metadata(b"c", b"3");
    batch.delete_metadata(b"c");
    for queue in [300, 2, u64::MAX] {
        batch.put_queue(queue, b"row");
        for seq in [0, 256, 255, u64::MAX] {
            batch.put_chunk(queue, seq, &seq.to_be_bytes(), &noise(seq, 10));
        }
    }
    batch.put_descriptor(2, 255, b"new");
    batch.put_applied(0, 7);
    batch.put_applied(u16::MAX, 9);
    assert!(!batch.is_empty());
    store.write(batch).unwrap();
    let check = |store: &ColdStore| {
        let pair = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec());
        assert_eq!(metadata(store), [pair(b"a", b"1"), pair(b"b", b"2")]);
        assert_eq!(queues(store), [2, 300, u64::MAX]);
        let found = chunks(store, 2);
        assert_eq!(found.iter().map(|chunk| chunk.0).collect::<Vec<_>>(), [0, 255, 256, u64::MAX]);
        assert_eq!(found[1].1, b"new");
        assert_eq!(store.get_chunk(2, 255).unwrap().unwrap(), noise(255, 10));
        assert_eq!(store.get_chunk(2, 1).unwrap(), None);
        assert_eq!(store.applied().unwrap(), [(0, 7), (u16::MAX, 9)]);
    };
    check(&store);
    store.flush().unwrap();
    check(&store);
    drop(store);
    check(&open(dir.path()));
}

#[test]
fn deletes_only_the_given_chunks_and_queues() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut batch = ColdBatch::new();
    for queue in 1..=3 {
        batch.put_queue(queue, b"");
        for seq in 0..10 {
            batch.put_chunk(queue, seq * 100, b"d", b"data");
        }
    }
    store.write(batch).unwrap();
    store.flush().unwrap();
    let mut batch = ColdBatch::new();
    batch.delete_queue_all(2);
    batch.delete_chunk(1, 900);
    (0..300).step_by(100).for_each(|seq| batch.delete_chunk(1, seq));
    store.write(batch).unwrap();
    let check = |store: &ColdStore| {
        assert_eq!(queues(store), [1, 3]);
        let left: Vec<_> = chunks(store, 1).iter().map(|chunk| chunk.0).collect();
        assert_eq!(left, [300, 400, 500, 600, 700, 800]);
        assert_eq!(store.get_chunk(1, 200).unwrap(), None);
        assert_eq!(store.get_chunk(1, 300).unwrap().unwrap(), b"data".as_slice());
        assert_eq!(chunks(store, 2).len(), 0);
        assert_eq!(store.get_chunk(2, 0).unwrap(), None);
        assert_eq!(chunks(store, 3).len(), 10);
    };
    check(&store);
    store.flush().unwrap();
    store.compact_deleted().unwrap();
    check(&store);
}

#[test]
fn queue_can_be_deleted_and_rewritten_in_one_batch() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut batch = ColdBatch::new();
    batch.put_chunk(1, 1, b"old", b"old");
    batch.delete_queue_all(1);
    batch.put_chunk(1, 2, b"new", b"new");
    store.write(batch).unwrap();
    assert_eq!(chunks(&store, 1), [(2, b"new".to_vec())]);
}

#[test]
fn appended_batches_keep_their_order() {
    let large = |byte: u8| bytes::Bytes::from(vec![byte; 4 << 20]);
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut first = ColdBatch::new();
    first.put_chunk(1, 1, b"first", b"1");
    first.put_records(1, 2, b"first", Vec::new(), large(1));
    first.put_records(1, 3, b"first", Vec::new(), large(1));
    let mut second = ColdBatch::new();
    second.put_chunk(2, 1, b"second", b"2");
    second.delete_queue_all(1);
    second.put_records(1, 3, b"second", Vec::new(), large(2));
    second.put_group(7, "state", b"second");
    first.append(second);
    store.write(first).unwrap();
    assert_eq!(chunks(&store, 1), [(3, b"second".to_vec())]);
    assert_eq!(chunks(&store, 2), [(1, b"second".to_vec())]);
    assert_eq!(store.get_chunk(1, 2).unwrap(), None);
    assert_eq!(store.get_chunk(1, 3).unwrap().unwrap(), large(2));
    assert_eq!(store.get_group(7, "state").unwrap().unwrap().as_ref(), b"second");
}

#[test]
fn rows_of_groups_are_found_by_group_and_by_name() {
    let dir = tempfile::tempdir().unwrap();
    for store in [open(dir.path()), ColdStore::in_memory(Arc::default(), &dir.path().join("m")).unwrap()] {
        let mut batch = ColdBatch::new();
        batch.put_applied(1, 1);
        for group in [0, 1, 255, 256, u16::MAX] {
            batch.put_group(group, "state", &group.to_le_bytes());
        }
        batch.put_group(1, "restoring", b"yes");
        batch.put_group(2, "restoring", b"yes");
        batch.delete_group(2, "restoring");
        batch.put_queue(9, b"row");
        store.write(batch).unwrap();
        let all = |name| store.groups(name).map(Result::unwrap).collect::<Vec<_>>();
        let expected = [0, 1, 255, 256, u16::MAX].map(|group: u16| (group, group.to_le_bytes().into()));
        assert_eq!(all("state"), expected);
        assert_eq!(all("restoring"), [(1, b"yes".as_slice().into())]);
        assert_eq!(all("rest"), []);
        assert_eq!(store.get_group(2, "restoring").unwrap(), None);
        assert_eq!(store.get_group(256, "state").unwrap().unwrap().as_ref(), 256u16.to_le_bytes());
        assert_eq!(store.applied().unwrap(), [(1, 1)]);
        assert_eq!(store.queue_row(9).unwrap().unwrap().as_ref(), b"row");
        assert_eq!(store.queue_row(8).unwrap(), None);
    }
}

#[test]
fn blobs_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let sizes = [0, 1, 4095, 4096, 4097, 65_536, 262_144, 3_000_000];
    let mut batch = ColdBatch::new();
    for (seq, size) in (0..).zip(sizes) {
        batch.put_chunk(1, seq, b"noise", &noise(seq, size));
        batch.put_chunk(2, seq, b"zeros", &vec![0; size]);
    }
    store.write(batch).unwrap();
    store.flush().unwrap();
    drop(store);
    let store = open(dir.path());
    assert!(blob_bytes(dir.path()) > 3_000_000);
    for (seq, size) in (0..).zip(sizes) {
        assert_eq!(store.get_chunk(1, seq).unwrap().unwrap(), noise(seq, size));
        assert_eq!(store.get_chunk(2, seq).unwrap().unwrap(), vec![0; size]);
    }
}

#[test]
fn damaged_blob_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut batch = ColdBatch::new();
    batch.put_chunk(1, 1, b"", &noise(1, 1 << 20));
    store.write(batch).unwrap();
    store.flush().unwrap();
    drop(store);
    let blob = blobs(dir.path()).next().unwrap().path();
    let mut bytes = fs::read(&blob).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&blob, bytes).unwrap();
    let error = open(dir.path()).get_chunk(1, 1).unwrap_err();
    assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");
}

fn blobs(dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    let files = fs::read_dir(dir).unwrap().map(|file| file.unwrap());
    files.filter(|file| file.file_name().to_string_lossy().ends_with(".blob"))
}

fn blob_bytes(dir: &Path) -> u64 {
    blobs(dir).map(|file| file.metadata().map_or(0, |data| data.len())).sum()
}

/// RocksDB deletes files in the background.
fn wait_until_small(dir: &Path) {
    let is_small = || blob_bytes(dir) < 2 << 20;
    (0..500).take_while(|_| !is_small()).for_each(|_| thread::sleep(Duration::from_millis(10)));
    assert!(is_small(), "{} bytes", blob_bytes(dir));
}

#[test]
fn blob_files_of_deleted_chunks_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for round in 0..8 {
        let mut batch = ColdBatch::new();
        (0..4).for_each(|seq| batch.put_chunk(round % 2, round * 4 + seq, b"", &noise(seq, 1 << 18)));
        store.write(batch).unwrap();
        store.flush().unwrap();
    }
    assert!(blob_bytes(dir.path()) > 8 << 20);
    let mut batch = ColdBatch::new();
    batch.delete_queue_all(0);
    (0..28).for_each(|seq| batch.delete_chunk(1, seq));
    store.write(batch).unwrap();
    store.flush().unwrap();
    store.compact_deleted().unwrap();
    wait_until_small(dir.path());
    assert_eq!(chunks(&store, 1).len(), 4);
    assert_eq!(store.get_chunk(1, 31).unwrap().unwrap(), noise(3, 1 << 18));
}

#[test]
fn blob_files_of_chunks_deleted_before_a_restart_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut batch = ColdBatch::new();
    (0..16).for_each(|seq| batch.put_chunk(1, seq, b"", &noise(seq, 1 << 18)));
    store.write(batch).unwrap();
    store.flush().unwrap();
    let mut batch = ColdBatch::new();
    batch.delete_queue_all(1);
    store.write(batch).unwrap();
    store.flush().unwrap();
    drop(store);
    let store = open(dir.path());
    assert!(blob_bytes(dir.path()) > 4 << 20);
    store.compact_deleted().unwrap();
    wait_until_small(dir.path());
}

#[test]
fn error_names_the_unknown_format() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut batch = ColdBatch::new();
    batch.put_row(Family::Default, rocks::FORMAT_KEY, b"1");
    store.write(batch).unwrap();
    drop(store);
    let text = ColdStore::open(dir.path(), &ColdOptions::default()).unwrap_err().to_string();
    assert!(text.contains("'cold store format 2'") && text.contains("'cold store format 1'"), "{text}");
}

#[test]
fn threads_can_read_and_write_concurrently() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    thread::scope(|scope| {
        for queue in 0..4 {
            let store = &store;
            scope.spawn(move || {
                for seq in 0..100 {
                    let mut batch = ColdBatch::new();
                    batch.put_chunk(queue, seq, b"d", &noise(seq, 5000));
                    store.write(batch).unwrap();
                    assert_eq!(store.get_chunk(queue, seq).unwrap().unwrap(), noise(seq, 5000));
                }
            });
        }
    });
    assert!((0..4).all(|queue| chunks(&store, queue).len() == 100));
}

/// Passes the directory to the child process that crashes.
const CRASH_DIR: &str = "WARREN_TEST_COLD_CRASH_DIR";
const BATCHES: u64 = 400;
const FLUSHED: u64 = 50;

/// Runs in a child process. Writes batches to all column families, flushes once, and aborts.
#[test]
fn crash_child() {
    let Some(dir) = std::env::var_os(CRASH_DIR) else { return };
    let options = ColdOptions { write_buffer_bytes: 1 << 20, ..ColdOptions::default() };
    let store = ColdStore::open(Path::new(&dir), &options).unwrap();
    for number in 1..=BATCHES {
        let mut batch = ColdBatch::new();
        batch.put_metadata(&number.to_be_bytes(), b"row");
        batch.put_chunk(1, number, b"descriptor", &noise(number, 20_000));
        batch.put_applied(3, number);
        store.write(batch).unwrap();
        if number == FLUSHED {
            store.flush().unwrap();
        }
    }
    std::process::abort();
}

#[test]
fn crash_leaves_a_prefix_of_complete_batches() {
    let dir = tempfile::tempdir().unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["cold::tests::crash_child", "--exact"])
        .env(CRASH_DIR, dir.path())
        .output()
        .unwrap();
    assert!(!child.status.success());
    let store = open(dir.path());
    let applied = store.applied().unwrap();
    let [(3, last)] = applied[..] else { panic!("{applied:?}") };
    assert!((FLUSHED..=BATCHES).contains(&last));
    let numbers: Vec<_> = (1..=last).collect();
    assert_eq!(chunks(&store, 1).iter().map(|chunk| chunk.0).collect::<Vec<_>>(), numbers);
    assert_eq!(metadata(&store).len() as u64, last);
    assert!(
        numbers.iter().all(|number| store.get_chunk(1, *number).unwrap().unwrap() == noise(*number, 20_000))
    );
    assert_eq!(store.get_chunk(1, last + 1).unwrap(), None);
}

#[test]
#[cfg(target_os = "linux")]
fn a_write_that_waits_for_a_flush_fails_when_that_flush_finds_the_disk_full() {
    let dir = tempfile::tempdir().unwrap();
    let options = ColdOptions { write_buffer_bytes: 1 << 20, ..ColdOptions::default() };
    let store = ColdStore::open(dir.path(), &options).unwrap();
    for number in 0..1000 {
        std::os::unix::fs::symlink("/dev/full", dir.path().join(format!("{number:06}.blob"))).unwrap();
    }
    let chunk = |number| {
        let mut batch = ColdBatch::new();
        batch.put_chunk(1, number, b"descriptor", &noise(number, 1 << 20));
        batch
    };
    let [mut first, second, third] = [1, 2, 3].map(chunk);
    // The flush writes these rows before its first blob, so it fails only after the third batch has begun to wait.
    (0..200_000u64).for_each(|number| first.put_metadata(&number.to_be_bytes(), b"row"));
    let (sender, receiver) = std::sync::mpsc::channel();
    #[expect(clippy::disallowed_methods, reason = "the test must end even if the write does not")]
    thread::spawn(move || {
        let result = [first, second, third].into_iter().try_for_each(|batch| store.write(batch));
        drop(store);
        sender.send(result)
    });
    let error = receiver.recv_timeout(Duration::from_secs(60)).expect("the write ends").unwrap_err();
    assert!(error.to_string().contains("No space left"), "{error}");
}

#[test]
fn scattered_garbage_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let size = 1 << 18;
    for round in 0..11 {
        let mut batch = ColdBatch::new();
        (0..64).for_each(|seq| batch.put_chunk(1, round * 64 + seq, b"", &noise(round * 64 + seq, size)));
        store.write(batch).unwrap();
        store.flush().unwrap();
    }
    // One chunk in 16 stays, so every file contains some.
    for seq in (0..11 * 64).filter(|seq| seq % 16 != 0) {
        let mut batch = ColdBatch::new();
        batch.delete_chunk(1, seq);
        store.write(batch).unwrap();
    }
    store.flush().unwrap();
    assert!(!store.shrink(0, 1 << 20).unwrap(), "the live chunks of no file are sure to fit");
    assert!(store.shrink(0, 40 << 20).unwrap());
    assert!(!store.shrink(0, 40 << 20).unwrap(), "one step must have moved all 11 MiB");
    let is_small = || blob_bytes(dir.path()) < 16 << 20;
    (0..500).take_while(|_| !is_small()).for_each(|_| thread::sleep(Duration::from_millis(10)));
    assert!(is_small(), "{} bytes", blob_bytes(dir.path()));
    for seq in (0..11 * 64).step_by(16) {
        assert_eq!(store.get_chunk(1, seq).unwrap().unwrap(), noise(seq, size));
    }
}

#[test]
fn chunks_are_compressed_if_that_saves_space() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir.path().join("cold"));
    let stored_bytes = |first, records: Vec<u8>| {
        let mut batch = ColdBatch::new();
        batch.put_records(1, first, b"descriptor", b"front".to_vec(), records.clone().into());
        store.write(batch).unwrap();
        assert!(store.get_chunk(1, first).unwrap().unwrap() == [&b"front"[..], &records].concat());
        store.row(Family::Data, &keys::chunk(1, first)).unwrap().unwrap().len()
    };
    assert!(stored_bytes(2, vec![7; 50_000]) < 1000);
    assert_eq!(stored_bytes(3, noise(1, 50_000)), 50_005);
    assert_eq!(stored_bytes(4, vec![7; 100]), 105);
}

#[test]
fn settled_chunk_keeps_its_file_until_the_flush_if_the_log_may_lose_the_settlement() {
    let (mut put, mut delete) = (ColdBatch::new(), ColdBatch::new());
    put.put_records(1, 1, b"descriptor", Vec::new(), vec![7; 4 << 20].into());
    delete.delete_chunk(1, 1);
    for sync in [SyncPolicy::Always, SyncPolicy::Interval { ms: 10 }, SyncPolicy::Os] {
        let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(MemoryFiles::default()));
        let open = || {
            ColdStore::in_memory(Arc::clone(&disk), dir.path())
                .unwrap()
                .with_revocable_settlements(sync != SyncPolicy::Always)
        };
        let store = open();
        store.write(put.clone()).unwrap();
        store.flush().unwrap();
        store.write(delete.clone()).unwrap();
        assert!(store.get_chunk(1, 1).unwrap().is_none(), "{sync:?}");
        drop(store);
        disk.crash(0);
        let store = open();
        assert_eq!(store.get_chunk(1, 1).unwrap().is_some(), sync != SyncPolicy::Always, "{sync:?}");
        store.write(delete.clone()).unwrap();
        store.flush().unwrap();
        assert_eq!(fs::read_dir(dir.path().join("large")).unwrap().count(), 0, "{sync:?}");
    }
}

#[test]
fn files_of_settled_chunks_cause_a_flush_at_64_mib() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(MemoryFiles::default()));
    let store = ColdStore::in_memory(Arc::clone(&disk), dir.path()).unwrap().with_revocable_settlements(true);
    let records = bytes::Bytes::from(vec![7; 32 << 20]);
    for (first, expected) in [(0, (1, 2)), (1, (0, 0)), (2, (1, 2))] {
        let (mut put, mut delete) = (ColdBatch::new(), ColdBatch::new());
        put.put_records(1, first, b"descriptor", Vec::new(), records.clone());
        delete.delete_chunk(1, first);
        store.write(put).unwrap();
        store.write(delete).unwrap();
        let files = fs::read_dir(dir.path().join("large")).unwrap().count();
        assert_eq!((files, disk.unflushed_batches()), expected, "chunk {first}");
    }
}
