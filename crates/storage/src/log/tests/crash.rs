//! Torn tails: whatever a crash leaves after the synced records, recovery finds a prefix and the log can
//! continue.

use proptest::prelude::*;

use super::*;
use crate::log::{record::record_size, segment::SEGMENT_HEADER_LEN};

const SEGMENT: u64 = 4096;

/// Returns the files after a crash that followed three groups, all records, and the end of each record.
fn crashed() -> (DirectoryImage, Vec<OwnedEntry>, Vec<u64>) {
    let dir = tempfile::tempdir().unwrap();
    let running = TestLog::start(recover(dir.path(), &options(SEGMENT), false).unwrap().1);
    let (mut all, mut ends, mut at) = (Vec::new(), Vec::new(), SEGMENT_HEADER_LEN);
    for group in 0..3 {
        let records = records(group * 4 + 1, 4);
        at += if group == 0 { 0 } else { record_size(0) };
        for entry in records.iter().map(owned) {
            at += record_size(entry.3.len() as u64);
            ends.push(at);
            all.push(entry);
        }
        running.append(records);
    }
    assert_eq!(running.handle.live_bytes(), at);
    (DirectoryImage::take(dir.path()), all, ends)
}

/// Repeatedly recovers, appends and crashes. Each recovery must find exactly the expected records.
fn check_recovery_and_appends(dir: &Path, expected: &[OwnedEntry], context: &str) {
    let mut expected = expected.to_vec();
    for round in 0..3 {
        let (found, writer) = recover(dir, &options(SEGMENT), false).unwrap();
        assert_eq!(found, expected, "{context}, round {round}");
        let running = TestLog::start(writer);
        let more = records(100 + round, 1);
        expected.extend(more.iter().map(owned));
        running.append(more);
        let image = DirectoryImage::take(dir);
        drop(running);
        image.restore(dir);
    }
}

/// Damages the log from every offset on with `tear`, and checks the recovery.
fn cut_everywhere(tear: impl Fn(&mut Vec<u8>, usize)) {
    let (image, all, ends) = crashed();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let written = *ends.last().unwrap();
    for cut in SEGMENT_HEADER_LEN..=written + 16 {
        let mut image = image.clone();
        tear(image.last(), cut as usize);
        image.restore(&dir);
        let whole = ends.iter().filter(|end| **end <= cut).count();
        let found = entries_of(&dir, &options(SEGMENT));
        // A cut within the padding may leave the record complete.
        assert!(found.len() == whole || found.len() == whole + 1, "cut at {cut}");
        assert_eq!(found, all[..found.len()], "cut at {cut}");
        if cut % 29 == 0 {
            image.restore(&dir);
            check_recovery_and_appends(&dir, &found, &format!("cut at {cut}"));
        }
    }
}

#[test]
fn recovers_a_log_truncated_at_any_offset() {
    cut_everywhere(|segment, cut| segment.truncate(cut));
}

#[test]
fn recovers_a_log_with_zeros_from_any_offset() {
    cut_everywhere(|segment, cut| segment[cut..].fill(0));
}

#[test]
fn recovers_a_log_with_garbage_from_any_offset() {
    cut_everywhere(|segment, cut| {
        let mut state = cut as u64 + 1;
        for byte in &mut segment[cut..] {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            *byte = (state >> 56) as u8;
        }
    });
}

#[test]
fn recovers_a_log_with_old_records_from_any_offset() {
    let (mut other, ..) = crashed();
    let other = other.last().clone();
    cut_everywhere(|segment, cut| segment[cut..].copy_from_slice(&other[cut..]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// The blocks of the last group may reach the disk in any order, so any of them may be lost.
    #[test]
    fn recovers_a_log_with_lost_blocks_in_the_last_group(lost in proptest::collection::vec(any::<bool>(), 64)) {
        let (mut image, all, ends) = crashed();
        let (synced, written) = (ends[7] as usize, ends[11] as usize);
        for (at, lost) in (synced..written).step_by(32).zip(lost.iter().cycle()) {
            if *lost {
                image.last()[at..written.min(at + 32)].fill(0);
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("log");
        image.restore(&dir);
        let found = entries_of(&dir, &options(SEGMENT));
        prop_assert!(found.len() >= 8);
        prop_assert_eq!(&found[..], &all[..found.len()]);
        check_recovery_and_appends(&dir, &found, "lost blocks");
    }
}

#[test]
fn incomplete_segment_is_removed() {
    let (image, all, _) = crashed();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    image.restore(&dir);
    fs::write(dir.join("0000000000000002.tmp"), b"half a header").unwrap();
    check_recovery_and_appends(&dir, &all, "draft");
}

#[test]
fn restarts_do_not_accumulate_segments() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..10 {
        recover(dir.path(), &options(SEGMENT), false).unwrap();
    }
    let segments = DirectoryImage::take(dir.path()).0;
    assert!(segments.iter().filter(|(name, _)| name.ends_with(".log")).count() == 1, "{}", segments.len());
}
