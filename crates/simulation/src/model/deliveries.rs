//! Notes each delivery, and checks its content, its place and its time.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Fact, Harm, MessageId, Model, Place, Rule, Time, Verdict, Withdrawal, now};
use crate::codec::{Value, lookup};
use crate::props::Props;
use crate::scenario::{Feature, QueueId, QueueType};
use crate::wire;

pub(crate) struct Delivery {
    pub(crate) id: MessageId,
    pub(crate) place: Place,
    pub(crate) channel: usize,
    /// `None` for `basic.get`.
    pub(crate) consumer: Option<usize>,
    pub(crate) no_ack: bool,
    pub(crate) is_redelivered: bool,
    pub(crate) props: Props,
    pub(crate) body: Vec<u8>,
}

/// A consumer: its channel and its tag.
pub(super) type ConsumerId = (usize, Option<usize>);

#[derive(Default)]
pub(super) struct Seen {
    count: u64,
    /// The longest time between the end of a timer and the delivery of its message.
    late_ms: u64,
    /// Messages that have arrived as dead letters, with the queue that they have left, and whether one had no flag.
    dead_letters: BTreeMap<(MessageId, Place, QueueId), bool>,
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

impl Delivery {
    pub(super) fn number_in(&self, header: &str) -> Option<i64> {
        lookup(self.props.headers.as_ref()?, header).map(Value::int)
    }
}

impl Model {
    pub(crate) fn delivered(&mut self, delivery: &Delivery) {
        let Delivery { id, place, channel, is_redelivered, .. } = *delivery;
        tracing::debug!(target: "client", channel, is_redelivered, "message {id} from {place:?}");
        self.deliveries.count += 1;
        if let Err(problem) = self.check_delivery(delivery) {
            return self.fail(format!(
                "{problem} (message {id} from {place:?} to channel {channel} at {}: {:?})",
                now(),
                self.messages.get(id)
            ));
        }
        self.deliveries.late_ms = self.deliveries.late_ms.max(now().saturating_sub(self.due(delivery)));
        let is_timely = !self.may_be_held_up(delivery);
        let copy = self.messages[id].copies.entry(place).or_default();
        if is_timely {
            copy.last_timely = (now(), channel, is_redelivered);
        }
        if copy.deliveries == 0 {
            (copy.first_delivered, copy.offset) = (now(), delivery.number_in("x-stream-offset"));
        }
        copy.deliveries += 1;
        copy.was_unmarked |= !is_redelivered;
        copy.was_fetched |= delivery.consumer.is_none();
        copy.last_delivered = now();
        let deaths = if delivery.props.has_header("x-death") { delivery.props.deaths() } else { Vec::new() };
        copy.died_in.extend(deaths.iter().map(|death| lookup(death, "queue").unwrap().text().to_owned()));
        copy.had_no_death |= deaths.is_empty();
        if !self.channels[channel].is_leaving() {
            (copy.holder, copy.held_since) = (Some(channel), now());
        }
        copy.receivers.insert(channel);
        copy.consumed_by.extend(delivery.consumer.map(|_| channel));
    }

    /// Returns when a message has become ready, if it has passed at most one other queue and met no other obstacle.
    fn due(&self, delivery: &Delivery) -> Time {
        let message = &self.messages[delivery.id];
        let features = || self.setup.queues.iter().flat_map(|spec| &spec.features);
        match message.copies.get(&delivery.place).and_then(|copy| copy.returns.last()) {
            Some(returned) => {
                let retry_ms = features().find_map(|feature| {
                    if let Feature::RetryDelayMs(ms) = feature { Some(*ms) } else { None }
                });
                returned.sent + retry_ms.unwrap_or(0) as u64
            }
            None => message.sent + message.delay_ms() + message.spec.expiration_ms.unwrap_or(0),
        }
    }

