//! The internal queue of a vhost for the retained messages of MQTT, and for the markers of publishes with QoS 2.
//!
//! It gets a copy of each such publish, so that the confirm waits for its log and its replicas as for any other queue. But it
//! enqueues nothing: a message replaces the entry of its routing key in a table, which new subscriptions read page by page.
//!
//! The queue also remembers the highest fencing token of each publisher. Suppose that a node is paused just after it has sent
//! the will "offline", and that the device publishes "online" through another node. The will arrives later, and would stay
//! the device's status. Its token is lower, so it is refused.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_protocol::properties::Properties;
use warren_protocol::translation::{Fence, Marker, MqttOriginal, RetainedQuery, matches_filter};

use crate::batch::{Batch, Message};
use crate::codec;
use crate::queue::Effect;
use crate::queue::core::Core;
use crate::queue::incoming::quota;
use crate::queue::store::{Change, Publisher, PublisherChange, Retained};
use crate::source::Source;

/// The tables are in memory, and each checkpoint after a change writes all of them.
const BYTES_MAX: usize = 64 << 20;
const PUBLISHERS_MAX: usize = 200_000;
/// The limit for one message, which travels between nodes in one piece.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// A message that is this late is refused, because the token of a newer connection may be forgotten by then.
const LATE_MS: u64 = Publisher::KEPT_MS / 2;
/// The time between two searches for expired entries, and the same while a table is full.
const SWEEP_INTERVAL_MS: u64 = 60_000;
const FULL_SWEEP_INTERVAL_MS: u64 = 1000;
/// A page ends at this size or after looking at this many keys, so that other queues of the shard do not wait.
const PAGE_BYTES: usize = 256 * 1024;
const PAGE_KEYS: usize = 4096;

/// Asks whether a session has the marker of a publish with QoS 2, or removes it. Either fences off older connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkerRequest {
    pub client_id: String,
    pub fence: Fence,
    pub action: MarkerAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MarkerAction {
    Find(Marker),
    /// Removes the marker with this packet ID.
    Remove(u16),
}

/// Why the queue does not take a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::queue) enum Refusal {
    Fenced,
    Repeated,
    Full,
}

impl Refusal {
    /// Returns a text that follows the queue's name.
    pub(in crate::queue) fn text(self) -> &'static str {
        match self {
            Self::Fenced => "has a message of a newer connection with this client ID",
            Self::Repeated => "has this message already",
            Self::Full => "has no room: delete retained messages that are no longer needed",
        }
    }
}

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
    pub expires_at_ms: Option<u64>,
}

/// Stores or rejects each message. `position` is that of the first one in the original batch.
pub(in crate::queue) fn store(
    core: &mut Core,
    source: Source,
    mut rest: Batch,
    mut position: u32,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    while let Some((message, length)) = crate::batch::read(&rest.records) {
        let (key, result) = (
            String::from_utf8_lossy(message.routing_key).into_owned(),
            judge(core, source, &message, now_ms),
        );
        let before = core.states.store.tables().retained().bytes();
        let is_qos_0 = Properties::parse(message.header).is_ok_and(|it| it.delivery_mode == Some(1));
        let record = rest.records.split_to(length);
        match result {
            Ok(changes) => changes.iter().for_each(|change| core.states.store.record(change)),
            Err(refusal) => {
                // The publisher learns nothing, so new subscribers would take the old value for the latest (section 3.3.1.3).
                if refusal == Refusal::Full && is_qos_0 && source.is_client() {
                    core.states.store.record(&Change::SetRetained(key, None));
                }
                effects.push(Effect::PublishRejected { position, count: 1, records: record });
            }
        }
        quota::use_room(core, core.states.store.tables().retained().bytes().saturating_sub(before));
        position += 1;
    }
}

/// Returns the changes that store a message. Operators set and delete values whatever connection has written them.
pub(in crate::queue) fn judge(
    core: &mut Core,
    source: Source,
    message: &Message<'_>,
    now_ms: u64,
) -> Result<Vec<Change>, Refusal> {
    let original = original_of(message).filter(|_| source.is_client());
    let mut result = changes_for(core, message, original.as_ref(), now_ms);
    let interval_ms = if result == Err(Refusal::Full) { FULL_SWEEP_INTERVAL_MS } else { SWEEP_INTERVAL_MS };
    if core.states.store.tables().retained().swept_ms().abs_diff(now_ms) >= interval_ms {
        core.states.store.record(&Change::ExpireRetained(now_ms));
        result = changes_for(core, message, original.as_ref(), now_ms);
    }
    result
}

