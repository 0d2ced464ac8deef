//! Large publishes: their bodies are not copied, and a shared memory budget limits how many are received at a
//! time.

use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;

use super::Client;
use super::publish::send_batch;
use super::session::Session;
use crate::broker::batch::{Batch, Message, PREFIX_BYTES_MAX};
use crate::broker::channel::outgoing::{ClosedBatch, PendingConfirms};
use crate::broker::ids::TargetQueue;
use crate::node::resources::large_message_budget::Usage;
use crate::protocol::error::AmqpError;
use crate::protocol::inbound::{LARGE_PUBLISH_HEADROOM, LargePublish};
use crate::storage::shared_buffers::share;

/// Time after which a small decrease of the usage is reported. An idle connection wakes once after this time.
const USAGE_REPORT_INTERVAL_MS: u64 = super::IDLE_AFTER_MS;

const _: () =
    assert!(PREFIX_BYTES_MAX <= LARGE_PUBLISH_HEADROOM, "a record's header must fit before a received body");

/// A large publish that was checked and routed. Its body is still in the receive buffer.
#[derive(Debug)]
pub(super) struct PreparedPublish {
    /// Channel number and epoch.
    channel: (u16, u32),
    targets: Vec<TargetQueue>,
    persistent: bool,
    number: Option<u64>,
    prefix: Vec<u8>,
}

impl PreparedPublish {
    pub(super) fn of(
        message: &Message<'_>,
        channel: (u16, u32),
        targets: &[TargetQueue],
        number: Option<u64>,
    ) -> Self {
        let mut prefix = Vec::with_capacity(PREFIX_BYTES_MAX);
        message.encode_prefix(&mut prefix);
        Self { channel, targets: targets.to_vec(), persistent: message.persistent, number, prefix }
    }
}

/// How the current publish is handled.
#[derive(Debug, Default)]
pub(super) enum LargePublishState {
    /// Copied into batches.
    #[default]
    NotLarge,
    /// Large. The record is built in the receive buffer, unless the header has to change.
    Expected,
    Prepared(PreparedPublish),
}

impl Session {
    pub(super) fn publish_large(&mut self, publish: LargePublish) -> Result<(), AmqpError> {
        self.large_publish = LargePublishState::Expected;
        let result = self.publish(&publish.publish());
        if let LargePublishState::Prepared(prepared) = std::mem::take(&mut self.large_publish) {
            self.send_prepared(prepared, publish.into_bytes());
        }
        result
    }

    fn send_prepared(&mut self, publish: PreparedPublish, mut bytes: Vec<u8>) {
        let start = LARGE_PUBLISH_HEADROOM.saturating_sub(publish.prefix.len());
        if let Some(headroom) = bytes.get_mut(start..LARGE_PUBLISH_HEADROOM) {
            headroom.copy_from_slice(&publish.prefix);
        }
        let records = share(Bytes::from(bytes).slice(start..), publish.targets.len());
        self.sent_large_bytes += records.len();
        // Earlier publishes must keep their place.
        self.send_batches();
        for target in publish.targets {
            let (channel, epoch) = publish.channel;
            let confirm =
                publish.number.map(|number| PendingConfirms { channel, epoch, ranges: vec![(number, 1)] });
            let persistent = u32::from(publish.persistent);
            let batch = Batch { records: records.clone(), count: 1, persistent, ..Batch::default() };
            send_batch(
                &self.shared,
                &self.link,
                &mut self.full_receivers,
                ClosedBatch { target, batch, confirm },
            );
        }
    }

    /// Gives the connection's share of the large-message budget back.
    pub(super) fn leave_budget(&mut self) {
        self.budget_retry_ms = None;
        self.set_budget_usage(Usage::default());
    }

    /// Reports the connection's usage if it differs much from the last report, or if that is old.
    pub(super) fn report_budget_usage(&mut self, usage: Usage) {
        if usage.differs_much_from(self.budget_usage)
            || self.now_ms >= self.budget_reported_ms + USAGE_REPORT_INTERVAL_MS
        {
            self.set_budget_usage(usage);
        }
    }

    fn set_budget_usage(&mut self, usage: Usage) {
        self.budget_reported_ms = self.now_ms;
        if std::mem::replace(&mut self.budget_usage, usage) != usage {
            self.shared.large_message_budget.set_usage(&self.link, &self.permissions.identity.name, usage);
        }
    }

    /// Whether reading must wait until other connections have finished their large messages.
    pub(super) fn waits_for_budget(&self) -> bool {
        self.budget_retry_ms.is_some()
    }
}

impl Client {
    /// Reports the memory used for incomplete messages and open transactions, and requests permission to
    /// continue. Called once per loop.
    pub(super) async fn update_budget(&mut self) {
        let session = &mut self.session;
        if session.full_receivers.is_empty() {
            session.sent_large_bytes = 0;
        }
        let unhandled_bytes = self.read.len() - self.consumed;
        let incomplete_bytes =
            self.inbound.incomplete_bytes() + session.transactions.bytes() + unhandled_bytes;
        session.report_budget_usage(Usage::new(incomplete_bytes, session.sent_large_bytes));
        let budget = &session.shared.large_message_budget;
        if session.budget_usage.is_empty() || !budget.is_exceeded() {
            session.budget_retry_ms = None;
            return;
        }
        // Connections without input do not wait in the queue for the budget.
        let has_input = poll_fn(|cx| Poll::Ready(self.socket.poll_read_ready(cx).is_ready())).await;
        session.budget_retry_ms = if !session.full_receivers.is_empty() {
            // Reading is stopped by a full shard already. The connection keeps its place.
            budget.keep_turn(&session.link);
            None
        } else if !has_input {
            budget.yield_turn(&session.link, session.now_ms);
            None
        } else {
            budget.try_continue(&session.link, session.now_ms).err()
        };
    }

    /// Drops incomplete messages of a closed connection. The client may take long to answer the close.
    pub(super) fn drop_incomplete_if_closed(&mut self) {
        if self.inbound.incomplete_bytes() > 0 && !self.session.connection.is_running() {
            self.inbound.skip_to_close_ok();
            self.session.leave_budget();
        }
    }
}
