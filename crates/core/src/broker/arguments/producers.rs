//! Arguments for producer sequences.

use super::settings::MergedArguments;

pub(crate) const MODES: &[&str] = &["deduplicate", "detect-gaps"];
/// Highest value of `x-max-producers`.
pub(crate) const PRODUCERS_MAX: i64 = 1_000_000;
const PRODUCERS_DEFAULT: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerSettings {
    /// Missing numbers are reported.
    pub detects_gaps: bool,
    /// Number of producers that the queue remembers.
    pub producers_max: u64,
}

impl ProducerSettings {
    pub(super) fn read(merged: &MergedArguments<'_>) -> Option<Self> {
        Some(Self {
            detects_gaps: merged.text("x-producer-sequences")? == "detect-gaps",
            producers_max: merged.minimum("x-max-producers").unwrap_or(PRODUCERS_DEFAULT),
        })
    }
}
