//! Direct reply-to: finds the channel that waits for a reply (RabbitMQ: Direct Reply-To).
//!
//! A reply goes from the client task of its sender to that of the receiver, without a shard, a log or a
//! queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_broker::ids::NodeId;
use warren_broker::queue::ConsumerId;

use crate::base::concurrent_map::ConcurrentMap;
use crate::base::inputs::{ClientInput, ClientLink};
use crate::base::node_requests::Request;
use crate::base::shared::Shared;

/// Pseudo-queue that clients consume from and set as `reply_to`.
pub(crate) const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// Prefix of the generated names that replace it in requests.
pub(crate) const REPLY_TO_PREFIX: &str = "amq.rabbitmq.reply-to.";

/// A channel that does not take its replies blocks the senders for at most this time. Its replies are dropped
/// afterwards.
const SLOW_REQUESTER_TIMEOUT_MS: u64 = 1000;

/// Other nodes cannot be blocked. Their replies are dropped while this number of bytes is waiting.
const REMOTE_REPLY_BYTES_MAX: usize = 64 << 20;

/// Returns the prefix for names of one node. It allows other nodes to find the node.
pub(crate) fn reply_to_prefix(node: NodeId) -> String {
    format!("{REPLY_TO_PREFIX}{node}.")
}

/// Returns the node that has generated a name.
fn node_of(name: &str) -> Option<NodeId> {
    name.strip_prefix(REPLY_TO_PREFIX)?.split_once('.')?.0.parse().ok()
}

/// Destination of the replies to one name.
#[derive(Clone, Debug)]
pub(crate) enum ReplyRoute {
    Local(Arc<Requester>),
    Remote(NodeId, Box<str>),
}

/// A reply for a channel on another node.
#[derive(Clone, Debug, Default)]
pub struct RemoteReply {
    pub vhost: Bytes,
    pub name: Bytes,
    pub record: Bytes,
}

/// Asks whether one of a node's channels waits for replies under this name.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct HasReplyConsumer {
    pub(crate) vhost: String,
    pub(crate) name: String,
}

impl Request for HasReplyConsumer {
    const NAME: &'static str = "connections.has_reply_consumer";
    type Response = bool;
    type Responder = Shared;

    async fn answer(self, shared: &Arc<Shared>) -> Self::Response {
        shared.connections.replies.find(&self.vhost, &self.name).is_some()
    }
}

/// All channels that wait for replies.
#[derive(Debug, Default)]
pub struct Replies {
    by_name: ConcurrentMap<String, Arc<Requester>>,
}

impl Replies {
    /// Registers a unique name until [`Self::remove`].
    pub(crate) fn add(&self, name: String, requester: Requester) {
        self.by_name.insert(name, Arc::new(requester));
    }

    pub fn remove(&self, name: &str) {
        self.by_name.remove(name);
    }

    /// Finds the channel for a name in a vhost.
    pub(crate) fn find(&self, vhost: &str, name: &str) -> Option<Arc<Requester>> {
        let found = self.by_name.get(name)?;
        (found.vhost == vhost).then(|| Arc::clone(&found))
    }

    /// Returns the destination for a name: a channel of this node, or another node with a working link.
    pub(crate) fn route(
        &self,
        vhost: &str,
        name: &str,
        is_reached: impl FnOnce(NodeId) -> bool,
    ) -> Option<ReplyRoute> {
        if let Some(found) = self.find(vhost, name) {
            return Some(ReplyRoute::Local(found));
        }
        node_of(name).filter(|node| is_reached(*node)).map(|node| ReplyRoute::Remote(node, name.into()))
    }

    /// Delivers a reply from another node. Returns false if it is dropped, as when the channel no longer exists.
    pub fn deliver_remote(&self, now_ms: u64, reply: &RemoteReply) -> bool {
        let names = std::str::from_utf8(&reply.vhost).ok().zip(std::str::from_utf8(&reply.name).ok());
        let requester = names.and_then(|(vhost, name)| self.find(vhost, name));
        requester.is_some_and(|requester| requester.reply_from_remote(now_ms, &reply.record))
    }
}

/// A channel that waits for replies.
#[derive(Debug)]
pub(crate) struct Requester {
    vhost: String,
    link: Arc<ClientLink>,
    channel: u16,
    consumer: ConsumerId,
    /// Time since the channel takes no replies, Unix milliseconds; 0 if it does.
    full_since_ms: AtomicU64,
    /// Replies were dropped since the channel last took one.
    is_dropping: AtomicBool,
}

impl Requester {
    pub(crate) fn new(vhost: String, link: Arc<ClientLink>, channel: u16, consumer: ConsumerId) -> Self {
        let (full_since_ms, is_dropping) = (AtomicU64::new(0), AtomicBool::new(false));
        Self { vhost, link, channel, consumer, full_since_ms, is_dropping }
    }

