//! Errors that prevent a start or stop a running node.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use warren_storage::StorageError;

use warren_node::base::shutdown::Shutdown;
use warren_node::clients::bound_socket::ListenError;
use warren_platform::sync::lock;

/// Reason why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The data directory cannot be used.
    #[error("{0}{remedy}", remedy = remedy(.0))]
    Storage(StorageError),
    /// Configuration, data directory and cluster do not match.
    #[error("{0}")]
    Cluster(String),
    #[error(
        "not enough disk space to convert the data of an earlier release in '{dir}'. Free {missing_mib} MiB more or \
         lower disk.free_bytes_min, and start the node again",
        dir = .dir.display(),
        missing_mib = .missing_bytes.div_ceil(1 << 20)
    )]
    NoSpaceToConvert { dir: PathBuf, missing_bytes: u64 },
    /// Another operation of the system failed.
    #[error("{0}")]
    System(String),
}

fn remedy(error: &StorageError) -> &'static str {
    match error {
        StorageError::Corrupt { .. } => {
            "; restore a backup of the data directory (not a copy of a running node), or start with \
             --salvage to skip the damaged records; `warren check` shows what would be lost"
        }
        StorageError::PartsDiffer { .. } => {
            "; a copy of a running node is not a valid backup. Restore a copy of a stopped node, or start \
             with --salvage to accept the loss of confirmed messages"
        }
        StorageError::MissingPart { .. } => {
            "; is its file system mounted? Mount it or restore a backup of the data directory, or start with \
             --salvage to continue without it"
        }
        StorageError::MissingSegment { .. } => {
            "; restore the file or a backup of the data directory, or start with --salvage to continue \
             without its records"
        }
        _ => "",
    }
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// First failure that stopped the node.
#[derive(Clone)]
pub(super) struct Failure {
    first: Arc<Mutex<Option<String>>>,
    shutdown: Shutdown,
}

impl Failure {
    pub(super) fn new(shutdown: Shutdown) -> Self {
        Self { first: Arc::default(), shutdown }
    }

    pub(super) fn set(&self, reason: &dyn fmt::Display) {
        tracing::error!(%reason, "the node has failed and is stopping: it confirms no more messages");
        let mut first = lock(&self.first);
        first.get_or_insert_with(|| reason.to_string());
        drop(first);
        self.shutdown.begin();
    }

    pub(super) fn take(&self) -> Option<String> {
        lock(&self.first).take()
    }
}
