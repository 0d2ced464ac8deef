//! The rules for each delivery.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::history::{WORK_MS, now};
use super::{Fact, MessageId, Model, Place, Severity, Time, Withdrawal};
use crate::codec::{Value, lookup};
use crate::props::Props;
use crate::scenario::{Exchange, Feature, JobAction, QueueId, QueueType, Target};
use crate::wire;

pub(crate) struct Delivery {
    pub(crate) id: MessageId,
    pub(crate) place: Place,
    pub(crate) connection: usize,
    /// `None` for `basic.get`.
    pub(crate) consumer: Option<usize>,
    pub(crate) no_ack: bool,
    pub(crate) is_redelivered: bool,
    pub(crate) props: Props,
    pub(crate) body: Vec<u8>,
}

/// A consumer: its connection and its tag.
pub(super) type ConsumerId = (usize, Option<usize>);

/// Messages that must stay in order: the receiver and its queue, the publisher and its target, the key and the tenant.
type Lane = (ConsumerId, QueueId, usize, String, Option<u8>, Option<u8>);

#[derive(Default)]
pub(super) struct Seen {
    count: u64,
    /// The longest time between the end of a timer and the delivery of its message.
    late_ms: u64,
    latest: BTreeMap<Lane, MessageId>,
    /// Messages that have arrived as dead letters, with the queue that they have left, and whether one had no flag.
    dead_letters: BTreeMap<(MessageId, Place, QueueId), bool>,
    /// Connections whose node has begun to stop.
    on_stopping_nodes: BTreeSet<usize>,
    offsets: BTreeMap<(QueueId, i64), MessageId>,
    last_offsets: BTreeMap<ConsumerId, i64>,
    /// Offsets between two deliveries to one consumer. No message may have them.
    gaps: Vec<(QueueId, Range<i64>)>,
}

impl Seen {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn late_ms(&self) -> u64 {
        self.late_ms
    }
}

pub(super) type Rule = Result<(), String>;

pub(super) fn require(holds: bool, problem: impl FnOnce() -> String) -> Rule {
    if holds { Ok(()) } else { Err(problem()) }
}

impl Model {
    pub(crate) fn delivered(&mut self, delivery: &Delivery) {
        let Delivery { id, place, connection, is_redelivered, .. } = *delivery;
        tracing::debug!(target: "client", connection, is_redelivered, "message {id} from {place:?}");
        self.deliveries.count += 1;
        if let Err(problem) = self.check_delivery(delivery) {
            return self
                .fail(format!("{problem} (message {id} from {place:?}: {:?})", self.messages.get(id)));
        }
        self.deliveries.late_ms = self.deliveries.late_ms.max(now().saturating_sub(self.due(delivery)));
        let is_timely = !self.may_be_held_up(delivery);
        let copy = self.messages[id].copies.entry(place).or_default();
        if is_timely {
            copy.last_timely = (now(), connection, is_redelivered);
        }
        copy.deliveries += 1;
        copy.was_unmarked |= !is_redelivered;
        copy.was_fetched |= delivery.consumer.is_none();
        copy.last_delivered = now();
        let deaths = if delivery.props.has_header("x-death") { delivery.props.deaths() } else { Vec::new() };
        copy.died_in.extend(deaths.iter().map(|death| lookup(death, "queue").unwrap().text().to_owned()));
        copy.had_no_death |= deaths.is_empty();
        if !self.leaving.contains(&connection) {
            copy.holder = Some(connection);
        }
        copy.receivers.insert(connection);
        copy.consumed_by.extend(delivery.consumer.map(|_| connection));
    }

    /// Returns when a message has become ready, if it has passed at most one other queue and met no other obstacle.
    fn due(&self, delivery: &Delivery) -> Time {
        let message = &self.messages[delivery.id];
        let features = || self.setup.queues.iter().flat_map(|spec| &spec.features);
        match message.copies.get(&delivery.place).and_then(|copy| copy.returned) {
            Some(returned) => {
                let retry_ms = features().find_map(|feature| {
                    if let Feature::RetryDelayMs(ms) = feature { Some(*ms) } else { None }
                });
                returned + retry_ms.unwrap_or(0) as u64
            }
            None => message.sent + message.delay_ms() + message.spec.expiration_ms.unwrap_or(0),
        }
    }

