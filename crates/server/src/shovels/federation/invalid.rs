//! Keeps a message that a link has fetched and this broker refuses, such as one above `limits.message_bytes_max`.
//!
//! Each such message would otherwise take one place of the prefetch count permanently, until the link moves nothing. So it is
//! stored among the undeliverable messages of the vhost, and only then acknowledged upstream.

use std::future::pending;
use std::pin::Pin;
use std::task::{Context, Poll};

use amq_protocol::types::AMQPValue;
use bytes::Bytes;
use tokio::time::sleep;
use warren_broker::batch::Message;
use warren_broker::role::QueueRole;
use warren_broker::shovel::HeaderEditor;
use warren_broker::shovel::federation::{Link, LinkKind};
use warren_broker::source::Source;
use warren_broker::topology::Command;
use warren_broker::undeliverable::{ObjectName, Reason, SourceKind};
use warren_node::base::events::topology::INTERNAL_USER;
use warren_node::base::shared::Shared;
use warren_node::base::ticket::MissingCopy;
use warren_node::queues::transfer::TaskTransfers;
use warren_protocol::properties::{self, Properties};
use warren_protocol::server_frames::ReceivedMessage;
use warren_protocol::table;

use super::RETRY_INTERVAL;

const REFUSAL: &[u8] = b"x-federation-refusal";
/// Holds the whole content header of a message whose properties cannot be read.
const UNREADABLE: &[u8] = b"x-federation-properties";

/// A message that is being stored as undeliverable.
pub(in crate::shovels) struct InvalidMessage<'a> {
    /// `None` after the source has taken the delivery back.
    tag: Option<u64>,
    /// `None` after the message is stored.
    storing: Option<Pin<Box<dyn Future<Output = ()> + Send + 'a>>>,
    bytes: usize,
}

impl<'a> InvalidMessage<'a> {
    pub(in crate::shovels) fn keep(
        shared: &'a Shared,
        link: &'a Link,
        editor: &HeaderEditor<'_>,
        message: ReceivedMessage,
        tag: Option<u64>,
        reason: &str,
    ) -> Self {
        let ((exchange, routing_key), mut record) = (editor.route(&message), Vec::new());
        // Unlike the usual replacement character, this one does not make the key longer.
        let routing_key = String::from_utf8_lossy(routing_key).replace(char::REPLACEMENT_CHARACTER, "?");
        let kept = Message {
            exchange,
            routing_key: routing_key.as_bytes(),
            header: &header_with_reason(editor, &message, reason),
            body: &message.body,
            enqueued_ms: shared.clock.now_ms(),
            persistent: true,
            ..Message::default()
        };
        kept.encode(&mut record);
        let (bytes, record) = (record.len(), Bytes::from(record));
        let storing = async move {
            while store(shared, link, &record).await.is_none() {
                sleep(RETRY_INTERVAL).await;
            }
        };
        Self { tag, storing: Some(Box::pin(storing)), bytes }
    }

    pub(in crate::shovels) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let poll = self.storing.as_mut().map_or(Poll::Ready(()), |storing| storing.as_mut().poll(cx));
        poll.map(|()| self.storing = None)
    }

    pub(in crate::shovels) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::shovels) fn is_kept(&self) -> bool {
        self.storing.is_none()
    }

    pub(in crate::shovels) fn tag(&self) -> Option<u64> {
        self.tag
    }

    pub(in crate::shovels) fn lose_source(&mut self) {
        self.tag = None;
    }
}

/// Returns a valid content header, because an operator may move the message to any queue.
fn header_with_reason(editor: &HeaderEditor<'_>, message: &ReceivedMessage, reason: &str) -> Vec<u8> {
    let mut added = Vec::new();
    table::put_field(&mut added, REFUSAL, &AMQPValue::LongString(reason.into()));
    let edited = editor.edit(message, 0).ok();
    edited
        .and_then(|header| properties::replace_headers(&header, |name| name == REFUSAL, &added))
        .unwrap_or_else(|| {
            table::put_field(&mut added, UNREADABLE, &AMQPValue::ByteArray(message.header.to_vec().into()));
            let properties =
                Properties { headers: Some(&added), delivery_mode: Some(2), ..Properties::default() };
            properties::encode_header(message.body.len() as u64, &properties)
        })
}

/// Returns `None` if the attempt has failed.
async fn store(shared: &Shared, link: &Link, record: &Bytes) -> Option<()> {
    // A shard groups such messages by the queue that lacks them. An exchange has none, so the one for them stands in.
    let own_queue = || shared.topology().vhost_queue(link.vhost(), QueueRole::Undeliverable).cloned();
    if own_queue().is_none() {
        let create =
            Command::CreateUndeliverableQueue { vhost: link.vhost().to_owned(), is_at_least_once: false };
        shared.apply(INTERNAL_USER, create).await.ok()?;
    }
    let (kind, queue) = match link.kind() {
        LinkKind::Exchange => (SourceKind::Exchange, own_queue()?),
        LinkKind::Queue => {
            (SourceKind::Queue, shared.topology().queue(link.vhost(), link.object()).cloned()?)
        }
    };
    let (name, mut transfers) =
        (ObjectName { kind, name: link.object().into() }, TaskTransfers::new(Source::Move));
    transfers.add_missing(MissingCopy {
        vhost: link.vhost().into(),
        source: name.clone(),
        target: queue.id,
        target_name: name,
        reason: Reason::Refused,
        is_at_least_once: false,
        record: record.clone(),
    });
    transfers
        .store(&shared.queues, pending(), RETRY_INTERVAL)
        .await
        .iter()
        .all(|is_stored| *is_stored)
        .then_some(())
}
