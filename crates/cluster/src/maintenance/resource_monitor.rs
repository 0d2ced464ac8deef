//! Monitors memory and disk, and raises the alarms that block publishers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use warren_broker::ids::NODES_MAX;
use warren_node::base::inputs::ClientInput;
use warren_node::base::resources::disk_budget::{Returns, margin_bytes};
use warren_node::base::resources::large_message_budget::{ExcessUsage, LargeMessageBudget};
use warren_node::base::resources::machine;
use warren_node::base::resources::resource_alarm::{NodeSpace, Resource, is_over, is_under};
use warren_node::base::shared::Shared;
use warren_platform::task;
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;

use crate::handle::Cluster;
use crate::maintenance::disk_reserve;
use crate::peer::PeerMessage;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const CHECKS_PER_SECOND: u32 = 5;
/// Without a memory alarm, freed memory is returned to the system after this number of checks.
const CHECKS_PER_TRIM: u32 = 8;

/// Checks memory and disk until the node ends.
pub async fn run(shared: Arc<Shared>, cluster: Option<Arc<Cluster>>) {
    let mut monitor = ResourceMonitor {
        memory_limit_bytes: 0,
        shared,
        cluster,
        has_warned: false,
        has_reserve_failed: false,
        returns: Returns::default(),
        reported: NodeSpace::default(),
        checks_until_report: 0,
        checks_until_trim: CHECKS_PER_TRIM,
    };
    loop {
        monitor.update_memory_limit();
        monitor.trim_allocator();
        monitor.check_memory();
        let spare_bytes = monitor.check_disk();
        monitor.shared.resources.checked.raise();
        if let Some(spare_bytes) = spare_bytes {
            monitor.maintain_reserve(spare_bytes).await;
        }
        tokio::time::sleep(monitor.shared.clock.until_next(CHECK_INTERVAL)).await;
    }
}

struct ResourceMonitor {
    shared: Arc<Shared>,
    cluster: Option<Arc<Cluster>>,
    memory_limit_bytes: u64,
    /// Warn only once if a value cannot be measured.
    has_warned: bool,
    has_reserve_failed: bool,
    returns: Returns,
    /// The last report to the other nodes, and the number of checks until it is repeated.
    reported: NodeSpace,
    checks_until_report: u32,
    checks_until_trim: u32,
}

impl ResourceMonitor {
    /// Applies the configured limit, which may change at runtime.
    fn update_memory_limit(&mut self) {
        let limit_bytes = self.shared.resources.memory_limit_bytes(&self.shared.live_config.load());
        if limit_bytes != self.memory_limit_bytes {
            let machine_bytes = self.shared.resources.machine_bytes();
            tracing::info!(
                limit_bytes,
                machine_bytes,
                "memory limit set: the memory alarm is raised at limit_bytes"
            );
            self.memory_limit_bytes = limit_bytes;
        }
    }

    fn check_memory(&mut self) {
        // Read first: otherwise memory that is released in between would count as used by others.
        let incomplete_bytes = self.shared.resources.large_message_budget.bytes() as u64;
        let Some(used_bytes) = self.value_or_warn("memory", machine::resident_bytes()) else { return };
        let (limit_bytes, was_on) =
            (self.memory_limit_bytes, self.shared.resources.alarms.is_active(Resource::Memory));
        self.shared.statistics.update_resources(|usage| {
            (usage.memory_bytes, usage.memory_limit_bytes) = (used_bytes, limit_bytes);
        });
        // Incomplete messages and open transactions do not count. Otherwise one client could block all publishers.
        let other_bytes = used_bytes.saturating_sub(incomplete_bytes);
        self.limit_incomplete_messages(limit_bytes.saturating_sub(other_bytes));
        self.limit_output(was_on);
        match (was_on, is_over(was_on, other_bytes, limit_bytes)) {
            (false, true) => tracing::warn!(
                used_bytes,
                incomplete_bytes,
                limit_bytes,
                "memory alarm: publishers are blocked; consume messages, or raise memory.limit_bytes"
            ),
            (true, false) => tracing::warn!(used_bytes, limit_bytes, "memory alarm cleared"),
            _ => return,
        }
        self.shared.set_alarm(Resource::Memory, !was_on);
    }

    /// Limits incomplete messages and open transactions to half of the memory that nothing else uses. A commit copies
    /// large transactions, and the allocator returns freed memory only after a second. An eighth of the limit is
    /// always allowed, so that large messages can be received while queues use all memory.
    fn limit_incomplete_messages(&self, free_bytes: u64) {
        let bytes_max = (free_bytes / 2).max(self.memory_limit_bytes / 8);
        let budget = &self.shared.resources.large_message_budget;
        self.enforce_limit(budget, bytes_max, "incomplete messages and open transactions");
    }

    /// During a memory alarm, limits the deliveries that wait for slow readers to a quarter of the memory limit. Otherwise a
    /// dozen consumers that each read a large message slowly would block all publishers for as long as they like. One message
    /// always fits, because consumers are the way out of an alarm.
    fn limit_output(&self, has_alarm: bool) {
        let one_message_bytes = self.shared.config.limits.message_bytes_max.saturating_add(1 << 20);
        let bytes_max = if has_alarm { one_message_bytes.max(self.memory_limit_bytes / 4) } else { u64::MAX };
        self.enforce_limit(&self.shared.resources.output_budget, bytes_max, "unread deliveries");
    }

    fn enforce_limit(&self, budget: &LargeMessageBudget, bytes_max: u64, what: &str) {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        for ExcessUsage { link, user, bytes } in
            budget.enforce_limit(bytes_max, self.shared.clock.steady_ms())
        {
            tracing::warn!(
                connection = link.id,
                %user,
                bytes,
                bytes_max,
                "low on memory for {what}: closing a connection of the user who holds the most"
            );
            let text = format!("low on memory, and this connection uses {bytes} bytes for {what}");
            let error = AmqpError::connection(ReplyCode::ResourceError, text);
            link.mailbox.push(ClientInput::Close(Box::new(error)));
        }
    }

