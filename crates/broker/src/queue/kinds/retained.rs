//! The internal queue of a vhost for the retained messages of MQTT.
//!
//! It gets a copy of each such publish, so that the confirm waits for its log and its replicas as for any other queue. But it
//! enqueues nothing: a message replaces the entry of its routing key in a table, which new subscriptions read page by page.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_protocol::translation::{RetainedQuery, matches_filter};

use crate::batch::{self, Batch};
use crate::codec;
use crate::queue::core::Core;
use crate::queue::store::{Change, Retained};
use crate::queue::{Effect, Notice};

/// The table is in memory, and each checkpoint after a change writes all of it.
const KEYS_MAX: usize = 100_000;
const BYTES_MAX: usize = 64 << 20;
/// The limit for the key, header and body of one message, which travel between nodes in one piece.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// A full table is searched for expired messages, and reported, at most this often.
const SWEEP_INTERVAL_MS: u64 = 1000;
/// A page ends at this size or after looking at this many keys, so that other queues of the shard do not wait.
const PAGE_BYTES: usize = 256 * 1024;
const PAGE_KEYS: usize = 4096;

/// Retained messages in the order of their routing keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedPage {
    pub messages: Vec<RetainedMessage>,
    /// The key at which more may follow.
    pub next: Option<String>,
}

/// Shares its bytes with the table, so that many subscribers of a large message need no more memory than one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedMessage {
    pub key: String,
    /// The payload of a content header.
    #[serde(with = "codec::bytes")]
    pub header: Bytes,
    #[serde(with = "codec::bytes")]
    pub body: Bytes,
}

/// A message that does not fit deletes the old one of its key, which a new subscriber would take for the latest.
pub(in crate::queue) fn store(core: &mut Core, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
    for message in batch::messages(&batch.records) {
        let key = String::from_utf8_lossy(message.routing_key).into_owned();
        let bytes = key.len() + message.header.len() + message.body.len();
        let is_kept = !message.body.is_empty() && make_room(core, &key, bytes, now_ms, effects);
        // Copied, because a slice would keep the whole batch in memory.
        let retained = is_kept.then(|| Retained {
            header: Bytes::copy_from_slice(message.header),
            body: Bytes::copy_from_slice(message.body),
            expires_at_ms: message.due_at_ms,
        });
        core.states.store.record(&Change::SetRetained(key, retained.map(Box::new)));
    }
}

/// Returns whether the message fits.
fn make_room(core: &mut Core, key: &str, bytes: usize, now_ms: u64, effects: &mut Vec<Effect>) -> bool {
    let fits = |core: &Core| {
        let (other_keys, other_bytes) = core.states.store.tables().retained().usage_without(key);
        other_keys < KEYS_MAX && other_bytes + bytes <= BYTES_MAX && bytes <= MESSAGE_BYTES_MAX
    };
    if !fits(core) && core.states.store.tables().retained().swept_ms().abs_diff(now_ms) >= SWEEP_INTERVAL_MS {
        core.states.store.record(&Change::ExpireRetained(now_ms));
        if !fits(core) {
            effects.push(Effect::Notify(Box::new(Notice::NotRetained(key.to_owned()))));
        }
    }
    fits(core)
}

/// Returns the next retained messages that match a filter and have not expired.
pub(in crate::queue) fn read(core: &Core, query: &RetainedQuery, now_ms: u64) -> RetainedPage {
    // Without its last dot, because `a.#` matches `a` too.
    let prefix = query.filter.split(['*', '#']).next().unwrap_or_default().trim_end_matches('.');
    let entries = core.states.store.tables().retained().iter_from(prefix.max(&query.from));
    let (mut page, mut bytes) = (RetainedPage::default(), 0);
    for (seen, (key, message)) in entries.take_while(|(key, _)| key.starts_with(prefix)).enumerate() {
        if seen == PAGE_KEYS || bytes >= PAGE_BYTES {
            page.next = Some(key.clone());
            break;
        }
        if matches_filter(&query.filter, key) && !message.is_expired(now_ms) {
            bytes += key.len() + message.bytes();
            let (header, body) = (message.header.clone(), message.body.clone());
            page.messages.push(RetainedMessage { key: key.clone(), header, body });
        }
    }
    page
}
