//! Errors of the store. Each text names the file and the reason.

use std::io;
use std::path::{Path, PathBuf};

use crate::unreadable::is_lost_data;

/// An error of the store.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The operating system returned an error. `action` is the failed operation, for instance "sync".
    #[error("cannot {action} '{path}': {source}")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// Another process uses the data directory.
    #[error("data directory '{dir}' is in use by another process")]
    Locked { dir: PathBuf },
    /// A file has another format or version than this program can read.
    #[error("'{path}' has format '{found}', this version reads '{expected}'")]
    Format { path: PathBuf, found: String, expected: String },
    /// This release does not support the cluster version of the data directory.
    #[error("'{path}': {reason}")]
    UnsupportedVersion { path: PathBuf, reason: String },
    /// Synced data cannot be read back: it does not match its checksum, or the disk cannot return it.
    #[error("'{path}' is damaged at offset {offset}: {reason}")]
    Corrupt { path: PathBuf, offset: u64, reason: String },
    /// A required log segment is missing.
    #[error("log segment '{path}' is missing")]
    MissingSegment { path: PathBuf },
    /// The log or the cold store is missing, but not both.
    #[error("'{path}' is missing or empty; it should contain {content}")]
    MissingPart { path: PathBuf, content: &'static str },
    /// Log and cold store are not from the same node and moment.
    #[error("log/ and cold/ in '{dir}' do not match: {reason}")]
    PartsDiffer { dir: PathBuf, reason: &'static str },
    /// A node of a cluster has found damage that the other nodes cannot repair.
    #[error("{reason}")]
    Unreplicated { reason: String },
    /// A record exceeds the maximum size.
    #[error("log record of {bytes} bytes is larger than the limit of {bytes_max} bytes")]
    RecordTooLarge { bytes: usize, bytes_max: usize },
    /// A record's index is not greater than the previous one of its shard, although the shard's records are
    /// looked up by index.
    #[error("log record {index} of shard {shard} follows record {last}, but indexes must increase")]
    IndexNotIncreasing { shard: u16, index: u64, last: u64 },
    /// A requested record was never synced, or was released.
    #[error("log record {index} of shard {shard} is not in the log")]
    NotInLog { shard: u16, index: u64 },
    /// A log record cannot be interpreted.
    #[error("log record {index} of shard {shard} cannot be replayed: {reason}")]
    InvalidEntry { shard: u16, index: u64, reason: String },
    /// The log's writer thread panicked.
    #[error("the log writer panicked")]
    WriterPanicked,
    /// The cold store cannot read its files. A running node may notice this, too, so the remedy is part of the text.
    #[error(
        "the cold store is damaged: {reason}; restore a backup of the data directory, or start with \
         --salvage to keep everything readable"
    )]
    DamagedStore { reason: String },
    /// RocksDB returned an error.
    #[error("cold store cannot {action}: {reason}")]
    Cold { action: &'static str, reason: String },
}

impl StorageError {
    pub(super) fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.into(), source }
    }

    /// Converts the error of a read at `offset`. An unreadable sector is damage, like a wrong checksum.
    pub(super) fn read(path: &Path, offset: u64) -> impl FnOnce(io::Error) -> Self {
        move |error| {
            if is_lost_data(&error) {
                Self::corrupt(path, offset, format!("the disk cannot read it: {error}"))
            } else {
                Self::io("read", path)(error)
            }
        }
    }

    /// Whether stored data is lost or wrong. Other errors, such as missing rights or a full disk, say nothing about
    /// the data.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Corrupt { .. }
                | Self::DamagedStore { .. }
                | Self::MissingSegment { .. }
                | Self::MissingPart { .. }
                | Self::PartsDiffer { .. }
        )
    }

    pub(super) fn corrupt(path: &Path, offset: u64, reason: impl Into<String>) -> Self {
        Self::Corrupt { path: path.to_path_buf(), offset, reason: reason.into() }
    }

    /// Creates the error for a record that cannot be replayed. Meant for the closure passed to
    /// [`super::Log::recover`].
    pub fn invalid_entry(shard: u16, index: u64, reason: impl Into<String>) -> Self {
        Self::InvalidEntry { shard, index, reason: reason.into() }
    }
}
