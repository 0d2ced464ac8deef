//! Rescues the messages of a replica that has committed entries which the group's leader lacks.
//!
//! Raft excludes this as long as disks keep what they have synced. It happens if the volume of one node is reset to a
//! snapshot while a second node is behind and the third is down: the first two cannot know what they lack, and continue.
//! Both sides may then have confirmed messages that the other has not, so neither log may simply replace the other.
//!
//! 1. The returning member writes all messages of its replica to the folder `rescued`, one file for each queue.
//! 2. It accepts the leader's snapshot.
//! 3. A task publishes the files to their queues, and renames them. Messages that both sides had arrive twice, because
//!    their numbers mean different things in the two logs.
//!
//! Messages with an ID may have been taken back on the other side. An exchange remembers the outcomes of transactions, and
//! drops such half messages. But a cancelled or replaced delayed message leaves no trace, so it looks like one that the
//! others never had. Delayed messages with an ID are therefore held in a file of their own, for an operator to decide.
//!
//! The alarm lasts until an operator deletes the files, because only an operator can find the cause. A note among them
//! keeps the alarm on if only declarations or settlements were lost.
//!
//! A member cannot know whether its very last entries were committed. If a leader replaces only these, their messages go to
//! the folder `replaced`, without an alarm, and are not published. After an ordinary failover their clients have repeated
//! them, and a job would get a second result. The node moves the files to `rescued` if another of its groups
//! proves a reset. Otherwise that is left to an operator.

use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use warren_config::Config;
use warren_core::broker::batch::Role;
use warren_core::broker::ids::{GroupId, QueueId};
use warren_core::broker::queue::{BrowseRequest, Queue, RecordLocation, records_in_chunk};
use warren_core::broker::topology::{QueueEntry, Topology};
use warren_core::broker::{batch, codec};
use warren_machine::fs::{Existing, File};
use warren_machine::{fs, task};
use warren_storage::{ColdStore, StorageError};

use super::handle::Cluster;
use crate::base::clock::Clock;
use crate::base::current_topology::CurrentTopology;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::requests::PublishSource;
use crate::base::shared::Shared;
use crate::base::shutdown::Shutdown;
use crate::queues::cold::read_chunk;
use crate::queues::transfer::{BATCH_BYTES, TaskTransfers};

const FOLDER: &str = "rescued";
const REPLACED_FOLDER: &str = "replaced";
/// Limits for that folder. The names of its files begin with their time, in Unix milliseconds.
const REPLACED_AGE_MS_MAX: u64 = 7 * 24 * 3_600_000;
const REPLACED_BYTES_MAX: u64 = 256 << 20;
/// All groups of a returning node meet their leaders within this time.
const RETURN_MS: u64 = 60_000;
const NOTE: &str = "diverged.txt";
const NOTE_TEXT: &str = "Other nodes had lost entries that this node knew to be committed. See \"Older copies of a disk\" in \
                         the guide to clusters. The alarm ends when this folder is empty.\n";
/// Extensions of a file: while it is written, while it waits for an operator or for the task, and after its messages were
/// published or refused.
const DRAFT: &str = "draft";
const HELD: &str = "held";
const WAITING: &str = "waiting";
const PUBLISHED: &str = "published";
const REFUSED: &str = "refused";
const VERSION: u8 = 1;

const PAGE_MESSAGES: usize = 1000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const CHECKS_PER_ALARM: u64 = 60;

/// The first part of a file: number, vhost and name of the queue. The records of its messages follow.
type Header = (QueueId, String, String);

