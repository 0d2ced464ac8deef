//! Each node's part of a backup: it holds its queues, takes their images, and keeps these until they are read.
//!
//! Nothing here depends on the backup's survival. The barrier ends after [`BARRIER_TIMEOUT`], and the images are
//! dropped when they are no longer asked for, or keep disk space that the node needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};
use warren_broker::ids::{GroupId, Home, QueueId};
use warren_broker::queue::SegmentImage;
use warren_config::Config;
use warren_node::base::barrier::{BarrierInput, Held, ImageRequest, ShardImage};
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::inputs::ShardInput;
use warren_node::base::queue_mailboxes::QueueMailboxes;
use warren_node::base::requests::ReplyTo;
use warren_node::base::shared::Shared;
use warren_platform::sync::lock;
use warren_platform::{sometimes, task};

use super::pages::KeptQueue;
use super::requests::BackupError::{Failed, Lost, Unavailable};
use super::requests::{BackupCommand, BackupError, BackupId, ImageSummary, Page, ReadPage};
use super::selection::BackupSelection;
use crate::admin::Admin;

const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// A group that has lost its majority never confirms. The backup may not need its queues.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Images are dropped after this time without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A running command renews its images more often than this.
const STALL_TIME: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Each backup can keep `memory.messages_bytes`. A further one replaces one that is stalled, or waits.
const BACKUPS_MAX: usize = 4;
/// A backup fails when only this part of the disk's room at its start is left, unless little has been used at all.
const ROOM_DIVISOR: u64 = 4;
const USED_BYTES_MIN: u64 = 8 << 20;

/// The backups that this node takes part in.
#[derive(Debug, Default)]
pub(crate) struct KeptImages(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The backup to which the barrier belongs.
    holder: Option<BackupId>,
    backups: BTreeMap<BackupId, Backup>,
}

#[derive(Debug)]
struct Backup {
    queues: BTreeMap<QueueId, Arc<KeptQueue>>,
    /// The groups that this node led when it took the images, with their terms.
    terms: Vec<(GroupId, u64)>,
    used_at: Instant,
    /// The command has got the response to its first request, and has renewed the images.
    is_claimed: bool,
    /// The images were dropped to free their disk space.
    has_lacked_room: bool,
}

pub(super) fn control(admin: &Arc<Admin>, id: BackupId, command: BackupCommand) -> Result<(), BackupError> {
    admin.backups.mark_used(id);
    let (shared, state) = (&admin.shared, || lock(&admin.backups.0));
    match command {
        BackupCommand::HoldCommits => start(admin, id)?,
        BackupCommand::HoldTransfers => state().hold(shared, id, Held::Transfers)?,
        BackupCommand::Renew => _ = state().backups.entry(id).and_modify(|backup| backup.is_claimed = true),
        BackupCommand::End => state().end(shared, id),
    }
    Ok(())
}

pub(super) async fn read_page(admin: &Admin, request: ReadPage) -> Result<Page, BackupError> {
    let ReadPage { name, position, start, bytes_max } = request;
    let shared = &admin.shared;
    admin.backups.mark_used(position.backup);
    let queue =
        lock(&admin.backups.0).find(&shared.config, position.backup)?.queues.get(&position.queue).cloned();
    let queue = queue.filter(|queue| queue.has_name(&name));
    let queue = queue.ok_or_else(|| Failed(format!("the backup has no snapshot of {name}")))?;
    queue.read(&shared.config, &shared.clock, &shared.shutdown, position, start, bytes_max).await
}

impl KeptImages {
    /// Each request of a backup shows that it has not stalled.
    fn mark_used(&self, id: BackupId) {
        lock(&self.0).backups.entry(id).and_modify(|backup| backup.used_at = Instant::now());
    }
}

impl State {
    /// Changes the stage of the barrier. Fails if it has ended, because the queues may have changed since.
    fn hold(&mut self, shared: &Shared, id: BackupId, stage: Held) -> Result<(), BackupError> {
        if self.holder != Some(id) {
            return Err(Unavailable(format!(
                "node '{}' timed out waiting for the next step of the backup",
                shared.config.node.name
            )));
        }
        let had_held_requests = shared.barrier.holds(Held::Requests);
        shared.barrier.set(stage);
        self.holder.take_if(|_| matches!(stage, Held::Nothing));
        if had_held_requests {
            (1..=shared.queues.layout().groups)
                .for_each(|group| tell_group(&shared.queues, group, BarrierInput::Resume));
        }
        Ok(())
    }

    fn find(&mut self, config: &Config, id: BackupId) -> Result<&mut Backup, BackupError> {
        let node = &config.node.name;
        match self.backups.get_mut(&id) {
            Some(backup) if backup.has_lacked_room => Err(Failed(format!(
                "the disk of node '{node}' was filling up, and a running backup prevents the space of \
                 consumed messages from being freed: speed up the backup, or add disk space"
            ))),
            Some(backup) => Ok(backup),
            None => Err(Lost(format!(
                "node '{node}' no longer has this backup: the node has restarted, the backup has stalled \
                 for {} s, or more than {BACKUPS_MAX} backups were running at once",
                IDLE_TIMEOUT.as_secs()
            ))),
        }
    }

