//! Storage outside a queue that counts against it, and the storage of the queue that counts against its vhost.
//!
//! The caller keeps the quotas, because they concern many queues. It passes a [`QuotaStatus`] to the queue before new
//! messages, and the gate in `admission` applies it.

use serde::{Deserialize, Serialize};

use crate::queue::core::Core;
use crate::queue::incoming::duplicates;

/// Dead letters whose bodies are measured to estimate the size of all that are in flight.
const SAMPLED_DEAD_LETTERS: usize = 64;
/// Charge for a producer or a stored offset: the longest name, and its numbers.
const NAME_BYTES: u64 = 320;

/// A number of messages, and the size of their bodies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub messages: u64,
    pub bytes: u64,
}

impl Usage {
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// Applies a function to the two numbers of messages, and to the two sizes.
    #[must_use]
    pub fn combine(self, other: Self, both: fn(u64, u64) -> u64) -> Self {
        Self { messages: both(self.messages, other.messages), bytes: both(self.bytes, other.bytes) }
    }

    /// Whether there are messages, and they use up one of these limits.
    #[must_use]
    pub fn reaches(self, max_length: Option<u64>, max_length_bytes: Option<u64>) -> bool {
        self.messages > 0
            && (max_length.is_some_and(|max| self.messages >= max)
                || max_length_bytes.is_some_and(|max| self.bytes >= max))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaStatus {
    /// The queue refuses new messages once their records have used this up. The last one may be larger than the rest, so
    /// that a refusal always means that a limit is reached.
    pub room_bytes: u64,
    /// For a queue with at-least-once dead letters: those that wait among the undeliverable messages. With
    /// `reject-publish` they count towards the length limits like ready messages.
    pub dead_letters: Option<Usage>,
}

/// Sets the quota for the next commands.
pub(in crate::queue) fn replace_quota(core: &mut Core, quota: Option<QuotaStatus>) -> Option<QuotaStatus> {
    std::mem::replace(core.states.quota_mut(), quota.map(Box::new)).map(|before| *before)
}

/// Returns the size of everything that the queue stores for clients, in memory or on disk: the records of its messages
/// in any state, those of transactions, message IDs, retained messages, and the names of producers and stream consumers.
pub(in crate::queue) fn stored_bytes(core: &Core) -> u64 {
    let store = &core.states.store;
    let names = match store.has_tables() {
        true => store.tables().producers().count() + store.tables().offsets().len() as u64,
        false => 0,
    };
    let table_bytes = duplicates::id_bytes(core) + store.tables().retained().bytes();
    store.stored_bytes() + table_bytes as u64 + names * NAME_BYTES
}

/// Returns the dead letters that have not left the queue yet.
pub(in crate::queue) fn dead_letters_in_flight(core: &Core) -> Usage {
    let messages = core.states.dead_letter_count();
    if messages == 0 {
        return Usage::default();
    }
    let sample = core.states.withheld().iter().rev().take(SAMPLED_DEAD_LETTERS);
    let lengths = sample.filter_map(|seq| Some(core.states.store.segment_of(*seq)?.body_length(*seq)));
    let (count, bytes) = lengths.fold((0, 0), |(count, bytes), length| (count + 1, bytes + length));
    Usage { messages, bytes: messages.saturating_mul(bytes) / u64::max(count, 1) }
}

/// Returns the dead letters that count towards the length limits of a queue with `reject-publish`.
///
/// Those in flight count too, or a burst with a time to live of 0 would pass before the first had arrived. A message
/// is in both places for a moment, so the larger number applies and not the sum.
pub(in crate::queue) fn charged_dead_letters(core: &Core) -> Usage {
    let waiting = core.states.limits().quota().and_then(|quota| quota.dead_letters);
    waiting.map_or_else(Usage::default, |waiting| waiting.combine(dead_letters_in_flight(core), u64::max))
}

/// Returns how many bytes of new records the quota allows.
pub(in crate::queue) fn room_bytes(core: &Core) -> u64 {
    core.states.limits().quota().map_or(u64::MAX, |quota| quota.room_bytes)
}

pub(in crate::queue) fn use_room(core: &mut Core, bytes: usize) {
    if let Some(quota) = core.states.quota_mut() {
        quota.room_bytes = quota.room_bytes.saturating_sub(bytes as u64);
    }
}
