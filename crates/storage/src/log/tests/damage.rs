//! Damage to synced records differs from a torn tail: it is reported, and skipped only with `salvage`.

use super::*;
use crate::log::record::{RECORD_HEADER_LEN, record_size};

/// Creates a log of several small segments and stops it cleanly.
fn stopped(dir: &Path) -> Vec<OwnedEntry> {
    let (found, writer) = recover(dir, &options(1024), false).unwrap();
    assert_eq!(found, []);
    let running = TestLog::start(writer);
    let mut all = Vec::new();
    for group in 0..10 {
        let records = records(group * 3 + 1, 3);
        all.extend(records.iter().map(owned));
        running.append(records);
    }
    running.handle.stop();
    all
}

/// Returns file number and offset of an entry's payload.
fn find(image: &DirectoryImage, entry: &OwnedEntry) -> (usize, usize) {
    let mut hits = image.0.iter().enumerate().filter_map(|(file, (_, content))| {
        let at = content.windows(entry.3.len()).position(|window| window == entry.3)?;
        Some((file, at))
    });
    hits.next_back().unwrap()
}

#[test]
fn flipped_byte_is_reported_and_can_be_salvaged() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let all = stopped(&dir);
    let image = DirectoryImage::take(&dir);
    assert!(image.0.len() > 3);
    for (victim, entry) in all.iter().enumerate().filter(|(_, entry)| entry.3.len() > 30) {
        let (file, at) = find(&image, entry);
        for flipped in [at, at + entry.3.len() - 1, at - RECORD_HEADER_LEN, at - 1] {
            let mut image = image.clone();
            image.0[file].1[flipped] ^= 0x10;
            image.restore(&dir);
            check_damage(&dir, &dir.join(&image.0[file].0), (at - RECORD_HEADER_LEN) as u64);

            image.restore(&dir);
            let (salvaged, writer) = recover(&dir, &options(1024), true).unwrap();
            let mut expected = all.clone();
            expected.remove(victim);
            assert_eq!(salvaged, expected);
            TestLog::start(writer).append(records(1000, 1));
        }
    }
}

#[test]
fn a_skipped_record_does_not_return_once_the_log_has_continued() {
    let shard = READABLE_SHARDS.start;
    let entry = owned(&record(shard, 2));
    let flip = |path: &Path, offset: usize| {
        let mut content = fs::read(path).unwrap();
        content[offset] ^= 0x10;
        fs::write(path, content).unwrap();
    };
    for distance in [0, RECORD_HEADER_LEN] {
        let dir = tempfile::tempdir().unwrap();
        let (dir, options) = (dir.path(), options(1024));
        let running = TestLog::start(recover(dir, &options, false).unwrap().1);
        running.append(vec![record(shard, 1), record(shard, 2)]);
        running.handle.stop();
        let image = DirectoryImage::take(dir);
        let (file, at) = find(&image, &entry);
        let (path, offset) = (dir.join(&image.0[file].0), at - distance);

        // After a start that was refused, the record is back as soon as the disk returns it.
        flip(&path, offset);
        assert_eq!(recover(dir, &options, true).unwrap().0.len(), 1);
        flip(&path, offset);
        assert_eq!(entries_of(dir, &options).last(), Some(&entry));

        // In this run, the disk recovers between the read and the first append.
        flip(&path, offset);
        let writer = recover(dir, &options, true).unwrap().1;
        flip(&path, offset);
        let (running, successor) = (TestLog::start(writer), Append { index: 2, ..record(shard, 3) });
        running.append(vec![successor.clone()]);
        running.handle.stop();
        assert_eq!(recover(dir, &options, true).unwrap().0, [owned(&record(shard, 1)), owned(&successor)]);
    }
}

#[test]
fn flipped_bytes_never_change_entries() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let all = stopped(&dir);
    let image = DirectoryImage::take(&dir);
    let mut unseen = 0;
    for file in [1, image.0.len() - 1] {
        for flipped in 0..image.0[file].1.len() {
            let mut image = image.clone();
            image.0[file].1[flipped] ^= 0x80;
            image.restore(&dir);
            match recover(&dir, &options(1024), false) {
                Err(StorageError::Corrupt { .. }) => {}
                Err(other) => panic!("{other}"),
                Ok((found, _)) => {
                    assert_eq!(found, all);
                    unseen += 1;
                }
            }
        }
    }
    // Padding and the unused rest of a segment.
    assert!(unseen < 1500, "{unseen}");
}

