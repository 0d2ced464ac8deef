//! Tests of the simulated log and its disk.

use std::sync::{Arc, Mutex};

use proptest::prelude::*;

use super::*;
use crate::log::simulated::{SimulatedDisk, SteppedWriter};

struct SimulatedLog {
    handle: LogHandle,
    writer: SteppedWriter,
    synced: Arc<Mutex<Vec<LogPosition>>>,
}

fn start(dir: &Path, disk: &SimulatedDisk) -> (Vec<OwnedEntry>, SimulatedLog) {
    let (found, writer) = recover(dir, &options(2048), false).unwrap();
    let synced = Arc::new(Mutex::new(Vec::new()));
    let reported = synced.clone();
    let on_synced = Box::new(move |group: &[LogPosition]| reported.lock().unwrap().extend_from_slice(group));
    let (handle, writer) = writer.start_stepped(on_synced, disk);
    (found, SimulatedLog { handle, writer, synced })
}

const A: u16 = READABLE_SHARDS.start;

fn group(from: u64, count: u64) -> Vec<Append> {
    (from..from + count).map(|index| record(A, index)).collect()
}

#[test]
fn write_and_sync_are_separate_steps() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
    let (_, mut log) = start(dir.path(), &disk);
    assert!(!log.writer.write().unwrap() && !log.writer.sync().unwrap() && !log.writer.has_appends());
    for from in [1, 4] {
        log.handle.append(group(from, 3));
        assert!(log.writer.has_appends() && log.writer.write().unwrap() && log.writer.awaits_sync());
    }
    assert!(log.handle.read(A, 1..=1, 0).is_err());
    assert!(log.synced.lock().unwrap().is_empty() && disk.unsynced_bytes() > 0);
    assert!(log.writer.sync().unwrap() && !log.writer.awaits_sync() && disk.unsynced_bytes() == 0);
    assert_eq!(*log.synced.lock().unwrap(), [LogPosition { shard: A, index: 6 }]);
    assert_eq!(log.handle.read(A, 1..=6, usize::MAX).unwrap().len(), 6);
    log.handle.append(group(7, 1));
    log.writer.stop().unwrap();
    assert_eq!(log.synced.lock().unwrap().len(), 2);
    assert_eq!(entries_of(dir.path(), &options(2048)).len(), 7);
}

#[test]
fn failed_write_or_sync_ends_the_log_without_a_report() {
    for faults in [1, 2] {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let (_, mut log) = start(dir.path(), &disk);
        log.handle.append(group(1, 1));
        if faults == 1 {
            disk.fail_sync();
            assert!(log.writer.write().unwrap() && log.writer.sync().is_err());
        } else {
            disk.fail_write_after(50);
            assert!(log.writer.write().is_err());
        }
        log.handle.append(group(2, 1));
        assert!(!log.writer.has_appends() && !log.writer.write().unwrap() && !log.writer.sync().unwrap());
        assert!(log.synced.lock().unwrap().is_empty());
    }
}

#[test]
fn disk_that_ignores_syncs_loses_reported_records() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
    let (_, mut log) = start(dir.path(), &disk);
    disk.ignore_syncs();
    log.handle.append(group(1, 3));
    assert!(log.writer.write().unwrap() && log.writer.sync().unwrap());
    drop(log);
    disk.crash(&mut || false);
    assert_eq!(start(dir.path(), &disk).0, []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn crashes_keep_synced_records_and_a_prefix_of_the_rest(
        rounds in prop::collection::vec((prop::collection::vec((1u64..6, any::<bool>()), 0..8), any::<u64>()), 1..6),
    ) {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let (mut safe, mut next) = (0, 1);
        for (groups, seed) in rounds {
            let (found, mut log) = start(dir.path(), &disk);
            prop_assert!(found.len() as u64 >= safe, "{} found, {safe} are safe", found.len());
            next = found.len() as u64 + 1;
            prop_assert_eq!(found, (1..next).map(|index| owned(&record(A, index))).collect::<Vec<_>>());
            for (count, sync) in groups {
                log.handle.append(group(next, count));
                next += count;
                log.writer.write().unwrap();
                if sync {
                    log.writer.sync().unwrap();
                    log.writer.record_sync();
                }
            }
            safe = log.synced.lock().unwrap().last().map_or(safe, |synced| synced.index);
            drop(log);
            let mut state = seed | 1;
            disk.crash(&mut || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                seed % 3 == 0 || (seed % 3 == 1 && state >> 63 == 1)
            });
        }
        prop_assert!(next > 0);
    }
}
