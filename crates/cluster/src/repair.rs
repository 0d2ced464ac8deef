//! The file `REPAIR`, with which a node of a cluster tells its next start about damage.
//!
//! RocksDB cannot continue with a damaged table: sooner or later it must rewrite it, and then refuses all writes. The
//! store can only be rebuilt while it is closed, so the node restarts itself.
//!
//! A repair also removes the traces of damage before the groups have recorded what it may have cost them. If the node
//! is killed in between, the next start would find intact files and vote with an incomplete log. So the file exists
//! from before the repair until the first checkpoint.

use std::io::Write;
use std::path::Path;

use warren_config::Config;
use warren_platform::fs::{self, Existing, File};
use warren_storage::StorageError;

use warren_node::base::cluster::ClusterState;
use warren_node::base::shutdown::Shutdown;

const FILE: &str = "REPAIR";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairState {
    /// The last run has found damage in the tables of the cold store.
    Due,
    /// An earlier start has begun a repair.
    Begun,
}

impl RepairState {
    const fn text(self) -> &'static str {
        match self {
            Self::Due => "due\n",
            Self::Begun => "begun\n",
        }
    }

    /// A file that cannot be understood counts as the more careful state.
    pub fn read(data_dir: &Path) -> Option<Self> {
        let file = data_dir.join(FILE);
        let is_due = fs::read(&file).is_ok_and(|text| text == Self::Due.text().as_bytes());
        fs::is_present(&file).then_some(if is_due { Self::Due } else { Self::Begun })
    }

    /// # Errors
    /// If the file cannot be written.
    pub fn write(self, data_dir: &Path) -> Result<(), StorageError> {
        let path = data_dir.join(FILE);
        let write = || {
            let mut file = fs::open_private(&path, Existing::Truncate)?;
            file.write_all(self.text().as_bytes())?;
            file.sync_all()?;
            File::open(data_dir)?.sync_all()
        };
        write().map_err(|source| StorageError::Io { action: "write", path: path.clone(), source })
    }

    /// Ends a repair that has begun. If the file stays, the next start only takes more care than necessary.
    pub fn finish(data_dir: &Path) {
        if Self::read(data_dir) == Some(Self::Begun) {
            let _ = fs::remove_file(data_dir.join(FILE));
        }
    }
}

/// Returns whether a node that has stopped by itself should be started again at once, to repair its cold store.
#[must_use]
pub fn is_repair_due(data_dir: &Path) -> bool {
    RepairState::read(data_dir) == Some(RepairState::Due)
}

/// Stops a node of a cluster whose cold store has a damaged table, so that its next start rebuilds the store. A single
/// node leaves that to its operator.
pub fn restart_for_repair(config: &Config, shutdown: &Shutdown, cluster: Option<&ClusterState>) {
    let data_dir = &config.node.data_dir;
    if cluster.is_none() || RepairState::read(data_dir).is_some() {
        return;
    }
    match RepairState::Due.write(data_dir) {
        Ok(()) => tracing::warn!("restarting to rebuild the damaged cold store; the other nodes continue"),
        Err(error) => return tracing::error!(%error, "cannot prepare the repair of the cold store"),
    }
    shutdown.begin();
}
