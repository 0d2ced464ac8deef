//! The tables of MQTT: the last retained message of each routing key, and what is known about their publishers.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_protocol::translation::{Fence, Marker};

use crate::codec;

/// The memory for an entry besides its name and its message.
const ENTRY_BYTES: usize = 192;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retained {
    /// The payload of its content header.
    #[serde(with = "codec::bytes")]
    pub(crate) header: Bytes,
    #[serde(with = "codec::bytes")]
    pub(crate) body: Bytes,
    pub(crate) expires_at_ms: Option<u64>,
}

impl Retained {
    /// Returns the memory for the entry with this key.
    pub(crate) fn bytes(&self, key: &str) -> usize {
        ENTRY_BYTES + key.len() + self.header.len() + self.body.len()
    }

    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }
}

/// The newest connection of a client ID that has written to these tables.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Publisher {
    fence: Fence,
    /// The time of its last recorded write, in Unix milliseconds.
    seen_ms: u64,
    /// The digests of its session's [markers](Marker), by packet ID.
    markers: BTreeMap<u16, u64>,
}

impl Publisher {
    /// A publisher without markers is forgotten after this time without a write.
    pub(crate) const KEPT_MS: u64 = 20 * 60_000;
    /// Markers outlast their session's expiry by this time. A device may connect, and so renew its session, without repeating
    /// its publish.
    const MARKER_MARGIN_MS: u64 = 24 * 3_600_000;

    pub(crate) fn fence(&self) -> Fence {
        self.fence
    }

    pub(crate) fn seen_ms(&self) -> u64 {
        self.seen_ms
    }

    pub(crate) fn has_marker(&self, fence: Fence, marker: Marker) -> bool {
        self.fence.session == fence.session && self.markers.get(&marker.packet_id) == Some(&marker.digest)
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        let for_markers_ms = u64::from(self.fence.expiry_s) * 1000 + Self::MARKER_MARGIN_MS;
        self.seen_ms + if self.markers.is_empty() { Self::KEPT_MS } else { for_markers_ms } <= now_ms
    }
}

/// Notes a write of a connection, which fences off the older connections of its client ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublisherChange {
    pub(crate) client_id: String,
    pub(crate) fence: Fence,
    pub(crate) at_ms: u64,
    /// Sets the digest of a packet ID, or with `None` removes its marker.
    pub(crate) marker: Option<(u16, Option<u64>)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RetainedTable {
    by_key: BTreeMap<String, Retained>,
    /// The memory for all messages.
    bytes: usize,
    /// By client ID.
    publishers: BTreeMap<String, Publisher>,
    /// When expired entries were last removed.
    swept_ms: u64,
}

impl RetainedTable {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the memory for the message of a key, or 0 if it has none.
    pub(crate) fn bytes_of(&self, key: &str) -> usize {
        self.by_key.get(key).map_or(0, |it| it.bytes(key))
    }

    pub(crate) fn publishers(&self) -> &BTreeMap<String, Publisher> {
        &self.publishers
    }

    pub(crate) fn swept_ms(&self) -> u64 {
        self.swept_ms
    }

    pub(crate) fn iter_from(&self, key: &str) -> impl Iterator<Item = (&String, &Retained)> {
        self.by_key.range::<str, _>((Bound::Included(key), Bound::Unbounded))
    }

    pub(super) fn set(&mut self, key: &str, message: Option<&Retained>) {
        self.bytes = self.bytes - self.bytes_of(key) + message.map_or(0, |it| it.bytes(key));
        match message {
            Some(message) => self.by_key.insert(key.to_owned(), message.clone()),
            None => self.by_key.remove(key),
        };
    }

    pub(super) fn change_publisher(&mut self, change: &PublisherChange) {
        let publisher = self.publishers.entry(change.client_id.clone()).or_default();
        if change.fence.session > publisher.fence.session {
            publisher.markers.clear();
        }
        if change.fence.token >= publisher.fence.token {
            (publisher.fence, publisher.seen_ms) = (change.fence, publisher.seen_ms.max(change.at_ms));
        }
        match change.marker.filter(|_| change.fence.session == publisher.fence.session) {
            Some((packet_id, Some(digest))) => _ = publisher.markers.insert(packet_id, digest),
            Some((packet_id, None)) => _ = publisher.markers.remove(&packet_id),
            None => {}
        }
    }

    pub(super) fn remove_expired(&mut self, now_ms: u64) {
        self.by_key.retain(|_, message| !message.is_expired(now_ms));
        self.publishers.retain(|_, publisher| !publisher.is_expired(now_ms));
        self.bytes = self.by_key.iter().map(|(key, message)| message.bytes(key)).sum();
        self.swept_ms = now_ms;
    }
}
