//! Salvage of a damaged store: everything that is readable is copied to a new one.
//!
//! If the list of files is intact, RocksDB can still read everything except damaged parts. Rows in these are
//! read from their second copies, see [`locations`].
//!
//! Otherwise RocksDB's repair finds the rows of all undamaged tables, but it forgets blob files. Therefore it
//! runs on hard links, and chunks are read from the blob files directly. The damaged store is replaced when the
//! new one has all rows, and kept under another name. The contents of its blob files follow then, see [`PendingParts`].

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use rocksdb::DB;

use warren_platform::private::{Existing, open_private};

use super::options::BLOB_BYTES_MIN;
use super::pending_parts::PendingParts;
use super::unfinished::{families_agree, file_number, is_complete};
use super::{Rocks, blob_file, locations, manifest, rocksdb_error};
use crate::cold::damage::{ColdLosses, PartCount};
use crate::cold::engine::{ColdRows, Engine, View};
use crate::cold::{ColdBatch, ColdOptions, ColdStore, batch::Family, compression::decompress, keys};
use crate::{
    directory::{create_dir, list, sync_dir},
    error::StorageError,
};

/// Size of the batches that are written to the new store.
const BATCH_BYTES: usize = 4 << 20;

/// Bytes of each part of a chunk that a trial keeps. They contain the number of parts.
const TRIAL_PART_BYTES: usize = 16;

impl ColdStore {
    /// Like [`Self::salvage`], but keeps the descriptors of unreadable chunks, so that their loss is still noticed.
    ///
    /// # Errors
    /// When the store cannot be read or written for another reason than damage.
    pub fn salvage_rows(
        dir: &Path,
        options: &ColdOptions,
        part_count: PartCount,
    ) -> Result<(Self, ColdLosses), StorageError> {
        let (damaged_dir, work_dir) = (dir.with_extension("damaged"), dir.with_extension("salvage"));
        let new_dir = work_dir.join("cold");
        if !manifest::has_store(dir) && manifest::has_store(&damaged_dir) && manifest::has_store(&new_dir) {
            // An earlier salvage was interrupted before the new store had its name.
            remove_dir(dir)?;
            replace_store(dir, &new_dir)?;
            remove_dir(&work_dir)?;
        }
        let damage = match Self::open(dir, options).and_then(Self::check_rows) {
            Ok(store) => return Ok((store, ColdLosses::default())),
            Err(error @ StorageError::DamagedStore { .. }) => error,
            Err(error) => return Err(error),
        };
        tracing::warn!("salvage: {damage}");
        if !PendingParts::exist(dir) {
            // An old one would make an interrupted salvage look complete.
            remove_dir(&damaged_dir)?;
            remove_dir(&work_dir)?;
            if let Err(error) = rebuild(dir, &work_dir.join("tables"), &new_dir, options, part_count) {
                // The incomplete store may have filled the disk.
                remove_dir(&work_dir)?;
                return Err(with_remedy(error));
            }
            fs::rename(dir, &damaged_dir).map_err(StorageError::io("rename", dir))?;
            replace_store(dir, &new_dir)?;
        }
        remove_dir(&work_dir)?;
        let pending = PendingParts::read(dir)?;
        pending.move_parts(&damaged_dir, dir, options).map_err(with_remedy)?;
        PendingParts::remove(dir)?;
        tracing::warn!(
            "salvage: the rest of the damaged store is kept as '{}'; delete it once you have checked that \
             no messages are missing",
            damaged_dir.display()
        );
        let losses = ColdLosses { damage: Some(damage), ..pending.into_losses() };
        Ok((Self::open(dir, options)?, losses))
    }

    fn check_rows(self) -> Result<Self, StorageError> {
        for family in Family::ALL {
            self.rows(family, None).try_for_each(|row| row.map(drop))?;
        }
        Ok(self)
    }
}

impl Rocks {
    /// Opens a damaged store for reading. Reads of damaged parts fail.
    fn open_damaged(dir: &Path, options: &ColdOptions) -> Result<Self, StorageError> {
        let mut database = options.database();
        database.set_paranoid_checks(false);
        let families = DB::list_cf(&database, dir).map_err(rocksdb_error("list column families"))?;
        let db = DB::open_cf_for_read_only(&database, dir, families, false)
            .map_err(rocksdb_error("open its damaged files"))?;
        Self::new(db, dir)
    }

