//! Errors that prevent a start or stop a running node.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::node::lock;
use crate::node::shared::Shared;
use crate::storage::StorageError;

/// Reason why a node did not start.
#[derive(Debug)]
pub enum StartError {
    /// Cannot listen on the address. The text is the setting that changes it.
    Listen(SocketAddr, &'static str, io::Error),
    /// The data directory cannot be used.
    Storage(StorageError),
    /// Configuration, data directory and cluster do not match.
    Cluster(String),
    /// Another operation of the system failed.
    System(String),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listen(address, setting, error) if error.kind() == io::ErrorKind::AddrInUse => {
                write!(
                    f,
                    "cannot listen on {address}: the port is in use by another process; choose another with \
                     {setting}"
                )
            }
            Self::Listen(address, _, error) => write!(f, "cannot listen on {address}: {error}"),
            Self::Storage(error @ StorageError::Corrupt { .. }) => {
                write!(
                    f,
                    "{error}; restore a backup of the data directory, or start with --salvage to skip the \
                     damaged records"
                )
            }
            Self::Storage(error @ StorageError::MissingPart { .. }) => {
                write!(
                    f,
                    "{error}; is its file system mounted? Mount it or restore a backup of the data \
                     directory, or start with --salvage to continue without it"
                )
            }
            Self::Storage(error @ StorageError::MissingSegment { .. }) => {
                write!(
                    f,
                    "{error}; restore the file or a backup of the data directory, or start with --salvage to \
                     continue without its records"
                )
            }
            Self::Storage(error) => error.fmt(f),
            Self::Cluster(reason) | Self::System(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for StartError {}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// First failure that stopped the node.
#[derive(Clone, Default)]
pub(super) struct Failure(Arc<Mutex<Option<String>>>);

impl Failure {
    pub(super) fn set(&self, shared: &Shared, reason: &dyn fmt::Display) {
        tracing::error!(%reason, "the node has failed and is stopping: no more confirms");
        let mut first = lock(&self.0);
        first.get_or_insert_with(|| reason.to_string());
        drop(first);
        shared.begin_stop();
    }

    pub(super) fn take(&self) -> Option<String> {
        lock(&self.0).take()
    }
}
