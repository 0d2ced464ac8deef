//! Large publishes, whose bodies are not copied.
//!
//! The records of a shard reach the log in their order, so all its queues would wait while a body of many megabytes is
//! written. The log therefore writes such a body first, in pieces, and only its own connection waits for that.

use std::sync::Arc;

use bytes::Bytes;
use warren_broker::arguments::QueueType;
use warren_broker::batch::{Batch, Message, PREFIX_BYTES_MAX};
use warren_broker::channel::ChannelId;
use warren_broker::channel::outgoing::{ClosedBatch, PendingConfirms};
use warren_broker::ids::TargetQueue;
use warren_broker::topology::Topology;
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::{LARGE_PUBLISH_HEADROOM, LargePublish};
use warren_storage::ReadableLog;
use warren_storage::shared_buffers::share;

use super::Publisher;
use crate::base::inputs::ClientInput;
use crate::base::shared::Shared;
use crate::clients::connection::context::Context;

const _: () =
    assert!(PREFIX_BYTES_MAX <= LARGE_PUBLISH_HEADROOM, "a record's header must fit before a received body");

/// A large publish that was checked and routed. Its body is still in the receive buffer.
#[derive(Debug)]
pub(super) struct PreparedPublish {
    channel: ChannelId,
    targets: Vec<TargetQueue>,
    persistent: bool,
    number: Option<u64>,
    prefix: Vec<u8>,
}

impl PreparedPublish {
    #[inline(never)]
    pub(super) fn new(
        shared: &Shared,
        message: &Message<'_>,
        channel: ChannelId,
        targets: &[TargetQueue],
        number: Option<u64>,
    ) -> Box<Self> {
        // The targets share one record. Each that stores all messages would copy it to mark it as persistent,
        // so a fan-out to many quorum queues would need the memory for as many copies.
        let persistent = message.persistent || any_stores_all(&shared.topology(), targets);
        let mut prefix = Vec::with_capacity(PREFIX_BYTES_MAX);
        Message { persistent, ..*message }.encode_prefix(&mut prefix);
        Box::new(Self { channel, targets: targets.to_vec(), persistent, number, prefix })
    }

    /// Builds the record in the receive buffer.
    fn record(&self, mut bytes: Vec<u8>) -> Bytes {
        let start = LARGE_PUBLISH_HEADROOM.saturating_sub(self.prefix.len());
        if let Some(headroom) = bytes.get_mut(start..LARGE_PUBLISH_HEADROOM) {
            headroom.copy_from_slice(&self.prefix);
        }
        share(Bytes::from(bytes).slice(start..), self.targets.len())
    }
}

impl Publisher {
    pub(in crate::clients::connection) fn publish_large(
        &mut self,
        context: &mut Context,
        publish: Box<LargePublish>,
    ) -> Result<(), (AmqpError, Box<LargePublish>)> {
        let prepared = match self.check_and_send(context, &publish.publish(), true) {
            Ok(Some(prepared)) => prepared,
            Ok(None) => return Ok(()),
            Err(error) => return Err((error, publish)),
        };
        let mut records = prepared.record(publish.into_bytes());
        let PreparedPublish { channel, targets, persistent, number, .. } = *prepared;
        self.sent_large_bytes += records.len();
        // Earlier publishes must keep their place.
        self.send_batches(context);
        let is_logged_here = |target: &TargetQueue| target.durable && context.shared.queues.is_local(*target);
        if let Some(log) = context.clients.log.as_ref().filter(|log| log.is_large(&records))
            && persistent
            // A publisher that repeats its message for a full queue would keep the disk busy for nothing.
            && !self.was_refused
            && targets.iter().any(is_logged_here)
        {
            let link = Arc::clone(&context.link);
            records = log.write_ahead(records, Box::new(move || link.mailbox.push(ClientInput::BodyWritten)));
            self.order.hold_for_log();
        }
        let batch = Batch { records, count: 1, persistent: persistent.into(), ..Batch::default() };
        for target in targets {
            let confirm = number.map(|number| PendingConfirms::of_one(channel, number));
            let closed = ClosedBatch { target, batch: batch.clone(), confirm };
            self.order.send_batch(context, &mut self.full_receivers, closed);
        }
        Ok(())
    }

    /// Whether a message is held until the log has its body.
    pub(in crate::clients::connection) fn is_writing_ahead(&self) -> bool {
        self.order.is_holding()
    }

    pub(in crate::clients::connection) fn on_body_written(&mut self) {
        self.order.on_body_written();
    }
}

/// Whether one of the queues stores messages whatever their delivery mode.
fn any_stores_all(topology: &Topology, targets: &[TargetQueue]) -> bool {
    let mut queues = targets.iter().filter_map(|target| topology.queue_by_id(target.id));
    queues.any(|queue| queue.settings.queue_type != QueueType::Classic)
}
