//! The node's part of backups, see `docs/guides/backup.md`. The command line writes and reads the file.
//!
//! ```text
//! backup:   images of all queues at one moment --> pages of saved messages --> file
//! restore:  file --> saved messages --> transfers to the queue, as in a message job
//! ```
//!
//! - `selection`: the queues of a backup
//! - `begin`: leads all nodes to that moment; `requests`: the steps that it sends
//! - `images`: takes and keeps the images on each node; `pages`: reads one
//! - `file`: the format of the file; `saved_message`: the encoding of its messages
//! - `rescue`: the files that a node writes by itself when it has messages that the others have lost
//! - `convert`: from records to saved messages, and back
//!
//! `handle::backup` checks permissions.

pub(crate) mod begin;
pub(super) mod convert;
pub mod file;
pub(crate) mod images;
pub(crate) mod pages;
pub(crate) mod requests;
pub(crate) mod rescue;
pub(crate) mod saved_message;
pub(crate) mod selection;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::requests::{MessageSource, QueueName};

/// A queue, or the waiting messages of an exchange or vhost. Backup files contain this as JSON, so no field may be
/// renamed, and a new one needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct BackupSource {
    #[serde(flatten)]
    pub name: QueueName,
    pub is_stream: bool,
    pub is_paused: bool,
    /// The age at which the queue removes its messages.
    pub ttl_ms: Option<u64>,
    /// The stored offsets of a stream's named consumers.
    pub offsets: BTreeMap<String, u64>,
    /// For a stream: the offset of its next message.
    pub next_offset: u64,
}

impl QueueName {
    /// Returns the name that permissions and the patterns of a backup are matched with.
    #[must_use]
    pub fn object_name(&self) -> &str {
        match self.source {
            MessageSource::Undeliverable => "amq.undeliverable",
            MessageSource::AtLeastOnce => "amq.at-least-once",
            MessageSource::Retained => "amq.retained",
            MessageSource::Queue | MessageSource::Delayed | MessageSource::Transactions => &self.queue,
        }
    }
}

impl fmt::Display for QueueName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { vhost, queue: name, source } = self;
        match source {
            MessageSource::Queue => write!(f, "queue '{name}'"),
            MessageSource::Delayed => write!(f, "the delayed messages of exchange '{name}'"),
            MessageSource::Transactions => write!(f, "the half messages of exchange '{name}'"),
            MessageSource::Undeliverable => write!(f, "the undeliverable messages"),
            MessageSource::AtLeastOnce => write!(f, "the waiting at-least-once dead letters"),
            MessageSource::Retained => write!(f, "the retained messages"),
        }?;
        write!(f, " in vhost '{vhost}'")
    }
}