    fn check_delivery(&mut self, delivery: &Delivery) -> Verdict {
        Rule::Content.require(delivery.id < self.messages.len(), || {
            format!("an unknown message is delivered: {:?}", delivery.props)
        })?;
        self.check_content(delivery)?;
        self.check_release(delivery)?;
        let Place::Queue(queue) = delivery.place else { return Ok(()) };
        Rule::Route.require(self.reachable_queues(delivery.id).contains(&queue), || {
            "no way leads to this queue".to_owned()
        })?;
        let is_dead_letter = delivery.props.has_header("x-death");
        if is_dead_letter {
            self.check_death(delivery)?;
            self.check_not_late(delivery.id, queue)?;
        }
        let is_single = self.has_one_copy(delivery.id, queue);
        if self.setup.queues[queue].kind == QueueType::Stream {
            self.check_offset(delivery, queue, is_single)?;
        }
        self.check_removal(delivery, queue)?;
        self.check_sharing(delivery, queue)?;
        self.check_moved_once(delivery, queue)?;
        let is_direct = !is_dead_letter && !self.may_be_moved_into(delivery.id, queue);
        self.check_repetition(delivery, queue, is_direct, is_single)?;
        self.check_group(delivery, queue)?;
        // The other rules need to know when this copy has entered the queue.
        if !is_direct {
            return Ok(());
        }
        if self.setup.queues[queue].kind != QueueType::Stream
            && is_single
            && !self.may_be_overtaken(delivery, queue)
        {
            self.check_timers(delivery, queue)?;
            self.check_limits(delivery, queue)?;
            self.check_group_order(delivery, queue)?;
        }
        self.check_deduplication(delivery, queue)?;
        self.check_order(delivery, queue, is_single)
    }

    /// Returns when the channel of a delivery has first asked for messages of that queue. The delivery has left after that.
    pub(super) fn asked(&self, delivery: &Delivery) -> Time {
        self.readers[&(delivery.place, delivery.channel)]
    }

    fn check_content(&self, delivery: &Delivery) -> Verdict {
        let (message, mut props) = (&self.messages[delivery.id], delivery.props.clone());
        Rule::Content.require(delivery.body == wire::body(delivery.id, message.spec.body_bytes), || {
            "the body has changed".to_owned()
        })?;
        props
            .headers
            .iter_mut()
            .for_each(|headers| headers.retain(|(name, _)| !wire::is_header_of_broker(name)));
        props.headers.iter_mut().for_each(|headers| headers.sort_by(|a, b| a.0.cmp(&b.0)));
        let expiration = message.spec.expiration_ms.map(|ms| ms.to_string());
        Rule::Content
            .require(props.expiration.take() == expiration || delivery.props.has_header("x-death"), || {
                "the expiration has changed".to_owned()
            })?;
        Rule::Content.require(props == wire::lasting_props(delivery.id, message), || {
            format!("the properties have changed: {props:?}")
        })
    }

    /// Nothing is delivered before its commit or the end of its delay, or after it was withdrawn.
    fn check_release(&self, delivery: &Delivery) -> Verdict {
        let message = &self.messages[delivery.id];
        let released = message.released.ok_or("it is delivered without a commit")?;
        Rule::Release.require(message.withdrawal != Withdrawal::Confirmed, || {
            "it is delivered after its withdrawal".to_owned()
        })?;
        let due = if message.transaction.is_some() { message.sent } else { released } + message.delay_ms();
        Rule::Release.require(now() + self.history.clock_error_ms() >= due, || {
            format!("it is delivered {} ms early", due - now())
        })
    }

    /// The last queue has had the reason that `x-death` names.
    fn check_death(&mut self, delivery: &Delivery) -> Verdict {
        let death = delivery.props.deaths()[0];
        let (name, reason) =
            (lookup(death, "queue").unwrap().text(), lookup(death, "reason").unwrap().text());
        let queue = (0..self.setup.queues.len()).find(|queue| wire::queue_name(*queue) == name);
        let Some(queue) = queue else { return Err(format!("it has died in the unknown queue {name}")) };
        Rule::DeathHasReason.require(self.reasons_to_leave(delivery.id, queue).contains(&reason), || {
            format!("{name} had no reason for {reason}")
        })?;
        self.check_not_early(delivery)?;
        self.check_repeated_death(delivery, queue)
    }