    fn check_delivery(&mut self, delivery: &Delivery) -> Rule {
        require(delivery.id < self.messages.len(), || {
            format!("an unknown message is delivered: {:?}", delivery.props)
        })?;
        self.check_content(delivery)?;
        self.check_release(delivery)?;
        let Place::Queue(queue) = delivery.place else { return Ok(()) };
        require(self.reachable_queues(delivery.id).contains(&queue), || {
            "no way leads to this queue".to_owned()
        })?;
        let is_dead_letter = delivery.props.has_header("x-death");
        if is_dead_letter {
            self.check_death(delivery)?;
        }
        let is_stream = self.setup.queues[queue].kind == QueueType::Stream;
        if is_stream {
            self.check_offset(delivery, queue)?;
        }
        self.check_removal(delivery, queue)?;
        self.check_sharing(delivery, queue)?;
        self.check_moved_once(delivery, queue)?;
        // The other rules need to know which copy this is.
        if is_dead_letter || self.has_transfers(queue) {
            return Ok(());
        }
        if self.may_be_overtaken(delivery) {
            let was_unmarked =
                self.messages[delivery.id].copies.get(&delivery.place).is_some_and(|copy| copy.was_unmarked);
            let is_marked = delivery.is_redelivered || is_stream || self.may_get_moved_messages(queue);
            require(is_marked || !was_unmarked, || "it is repeated without the flag redelivered".to_owned())?;
        } else if !is_stream {
            self.check_repetition(delivery, queue)?;
            self.check_timers(delivery, queue)?;
            self.check_delivery_count(delivery, queue)?;
            self.check_group(delivery, queue)?;
            self.check_group_order(delivery, queue)?;
        } else if self.setup.queues[queue].has_named_consumers() && !self.may_have_lost_end() {
            self.check_repetition(delivery, queue)?;
        }
        self.check_deduplication(delivery, queue)?;
        self.check_order(delivery, queue)
    }

    pub(crate) fn node_stops_under(&mut self, connection: usize) {
        self.deliveries.on_stopping_nodes.insert(connection);
    }

    /// Whether the broker may have requeued the message and given it to another consumer while this delivery was in
    /// flight, because its channel is ending, or its node has stopped for a while or has lost its link to the leader.
    /// docs/reference/clusters.md: "Its unacknowledged messages are delivered again, marked as redelivered."
    fn may_be_overtaken(&self, delivery: &Delivery) -> bool {
        let is_late_first = |copy: &super::Copy| {
            !copy.was_unmarked && !delivery.is_redelivered && !copy.receivers.contains(&delivery.connection)
        };
        let may_be_late = self.may_be_leaving(delivery.connection)
            || self.deliveries.on_stopping_nodes.contains(&delivery.connection)
            || self.severity >= Severity::LinksBreak && self.messages[delivery.id].is_routed_at_once();
        let copy = self.messages[delivery.id].copies.get(&delivery.place);
        self.leaving.contains(&delivery.connection) || may_be_late && copy.is_some_and(is_late_first)
    }

    /// Whether this can be the delivery that another connection has got as a repetition, during a fault that has not ended. A
    /// paused node still passes on what it had received.
    ///
    /// docs/reference/clusters.md: "Its unacknowledged messages are delivered again, marked as redelivered."
    fn may_be_held_up(&self, delivery: &Delivery) -> bool {
        let Some(copy) = self.messages[delivery.id].copies.get(&delivery.place) else { return false };
        let (at, connection, was_repetition) = copy.last_timely;
        was_repetition
            && connection != delivery.connection
            && self.setup.nodes > 1
            && self.readers[&(delivery.place, delivery.connection)] <= at
            && [at, now()].into_iter().all(|time| self.history.is_disturbed(time, time))
    }

    fn check_content(&self, delivery: &Delivery) -> Rule {
        let (message, mut props) = (&self.messages[delivery.id], delivery.props.clone());
        require(delivery.body == wire::body(delivery.id, message.spec.body_bytes), || {
            "the body has changed".to_owned()
        })?;
        props
            .headers
            .iter_mut()
            .for_each(|headers| headers.retain(|(name, _)| !wire::is_header_of_broker(name)));
        props.headers.iter_mut().for_each(|headers| headers.sort_by(|a, b| a.0.cmp(&b.0)));
        let expiration = message.spec.expiration_ms.map(|ms| ms.to_string());
        require(props.expiration.take() == expiration || delivery.props.has_header("x-death"), || {
            "the expiration has changed".to_owned()
        })?;
        require(props == wire::lasting_props(delivery.id, message), || {
            format!("the properties have changed: {props:?}")
        })
    }