    /// Makes the allocator return freed memory to the system. Otherwise it only does so while the process
    /// allocates, which may not happen while it is idle or publishers are blocked. Returning gigabytes takes long, so
    /// it happens on a thread of its own.
    fn trim_allocator(&mut self) {
        self.checks_until_trim -= 1;
        if self.checks_until_trim == 0 || self.shared.resources.alarms.is_active(Resource::Memory) {
            self.checks_until_trim = CHECKS_PER_TRIM;
            let trim = || {
                // mimalloc ignores the call on a thread that has never allocated.
                drop(std::hint::black_box(Box::new(0_u8)));
                mimalloc::collect(true);
            };
            // If the system has no thread left, the next check tries again.
            let _ = warren_platform::thread::Builder::new().name("trim-memory".to_owned()).spawn(trim);
        }
    }

    /// Updates the disk alarm and the disk budget. Returns the free space above the alarm, if there is a limit.
    fn check_disk(&mut self) -> Option<u64> {
        let shared = Arc::clone(&self.shared);
        let free_bytes = self.value_or_warn("disk", machine::free_bytes(&shared.config.node.data_dir))?;
        let free_bytes_min = shared.live_config.load().disk.free_bytes_min;
        shared.statistics.update_resources(|usage| {
            (usage.disk_free_bytes, usage.disk_free_limit_bytes) = (free_bytes, free_bytes_min);
        });
        let storage = shared.statistics.storage_stats();
        let checkpoint_bytes =
            disk_reserve::checkpoint_bytes(&shared.resources.message_budget, storage.log_bytes);
        let unclaimed_bytes = free_bytes.saturating_sub(checkpoint_bytes);
        let room_bytes = match free_bytes_min {
            0 => u64::MAX,
            _ => unclaimed_bytes.saturating_sub(margin_bytes(free_bytes_min)),
        };
        let (budget, was_on) =
            (&shared.resources.disk_budget, shared.resources.alarms.is_active(Resource::Disk));
        let has_alarm = is_under(was_on, unclaimed_bytes, free_bytes_min);
        match (was_on, has_alarm) {
            (false, true) => tracing::warn!(
                free_bytes,
                checkpoint_bytes,
                free_bytes_min,
                "disk alarm: publishers are blocked; free space on the disk of node.data_dir, \
                 consume messages, or lower disk.free_bytes_min"
            ),
            (true, false) => tracing::warn!(free_bytes, free_bytes_min, "disk alarm cleared"),
            _ => {}
        }
        if has_alarm != was_on {
            self.shared.set_alarm(Resource::Disk, has_alarm);
        }
        budget.set_own_room(room_bytes, unclaimed_bytes);
        let are_behind = !shared.queues.all().iter().all(|shard| shard.has_capacity());
        self.returns.check(budget, storage.log_written_bytes, are_behind);
        if shared.resources.alarms.set(Resource::DiskBudget, budget.is_low()) {
            shared.unblock_publishers();
        }
        let has_memory_alarm = shared.resources.alarms.is_active(Resource::Memory);
        self.report_space(NodeSpace { has_disk_alarm: has_alarm, has_memory_alarm, room_bytes });
        unclaimed_bytes.checked_sub(free_bytes_min).filter(|_| free_bytes_min > 0)
    }

    /// A file system that cannot allocate space is not asked again. During a conversion, the reserve would take the space
    /// that the copies need.
    async fn maintain_reserve(&mut self, spare_bytes: u64) {
        if self.has_reserve_failed
            || self.shared.conversion.is_pending()
            || !disk_reserve::is_due(spare_bytes)
        {
            return;
        }
        let shared = Arc::clone(&self.shared);
        let log_bytes = shared.statistics.storage_stats().log_bytes;
        let maintain = move || disk_reserve::maintain(&shared.config, spare_bytes, log_bytes);
        if let Ok(Err(error)) = task::spawn_blocking(maintain).await {
            self.has_reserve_failed = error.kind() != io::ErrorKind::StorageFull;
            tracing::warn!(
                %error,
                "cannot create the file RESERVE: the node may fail to start if the disk is full"
            );
        }
    }

    /// Returns the value, or warns. The alarm does not change without a value.
    fn value_or_warn(&mut self, what: &str, measured: io::Result<u64>) -> Option<u64> {
        let warn = |error| {
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(%error, "cannot measure {what}: its alarm does not work");
            }
        };
        measured.map_err(warn).ok()
    }

    /// Reports to the other nodes, because their publishers fill this node, too: at once if much has changed, and each
    /// second for nodes that have just started.
    fn report_space(&mut self, space: NodeSpace) {
        self.checks_until_report = self.checks_until_report.saturating_sub(1);
        // During an alarm, a node that has just started must learn at once that its dead letters have to wait.
        let is_similar = !space.has_disk_alarm
            && !self.reported.has_disk_alarm
            && space.has_memory_alarm == self.reported.has_memory_alarm
            && space.room_bytes.abs_diff(self.reported.room_bytes) <= space.room_bytes / 16;
        if is_similar && self.checks_until_report > 0 {
            return;
        }
        (self.reported, self.checks_until_report) = (space, CHECKS_PER_SECOND);
        if let Some(cluster) = &self.cluster {
            for node in (1..NODES_MAX)
                .filter(|node| *node != self.shared.queues.own_node() && cluster.peers.is_up(*node))
            {
                cluster.peers.send(node, PeerMessage::NodeSpace(space));
            }
        }
    }
}
