//! Consumers of this node's clients, in the order of their creation.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use warren_broker::arguments::StreamStart;
use warren_broker::batch;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::QueueId;
use warren_broker::maps::Map;
use warren_broker::queue::{ConsumerId, ConsumerSpec, Delivery, SeqRange};
use warren_broker::seq_set::SeqSet;
use warren_node::base::inputs::{ClientInput, ClientLink};
use warren_node::base::requests::QueueRequest;
use warren_protocol::translation::Credit;

use super::turn::{Reservation, Turn};
use crate::queue_server::remote_sessions::UnackedDeliveries;

const UNLIMITED: Credit = Credit { limit: u64::MAX, drains: false };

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
    turn: Turn,
    /// Deliveries that the client cannot receive yet. They wait here for the consumer's confirmation. Those of a stream are
    /// copies, and also wait for a place in the channel's shared prefetch limit.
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

    /// The server has ended the credit. Returns the next one, if it is due at once.
    pub(super) fn end_credit(&mut self) -> Option<Credit> {
        if self.spec.credit.is_some() {
            // The next leader would otherwise use the credit after the client has given it up.
            self.set_credit(Credit::default());
            self.client.mailbox.push(ClientInput::Drained(self.spec.id));
        }
        let Turn::Draining(reservation) = &self.turn else { return None };
        let is_free = self.state == ConsumerState::Active
            && (reservation.places() > 0 || !self.spec.shared.is_limited());
        self.turn = if is_free { Turn::Free } else { Turn::Waiting };
        is_free.then_some(UNLIMITED)
    }

    /// Returns the credit for the places that a waiting consumer could get.
    pub(super) fn take_turn(&mut self) -> Option<Credit> {
        if !matches!((&self.turn, self.state), (Turn::Waiting, ConsumerState::Active)) {
            return None;
        }
        if !self.spec.shared.is_limited() {
            self.turn = Turn::Free;
            return Some(UNLIMITED);
        }
        let reservation = Reservation::of_free_places(&self.spec, &self.client)?;
        let limit = self.spec.delivered + reservation.places();
        self.turn = Turn::Draining(reservation);
        Some(Credit { limit, drains: true })
    }

    /// Refuses the deliveries in flight. Returns the credit that stops the server, unless it has been stopped.
    fn lose_turn(&mut self) -> Option<Credit> {
        let was_free = match self.turn {
            Turn::Waiting => return None,
            Turn::Draining(_) => false,
            Turn::Free => true,
        };
        self.turn = Turn::Draining(Reservation::empty(&self.spec, &self.client));
        (was_free && self.state == ConsumerState::Active).then_some(Credit { limit: 0, drains: true })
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
            ConsumerState::Active | ConsumerState::Suspended => self.occupy_places(delivery.entries.len()),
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

    /// Counts messages against the channel's shared prefetch limit and returns how many are allowed. A delivery without
    /// acknowledgement needs a free place but does not occupy it, as in RabbitMQ.
    fn occupy_places(&mut self, count: usize) -> usize {
        let shared = &self.spec.shared;
        match &mut self.turn {
            Turn::Waiting => 0,
            Turn::Draining(reservation) if self.spec.no_ack => usize::from(reservation.places() > 0) * count,
            Turn::Draining(reservation) => usize::try_from(reservation.occupy(count as u64)).unwrap_or(count),
            Turn::Free if self.spec.no_ack => usize::from(shared.has_capacity()) * count,
            Turn::Free if shared.is_limited() => (0..count).take_while(|_| shared.try_take()).count(),
            Turn::Free => {
                shared.take_many(count as u64);
                count
            }
        }
    }

    /// Removes the withheld messages, and returns the settlements that put them back as they were.
    pub(super) fn take_withheld(&mut self) -> impl Iterator<Item = (Settlement, Vec<SeqRange>)> + use<> {
        let (mut unmarked, mut marked) = (SeqSet::default(), SeqSet::default());
        for entry in self.withheld.drain(..).flat_map(|delivery| delivery.entries) {
            let seqs = if entry.redelivered { &mut marked } else { &mut unmarked };
            seqs.extend(std::iter::once(entry.seq));
        }
        [(Settlement::Withdraw, marked.ranges()), (Settlement::Unseen, unmarked.ranges())]
            .into_iter()
            .filter(|(_, ranges)| !ranges.is_empty())
    }

    /// Counts the withheld messages as the server has, so that a later credit leaves out none of its places.
    pub(super) fn count_withheld(&mut self) {
        self.spec.delivered += self.withheld.iter().map(|it| it.entries.len() as u64).sum::<u64>();
    }

    /// Whether the consumer has messages that must go back to the queue.
    pub(super) fn has_surplus(&self) -> bool {
        self.has_withheld()
            && match self.state {
                ConsumerState::Requested => false,
                ConsumerState::Active => self.spec.stream.is_none(),
                ConsumerState::Suspended | ConsumerState::Cancelled => true,
            }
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
        // The credit of a suspended consumer is never answered.
        if matches!(self.turn, Turn::Draining(_)) {
            self.turn = Turn::Waiting;
        }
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
/// of a channel. Applying it to each consumer bounds the surplus, and a channel with one consumer has none.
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
            turn: Turn::Free,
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
            for (_, ranges) in attached.take_withheld() {
                unacked.discard(attached.queue, attached.spec.id, &ranges);
            }
        }
    }

    /// Stops the consumers that this one's channel has on its queue, and returns the credits for that. Any of them could
    /// otherwise get a later message before the surplus of this one.
    pub(super) fn end_turns_beside(&mut self, id: ConsumerId) -> Vec<(ConsumerId, Credit)> {
        let Some((queue, shared)) = self.get(id).map(|it| (it.queue, Arc::clone(&it.spec.shared))) else {
            return Vec::new();
        };
        let is_beside = |it: &&mut AttachedConsumer| {
            it.queue == queue && it.is_confirmed && Arc::ptr_eq(&it.spec.shared, &shared)
        };
        let beside = self.by_arrival.values_mut().filter(is_beside);
        beside.filter_map(|attached| Some((attached.spec.id, attached.lose_turn()?))).collect()
    }

    /// Frees the reserved places for the channels' other queues. The next server starts each consumer without a credit.
    pub(super) fn forget_turns(&mut self) {
        self.by_arrival.values_mut().for_each(|attached| attached.turn = Turn::Free);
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