    /// Nothing is delivered before its commit or the end of its delay, or after it was withdrawn.
    fn check_release(&self, delivery: &Delivery) -> Rule {
        let message = &self.messages[delivery.id];
        let released = message.released.ok_or("it is delivered without a commit")?;
        require(message.withdrawal != Withdrawal::Confirmed, || {
            "it is delivered after its withdrawal".to_owned()
        })?;
        let due = if message.transaction.is_some() { message.sent } else { released } + message.delay_ms();
        require(now() + self.history.clock_error_ms() >= due, || {
            format!("it is delivered {} ms early", due - now())
        })
    }

    /// The last queue has had the reason that `x-death` names.
    fn check_death(&mut self, delivery: &Delivery) -> Rule {
        let death = delivery.props.deaths()[0];
        let (name, reason) =
            (lookup(death, "queue").unwrap().text(), lookup(death, "reason").unwrap().text());
        let queue = (0..self.setup.queues.len()).find(|queue| wire::queue_name(*queue) == name);
        let Some(queue) = queue else { return Err(format!("it has died in the unknown queue {name}")) };
        require(self.reasons_to_leave(delivery.id, queue).contains(&reason), || {
            format!("{name} had no reason for {reason}")
        })?;
        let message = &self.messages[delivery.id];
        let limits = self.features(queue, message.sent).filter_map(|feature| match feature {
            Feature::TtlMs(ms) => Some(ms as u64),
            _ => None,
        });
        let ttl_ms =
            limits.chain(message.spec.expiration_ms).min().filter(|_| reason == "expired").unwrap_or(0);
        let expired = message.sent + message.delay_ms() + ttl_ms;
        require(now() + self.history.clock_error_ms() >= expired, || {
            format!("it has expired early in {name}")
        })?;
        self.check_repeated_death(delivery, queue)
    }

    /// docs/reference/clusters.md: "repeated one is marked as redelivered, and so is one that a former leader sends late"
    fn check_repeated_death(&mut self, delivery: &Delivery, source: QueueId) -> Rule {
        let deaths = delivery.props.deaths();
        // Otherwise the source may have had the message twice.
        let is_first_death = deaths.len() == 1
            && lookup(deaths[0], "count").is_some_and(|count| count.int() == 1)
            && self.messages[delivery.id].is_routed_at_once()
            && !matches!(delivery.place, Place::Queue(queue) if self.has_transfers(queue))
            && !self.has_transfers(source)
            && !self.is_migrated(source);
        let Place::Queue(queue) = delivery.place else { return Ok(()) };
        if !is_first_death || self.setup.queues[queue].kind == QueueType::Stream {
            return Ok(());
        }
        // Copies that have waited among the undeliverable messages come in any order. So do those of two connections.
        let message = &self.messages[delivery.id];
        let is_in_order = self.history.is_certain(Fact::Exists(queue), message.sent, now())
            && message
                .copies
                .get(&delivery.place)
                .is_some_and(|copy| copy.receivers.contains(&delivery.connection));
        let key = (delivery.id, delivery.place, source);
        let is_first =
            self.deliveries.dead_letters.get(&key).is_none_or(|was_unmarked| !was_unmarked && !is_in_order);
        *self.deliveries.dead_letters.entry(key).or_default() |= !delivery.is_redelivered;
        require(is_first || delivery.is_redelivered, || {
            "a dead letter is repeated without the flag redelivered".to_owned()
        })
    }

    /// docs/reference/streams.md: "Only a power failure with a relaxed"
    fn may_have_lost_end(&self) -> bool {
        self.setup.limits.is_sync_relaxed && self.severity == Severity::NodesEnd
    }