    /// Returns the rows in a column family whose keys have this prefix.
    pub(super) fn rows_at(&self, (family, prefix): &(Family, &[u8])) -> ColdRows<'_> {
        self.rows(*family, Some((prefix.to_vec(), end_of(prefix))))
    }
}

/// Returns the end of the keys with this prefix. Keys without a prefix end where second copies begin.
fn end_of(prefix: &[u8]) -> Vec<u8> {
    match prefix.split_last() {
        Some((last, rest)) => [rest, &[last + 1]].concat(),
        None => vec![0xff],
    }
}

/// Adds the way out to the error of a full disk.
fn with_remedy(error: StorageError) -> StorageError {
    if !error.to_string().contains("No space left") {
        return error;
    }
    let reason = format!(
        "{error}; free up about 64 MB plus the size of the cold store's .sst files on this disk, and start \
         again: nothing is lost, and the rebuild continues"
    );
    StorageError::Cold { action: "be rebuilt", reason }
}

/// Creates a store in `new_dir` with everything readable, except the parts in blob files, which it lists as pending.
/// `tables_dir` is for temporary files.
fn rebuild(
    dir: &Path,
    tables_dir: &Path,
    new_dir: &Path,
    options: &ColdOptions,
    part_count: PartCount,
) -> Result<(), StorageError> {
    repair_tables(dir, tables_dir, options)?;
    let mut pending = PendingParts::default();
    let is_outdated = copy_readable(dir, tables_dir, new_dir, options, part_count, &mut pending)?;
    let large_chunks = dir.join("large");
    if large_chunks.is_dir() {
        link_files(&files(&large_chunks, "chunk")?, &new_dir.join("large"))?;
    }
    let is_readable = |old: Rocks| old.rows_at(&(Family::Default, b"")).all(|row| row.is_ok());
    let are_group_rows_outdated = tables_dir.join("lost").exists()
        && !manifest::check(dir).and_then(|()| Rocks::open_damaged(dir, options)).is_ok_and(is_readable);
    pending.write(new_dir, is_outdated, are_group_rows_outdated)
}

/// Lets RocksDB build a store in `tables_dir` from the tables of `dir`, without those that are [unfinished](super::unfinished).
fn repair_tables(dir: &Path, tables_dir: &Path, options: &ColdOptions) -> Result<(), StorageError> {
    let repair = |tables: &[PathBuf]| {
        remove_dir(tables_dir)?;
        create_dir(tables_dir)?;
        link_files(tables, tables_dir)?;
        if tables.is_empty() {
            return Ok(());
        }
        DB::repair(&options.database(), tables_dir).map_err(rocksdb_error("repair"))
    };
    let mut tables = files(dir, "sst")?;
    // With an intact list of files the damage is elsewhere, and a table without its end may be that damage.
    let has_list = manifest::check(dir).is_ok() && DB::list_cf(&options.database(), dir).is_ok();
    let Some(last_known) = manifest::last_table(dir).filter(|_| !has_list) else { return repair(&tables) };
    let is_new = |table: &Path| file_number(table) > Some(last_known);
    tables.retain(|table| !is_new(table) || is_complete(table));
    repair(&tables)?;
    let open = || Rocks::open_damaged(tables_dir, options);
    let agrees = || open().as_ref().is_ok_and(families_agree);
    if agrees() || tables_dir.join("lost").exists() {
        return Ok(());
    }
    // Only a store tells its highest sequence number, so each new table becomes one for a moment.
    let sequence = |table: &PathBuf| {
        Some(repair(std::slice::from_ref(table)).and_then(|()| open()).ok()?.db.latest_sequence_number())
    };
    tables.sort_by_cached_key(|table| is_new(table).then(|| sequence(table)));
    for kept in (1..tables.len()).rev().take(Family::ALL.len() - 1).take_while(|kept| is_new(&tables[*kept]))
    {
        repair(&tables[..kept])?;
        if agrees() {
            return Ok(());
        }
    }
    repair(&tables)
}

