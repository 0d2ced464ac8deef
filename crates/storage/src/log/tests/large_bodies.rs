//! Large bodies that are written ahead of their records, in pieces.

use super::*;

const SEGMENT_BYTES: u64 = 128 << 10;
const BODY_BYTES: usize = 300_001;

fn large_record(shard: u16, index: u64) -> Append {
    let body = (0..=250).cycle().skip(index as usize).take(BODY_BYTES).collect();
    Append { shard, index, kind: 5, head: vec![7; 20], body }
}

/// Returns the record when its body is written.
fn write_ahead(log: &TestLog, record: Append) -> Append {
    let (report, written) = channel();
    assert!(log.handle.is_large(&record.body));
    let body = log.handle.write_ahead(record.body, Box::new(move || report.send(()).unwrap()));
    written.recv().unwrap();
    Append { body, ..record }
}

#[test]
fn a_small_record_is_synced_before_an_earlier_large_body_is_written() {
    let (dir, options) = (tempfile::tempdir().unwrap(), options(SEGMENT_BYTES));
    let log = TestLog::start(recover(dir.path(), &options, false).unwrap().1);
    // Each callback stops the writer until the test lets it continue.
    let pause_after = |record: Append| {
        let ((report, written), (resume, resumed)) = (channel(), channel::<()>());
        let then = move || _ = report.send(()).map(|()| resumed.recv());
        (Append { body: log.handle.write_ahead(record.body, Box::new(then)), ..record }, written, resume)
    };
    let (first, written, resume) = pause_after(large_record(2, 1));
    written.recv().unwrap();
    let (second, written, resume_again) = pause_after(large_record(2, 2));
    log.handle.append(vec![first.clone(), record(1, 1)]);
    drop(resume);
    written.recv().unwrap();
    assert!(log.synced.try_recv().unwrap().contains(&LogPosition { shard: 1, index: 1 }));
    drop(resume_again);
    log.append(vec![second.clone()]);
    assert!(log.handle.live_bytes() < 2 * BODY_BYTES as u64 + 10_000, "each body must be written once");
    drop(log);
    assert_eq!(entries_of(dir.path(), &options), [&first, &record(1, 1), &second].map(owned));
}

#[test]
fn a_record_that_misses_the_segment_of_its_pieces_is_complete_without_it() {
    let (dir, options) = (tempfile::tempdir().unwrap(), options(SEGMENT_BYTES));
    let log = TestLog::start(recover(dir.path(), &options, false).unwrap().1);
    let late = write_ahead(&log, large_record(2, 1));
    write_ahead(&log, large_record(2, 2));
    log.append(vec![late.clone()]);
    log.handle.release(&[]);
    drop(log);
    assert_eq!(entries_of(dir.path(), &options), [owned(&late)]);
}

#[test]
fn a_record_in_pieces_can_be_read_before_and_after_a_restart() {
    let (dir, options) = (tempfile::tempdir().unwrap(), options(SEGMENT_BYTES));
    let start = || TestLog::start(recover(dir.path(), &options, false).unwrap().1);
    let read = |log: TestLog| log.handle.read(READABLE_SHARDS.start, 1..=1, 1).unwrap()[0].payload.to_vec();
    let log = start();
    let large = write_ahead(&log, large_record(READABLE_SHARDS.start, 1));
    log.append(vec![large.clone()]);
    assert!(read(log) == owned(&large).3 && read(start()) == owned(&large).3);
}

#[test]
fn a_damaged_piece_costs_only_its_record() {
    let (dir, options) = (tempfile::tempdir().unwrap(), options(SEGMENT_BYTES));
    let dir = dir.path().join("log");
    let log = TestLog::start(recover(&dir, &options, false).unwrap().1);
    // Salvage overwrites damage with zeros, which repairs this body.
    let zeros = Append { body: vec![0; BODY_BYTES].into(), ..large_record(2, 1) };
    log.append(vec![write_ahead(&log, zeros), record(1, 9)]);
    drop(log);
    let mut image = DirectoryImage::take(&dir);
    image.last()[BODY_BYTES / 2] ^= 1;
    image.restore(&dir);
    assert!(matches!(recover(&dir, &options, false), Err(StorageError::Corrupt { .. })));
    for _ in 0..2 {
        let (entries, writer) = recover(&dir, &options, true).unwrap();
        assert!(entries == [owned(&record(1, 9))]);
        drop(TestLog::start(writer));
    }
}
