//! The node's part of backups, see `docs/reference/backup.md`. The command line writes and reads the file, and keeps
//! the position. A node keeps nothing between two requests, so any request for a page can be repeated after a failure.
//!
//! ```text
//! backup:   plan --> for each turn: pages of records from the leader --> saved messages --> file
//! restore:  file --> saved messages --> transfers to the queue, as in a message job
//! ```
//!
//! - `plan`: the queues of a backup, and the order in which they must be read
//! - `read`: reads a page on the node that leads the queue
//! - `saved_message`: the encoding of messages in the file
//! - `convert`: from records to saved messages, and back
//!
//! `handle::backup` checks permissions and finds the leader.

pub(super) mod convert;
pub(crate) mod plan;
pub(crate) mod read;
pub(crate) mod saved_message;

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
}

impl BackupSource {
    fn new(name: QueueName) -> Self {
        Self { name, is_stream: false, is_paused: false, ttl_ms: None, offsets: BTreeMap::new() }
    }
}

impl QueueName {
    /// Returns the name that permissions and the patterns of a backup are matched with.
    #[must_use]
    pub fn object_name(&self) -> &str {
        match self.source {
            MessageSource::Undeliverable => "amq.undeliverable",
            MessageSource::AtLeastOnce => "amq.at-least-once",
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
        }?;
        write!(f, " in vhost '{vhost}'")
    }
}
