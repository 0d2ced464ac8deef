//! Keeps a connection's messages for one queue in order if some of them pass an exchange with deduplication.
//!
//! Those take a detour through the internal queue of the exchange, which may be in another shard or on another node.
//! A later message that goes to the queue directly, or through another such exchange, could overtake them. So a message
//! that changes the path to a queue is held, and the connection reads nothing more, until the earlier messages have
//! their results. Publishers that keep to one path for each queue never wait.
//!
//! Direct messages are not tracked, because they are the fast path. On this node the mailbox of the queue keeps them
//! before a later detour. For other nodes an empty batch follows them, and the detour waits for its result.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_core::broker::batch::Batch;
use warren_core::broker::channel::ChannelId;
use warren_core::broker::channel::outgoing::{ClosedBatch, PendingConfirms};
use warren_core::broker::ids::{QueueId, TargetQueue};
use warren_core::broker::maps::{Map, Set};

use super::backpressure::FullReceivers;
use super::{Publisher, publisher_id, reply_to, send_batch};
use super::{publish_request, send_now};
use crate::base::inputs::ShardInput;
use crate::base::requests::QueueRequest;
use crate::clients::connection::context::Context;

/// A connection whose detours never all complete waits for them when they have gone to this number of queues.
const PATHS_MAX: usize = 100_000;

#[derive(Default)]
pub(super) struct PublishOrder {
    /// For the target queues of incomplete detours: the internal queue on their path.
    paths: Map<QueueId, QueueId>,
    /// The confirm numbers of incomplete detours and empty batches.
    awaited: Set<(Option<ChannelId>, u64)>,
    /// The mailboxes for other nodes and groups that direct messages may not have passed yet.
    direct_shards: Vec<u16>,
    /// All mailboxes for other nodes and groups that have got messages of this connection.
    remote_shards: BTreeSet<u16>,
    /// Present while the connection waits: the messages of the one publish that has changed a path, or is large.
    held: Option<Vec<Held>>,
    /// The held message is large, and the log is writing its body.
    awaits_log: bool,
    last_number: u64,
}

enum Held {
    Direct(TargetQueue, QueueRequest, Option<PendingConfirms>),
    Detour(Detour),
}

/// A message for the internal queue of an exchange with deduplication.
pub(super) struct Detour {
    pub(super) internal_queue: TargetQueue,
    pub(super) targets: Vec<TargetQueue>,
    pub(super) request: QueueRequest,
    pub(super) confirm: Option<PendingConfirms>,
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
    pub(super) fn has_detours(&self) -> bool {
        !self.awaited.is_empty()
    }

    #[inline]
    pub(super) fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    /// Whether the held messages can be sent now.
    pub(super) fn can_release(&self) -> bool {
        self.is_holding() && !self.has_detours() && !self.awaits_log
    }

    /// Whether a direct message for this queue could overtake a detour.
    pub(super) fn has_detour_to(&self, target: &TargetQueue) -> bool {
        self.paths.contains_key(&target.id)
    }

    /// Holds the next messages until all detours are complete.
    pub(super) fn hold(&mut self) {
        self.held.get_or_insert_default();
    }

    /// Holds the next message until [`Self::on_body_written`].
    pub(super) fn hold_for_log(&mut self) {
        self.hold();
        self.awaits_log = true;
    }

    pub(super) fn on_body_written(&mut self) {
        self.awaits_log = false;
    }

    #[inline(always)]
    pub(super) fn send_direct(&mut self, context: &Context, full: &mut FullReceivers, batch: ClosedBatch) {
        self.send_request(context, full, batch.target, publish_request(context, batch.batch), batch.confirm);
    }

    /// Sends or holds a request that goes directly to its queue.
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
            return held.push(Held::Direct(target, request, confirm));
        }
        self.note_direct(context, target);
        send_now(context, full, target, request, confirm);
    }

    /// Notes a message that goes directly to its queue.
    #[inline]
    pub(super) fn note_direct(&mut self, context: &Context, TargetQueue { shard, .. }: TargetQueue) {
        if usize::from(shard) >= context.shared.queues.local().len() && !self.direct_shards.contains(&shard) {
            self.direct_shards.push(shard);
            self.remote_shards.insert(shard);
        }
    }

    /// Sends or holds a detour. Earlier direct messages must have been sent.
    pub(super) fn send_detour(&mut self, context: &Context, full: &mut FullReceivers, detour: Detour) {
        for target in &detour.targets {
            let changes_path = match self.paths.get(&target.id) {
                Some(path) => *path != detour.internal_queue.id,
                None => self.paths.len() >= PATHS_MAX,
            };
            if changes_path {
                self.hold();
            }
            if let Some(at) = self.direct_shards.iter().position(|shard| *shard == target.shard) {
                self.direct_shards.swap_remove(at);
                let confirm = Some(self.await_result(None));
                send_batch(context, full, ClosedBatch { target: *target, batch: Batch::default(), confirm });
                self.hold();
            }
        }
        if let Some(held) = &mut self.held {
            return held.push(Held::Detour(detour));
        }
        let Detour { internal_queue, targets, request, confirm } = detour;
        let confirm = if targets.is_empty() { confirm } else { Some(self.await_result(confirm)) };
        self.paths.extend(targets.iter().map(|target| (target.id, internal_queue.id)));
        if usize::from(internal_queue.shard) >= context.shared.queues.local().len() {
            self.remote_shards.insert(internal_queue.shard);
        }
        let bytes = request.message_bytes();
        let input = ShardInput::Request(internal_queue.id, request, reply_to(context, confirm));
        context.shared.queues.of(internal_queue).push_counted(input, bytes);
        // The internal queue does not apply back-pressure for its targets, so the publisher must.
        targets.iter().chain([&internal_queue]).for_each(|target| {
            full.add_if_full(
                &context.shared.clock,
                &context.shared.queues,
                &context.shared.resources,
                *target,
            );
        });
    }

    /// Returns the confirm by which [`Self::on_result`] recognises the result of one message.
    fn await_result(&mut self, confirm: Option<PendingConfirms>) -> PendingConfirms {
        let confirm = confirm.unwrap_or_else(|| self.own_confirm());
        self.awaited.extend(confirm.ranges.iter().map(|(number, _)| (confirm.channel, *number)));
        confirm
    }

    /// Returns a confirm that belongs to no channel, for a result that the connection itself needs.
    pub(super) fn own_confirm(&mut self) -> PendingConfirms {
        self.last_number += 1;
        PendingConfirms { channel: None, ranges: vec![(self.last_number, 1)] }
    }

    #[inline]
    pub(super) fn on_result(&mut self, confirm: &PendingConfirms) {
        if !self.has_detours() {
            return;
        }
        for number in confirm.ranges.iter().flat_map(|(first, count)| *first..first + count) {
            self.awaited.remove(&(confirm.channel, number));
        }
        if !self.has_detours() {
            self.paths.clear();
        }
    }

    /// Sends the held messages.
    pub(super) fn release(&mut self, context: &Context, full: &mut FullReceivers) {
        self.paths.clear();
        for held in self.held.take().into_iter().flatten() {
            match held {
                Held::Direct(target, request, confirm) => {
                    self.send_request(context, full, target, request, confirm);
                }
                Held::Detour(detour) => self.send_detour(context, full, detour),
            }
        }
    }
}
