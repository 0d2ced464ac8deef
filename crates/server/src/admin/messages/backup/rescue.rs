//! Writes rescued messages to backup files, see `crates/cluster/src/rescue.rs`.
//!
//! The folder `rescued` raises an alarm until an operator empties it, because only an operator can find the cause. The
//! folder `replaced` has the last entries of former leaders, and raises none: after an ordinary failover, their clients
//! have repeated them.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::sleep;
use warren_broker::queue::SegmentImage;
use warren_broker::topology::{QueueEntry, Topology};
use warren_cluster::handle::Cluster;
use warren_cluster::rescue::Rescue;
use warren_node::base::barrier::{BarrierInput, ImageRequest, KeptChunks, ShardImage};
use warren_node::base::inputs::ShardInput;
use warren_node::base::shared::Shared;
use warren_platform::fs::{Existing, File};
use warren_platform::{fs, task};
use warren_protocol::json::table_to_json;

use super::file::{Contents, FileWriter};
use super::selection::source_of;
use super::{BackupSource, convert};

const RESCUED_FOLDER: &str = "rescued";
const REPLACED_FOLDER: &str = "replaced";
/// Limits for that folder. The names of its files begin with their time, in Unix milliseconds.
const REPLACED_AGE_MS_MAX: u64 = 7 * 24 * 3_600_000;
const REPLACED_BYTES_MAX: u64 = 256 << 20;
/// All groups of a returning node meet their leaders within this time.
const RETURN_MS: u64 = 60_000;
/// Keeps the alarm on if only declarations or settlements were lost.
const NOTE: &str = "diverged.txt";
const NOTE_TEXT: &str = "Other nodes had lost entries that this node knew to be committed. See \"Older \
                         copies of a disk\" in the cluster guide. The alarm ends when this folder is \
                         empty.\n";
/// The extensions of a file while it is written, and afterwards.
const DRAFT: &str = "draft";
const COMPLETE: &str = "backup";

const BLOCK_BYTES: usize = 2 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const CHECKS_PER_ALARM: u64 = 60;

/// Messages of one queue.
struct Source {
    queue: Arc<QueueEntry>,
    parts: Vec<Part>,
}

enum Part {
    Records(Vec<Bytes>),
    Segment(SegmentImage, Option<Arc<dyn KeptChunks>>),
}

/// Runs until the node ends.
pub(crate) async fn run(shared: Arc<Shared>, cluster: Arc<Cluster>) {
    tokio::join!(save_rescues(&shared, &cluster), watch_folders(&shared, &cluster));
}

async fn save_rescues(shared: &Shared, cluster: &Cluster) {
    let data_dir = &shared.config.node.data_dir;
    let mut rescues = Vec::new();
    loop {
        cluster.rescues.wait_until_filled().await;
        cluster.rescues.take(&mut rescues);
        // The replaced entries of a group delay its recovery from a failover, so they come first.
        rescues.sort_by_key(|rescue| !matches!(rescue, Rescue::Replaced { .. }));
        for rescue in rescues.drain(..) {
            match rescue {
                Rescue::Replica { group, log_end: (term, index), image, on_saved } => {
                    let name = format!("group-{group}-term-{term}-entry-{index}");
                    save_rescued(shared, &name, sources_of(image)).await;
                    on_saved.0();
                }
                Rescue::LocalQueues => {
                    let name = format!("node-entry-{}", cluster.metadata_index());
                    save_rescued(shared, &name, local_sources(shared).await).await;
                }
                Rescue::Replaced { group, records, on_saved } => {
                    let topology = shared.topology();
                    let sources = records.into_iter().filter_map(|(id, records)| {
                        let queue = Arc::clone(topology.queue_by_id(id)?);
                        Some(Source { queue, parts: vec![Part::Records(records)] })
                    });
                    let name = format!("{}-group-{group}.{COMPLETE}", shared.clock.now_ms());
                    let path = data_dir.join(REPLACED_FOLDER).join(name);
                    if let Some(messages) = save(shared, &path, sources.collect()).await {
                        tracing::warn!(
                            messages,
                            path = %path.display(),
                            "saved messages that the new leader lacks to a file; this is normal for \
                             unconfirmed messages after a failover. Restore the file only if a volume was \
                             reset to a snapshot"
                        );
                    }
                    on_saved.0();
                }
            }
        }
    }
}

fn sources_of(ShardImage { queues, chunks, .. }: ShardImage) -> Vec<Source> {
    let sources = queues.into_iter().filter_map(|(queue, image)| {
        let segments = image.segments.into_iter().filter(|segment| segment.count() > 0);
        let parts: Vec<_> = segments.map(|segment| Part::Segment(segment, chunks.clone())).collect();
        (!parts.is_empty()).then_some(Source { queue, parts })
    });
    sources.collect()
}

