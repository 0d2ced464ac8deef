//! How a queue shares its messages: over time, among the workers of partitions, and among tenants.
//!
//! A client does not see when a message has left its queue. It only knows that this was after the publish, and after its
//! own first request for messages. The rules use these bounds, so no delay in the network can break them.

use std::collections::{BTreeMap, BTreeSet};

use super::deliveries::{ConsumerId, Rule, require};
use super::history::{WORK_MS, now};
use super::{Delivery, Fact, MessageId, Model, Place, Severity, Time};
use crate::scenario::{Feature, QueueId, QueueType};

/// With this memory for messages, a lane waits for the disk only for messages from before a fault.
const AMPLE_MEMORY_BYTES: usize = 4 << 20;

/// The observations of one queue.
#[derive(Default)]
pub(super) struct Shares {
    /// For each delivery, the earliest time at which it can have left, and its tenant. Sorted.
    departures: Vec<(Time, u8)>,
    /// The connections and tags of the consumers, and when a client has last asked to change them.
    workers: BTreeSet<(usize, usize)>,
    changed: Time,
    /// The consumer that has got messages since these workers were certain.
    owner: Option<ConsumerId>,
    /// The last consumer of each message.
    consumers: BTreeMap<MessageId, ConsumerId>,
    /// The number of first deliveries by consumer and tenant.
    turns: BTreeMap<(ConsumerId, u8), u32>,
    /// By tenant, the last delivery of a message from before a fault, which may have been read from disk.
    recovered: BTreeMap<u8, Time>,
}

impl Shares {
    pub(super) fn remove_workers(&mut self, connection: usize) {
        if self.connections().contains(&connection) {
            self.workers.retain(|(other, _)| *other != connection);
            (self.changed, self.owner) = (now(), None);
        }
    }

    fn connections(&self) -> Vec<usize> {
        self.workers.iter().map(|(connection, _)| *connection).collect()
    }
}

impl Model {
    /// A client asks to start or to cancel the consumer with this connection and tag.
    pub(crate) fn subscribes(&mut self, place: Place, worker: (usize, usize), is_on: bool) {
        let Place::Queue(queue) = place else { return };
        let shares = self.shares.entry(queue).or_default();
        _ = if is_on { shares.workers.insert(worker) } else { shares.workers.remove(&worker) };
        (shares.changed, shares.owner) = (now(), None);
    }

    /// Whether any consumer with free prefetch must get the ready messages of a queue, whatever the others hold.
    pub(crate) fn serves_everyone(&self, queue: QueueId) -> bool {
        let may_wait =
            |it| matches!(it, Feature::SingleActiveConsumer | Feature::Groups | Feature::MaxUnacked(_));
        self.setup.queues[queue].kind != QueueType::Stream && !self.features(queue, 0).any(may_wait)
    }

