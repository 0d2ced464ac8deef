//! Arguments for producer sequences.

use super::settings::MergedArguments;

pub(super) const MODES: &[&str] = &["deduplicate", "detect-gaps", "increasing"];
/// Highest value of `x-max-producers`.
pub(super) const PRODUCERS_MAX: i64 = 1_000_000;
const PRODUCERS_DEFAULT: u64 = 100_000;

/// The values of `x-producer-sequences`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceMode {
    /// Numbers may arrive in any order. One is a duplicate only if the queue remembers its arrival.
    Deduplicate,
    /// Like [`Self::Deduplicate`], and missing numbers are reported.
    DetectGaps,
    /// The producer promises that its numbers only rise. So the numbers in old gaps will never be used, and the queue
    /// recognises a repetition however many gaps have followed it.
    Increasing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerSettings {
    pub mode: SequenceMode,
    /// Number of producers that the queue remembers.
    pub producers_max: u64,
}

impl ProducerSettings {
    pub(super) fn read(merged: &MergedArguments<'_>) -> Option<Self> {
        Some(Self {
            mode: match &*merged.text("x-producer-sequences")? {
                "detect-gaps" => SequenceMode::DetectGaps,
                "increasing" => SequenceMode::Increasing,
                _ => SequenceMode::Deduplicate,
            },
            producers_max: merged.minimum("x-max-producers").unwrap_or(PRODUCERS_DEFAULT),
        })
    }
}
