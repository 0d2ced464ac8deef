//! Large publishes, whose bodies are not copied.

use bytes::Bytes;
use warren_core::broker::batch::{Batch, Message, PREFIX_BYTES_MAX};
use warren_core::broker::channel::ChannelId;
use warren_core::broker::channel::outgoing::{ClosedBatch, PendingConfirms};
use warren_core::broker::ids::TargetQueue;
use warren_core::protocol::inbound::LARGE_PUBLISH_HEADROOM;
use warren_storage::shared_buffers::share;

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
    pub(super) fn of(
        message: &Message<'_>,
        channel: ChannelId,
        targets: &[TargetQueue],
        number: Option<u64>,
    ) -> Self {
        let mut prefix = Vec::with_capacity(PREFIX_BYTES_MAX);
        message.encode_prefix(&mut prefix);
        Self { channel, targets: targets.to_vec(), persistent: message.persistent, number, prefix }
    }

    /// Builds the record in the receive buffer. Returns its size, and a batch for each target.
    pub(super) fn into_batches(self, mut bytes: Vec<u8>) -> (usize, impl Iterator<Item = ClosedBatch>) {
        let Self { channel, targets, persistent, number, prefix } = self;
        let start = LARGE_PUBLISH_HEADROOM.saturating_sub(prefix.len());
        if let Some(headroom) = bytes.get_mut(start..LARGE_PUBLISH_HEADROOM) {
            headroom.copy_from_slice(&prefix);
        }
        let records = share(Bytes::from(bytes).slice(start..), targets.len());
        let length = records.len();
        let batches = targets.into_iter().map(move |target| {
            let confirm = number.map(|number| PendingConfirms { channel, ranges: vec![(number, 1)] });
            let batch = Batch {
                records: records.clone(),
                count: 1,
                persistent: persistent.into(),
                ..Batch::default()
            };
            ClosedBatch { target, batch, confirm }
        });
        (length, batches)
    }
}