    /// docs/reference/streams.md: "An offset never refers to another message, not even after a crash."
    fn check_offset(&mut self, delivery: &Delivery, queue: QueueId) -> Rule {
        let headers = delivery.props.headers.as_ref().unwrap();
        let offset = lookup(headers, "x-stream-offset").map(Value::int).ok_or("it has no offset")?;
        let is_same_stream =
            self.history.is_certain(Fact::Exists(queue), 0, now()) && !self.may_have_lost_end();
        let known = *self.deliveries.offsets.entry((queue, offset)).or_insert(delivery.id);
        require(known == delivery.id || !is_same_stream, || {
            format!("the offset {offset} was that of message {known}")
        })?;
        // Named consumers share the messages, so the rules for queues apply instead.
        if self.setup.queues[queue].has_named_consumers() {
            return Ok(());
        }
        let last = self.deliveries.last_offsets.insert((delivery.connection, delivery.consumer), offset);
        let Seen { gaps, offsets, .. } = &mut self.deliveries;
        gaps.extend(
            Some((queue, last.map_or(0, |last| last + 1)..offset)).filter(|(_, gap)| !gap.is_empty()),
        );
        let is_taken = |(of, gap): &&(QueueId, Range<i64>)| {
            *of == queue && offsets.range((queue, gap.start)..(queue, gap.end)).next().is_some()
        };
        let skipped = gaps.iter().find(is_taken).filter(|_| is_same_stream);
        require(skipped.is_none(), || format!("a consumer has skipped offsets of a stream: {skipped:?}"))?;
        let is_increasing = last.is_none_or(|last| last < offset) || self.history.is_disturbed(now(), now());
        require(is_increasing, || format!("the offset {offset} follows {last:?}"))
    }

    /// A message is gone after a purge, a deletion or a move, unless a consumer or another job could hold it then.
    ///
    /// docs/reference/http-api.md: "`finished` only when its removals are on disk."
    fn check_removal(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let message = &self.messages[delivery.id];
        let emptied = message.confirmed.and_then(|confirmed| self.history.emptied_after(queue, confirmed));
        let Some(emptied) = emptied.filter(|_| message.is_routed_at_once()) else { return Ok(()) };
        let may_be_held = self.has_readers(queue, emptied)
            || self.history.transfers(0).filter(|(_, from, _)| *from == queue).count()
                > usize::from(self.history.is_certain(Fact::Emptied(queue), emptied + 1, emptied + 1));
        let may_have_returned = self.history.transfers(0).any(|(.., to)| to == queue)
            || self.history.may_have_happened(Fact::Retry, true, 0)
            || self.gets_dead_letters(queue);
        // docs/reference/clusters.md: "`queue.declare` does not count these messages, and a purge does not delete them."
        require(may_be_held || may_have_returned || self.is_migrated(queue), || {
            "it is back after its queue was emptied".to_owned()
        })
    }

    /// However many jobs try to move a message, a target gets one copy without the flag `redelivered`. This is checked where
    /// the moves from one queue are its only way, and that queue has it once.
    ///
    /// docs/reference/undeliverable-messages.md: "no later attempt gives the others a second copy"
    fn check_moved_once(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let message = &self.messages[delivery.id];
        let is_repeated = message.copies.get(&delivery.place).is_some_and(|copy| copy.was_unmarked);
        if !is_repeated || delivery.is_redelivered || self.setup.queues[queue].kind == QueueType::Stream {
            return Ok(());
        }
        let into = |queue: QueueId| self.history.transfers(0).filter(move |(.., to)| *to == queue);
        let Some((_, source, _)) = into(queue).next() else { return Ok(()) };
        let has_one_way = into(queue).all(|(action, from, _)| action == JobAction::Move && from == source)
            && into(source).next().is_none()
            && !self.history.may_have_happened(Fact::Shovel(source, queue), true, 0)
            && !self.history.may_have_happened(Fact::Retry, true, 0)
            && !self.first_queues(delivery.id).contains(&queue)
            && ![source, queue].into_iter().any(|it| self.gets_dead_letters(it) || self.is_migrated(it));
        require(!has_one_way || !message.is_routed_at_once() || self.severity > Severity::None, || {
            "jobs have repeated it without the flag redelivered".to_owned()
        })
    }

