//! Incomplete requests by number.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_broker::batch::{mark_as_duplicates, split_records};
use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_broker::named::Failure;
use warren_broker::source::Source;
use warren_node::base::cluster::ClusterState;
use warren_node::base::requests::{QueueRequest, ReplyTo};

use crate::queue_requests::ForwardedRequest;

/// Approximate memory of a request besides its messages.
const REQUEST_OVERHEAD_BYTES: usize = 128;
/// Limits for one batch. A single larger request is sent alone.
const SEND_BYTES_MAX: usize = 1024 * 1024;
const SEND_REQUESTS_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) queue: QueueId,
    pub(super) request: QueueRequest,
    /// Positions of the messages that the queue has rejected.
    pub(super) rejected: Vec<(u32, u32)>,
    /// The queue has rejected all messages of a publisher, because it is deleted.
    pub(super) is_queue_gone: bool,
    pub(super) failure: Option<Failure>,
    pub(super) reply: ReplyTo,
    bytes: usize,
    /// A closing connection waits until this is dropped.
    waiters: Vec<Arc<oneshot::Sender<()>>>,
}

impl PendingRequest {
    pub(super) fn new(queue: QueueId, operation: QueueRequest, reply: ReplyTo) -> Self {
        let bytes = match &operation {
            QueueRequest::Settle { ranges, .. } | QueueRequest::RecoverDeliveries { ranges, .. } => {
                size_of_val(ranges.as_slice())
            }
            request => request.message_bytes(),
        };
        Self {
            queue,
            request: operation,
            rejected: Vec::new(),
            is_queue_gone: false,
            failure: None,
            reply,
            bytes: bytes + REQUEST_OVERHEAD_BYTES,
            waiters: Vec::new(),
        }
    }

    /// Returns whether the server remembers the request permanently. Such requests keep their number when
    /// they are repeated.
    fn is_recorded(&self) -> bool {
        matches!(
            self.request,
            QueueRequest::Publish { .. } | QueueRequest::ChangeWaiting { .. } | QueueRequest::Settle { .. }
        ) || self.request.effective_commit().is_some()
    }

    /// Returns whether the client no longer waits for a reply that only the client needs.
    pub(super) fn is_abandoned(&self) -> bool {
        matches!(self.request, QueueRequest::Get { .. } | QueueRequest::Consume(_))
            && !self.reply.is_waiting()
    }

    fn to_forwarded(&self) -> ForwardedRequest {
        let operation = match &self.request {
            // The leader never gets `no_ack`; this node acknowledges the message when it has arrived here. Otherwise
            // the leader would remove it at once, and a link that breaks before the response would lose it.
            QueueRequest::Get { .. } => QueueRequest::Get { no_ack: false },
            request => request.clone(),
        };
        ForwardedRequest { queue: self.queue, operation }
    }

    /// Returns the dead letters of this request to their shards, because their target is unavailable.
    pub(super) fn set_aside(self) {
        let (QueueRequest::Publish { batch, .. }, ReplyTo::Tickets(tickets)) = (self.request, self.reply)
        else {
            return debug_unreachable!("`must_set_aside` selects only dead letters with tickets");
        };
        for (ticket, record) in tickets.into_iter().flatten().zip(split_records(batch.records)) {
            ticket.set_aside(self.queue, record);
        }
    }

    fn dead_letter_bytes(&self) -> usize {
        if self.request.has_dead_letters() { self.bytes } else { 0 }
    }

    pub(super) fn has_publishes(&self) -> bool {
        self.request.message_bytes() > 0 && !self.request.has_dead_letters()
    }
}

/// Incomplete requests by number. One request may stay for days while millions after it complete, so
/// completed ones take no memory.
#[derive(Debug)]
pub(super) struct InFlight {
    requests: BTreeMap<u64, PendingRequest>,
    next_number: u64,
    /// Number of the next request to send.
    next_unsent: u64,
    bytes: usize,
    /// Part of `bytes` that belongs to dead letters.
    dead_letter_bytes: usize,
}

impl InFlight {
    pub(super) fn new() -> Self {
        Self { requests: BTreeMap::new(), next_number: 1, next_unsent: 1, bytes: 0, dead_letter_bytes: 0 }
    }

