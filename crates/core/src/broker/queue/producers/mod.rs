//! Producer sequences: drops messages whose sequence number was received before, and reports missing numbers.
//!
//! A batch is divided into runs of one producer that are all new, all duplicates or all refused. Numbers are
//! recorded only when their messages are added, because a length limit may still reject them.

mod numbers;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use numbers::ProducerInfo;
pub(super) use numbers::{Producer, Producers};

use super::operations::first_by_key;
use super::states::MessageStates;
use super::tables::{Change, QueueTables};
use super::{Effect, Notice, Options, SeqRange};
use crate::broker::arguments::SequenceMode;
use crate::broker::batch::{self, Batch, Message};
use crate::broker::deduplication::former_queues;
use crate::broker::exit::Exit;
use crate::broker::maps::Set;
use crate::broker::report_timer::ReportTimer;
use crate::protocol::{properties, table};

/// A range is reported when it has been missing for this time.
const GAP_AGE_MS: u64 = 10_000;
const GAP_CHECK_INTERVAL_MS: u64 = 1000;
/// A producer may be forgotten for a new one after this time without a message.
const UNSEEN_MS_MIN: u64 = 24 * 3_600_000;
/// Number of such producers that are searched at once.
const UNSEEN_SEARCHED: usize = 4096;
const TOO_MANY_PRODUCERS: &str = "the queue has reached x-max-producers";

/// The leader's state. Times are Unix milliseconds.
#[derive(Debug, Default)]
pub(super) struct SequenceChecker {
    /// The run that is being enqueued.
    run: Option<Run>,
    /// Producers whose gaps are not all reported.
    with_new_gaps: BTreeSet<Vec<u8>>,
    gaps_checked_ms: u64,
    /// Producers that may be forgotten, the oldest last.
    unseen: Vec<Vec<u8>>,
    /// There are no others before this time.
    search_at_ms: u64,
    refusal_reports: ReportTimer,
    /// A refusal for the log. It waits for the end of a command, because a reservation has no effects.
    refusal: Option<Notice>,
    stats: ProducerStats,
}

#[derive(Debug)]
struct Run {
    producer: Vec<u8>,
    numbers: Vec<SeqRange>,
    count: u32,
}

/// The counters begin when the leader takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerStats {
    pub count: u64,
    /// Numbers that have not arrived; 0 without `detect-gaps`.
    pub missing: u64,
    pub duplicates: u64,
    /// Messages with only one of the two headers, or with a wrong type.
    pub invalid: u64,
    pub refused: u64,
    /// Reason for the last refusal.
    pub refused_reason: Option<String>,
}

impl SequenceChecker {
    fn count_refusal(&mut self, name: &[u8], reason: &'static str, count: u64, now_ms: u64) {
        self.stats.refused += count;
        reason.clone_into(self.stats.refused_reason.get_or_insert_default());
        if self.refusal_reports.is_due(now_ms) {
            self.refusal = Some(Notice::ProducerRefused(String::from_utf8_lossy(name).into_owned(), reason));
        }
    }

    pub(super) fn due_at_ms(&self) -> Option<u64> {
        (!self.with_new_gaps.is_empty()).then_some(self.gaps_checked_ms + GAP_CHECK_INTERVAL_MS)
    }

    /// Reports a refusal, and the gaps that have reached [`GAP_AGE_MS`] since the last check, once for each producer.
    pub(super) fn report(&mut self, producers: Option<&Producers>, now_ms: u64, effects: &mut Vec<Effect>) {
        effects.extend(self.refusal.take().map(|notice| Effect::Notify(Box::new(notice))));
        let is_due = self.due_at_ms().is_some_and(|at_ms| at_ms <= now_ms);
        let Some(producers) = producers.filter(|_| is_due) else { return };
        let checked_ms = std::mem::replace(&mut self.gaps_checked_ms, now_ms);
        self.with_new_gaps.retain(|name| {
            let gaps = producers.get(name).into_iter().flat_map(|producer| producer.gaps().rev());
            let unreported = gaps.take_while(|(.., since_ms)| since_ms + GAP_AGE_MS > checked_ms);
            let (due, young): (Vec<_>, Vec<_>) =
                unreported.partition(|(.., since_ms)| since_ms + GAP_AGE_MS <= now_ms);
            if let (Some(&(from, ..)), Some(&(_, to, _))) = (due.last(), due.first()) {
                let count = due.iter().map(|(from, to, _)| to - from + 1).sum();
                let producer = String::from_utf8_lossy(name).into_owned();
                effects.push(Effect::Notify(Box::new(Notice::SequenceGap { producer, from, to, count })));
            }
            !young.is_empty()
        });
    }