fn changes_for(
    core: &Core,
    message: &Message<'_>,
    original: Option<&MqttOriginal<'_>>,
    now_ms: u64,
) -> Result<Vec<Change>, Refusal> {
    let (table, mut changes) = (core.states.store.tables().retained(), Vec::new());
    if let Some(&MqttOriginal { client_id, fence, marker, .. }) = original {
        let known = table.publishers().get(client_id);
        if known.is_some_and(|it| it.fence().token > fence.token) || message.enqueued_ms + LATE_MS < now_ms {
            return Err(Refusal::Fenced);
        }
        if known.zip(marker).is_some_and(|(known, marker)| known.has_marker(fence, marker)) {
            return Err(Refusal::Repeated);
        }
        if known.is_none() && table.publishers().len() >= PUBLISHERS_MAX {
            return Err(Refusal::Full);
        }
        if marker.is_some() || known.is_none_or(|it| it.fence() != fence || it.seen_ms() + LATE_MS < now_ms) {
            let (client_id, marker) =
                (client_id.to_owned(), marker.map(|it| (it.packet_id, Some(it.digest))));
            changes.push(Change::MqttPublisher(Box::new(PublisherChange {
                client_id,
                fence,
                at_ms: now_ms,
                marker,
            })));
        }
    }
    if original.is_none_or(|it| it.is_retained) {
        let key = String::from_utf8_lossy(message.routing_key).into_owned();
        // Copied, because a slice would keep the whole batch in memory.
        let retained = (!message.body.is_empty()).then(|| Retained {
            header: Bytes::copy_from_slice(message.header),
            body: Bytes::copy_from_slice(message.body),
            expires_at_ms: message.due_at_ms,
        });
        let bytes = retained.as_ref().map_or(0, |it| it.bytes(&key));
        let growth = bytes.saturating_sub(table.bytes_of(&key));
        if bytes > MESSAGE_BYTES_MAX
            || table.bytes() + growth > BYTES_MAX
            || growth as u64 > quota::room_bytes(core)
        {
            return Err(Refusal::Full);
        }
        changes.push(Change::SetRetained(key, retained.map(Box::new)));
    }
    Ok(changes)
}

fn original_of<'a>(message: &Message<'a>) -> Option<MqttOriginal<'a>> {
    MqttOriginal::of(&Properties::parse(message.header).ok()?)
}

/// Returns the names of the entries that a message may change. Two messages that share one must reach the log in the order in
/// which they take effect.
pub(in crate::queue) fn entry_names<'a>(message: &Message<'a>) -> impl Iterator<Item = &'a [u8]> {
    let original = original_of(message);
    let key = original.is_none_or(|it| it.is_retained).then_some(message.routing_key);
    key.into_iter().chain(original.map(|it| it.client_id.as_bytes()))
}

/// Returns whether the marker was found, or `None` if a newer connection has the client ID.
pub(in crate::queue) fn on_marker_request(
    core: &mut Core,
    request: &MarkerRequest,
    now_ms: u64,
) -> Option<bool> {
    let (MarkerRequest { client_id, fence, action }, publishers) =
        (request.clone(), core.states.store.tables().retained().publishers());
    let known = publishers.get(&client_id);
    if known.is_some_and(|it| it.fence().token > fence.token) {
        return None;
    }
    let (is_found, marker) = match action {
        MarkerAction::Find(marker) => (known.is_some_and(|it| it.has_marker(fence, marker)), None),
        MarkerAction::Remove(packet_id) => (false, Some((packet_id, None))),
    };
    if known.is_some() || publishers.len() < PUBLISHERS_MAX {
        let change = PublisherChange { client_id, fence, at_ms: now_ms, marker };
        core.states.store.record(&Change::MqttPublisher(Box::new(change)));
    }
    Some(is_found)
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
            bytes += message.bytes(key);
            let (header, body) = (message.header.clone(), message.body.clone());
            page.messages.push(RetainedMessage {
                key: key.clone(),
                header,
                body,
                expires_at_ms: message.expires_at_ms,
            });
        }
    }
    page
}