    fn end(&mut self, shared: &Shared, id: BackupId) {
        // Usually the barrier has ended long before.
        let _ = self.hold(shared, id, Held::Nothing);
        self.backups.remove(&id);
    }
}

fn tell_group(queues: &QueueMailboxes, group: GroupId, input: BarrierInput) {
    queues.tell_led_group(group, ShardInput::Barrier(Box::new(input)));
}

#[expect(clippy::disallowed_methods, reason = "one task for each backup")]
fn start(admin: &Arc<Admin>, id: BackupId) -> Result<(), BackupError> {
    let mut state = lock(&admin.backups.0);
    if state.holder.is_some_and(|holder| holder != id) {
        return Err(Unavailable("another backup is starting".to_owned()));
    }
    if state.backups.len() >= BACKUPS_MAX {
        let stalled =
            state.backups.iter().filter(|(_, it)| !it.is_claimed || it.used_at.elapsed() >= STALL_TIME);
        let oldest = stalled.min_by_key(|(_, backup)| backup.used_at).map(|(id, _)| *id);
        state
            .backups
            .remove(&oldest.ok_or_else(|| Unavailable(format!("{BACKUPS_MAX} other backups are running")))?);
    }
    state.holder = Some(id);
    let backup = Backup {
        queues: BTreeMap::new(),
        terms: Vec::new(),
        used_at: Instant::now(),
        is_claimed: false,
        has_lacked_room: false,
    };
    state.backups.insert(id, backup);
    task::spawn(watch(Arc::clone(admin), id));
    state.hold(&admin.shared, id, Held::Commits)
}

/// Ends the barrier and drops the images if their backup does not.
async fn watch(admin: Arc<Admin>, id: BackupId) {
    let (shared, started) = (&admin.shared, Instant::now());
    let room_bytes = || {
        let disk = shared.statistics.resources();
        disk.disk_free_bytes.saturating_sub(disk.disk_free_limit_bytes)
    };
    let first_room_bytes = room_bytes();
    let room_bytes_min =
        (first_room_bytes / ROOM_DIVISOR).min(first_room_bytes.saturating_sub(USED_BYTES_MIN));
    loop {
        sleep(CHECK_INTERVAL).await;
        let mut state = lock(&admin.backups.0);
        let is_late = state.holder == Some(id) && started.elapsed() >= BARRIER_TIMEOUT;
        let Some(backup) = state.backups.get_mut(&id) else { return };
        if is_late || backup.used_at.elapsed() >= IDLE_TIMEOUT || shared.shutdown.has_begun() {
            tracing::info!(backup = id, "aborting a backup that has timed out");
            return state.end(shared, id);
        }
        // A backup may be the way out of an alarm, but a stalled one would prolong it.
        let prolongs_alarm =
            shared.resources.alarms.has_disk_alarm() && backup.used_at.elapsed() >= STALL_TIME;
        if (prolongs_alarm || room_bytes() < room_bytes_min)
            && backup.queues.values().any(|queue| queue.keeps_disk_space())
        {
            tracing::warn!(
                backup = id,
                "aborting a backup to free disk space: speed up the backup, or add disk space"
            );
            (backup.queues, backup.has_lacked_room) = (BTreeMap::new(), true);
        }
    }
}

