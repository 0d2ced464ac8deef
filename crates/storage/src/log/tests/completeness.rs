//! The state file: a missing segment and damage to the newest synced record are detected.

use super::*;

/// Returns the files of a process that was killed after it had synced ten groups, and all records.
fn killed(segment_bytes: u64) -> (DirectoryImage, Vec<OwnedEntry>) {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut writer) = recover(dir.path(), &options(segment_bytes), false).unwrap();
    let mut all = Vec::new();
    for group in 0..10 {
        let records = records(group * 3 + 1, 3);
        all.extend(records.iter().map(owned));
        writer.write(&[records]).unwrap();
        writer.sync().unwrap();
    }
    writer.record_sync();
    (DirectoryImage::take_with_state(dir.path()), all)
}

#[test]
fn error_names_a_segment_missing_at_any_position() {
    let (image, all) = killed(1024);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let segments = image.0.iter().filter(|(name, _)| name.ends_with(".log")).count();
    assert!(segments > 3);
    for missing in 0..segments {
        let mut image = image.clone();
        let (name, content) = image.0.remove(missing);
        image.restore(&dir);
        match recover(&dir, &options(1024), false).unwrap_err() {
            StorageError::MissingSegment { path } => assert_eq!(path, dir.join(name)),
            other => panic!("{other}"),
        }
        let (salvaged, writer) = recover(&dir, &options(1024), true).unwrap();
        assert!(!salvaged.is_empty() && salvaged.len() < all.len());
        for (_, index, _, payload) in all.iter().filter(|entry| !salvaged.contains(entry)) {
            let is_in_file = content.windows(payload.len().max(1)).any(|window| window.starts_with(payload));
            assert!(is_in_file, "record {index} is lost, but was not in segment {missing}");
        }
        drop(writer);
    }
    image.restore(&dir);
    assert_eq!(entries_of(&dir, &options(1024)), all);
}

#[test]
fn damage_to_the_newest_synced_record_is_not_a_torn_tail() {
    let (image, all) = killed(1 << 16);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let last = &all.last().unwrap().3;
    let mut damaged = image.clone();
    let segment = damaged.last();
    let at = segment.windows(last.len()).position(|window| window == last).unwrap();
    segment[at + last.len() / 2] ^= 1;
    damaged.restore(&dir);
    let text = recover(&dir, &options(1 << 16), false).unwrap_err().to_string();
    assert!(text.contains("a synced record is unreadable or does not match"), "{text}");
    assert_eq!(recover(&dir, &options(1 << 16), true).unwrap().0, all[..all.len() - 1]);

    let mut truncated = image;
    truncated.last().truncate(at);
    truncated.restore(&dir);
    let text = recover(&dir, &options(1 << 16), false).unwrap_err().to_string();
    assert!(text.contains("the file ends here"), "{text}");
}

#[test]
fn idle_writer_records_its_last_sync() {
    let dir = tempfile::tempdir().unwrap();
    let log = TestLog::start(recover(dir.path(), &options(1 << 16), false).unwrap().1);
    let state = state::LogState::open(dir.path()).unwrap();
    for index in 1..=2 {
        let before = state.read().newest.unwrap().synced_end;
        log.append(records(index, 1));
        let is_recorded = (0..3000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            state.read().newest.is_some_and(|newest| newest.synced_end > before)
        });
        assert!(is_recorded, "the state file must name group {index}");
    }
}

#[test]
fn records_of_a_segment_without_its_header_are_salvaged() {
    let (mut image, all) = killed(1 << 16);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    image.last()[..40].fill(0);
    image.restore(&dir);
    assert!(matches!(recover(&dir, &options(1 << 16), false), Err(StorageError::Corrupt { offset: 0, .. })));
    assert_eq!(recover(&dir, &options(1 << 16), true).unwrap().0, all);
}

#[test]
fn segment_that_lost_its_whole_content_does_not_prevent_a_salvage() {
    let (mut image, _) = killed(1 << 16);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    image.last().clear();
    image.restore(&dir);
    assert!(matches!(recover(&dir, &options(1 << 16), false), Err(StorageError::Corrupt { offset: 0, .. })));
    let (found, writer) = recover(&dir, &options(1 << 16), true).unwrap();
    assert_eq!(found, []);
    TestLog::start(writer).append(records(1, 1));
    assert_eq!(entries_of(&dir, &options(1 << 16)), [owned(&record(1, 1))]);
}

/// After a power failure, the state file can be as old as its last sync, while the segments are current.
#[test]
fn state_file_may_be_older_than_the_segments() {
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (state_path, crashed) = (dir.path().join("STATE"), crashed.path().join("log"));
    let check = |image: &DirectoryImage, state: &[u8], last: u64| {
        image.restore(&crashed);
        fs::write(crashed.join("STATE"), state).unwrap();
        let found = entries_of(&crashed, &options(1024));
        let expected: Vec<_> = (found[0].1..=last).map(|index| owned(&record(1, index))).collect();
        assert_eq!(found, expected);
    };
    let (_, mut writer) = recover(dir.path(), &options(1024), false).unwrap();
    let mut states = vec![Vec::new(), vec![1; 600]];
    for index in 1..=32 {
        writer.write(&[records(index, 1)]).unwrap();
        writer.sync().unwrap();
        writer.record_sync();
        states.push(fs::read(&state_path).unwrap());
        if index % 8 == 0 {
            let before = DirectoryImage::take(dir.path());
            writer.release(&[LogPosition { shard: 1, index: index - 2 }]);
            let synced = fs::read(&state_path).unwrap();
            assert_ne!(states.last(), Some(&synced), "segments must have been released");
            // The power may also fail before the segments are removed.
            check(&before, &synced, index);
            states = vec![synced];
        }
        let image = DirectoryImage::take(dir.path());
        states.iter().for_each(|state| check(&image, state, index));
    }
}
