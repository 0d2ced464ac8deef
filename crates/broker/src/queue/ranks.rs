//! Assigns the 256 ranks of lanes. A rank says only which lane comes first.
//!
//! | Queue | Ranks | Messages |
//! |---|---|---|
//! | ordinary, or a stream | 255 | all |
//! | with priorities | the priority | those of that priority |
//! | with tenants | 255 | those from before the queue had tenants |
//! | | [`LEVELS`], [`OWN_LANES`], [`OVERFLOW_LANE`] | see `kinds/keyed/tenants` |

use std::ops::RangeInclusive;

/// The lanes that tenants share. The highest rank is the first level.
pub(super) const LEVELS: RangeInclusive<u8> = 128..=151;
/// The lanes for single tenants. Simulated clients have only a few tenants.
pub(super) const OWN_LANES: RangeInclusive<u8> =
    if crate::HAS_SMALL_LIMITS && !cfg!(test) { 8..=9 } else { 8..=127 };
/// The lane for the tenants whose names the queue has no room for.
pub(super) const OVERFLOW_LANE: u8 = 7;
