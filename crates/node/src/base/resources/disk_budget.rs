//! Counts what accepted messages will write to disk, before it is written.
//!
//! The disk alarm alone comes too late: one message for a thousand queues is accepted in a millisecond, and fills the
//! disks of all nodes before the next measurement. So each node has a budget, its share of the room on the fullest disk
//! of the cluster. Every batch for a queue spends from it, and the monitor returns the amount when the batch must have
//! reached the disks and is part of their measurements.
//!
//! - When half of the budget is spent, publishers are blocked for a moment.
//! - The other half is for work that has begun. A publish or a commit that needs more than is left waits.
//!   Dead letters, delayed messages and jobs wait in their sources; no alarm stops them, because they may
//!   be the only way of a backlog to its consumers.
//!
//! Replication writes messages that were accepted long ago, when a member catches up or gets a new replica. No sender
//! has counted those, so the receiver compares them with its own disk: see [`DiskBudget::admit`].
//!
//! The tests in `cluster::disks` show the failures that this prevents.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use warren_broker::ids::{NodeId, TargetQueue};
use warren_platform::sync::lock;
use warren_protocol::error::AmqpError;
use warren_storage::shared_buffers::{SHARED_CHUNK_BYTES, SHARING_QUEUES_MIN, sharing_queues};

use super::Resources;
use super::resource_alarm::Resource;
use crate::base::queue_mailboxes::QueueMailboxes;

/// A message is written to the log, and to the cold store before the log is released.
const WRITES_PER_COPY: u64 = 2;
/// See [`margin_bytes`].
const MARGIN_BYTES_MAX: u64 = 128 << 20;
/// A client's work that needs less than this never waits for this budget. The alarms limit it, and their margin is far larger.
const CHECKED_BYTES_MIN: u64 = 1 << 20;
/// Number of the monitor's checks after which an idle disk of any node has been measured with a batch.
const CHECKS_UNTIL_MEASURED: usize = 3;
/// While queues are behind, at least this fraction of the old spending is returned at each check. Otherwise a group
/// without a majority would keep the budget for good.
const RETURNED_FRACTION_MIN: u64 = 64;

/// The disk space that this node's publishers may use up before the next measurements.
#[derive(Debug)]
pub struct DiskBudget {
    budget_bytes: AtomicU64,
    /// Totals since the start of the node.
    spent_bytes: AtomicU64,
    returned_bytes: AtomicU64,
    /// The room on the disks of the other nodes, as they have last reported it.
    rooms: Mutex<BTreeMap<NodeId, u64>>,
    /// The free space on the own disk that no checkpoint needs, minus what was admitted since its measurement.
    unclaimed_bytes: AtomicU64,
}

impl Default for DiskBudget {
    /// Has no limit until the first measurement.
    fn default() -> Self {
        Self {
            budget_bytes: u64::MAX.into(),
            spent_bytes: 0.into(),
            returned_bytes: 0.into(),
            rooms: Mutex::default(),
            unclaimed_bytes: u64::MAX.into(),
        }
    }
}

impl DiskBudget {
    /// Notes the room on another node's disk, or forgets it when the link to the node ends.
    pub(crate) fn set_room_of(&self, node: NodeId, room_bytes: Option<u64>) {
        let mut rooms = lock(&self.rooms);
        match room_bytes {
            Some(bytes) => rooms.insert(node, bytes),
            None => rooms.remove(&node),
        };
    }

    /// Takes a measurement of the own disk. All nodes spend at the same time, so they share the smallest room.
    pub fn set_own_room(&self, room_bytes: u64, unclaimed_bytes: u64) {
        let rooms = lock(&self.rooms);
        let smallest = rooms.values().copied().fold(room_bytes, u64::min);
        self.budget_bytes.store(smallest / (rooms.len() as u64 + 1), Ordering::Relaxed);
        self.unclaimed_bytes.store(unclaimed_bytes, Ordering::Relaxed);
    }

    /// Whether the own disk has room for what a checkpoint writes before it releases the log.
    pub fn fits_checkpoint(&self) -> bool {
        self.unclaimed_bytes.load(Ordering::Relaxed) > 0
    }