    /// Sends a reply that `put` encodes. Drops it and returns false if the channel has taken none for too long.
    pub(crate) fn reply(&self, now_ms: u64, put: impl FnOnce(&mut Vec<u8>)) -> bool {
        if !self.may_accept(now_ms) {
            self.warn_dropping();
            return false;
        }
        let mut record = Vec::new();
        put(&mut record);
        let bytes = record.len();
        let reply = ClientInput::Reply { channel: self.channel, consumer: self.consumer, record };
        self.link.mailbox.push_counted(reply, bytes);
        true
    }

    fn reply_from_remote(&self, now_ms: u64, record: &[u8]) -> bool {
        if self.link.mailbox.bytes() < REMOTE_REPLY_BYTES_MAX {
            self.reply(now_ms, |out| out.extend_from_slice(record))
        } else {
            self.warn_dropping();
            false
        }
    }

    /// Returns whether the channel takes replies or may do so soon. The sender should then wait.
    pub(crate) fn may_accept(&self, now_ms: u64) -> bool {
        self.has_capacity() || now_ms < self.wait_until_ms(now_ms)
    }

    /// Returns whether the channel takes replies without delay.
    pub(crate) fn has_capacity(&self) -> bool {
        let has_capacity = self.link.mailbox.has_capacity();
        if has_capacity && self.full_since_ms.load(Ordering::Relaxed) != 0 {
            self.full_since_ms.store(0, Ordering::Relaxed);
            self.is_dropping.store(false, Ordering::Relaxed);
        }
        has_capacity
    }

    /// Waits until the channel takes replies again.
    pub(crate) async fn capacity_available(&self) {
        self.link.mailbox.capacity_available().await;
    }

    /// Returns how long to wait for a blocked channel, in Unix milliseconds.
    pub(crate) fn wait_until_ms(&self, now_ms: u64) -> u64 {
        let now_ms = now_ms.max(1);
        let since = self.full_since_ms.compare_exchange(0, now_ms, Ordering::Relaxed, Ordering::Relaxed);
        since.err().unwrap_or(now_ms) + SLOW_REQUESTER_TIMEOUT_MS
    }

    fn warn_dropping(&self) {
        if !self.is_dropping.swap(true, Ordering::Relaxed) {
            let (connection, channel) = (self.link.id, self.channel);
            tracing::warn!(connection, channel, "a client is not reading its direct replies: dropping them");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::mailbox::Mailbox;

    fn requester(bytes_max: usize) -> (Arc<ClientLink>, Requester) {
        let link = Arc::new(ClientLink { id: 1, mailbox: Mailbox::new(bytes_max) });
        (Arc::clone(&link), Requester::new("/".to_owned(), link, 1, 1))
    }

    fn taken(link: &ClientLink) -> usize {
        let mut inputs = Vec::new();
        link.mailbox.take(&mut inputs);
        inputs.len()
    }

    #[test]
    fn a_blocked_channel_delays_senders_until_a_timeout_and_then_loses_replies() {
        let (link, requester) = requester(10);
        let reply = |now_ms| requester.reply(now_ms, |record| record.resize(6, 0));
        (0..2).for_each(|_| assert!(reply(5000)));
        assert!(!requester.has_capacity());
        assert_eq!(requester.wait_until_ms(5000), 5000 + SLOW_REQUESTER_TIMEOUT_MS);
        reply(5000 + SLOW_REQUESTER_TIMEOUT_MS - 1);
        assert!(!reply(5000 + SLOW_REQUESTER_TIMEOUT_MS));
        assert!(!requester.may_accept(5000 + SLOW_REQUESTER_TIMEOUT_MS));
        assert_eq!(taken(&link), 3);
        reply(9000);
        assert!(requester.may_accept(9000));
        assert_eq!(taken(&link), 1);
    }

    #[test]
    fn a_name_identifies_its_node() {
        let replies = Replies::default();
        let route = |name: &str, reached: NodeId| replies.route("/", name, |node| node == reached);
        let name = reply_to_prefix(7) + "x";
        assert!(matches!(route(&name, 7), Some(ReplyRoute::Remote(7, same)) if *same == *name));
        assert!(route(&name, 8).is_none());
        replies.add(name.clone(), requester(10).1);
        assert!(matches!(route(&name, 7), Some(ReplyRoute::Local(_))));
        for invalid in ["", "7.a", "amq.rabbitmq.reply-to.7", "amq.rabbitmq.reply-to.x.a"] {
            assert!(route(invalid, 7).is_none(), "{invalid}");
        }
    }

    #[test]
    fn a_name_is_valid_in_its_vhost_until_it_is_removed() {
        let replies = Replies::default();
        replies.add("n".to_owned(), requester(10).1);
        assert!(replies.find("/", "n").is_some());
        assert!(replies.find("other", "n").is_none());
        replies.remove("n");
        assert!(replies.find("/", "n").is_none());
    }
}
