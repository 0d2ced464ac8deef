//! Assigns the 256 ranks of lanes. A rank says only which lane comes first, and no other file computes one from a priority.
//!
//! | Queue | Ranks | Messages |
//! |---|---|---|
//! | ordinary, or a stream | 255 | all |
//! | with priorities | one for each | those of that priority |
//! | successor in a migration | two for each priority | those of the predecessor, then its own |
//! | with tenants | 255 | those of a predecessor |
//! | | [`LEVELS`], [`OWN_LANES`], [`OVERFLOW_LANE`] | see `kinds/keyed/tenants` |

use std::ops::RangeInclusive;

use super::Options;
use super::store::{base_of, rank_of};

/// The lanes that tenants share. The highest rank is the first level.
pub(super) const LEVELS: RangeInclusive<u8> = 128..=151;
/// The lanes for single tenants. Simulated clients have only a few tenants.
pub(super) const OWN_LANES: RangeInclusive<u8> =
    if crate::HAS_SMALL_LIMITS && !cfg!(test) { 8..=9 } else { 8..=127 };
/// The lane for the tenants whose names the queue has no room for.
pub(super) const OVERFLOW_LANE: u8 = 7;

/// Each priority of a successor needs two lanes, so a queue with a higher maximum cannot be migrated.
pub const MIGRATED_PRIORITY_MAX: u8 = u8::MAX / 2;

/// The messages of a lane that does not belong to tenants, with their priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LaneUse {
    Own(u8),
    OfPredecessor(u8),
}

impl Options {
    /// Returns the lowest message number of a lane.
    #[inline]
    pub(super) fn lane_base(&self, lane: LaneUse) -> u64 {
        base_of(match lane {
            LaneUse::OfPredecessor(priority) => priority.min(MIGRATED_PRIORITY_MAX) * 2 + 1,
            LaneUse::Own(priority) if self.is_successor() => priority.min(MIGRATED_PRIORITY_MAX) * 2,
            LaneUse::Own(priority) if self.priorities.is_some() => priority,
            LaneUse::Own(_) => u8::MAX,
        })
    }

    /// Whether the lane with this base must not deliver yet, because older messages are still arriving.
    pub(super) fn must_lane_wait(&self, base: u64) -> bool {
        self.awaits_older_messages() && base != self.lane_base(LaneUse::OfPredecessor(rank_of(base) / 2))
    }
}
