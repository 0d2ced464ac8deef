//! One budget for everything that may be stored although an alarm blocks publishers.
//!
//! Each exception to an alarm is small: the last messages of a client that leaves, the commit of an open transaction,
//! an event. But an application that connects for each message leaves a thousand times per second, and would fill the
//! disk or the memory that the alarm protects. So all exceptions of a node take from `limits.alarm_budget_bytes`, which
//! is full again only when the last alarm has ended. They also need room in the [disk budget](super::disk_budget),
//! because a disk may have less space left than that.
//!
//! | Exception | Without budget |
//! |---|---|
//! | publishes of a client that has sent `connection.close`; commits with publishes | the connection waits |
//! | publishes that a client with flow control has sent before it was stopped | the connection waits |
//! | publishes of a client that has closed its socket | they are dropped and counted |
//! | resolutions of half messages whose queue is overloaded | the connection waits |
//! | events, log lines, trace entries and firehose copies | they are dropped |
//! | deliveries to a stalled shovel, during a memory alarm | the shovel does not read its source |
//!
//! The last two come from the node itself and get only the first half, so that they leave room for clients.
//!
//! Dead letters, delayed messages and other transfers take nothing, because they may be the only way to work off a
//! backlog of any size. The disk budget limits their sum, and `memory.messages_bytes` their memory. That includes the
//! messages that an expired or deleted queue leaves behind as undeliverable.
//!
//! Declarations and the names of stream consumers take nothing either, because consumers and operators need them to end
//! an alarm. `memory.vhost_bytes` limits their memory, and [`Shared::admit_to_disk`] their disk space.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use warren_broker::topology::Command;
use warren_protocol::error::AmqpError;

use super::resource_alarm::Resource;
use super::{Resources, disk_budget};
use crate::base::shared::Shared;

/// The bytes that have passed the alarms since the first of them began.
#[derive(Debug)]
pub(crate) struct AlarmBudget {
    bytes_max: u64,
    spent_bytes: AtomicU64,
    has_warned: AtomicBool,
}

impl AlarmBudget {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { bytes_max, spent_bytes: AtomicU64::new(0), has_warned: AtomicBool::new(false) }
    }

    pub(crate) fn is_used_up(&self) -> bool {
        self.spent_bytes.load(Ordering::Relaxed) >= self.bytes_max
    }

    /// Counts memory that is in use already, even if it exceeds the budget.
    pub(crate) fn spend(&self, bytes: u64) {
        self.spent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Spends the bytes unless the total would exceed `total_max`.
    fn take(&self, bytes: u64, total_max: u64) -> bool {
        let add = |spent: u64| spent.checked_add(bytes).filter(|total| *total <= total_max);
        self.spent_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }

    pub(super) fn refill(&self) {
        self.spent_bytes.store(0, Ordering::Relaxed);
        self.has_warned.store(false, Ordering::Relaxed);
    }
}

impl Resources {
    /// Returns whether this many bytes of a client may be stored now. During an alarm, they are taken from the budget.
    pub(crate) fn pass_alarm(&self, bytes: u64) -> bool {
        self.pass_alarm_within(bytes, self.alarm_budget.bytes_max)
    }

    /// Like [`Self::pass_alarm`], for bytes that the node itself creates or fetches.
    pub(crate) fn pass_alarm_for_node(&self, bytes: usize) -> bool {
        self.pass_alarm_within(bytes as u64, self.alarm_budget.bytes_max / 2)
    }

    fn pass_alarm_within(&self, bytes: u64, total_max: u64) -> bool {
        let (alarms, budget) = (&self.alarms, &self.alarm_budget);
        if bytes == 0 || !alarms.any_active() {
            return true;
        }
        let passes = self.disk_budget.has_room_for(bytes) && budget.take(bytes, total_max);
        if !passes && alarms.is_lasting() && !budget.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                reason = alarms.reason(),
                budget_bytes = budget.bytes_max,
                "writes that are allowed during an alarm have used up limits.alarm_budget_bytes or the free \
                 disk space: commits and closing connections may be blocked, and events, traces and messages \
                 from disconnected clients may be dropped; free memory or disk space to clear the alarm"
            );
        }
        passes
    }
}

impl Shared {
    /// Checks that the node can store what a command adds.
    ///
    /// # Errors
    /// A temporary one if it cannot.
    pub fn admit_declaration(&self, command: &Command) -> Result<(), AmqpError> {
        let Some(bytes) = self.topology().added_bytes(command) else { return Ok(()) };
        self.admit_to_disk(bytes, "a new queue, exchange or binding")
    }

    /// Checks the disk of this node for something that no alarm stops. That may use half of the margin which messages
    /// leave free, so that the rest remains for acknowledgements.
    ///
    /// # Errors
    /// A temporary one that names `what`.
    pub(crate) fn admit_to_disk(&self, bytes: usize, what: &str) -> Result<(), AmqpError> {
        if !self.resources.alarms.is_active(Resource::Disk) {
            return Ok(());
        }
        let kept_bytes = disk_budget::margin_bytes(self.live_config.load().disk.free_bytes_min) / 2;
        if self.resources.disk_budget.admit(2 * bytes as u64, kept_bytes) {
            return Ok(());
        }
        Err(AmqpError::temporary(format!("the disk has no room for {what}: free disk space, and try again")))
    }
}

#[cfg(test)]
mod tests {
    use warren_broker::ids::MailboxLayout;
    use warren_broker::topology::Topology;
    use warren_config::Config;

    use super::*;
    use crate::base::clock::Clock;
    use crate::base::resources::resource_alarm::Resource;

    fn node() -> Shared {
        let mut config = Config::load(None).unwrap();
        config.limits.alarm_budget_bytes = 1000;
        Shared::single_node(config, Clock::start(), Topology::new(MailboxLayout::single_node(1)), 1)
    }

    #[test]
    fn all_alarms_share_one_budget_until_the_last_has_ended() {
        let shared = node();
        assert!(shared.resources.pass_alarm(5000), "there is no alarm");
        shared.set_alarm(Resource::Memory, true);
        assert_eq!(
            [600, 600, 400, 1, 0].map(|bytes| shared.resources.pass_alarm(bytes)),
            [true, false, true, false, true]
        );
        shared.set_alarm(Resource::Disk, true);
        shared.set_alarm(Resource::Memory, false);
        assert!(shared.resources.alarm_budget.is_used_up());
        shared.set_alarm(Resource::Disk, false);
        shared.set_alarm(Resource::Disk, true);
        assert!(shared.resources.pass_alarm(1000));
    }

    #[test]
    fn the_node_leaves_half_of_the_budget_to_clients() {
        let shared = node();
        shared.set_alarm(Resource::Disk, true);
        assert_eq!([500, 1].map(|bytes| shared.resources.pass_alarm_for_node(bytes)), [true, false]);
        assert!(shared.resources.pass_alarm(500));
    }

    #[test]
    fn nothing_passes_without_room_on_the_disk() {
        let shared = node();
        shared.set_alarm(Resource::Disk, true);
        shared.resources.disk_budget.set_own_room(200, 200);
        assert_eq!([101, 100].map(|bytes| shared.resources.pass_alarm(bytes)), [false, true]);
    }
}
