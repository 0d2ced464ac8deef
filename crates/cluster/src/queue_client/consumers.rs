//! Consumers of this node's clients, in the order of their creation.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use warren_broker::arguments::StreamStart;
use warren_broker::batch;
use warren_broker::ids::QueueId;
use warren_broker::maps::Map;
use warren_broker::queue::{ConsumerId, ConsumerSpec, Delivery, SeqRange};
use warren_broker::seq_set::SeqSet;
use warren_node::base::inputs::{ClientInput, ClientLink};
use warren_node::base::requests::QueueRequest;
use warren_protocol::translation::Credit;

use crate::queue_server::remote_sessions::UnackedDeliveries;

/// A consumer of a local client.
#[derive(Debug)]
pub(super) struct AttachedConsumer {
    pub(super) queue: QueueId,
    /// The values that the server knows.
    spec: ConsumerSpec,
    client: Arc<ClientLink>,
    /// Prefetch limit of the consumer itself.
    own_prefetch: u16,
    /// Bytes that were not written to the client's socket yet.
    unsent_bytes: u64,
    /// The consumer has received messages since a leader last took those of this node back.
    was_active: bool,
    /// The number after the highest one that the client has received. A requeued message does not lower it.
    received_below: u64,
    is_confirmed: bool,
    pub(super) state: ConsumerState,
    /// Deliveries that the client cannot receive yet: the consumer is not confirmed, or the channel's shared
    /// prefetch limit is reached.
    withheld: VecDeque<Delivery>,
    /// With `no_ack`: messages that the client has received, and that this node must still acknowledge.
    arrived: SeqSet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConsumerState {
    /// The server has not confirmed the consumer yet.
    Requested,
    Active,
    /// Receives no more deliveries.
    Suspended,
    /// Cancelled by a client that does not wait for deliveries in flight.
    Cancelled,
}

impl AttachedConsumer {
    pub(super) fn may_return(&self) -> bool {
        self.spec.may_return
    }

    /// Notifies the client that the server has ended its consumer.
    pub(super) fn report_cancelled(self) {
        self.client.mailbox.push(ClientInput::ConsumerCancelled(self.spec.id));
    }

    /// Keeps the credit for the next leader. That leader also gets the number of deliveries that have reached the client, so
    /// those that were lost with a link use no credit, and the others use it only once.
    pub(super) fn set_credit(&mut self, credit: Credit) {
        self.spec.credit = Some(credit);
    }

    /// Ends the credit, which the next leader would otherwise use after the client has given it up.
    pub(super) fn report_drained(&mut self) {
        self.set_credit(Credit::default());
        self.client.mailbox.push(ClientInput::Drained(self.spec.id));
    }

    /// Sends a delivery to the client, or withholds it.
    pub(super) fn deliver(&mut self, delivery: Delivery) {
        self.was_active = true;
        let rest = if self.withheld.is_empty() { self.deliver_allowed(delivery) } else { Some(delivery) };
        self.withheld.extend(rest);
    }

    /// Sends withheld deliveries to the client as far as allowed.
    pub(super) fn deliver_withheld(&mut self) {
        while let Some(delivery) = self.withheld.pop_front() {
            if let Some(rest) = self.deliver_allowed(delivery) {
                return self.withheld.push_front(rest);
            }
        }
    }

    /// Sends the allowed part of a delivery and returns the rest.
    fn deliver_allowed(&mut self, mut delivery: Delivery) -> Option<Delivery> {
        let allowed = match self.state {
            ConsumerState::Requested | ConsumerState::Cancelled => 0,
            ConsumerState::Active | ConsumerState::Suspended => self.reserve_prefetch(delivery.entries.len()),
        };
        let (consumer, entries) = (delivery.consumer, delivery.entries.split_off(allowed));
        let rest = (!entries.is_empty()).then(|| Delivery { consumer, data: delivery.data.clone(), entries });
        if let Some(last) = delivery.entries.last() {
            self.received_below = self.received_below.max(last.seq.saturating_add(1));
            self.continue_at(self.received_below);
            if self.spec.no_ack {
                self.arrived.extend(delivery.entries.iter().map(|entry| entry.seq));
            }
            self.count_bytes(&delivery);
            self.spec.delivered += delivery.entries.len() as u64;
            self.client.mailbox.push(ClientInput::Deliver(delivery));
        }
        rest
    }

