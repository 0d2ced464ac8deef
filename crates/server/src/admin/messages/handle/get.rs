//! Fetches messages as `basic.get` does, then acknowledges, requeues or rejects them.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::TargetQueue;
use warren_broker::queue::{ConsumerId, GetReply};
use warren_broker::seq_set::SeqSet;
use warren_broker::topology::QueueEntry;
use warren_broker::{batch, delivery_count};
use warren_node::base::queue_mailboxes::QueueMailboxes;
use warren_node::base::requests::QueueRequest;
use warren_node::clients::auth::Place;
use warren_platform::task;
use warren_protocol::properties::Properties;

use super::{ControlError, Messages, control_error};
use crate::admin::control::no_queue;

/// Limits of one request, because all fetched messages are held in memory.
const GET_MESSAGES_MAX: usize = 10_000;
pub const GET_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A message fetched from a queue.
#[derive(Clone, Debug)]
pub struct FetchedMessage {
    /// Exchange it was published to.
    pub exchange: String,
    pub routing_key: String,
    /// Whether it may have been delivered before.
    pub redelivered: bool,
    /// Number of ready messages behind it.
    pub message_count: u64,
    /// The encoded AMQP content header.
    header: Vec<u8>,
    /// Body, truncated if requested.
    pub body: Vec<u8>,
    /// Length of the complete body.
    pub body_bytes: u64,
}

impl FetchedMessage {
    #[must_use]
    pub fn properties(&self) -> Properties<'_> {
        Properties::parse(&self.header).unwrap_or_default()
    }
}

type FetchResult = Result<Vec<FetchedMessage>, ControlError>;

impl Messages {
    /// Fetches up to `count` messages from a queue and settles them according to `mode`. Bodies are truncated
    /// to `truncate` bytes.
    ///
    /// # Errors
    /// Fails if the queue does not exist, or its leader does not respond. After the first message, this only
    /// ends the list.
    pub async fn get(
        &self,
        vhost: &str,
        queue: &str,
        count: usize,
        mode: Settlement,
        truncate: Option<usize>,
    ) -> Result<Vec<FetchedMessage>, ControlError> {
        let entry = self.queue_for_messages(vhost, queue)?;
        self.control.check_messages(vhost, Place::Queue(&entry.name))?;
        entry.check_not_stream("basic.get")?;
        self.get_detached(entry, count, mode, truncate).await
    }

    /// Fetches in a separate task: if the caller disappears, messages that arrive later must still be
    /// settled.
    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    async fn get_detached(
        &self,
        entry: Arc<QueueEntry>,
        count: usize,
        mode: Settlement,
        truncate: Option<usize>,
    ) -> FetchResult {
        let messages = self.clone();
        let (requester, result) = oneshot::channel();
        task::spawn(async move {
            let fetched = messages.fetch(&entry, count, mode, truncate, &requester).await;
            // The caller may have disappeared.
            let _ = requester.send(fetched);
        });
        result.await.unwrap_or(Err(ControlError::Stopping))
    }

    /// Fetches messages while the caller waits for them.
    async fn fetch(
        &self,
        entry: &QueueEntry,
        count: usize,
        mode: Settlement,
        truncate: Option<usize>,
        requester: &oneshot::Sender<FetchResult>,
    ) -> FetchResult {
        let no_ack = mode == Settlement::Ack;
        let mut unsettled = UnsettledMessages {
            queues: Arc::clone(&self.shared.queues),
            target: entry.target(),
            mode,
            seqs: BTreeMap::new(),
        };
        let (mut fetched, mut bytes) = (Vec::new(), 0);
        while fetched.len() < count.min(GET_MESSAGES_MAX) && bytes < GET_BYTES_MAX && !requester.is_closed() {
            let reply = match self.shared.queues.get(entry, no_ack).await {
                Ok(Some(reply)) => reply,
                // The messages so far may have left the queue, so an error would lose them.
                Ok(None) | Err(_) if !fetched.is_empty() => break,
                Ok(None) => return Err(no_queue(&entry.vhost, &entry.name)),
                Err(error) => return Err(control_error(&error)),
            };
            let GetReply::Message { consumer, seq, record, redelivered, requeues, ready } = reply else {
                break;
            };
            if !no_ack {
                unsettled.seqs.entry(consumer).or_default().extend(std::iter::once(seq));
            }
            let Some((message, _)) = batch::read(&record) else { continue };
            let counted = delivery_count::header_with_count(message.header, requeues);
            let truncated_bytes = truncate.unwrap_or(usize::MAX).min(message.body.len());
            bytes += truncated_bytes + message.header.len();
            fetched.push(FetchedMessage {
                exchange: String::from_utf8_lossy(message.exchange).into_owned(),
                routing_key: String::from_utf8_lossy(message.routing_key).into_owned(),
                redelivered,
                message_count: ready,
                header: counted.unwrap_or_else(|| message.header.to_vec()),
                body: message.body.get(..truncated_bytes).unwrap_or_default().to_vec(),
                body_bytes: message.body.len() as u64,
            });
        }
        Ok(fetched)
    }
}

