//! How a queue shares its messages: over time, among the workers of partitions, and among tenants.
//!
//! A client does not see when a message has left its queue. It only knows that this was after the publish, and after its
//! own first request for messages. The rules use these bounds, so no delay in the network can break them.

use std::collections::{BTreeMap, BTreeSet};

use super::deliveries::ConsumerId;
use super::history::{WORK_MS, now};
use super::{Delivery, Excuse, Fact, MessageId, Model, Place, Rule, Time, Verdict};
use crate::scenario::{Feature, QueueId};

/// With this memory for messages, a lane waits for the disk only for messages from before a fault.
const AMPLE_MEMORY_BYTES: usize = 4 << 20;

/// The observations of one queue.
#[derive(Default)]
pub(super) struct Shares {
    /// For each delivery, the earliest time at which it can have left, and its tenant. Sorted.
    departures: Vec<(Time, u8)>,
    /// The channels and tags of the consumers, and when a client has last asked to change them.
    workers: BTreeSet<(usize, usize)>,
    changed: Time,
    /// The consumer that has got messages since these workers were certain.
    owner: Option<ConsumerId>,
    /// The single active consumer, and the time of its last delivery.
    active: Option<((usize, usize), Time)>,
    /// The last consumer of each message.
    consumers: BTreeMap<MessageId, ConsumerId>,
    /// The number of first deliveries by consumer and tenant.
    turns: BTreeMap<(ConsumerId, u8), u32>,
    /// By tenant, the last delivery of a message from before a fault, which may have been read from disk.
    recovered: BTreeMap<u8, Time>,
}

impl Shares {
    pub(super) fn has_had_consumers(&self) -> bool {
        self.changed > 0
    }

    pub(super) fn remove_workers(&mut self, channel: usize) {
        if self.channels().contains(&channel) {
            self.workers.retain(|(other, _)| *other != channel);
            (self.changed, self.owner) = (now(), None);
        }
    }

    fn channels(&self) -> Vec<usize> {
        self.workers.iter().map(|(channel, _)| *channel).collect()
    }
}

impl Model {
    /// A client asks to start or to cancel the consumer with this channel and tag.
    pub(crate) fn subscribes(&mut self, place: Place, worker: (usize, usize), is_on: bool) {
        let Place::Queue(queue) = place else { return };
        self.channels[worker.0].cancels.extend((!is_on).then(|| (now(), queue)));
        let shares = self.shares.entry(queue).or_default();
        _ = if is_on { shares.workers.insert(worker) } else { shares.workers.remove(&worker) };
        (shares.changed, shares.owner) = (now(), None);
    }

    pub(super) fn check_sharing(&mut self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let (message, consumer) = (&self.messages[delivery.id], (delivery.channel, delivery.consumer));
        let departure = (message.sent.max(self.asked(delivery)), message.spec.tenant);
        let shares = self.shares.entry(queue).or_default();
        shares.departures.insert(shares.departures.partition_point(|other| *other < departure), departure);
        // A delivery to a channel that is ending can arrive after the next one of the same message.
        shares
            .consumers
            .extend((!self.channels[delivery.channel].is_leaving()).then_some((delivery.id, consumer)));
        *shares.turns.entry((consumer, departure.1)).or_default() += u32::from(!delivery.is_redelivered);
        shares.recovered.extend(self.history.is_disturbed(message.sent, now()).then(|| (departure.1, now())));
        // A queue that is declared again begins with a full bucket and without consumers.
        let is_first_queue = self.history.is_certain(Fact::Exists(queue), 0, now());
        for feature in self.setup.queues[queue].features.clone() {
            match feature {
                _ if !is_first_queue => {}
                Feature::Rate(count, burst) => self.check_rate(queue, None, count, burst)?,
                Feature::TenantRate(count, burst) => {
                    self.check_rate(queue, Some(departure.1), count, burst)?;
                }
                Feature::SingleActiveConsumer => self.check_single_active(delivery, queue)?,
                Feature::Tenants => self.check_turns(delivery, queue)?,
                _ => {}
            }
        }
        if let Some(index) =
            self.setup.queues[queue].partition_index().filter(|_| delivery.consumer.is_some())
        {
            self.check_partition(delivery, queue, index)?;
        }
        self.certain_features(queue, departure.0).try_for_each(|feature| match feature {
            Feature::MaxUnacked(limit) if !delivery.no_ack => {
                let held = self.held_by_consumers(delivery, queue, |_| true).count();
                Rule::MaxUnacked
                    .require(held < limit as usize, || format!("{held} other messages are unacknowledged"))
            }
            _ => Ok(()),
        })
    }

    /// docs/reference/queues-and-exchanges.md: "only one consumer receives messages, and the next consumer takes over when that one ends"
    /// docs/guides/clusters.md: "so that an exclusive or single active consumer keeps its place"
    fn check_single_active(&mut self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let (shares, has_workers) =
            (self.shares.entry(queue).or_default(), self.setup.queues[queue].partition_index().is_some());
        let this = delivery.consumer.map(|tag| (delivery.channel, tag));
        let Some(this) = this.filter(|it| !has_workers && shares.workers.contains(it)) else { return Ok(()) };
        let former = shares.active.replace((this, now()));
        let Some((former, since)) =
            former.filter(|(it, _)| shares.workers.contains(it) && shares.workers.len() > 1)
        else {
            return Ok(());
        };
        let may_be_lost = |(channel, _)| {
            self.may_be_leaving(channel) || self.may_lose_contact(channel, queue, since, now())
        };
        let may_be_active = former == this
            || Excuse::LostContact.covers(self.shares[&queue].workers.iter().copied().any(may_be_lost));
        Rule::SingleActiveConsumer
            .require(may_be_active, || format!("the consumer {former:?} is still active"))
    }