/// Writes the messages of the queues durably. `prefix` identifies the replica's log, so that a repetition after a crash
/// does not publish its messages again.
///
/// # Errors
/// If the files cannot be written, or the store cannot be read.
pub(crate) fn save(
    store: &ColdStore,
    data_dir: &Path,
    prefix: &str,
    queues: &[(Arc<QueueEntry>, Queue)],
) -> Result<(), StorageError> {
    let folder = data_dir.join(FOLDER);
    let failed = |source| StorageError::Io { action: "rescue messages to", path: folder.clone(), source };
    fs::create_private_dirs(&folder).map_err(failed)?;
    let delay_queues = queues.iter().filter(|(entry, _)| entry.delay_queue_of.is_some());
    let files = queues.iter().map(|queue| (queue, false)).chain(delay_queues.map(|queue| (queue, true)));
    for ((entry, queue), is_held) in files {
        let (kind, state) = if is_held { ("delayed", HELD) } else { ("queue", WAITING) };
        let draft = folder.join(format!("{prefix}-{kind}-{}.{DRAFT}", entry.id.0));
        if [HELD, WAITING, PUBLISHED, REFUSED].iter().any(|state| fs::is_present(draft.with_extension(state)))
        {
            continue;
        }
        let mut file = BufWriter::new(fs::open_private(&draft, Existing::Truncate).map_err(failed)?);
        let header: Header = (entry.id, entry.vhost.to_string(), entry.name.to_string());
        write_part(&mut file, &codec::encode(VERSION, &header)).map_err(failed)?;
        let mut messages = 0_u64;
        let unreadable = read_messages(store, entry.id, queue, |record| {
            if may_be_cancelled(record) != is_held {
                return Ok(());
            }
            messages += 1;
            write_part(&mut file, record).map_err(failed)
        })?;
        if messages == 0 && (is_held || unreadable == 0) {
            fs::remove_file(&draft).map_err(failed)?;
            continue;
        }
        finish_file(file, &draft, state).map_err(failed)?;
        let (vhost, name) = (&*entry.vhost, &*entry.name);
        if is_held {
            tracing::error!(
                vhost,
                exchange = name,
                messages,
                path = %draft.with_extension(HELD).display(),
                "rescued delayed messages with an ID, which clients may have cancelled or replaced since: to publish \
                 them, change the file's extension to .waiting"
            );
        } else {
            tracing::error!(
                vhost,
                queue = name,
                messages,
                unreadable,
                "rescued messages that the other replicas may lack"
            );
        }
    }
    [&folder, data_dir].into_iter().try_for_each(|dir| File::open(dir)?.sync_all()).map_err(failed)
}

