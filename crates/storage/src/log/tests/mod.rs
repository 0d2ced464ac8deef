//! Tests of the log: crashes, damage, recycling and failures.

mod completeness;
mod crash;
mod damage;
mod failure;
mod large_bodies;
mod model;
mod reading;
mod recycle;
mod shared_bodies;
mod stall;
mod writing;

use std::{
    fs,
    path::Path,
    sync::mpsc::{Receiver, channel},
};

use bytes::Bytes;

use super::*;

/// A copy of an entry: shard, index, kind and payload.
type OwnedEntry = (u16, u64, u8, Vec<u8>);

fn options(segment_bytes: u64) -> LogOptions {
    LogOptions { segment_bytes, ..LogOptions::default() }
}

/// Returns a record whose content depends on its index. Head and body vary between empty, short and long.
fn record(shard: u16, index: u64) -> Append {
    let fill = |len: u64, salt: u64| -> Vec<u8> {
        let mix = |at: u64| (at + salt + index * 1009).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56;
        (0..len).map(|at| mix(at) as u8).collect()
    };
    let head = fill(index * 5 % 23, 1);
    let body = Bytes::from(fill(index * index * 31 % 307, 2));
    Append { shard, index, kind: (index % 251) as u8, head, body }
}

fn owned(append: &Append) -> OwnedEntry {
    let payload = [append.head.as_slice(), &append.body].concat();
    (append.shard, append.index, append.kind, payload)
}

/// Returns `count` records of shard 1, starting at index `from`.
fn records(from: u64, count: u64) -> Vec<Append> {
    (from..from + count).map(|index| record(1, index)).collect()
}

/// A running log and the channel for its reports.
struct TestLog {
    handle: LogHandle,
    synced: Receiver<Vec<LogPosition>>,
}

impl TestLog {
    fn start(writer: LogWriter) -> Self {
        let (report, synced) = channel();
        let on_synced = Box::new(move |group: &[LogPosition]| report.send(group.to_vec()).unwrap());
        let handle = writer.start(on_synced, Box::new(|error| panic!("{error}")));
        Self { handle, synced }
    }

    /// Appends a group and waits until it is synced.
    fn append(&self, group: Vec<Append>) {
        let last =
            group.last().map(|append| LogPosition { shard: append.shard, index: append.index }).unwrap();
        self.handle.append(group);
        while !self.synced.recv().unwrap().contains(&last) {}
    }
}

fn recover(
    dir: &Path,
    options: &LogOptions,
    salvage: bool,
) -> Result<(Vec<OwnedEntry>, LogWriter), StorageError> {
    let mut entries = Vec::new();
    let mut replay = |entry: Entry<'_>| {
        let payload = [entry.payload, entry.shared_body.map_or(&[], |body| body)].concat();
        entries.push((entry.shard, entry.index, entry.kind, payload));
        Ok(())
    };
    let writer = Log::recover(dir, options, &mut replay, salvage)?;
    Ok((entries, writer))
}

fn entries_of(dir: &Path, options: &LogOptions) -> Vec<OwnedEntry> {
    recover(dir, options, false).unwrap().0
}

/// The files of a log directory.
#[derive(Clone)]
struct DirectoryImage(Vec<(String, Vec<u8>)>);

impl DirectoryImage {
    /// Copies all files except the state file, as if it had not reached the disk before a power failure.
    fn take(dir: &Path) -> Self {
        let mut image = Self::take_with_state(dir);
        image.0.retain(|(name, _)| name != "STATE");
        image
    }

    fn take_with_state(dir: &Path) -> Self {
        let mut files: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|file| file.unwrap())
            .map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap()))
            .collect();
        files.sort();
        Self(files)
    }

    fn restore(&self, dir: &Path) {
        let _ = fs::remove_dir_all(dir);
        fs::create_dir(dir).unwrap();
        for (name, content) in &self.0 {
            fs::write(dir.join(name), content).unwrap();
        }
    }

    /// Returns the content of the last segment.
    fn last(&mut self) -> &mut Vec<u8> {
        let last = self.0.iter_mut().rfind(|(name, _)| name.ends_with(".log"));
        &mut last.unwrap().1
    }
}
