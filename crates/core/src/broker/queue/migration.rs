//! Migration: a queue that replaces another one and receives its messages among the dead letters.
//!
//! The migrated messages use separate lanes, which precede those for newly published messages of the same
//! priority. So they are delivered first, whenever they arrive. Until the migration is complete, only
//! migrated messages are delivered.
//!
//! Queues that drop duplicates check each publish once, against the IDs and sequence numbers of all earlier ones:
//!
//! 1. The successor stores publishes unchecked, and keeps their headers in its tables.
//! 2. The predecessor is sealed: it rejects publishes from now on, so its IDs and producers are final.
//! 3. The successor receives them, checks the stored publishes, and removes the duplicates among them.
//! 4. The messages follow. The successor recognises those that are sent again after a crash.

use serde::{Deserialize, Serialize};

use super::lanes::{base_of, count_bits};
use super::producers::Producer;
use super::recent::Recent;
use super::{DeliveryEntry, Options};
use crate::broker::batch::{Message, Role};
use crate::broker::codec;

/// Each priority needs two lanes. Above this maximum priority, the lanes are halved for that.
pub(super) const MIGRATED_PRIORITY_MAX: u8 = u8::MAX / 2;
/// Publishes are rejected while the headers of unchecked ones take more than this. Their IDs become one Raft
/// entry, which must fit into a message to the other members.
pub(super) const UNCHECKED_BYTES_MAX: usize = if crate::HAS_SMALL_LIMITS { 64 << 10 } else { 16 << 20 };
/// Several times the number of messages whose transfer a crash can repeat.
pub(super) const ARRIVED_MAX: usize = 32 * 1024;
const VERSION: u8 = 1;

/// Progress of a migration from another queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MigrationState {
    /// The queue does not replace another one.
    #[default]
    None,
    /// Messages that arrive as dead letters come from the predecessor.
    InProgress,
    /// All messages of the predecessor have arrived.
    Complete,
}

/// The header of a record with [`Role::Migrated`]. New variants must be added at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum MigratedItem {
    /// The body is the record of the message that had this number in the predecessor.
    Message {
        seq: u64,
        requeues: u16,
    },
    /// An ID with its expiry in Unix milliseconds. Without one, it lasts while its message is queued.
    Id(Vec<u8>, Option<u64>),
    Producer(Vec<u8>, Producer),
    /// All IDs and producers have been sent.
    EndOfIds,
}

impl MigratedItem {
    /// Returns the record for this item. `header` is a reused buffer.
    pub(super) fn to_message<'a>(&self, header: &'a mut Vec<u8>, body: &'a [u8]) -> Message<'a> {
        header.clear();
        codec::append(header, VERSION, self);
        Message { header, body, persistent: true, role: Role::Migrated, ..Message::default() }
    }

    pub(super) fn read(header: &[u8]) -> Option<Self> {
        codec::decode(VERSION, header).ok()
    }
}

/// Returns the form in which a delivered record travels to the successor. `header` is a reused buffer.
pub fn wrap_migrated<'a>(entry: &DeliveryEntry, record: &'a [u8], header: &'a mut Vec<u8>) -> Message<'a> {
    MigratedItem::Message { seq: entry.seq, requeues: entry.requeues }.to_message(header, record)
}

/// Durable state for the migration of a queue that drops duplicates.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct MigrationTables {
    /// The predecessor rejects publishes.
    pub(super) is_sealed: bool,
    /// The successor has all IDs and producers of the predecessor.
    pub(super) has_ids: bool,
    /// Records of the publishes before that. They have only a header and an arrival time, and the message number as
    /// due time. A record without a number stands for a purge.
    pub(super) unchecked: Vec<u8>,
    /// The numbers that the latest migrated messages had in the predecessor.
    pub(super) arrived: Recent<u64, ()>,
}

impl Options {
    pub(super) fn has_halved_lanes(&self) -> bool {
        self.migration != MigrationState::None
            && self.priorities.is_some_and(|priorities| priorities.of(Some(u8::MAX)) > MIGRATED_PRIORITY_MAX)
    }

    /// Returns the lowest message number of the lane for this priority.
    pub(super) fn lane_base(&self, priority: u8, is_migrated: bool) -> u64 {
        if self.migration == MigrationState::None {
            return base_of(priority);
        }
        let is_halved = self.has_halved_lanes();
        let highest = if is_halved { u8::MAX } else { MIGRATED_PRIORITY_MAX };
        (u64::from(highest.saturating_sub(priority)) * 2 + u64::from(!is_migrated)) << count_bits(is_halved)
    }

    pub(super) fn is_migrated_lane(&self, base: u64) -> bool {
        (base >> count_bits(self.has_halved_lanes())).is_multiple_of(2)
    }
}

#[test]
fn the_format_is_unchanged() {
    let mut producer = Producer::default();
    [3, 7].into_iter().for_each(|number| producer.record(number, number + 2, 11));
    let items = vec![
        MigratedItem::Message { seq: 1, requeues: 2 },
        MigratedItem::Id(b"queued".to_vec(), None),
        MigratedItem::Id(b"expiring".to_vec(), Some(5)),
        MigratedItem::Producer(b"p".to_vec(), producer),
        MigratedItem::EndOfIds,
    ];
    let encode = |item: &MigratedItem| item.to_message(&mut Vec::new(), &[]).header.to_vec();
    crate::golden::check("migrated-item", proptest::sample::select(items), encode, MigratedItem::read);
}
