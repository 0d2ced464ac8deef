//! Groups, order, sync policies and stopping.

use std::{sync::Mutex, thread, time::Duration};

use super::*;

#[test]
fn records_of_concurrent_threads_keep_their_order() {
    const THREADS: u16 = 8;
    const CALLS: u64 = 400;
    let dir = tempfile::tempdir().unwrap();
    let options = options(1 << 16);
    let running = TestLog::start(recover(dir.path(), &options, false).unwrap().1);
    thread::scope(|scope| {
        for shard in 0..THREADS {
            let handle = running.handle.clone();
            scope.spawn(move || {
                for call in 0..CALLS {
                    handle.append(vec![record(shard, call * 2 + 1), record(shard, call * 2 + 2)]);
                }
            });
        }
    });
    running.handle.stop();
    let mut synced = vec![0; usize::from(THREADS)];
    for at in running.synced.try_iter().flatten() {
        assert!(synced[usize::from(at.shard)] < at.index);
        synced[usize::from(at.shard)] = at.index;
    }
    assert!(synced.iter().all(|index| *index == CALLS * 2));
    let found = entries_of(dir.path(), &options);
    for shard in 0..THREADS {
        let of_shard: Vec<_> = found.iter().filter(|entry| entry.0 == shard).cloned().collect();
        let expected: Vec<_> = (1..=CALLS * 2).map(|index| owned(&record(shard, index))).collect();
        assert_eq!(of_shard, expected);
    }
}

#[test]
fn other_sync_policies_write_all_records() {
    for sync in [SyncPolicy::Os, SyncPolicy::Interval { ms: 5 }] {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions { segment_bytes: 2048, sync, spare_segments: 0 };
        let running = TestLog::start(recover(dir.path(), &options, false).unwrap().1);
        for index in 1..=50 {
            running.append(records(index, 1));
        }
        thread::sleep(Duration::from_millis(20));
        running.append(records(51, 1));
        let image = DirectoryImage::take(dir.path());
        drop(running);
        let expected: Vec<_> = records(1, 51).iter().map(owned).collect();
        assert_eq!(entries_of(dir.path(), &options), expected);
        image.restore(dir.path());
        assert_eq!(entries_of(dir.path(), &options), expected);
    }
}

#[test]
fn stopped_log_drops_appends_and_can_be_stopped_again() {
    let dir = tempfile::tempdir().unwrap();
    let running = TestLog::start(recover(dir.path(), &options(4096), false).unwrap().1);
    running.handle.append(records(1, 2));
    running.handle.stop();
    running.handle.append(records(3, 1));
    running.handle.stop();
    assert_eq!(running.synced.try_iter().flatten().last(), Some(LogPosition { shard: 1, index: 2 }));
    assert_eq!(entries_of(dir.path(), &options(4096)).len(), 2);
}

#[test]
fn log_can_be_stopped_from_its_callback() {
    let dir = tempfile::tempdir().unwrap();
    let writer = recover(dir.path(), &options(4096), false).unwrap().1;
    let (report, synced) = channel();
    let shared: &'static Mutex<Option<LogHandle>> = Box::leak(Box::default());
    let on_synced = Box::new(move |_: &[LogPosition]| {
        let handle = shared.lock().unwrap().take();
        handle.inspect(LogHandle::stop);
        report.send(()).unwrap();
    });
    let handle = writer.start(on_synced, Box::new(|error| panic!("{error}")));
    *shared.lock().unwrap() = Some(handle.clone());
    handle.append(records(1, 1));
    synced.recv().unwrap();
    handle.stop();
}

#[test]
fn replay_errors_are_returned() {
    let dir = tempfile::tempdir().unwrap();
    let running = TestLog::start(recover(dir.path(), &options(4096), false).unwrap().1);
    running.append(records(1, 2));
    drop(running);
    let mut replay =
        |entry: Entry<'_>| Err(StorageError::invalid_entry(entry.shard, entry.index, "no such kind"));
    let error = Log::recover(dir.path(), &options(4096), &mut replay, false).unwrap_err();
    assert_eq!(error.to_string(), "log record 1 of shard 1 cannot be replayed: no such kind");
}

#[test]
fn records_that_nothing_waits_for_are_written_without_further_ones() {
    let dir = tempfile::tempdir().unwrap();
    let running = TestLog::start(recover(dir.path(), &options(1 << 16), false).unwrap().1);
    // The writer sleeps with a deadline after a group, and later without one.
    for (index, pause_ms) in [(1, 0), (2, 0), (3, 50)] {
        thread::sleep(Duration::from_millis(pause_ms));
        running.handle.append_later(vec![record(1, index)]);
        let synced = running.synced.recv_timeout(Duration::from_secs(10)).unwrap();
        assert_eq!(synced, [LogPosition { shard: 1, index }]);
    }
    running.handle.append_later(vec![record(1, 4)]);
    running.handle.stop();
    assert_eq!(entries_of(dir.path(), &options(1 << 16)).len(), 4);
}

#[test]
fn records_that_nothing_waits_for_share_the_sync_of_another_shard() {
    const ROUNDS: u64 = 200;
    let dir = tempfile::tempdir().unwrap();
    let running = TestLog::start(recover(dir.path(), &options(1 << 20), false).unwrap().1);
    let mut shared = 0;
    for index in 1..=ROUNDS {
        running.handle.append_later(vec![record(1, index)]);
        thread::sleep(Duration::from_micros(300));
        running.handle.append(vec![record(2, index)]);
        let first = running.synced.recv().unwrap();
        if first.len() == 2 {
            shared += 1;
        } else {
            assert_eq!(running.synced.recv().unwrap(), [LogPosition { shard: 2, index }]);
        }
    }
    // A busy machine may pause this thread for longer than the delay.
    assert!(shared > ROUNDS / 2, "only {shared} syncs were shared");
}

#[test]
fn a_log_takes_little_space_until_it_is_used() {
    let (dir, options) = (tempfile::tempdir().unwrap(), options(8 << 20));
    let sizes_mib = || {
        let segments = DirectoryImage::take(dir.path()).0;
        segments.iter().map(|(_, content)| content.len() >> 20).filter(|size| *size > 0).collect::<Vec<_>>()
    };
    for index in 1..=2 {
        TestLog::start(recover(dir.path(), &options, false).unwrap().1).append(records(index, 1));
        assert!(sizes_mib().iter().all(|size| *size == 1), "{:?}", sizes_mib());
    }
    TestLog::start(recover(dir.path(), &options, false).unwrap().1).append(records(3, 10_000));
    assert_eq!(sizes_mib().last(), Some(&8));
    assert_eq!(entries_of(dir.path(), &options).len(), 10_002);
}