    pub(super) fn stats(&self, producers: &Producers, detects_gaps: bool) -> ProducerStats {
        let with_gaps = producers.iter().take_while(|_| detects_gaps);
        let missing = with_gaps.map(|(_, producer)| producer.missing_count()).fold(0, u64::saturating_add);
        ProducerStats { count: producers.count(), missing, ..self.stats.clone() }
    }
}

/// Returns the producer and the number of a message. The error says whether it has one of their headers.
#[inline]
fn sequence_of<'a>(message: &Message<'a>) -> Result<(&'a [u8], u64), bool> {
    let (mut name, mut number) = (None, None);
    for field in table::fields(properties::headers(message.header)).flatten() {
        match field.name {
            b"x-producer-name" => {
                name = Some(field.as_bytes().filter(|name| (1..=255).contains(&name.len())));
            }
            b"x-sequence-number" => {
                number = Some(field.as_i64().and_then(|number| u64::try_from(number).ok()));
            }
            _ => {}
        }
    }
    name.flatten().zip(number.flatten()).ok_or_else(|| name.is_some() || number.is_some())
}

/// Returns the message numbers, producers and sequence numbers of records that begin with the number `first`.
fn sequences(first: u64, records: &[u8]) -> impl Iterator<Item = (u64, &[u8], u64)> {
    (first..)
        .zip(batch::messages(records))
        .filter_map(|(seq, message)| sequence_of(&message).ok().map(|(name, number)| (seq, name, number)))
}

/// Whether a message with this number of a known producer must be dropped.
fn is_duplicate(options: &Options, known: &Producer, number: u64, message: &Message<'_>) -> bool {
    let only_rises =
        options.settings().producers.is_some_and(|settings| settings.mode == SequenceMode::Increasing);
    let is_repeated = if only_rises { known.has_passed(number) } else { known.has_received(number) };
    is_repeated && !options.is_returning(message)
}

/// Removes the first message from `rest`, and those of the same producer that follow it with rising numbers from `end`
/// on. None of these can be a duplicate. Returns their numbers too.
fn split_new(rest: &mut Batch, name: &[u8], end: u64) -> (Batch, Vec<SeqRange>) {
    let mut numbers = Vec::<SeqRange>::new();
    let run = rest.split_while(|message| {
        let Some((_, number)) = sequence_of(message).ok().filter(|(other, _)| *other == name) else {
            return false;
        };
        match numbers.last_mut() {
            Some((first, count)) if *first < end || number < *first + *count => return false,
            Some((first, count)) if number == *first + *count => *count += 1,
            Some(_) | None => numbers.push((number, 1)),
        }
        true
    });
    (run, numbers)
}

impl Producers {
    /// Records the numbers in a logged transaction. With `is_unchecked` it also drops the duplicates.
    pub(super) fn replay_transaction(
        &mut self,
        states: &mut MessageStates,
        first: u64,
        batch: &Batch,
        is_unchecked: bool,
    ) {
        let at_ms = batch::read(&batch.records).map_or(0, |(message, _)| message.enqueued_ms);
        for (seq, message) in (first..).zip(batch::messages(&batch.records)) {
            let Ok((name, number)) = sequence_of(&message) else { continue };
            // A replay does not know the name of the queue yet, so it keeps every message with a former queue.
            let may_be_returning = || former_queues(properties::headers(message.header)).next().is_some();
            if is_unchecked
                && !may_be_returning()
                && self.get(name).is_some_and(|known| known.has_received(number))
            {
                states.replay_settle(seq, seq + 1);
            }
            self.record(name, &[(number, 1)], at_ms);
        }
    }
}