/// Fetched messages, settled on drop.
struct UnsettledMessages {
    queues: Arc<QueueMailboxes>,
    target: TargetQueue,
    mode: Settlement,
    seqs: BTreeMap<ConsumerId, SeqSet>,
}

impl Drop for UnsettledMessages {
    fn drop(&mut self) {
        for (consumer, seqs) in std::mem::take(&mut self.seqs) {
            self.queues
                .send(self.target, QueueRequest::Settle { consumer, kind: self.mode, ranges: seqs.ranges() });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use bytes::Bytes;
    use warren_broker::batch::{Batch, Message};
    use warren_broker::ids::MailboxLayout;
    use warren_broker::topology::{self, Topology};
    use warren_config::Config;
    use warren_node::base::clock::Clock;
    use warren_node::base::inputs::ShardInput;
    use warren_node::base::requests::{QueueResponse, ReplyTo};
    use warren_node::base::shared::Shared;

    use super::*;
    use crate::admin::control::Control;

    /// Returns a node with one queue. The test acts as its shard.
    fn node() -> (Arc<Shared>, Arc<QueueEntry>) {
        let mut topology = Topology::new(MailboxLayout::single_node(1));
        topology.apply(topology::Command::CreateVhost { name: "v".to_owned() }).unwrap();
        let entry = topology.apply(topology::Command::declare_queue("v", "q", false)).unwrap().queue.unwrap();
        (Arc::new(Shared::single_node(Config::load(None).unwrap(), Clock::start(), topology, 1)), entry)
    }

    async fn next_input(shared: &Shared) -> ShardInput {
        let mut inputs = Vec::new();
        shared.queues.all()[0].wait_until_filled().await;
        shared.queues.all()[0].take(&mut inputs);
        assert_eq!(inputs.len(), 1);
        inputs.remove(0)
    }

    #[tokio::test]
    async fn a_message_fetched_for_a_cancelled_request_is_requeued() {
        let (shared, entry) = node();
        let messages = Control::new(crate::admin::Admin::of_single_node(&shared)).messages();
        let mut request = Box::pin(messages.get_detached(Arc::clone(&entry), 10, Settlement::Withdraw, None));
        assert!(poll_fn(|cx| Poll::Ready(request.as_mut().poll(cx).is_pending())).await);
        let ShardInput::Request(_, QueueRequest::Get { no_ack: false }, reply) = next_input(&shared).await
        else {
            panic!("no message was requested")
        };
        drop(request);
        let message = GetReply::Message {
            consumer: 3,
            seq: 7,
            record: Bytes::new(),
            redelivered: false,
            requeues: 0,
            ready: 9,
        };
        assert!(reply.respond(QueueResponse::Get(Some(message))), "the request was dropped");
        let requeue = next_input(&shared).await;
        let is_requeued = |input: &ShardInput| {
            matches!(input, ShardInput::Request(id, QueueRequest::Settle { consumer: 3, kind: Settlement::Withdraw, ranges }, ReplyTo::None)
                if *id == entry.id && *ranges == [(7, 1)])
        };
        assert!(is_requeued(&requeue));
    }

    /// Removes up to ten messages from a queue that gives these responses.
    async fn get_with(responses: Vec<QueueResponse>) -> FetchResult {
        let (shared, entry) = node();
        let messages = Control::new(crate::admin::Admin::of_single_node(&shared)).messages();
        let shard = async {
            for response in responses {
                let ShardInput::Request(_, QueueRequest::Get { no_ack: true }, reply) =
                    next_input(&shared).await
                else {
                    panic!("no message was requested")
                };
                assert!(reply.respond(response), "the request was dropped");
            }
        };
        tokio::join!(messages.get_detached(entry, 10, Settlement::Ack, None), shard).0
    }

    #[tokio::test]
    async fn removed_messages_are_returned_if_a_later_fetch_fails() {
        for failure in [QueueResponse::Unavailable, QueueResponse::Get(None)] {
            let record =
                Batch::of([Message { header: &[0; 14], body: b"first", ..Message::default() }]).records;
            let message =
                GetReply::Message { consumer: 3, seq: 7, record, redelivered: false, requeues: 0, ready: 9 };
            let fetched = get_with(vec![QueueResponse::Get(Some(message)), failure.clone()]).await.unwrap();
            assert_eq!(fetched.len(), 1);
            assert_eq!(fetched[0].body, b"first");
            get_with(vec![failure]).await.unwrap_err();
        }
    }
}