async fn local_sources(shared: &Shared) -> Vec<Source> {
    let mut sources = Vec::new();
    for shard in shared.queues.local() {
        let (reply, image) = oneshot::channel();
        let request = ImageRequest { excluded: Arc::default(), reply };
        shard.push(ShardInput::Barrier(Box::new(BarrierInput::Image(request))));
        if let Ok(image) = image.await {
            sources.extend(sources_of(image));
        }
    }
    sources.retain(|source| source.queue.durable && source.queue.exclusive.is_none());
    sources
}

async fn save_rescued(shared: &Shared, name: &str, sources: Vec<Source>) {
    let path = shared.config.node.data_dir.join(RESCUED_FOLDER).join(name).with_extension(COMPLETE);
    if !fs::is_present(&path)
        && let Some(messages) = save(shared, &path, sources).await
    {
        tracing::error!(
            messages,
            path = %path.display(),
            "rescued messages that the other nodes may lack: add them to their queues with `warren restore --append`"
        );
    }
}

/// Writes a file durably, however long that takes. Returns the number of its messages, or `None` if there is nothing to save.
async fn save(shared: &Shared, path: &Path, sources: Vec<Source>) -> Option<u64> {
    while !sources.is_empty() {
        match write_file(shared, path, &sources).await {
            Ok(messages) => return Some(messages),
            // A node must be able to start on a full disk, so this failure does not stop it.
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot write the file for rescued messages, \
                     and the replica is blocked until it can: free up disk space");
            }
        }
        let draft = path.with_extension(DRAFT);
        let _ = in_background(move || fs::remove_file(draft)).await;
        sleep(RETRY_INTERVAL).await;
    }
    None
}

async fn write_file(shared: &Shared, path: &Path, sources: &[Source]) -> io::Result<u64> {
    let (contents, draft) = (contents_of(shared, sources), path.with_extension(DRAFT));
    let begin = move || {
        fs::create_private_dirs(draft.parent().unwrap_or(&draft))?;
        FileWriter::begin(BufWriter::new(fs::open_private(&draft, Existing::Truncate)?), &contents)
    };
    let mut writer = in_background(begin).await?;
    for (position, Source { queue, parts }) in sources.iter().enumerate() {
        for part in parts {
            let mut records = read_part(queue, part).await.into_iter().peekable();
            while records.peek().is_some() {
                let (mut block, mut count) = (Vec::new(), 0);
                while block.len() < BLOCK_BYTES
                    && let Some(record) = records.next()
                {
                    // The majority may have given the offsets of a stream to other messages, so none are saved.
                    count += u64::from(convert::save(&shared.clock, &record, None, &mut block).is_some());
                }
                writer = in_background(move || writer.add(position, &block, count).map(|()| writer)).await?;
            }
        }
    }
    let path = path.to_path_buf();
    let finish = move || {
        let (counts, draft) = (writer.finish()?, path.with_extension(DRAFT));
        File::open(&draft)?.sync_all()?;
        fs::rename(draft, &path)?;
        path.ancestors().skip(1).take(2).try_for_each(|dir| File::open(dir)?.sync_all())?;
        Ok(counts.iter().sum())
    };
    in_background(finish).await
}

/// Unreadable messages are left out. They must not cost the readable ones.
async fn read_part(queue: &QueueEntry, part: &Part) -> Vec<Bytes> {
    let (segment, chunks) = match part {
        Part::Records(records) => return records.clone(),
        Part::Segment(segment, chunks) => (segment, chunks),
    };
    let chunk = match segment.chunk().zip(chunks.as_ref()) {
        Some((first, chunks)) => chunks.read(queue.id, first).await.ok(),
        None => None,
    };
    let Some(records) = segment.records(chunk.as_ref()) else {
        let (vhost, queue) = (&*queue.vhost, &*queue.name);
        tracing::error!(vhost, queue, messages = segment.count(), "unreadable messages cannot be rescued");
        return Vec::new();
    };
    records.into_iter().map(|(_, record)| record).collect()
}