/// Messages that are neither duplicates nor refused.
pub(super) struct AcceptedRun<'b> {
    pub(super) batch: Batch,
    /// Position of the first message in the original batch.
    pub(super) position: u32,
    /// Their producer, and when its previous new number arrived, unless it is new.
    producer: Option<(&'b [u8], Option<u64>)>,
}

/// Checks and records the sequence numbers of one command.
pub(super) struct Sequences<'q> {
    pub(super) options: &'q Options,
    pub(super) states: &'q mut MessageStates,
    pub(super) tables: &'q mut QueueTables,
    pub(super) state: &'q mut Option<Box<SequenceChecker>>,
}

impl Sequences<'_> {
    fn producer(&self, name: &[u8]) -> Option<&Producer> {
        self.tables.producers()?.get(name)
    }

    fn producer_mut(&mut self, name: &[u8]) -> Option<&mut Producer> {
        self.tables.producers_mut()?.get_mut(name)
    }

    fn checker(&mut self) -> &mut SequenceChecker {
        self.state.get_or_insert_default()
    }

    pub(super) fn configure(&mut self, now_ms: u64) {
        let is_on = self.options.settings().producers.is_some();
        if is_on != self.tables.producers().is_some() {
            self.tables.change(self.states, self.options, Change::TrackProducers(is_on));
        }
        let Some(producers) = self.tables.producers() else {
            *self.state = None;
            return;
        };
        let with_gaps = producers
            .iter()
            .filter(|(_, producer)| self.options.detects_gaps() && producer.missing_count() > 0);
        let with_gaps = with_gaps.map(|(name, _)| name.to_vec()).collect();
        let checker = self.checker();
        checker.with_new_gaps = with_gaps;
        // The previous leader may not have reported the last ones.
        checker.gaps_checked_ms = checker.gaps_checked_ms.max(now_ms.saturating_sub(GAP_AGE_MS));
    }

    /// Removes the next messages that must be enqueued from `rest`, which is the end of `batch`. Drops duplicates and
    /// refused messages before them. [`Self::finish_run`] must follow.
    pub(super) fn next_run<'b>(
        &mut self,
        batch: &'b Batch,
        rest: &mut Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Option<AcceptedRun<'b>> {
        loop {
            let (next, _) = batch::read(&batch.records[batch.records.len() - rest.records.len()..])?;
            let position = batch.count - rest.count;
            let Ok((name, number)) = sequence_of(&next) else {
                let invalid = &mut self.checker().stats.invalid;
                let run = rest.split_while(|message| {
                    sequence_of(message).inspect_err(|is_invalid| *invalid += u64::from(*is_invalid)).is_err()
                });
                return Some(AcceptedRun { batch: run, position, producer: None });
            };
            if let Some(known) =
                self.producer(name).filter(|known| is_duplicate(self.options, known, number, &next))
            {
                let run = rest.split_while(|message| {
                    sequence_of(message).is_ok_and(|(other, number)| {
                        other == name && is_duplicate(self.options, known, number, message)
                    })
                });
                self.count_duplicates(name, run.count.into(), now_ms);
                self.states.messages.pass_through(Exit::Duplicate, run.count.into());
                effects.push(Effect::DuplicatesDropped);
                continue;
            }
            let previous_ms = self.producer(name).map(Producer::last_new_ms);
            let producer = Some((name, previous_ms));
            match self.split_accepted(rest, name, previous_ms.is_some(), now_ms) {
                Ok(batch) => return Some(AcceptedRun { batch, position, producer }),
                Err(reason) => {
                    let mut is_first = true;
                    let run = rest.split_while(|_| std::mem::take(&mut is_first));
                    effects.push(Effect::PublishRejected { position, count: 1, records: run.records });
                    self.mark_seen(name, now_ms);
                    self.checker().count_refusal(name, reason, 1, now_ms);
                }
            }
        }
    }

    /// Removes new messages of a producer from the start of `rest`, or returns why the first one is refused.
    fn split_accepted(
        &mut self,
        rest: &mut Batch,
        name: &[u8],
        is_known: bool,
        now_ms: u64,
    ) -> Result<Batch, &'static str> {
        if !is_known && !self.make_room_for_producers(1, now_ms) {
            return Err(TOO_MANY_PRODUCERS);
        }
        let (run, numbers) = split_new(rest, name, self.producer(name).map_or(0, Producer::end));
        self.checker().run = Some(Run { producer: name.to_vec(), numbers, count: run.count });
        Ok(run)
    }

    /// Completes a run that the queue has enqueued. Its effects begin at the index `before`.
    pub(super) fn finish_run(
        &mut self,
        run: &AcceptedRun<'_>,
        before: usize,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Some((name, previous_ms)) = run.producer else { return };
        if self.checker().run.take().is_some() && self.options.deduplication.is_some() {
            self.record_dropped(name, &run.batch, &effects[before..], now_ms);
        }
        self.mark_seen(name, now_ms);
        self.note_connection(name, previous_ms, run.batch.publisher, now_ms, effects);
    }

    /// Notes which connection has sent a producer's new numbers. `previous_ms` is when the previous ones arrived.
    fn note_connection(
        &mut self,
        name: &[u8],
        previous_ms: Option<u64>,
        connection: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let is_shared = |producer: &mut Producer| producer.set_connection(connection, previous_ms, now_ms);
        if self.producer_mut(name).is_some_and(is_shared) {
            let name = String::from_utf8_lossy(name).into_owned();
            effects.push(Effect::Notify(Box::new(Notice::SharedProducerName(name))));
        }
    }

    /// Records the numbers of messages that deduplication by ID has dropped, because they are not missing.
    fn record_dropped(&mut self, name: &[u8], run: &Batch, effects: &[Effect], now_ms: u64) {
        let rejected = effects.iter().filter_map(|effect| match effect {
            Effect::PublishRejected { records, .. } => Some(sequences(0, records).map(|(.., number)| number)),
            _ => None,
        });
        let rejected: Set<_> = rejected.flatten().collect();
        let others = sequences(0, &run.records).filter(|(.., number)| !rejected.contains(number));
        self.record_numbers(name, &others.map(|(.., number)| (number, 1)).collect::<Vec<_>>(), now_ms);
    }

    /// Records the numbers of messages that were added, if they belong to the current run.
    pub(super) fn record_batch(&mut self, batch: &Batch, now_ms: u64) {
        let Some(run) = self.state.as_mut().and_then(|checker| checker.run.take()) else {
            return;
        };
        if batch.count == run.count {
            return self.record_numbers(&run.producer, &run.numbers, now_ms);
        }
        let numbers: Vec<_> = sequences(0, &batch.records).map(|(.., number)| (number, 1)).collect();
        self.record_numbers(&run.producer, &numbers, now_ms);
        self.checker().run = Some(run);
    }

    fn record_numbers(&mut self, name: &[u8], numbers: &[SeqRange], now_ms: u64) {
        if numbers.is_empty() {
            return;
        }
        self.tables.change(self.states, self.options, Change::Sequences(name.into(), numbers.into(), now_ms));
        let newest_gap = || self.producer(name)?.gaps().next_back();
        if self.options.detects_gaps() && newest_gap().is_some_and(|(.., since_ms)| since_ms == now_ms) {
            let checker = self.checker();
            checker.with_new_gaps.insert(name.to_vec());
            // A migration records numbers with their earlier arrival time.
            checker.gaps_checked_ms = checker.gaps_checked_ms.min(now_ms);
        }
    }

    /// Keeps a known producer from being forgotten while it sends no number that is accepted.
    fn mark_seen(&mut self, name: &[u8], now_ms: u64) {
        if self.producer(name).is_some_and(|known| known.last_seen_ms() < now_ms) {
            let change = Change::Sequences(name.into(), (&[]).into(), now_ms);
            self.tables.change(self.states, self.options, change);
        }
    }

    fn count_duplicates(&mut self, name: &[u8], count: u64, now_ms: u64) {
        self.mark_seen(name, now_ms);
        self.checker().stats.duplicates += count;
        if let Some(producer) = self.producer_mut(name) {
            producer.count_duplicates(count);
        }
    }

    /// Returns the reason if a transaction must fail because of the limit for producers.
    pub(super) fn refuse_transaction(&mut self, batch: &Batch) -> Option<&'static str> {
        let (first, _) = self.tables.producers().and_then(|_| batch::read(&batch.records))?;
        // The messages of a transaction arrive with its commit.
        let now_ms = first.enqueued_ms;
        let names = || sequences(0, &batch.records).map(|(_, name, _)| name);
        let new: Set<_> = names().filter(|name| self.producer(name).is_none()).collect();
        let name = names().find(|name| new.contains(name))?;
        // None of them may be forgotten for a new producer of the same transaction.
        names().for_each(|name| self.mark_seen(name, now_ms));
        if self.make_room_for_producers(new.len() as u64, now_ms) {
            return None;
        }
        self.checker().count_refusal(name, TOO_MANY_PRODUCERS, batch.count.into(), now_ms);
        Some(TOO_MANY_PRODUCERS)
    }

    /// Records the numbers in a transaction. Returns the message numbers of duplicates.
    pub(super) fn record_transaction(
        &mut self,
        first: u64,
        batch: &Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Vec<u64> {
        let mut duplicates = Vec::new();
        if self.tables.producers().is_none() {
            return duplicates;
        }
        for (seq, message) in (first..).zip(batch::messages(&batch.records)) {
            match sequence_of(&message) {
                Ok((name, number))
                    if self
                        .producer(name)
                        .is_some_and(|known| is_duplicate(self.options, known, number, &message)) =>
                {
                    self.count_duplicates(name, 1, now_ms);
                    duplicates.push(seq);
                }
                Ok((name, number)) => {
                    let previous_ms = self.producer(name).map(Producer::last_new_ms);
                    self.record_numbers(name, &[(number, 1)], now_ms);
                    self.note_connection(name, previous_ms, batch.publisher, now_ms, effects);
                }
                Err(is_invalid) => self.checker().stats.invalid += u64::from(is_invalid),
            }
        }
        duplicates
    }

    /// Forgets the producers that were unseen for longest. Returns false if there are too few of them.
    fn make_room_for_producers(&mut self, count: u64, now_ms: u64) -> bool {
        let count_max = self.options.settings().producers.map_or(0, |settings| settings.producers_max);
        let excess = (self.tables.producers().map_or(0, Producers::count) + count).saturating_sub(count_max);
        (0..excess.min(count))
            .all(|_| self.next_unseen(now_ms).is_some_and(|name| self.forget_producer(name)))
    }

    fn next_unseen(&mut self, now_ms: u64) -> Option<Vec<u8>> {
        let (producers, checker) = (self.tables.producers()?, self.state.as_mut()?);
        let free_at_ms = |producer: &Producer| producer.last_seen_ms() + UNSEEN_MS_MIN;
        loop {
            if checker.unseen.is_empty() && now_ms >= checker.search_at_ms {
                let mut oldest =
                    first_by_key(producers.iter(), UNSEEN_SEARCHED, |(_, producer)| free_at_ms(producer));
                let free = oldest.partition_point(|(_, producer)| free_at_ms(producer) <= now_ms);
                checker.search_at_ms =
                    oldest.get(free).map_or(0, |(_, producer)| free_at_ms(producer).max(now_ms + 1000));
                checker.unseen = oldest.drain(..free).rev().map(|(name, _)| name.to_vec()).collect();
            }
            let name = checker.unseen.pop()?;
            if producers.get(&name).is_some_and(|producer| free_at_ms(producer) <= now_ms) {
                return Some(name);
            }
        }
    }

    /// Returns false if the producer is unknown.
    pub(super) fn forget_producer(&mut self, name: Vec<u8>) -> bool {
        let is_known = self.producer(&name).is_some();
        if is_known {
            self.tables.change(self.states, self.options, Change::ForgetProducer(name));
        }
        is_known
    }
}
