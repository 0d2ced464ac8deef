//! Producer sequences: the leader's decisions about sequence numbers, and its reports of missing ones. The store
//! remembers the numbers, and `admission` drops the messages that repeat one.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use warren_protocol::{properties, table};

use super::admission::Verdict;
use crate::arguments::SequenceMode;
use crate::batch::{self, Batch, Message};
use crate::debug_unreachable;
use crate::maps::{Map, Set};
use crate::queue::core::Core;
use crate::queue::operators::operations::first_by_key;
use crate::queue::store::{Change, Producer, Producers};
use crate::queue::{Effect, Notice};
use crate::report_timer::ReportTimer;
use crate::source::Source;

/// A range is reported when it has been missing for this time.
const GAP_AGE_MS: u64 = 10_000;
const GAP_CHECK_INTERVAL_MS: u64 = 1000;
/// A producer may be forgotten for a new one after this time without a message.
const UNSEEN_MS_MIN: u64 = 24 * 3_600_000;
/// Number of such producers that are searched at once.
const UNSEEN_SEARCHED: usize = 4096;
pub(in crate::queue) const TOO_MANY_PRODUCERS: &str = "the queue has reached x-max-producers";
/// Two connections share a name if both send new numbers within this time.
const SHARING_MS: u64 = 10_000;

/// The state that needs no log. Times are Unix milliseconds.
#[derive(Debug, Default)]
pub(in crate::queue) struct ProducerWatch {
    /// Producers whose gaps are not all reported.
    with_new_gaps: BTreeSet<Vec<u8>>,
    gaps_checked_ms: u64,
    /// Producers that may be forgotten, the oldest last.
    unseen: Vec<Vec<u8>>,
    /// No further producer may be forgotten before this time.
    search_at_ms: u64,
    /// The producers that have sent new numbers recently, and when the others are removed next.
    senders: Map<Box<[u8]>, Sender>,
    cleanup_at_ms: u64,
    refusal_reports: ReportTimer,
    /// A refusal for the log, which waits for the end of the command.
    refusal: Option<Notice>,
    stats: ProducerStats,
}

/// The connection that has sent the last new number of a producer.
#[derive(Clone, Copy, Debug, Default)]
struct Sender {
    /// 0 if it is unknown.
    connection: u32,
    at_ms: u64,
    /// Until this time the name counts as shared with another connection.
    shared_until_ms: u64,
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerInfo {
    pub name: String,
    pub highest: u64,
    pub received: u64,
    pub duplicates: u64,
    /// First and last number of each range.
    pub missing: Vec<(u64, u64)>,
    pub missing_count: u64,
    /// Connections that have sent new numbers in the last ten seconds; 2 means two or more.
    pub connections: u8,
    pub last_seen_ms: u64,
}

impl ProducerWatch {
    pub(in crate::queue) fn due_at_ms(&self) -> Option<u64> {
        (!self.with_new_gaps.is_empty()).then_some(self.gaps_checked_ms + GAP_CHECK_INTERVAL_MS)
    }