fn check_damage(dir: &Path, damaged: &Path, damaged_at: u64) {
    match recover(dir, &options(1024), false).unwrap_err() {
        StorageError::Corrupt { path, offset, .. } => {
            assert_eq!((path.as_path(), offset), (damaged, damaged_at));
        }
        other => panic!("{other}"),
    }
}

#[test]
fn damage_before_the_last_group_is_not_a_torn_tail() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let running = TestLog::start(recover(&dir, &options(1 << 16), false).unwrap().1);
    running.append(records(1, 3));
    running.append(records(4, 3));
    let mut image = DirectoryImage::take(&dir);
    let first = record_size(owned(&record(1, 1)).3.len() as u64);
    image.last()[40 + first as usize] ^= 1;
    image.restore(&dir);
    check_damage(&dir, &dir.join("0000000000000001.log"), 40 + first);
}

#[test]
fn error_names_the_missing_segment() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    stopped(&dir);
    let path = dir.join("0000000000000002.log");
    fs::remove_file(&path).unwrap();
    match recover(&dir, &options(1024), false).unwrap_err() {
        StorageError::MissingSegment { path: named } => assert_eq!(named, path),
        other => panic!("{other}"),
    }
    recover(&dir, &options(1024), true).unwrap();
}

#[test]
fn truncated_segment_is_reported_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    stopped(&dir);
    let mut image = DirectoryImage::take(&dir);
    image.0[0].1.truncate(500);
    image.restore(&dir);
    check_damage(&dir, &dir.join(&image.0[0].0), 500);
}

#[test]
fn damaged_header_is_reported_and_its_records_can_be_salvaged() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let all = stopped(&dir);
    let image = DirectoryImage::take(&dir);
    for file in 0..image.0.len() {
        for flipped in [0, 20, 26, 33] {
            let mut image = image.clone();
            image.0[file].1[flipped] ^= 1;
            image.restore(&dir);
            check_damage(&dir, &dir.join(&image.0[file].0), 0);
            image.restore(&dir);
            assert_eq!(recover(&dir, &options(1024), true).unwrap().0, all);
        }
    }
}

#[test]
fn without_any_valid_header_salvage_keeps_the_files_and_begins_a_new_log() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let running = TestLog::start(recover(&dir, &options(1024), false).unwrap().1);
    running.append(records(1, 2));
    drop(running);
    let mut image = DirectoryImage::take(&dir);
    image.last()[13] ^= 1;
    image.restore(&dir);
    assert!(matches!(recover(&dir, &options(1024), false), Err(StorageError::Corrupt { offset: 0, .. })));
    assert_eq!(DirectoryImage::take(&dir).0, image.0);
    let (found, writer) = recover(&dir, &options(1024), true).unwrap();
    assert_eq!(found, []);
    TestLog::start(writer).append(records(1, 1));
    assert_eq!(fs::read(dir.join("0000000000000001.damaged")).unwrap(), image.0[0].1);
    assert_eq!(entries_of(&dir, &options(1024)), [owned(&record(1, 1))]);
}

#[test]
fn error_names_the_unknown_version() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    stopped(&dir);
    let mut image = DirectoryImage::take(&dir);
    let header = image.last();
    header[8] = 2;
    let crc = crc32c::crc32c(&header[..32]);
    header[32..36].copy_from_slice(&crc.to_le_bytes());
    image.restore(&dir);
    let text = recover(&dir, &options(1024), false).unwrap_err().to_string();
    assert!(text.contains("'log version 2'") && text.contains("'log version 1'"), "{text}");
}

#[test]
fn record_inside_a_body_is_not_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let other = tempfile::tempdir().unwrap();
    // A client does not know the salt, so another log's salt stands for its best guess.
    let forged = {
        stopped(&other.path().join("log"));
        DirectoryImage::take(&other.path().join("log")).0.remove(0).1
    };
    let running = TestLog::start(recover(&dir, &options(1 << 16), false).unwrap().1);
    running.append(vec![Append { shard: 1, index: 1, body: forged.into(), ..Append::default() }]);
    let mut image = DirectoryImage::take(&dir);
    image.last()[40] ^= 1;
    image.restore(&dir);
    assert_eq!(entries_of(&dir, &options(1 << 16)), []);
}