    /// docs/guides/clusters.md: "from a leader that has just been replaced gets this mark even if it is the only copy."
    fn check_repeated_death(&mut self, delivery: &Delivery, source: QueueId) -> Verdict {
        let deaths = delivery.props.deaths();
        // Otherwise the source may have had the message twice.
        let is_first_death = deaths.len() == 1
            && lookup(deaths[0], "count").is_some_and(|count| count.int() == 1)
            && self.messages[delivery.id].is_routed_at_once()
            && !matches!(delivery.place, Place::Queue(queue) if self.has_transfers(queue))
            && !self.has_transfers(source);
        let Place::Queue(queue) = delivery.place else { return Ok(()) };
        if !is_first_death || self.setup.queues[queue].kind == QueueType::Stream {
            return Ok(());
        }
        // Copies that have waited among the undeliverable messages come in any order. So do those of two channels.
        let message = &self.messages[delivery.id];
        let is_in_order = self.history.is_certain(Fact::Exists(queue), message.sent, now())
            && message
                .copies
                .get(&delivery.place)
                .is_some_and(|copy| copy.receivers.contains(&delivery.channel));
        let key = (delivery.id, delivery.place, source);
        let is_first =
            self.deliveries.dead_letters.get(&key).is_none_or(|was_unmarked| !was_unmarked && !is_in_order);
        *self.deliveries.dead_letters.entry(key).or_default() |= !delivery.is_redelivered;
        Rule::RepeatedDeathIsMarked.require(is_first || delivery.is_redelivered, || {
            "a dead letter is repeated without the flag redelivered".to_owned()
        })
    }

    /// docs/guides/operating.md: "a power failure can lose the latest confirmed"
    pub(super) fn may_have_lost_end(&self) -> bool {
        self.setup.limits.is_sync_relaxed && self.history.faults.any(Harm::End, 0, now())
    }

    /// docs/guides/streams.md: "The broker does not reuse an offset for a different message, not even after a crash."
    fn check_offset(&mut self, delivery: &Delivery, queue: QueueId, is_single: bool) -> Verdict {
        let offset = delivery.number_in("x-stream-offset").ok_or("it has no offset")?;
        let first = self.messages[delivery.id].copies.get(&delivery.place).and_then(|copy| copy.offset);
        if let Some(first) = first.filter(|_| is_single) {
            Rule::StoredOnce
                .require(first == offset, || format!("it is stored twice: at {first} and {offset}"))?;
        }
        let is_same_stream = self.history.is_certain(Fact::Exists(queue), 0, now());
        let known = *self.deliveries.offsets.entry((queue, offset)).or_insert(delivery.id);
        Rule::Offsets.require(known == delivery.id || !is_same_stream, || {
            format!("the offset {offset} was that of message {known}")
        })?;
        // Named consumers share the messages, so the rules for queues apply instead.
        if self.setup.queues[queue].has_named_consumers() {
            return Ok(());
        }
        let last = self.deliveries.last_offsets.insert((delivery.channel, delivery.consumer), offset);
        let is_complete = is_same_stream && !self.may_have_lost_end();
        let Seen { gaps, offsets, .. } = &mut self.deliveries;
        gaps.extend(
            Some((queue, last.map_or(0, |last| last + 1)..offset)).filter(|(_, gap)| !gap.is_empty()),
        );
        let is_taken = |(of, gap): &&(QueueId, Range<i64>)| {
            *of == queue && offsets.range((queue, gap.start)..(queue, gap.end)).next().is_some()
        };
        let skipped = gaps.iter().find(is_taken).filter(|_| is_complete);
        Rule::Offsets.require(skipped.is_none(), || {
            format!("a consumer has skipped offsets of a stream: {skipped:?}")
        })?;
        // docs/guides/streams.md: "After a leader change, consumers continue where they were."
        let is_increasing = last.is_none_or(|last| last < offset);
        Rule::Offsets.require(is_increasing, || format!("the offset {offset} follows {last:?}"))
    }

