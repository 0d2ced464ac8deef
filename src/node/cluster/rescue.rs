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
//! The alarm lasts until an operator deletes the files, because only an operator can find the cause.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use crate::broker::batch;
use crate::broker::codec;
use crate::broker::ids::QueueId;
use crate::broker::queue::{BrowseRequest, Queue, RecordLocation, records_in_chunk};
use crate::broker::topology::QueueEntry;
use crate::node::queues::cold::read_chunk;
use crate::node::queues::requests::PublishSource;
use crate::node::queues::transfer::{BATCH_BYTES, TaskTransfers};
use crate::node::shared::Shared;
use crate::storage::{ColdStore, StorageError};

const FOLDER: &str = "rescued";
/// Extensions of a file: while it is written, while it waits, and after its messages were published or refused.
const DRAFT: &str = "draft";
const WAITING: &str = "waiting";
const PUBLISHED: &str = "published";
const REFUSED: &str = "refused";
const VERSION: u8 = 1;

const PAGE_MESSAGES: usize = 1000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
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
    fs::create_dir_all(&folder).map_err(failed)?;
    for (entry, queue) in queues {
        let draft = folder.join(format!("{prefix}-queue-{}.{DRAFT}", entry.id.0));
        if [WAITING, PUBLISHED, REFUSED].iter().any(|state| draft.with_extension(state).exists()) {
            continue;
        }
        let mut file = BufWriter::new(File::create(&draft).map_err(failed)?);
        let header: Header = (entry.id, entry.vhost.to_string(), entry.name.to_string());
        write_part(&mut file, &codec::encode(VERSION, &header)).map_err(failed)?;
        let (messages, unreadable) =
            read_messages(store, entry.id, queue, |record| write_part(&mut file, record).map_err(failed))?;
        if messages + unreadable == 0 {
            fs::remove_file(&draft).map_err(failed)?;
            continue;
        }
        file.flush().and_then(|()| file.get_ref().sync_all()).map_err(failed)?;
        fs::rename(&draft, draft.with_extension(WAITING)).map_err(failed)?;
        let (vhost, queue) = (&*entry.vhost, &*entry.name);
        tracing::error!(
            vhost,
            queue,
            messages,
            unreadable,
            "rescued messages that the other replicas may lack"
        );
    }
    [&folder, data_dir].into_iter().try_for_each(|dir| File::open(dir)?.sync_all()).map_err(failed)
}

/// Passes the record of each message to `take`. Returns their number, and that of the unreadable ones.
fn read_messages(
    store: &ColdStore,
    id: QueueId,
    queue: &Queue,
    mut take: impl FnMut(&[u8]) -> Result<(), StorageError>,
) -> Result<(u64, u64), StorageError> {
    let (mut messages, mut unreadable, mut next) = (0, 0, Some(0));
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
                Some(record) => take(&record).map(|()| messages += 1)?,
                None => unreadable += 1,
            }
        }
    }
    Ok((messages, unreadable))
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

/// Publishes rescued messages and repeats the alarm, until the node ends.
pub(crate) async fn run(shared: Arc<Shared>) {
    let Some(cluster) = shared.cluster.clone() else { return };
    let folder = shared.config.node.data_dir.join(FOLDER);
    for check in 0_u64.. {
        let listed = folder.clone();
        let files = in_background(move || fs::read_dir(listed)?.map(|file| Ok(file?.path())).collect()).await;
        let mut files: Vec<PathBuf> = files.unwrap_or_default();
        files.sort();
        cluster.rescued_files.store(files.len() as u64, Ordering::Relaxed);
        if !files.is_empty() && check.is_multiple_of(CHECKS_PER_ALARM) {
            tracing::error!(
                folder = %folder.display(),
                files = files.len(),
                "other nodes had lost confirmed messages, and this node has rescued them: find out which disk was \
                 reset, then delete the files that end in .published"
            );
        }
        for path in files.iter().filter(|path| path.extension().is_some_and(|state| state == WAITING)) {
            // Until then the queue's number may mean another queue to the leader.
            if cluster.is_up_to_date(shared.clock.now_ms())
                && let Err(error) = publish(&shared, path).await
            {
                tracing::debug!(path = %path.display(), %error, "cannot publish rescued messages yet");
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Publishes the messages of a file, and renames it. After an error or a crash, all of them are published again.
async fn publish(shared: &Shared, path: &Path) -> io::Result<()> {
    let opened = path.to_path_buf();
    let mut file = in_background(move || File::open(opened).map(BufReader::new)).await?;
    let (mut target, mut published, mut refused) = (None, 0_u64, 0_u64);
    loop {
        let parts;
        (file, parts) = in_background(move || read_parts(&mut file).map(|parts| (file, parts))).await?;
        let mut parts = parts.into_iter().peekable();
        if parts.peek().is_none() {
            break;
        }
        let target = target.get_or_insert_with(|| find_queue(shared, &parts.next().unwrap_or_default()));
        let mut transfers = TaskTransfers::new(PublishSource::Transfer);
        for record in parts.map(|record| batch::mark_as_duplicates(&record)) {
            match (batch::read(&record), &target) {
                (Some((message, _)), Some(queue)) => {
                    transfers.add(&[queue.target()], &message, batch::copies(&record));
                }
                _ => refused += 1,
            }
        }
        for is_stored in transfers.store(shared, shared.stopped(), Duration::ZERO).await {
            *(if is_stored { &mut published } else { &mut refused }) += 1;
        }
        if shared.is_stopping() {
            return Err(io::ErrorKind::Interrupted.into());
        }
    }
    let (from, to) =
        (path.to_path_buf(), path.with_extension(if refused == 0 { PUBLISHED } else { REFUSED }));
    if refused == 0 {
        tracing::warn!(path = %to.display(), published, "published rescued messages to their queue");
    } else {
        tracing::error!(
            path = %to.display(),
            published,
            refused,
            "the queue of rescued messages is full or does not exist: declare it or make room, then change the file's \
             extension to .waiting"
        );
    }
    in_background(move || fs::rename(from, to)).await
}

/// Returns the queue that a file's header names, or one that was declared with its name since.
fn find_queue(shared: &Shared, header: &[u8]) -> Option<Arc<QueueEntry>> {
    let (id, vhost, name): Header = codec::decode(VERSION, header).ok()?;
    let topology = shared.topology();
    let same = topology.queue_by_id(id).filter(|queue| (&*queue.vhost, &*queue.name) == (&*vhost, &*name));
    same.or_else(|| topology.queue(&vhost, &name)).cloned()
}

async fn in_background<T: Send + 'static>(
    job: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(job).await.map_err(io::Error::other)?
}
