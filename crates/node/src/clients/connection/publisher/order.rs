//! Sends a connection's messages to their queues, in the order in which they were published.
//!
//! While the log writes the body of a large message (see `large.rs`), that message is held, and the connection reads
//! nothing more. So no later message can overtake it.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_broker::channel::outgoing::{ClosedBatch, PendingConfirms};
use warren_broker::ids::TargetQueue;

use super::backpressure::FullReceivers;
use super::{Publisher, publisher_id};
use super::{publish_request, send_now};
use crate::base::inputs::ShardInput;
use crate::base::requests::QueueRequest;
use crate::clients::connection::context::Context;

#[derive(Default)]
pub(super) struct PublishOrder {
    /// All mailboxes for other nodes and groups that have got messages of this connection.
    remote_shards: BTreeSet<u16>,
    /// Present while the connection waits: the requests of one large publish.
    held: Option<Vec<(TargetQueue, QueueRequest, Option<PendingConfirms>)>>,
    /// The log is still writing the body of the held message.
    awaits_log: bool,
}

impl Publisher {
    /// Returns a receiver that ends when other nodes and groups have answered all publishes of this connection so far.
    /// Returns `None` if there were none.
    pub(in crate::clients::connection) fn await_remote(
        &self,
        context: &Context,
    ) -> Option<oneshot::Receiver<()>> {
        self.order.remote_shards.first()?;
        let (waiter, ended) = oneshot::channel();
        let waiter = Arc::new(waiter);
        for shard in &self.order.remote_shards {
            let input = ShardInput::AwaitPublishes(publisher_id(context), Arc::clone(&waiter));
            context.shared.queues.all()[usize::from(*shard)].push(input);
        }
        Some(ended)
    }
}

impl PublishOrder {
    #[inline]
    pub(super) fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    /// Whether the held message can be sent now.
    pub(super) fn can_release(&self) -> bool {
        self.is_holding() && !self.awaits_log
    }

    /// Holds the next message until [`Self::on_body_written`].
    pub(super) fn hold_for_log(&mut self) {
        self.held.get_or_insert_default();
        self.awaits_log = true;
    }

    pub(super) fn on_body_written(&mut self) {
        self.awaits_log = false;
    }

    #[inline(always)]
    pub(super) fn send_batch(&mut self, context: &Context, full: &mut FullReceivers, batch: ClosedBatch) {
        self.send_request(context, full, batch.target, publish_request(context, batch.batch), batch.confirm);
    }

    /// Sends or holds a request.
    #[inline(always)]
    pub(super) fn send_request(
        &mut self,
        context: &Context,
        full: &mut FullReceivers,
        target: TargetQueue,
        request: QueueRequest,
        confirm: Option<PendingConfirms>,
    ) {
        if let Some(held) = &mut self.held {
            return held.push((target, request, confirm));
        }
        self.note_sent(context, target);
        send_now(context, full, target, request, confirm);
    }

    /// Notes that a queue gets a message, for [`Publisher::await_remote`].
    #[inline]
    pub(super) fn note_sent(&mut self, context: &Context, TargetQueue { shard, .. }: TargetQueue) {
        if usize::from(shard) >= context.shared.queues.local().len() {
            self.remote_shards.insert(shard);
        }
    }

    /// Sends the held message.
    pub(super) fn release(&mut self, context: &Context, full: &mut FullReceivers) {
        for (target, request, confirm) in self.held.take().unwrap_or_default() {
            self.send_request(context, full, target, request, confirm);
        }
    }
}