    /// Without a fault, a message is not delivered long after its expiry, nor before the end of its retry delay.
    fn check_timers(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let (message, features) = (&self.messages[delivery.id], &self.setup.queues[queue].features);
        if self.history.is_disturbed(message.sent, now())
            || self.may_get_moved_messages(queue)
            || self.history.policy_features(queue, 0).next().is_some()
        {
            return Ok(());
        }
        let (copy, mut ttl_ms) = (message.copies.get(&delivery.place), message.spec.expiration_ms);
        let returned = copy.and_then(|copy| copy.returned.filter(|at| *at >= copy.last_delivered));
        for feature in features {
            match (*feature, returned) {
                (Feature::TtlMs(ms), _) => ttl_ms = Some(ttl_ms.unwrap_or(u64::MAX).min(ms as u64)),
                // docs/reference/queues-and-exchanges.md: "first delay in milliseconds"
                (Feature::RetryDelayMs(ms), Some(returned)) => {
                    let is_due = now() + self.history.clock_error_ms() >= returned + ms as u64;
                    // A refused commit takes its messages back without a delay.
                    let is_due = is_due || self.is_uncommitted(delivery.id, delivery.place, returned);
                    require(is_due, || "it is back before the end of its retry delay".to_owned())?;
                }
                _ => {}
            }
        }
        let expired = message.confirmed.zip(ttl_ms).map(|(stored, ms)| stored + message.delay_ms() + ms);
        require(expired.is_none_or(|expired| now() <= expired + WORK_MS), || {
            "it has expired long ago".to_owned()
        })
    }

    fn check_delivery_count(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let headers = delivery.props.headers.as_ref().unwrap();
        let count = lookup(headers, "x-delivery-count").map_or(0, Value::int) as usize;
        let count_max = self.failed_deliveries_max(delivery.id, queue);
        require(count <= count_max, || {
            format!("{count} deliveries count as failed, but at most {count_max} have")
        })
    }

    pub(super) fn holder_of(&self, copy: &super::Copy) -> Option<usize> {
        copy.holder.filter(|holder| !self.may_be_leaving(*holder))
    }

    /// A message has one consumer at a time, is marked when it is repeated, and is gone after its acknowledgement.
    fn check_repetition(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let message = &self.messages[delivery.id];
        let Some(copy) = message.copies.get(&delivery.place) else { return Ok(()) };
        // A dead letter may have returned to this queue, and the observations are of both.
        if self.gets_dead_letters(queue) {
            return Ok(());
        }
        require(delivery.is_redelivered, || "it is repeated without the flag redelivered".to_owned())?;
        // docs/reference/clusters.md: "A dead letter or a delayed message can arrive twice"
        // docs/reference/clusters.md: "unconfirmed messages may pass deduplication twice"
        let may_arrive_twice =
            !message.is_routed_at_once() || message.spec.to == Target::Exchange(Exchange::Deduplicating);
        // docs/reference/message-groups.md: "When a leader fails, a connection breaks or an acknowledgement times out, the old"
        // docs/reference/clusters.md: "Consumers first get the old messages, marked as redelivered"
        // docs/reference/clusters.md: "keeps its messages, and the queue continues when it has settled them"
        let is_kept = self.setup.queues[queue].partition_index().is_some() && !copy.was_fetched;
        let is_disturbed = |until| {
            (self.severity > Severity::LeadersMove || may_arrive_twice)
                && self.history.is_disturbed(message.sent, until)
                || self.is_migrated(queue) && !(is_kept && self.severity <= Severity::LeadersMove)
        };
        require(self.holder_of(copy).is_none() || is_disturbed(now()), || {
            "two consumers have it".to_owned()
        })?;
        let Some((acknowledged, connection)) = copy.acknowledged else { return Ok(()) };
        // docs/reference/streams.md: "and all messages after an unacknowledged one"
        if self.setup.queues[queue].has_named_consumers() && self.may_follow_open_message(delivery, queue) {
            return Ok(());
        }
        // A refused commit returns the messages that it has acknowledged, and they can arrive before its refusal.
        let may_be_refused = self.asking.get(&connection) == Some(&true) && self.may_refuse_with(406, true);
        let is_unsent = self.unsent_since.get(&connection).is_some_and(|since| *since <= acknowledged);
        let may_be_unread = self.ended.get(&connection) == Some(&false)
            || may_be_refused
            || is_unsent && self.may_be_leaving(connection);
        require(may_be_unread || is_disturbed(acknowledged + WORK_MS), || {
            "it is back after its acknowledgement".to_owned()
        })
    }

