//! Large bodies that several records share.

use super::*;
use crate::shared_buffers::{SHARED_BYTES_MIN, share};

const SEGMENT_BYTES: u64 = 128 << 10;

fn body(fill: u8) -> Bytes {
    share((0..=250).cycle().take(SHARED_BYTES_MIN + 7).map(|n: u8| n ^ fill).collect(), 2)
}

/// Returns a record of each of two shards for each of these bodies.
fn group(first: u64, bodies: &[&Bytes]) -> Vec<Append> {
    let append = |(index, body): (u64, &&Bytes)| {
        [1, 2].map(|shard| Append { shard, index, kind: 5, head: vec![7; 20], body: (*body).clone() })
    };
    (first..).zip(bodies).flat_map(append).collect()
}

#[test]
fn a_body_is_written_once_per_segment() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(SEGMENT_BYTES);
    let running = TestLog::start(recover(dir.path(), &options, false).unwrap().1);
    let (one, two) = (body(1), body(2));
    let mut expected = Vec::new();
    for round in 0..20 {
        // The same bodies in several groups, and records without a shared body in between.
        let mut appends = group(round * 3 + 1, &[&one, &two, &one]);
        appends.extend(records(10_000 + round, 1));
        expected.extend(appends.iter().map(owned));
        running.append(appends);
    }
    let live_bytes = running.handle.live_bytes();
    assert!(live_bytes < 4 * SHARED_BYTES_MIN as u64, "{live_bytes} bytes for two bodies");
    // Enough for the next segment, which must contain the body itself.
    let large = Append { shard: 3, index: 1, body: vec![1; 100 << 10].into(), ..Append::default() };
    let appends = [vec![large], group(1000, &[&two, &two])].concat();
    expected.extend(appends.iter().map(owned));
    running.append(appends);
    drop(running);
    assert_eq!(entries_of(dir.path(), &options), expected);
}

#[test]
fn a_body_larger_than_a_segment_is_shared() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(SHARED_BYTES_MIN as u64 / 2);
    let running = TestLog::start(recover(dir.path(), &options, false).unwrap().1);
    let one = body(1);
    let appends = group(1, &[&one; 50]);
    running.append(appends.clone());
    assert!(running.handle.live_bytes() < 2 * SHARED_BYTES_MIN as u64);
    drop(running);
    assert_eq!(entries_of(dir.path(), &options), appends.iter().map(owned).collect::<Vec<_>>());
}

#[test]
fn recovered_records_share_one_buffer() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(SEGMENT_BYTES);
    let running = TestLog::start(recover(dir.path(), &options, false).unwrap().1);
    running.append(group(1, &[&body(1); 5]));
    drop(running);
    let mut bodies = Vec::new();
    let mut replay = |entry: Entry<'_>| {
        bodies.extend(entry.shared_body.cloned());
        Ok(())
    };
    Log::recover(dir.path(), &options, &mut replay, false).unwrap();
    assert_eq!(bodies.len(), 9, "the first record contains the body");
    assert!(bodies.iter().all(|found| found.as_ptr() == bodies[0].as_ptr()));
}

#[test]
fn damage_to_a_shared_body_affects_all_its_records() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let options = options(SEGMENT_BYTES);
    let running = TestLog::start(recover(&dir, &options, false).unwrap().1);
    running.append([group(1, &[&body(1)]), records(9, 1)].concat());
    drop(running);
    let mut image = DirectoryImage::take(&dir);
    image.last()[SHARED_BYTES_MIN / 2] ^= 1;
    image.restore(&dir);
    assert!(matches!(recover(&dir, &options, false), Err(StorageError::Corrupt { .. })));
    assert_eq!(recover(&dir, &options, true).unwrap().0, [owned(&record(1, 9))]);
}