/// Writes the messages of entries that a leader replaces, and calls `done` when they are durable.
#[expect(clippy::disallowed_methods, reason = "a group must not wait for the disk")]
pub(crate) fn save_replaced(
    config: &Config,
    clock: &Clock,
    current_topology: &CurrentTopology,
    group: GroupId,
    messages: BTreeMap<QueueId, Vec<Bytes>>,
    done: impl FnOnce() + Send + 'static,
) {
    let (topology, now_ms) = (current_topology.snapshot(), clock.now_ms());
    let folder = config.node.data_dir.join(REPLACED_FOLDER);
    task::spawn(async move {
        let files = messages.into_iter().flat_map(|(id, records)| {
            let (held, others): (Vec<_>, _) =
                records.into_iter().partition(|record| may_be_cancelled(record));
            [(id, "queue", WAITING, others), (id, "delayed", HELD, held)]
        });
        let files: Vec<_> = files.filter(|(.., records)| !records.is_empty()).collect();
        for (id, kind, state, records) in files {
            let names = topology.queue_by_id(id).map(|it| (it.vhost.to_string(), it.name.to_string()));
            let (vhost, queue) = names.unwrap_or_default();
            let path = folder.join(format!("{now_ms}-group-{group}-{kind}-{}.{state}", id.0));
            let (file, header, count) = (path.clone(), (id, vhost.clone(), queue.clone()), records.len());
            let write = move || write_file(&file, state, &header, &records);
            // A node must be able to start on a full disk, so this failure does not stop it.
            while let Err(error) = in_background(write.clone()).await {
                tracing::warn!(group, path = %path.display(), %error, "the replica waits until it can write this file: free disk space");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            tracing::warn!(
                vhost,
                queue,
                messages = count,
                path = %path.display(),
                "kept messages that the new leader lacks; that is normal after a failover, for messages without a confirm. \
                 Only if a volume was reset to a snapshot, move the file to the folder `rescued` to publish them, \
                 with the extension .waiting"
            );
        }
        done();
    });
}

fn write_file(path: &Path, state: &str, header: &Header, records: &[Bytes]) -> io::Result<()> {
    let draft = path.with_extension(DRAFT);
    fs::create_private_dirs(path.parent().unwrap_or(path))?;
    let mut file = BufWriter::new(fs::open_private(&draft, Existing::Truncate)?);
    write_part(&mut file, &codec::encode(VERSION, header))?;
    records.iter().try_for_each(|record| write_part(&mut file, record))?;
    finish_file(file, &draft, state)?;
    path.ancestors().skip(1).take(2).try_for_each(|dir| File::open(dir)?.sync_all())
}

fn time_of(replaced: &Path) -> Option<u64> {
    replaced.file_name()?.to_str()?.split_once('-')?.0.parse().ok()
}

/// Moves the files with messages that were replaced since a time to the folder of the rescued ones.
///
/// A reset volume concerns all groups, but only those with a recorded commit can prove it. Without this step, the node would
/// publish the part of a transaction in such a group, and leave out its part in another.
fn adopt_replaced(files: &[PathBuf], since_ms: u64, folder: &Path) -> io::Result<()> {
    let is_draft = |path: &Path| path.extension().is_some_and(|state| state == DRAFT);
    let mut recent = files.iter().filter(|path| !is_draft(path) && time_of(path) >= Some(since_ms));
    recent.try_for_each(|path| fs::rename(path, folder.join(path.file_name().unwrap_or_default())))
}

/// Deletes those of the sorted files that exceed the limits for replaced messages, the oldest first.
fn delete_old(files: &[PathBuf], now_ms: u64) -> io::Result<()> {
    let mut newer_bytes = 0;
    for (path, at_ms) in files.iter().rev().filter_map(|path| Some((path, time_of(path)?))) {
        if newer_bytes >= REPLACED_BYTES_MAX || now_ms.saturating_sub(at_ms) > REPLACED_AGE_MS_MAX {
            fs::remove_file(path)?;
            tracing::info!(path = %path.display(), "deleted the oldest messages that a leader had replaced");
        } else {
            newer_bytes += fs::metadata(path)?.len();
        }
    }
    Ok(())
}

fn may_be_cancelled(record: &[u8]) -> bool {
    batch::read(record).is_some_and(|(message, _)| matches!(message.role, Role::Named | Role::Replacement))
}

/// Syncs a draft, and gives it another extension.
fn finish_file(mut file: BufWriter<File>, draft: &Path, state: &str) -> io::Result<()> {
    file.flush()?;
    file.get_ref().sync_all()?;
    fs::rename(draft, draft.with_extension(state))
}

/// Passes the record of each message to `take`. Returns the number of the unreadable ones.
fn read_messages(
    store: &ColdStore,
    id: QueueId,
    queue: &Queue,
    mut take: impl FnMut(&[u8]) -> Result<(), StorageError>,
) -> Result<u64, StorageError> {
    let (mut unreadable, mut next) = (0, Some(0));
    let (mut loaded, mut records) = (None, Vec::new());
    while let Some(from) = next {
        let page = queue.browse(BrowseRequest {
            from,
            skip: 0,
            messages_max: PAGE_MESSAGES,
            bytes_max: BATCH_BYTES,
        });
        next = page.next;
        for message in page.messages {
            let record = match message.record {
                RecordLocation::InMemory(record) => Some(record),
                RecordLocation::InChunk(first, position) => {
                    if loaded.replace(first) != Some(first) {
                        let chunk = read_chunk(store, id, first)?;
                        records = chunk.as_ref().and_then(records_in_chunk).unwrap_or_default();
                    }
                    let at = records.binary_search_by_key(&position, |(position, _)| *position).ok();
                    at.and_then(|at| records.get(at)).map(|(_, record)| record.clone())
                }
            };
            match record {
                Some(record) => take(&record)?,
                None => unreadable += 1,
            }
        }
    }
    Ok(unreadable)
}

fn write_part(file: &mut impl Write, part: &[u8]) -> io::Result<()> {
    file.write_all(&(part.len() as u64).to_le_bytes())?;
    file.write_all(part)
}

/// Reads parts up to about the size of a batch; none at the end of the file.
fn read_parts(file: &mut impl Read) -> io::Result<Vec<Bytes>> {
    let (mut parts, mut bytes) = (Vec::new(), 0);
    while bytes < BATCH_BYTES {
        let mut length = [0; 8];
        match file.read_exact(&mut length) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            read => read?,
        }
        let mut part = Vec::new();
        bytes += 8 + file.take(u64::from_le_bytes(length)).read_to_end(&mut part)?;
        parts.push(part.into());
    }
    Ok(parts)
}