    /// Whether an earlier message of a stream was repeated after this one was acknowledged, so that a consumer may have
    /// begun again at that one.
    fn may_follow_open_message(&self, delivery: &Delivery, queue: QueueId) -> bool {
        let copy_of = |id: &MessageId| self.messages[*id].copies.get(&delivery.place);
        let since = copy_of(&delivery.id).and_then(|copy| copy.first_acknowledged).unwrap_or(0);
        let all = self.deliveries.offsets.range((queue, 0)..=(queue, i64::MAX)).map(|(_, id)| id);
        let mut earlier = all.take_while(|id| **id != delivery.id).filter_map(copy_of);
        earlier.any(|copy| copy.deliveries > 1 && copy.last_delivered >= since)
    }

    /// docs/reference/message-groups.md: "unacknowledged messages per group, 1 to 65,535, all at one consumer"
    fn check_group(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let key = self.messages[delivery.id].spec.key;
        // docs/reference/message-groups.md: "A consumer that stays connected during a leader change keeps its deliveries."
        let is_stable =
            self.severity <= Severity::LeadersMove && self.history.is_certain(Fact::Exists(queue), 0, now());
        if !self.setup.queues[queue].has(Feature::Groups) || !is_stable || self.is_migrated(queue) {
            return Ok(());
        }
        let may_hold_many = self.setup.queues[queue].has(Feature::WideGroups).then_some(delivery.connection);
        let is_held = |(id, other): &(MessageId, &super::Message)| {
            // A delivery with `no_ack` frees its group when it leaves, so the next message can arrive before it.
            let may_be_later =
                |copy: &&super::Copy| delivery.no_ack && copy.last_delivered + WORK_MS >= now();
            let copy = other.copies.get(&delivery.place).filter(|copy| !may_be_later(copy));
            let holder = copy.and_then(|copy| self.holder_of(copy));
            let is_held = holder.is_some() && holder != may_hold_many;
            is_held && other.spec.key == key && *id != delivery.id
        };
        let held = self.messages.iter().enumerate().find(is_held).map(|(id, _)| id);
        require(held.is_none(), || format!("message {held:?} of its group is not settled"))
    }

    /// docs/reference/message-groups.md: "receives it again before later ones"
    fn check_group_order(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let this = &self.messages[delivery.id];
        let is_direct = !this.is_half() && this.delay_ms() == 0 && !self.gets_dead_letters(queue);
        if !self.setup.queues[queue].has(Feature::Groups) || !is_direct || self.is_migrated(queue) {
            return Ok(());
        }
        let is_wide = self.setup.queues[queue].has(Feature::WideGroups);
        let is_passed = |(id, other): &(MessageId, &super::Message)| {
            let is_same_way = (other.connection, other.spec.to, other.spec.key, self.tenant_of(other, queue))
                == (this.connection, this.spec.to, this.spec.key, self.tenant_of(this, queue));
            let is_open = other.copies.get(&delivery.place).is_some_and(|copy| {
                // This message may have been sent before the consumer has returned the other one.
                let were_together = is_wide && copy.receivers.contains(&delivery.connection);
                copy.acknowledged.is_none() && !were_together
            });
            is_same_way && is_open && other.delay_ms() == 0 && self.stays_until_acknowledged(*id, queue)
        };
        let passed = self.messages[..delivery.id].iter().enumerate().find(is_passed).map(|(id, _)| id);
        require(passed.is_none(), || format!("it has passed message {passed:?} of its group"))
    }

    /// docs/reference/message-groups.md: "the order of a group holds within each tenant"
    fn tenant_of(&self, message: &super::Message, queue: QueueId) -> Option<u8> {
        self.features(queue, 0).any(|feature| feature == Feature::Tenants).then_some(message.spec.tenant)
    }