    pub(super) fn check_sharing(&mut self, delivery: &Delivery, queue: QueueId) -> Rule {
        let (message, consumer) = (&self.messages[delivery.id], (delivery.connection, delivery.consumer));
        let departure =
            (message.sent.max(self.readers[&(delivery.place, delivery.connection)]), message.spec.tenant);
        let shares = self.shares.entry(queue).or_default();
        shares.departures.insert(shares.departures.partition_point(|other| *other < departure), departure);
        // A delivery to a connection that is ending can arrive after the next one of the same message.
        shares
            .consumers
            .extend((!self.leaving.contains(&delivery.connection)).then_some((delivery.id, consumer)));
        *shares.turns.entry((consumer, departure.1)).or_default() += u32::from(!delivery.is_redelivered);
        shares.recovered.extend(self.history.is_disturbed(message.sent, now()).then(|| (departure.1, now())));
        // A queue that is declared again begins with a full bucket and without deliveries.
        if !self.history.is_certain(Fact::Exists(queue), 0, now()) {
            return Ok(());
        }
        // docs/reference/message-groups.md: "A consumer that stays connected during a leader change keeps its deliveries."
        let is_stable = self.severity <= Severity::LeadersMove && !self.may_be_leaving(delivery.connection);
        for feature in self.setup.queues[queue].features.clone() {
            match feature {
                Feature::Rate(count, burst) => self.check_rate(queue, None, count, burst)?,
                Feature::TenantRate(count, burst) => {
                    self.check_rate(queue, Some(departure.1), count, burst)?;
                }
                Feature::Partition(index) if is_stable && delivery.consumer.is_some() => {
                    self.check_partition(delivery, queue, index)?;
                }
                // A migration requeues all other deliveries, and the tenants are new to the successor.
                _ if self.is_migrated(queue) => {}
                Feature::MaxUnacked(limit) if is_stable && !delivery.no_ack => {
                    let held = self.held_by_consumers(delivery, queue).count();
                    require(held < limit as usize, || format!("{held} other messages are unacknowledged"))?;
                }
                Feature::Tenants => self.check_turns(delivery, queue)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// docs/reference/rate-limits.md: "at most `burst + t * rate / period` messages"
    fn check_rate(&self, queue: QueueId, tenant: Option<u8>, per_second: i32, burst: i32) -> Rule {
        let departures = self.shares[&queue].departures.iter().rev();
        for (count, (since, _)) in (1..).zip(departures.filter(|(_, of)| tenant.is_none_or(|it| it == *of))) {
            // The clocks count whole milliseconds.
            let time_ms = now() - since + 1;
            require(count <= burst as u64 + (time_ms * per_second as u64).div_ceil(1000), || {
                format!("{count} messages are delivered in {time_ms} ms")
            })?;
        }
        Ok(())
    }

    /// Returns the consumer of each other message that is certainly unacknowledged.
    fn held_by_consumers(&self, delivery: &Delivery, queue: QueueId) -> impl Iterator<Item = ConsumerId> {
        let is_held = |(id, consumer): &(&MessageId, &ConsumerId)| {
            let copy = self.messages[**id].copies.get(&delivery.place);
            **id != delivery.id && copy.is_some_and(|copy| self.holder_of(copy) == Some(consumer.0))
        };
        self.shares[&queue].consumers.iter().filter(is_held).map(|(_, consumer)| *consumer)
    }

    /// docs/reference/partitions.md: "each further partition goes to the next one"
    fn check_partition(&mut self, delivery: &Delivery, queue: QueueId, index: i32) -> Rule {
        let (consumer, shares) = ((delivery.connection, delivery.consumer), &self.shares[&queue]);
        let other =
            self.held_by_consumers(delivery, queue).find(|other| *other != consumer && other.1.is_some());
        require(other.is_none(), || format!("the worker {other:?} has not finished"))?;
        let certain = shares.changed + WORK_MS;
        // In a migration the workers join the successor one after the other.
        if self.is_migrated(queue)
            || self.messages[delivery.id].sent < certain
            || self.history.is_disturbed(shares.changed, certain)
        {
            return Ok(());
        }
        require(shares.owner.is_none_or(|owner| owner == consumer), || "the partition has moved".to_owned())?;
        let connections = shares.connections();
        let position = |index: i32| (index as usize).checked_rem(connections.len());
        for (other, its) in self.shares.iter().filter(|(_, its)| its.connections() == connections) {
            let Some((its_index, owner)) = self.setup.queues[*other].partition_index().zip(its.owner) else {
                continue;
            };
            let is_unique = connections.windows(2).all(|pair| pair[0] != pair[1]);
            require(
                !is_unique || (owner.0 == consumer.0) == (position(its_index) == position(index)),
                || {
                    format!(
                        "the partitions {index} and {its_index} are at {consumer:?} and {owner:?} of {connections:?}"
                    )
                },
            )?;
        }
        self.shares.entry(queue).or_default().owner = Some(consumer);
        Ok(())
    }

    /// docs/reference/fair-queues.md: "waits for at most one message of each other tenant"
    ///
    /// docs/reference/fair-queues.md: "If it has to be read from disk, the others continue meanwhile."
    fn check_turns(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let (this, consumer) = (&self.messages[delivery.id], (delivery.connection, delivery.consumer));
        let asked = self.readers[&(delivery.place, delivery.connection)];
        let Some(stored) = this.confirmed.filter(|at| *at < asked && this.is_routed_at_once()) else {
            return Ok(());
        };
        let is_rival = |(id, other): (MessageId, &super::Message)| {
            let is_behind = other.sent > stored
                || id > delivery.id && other.connection == this.connection && other.spec.to == this.spec.to;
            id != delivery.id && other.spec.tenant == this.spec.tenant && !is_behind
        };
        let may_wait = self.features(queue, 0).any(|feature| feature == Feature::Groups)
            || self.setup.limits.messages_bytes < AMPLE_MEMORY_BYTES
            || self.history.is_disturbed(this.sent, now())
            || self.may_get_moved_messages(queue);
        if may_wait || delivery.is_redelivered || self.messages.iter().enumerate().any(is_rival) {
            return Ok(());
        }
        let shares = &self.shares[&queue];
        // This message can share a lane with that of a third tenant, and wait with it while that is read.
        let has_continued =
            |tenant: u8| shares.recovered.iter().any(|(third, at)| *third != tenant && *at >= asked);
        let mut turns = shares.turns.range((consumer, 0)..=(consumer, u8::MAX));
        let ahead = turns.find(|((_, tenant), count)| **count > 1 && !has_continued(*tenant));
        require(ahead.is_none(), || format!("the first message of a tenant has waited for {ahead:?}"))
    }
}