    /// Reports a refusal, and the gaps that have reached [`GAP_AGE_MS`] since the last check, once for each producer.
    pub(in crate::queue) fn report(&mut self, producers: &Producers, now_ms: u64, effects: &mut Vec<Effect>) {
        effects.extend(self.refusal.take().map(|notice| Effect::Notify(Box::new(notice))));

        if self.due_at_ms().is_none_or(|at_ms| at_ms > now_ms) {
            return;
        }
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

    /// Notes the connection of new numbers. Returns true if the name has just turned out to be shared.
    fn note_sender(&mut self, name: &[u8], connection: u32, now_ms: u64) -> bool {
        if now_ms >= self.cleanup_at_ms {
            self.senders.retain(|_, sender| now_ms < sender.at_ms + SHARING_MS);
            self.cleanup_at_ms = now_ms + SHARING_MS;
        }
        let sender = match self.senders.get_mut(name) {
            Some(sender) => sender,
            None => self.senders.entry(name.into()).or_default(),
        };
        let previous = std::mem::replace(sender, Sender { connection, at_ms: now_ms, ..*sender });
        let is_other = previous.connection != connection && previous.connection != 0 && connection != 0;
        let is_shared = is_other && now_ms < previous.at_ms + SHARING_MS;
        is_shared && std::mem::replace(&mut sender.shared_until_ms, now_ms + SHARING_MS) <= now_ms
    }
}

/// Returns the producer and the number of a message. The error says whether it has one of their headers.
#[inline]
pub(in crate::queue) fn sequence_of<'a>(message: &Message<'a>) -> Result<(&'a [u8], u64), bool> {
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

fn known_producers(core: &Core) -> &Producers {
    core.states.store.tables().producers()
}

fn watch(core: &mut Core) -> &mut ProducerWatch {
    core.producers.get_or_insert_default()
}

/// Follows the options, after a recovery or a change of the policy.
pub(in crate::queue) fn configure(core: &mut Core, now_ms: u64) {
    if core.options.features().producers.is_none() {
        core.producers = None;
        if known_producers(core).count() > 0 {
            core.states.store.record(&Change::ForgetProducers);
        }
        return;
    }
    let with_gaps =
        known_producers(core).iter().filter(|(_, it)| core.options.detects_gaps() && it.missing_count() > 0);
    let with_gaps = with_gaps.map(|(name, _)| name.to_vec()).collect();
    let watch = watch(core);
    watch.with_new_gaps = with_gaps;
    // The previous leader may not have reported the last ones.
    watch.gaps_checked_ms = watch.gaps_checked_ms.max(now_ms.saturating_sub(GAP_AGE_MS));
}

/// Whether a message with this number of a producer is a repetition.
pub(in crate::queue) fn has_number(core: &Core, name: &[u8], number: u64) -> bool {
    let only_rises = core.options.features().producers.is_some_and(|it| it.mode == SequenceMode::Increasing);
    let has =
        |known: &Producer| if only_rises { known.has_passed(number) } else { known.has_received(number) };
    known_producers(core).get(name).is_some_and(has)
}

/// Forgets long unseen producers if the batch has new ones that would exceed the limit. Returns the number of
/// producers that the queue may have. It stays above a limit that a policy has lowered, until enough are unseen.
pub(in crate::queue) fn make_room(core: &mut Core, source: Source, batch: &Batch, now_ms: u64) -> u64 {
    let Some(settings) = core.options.features().producers.filter(|_| source.rules().drops_duplicates) else {
        return 0;
    };
    let count = known_producers(core).count();
    let count_max = settings.producers_max.max(count);
    if count + u64::from(batch.count) > count_max {
        let names: Set<_> =
            batch::messages(&batch.records).filter_map(|it| Some(sequence_of(&it).ok()?.0)).collect();
        let new = names.iter().filter(|name| known_producers(core).get(name).is_none()).count() as u64;
        while known_producers(core).count() + new > count_max
            && let Some(name) = next_unseen(core, now_ms)
        {
            if names.contains(&name[..]) {
                let seen =
                    Change::Sequences { producer: name, numbers: Vec::new(), duplicates: 0, at_ms: now_ms };
                core.states.store.record(&seen);
            } else {
                forget(core, name);
            }
        }
    }
    count_max
}

fn next_unseen(core: &mut Core, now_ms: u64) -> Option<Vec<u8>> {
    let (producers, watch) = (core.states.store.tables().producers(), core.producers.as_mut()?);
    let free_at_ms = |producer: &Producer| producer.last_seen_ms() + UNSEEN_MS_MIN;
    loop {
        if watch.unseen.is_empty() && now_ms >= watch.search_at_ms {
            let mut oldest =
                first_by_key(producers.iter(), UNSEEN_SEARCHED, |(_, producer)| free_at_ms(producer));
            let free = oldest.partition_point(|(_, producer)| free_at_ms(producer) <= now_ms);
            watch.search_at_ms =
                oldest.get(free).map_or(0, |(_, producer)| free_at_ms(producer).max(now_ms + 1000));
            watch.unseen = oldest.drain(..free).rev().map(|(name, _)| name.to_vec()).collect();
        }
        let name = watch.unseen.pop()?;
        if producers.get(&name).is_some_and(|producer| free_at_ms(producer) <= now_ms) {
            return Some(name);
        }
    }
}

/// Returns false if the producer is unknown.
pub(in crate::queue) fn forget(core: &mut Core, name: Vec<u8>) -> bool {
    let is_known = known_producers(core).get(&name).is_some();
    if is_known {
        core.states.store.record(&Change::ForgetProducer(name));
    }
    is_known
}

/// Adds the changes for the sequence numbers of messages with one verdict.
///
/// The number of a message that repeats an ID counts as received, because it is not missing. A refused message
/// leaves no number, but keeps its producer from being forgotten.
pub(in crate::queue) fn add_sequence_changes(
    core: &mut Core,
    source: Source,
    run: &Batch,
    verdict: Verdict,
    now_ms: u64,
    changes: &mut Vec<Change>,
) {
    if core.options.features().producers.is_none() || !source.rules().drops_duplicates {
        return;
    }
    for message in batch::messages(&run.records) {
        let (name, number) = match sequence_of(&message) {
            Ok(sequence) => sequence,
            Err(is_invalid) => {
                watch(core).stats.invalid += u64::from(is_invalid);
                continue;
            }
        };
        if verdict == Verdict::TooManyProducers {
            count_refused_producer(core, &message, 1, now_ms);
            continue;
        }
        let is_seen = || known_producers(core).get(name).is_none_or(|known| known.last_seen_ms() >= now_ms);
        if matches!(verdict, Verdict::Full | Verdict::AboveShare | Verdict::NoRoom) && is_seen() {
            continue;
        }
        if !matches!(changes.last(), Some(Change::Sequences { producer, .. }) if producer == name) {
            changes.push(Change::Sequences {
                producer: name.to_vec(),
                numbers: Vec::new(),
                duplicates: 0,
                at_ms: now_ms,
            });
        }
        let Some(Change::Sequences { numbers, duplicates, .. }) = changes.last_mut() else {
            debug_unreachable!("the change for this producer has just been added");
            continue;
        };
        match (verdict, numbers.last_mut()) {
            (Verdict::RepeatedNumber, _) => *duplicates += 1,
            (Verdict::Full | Verdict::AboveShare | Verdict::NoRoom | Verdict::TooManyProducers, _) => {}
            (_, Some((first, count))) if *first + *count == number => *count += 1,
            (Verdict::Accepted | Verdict::RepeatedId, _) => numbers.push((number, 1)),
        }
    }
}

/// Counts `count` messages that are refused because the producer of `message` exceeds the limit.
pub(in crate::queue) fn count_refused_producer(
    core: &mut Core,
    message: &Message<'_>,
    count: u32,
    now_ms: u64,
) {
    let watch = watch(core);
    watch.stats.refused += u64::from(count);
    watch.stats.refused_reason.get_or_insert_with(|| TOO_MANY_PRODUCERS.to_owned());
    if let Ok((name, _)) = sequence_of(message)
        && watch.refusal_reports.is_due(now_ms)
    {
        watch.refusal =
            Some(Notice::ProducerRefused(String::from_utf8_lossy(name).into_owned(), TOO_MANY_PRODUCERS));
    }
}

/// Counts the duplicates among applied changes, and looks for gaps and for names that connections share.
pub(in crate::queue) fn note_sequences(
    core: &mut Core,
    changes: &[Change],
    connection: u32,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let Some(watch) = &mut core.producers else { return };
    for change in changes {
        let Change::Sequences { producer, numbers, duplicates, at_ms } = change else { continue };
        watch.stats.duplicates += duplicates;
        if numbers.is_empty() {
            continue;
        }
        let newest_gap = || core.states.store.tables().producers().get(producer)?.gaps().next_back();
        if core.options.detects_gaps() && newest_gap().is_some_and(|(.., since_ms)| since_ms == *at_ms) {
            watch.with_new_gaps.insert(producer.clone());
        }
        if watch.note_sender(producer, connection, now_ms) {
            let name = String::from_utf8_lossy(producer).into_owned();
            effects.push(Effect::Notify(Box::new(Notice::SharedProducerName(name))));
        }
    }
}

pub(in crate::queue) fn stats(core: &Core) -> Option<ProducerStats> {
    let stats = core.producers.as_ref()?.stats.clone();
    let with_gaps = known_producers(core).iter().take_while(|_| core.options.detects_gaps());
    let missing = with_gaps.map(|(_, producer)| producer.missing_count()).fold(0, u64::saturating_add);
    Some(ProducerStats { count: known_producers(core).count(), missing, ..stats })
}

/// Returns `None` if the queue has no producer sequences.
pub(in crate::queue) fn list(
    core: &Core,
    count: usize,
    now_ms: u64,
    to_unix_ms: &dyn Fn(u64) -> u64,
) -> Option<Vec<ProducerInfo>> {
    core.producers.as_ref()?;
    let first = first_by_key(known_producers(core).iter(), count, |(name, producer)| {
        (Reverse(core.options.detects_gaps().then(|| producer.missing_count())), *name)
    });
    first.into_iter().map(|(name, _)| describe(core, name, now_ms, to_unix_ms)).collect()
}

pub(in crate::queue) fn describe(
    core: &Core,
    name: &[u8],
    now_ms: u64,
    to_unix_ms: &dyn Fn(u64) -> u64,
) -> Option<ProducerInfo> {
    let (producer, sender) = (known_producers(core).get(name)?, core.producers.as_ref()?.senders.get(name));
    let connections =
        |it: &Sender| u8::from(now_ms < it.at_ms + SHARING_MS) + u8::from(now_ms < it.shared_until_ms);
    Some(ProducerInfo {
        name: String::from_utf8_lossy(name).into_owned(),
        highest: producer.end().saturating_sub(1),
        received: producer.received(),
        duplicates: producer.duplicates(),
        missing: producer.gaps().map(|(from, to, _)| (from, to)).collect(),
        missing_count: if core.options.detects_gaps() { producer.missing_count() } else { 0 },
        connections: sender.map_or(0, connections),
        last_seen_ms: to_unix_ms(producer.last_seen_ms()),
    })
}
