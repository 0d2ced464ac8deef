//! Errors of the store. Each text names the file and the reason.

use std::path::{Path, PathBuf};
use std::{fmt, io};

/// An error of the store.
#[derive(Debug)]
pub enum StorageError {
    /// The operating system returned an error. `action` is the failed operation, for instance "sync".
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// Another process uses the data directory.
    Locked { dir: PathBuf },
    /// A file has another format or version than this program can read.
    Format { path: PathBuf, found: String, expected: String },
    /// This release does not support the cluster version of the data directory.
    UnsupportedVersion { path: PathBuf, reason: String },
    /// Synced data cannot be read back.
    Corrupt { path: PathBuf, offset: u64, reason: String },
    /// A required log segment is missing.
    MissingSegment { path: PathBuf },
    /// The log or the cold store is missing, but not both.
    MissingPart { path: PathBuf, content: &'static str },
    /// A record exceeds the maximum size.
    RecordTooLarge { bytes: usize, bytes_max: usize },
    /// A record's index is not greater than the previous one of its shard, although the shard's records are
    /// looked up by index.
    IndexNotIncreasing { shard: u16, index: u64, last: u64 },
    /// A requested record was never synced, or was released.
    NotInLog { shard: u16, index: u64 },
    /// A log record cannot be interpreted.
    InvalidEntry { shard: u16, index: u64, reason: String },
    /// The log's writer thread panicked.
    WriterPanicked,
    /// The cold store cannot read its files.
    DamagedStore { reason: String },
    /// RocksDB returned an error.
    Cold { action: &'static str, reason: String },
}

impl StorageError {
    pub(super) fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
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

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { action, path, source } => write!(f, "cannot {action} '{}': {source}", path.display()),
            Self::Locked { dir } => {
                write!(f, "data directory '{}' is in use by another process", dir.display())
            }
            Self::Format { path, found, expected } => {
                write!(f, "'{}' has format '{found}', this version reads '{expected}'", path.display())
            }
            Self::UnsupportedVersion { path, reason } => write!(f, "'{}': {reason}", path.display()),
            Self::Corrupt { path, offset, reason } => {
                write!(f, "'{}' is damaged at offset {offset}: {reason}", path.display())
            }
            Self::MissingSegment { path } => write!(f, "log segment '{}' is missing", path.display()),
            Self::MissingPart { path, content } => {
                write!(f, "'{}' is missing or empty, and with it {content}", path.display())
            }
            Self::RecordTooLarge { bytes, bytes_max } => {
                write!(f, "log record of {bytes} bytes is larger than the limit of {bytes_max} bytes")
            }
            Self::IndexNotIncreasing { shard, index, last } => {
                write!(
                    f,
                    "log record {index} of shard {shard} follows record {last}, but indexes must increase"
                )
            }
            Self::NotInLog { shard, index } => {
                write!(f, "log record {index} of shard {shard} is not in the log")
            }
            Self::InvalidEntry { shard, index, reason } => {
                write!(f, "log record {index} of shard {shard} cannot be replayed: {reason}")
            }
            Self::WriterPanicked => write!(f, "the log writer panicked"),
            // A running node may notice the damage, too, so the remedy is part of the text.
            Self::DamagedStore { reason } => write!(
                f,
                "the cold store is damaged: {reason}; restore a backup of the data directory, or start with \
                 --salvage to keep everything readable"
            ),
            Self::Cold { action, reason } => write!(f, "cold store cannot {action}: {reason}"),
        }
    }
}

impl std::error::Error for StorageError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io { source, .. } => Some(source),
            _ => None,
        }
    }
}