pub(super) async fn take_images(
    admin: &Admin,
    id: BackupId,
    selection: &BackupSelection,
) -> Result<Vec<ImageSummary>, BackupError> {
    admin.backups.mark_used(id);
    let shared = &admin.shared;
    let excluded = Arc::new(excluded_queues(&shared.current_topology, selection)?);
    // The simulation holds this task up here. Only a node that is later than the others shows whether they wait for it.
    sometimes!("a node is about to take the images for a backup");
    tokio::task::yield_now().await;
    lock(&admin.backups.0).hold(shared, id, Held::Requests)?;
    let mut pending = Vec::new();
    let mut request = |group: Option<GroupId>| {
        let (reply, image) = oneshot::channel();
        pending.push((group, image));
        BarrierInput::Image(ImageRequest { excluded: Arc::clone(&excluded), reply })
    };
    shared.queues.local().iter().for_each(|shard| shard.push(ShardInput::Barrier(Box::new(request(None)))));
    (1..=shared.queues.layout().groups)
        .for_each(|group| tell_group(&shared.queues, group, request(Some(group))));
    let (mut kept, mut terms, mut summaries) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (group, image) in pending {
        // A group drops the request unless this node leads it.
        let Ok(ShardImage { term, queues, chunks }) = image.await else { continue };
        terms.extend(group.zip(term));
        for (entry, mut image) in queues {
            let now_ms = shared.clock.now_ms();
            image.retained.retain(|message| message.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
            let queued: u64 = image.segments.iter().map(SegmentImage::count).sum();
            let (queue, messages) = (entry.id, queued + image.retained.len() as u64);
            summaries.push(ImageSummary {
                queue,
                messages,
                offsets: image.offsets,
                next_offset: image.next_offset,
                unfinished: image.unfinished,
            });
            if messages > 0 {
                kept.insert(
                    queue,
                    Arc::new(KeptQueue::new(entry, image.segments, image.retained, chunks.clone())),
                );
            }
        }
    }
    sometimes!("a node has taken the images for a backup");
    lock(&admin.backups.0)
        .backups
        .entry(id)
        .and_modify(|backup| (backup.queues, backup.terms) = (kept, terms));
    Ok(summaries)
}

fn excluded_queues(
    current_topology: &CurrentTopology,
    selection: &BackupSelection,
) -> Result<BTreeSet<QueueId>, BackupError> {
    let topology = current_topology.snapshot();
    let mut excluded: BTreeSet<_> = topology.all_queues().iter().map(|queue| queue.id).collect();
    for queue in &selection.entries(&topology).map_err(Failed)? {
        excluded.remove(&queue.id);
    }
    Ok(excluded)
}

/// A leader that was cut off has an image too, but its successor has executed further requests. Only a lease after the
/// images of all nodes shows that there was none.
pub(super) async fn release(admin: &Admin, id: BackupId) -> Result<Vec<Home>, BackupError> {
    admin.backups.mark_used(id);
    let (shared, deadline) = (&admin.shared, Instant::now() + CONFIRM_TIMEOUT);
    let terms = lock(&admin.backups.0).backups.get(&id).map(|backup| backup.terms.clone());
    let mut pending = Vec::new();
    for (group, term) in terms.into_iter().flatten() {
        let (reply, confirmed) = oneshot::channel();
        tell_group(&shared.queues, group, BarrierInput::Confirm(term, ReplyTo::Requester(reply)));
        pending.push((group, confirmed));
    }
    // The common moment has passed, so clients need not wait for the confirmations.
    lock(&admin.backups.0).hold(shared, id, Held::Nothing)?;
    let mut homes = vec![Home::Node(shared.queues.own_node())];
    for (group, confirmed) in pending {
        homes
            .extend(matches!(timeout_at(deadline, confirmed).await, Ok(Ok(_))).then_some(Home::Group(group)));
    }
    Ok(homes)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use warren_broker::ids::MailboxLayout;
    use warren_broker::topology::{Command, Topology};
    use warren_node::base::barrier::KeptChunks;
    use warren_node::base::clock::Clock;

    use super::*;

    const ID: BackupId = 7;

    #[derive(Debug)]
    struct ChunksOnDisk;

    impl KeptChunks for ChunksOnDisk {
        fn read(&self, _: QueueId, _: u64) -> oneshot::Receiver<Bytes> {
            oneshot::channel().1
        }
    }

    fn node() -> Arc<Admin> {
        let mut topology = Topology::new(MailboxLayout::single_node(1));
        topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
        topology.apply(Command::declare_queue("/", "q", true)).unwrap();
        Admin::of_single_node(&Arc::new(Shared::single_node(
            Config::load(None).unwrap(),
            Clock::start(),
            topology,
            1,
        )))
    }

    #[tokio::test(start_paused = true)]
    async fn the_barrier_ends_by_itself_if_its_backup_dies() {
        let (admin, started) = (node(), Instant::now());
        control(&admin, ID, BackupCommand::HoldCommits).unwrap();
        control(&admin, ID, BackupCommand::HoldTransfers).unwrap();
        tokio::time::timeout(2 * BARRIER_TIMEOUT, admin.shared.barrier.pass(Held::Commits)).await.unwrap();
        assert!(started.elapsed() >= BARRIER_TIMEOUT);
        assert!(control(&admin, ID, BackupCommand::HoldTransfers).is_err(), "queues may have changed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_fails_before_its_images_fill_the_disk() {
        let admin = node();
        admin.shared.statistics.update_resources(|disk| disk.disk_free_bytes = 1000 << 20);
        control(&admin, ID, BackupCommand::HoldCommits).unwrap();
        let entry = admin.shared.topology().queue("/", "q").cloned().unwrap();
        let image =
            (entry.id, Arc::new(KeptQueue::new(entry, Vec::new(), Vec::new(), Some(Arc::new(ChunksOnDisk)))));
        lock(&admin.backups.0).backups.get_mut(&ID).unwrap().queues.extend([image]);
        for (free_mib, continues) in [(1000, true), (300, true), (200, false)] {
            admin.shared.statistics.update_resources(|disk| disk.disk_free_bytes = free_mib << 20);
            sleep(2 * CHECK_INTERVAL).await;
            let mut state = lock(&admin.backups.0);
            assert_eq!(state.backups[&ID].queues.is_empty(), !continues);
            assert_eq!(state.find(&admin.shared.config, ID).is_ok(), continues);
        }
    }
}