fn replace_store(dir: &Path, new_dir: &Path) -> Result<(), StorageError> {
    fs::rename(new_dir, dir).map_err(StorageError::io("rename", new_dir))?;
    dir.parent().map_or(Ok(()), sync_dir)
}

/// Copies the rows and the small parts of chunks to a new store, and adds the other parts to `pending`. Returns whether
/// recent rows may be lost.
fn copy_readable(
    dir: &Path,
    tables_dir: &Path,
    new_dir: &Path,
    options: &ColdOptions,
    part_count: PartCount,
    pending: &mut PendingParts,
) -> Result<bool, StorageError> {
    let new = ColdStore::open(new_dir, options)?;
    if list(tables_dir)?.is_empty() {
        return Ok(true);
    }
    let listed = manifest::check(dir).and_then(|()| Rocks::open_damaged(dir, options));
    let old: Vec<_> = listed.into_iter().chain([Rocks::open_damaged(tables_dir, options)?]).collect();
    let mut is_outdated = false;
    for family in [Family::Default, Family::Metadata, Family::Queues, Family::Chunks] {
        is_outdated |= copy_rows(&old, tables_dir, &new, family)?;
    }

    let first_parts = new.rows(Family::Chunks, None).map(|row| row.map(|(key, _)| key));
    let mut other_parts = BTreeSet::new();
    copy_parts(dir, &old, &new, options, pending, first_parts, &mut |key, part| {
        let Some((queue, first)) = keys::split_chunk_key(key) else { return };
        let count = decompress(part.to_vec()).map_or(1, |part| part_count(&part));
        let others = (1..count).map(|number| keys::chunk(queue, first.saturating_add(number)));
        other_parts.extend(others.map(Box::<[u8]>::from));
    })?;
    copy_parts(dir, &old, &new, options, pending, other_parts.into_iter().map(Ok), &mut |_, _| {})?;
    new.flush().map(|()| is_outdated)
}

/// Copies the rows of a column family from the first location in which all are readable. The repaired store
/// in `tables_dir` comes last, because it lacks damaged tables and may therefore have old rows. Returns whether
/// that may have happened.
fn copy_rows(
    old: &[Rocks],
    tables_dir: &Path,
    new: &ColdStore,
    family: Family,
) -> Result<bool, StorageError> {
    let locations = locations(family);
    let mut all = old.iter().flat_map(|store| locations.iter().map(move |location| (store, location)));
    let found = all.find(|(store, location)| store.rows_at(location).all(|row| row.is_ok()));
    // The repair has moved damaged tables to `lost`. Old rows in `default` only make the replay of the log begin
    // earlier.
    let is_outdated = family != Family::Default
        && found.is_none_or(|(store, _)| store.dir == tables_dir && tables_dir.join("lost").exists());
    let Some((store, location)) = found else { return Ok(is_outdated) };
    let mut batch = ColdBatch::new();
    for row in store.rows_at(location) {
        let (key, value) = row?;
        put(new, &mut batch, family, &key[location.1.len()..], &value)?;
    }
    new.write(batch).map(|()| is_outdated)
}

/// Copies parts of chunks. Small ones are in the tables. The others are in the blob files in `dir`, and become pending.
fn copy_parts(
    dir: &Path,
    old: &[Rocks],
    new: &ColdStore,
    options: &ColdOptions,
    pending: &mut PendingParts,
    keys: impl Iterator<Item = Result<Box<[u8]>, StorageError>>,
    on_copy: &mut dyn FnMut(&[u8], &[u8]),
) -> Result<(), StorageError> {
    let (mut batch, mut in_blobs) = (ColdBatch::new(), BTreeSet::new());
    let mut copy = |key: &[u8], part: &[u8]| {
        on_copy(key, part);
        if part.len() as u64 >= BLOB_BYTES_MIN {
            pending.insert(key, part);
            return Ok(());
        }
        put_part(new, &mut batch, options, key, part)
    };
    for key in keys {
        let key = key?;
        match old.iter().find_map(|store| store.get(Family::Data, &key).ok().flatten()) {
            Some(part) => copy(&key, &part)?,
            None => drop(in_blobs.insert(key)),
        }
    }
    if !in_blobs.is_empty() {
        // The files are in the order in which they were written, so the last record of a part is the current one.
        for path in files(dir, "blob")? {
            blob_file::read_records(&path, &mut |key, part| {
                if in_blobs.contains(key) { copy(key, part) } else { Ok(()) }
            })?;
        }
    }
    new.write(batch)
}