/// Returns whether rescued messages still wait to be published. Until then the cluster is not complete,
/// although all replicas may be in sync.
pub(crate) async fn is_unfinished(config: &Config, cluster: &Cluster) -> bool {
    // The flag is read first, because `run` clears it only after it has counted the files. In the other order, both could
    // be read as empty while a rescue begins.
    if !cluster.state.has_diverged.load(Ordering::SeqCst)
        && cluster.state.rescued_files.load(Ordering::SeqCst) == 0
    {
        return false;
    }
    list(config.node.data_dir.join(FOLDER)).await.iter().any(|path| is_waiting(path))
}

fn is_waiting(path: &Path) -> bool {
    path.extension().is_some_and(|state| state == WAITING)
}

/// Returns the sorted files of the folder; none if it does not exist.
async fn list(folder: PathBuf) -> Vec<PathBuf> {
    let files = in_background(move || fs::read_dir(folder)?.map(|file| Ok(file?.path())).collect()).await;
    let mut files: Vec<PathBuf> = files.unwrap_or_default();
    files.sort();
    files
}

/// Publishes rescued messages and repeats the alarm, until the node ends.
pub(crate) async fn run(shared: Arc<Shared>, cluster: Arc<Cluster>) {
    let folder = shared.config.node.data_dir.join(FOLDER);
    let mut diverged_ms = None;
    for check in 0_u64.. {
        let (notes, has_diverged) = (folder.clone(), cluster.state.has_diverged.load(Ordering::SeqCst));
        let write = move || {
            fs::create_private_dirs(&notes)?;
            fs::open_private(notes.join(NOTE), Existing::Truncate)?.write_all(NOTE_TEXT.as_bytes())
        };
        let is_noted = has_diverged && in_background(write).await.is_ok();
        let now_ms = shared.clock.now_ms();
        diverged_ms = is_noted.then_some(now_ms).or(diverged_ms).filter(|at_ms| now_ms < at_ms + RETURN_MS);
        if let Some(since_ms) = diverged_ms.map(|at_ms| at_ms.saturating_sub(RETURN_MS)) {
            let (replaced, to) = (list(folder.with_file_name(REPLACED_FOLDER)).await, folder.clone());
            // The next check tries again.
            let _ = in_background(move || adopt_replaced(&replaced, since_ms, &to)).await;
        }
        let files = list(folder.clone()).await;
        cluster.state.rescued_files.store(files.len() as u64, Ordering::SeqCst);
        if is_noted {
            cluster.state.has_diverged.store(false, Ordering::SeqCst);
        }
        if !files.is_empty() && check.is_multiple_of(CHECKS_PER_ALARM) {
            tracing::error!(
                folder = %folder.display(),
                files = files.len(),
                "other nodes had lost committed entries, and this node has rescued its messages: find out which disk \
                 was reset, and decide about files that end in .held or .refused; then empty the folder"
            );
        }
        if check.is_multiple_of(CHECKS_PER_ALARM) {
            let replaced = list(folder.with_file_name(REPLACED_FOLDER)).await;
            // The next check tries again.
            let _ = in_background(move || delete_old(&replaced, now_ms)).await;
        }
        for path in files.iter().filter(|path| is_waiting(path)) {
            // Until then the queue's number may mean another queue to the leader.
            if cluster.state.is_up_to_date(shared.clock.now_ms())
                && let Err(error) =
                    publish(&shared.current_topology, &shared.queues, &shared.shutdown, path).await
            {
                tracing::debug!(path = %path.display(), %error, "cannot publish rescued messages yet");
            }
        }
        tokio::time::sleep(shared.clock.until_next(CHECK_INTERVAL)).await;
    }
}