    /// Returns the number below which all results are known.
    pub(super) fn completed_below(&self) -> u64 {
        self.requests.first_key_value().map_or(self.next_number, |(number, _)| *number)
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Returns whether a client may wait for the result of an unsent request. Acknowledgements and refills have none.
    pub(super) fn has_awaited(&self) -> bool {
        self.requests.range(self.next_unsent..).any(|(_, pending)| {
            !matches!(pending.request, QueueRequest::Settle { .. } | QueueRequest::RefillWindow(..))
                || !matches!(pending.reply, ReplyTo::None)
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the size of all waiting dead letters.
    pub(super) fn dead_letter_bytes(&self) -> usize {
        self.dead_letter_bytes
    }

    pub(super) fn push(&mut self, pending: PendingRequest) {
        self.bytes += pending.bytes;
        self.dead_letter_bytes += pending.dead_letter_bytes();
        self.requests.insert(self.next_number, pending);
        self.next_number += 1;
    }

    /// Keeps `waiter` until the present publishes of a connection are complete.
    pub(super) fn await_publishes(&mut self, publisher: u32, waiter: &Arc<oneshot::Sender<()>>) {
        for pending in self.requests.values_mut() {
            if pending.request.publisher() == Some(publisher) {
                pending.waiters.push(Arc::clone(waiter));
            }
        }
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut PendingRequest> {
        self.requests.get_mut(&number)
    }

    /// Removes a completed request.
    pub(super) fn take(&mut self, number: u64) -> Option<PendingRequest> {
        let pending = self.requests.remove(&number)?;
        self.bytes -= pending.bytes;
        self.dead_letter_bytes -= pending.dead_letter_bytes();
        // Skip completed requests at the start, sent or not. Every batch tells the server the number below which all
        // are complete.
        self.next_unsent = self.next_unsent.max(self.completed_below());
        Some(pending)
    }

    /// Returns the numbers from `first` to `last` that incomplete requests may have.
    pub(super) fn numbers(&self, first: u64, last: u64) -> Range<u64> {
        first.max(self.completed_below())..last.saturating_add(1).min(self.next_number)
    }

    /// Removes and returns all requests that match, in order.
    pub(super) fn take_if(&mut self, fits: impl Fn(&PendingRequest) -> bool) -> Vec<PendingRequest> {
        self.numbers_where(fits).into_iter().filter_map(|number| self.take(number)).collect()
    }

    pub(super) fn numbers_where(&self, fits: impl Fn(&PendingRequest) -> bool) -> Vec<u64> {
        self.requests.iter().filter(|(_, pending)| fits(pending)).map(|(number, _)| *number).collect()
    }

    /// Marks the dead letters of leaders that were replaced while the server could not be reached. The server does the same,
    /// but one that is no member of their group forgets the later leader when it restarts.
    pub(super) fn mark_late_transfers(&mut self, cluster: &ClusterState) {
        for pending in self.requests.values_mut() {
            if let QueueRequest::Publish { batch, source, leadership: Some(leadership) } =
                &mut pending.request
                && !source.is_commit()
                && cluster.is_replaced(*leadership)
            {
                batch.records = mark_as_duplicates(&batch.records);
            }
        }
    }

    /// Marks the dead letters that were sent, before they are sent again. The server may have forgotten the session,
    /// or a new leader of their source queue may have sent them in the meantime.
    pub(super) fn mark_sent_transfers(&mut self) {
        for (_, pending) in self.requests.range_mut(..self.next_unsent) {
            // Targets recognise committed messages by their key.
            if let QueueRequest::Publish {
                batch, source: Source::DeadLetters | Source::AtLeastOnce, ..
            } = &mut pending.request
            {
                batch.records = mark_as_duplicates(&batch.records);
            }
        }
    }

    /// Marks the publishes that were sent to a home node, which does not recognise their repetition in a new session.
    pub(super) fn mark_sent_publishes(&mut self) {
        for (_, pending) in self.requests.range_mut(..self.next_unsent) {
            if let QueueRequest::Publish { batch, source, .. } = &mut pending.request
                && source.is_client()
            {
                batch.records = mark_as_duplicates(&batch.records);
            }
        }
    }

    /// Marks all requests as unsent. Returns those that the server does not remember; they must be repeated
    /// under new numbers.
    pub(super) fn rewind(&mut self) -> Vec<PendingRequest> {
        self.mark_sent_transfers();
        let removed = self.take_if(|pending| !pending.is_recorded());
        self.next_unsent = self.completed_below();
        removed
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &PendingRequest> {
        self.requests.values()
    }

    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = &mut PendingRequest> {
        self.requests.values_mut()
    }

    /// Returns the next requests to send and the number of the first one.
    pub(super) fn next_batch(&mut self) -> (u64, Vec<ForwardedRequest>) {
        let first = self.next_unsent;
        let mut all = self.requests.range(first..).peekable();
        let (mut bytes, mut requests) = (0, Vec::new());
        for number in first..self.next_number {
            let pending = all.next_if(|(at, _)| **at == number).map(|(_, pending)| pending);
            bytes += pending.map_or(0, |pending| pending.bytes);
            let is_full = bytes > SEND_BYTES_MAX || requests.len() >= SEND_REQUESTS_MAX;
            if is_full && !requests.is_empty() {
                break;
            }
            let nothing = || ForwardedRequest { queue: QueueId(0), operation: QueueRequest::Noop };
            requests.push(pending.map_or_else(nothing, PendingRequest::to_forwarded));
        }
        self.next_unsent += requests.len() as u64;
        (first, requests)
    }
}
