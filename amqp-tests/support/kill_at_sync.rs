//! Kills a broker before one of its syncs. Each durable step ends with one, so a test can interrupt all steps in turn.

use tempfile::TempDir;

/// The compiled library.
pub(crate) struct KillAtSync(TempDir);

impl KillAtSync {
    pub(crate) fn compile() -> Self {
        Self(super::preload::compile(include_str!("kill_at_sync.c")))
    }

    /// Returns the environment of a process that is killed before the sync with this number, counted from 1.
    pub(crate) fn at(&self, number: usize) -> [(&'static str, String); 2] {
        [super::preload::variable(&self.0), ("KILL_AT_SYNC", number.to_string())]
    }
}