    /// Whether the own disk can take these bytes from another node and still have more than `kept_bytes`. If so, they
    /// count until the next measurement.
    pub fn admit(&self, bytes: u64, kept_bytes: u64) -> bool {
        let take = |unclaimed: u64| unclaimed.checked_sub(bytes).filter(|left| *left > kept_bytes);
        self.unclaimed_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    fn unwritten_bytes(&self) -> u64 {
        self.spent_bytes.load(Ordering::Relaxed).saturating_sub(self.returned_bytes.load(Ordering::Relaxed))
    }

    fn left_bytes(&self) -> u64 {
        self.budget_bytes.load(Ordering::Relaxed).saturating_sub(self.unwritten_bytes())
    }

    /// Whether publishers must wait until the work that was accepted has been written.
    pub fn is_low(&self) -> bool {
        self.unwritten_bytes() > CHECKED_BYTES_MIN.max(self.budget_bytes.load(Ordering::Relaxed) / 2)
    }

    /// Whether the disks have room for this many bytes of copies now.
    pub fn has_room_for(&self, copied_bytes: u64) -> bool {
        copied_bytes.saturating_mul(WRITES_PER_COPY) <= self.left_bytes()
    }

    /// Like [`Self::has_room_for`], for work that the alarms stop too.
    pub fn allows(&self, copied_bytes: u64) -> bool {
        copied_bytes.saturating_mul(WRITES_PER_COPY) < CHECKED_BYTES_MIN || self.has_room_for(copied_bytes)
    }

    /// Checks the copies of a client's message or transaction, which `what` names.
    ///
    /// # Errors
    /// A temporary one.
    #[inline(always)]
    pub(crate) fn check(&self, copied_bytes: u64, what: impl FnOnce() -> String) -> Result<(), AmqpError> {
        if self.allows(copied_bytes) {
            return Ok(());
        }
        let text = format!(
            "{} needs {} bytes of disk space, but only {} can be used now: try again later, or free disk space",
            what(),
            copied_bytes.saturating_mul(WRITES_PER_COPY),
            self.left_bytes()
        );
        Err(AmqpError::temporary(text))
    }
}

/// Returns the free space that only acknowledgements, the next log segment and compactions may use. Work that has begun
/// may use the rest of `disk.free_bytes_min`.
pub fn margin_bytes(free_bytes_min: u64) -> u64 {
    (free_bytes_min / 2).min(MARGIN_BYTES_MAX)
}

/// Returns the size of all copies of a message on one disk. Queues of this node share large messages. Those of groups
/// do not, because each group has its own entries.
#[inline]
pub(crate) fn copied_bytes(queues: &QueueMailboxes, targets: &[TargetQueue], bytes: usize) -> u64 {
    let mut copies = targets.len();
    if bytes >= SHARED_CHUNK_BYTES {
        let local = targets.iter().filter(|target| queues.is_local(**target)).count();
        copies -= local.saturating_sub(SHARING_QUEUES_MIN as usize);
    }
    (copies as u64).saturating_mul(bytes as u64)
}

/// Returns one queue's part of [`copied_bytes`], for records that are sent to it.
#[inline]
pub(crate) fn batch_bytes(queues: &QueueMailboxes, target: TargetQueue, records: &Bytes) -> u64 {
    let bytes = records.len() as u64;
    if records.len() < SHARED_CHUNK_BYTES || !queues.is_local(target) {
        return bytes;
    }
    bytes * u64::from(SHARING_QUEUES_MIN) / u64::from(sharing_queues(records).max(SHARING_QUEUES_MIN))
}

impl Resources {
    /// Counts accepted copies against the disk budget, and blocks publishers if that is low.
    #[inline]
    pub(crate) fn spend(&self, copied_bytes: u64) {
        let budget = &self.disk_budget;
        budget.spent_bytes.fetch_add(copied_bytes.saturating_mul(WRITES_PER_COPY), Ordering::Relaxed);
        if budget.is_low() {
            self.alarms.set(Resource::DiskBudget, true);
        }
    }
}

/// Decides at each check of the monitor how much of the spending has reached the disks.
#[derive(Debug, Default)]
pub struct Returns {
    /// The total spending at the last checks, oldest first.
    totals: VecDeque<u64>,
    logged_bytes: u64,
}

impl Returns {
    /// `logged_bytes` is the total that the node's log has written. If queues `are_behind`, their batches may wait much
    /// longer than a few checks, so only as much is returned as the log has written.
    pub fn check(&mut self, budget: &DiskBudget, logged_bytes: u64, are_behind: bool) {
        let newly_logged =
            logged_bytes.saturating_sub(std::mem::replace(&mut self.logged_bytes, logged_bytes));
        self.totals.push_back(budget.spent_bytes.load(Ordering::Relaxed));
        if self.totals.len() <= CHECKS_UNTIL_MEASURED {
            return;
        }
        let old_total = self.totals.pop_front().unwrap_or(0);
        let mut bytes = old_total.saturating_sub(budget.returned_bytes.load(Ordering::Relaxed));
        if are_behind {
            bytes = bytes.min((newly_logged * WRITES_PER_COPY).max(bytes / RETURNED_FRACTION_MIN));
        }
        budget.returned_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn nodes_share_the_room_of_the_fullest_disk() {
        let budget = DiskBudget::default();
        budget.set_room_of(2, Some(900 * MIB));
        budget.set_room_of(3, Some(60 * MIB));
        budget.set_own_room(600 * MIB, 600 * MIB);
        assert!(budget.allows(10 * MIB) && !budget.allows(11 * MIB));
        budget.set_room_of(3, None);
        budget.set_own_room(600 * MIB, 600 * MIB);
        assert_eq!(budget.left_bytes(), 300 * MIB);
        budget.set_own_room(0, 0);
        assert!(budget.allows(1000), "small messages are left to the alarm");
        assert!(!budget.has_room_for(1000), "no alarm stops dead letters");
    }

    #[test]
    fn admitted_bytes_count_until_the_next_measurement() {
        let budget = DiskBudget::default();
        budget.set_own_room(0, 100);
        assert_eq!([50, 30, 20, 29].map(|bytes| budget.admit(bytes, 20)), [true, false, true, false]);
        budget.set_own_room(0, 100);
        assert!(budget.admit(79, 20));
    }

    #[test]
    fn spending_returns_when_it_has_been_measured() {
        let (budget, mut returns) = (DiskBudget::default(), Returns::default());
        budget.set_own_room(100 * MIB, 600 * MIB);
        budget.spent_bytes.store(64 * MIB, Ordering::Relaxed);
        for _ in 0..CHECKS_UNTIL_MEASURED {
            returns.check(&budget, 0, false);
            assert!(budget.is_low() && !budget.allows(19 * MIB));
        }
        returns.check(&budget, 0, true);
        assert_eq!(budget.unwritten_bytes(), 63 * MIB);
        returns.check(&budget, 10 * MIB, true);
        assert_eq!((budget.unwritten_bytes(), budget.is_low()), (43 * MIB, false));
        returns.check(&budget, 10 * MIB, false);
        assert_eq!(budget.unwritten_bytes(), 0);
    }
}
