//! State of one channel: publish numbers, routes, deliveries, consumers and limits. Does no I/O.

pub mod channels;
pub mod confirm;
pub mod consumers;
pub mod outgoing;
pub mod routes;
pub mod transaction;
pub mod unacked;

use std::sync::Arc;

use bytes::Bytes;
use warren_protocol::translation::{Credit, Link};

use super::counts::MessageCounts;
use super::queue::{ConsumerId, SharedPrefetch};
use confirm::ConfirmTracker;
use consumers::ChannelConsumers;
use routes::RouteCache;
use transaction::Transaction;
use unacked::Unacked;

/// Identifies a channel of a connection, also after its number was used again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ChannelId {
    pub number: u16,
    /// See [`Channel::epoch`].
    pub epoch: u32,
}

#[derive(Debug, Default)]
pub struct Channel {
    /// Distinguishes this channel from earlier ones with the same number.
    pub epoch: u32,
    /// Present in confirm mode.
    pub confirms: Option<ConfirmTracker>,
    /// Present in transaction mode.
    pub transaction: Option<Box<Transaction>>,
    pub routes: RouteCache,
    /// Deliveries that are not settled.
    pub unacked: Unacked,
    pub consumers: ChannelConsumers,
    /// The consumer of `amq.rabbitmq.reply-to`.
    pub reply_consumer: Option<ReplyConsumer>,
    /// `basic.qos` without `global`: prefetch of consumers that start from now on; 0 means unlimited.
    pub prefetch: u16,
    /// `basic.qos` with `global`: prefetch of the whole channel, until `basic.qos` without `global` replaces
    /// it.
    pub shared_prefetch: Arc<SharedPrefetch>,
    /// The last credit that a translator has set. Such a channel has only one consumer, so its tags count the deliveries.
    pub credit: Option<Credit>,
    /// The purpose that a translator has named.
    pub link: Option<Box<Link>>,
    /// The queue declared last, which an empty queue name refers to.
    pub last_queue: Option<String>,
    pub counts: MessageCounts,
}

/// The consumer for direct reply-to; a channel can have one (RabbitMQ: Direct Reply-To).
#[derive(Clone, Debug)]
pub struct ReplyConsumer {
    /// Unique in the cluster.
    pub id: ConsumerId,
    /// Unique on the channel.
    pub tag: Bytes,
    /// Reply address that requests carry in `reply-to`. Hard to guess.
    pub name: String,
}

impl Channel {
    #[must_use]
    pub fn new(epoch: u32) -> Self {
        Self { epoch, ..Self::default() }
    }

    /// Whether a consumer of the channel has this tag.
    #[must_use]
    pub fn has_tag(&self, tag: &[u8]) -> bool {
        self.consumers.has_tag(tag) || self.reply_consumer.as_ref().is_some_and(|replies| replies.tag == tag)
    }
}