pub(super) fn put_part(
    store: &ColdStore,
    batch: &mut ColdBatch,
    options: &ColdOptions,
    key: &[u8],
    part: &[u8],
) -> Result<(), StorageError> {
    if options.is_trial
        && let Some(whole) = decompress(part.to_vec())
    {
        return put(store, batch, Family::Data, key, &whole[..whole.len().min(TRIAL_PART_BYTES)]);
    }
    put(store, batch, Family::Data, key, part)
}

fn put(
    store: &ColdStore,
    batch: &mut ColdBatch,
    family: Family,
    key: &[u8],
    value: &[u8],
) -> Result<(), StorageError> {
    batch.put_row(family, key, value);
    if batch.bytes() >= BATCH_BYTES { store.write(std::mem::take(batch)) } else { Ok(()) }
}

/// Returns the files of a directory with this extension, ordered by name.
pub(super) fn files(dir: &Path, extension: &str) -> Result<Vec<PathBuf>, StorageError> {
    let mut files = list(dir)?;
    files.retain(|path| path.extension().is_some_and(|found| found == extension));
    files.sort();
    Ok(files)
}

/// Links files to another directory. Copies them if the file system has no links.
fn link_files(files: &[PathBuf], to: &Path) -> Result<(), StorageError> {
    for path in files {
        let Some(name) = path.file_name() else { continue };
        let target = to.join(name);
        if fs::hard_link(path, &target).is_err() {
            let copy =
                || io::copy(&mut fs::File::open(path)?, &mut open_private(&target, Existing::Truncate)?);
            copy().map_err(StorageError::io("copy", path))?;
        }
    }
    sync_dir(to)
}