    /// A message is gone after a purge, a deletion or a move, unless a consumer or another job could hold it then.
    ///
    /// docs/reference/http-api.md: "`finished` only once the removal of its messages has been written to disk."
    fn check_removal(&self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let message = &self.messages[delivery.id];
        let emptied = message.confirmed.and_then(|confirmed| self.history.emptied_after(queue, confirmed));
        let Some(emptied) = emptied.filter(|_| message.is_routed_at_once()) else { return Ok(()) };
        let may_be_held = self.has_readers(queue, emptied)
            || self.history.transfers(0).filter(|(_, from, _)| *from == queue).count()
                > usize::from(self.history.is_certain(Fact::Emptied(queue), emptied + 1, emptied + 1));
        let may_have_returned = self.may_be_moved_into(delivery.id, queue);
        Rule::RemovalLasts
            .require(may_be_held || may_have_returned, || "it is back after its queue was emptied".to_owned())
    }

    /// A message does not leave its queue after its expiry, nor before the end of its retry delay.
    fn check_timers(&self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let message = &self.messages[delivery.id];
        let retry_ms = |it| if let Feature::RetryDelayMs(ms) = it { Some(ms as u64) } else { None };
        // docs/reference/queues-and-exchanges.md: "first delay in milliseconds"
        if let Some(copy) = message.copies.get(&delivery.place)
            && let Some(&returned) = copy.returns.last().filter(|it| it.delivered >= copy.last_delivered)
            && self.certain_features(queue, returned.sent).any(|it| retry_ms(it).is_some())
            && let Some(ms) = self.features(queue, returned.sent).filter_map(retry_ms).min()
        {
            let is_due = now() + self.history.clock_error_ms() >= returned.sent + ms
                || self.may_be_undone(returned, copy, queue)
                || self.may_be_stale(delivery, queue, returned.delivered);
            Rule::RetryDelay.require(is_due, || "it is back before the end of its retry delay".to_owned())?;
        }
        let limits = self.certain_features(queue, message.sent).filter_map(Feature::ttl_ms);
        let Some((stored, ttl_ms)) = message.confirmed.zip(limits.chain(message.spec.expiration_ms).min())
        else {
            return Ok(());
        };
        let entered = if message.delay_ms() > 0 {
            self.history.faults.done_by(stored + message.delay_ms())
        } else {
            stored
        };
        let expired = entered.saturating_add(ttl_ms + self.history.clock_error_ms());
        let may_be_in_time = self.asked(delivery) <= expired && now() <= self.history.faults.done_by(expired);
        Rule::Expiry.require(may_be_in_time, || "it has expired long ago".to_owned())
    }

    /// Whether an earlier message of a stream was repeated after this one was acknowledged, so that a consumer may have
    /// begun again at that one.
    pub(super) fn may_follow_open_message(&self, delivery: &Delivery, queue: QueueId) -> bool {
        let copy_of = |id: &MessageId| self.messages[*id].copies.get(&delivery.place);
        let since = copy_of(&delivery.id)
            .and_then(|copy| copy.first_acknowledged().or(Some(copy.finished?.sent)))
            .unwrap_or(0);
        let all = self.deliveries.offsets.range((queue, 0)..=(queue, i64::MAX)).map(|(_, id)| id);
        let mut earlier = all.take_while(|id| **id != delivery.id).filter_map(copy_of);
        earlier.any(|copy| copy.deliveries > 1 && copy.last_delivered >= since)
    }
}