    /// Counts messages against the channel's shared prefetch limit and returns how many are allowed.
    /// Consumers without acknowledgements are not limited.
    fn reserve_prefetch(&self, count: usize) -> usize {
        if self.spec.no_ack {
            return count;
        }
        if self.spec.shared.is_limited() {
            return (0..count).take_while(|_| self.spec.shared.try_take()).count();
        }
        self.spec.shared.take_many(count as u64);
        count
    }

    /// Returns the withheld messages and removes them.
    pub(super) fn take_withheld(&mut self) -> Vec<SeqRange> {
        let withheld = std::mem::take(&mut self.withheld);
        withheld.iter().flat_map(|delivery| &delivery.entries).map(|entry| (entry.seq, 1)).collect()
    }

    /// Returns the messages that this node must acknowledge for a client with `no_ack`, and removes them.
    pub(super) fn take_arrived(&mut self) -> Vec<SeqRange> {
        std::mem::take(&mut self.arrived).ranges()
    }

    pub(super) fn has_withheld(&self) -> bool {
        !self.withheld.is_empty()
    }

    /// The server has confirmed the consumer.
    pub(super) fn activate(&mut self) {
        self.is_confirmed = true;
        if self.state == ConsumerState::Requested {
            self.set_state(ConsumerState::Active);
        }
    }

    /// Changes the state and sends withheld deliveries that are now allowed.
    pub(super) fn set_state(&mut self, state: ConsumerState) {
        self.state = state;
        self.deliver_withheld();
    }

    /// Returns the new prefetch limit for the server if it has changed.
    pub(super) fn take_changed_prefetch(&mut self) -> Option<u16> {
        let prefetch = stricter_limit(self.own_prefetch, self.spec.shared.limit());
        let before = std::mem::replace(&mut self.spec.prefetch, prefetch);
        (prefetch != before).then_some(prefetch)
    }

    fn count_bytes(&mut self, delivery: &Delivery) {
        for entry in &delivery.entries {
            let record = usize::try_from(entry.offset).ok().and_then(|offset| delivery.data.get(offset..));
            self.unsent_bytes += record.and_then(batch::summarize).map_or(0, |skimmed| skimmed.length as u64);
        }
    }

    /// Returns the request that starts the consumer on a server. Unwritten bytes reduce its window.
    pub(super) fn to_request(&self, is_recovered: bool) -> QueueRequest {
        let window_bytes = self.spec.window_bytes.saturating_sub(self.unsent_bytes);
        QueueRequest::Consume(Box::new(ConsumerSpec {
            window_bytes,
            is_recovered,
            was_active: self.was_active,
            shared: Arc::default(),
            ..self.spec.clone()
        }))
    }

    /// Sets the offset at which the next leader of a stream continues, unless it has stored one.
    pub(super) fn continue_at(&mut self, offset: u64) {
        if let Some(stream) = &mut self.spec.stream {
            stream.start = StreamStart::Offset(offset);
        }
    }
}

/// Returns the stricter of two prefetch limits; 0 means no limit. The server does not know the shared limit
/// of a channel. Applying it to each consumer bounds the number of withheld messages.
fn stricter_limit(own: u16, shared: u16) -> u16 {
    match (own, shared) {
        (0, limit) | (limit, 0) => limit,
        (own, shared) => own.min(shared),
    }
}

#[derive(Debug, Default)]
pub(super) struct AttachedConsumers {
    arrivals: u64,
    by_arrival: BTreeMap<u64, AttachedConsumer>,
    by_id: Map<ConsumerId, u64>,
    /// Consumers of auto-delete queues that ended while there was no server. They must be reported to the
    /// next one.
    unreported_cancels: Vec<(QueueId, ConsumerId)>,
}

impl AttachedConsumers {
    /// Adds a consumer and returns the request for the server.
    pub(super) fn add(
        &mut self,
        queue: QueueId,
        spec: &ConsumerSpec,
        client: Arc<ClientLink>,
    ) -> QueueRequest {
        let consumer = ConsumerSpec {
            prefetch: stricter_limit(spec.prefetch, spec.shared.limit()),
            is_remote: true,
            ..spec.clone()
        };
        let attached = AttachedConsumer {
            queue,
            spec: consumer,
            client,
            own_prefetch: spec.prefetch,
            unsent_bytes: 0,
            was_active: false,
            received_below: 0,
            is_confirmed: false,
            state: ConsumerState::Requested,
            withheld: VecDeque::new(),
            arrived: SeqSet::default(),
        };
        self.arrivals += 1;
        self.by_id.insert(spec.id, self.arrivals);
        self.by_arrival.entry(self.arrivals).or_insert(attached).to_request(false)
    }