fn remove_dir(dir: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StorageError::io("remove", dir)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::cold::ChunkState;
    use bytes::Bytes;

    use super::*;

    /// Chunks of the tests begin with the number of their parts, as a digit.
    fn part_count(first_part: &[u8]) -> u64 {
        u64::from(first_part[0] - b'0')
    }

    /// Chunks of three queues, written by several flushes: a small one, one of two parts in blob files, and for
    /// one queue a large one. The last flush also changes the descriptor of one chunk and deletes another.
    fn filled(dir: &Path) {
        let store = ColdStore::open(dir, &ColdOptions::default()).unwrap();
        for queue in 1..=3 {
            let mut batch = ColdBatch::new();
            batch.put_metadata(&keys::queue(queue), b"row");
            batch.put_queue(queue, b"row");
            batch.put_chunk(queue, 1, b"descriptor", b"1 small");
            batch.put_records(queue, 2, b"descriptor", vec![b'2'; 50_000], vec![b'y'; 50_000].into());
            batch.put_part(queue, 3, vec![b'x'; 50_000], Bytes::new());
            if queue == 2 {
                batch.put_records(queue, 4, b"descriptor", Vec::new(), Bytes::from(vec![b'1'; 5 << 20]));
            }
            if queue == 3 {
                batch.delete_chunk(1, 1);
                batch.put_descriptor(2, 1, b"changed");
            }
            store.write(batch).unwrap();
            store.flush().unwrap();
        }
    }

    /// Returns column family, numbers in the key, and value of all rows. Those in `data` are readable chunks.
    fn content(store: &ColdStore) -> BTreeSet<(String, Box<[u8]>)> {
        let mut content = BTreeSet::new();
        for family in [Family::Metadata, Family::Queues, Family::Chunks] {
            for row in store.rows(family, None) {
                let (key, value) = row.unwrap();
                let numbers: Vec<_> = (0..key.len() / 8).filter_map(|at| keys::number(&key, at)).collect();
                content.insert((format!("{} {numbers:?}", family.name()), value));
                let [queue, first] = numbers[..] else { continue };
                let parts = store.readable_part(queue, first).unwrap().map_or(1, |part| part_count(&part));
                if (0..parts).all(|number| store.readable_part(queue, first + number).unwrap().is_some()) {
                    content.insert((format!("data {numbers:?}"), Box::default()));
                }
            }
        }
        content
    }

    fn damage_file(path: &Path, damage: impl Fn(&mut Vec<u8>)) {
        let mut bytes = fs::read(path).unwrap();
        damage(&mut bytes);
        fs::write(path, bytes).unwrap();
    }

    /// Returns the rows that are lost after a salvage.
    fn salvage(name: &str, damage: impl Fn(&Path)) -> Vec<String> {
        let data = tempfile::tempdir().unwrap();
        let (dir, options) = (data.path().join("cold"), ColdOptions::default());
        filled(&dir);
        let all = content(&ColdStore::open(&dir, &options).unwrap());
        damage(&dir);
        if name != "undamaged" && name != "large chunk" {
            let opened = ColdStore::open(&dir, &options).and_then(ColdStore::check_rows);
            assert!(matches!(opened, Err(StorageError::DamagedStore { .. })), "{name}: {opened:?}");
        }
        assert!(manifest::has_store(&dir), "{name}");
        let (store, losses) = ColdStore::salvage(&dir, &options, part_count, |_, _| true).unwrap();
        let left = content(&store);
        drop(store);
        assert_eq!(content(&ColdStore::open(&dir, &options).unwrap()), left, "{name}");
        assert!(left.is_subset(&all), "{name}: old rows are back: {left:?}");
        let lost: Vec<_> = all.difference(&left).map(|(row, _)| row.clone()).collect();
        let lost_chunks = lost.iter().filter(|row| row.starts_with("data")).count();
        assert_eq!((losses.chunks.len(), losses.is_outdated), (lost_chunks, false), "{name}: {losses:?}");
        lost
    }

    /// Returns the newest table of a column family.
    fn newest_table(dir: &Path, family: Family) -> PathBuf {
        let mut tables = Rocks::open(dir, &ColdOptions::default()).unwrap().db.live_files().unwrap();
        tables.retain(|table| table.column_family_name == family.name());
        let name = tables.into_iter().map(|table| table.name).max().unwrap();
        dir.join(name.trim_start_matches('/'))
    }

    fn only(dir: &Path, pattern: &str) -> PathBuf {
        let found = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
        found.into_iter().find(|path| path.to_str().unwrap().contains(pattern)).unwrap()
    }

    type NamedDamage<'d> = (&'d str, &'d dyn Fn(&Path));

    #[test]
    fn lost_or_damaged_lists_of_files_lose_no_rows() {
        let flip_middle = |bytes: &mut Vec<u8>| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        };
        let cut = |bytes: &mut Vec<u8>| bytes.truncate(bytes.len() / 2);
        let damages: [NamedDamage<'_>; 6] = [
            ("undamaged", &|_| {}),
            ("no CURRENT", &|dir| fs::remove_file(dir.join("CURRENT")).unwrap()),
            ("damaged CURRENT", &|dir| damage_file(&dir.join("CURRENT"), flip_middle)),
            ("no manifest", &|dir| fs::remove_file(only(dir, "MANIFEST")).unwrap()),
            ("damaged manifest", &|dir| damage_file(&only(dir, "MANIFEST"), flip_middle)),
            ("truncated manifest", &|dir| damage_file(&only(dir, "MANIFEST"), cut)),
        ];
        for (name, damage) in damages {
            assert_eq!(salvage(name, damage), [""; 0], "{name}");
        }
    }

    #[test]
    fn an_interrupted_flush_is_left_out() {
        // One bit for each table that was complete at the crash. The next one has only its first half.
        for (complete, list_file) in [0, 0b1, 0b1_0000, 0b1_0001, 0b1111, 0b1_0111, 0b1_1110_u32]
            .into_iter()
            .zip(["CURRENT", "MANIFEST"].into_iter().cycle())
        {
            let lost = salvage(&format!("tables {complete:05b}"), |dir| {
                let later = dir.with_extension("later");
                create_dir(&later).unwrap();
                for file in list(dir).unwrap().into_iter().filter(|file| file.is_file()) {
                    fs::copy(&file, later.join(file.file_name().unwrap())).unwrap();
                }
                let (store, mut batch) =
                    (Rocks::open(&later, &ColdOptions::default()).unwrap(), ColdBatch::new());
                batch.put_metadata(&keys::queue(1), b"later");
                batch.put_queue(1, b"later");
                batch.put_chunk(1, 9, b"descriptor", b"1 later");
                batch.delete_chunk(3, 1);
                store.write(&batch).and_then(|()| store.flush()).unwrap();
                drop(store);
                for (table, bit) in Family::ALL.map(|family| newest_table(&later, family)).iter().zip(0..) {
                    let (bytes, copy) = (fs::read(table).unwrap(), dir.join(table.file_name().unwrap()));
                    if complete >> bit & 1 == 1 {
                        fs::write(copy, bytes).unwrap();
                    } else if bit == complete.trailing_ones() {
                        fs::write(copy, &bytes[..bytes.len() / 2]).unwrap();
                    }
                }
                damage_file(&only(dir, list_file), |bytes| bytes[0] ^= 1);
            });
            assert_eq!(lost, [""; 0], "tables {complete:05b}");
        }
    }

    #[test]
    fn a_damaged_table_loses_only_small_chunks() {
        let damages: [NamedDamage<'_>; 4] = [
            ("flipped bit", &|path| damage_file(path, |bytes| bytes[20] ^= 1)),
            ("truncated", &|path| damage_file(path, |bytes| bytes.truncate(bytes.len() / 2))),
            ("empty", &|path| damage_file(path, Vec::clear)),
            ("missing", &|path| fs::remove_file(path).unwrap()),
        ];
        for family in Family::ALL {
            for (name, damage) in damages {
                let name = format!("{name} table of '{}'", family.name());
                let lost = salvage(&name, |dir| damage(&newest_table(dir, family)));
                // Only small chunks are in a table itself.
                let expected: &[&str] =
                    if family == Family::Data { &["chunks [3, 1]", "data [3, 1]"] } else { &[] };
                assert_eq!(lost, expected, "{name}");
            }
        }
    }

    #[test]
    fn a_damaged_block_loses_only_its_own_chunks() {
        let data = tempfile::tempdir().unwrap();
        let (dir, options) = (data.path().join("cold"), ColdOptions::default());
        let store = ColdStore::open(&dir, &options).unwrap();
        let mut batch = ColdBatch::new();
        (0..1000).for_each(|first| batch.put_chunk(1, first, b"descriptor", &[b'1'; 200]));
        store.write(batch).unwrap();
        store.flush().unwrap();
        drop(store);
        damage_file(&newest_table(&dir, Family::Data), |bytes| bytes[20] ^= 1);
        let (store, losses) = ColdStore::salvage(&dir, &options, part_count, |_, _| true).unwrap();
        let left: Vec<_> = store.chunks(1).map(|chunk| chunk.unwrap().0).collect();
        assert!((950..1000).contains(&left.len()) && left.ends_with(&[998, 999]), "{left:?}");
        assert_eq!(losses.chunks.len(), 1000 - left.len());
    }

    #[test]
    fn an_open_store_finds_damage_behind_its_caches() {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("cold");
        filled(&dir);
        let table = newest_table(&dir, Family::Queues);
        let store = ColdStore::open(&dir, &ColdOptions::default()).unwrap();
        assert_eq!(store.queues().count(), 3);
        store.verify_rows().unwrap();
        damage_file(&table, |bytes| bytes[20] ^= 1);
        assert!(store.verify_rows().unwrap_err().is_damage());

        fs::remove_file(only(&dir.join("large"), "2-0000000000000004")).unwrap();
        let chunks = std::iter::successors(store.chunk_after(None).unwrap(), |key| {
            store.chunk_after(Some(*key)).unwrap()
        });
        let is_damaged =
            |key: &(u64, u64)| store.verify_chunk(key.0, key.1, part_count).unwrap() == ChunkState::Damaged;
        assert_eq!(chunks.filter(is_damaged).collect::<Vec<_>>(), [(2, 4)]);
        assert_eq!(store.verify_chunk(1, 1, part_count).unwrap(), ChunkState::Deleted);
        assert_eq!(store.damage(), crate::DamageCount { present: 1, found: 1 });
        let mut batch = ColdBatch::new();
        batch.delete_queue_all(2);
        store.write(batch).unwrap();
        assert_eq!(store.damage(), crate::DamageCount { present: 0, found: 1 });
    }

    #[test]
    fn older_rows_are_used_if_both_copies_are_damaged() {
        let data = tempfile::tempdir().unwrap();
        let (dir, options) = (data.path().join("cold"), ColdOptions::default());
        filled(&dir);
        let tables = [Family::Chunks, Family::Default].map(|family| newest_table(&dir, family));
        tables.iter().for_each(|table| damage_file(table, Vec::clear));
        let (store, losses) = ColdStore::salvage(&dir, &options, part_count, |_, _| true).unwrap();
        assert!(losses.is_outdated);
        let chunks = |queue| store.chunks(queue).map(|chunk| chunk.unwrap().0).collect::<Vec<_>>();
        assert_eq!([1, 2, 3].map(chunks), [vec![2], vec![1, 2, 4], vec![]]);
    }

    #[test]
    fn lost_chunks_are_deleted() {
        let lost = salvage("large chunk", |dir| {
            fs::remove_file(only(&dir.join("large"), "2-0000000000000004")).unwrap();
        });
        assert_eq!(lost, ["chunks [2, 4]", "data [2, 4]"]);
        let lost =
            salvage("no blob file", |dir| fs::remove_file(files(dir, "blob").unwrap().remove(0)).unwrap());
        assert_eq!(lost, ["chunks [1, 2]", "data [1, 2]"]);
    }

    #[test]
    fn a_salvage_frees_each_blob_file_at_once_and_continues_after_a_failure() {
        let data = tempfile::tempdir().unwrap();
        let (dir, options) = (data.path().join("cold"), ColdOptions::default());
        filled(&dir);
        let (store, mut batch) = (ColdStore::open(&dir, &options).unwrap(), ColdBatch::new());
        // The search for a large chunk would read all blob files before any is moved.
        batch.delete_chunk(2, 4);
        store.write(batch).and_then(|()| store.flush()).unwrap();
        let all = content(&store);
        drop(store);
        damage_file(&newest_table(&dir, Family::Queues), |bytes| bytes[20] ^= 1);
        // This folder comes after the first blob file, and cannot be read like one.
        let blob_files = files(&dir, "blob").unwrap();
        let obstacle = blob_files[0].with_extension("x.blob");
        fs::create_dir_all(obstacle.join("content")).unwrap();
        assert!(ColdStore::salvage(&dir, &options, part_count, |_, _| true).is_err());
        let damaged_dir = dir.with_extension("damaged");
        fs::remove_dir_all(damaged_dir.join(obstacle.file_name().unwrap())).unwrap();
        assert_eq!((blob_files.len(), files(&damaged_dir, "blob").unwrap().len()), (3, 2));
        assert!(ColdStore::open(&dir, &options).unwrap_err().is_damage());
        let (store, losses) = ColdStore::salvage(&dir, &options, part_count, |_, _| true).unwrap();
        assert_eq!(content(&store), all);
        assert!(losses.damage.is_some() && !losses.is_outdated, "{losses:?}");
        assert!(files(&damaged_dir, "blob").unwrap().is_empty());
    }

    #[test]
    fn interrupted_salvage_is_completed() {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("cold");
        let new_dir = data.path().join("cold.salvage/cold");
        filled(&new_dir);
        let all = content(&ColdStore::open(&new_dir, &ColdOptions::default()).unwrap());
        drop(ColdStore::open(&dir.with_extension("damaged"), &ColdOptions::default()).unwrap());
        let (store, _) = ColdStore::salvage(&dir, &ColdOptions::default(), part_count, |_, _| true).unwrap();
        assert_eq!(content(&store), all);
        drop(store);
        // The damaged store of an earlier salvage does not replace a lost one.
        fs::remove_dir_all(&dir).unwrap();
        let (store, _) = ColdStore::salvage(&dir, &ColdOptions::default(), part_count, |_, _| true).unwrap();
        assert!(content(&store).is_empty());
    }
}