    /// Whether a message that was delivered can leave its queue in no other way.
    pub(super) fn stays_until_acknowledged(&self, id: MessageId, queue: QueueId) -> bool {
        let (message, mut features) = (&self.messages[id], self.features(queue, 0));
        let is_far_from_limit = !features.any(|feature| matches!(feature, Feature::DeliveryLimit(_)))
            && message.copies.get(&Place::Queue(queue)).is_some_and(|copy| copy.deliveries < 10);
        let has_reason = self.reasons_to_leave(id, queue).iter().any(|reason| *reason != "delivery_limit");
        message.confirmed.is_some()
            && !message.spec.is_transient
            && is_far_from_limit
            && !self.may_be_removed(id, queue)
            && !has_reason
    }

    /// Of two persistent publishes with the same ID or sequence number, a queue stores one.
    fn check_deduplication(&self, delivery: &Delivery, queue: QueueId) -> Rule {
        let spec = &self.setup.queues[queue];
        // docs/reference/queues-and-exchanges.md: "Purging a queue forgets all IDs."
        let has_forgotten = self.history.may_have_happened(Fact::Removal(queue), true, 0)
            || !self.history.is_certain(Fact::Exists(queue), 0, now());
        if !spec.drops_duplicates() || has_forgotten || self.gets_dead_letters(queue) {
            return Ok(());
        }
        // docs/reference/queues-and-exchanges.md: "Dead letters, delayed messages and redeliveries never count as duplicates."
        let is_checked = |message: &super::Message| {
            let waits =
                matches!(message.spec.to, Target::Exchange(Exchange::Delayed | Exchange::Transactional));
            // docs/reference/ways-into-a-queue.md: "A message whose first copy the same transaction acknowledges or rejects"
            !waits
                && !message.spec.is_transient
                && message.transaction.is_none()
                && message.spec.identity.is_some()
        };
        let this = &self.messages[delivery.id];
        let is_twin = |(id, other): &(MessageId, &super::Message)| {
            let is_same = other.spec.identity == this.spec.identity && *id != delivery.id;
            // A delivery does not wait for the sync, so a crash can undo the first copy after it was seen.
            let is_safe = |copy: &super::Copy| {
                other.confirmed.is_some_and(|at| at < this.sent)
                    || !self.history.is_disturbed(copy.last_delivered, now())
            };
            // docs/reference/queues-and-exchanges.md: "remembers an ID while the message is in the queue"
            let is_remembered = |copy: &super::Copy| {
                let was_queued = |at| {
                    other.confirmed.is_some_and(|first| first < this.sent)
                        && copy.first_acknowledged.is_none_or(|left| left > at)
                };
                spec.has(Feature::Deduplication)
                    || spec.has(Feature::Sequences)
                    || this.confirmed.is_some_and(was_queued) && self.stays_until_acknowledged(*id, queue)
            };
            is_same
                && is_checked(other)
                && other.copies.get(&delivery.place).is_some_and(|copy| is_safe(copy) && is_remembered(copy))
        };
        let twin =
            self.messages.iter().enumerate().find(is_twin).filter(|_| is_checked(this)).map(|(id, _)| id);
        require(twin.is_none(), || format!("it is a duplicate of message {twin:?}"))
    }

    /// ARCHITECTURE.md: "Messages of one publisher in one queue stay in order, except after a requeue."
    fn check_order(&mut self, delivery: &Delivery, queue: QueueId) -> Rule {
        let message = &self.messages[delivery.id];
        if delivery.is_redelivered || !message.is_routed_at_once() {
            return Ok(());
        }
        let spec = &self.setup.queues[queue];
        // The consumers of a channel share its order (AMQP 0-9-1, section 4.7), but each reads a stream by itself.
        let consumer = delivery.consumer.map(|tag| if spec.kind == QueueType::Stream { tag } else { 0 });
        let is_keyed =
            |feature| matches!(feature, Feature::Priorities | Feature::Groups | Feature::Replicated);
        let key = (spec.kind == QueueType::Quorum || self.features(queue, 0).any(is_keyed))
            .then_some(message.spec.key);
        let (target, tenant) = (format!("{:?}", message.spec.to), self.tenant_of(message, queue));
        let lane = ((delivery.connection, consumer), queue, message.connection, target, key, tenant);
        let before = self.deliveries.latest.insert(lane, delivery.id);
        let may_restart =
            self.setup.queues[queue].kind == QueueType::Stream && self.history.is_disturbed(now(), now());
        require(may_restart || before.is_none_or(|before| before < delivery.id), || {
            format!("it follows message {before:?}")
        })
    }
}