    /// docs/guides/rate-limits.md: "at most `burst + t * rate / period` messages"
    fn check_rate(&self, queue: QueueId, tenant: Option<u8>, per_second: i32, burst: i32) -> Verdict {
        let departures = self.shares[&queue].departures.iter().rev();
        for (count, (since, _)) in (1..).zip(departures.filter(|(_, of)| tenant.is_none_or(|it| it == *of))) {
            // The clocks count whole milliseconds.
            let time_ms = now() - since + 1;
            Rule::RateIsKept
                .require(count <= burst as u64 + (time_ms * per_second as u64).div_ceil(1000), || {
                    format!("{count} messages are delivered in {time_ms} ms")
                })?;
        }
        Ok(())
    }

    /// Whether another message was certainly unacknowledged at the same time as this delivery.
    pub(super) fn is_held_during(&self, id: MessageId, delivery: &Delivery, queue: QueueId) -> bool {
        let (other, this) = (&self.messages[id], &self.messages[delivery.id]);
        let Some(copy) = other.copies.get(&delivery.place).filter(|_| id != delivery.id) else {
            return false;
        };
        let may_be_settled = |it: &super::Copy| self.may_be_taken_back(it, queue, copy.last_delivered, now());
        self.holder_of(copy, queue).is_some()
            && self.has_existed_since(queue, other.sent.min(this.sent))
            && !self.may_be_stale(delivery, queue, copy.last_delivered)
            && !this
                .copies
                .get(&delivery.place)
                .filter(|it| it.finished.is_some())
                .is_some_and(may_be_settled)
    }

    /// Returns the consumer of each other message that is certainly unacknowledged, as far as `counts` wants it.
    fn held_by_consumers(
        &self,
        delivery: &Delivery,
        queue: QueueId,
        counts: impl Fn(ConsumerId) -> bool,
    ) -> impl Iterator<Item = ConsumerId> {
        let is_held = move |(id, consumer): &(&MessageId, &ConsumerId)| {
            counts(**consumer) && self.is_held_during(**id, delivery, queue)
        };
        self.shares[&queue].consumers.iter().filter(is_held).map(|(_, consumer)| *consumer)
    }

    /// docs/guides/partitions.md: "each subsequent partition goes to the next worker in turn"
    fn check_partition(&mut self, delivery: &Delivery, queue: QueueId, index: i32) -> Verdict {
        let (consumer, shares) = ((delivery.channel, delivery.consumer), &self.shares[&queue]);
        let other =
            self.held_by_consumers(delivery, queue, |other| other != consumer && other.1.is_some()).next();
        Rule::PartitionHasOneWorker
            .require(other.is_none(), || format!("the worker {other:?} has not finished"))?;
        let certain = shares.changed + WORK_MS;
        if self.messages[delivery.id].sent < certain
            || self.history.is_disturbed(shares.changed, certain)
            || !self.has_existed_since(queue, 0)
            || self
                .readers_of(queue, now())
                .any(|it| self.may_give_back(it, queue, self.messages[delivery.id].sent, now()))
        {
            return Ok(());
        }
        Rule::PartitionStays.require(shares.owner.is_none_or(|owner| owner == consumer), || {
            "the partition has moved".to_owned()
        })?;
        let channels = shares.channels();
        let position = |index: i32| (index as usize).checked_rem(channels.len());
        for (other, its) in self.shares.iter().filter(|(_, its)| its.channels() == channels) {
            let Some((its_index, owner)) = self.setup.queues[*other].partition_index().zip(its.owner) else {
                continue;
            };
            let is_unique = channels.windows(2).all(|pair| pair[0] != pair[1]);
            Rule::PartitionsAreSpread.require(
                !is_unique || (owner.0 == consumer.0) == (position(its_index) == position(index)),
                || {
                    format!(
                        "the partitions {index} and {its_index} are at {consumer:?} and {owner:?} of {channels:?}"
                    )
                },
            )?;
        }
        self.shares.entry(queue).or_default().owner = Some(consumer);
        Ok(())
    }

    /// docs/guides/fair-queues.md: "waits for at most one message of each other tenant"
    ///
    /// docs/guides/fair-queues.md: "If that message has to be read from disk, other tenants are served meanwhile"
    fn check_turns(&self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let (this, consumer) = (&self.messages[delivery.id], (delivery.channel, delivery.consumer));
        let asked = self.asked(delivery);
        let Some(stored) = this.confirmed.filter(|at| *at < asked && this.is_routed_at_once()) else {
            return Ok(());
        };
        let is_rival = |(id, other): (MessageId, &super::Message)| {
            let is_behind = other.sent > stored
                || id > delivery.id && other.channel == this.channel && other.spec.to == this.spec.to;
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
        Rule::TenantsTakeTurns
            .require(ahead.is_none(), || format!("the first message of a tenant has waited for {ahead:?}"))
    }
}
