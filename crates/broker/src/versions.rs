//! Cluster versions: which formats nodes use on disk and between each other. A single node has one too.
//!
//! A release opens the data of all earlier versions. It runs with its own version and the one before, so that nodes can
//! be upgraded one at a time, and converts older data when it starts. See `docs/internals/formats.md`.

use std::ops::RangeInclusive;

/// Counts from 1.
pub type ClusterVersion = u16;

/// The version of the first release.
pub const FIRST: ClusterVersion = 1;
/// The newest version that this release supports.
pub const NEWEST: ClusterVersion = 2;
/// No later release runs with a version below this one, because it lacks the code to work with nodes of such a version.
const FIRST_ROLLING: ClusterVersion = 2;

/// Tells the data and the links of releases from those of the development builds before them. It never changes.
pub const REVISION: u16 = 21;

/// The release that introduced each version.
const RELEASES: [&str; NEWEST as usize] = ["0.1.0", "0.2.0"];

/// Returns the oldest version with which a release with this newest version runs. It converts older data to that version.
#[must_use]
pub fn oldest(newest: ClusterVersion) -> ClusterVersion {
    newest.saturating_sub(1).max(FIRST_ROLLING)
}

/// Returns the versions with which this release runs.
#[must_use]
pub fn supported() -> RangeInclusive<ClusterVersion> {
    oldest(NEWEST)..=NEWEST
}

/// Returns whether a release whose newest version is `newest` runs with `version`.
#[must_use]
pub fn supports(newest: ClusterVersion, version: ClusterVersion) -> bool {
    (oldest(newest)..=newest).contains(&version)
}

/// Returns the release that introduced a version, or `None` if it is later than this one.
#[must_use]
pub fn release_of(version: ClusterVersion) -> Option<&'static str> {
    RELEASES.get(usize::from(version.checked_sub(FIRST)?)).copied()
}