/// Publishes the messages of a file, and renames it. After an error or a crash, all of them are published again.
///
/// If some are refused, a file with only these replaces it. Otherwise each attempt would fill a limited queue with the
/// first messages again, and the last ones, which the other replicas really lack, would never get in.
async fn publish(
    current_topology: &CurrentTopology,
    queues: &QueueMailboxes,
    shutdown: &Shutdown,
    path: &Path,
) -> io::Result<()> {
    let (waiting, draft) = (path.to_path_buf(), path.with_extension(DRAFT));
    let open = move || {
        Ok((
            BufReader::new(File::open(waiting)?),
            BufWriter::new(fs::open_private(draft, Existing::Truncate)?),
        ))
    };
    let (mut file, mut remainder) = in_background(open).await?;
    let (mut target, mut published, mut refused) = (None, 0_u64, 0_u64);
    loop {
        let parts;
        (file, parts) = in_background(move || read_parts(&mut file).map(|parts| (file, parts))).await?;
        if parts.is_empty() {
            break;
        }
        let (mut parts, mut sent) = (parts.into_iter(), Vec::new());
        let mut kept: Vec<_> = parts.by_ref().take(usize::from(target.is_none())).collect();
        let target = target.get_or_insert_with(|| {
            kept.first().and_then(|header| find_queue(&current_topology.snapshot(), header))
        });
        let mut transfers = TaskTransfers::new(PublishSource::Transfer);
        for record in parts.map(|record| batch::mark_as_duplicates(&record)) {
            if let Some(((message, _), queue)) = batch::read(&record).zip(target.as_ref()) {
                transfers.add(&[queue.target()], &message, batch::copies(&record));
                sent.push(record);
            } else {
                refused += 1;
                kept.push(record);
            }
        }
        let outcomes = transfers.store(queues, shutdown.begun(), Duration::ZERO).await;
        for (record, is_stored) in sent.into_iter().zip(outcomes) {
            *(if is_stored { &mut published } else { &mut refused }) += 1;
            kept.extend((!is_stored).then_some(record));
        }
        if shutdown.has_begun() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let write =
            move || kept.iter().try_for_each(|part| write_part(&mut remainder, part)).map(|()| remainder);
        remainder = in_background(write).await?;
    }
    let (waiting, draft) = (path.to_path_buf(), path.with_extension(DRAFT));
    if refused == 0 {
        let done = path.with_extension(PUBLISHED);
        tracing::warn!(path = %done.display(), published, "published rescued messages to their queue");
        return in_background(move || fs::remove_file(draft).and_then(|()| fs::rename(waiting, done))).await;
    }
    tracing::error!(
        path = %path.with_extension(REFUSED).display(),
        published,
        refused,
        "the queue of rescued messages is full or does not exist: declare it or make room, then change the file's \
         extension to .waiting"
    );
    // The first rename replaces the file at once, so that no crash can leave neither.
    let replace = move || {
        finish_file(remainder, &draft, WAITING)?;
        fs::rename(&waiting, waiting.with_extension(REFUSED))
    };
    in_background(replace).await
}

/// Returns the queue that a file's header names, or one that was declared with its name since.
fn find_queue(topology: &Topology, header: &[u8]) -> Option<Arc<QueueEntry>> {
    let (id, vhost, name): Header = codec::decode(VERSION, header).ok()?;
    let same = topology.queue_by_id(id).filter(|queue| (&*queue.vhost, &*queue.name) == (&*vhost, &*name));
    same.or_else(|| topology.queue(&vhost, &name)).cloned()
}

async fn in_background<T: Send + 'static>(
    job: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    task::spawn_blocking(job).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proven_reset_rescues_the_complete_files_of_its_time() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let names = ["1-a.waiting", "2-b.waiting", "3-c.draft"];
        let files = names.map(|name| from.path().join(name));
        files.iter().for_each(|path| fs::write(path, "").unwrap());
        adopt_replaced(&files, 2, to.path()).unwrap();
        assert_eq!(names.map(|name| fs::is_present(to.path().join(name))), [false, true, false]);
    }

    #[test]
    fn replaced_messages_are_limited_in_age_and_size() {
        let folder = tempfile::tempdir().unwrap();
        let files =
            [("1-a", 1), ("2-b", REPLACED_BYTES_MAX), ("3-c", 1), ("notes", 1)].map(|(name, bytes)| {
                let path = folder.path().join(name);
                File::create(&path).unwrap().set_len(bytes).unwrap();
                path
            });
        delete_old(&files, 3).unwrap();
        assert_eq!(files.each_ref().map(fs::is_present), [false, true, true, true]);
        delete_old(&files[1..], REPLACED_AGE_MS_MAX + 3).unwrap();
        assert_eq!(files.each_ref().map(fs::is_present), [false, false, true, true]);
    }
}