/// The file declares only what its messages need. With all definitions, a restore would bring back the users and bindings
/// that the majority has deleted since.
fn contents_of(shared: &Shared, sources: &[Source]) -> Contents {
    let topology = shared.topology();
    let named = sources.iter().map(|source| &source.queue);
    let vhosts: BTreeSet<_> = named.clone().map(|queue| &*queue.vhost).collect();
    let definitions = json!({
        "vhosts": Vec::from_iter(vhosts.iter().map(|name| json!({"name": name}))),
        "queues": Vec::from_iter(named.clone().filter(|queue| queue.is_named()).map(|queue| queue_definition(queue))),
        "exchanges": Vec::from_iter(named.clone().filter_map(|queue| exchange_definition(&topology, queue))),
    });
    let source = |queue: &Arc<QueueEntry>| BackupSource {
        is_stream: false,
        is_paused: false,
        ..source_of(&shared.config, queue)
    };
    let began_ms = shared.clock.to_unix_ms(shared.clock.now_ms());
    Contents { began_ms, definitions, sources: named.map(source).collect() }
}

fn queue_definition(queue: &QueueEntry) -> Value {
    json!({
        "vhost": *queue.vhost,
        "name": *queue.name,
        "type": queue.settings.queue_type.name(),
        "durable": true,
        "auto_delete": queue.auto_delete,
        "arguments": table_to_json(&queue.arguments),
    })
}

/// Returns the exchange whose waiting messages are in `queue`, if any.
fn exchange_definition(topology: &Topology, queue: &QueueEntry) -> Option<Value> {
    let exchange = topology.exchange(&queue.vhost, queue.exchange()?)?;
    (!exchange.predeclared).then(|| {
        json!({
            "vhost": *queue.vhost,
            "name": *exchange.name,
            "type": exchange.type_name(),
            "durable": exchange.durable,
            "auto_delete": exchange.auto_delete,
            "internal": exchange.internal,
            "arguments": table_to_json(&exchange.arguments),
        })
    })
}

/// Keeps the alarm on while there are rescued files, and limits the replaced ones. The next check repeats what fails.
async fn watch_folders(shared: &Shared, cluster: &Cluster) {
    let [rescued, replaced] =
        [RESCUED_FOLDER, REPLACED_FOLDER].map(|name| shared.config.node.data_dir.join(name));
    let mut diverged_ms = None;
    for check in 0..u64::MAX {
        let now_ms = shared.clock.now_ms();
        if cluster.state.has_diverged.swap(false, Ordering::Relaxed) {
            diverged_ms = Some(now_ms);
            let folder = rescued.clone();
            let write_note = move || {
                fs::create_private_dirs(&folder)?;
                fs::open_private(folder.join(NOTE), Existing::Truncate)?.write_all(NOTE_TEXT.as_bytes())
            };
            cluster.state.has_diverged.fetch_or(in_background(write_note).await.is_err(), Ordering::Relaxed);
        }
        if let Some(at_ms) = diverged_ms.filter(|at_ms| now_ms < at_ms + RETURN_MS) {
            let (files, to) = (list(&replaced).await, rescued.clone());
            let _ = in_background(move || adopt_replaced(&files, at_ms.saturating_sub(RETURN_MS), &to)).await;
        }
        let files = list(&rescued).await.len() as u64;
        cluster.state.rescued_files.store(files, Ordering::Relaxed);
        if check.is_multiple_of(CHECKS_PER_ALARM) {
            if files > 0 {
                tracing::error!(
                    folder = %rescued.display(),
                    "other nodes had lost committed entries, and this node has rescued its messages: find out which disk \
                     was reset, restore each backup file with `warren restore --append`, and then empty the folder"
                );
            }
            let files = list(&replaced).await;
            let _ = in_background(move || delete_old(&files, now_ms)).await;
        }
        sleep(shared.clock.until_next(CHECK_INTERVAL)).await;
    }
}

/// Returns the sorted files of the folder; none if it does not exist.
async fn list(folder: &Path) -> Vec<PathBuf> {
    let folder = folder.to_path_buf();
    let files = in_background(move || fs::read_dir(folder)?.map(|file| Ok(file?.path())).collect()).await;
    let mut files: Vec<PathBuf> = files.unwrap_or_default();
    files.sort();
    files
}

fn time_of(replaced: &Path) -> Option<u64> {
    replaced.file_name()?.to_str()?.split_once('-')?.0.parse().ok()
}

/// Moves the files with messages that were replaced since a time to the folder of the rescued ones.
///
/// A reset volume concerns all groups, but only those with a recorded commit can prove it. Without this step, the node would
/// rescue the part of a transaction in such a group, and leave out its part in another.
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
            tracing::info!(path = %path.display(), "deleted an old file of messages saved after a failover");
        } else {
            newer_bytes += fs::metadata(path)?.len();
        }
    }
    Ok(())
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
        let names = ["1-a.backup", "2-b.backup", "3-c.draft"];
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