    pub(super) fn get_mut(&mut self, id: ConsumerId) -> Option<&mut AttachedConsumer> {
        self.by_arrival.get_mut(self.by_id.get(&id)?)
    }

    fn get(&self, id: ConsumerId) -> Option<&AttachedConsumer> {
        self.by_arrival.get(self.by_id.get(&id)?)
    }

    /// Returns whether the consumer exists and is not confirmed yet.
    pub(super) fn is_requested(&self, id: ConsumerId) -> bool {
        self.get(id).is_some_and(|attached| attached.state == ConsumerState::Requested)
    }

    /// Whether the client knows that its consumer has started.
    pub(super) fn is_confirmed(&self, id: ConsumerId) -> bool {
        self.get(id).is_some_and(|attached| attached.is_confirmed)
    }

    pub(super) fn remove(&mut self, id: ConsumerId) -> Option<AttachedConsumer> {
        self.by_arrival.remove(&self.by_id.remove(&id)?)
    }

    /// Records that bytes were written to the consumer's socket.
    pub(super) fn refill_window(&mut self, id: ConsumerId, bytes: u64) {
        if let Some(attached) = self.get_mut(id) {
            attached.unsent_bytes = attached.unsent_bytes.saturating_sub(bytes);
        }
    }

    pub(super) fn add_unreported_cancel(&mut self, queue: QueueId, id: ConsumerId) {
        self.unreported_cancels.push((queue, id));
    }

    pub(super) fn take_unreported_cancels(&mut self) -> Vec<(QueueId, ConsumerId)> {
        std::mem::take(&mut self.unreported_cancels)
    }

    /// Drops withheld deliveries of an ended attempt, so that the server repeats them.
    pub(super) fn clear_withheld(&mut self, unacked: &mut UnackedDeliveries) {
        for attached in self.by_arrival.values_mut().filter(|attached| attached.has_withheld()) {
            unacked.discard(attached.queue, attached.spec.id, &attached.take_withheld());
        }
    }

    /// Tells a client that it has lost its deliveries. An unnamed consumer of a stream has none to lose: it
    /// continues behind them, and may still commit their acknowledgements.
    pub(super) fn report_returned(&self, id: ConsumerId) {
        if let Some(attached) = self.get(id)
            && attached.spec.stream.as_ref().is_none_or(|stream| stream.name.is_some())
        {
            attached.client.mailbox.push(ClientInput::DeliveriesReturned(attached.queue, id));
        }
    }

    /// The next leader will not take a consumer for the single active one, unless it gets another message before.
    pub(super) fn forget_active_roles(&mut self) {
        self.by_arrival.values_mut().for_each(|attached| attached.was_active = false);
    }

    /// Returns the confirmed consumers, which must be restored on a new server, oldest first.
    pub(super) fn active(&self) -> impl Iterator<Item = &AttachedConsumer> {
        self.by_arrival.values().filter(|attached| attached.state == ConsumerState::Active)
    }

    /// Removes and returns all consumers.
    pub(super) fn take(&mut self) -> impl Iterator<Item = AttachedConsumer> + use<> {
        self.by_id.clear();
        std::mem::take(&mut self.by_arrival).into_values()
    }
}
