//! Cluster versions: which formats nodes use on disk and between each other. A single node has one too.
//!
//! A release supports its own version and the one before, so that nodes can be upgraded one at a time. A feature that
//! changes a format stays off until the cluster version has been raised. See `docs/internals/formats.md`.

use std::ops::RangeInclusive;

/// Counts from 1.
pub type ClusterVersion = u16;

/// The version of the first release.
pub const FIRST: ClusterVersion = 1;
/// The newest version that this release supports.
pub const NEWEST: ClusterVersion = 1;

/// Until the first release, formats change without a new version. This number rises instead, so that a build refuses
/// the data and the links of builds with other formats and does not misread them. It never changes after that release.
pub const REVISION: u16 = 21;

/// The release that introduced each version.
const RELEASES: [&str; NEWEST as usize] = ["0.1.0"];

/// Returns the oldest version that a release with this newest version supports.
#[must_use]
pub fn oldest(newest: ClusterVersion) -> ClusterVersion {
    newest.saturating_sub(1).max(FIRST)
}

/// Returns the versions that this release supports.
#[must_use]
pub fn supported() -> RangeInclusive<ClusterVersion> {
    oldest(NEWEST)..=NEWEST
}

/// Returns whether a release whose newest version is `newest` supports `version`.
#[must_use]
pub fn supports(newest: ClusterVersion, version: ClusterVersion) -> bool {
    (oldest(newest)..=newest).contains(&version)
}

/// Returns the release that introduced a version, or `None` if it is later than this one.
#[must_use]
pub fn release_of(version: ClusterVersion) -> Option<&'static str> {
    RELEASES.get(usize::from(version.checked_sub(FIRST)?)).copied()
}
