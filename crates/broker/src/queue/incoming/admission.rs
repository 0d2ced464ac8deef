//! The one sequence of checks for new messages, whatever their source.
//!
//! A [`Gate`] judges each message: first its sequence number, then its ID, then the limits. The order matters. A
//! repetition of a stored message must be confirmed even if the queue is full, or its publisher would repeat it without
//! end. A refused message must not use up its ID or number, or its repetition would be dropped as a duplicate.
//!
//! The gate changes nothing. A publish stores each run of accepted messages at once (`publishing`). A transaction passes
//! the gate as a whole, and stores them when it is logged (`commits`).
//!
//! [`Source::rules`] says which checks apply.

use super::producers::sequence_of;
use crate::batch::{self, Batch, Message};
use crate::deduplication::Id;
use crate::maps::{Map, Set};
use crate::queue::SeqRange;
use crate::queue::core::Core;
use crate::queue::incoming::{duplicates, producers, quota};
use crate::queue::kinds::waiting::half_messages;
use crate::queue::kinds::{Kind, TenantShares, retained};
use crate::queue::store::NameHash;
use crate::role::QueueRole;
use crate::seq_set::SeqSet;
use crate::source::{Rules, Source, WhenFull};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::queue) enum Verdict {
    Accepted,
    RepeatedNumber,
    /// The queue knows the ID of the message, or that of a half message is pending or resolved. The message's sequence
    /// number counts as received.
    RepeatedId,
    TooManyProducers,
    Full,
    /// The tenant of the message has more than its share of the length limit.
    AboveShare,
    /// The [`crate::queue::QuotaStatus`] of the queue leaves no room.
    NoRoom,
}

/// The IDs and sequence numbers of accepted messages that are not in the store yet.
#[derive(Debug, Default)]
pub(in crate::queue) struct Claims {
    /// For each ID, whether its message is durable.
    ids: Map<Id, bool>,
    half_messages: Set<NameHash>,
    numbers: Map<Box<[u8]>, SeqSet>,
    /// See [`retained::entry_names`].
    retained: Set<Box<[u8]>>,
}

impl Claims {
    pub(in crate::queue) fn of_retained(message: &Message<'_>) -> Self {
        Self { retained: retained::entry_names(message).map(Box::from).collect(), ..Self::default() }
    }

    pub(in crate::queue) fn is_empty(&self) -> bool {
        self.ids.is_empty()
            && self.half_messages.is_empty()
            && self.numbers.is_empty()
            && self.retained.is_empty()
    }

    /// Whether a message of the batch repeats a claimed ID or number.
    pub(in crate::queue) fn are_repeated_in(&self, core: &Core, batch: &Batch) -> bool {
        !self.is_empty()
            && batch::messages(&batch.records).any(|message| {
                duplicates::id_of(core, &message).is_some_and(|id| self.ids.contains_key(&id))
                    || sequence_of(&message).is_ok_and(|(name, number)| self.has_number(name, number))
                    || !self.retained.is_empty()
                        && retained::entry_names(&message).any(|it| self.retained.contains(it))
                    || !self.half_messages.is_empty()
                        && NameHash::of(&message).is_some_and(|hash| self.half_messages.contains(&hash))
            })
    }

    fn has_number(&self, producer: &[u8], number: u64) -> bool {
        self.numbers.get(producer).is_some_and(|numbers| numbers.contains(number, number + 1))
    }
}

/// Judges consecutive messages as if it had stored those that it accepts.
pub(in crate::queue) struct Gate<'q> {
    core: &'q Core,
    rules: Rules,
    now_ms: u64,
    /// Messages that the same transaction removes.
    settled: &'q [SeqRange],
    /// The number and body size of the messages that count towards the limits; `None` if no limit applies.
    usage: Option<(u64, u64)>,
    shares: Option<TenantShares<'q>>,
    /// See [`crate::queue::QuotaStatus::room_bytes`].
    room_bytes: u64,
    /// The number of further producers that the queue can take.
    producer_room: u64,
    claims: Claims,
}

/// Whether a gate could do anything but accept.
#[inline]
pub(in crate::queue) fn has_checks(core: &Core, source: Source) -> bool {
    core.options.drops_duplicates()
        || core.options.role == QueueRole::Retained
        || may_refuse(core, source)
        || core.states.limits().quota().is_some()
}

/// Whether a length limit can refuse messages of this source.
#[inline]
fn may_refuse(core: &Core, source: Source) -> bool {
    match source.rules().when_full {
        WhenFull::Overflow => core.states.limits().may_reject(),
        WhenFull::Refuse => {
            core.options.settings.max_length.or(core.options.settings.max_length_bytes).is_some()
                && !core.options.is_stream()
        }
        WhenFull::Store => false,
    }
}

/// `producers_max` is the result of `producers::make_room`.
pub(in crate::queue) fn gate<'q>(
    core: &'q Core,
    kind: &'q Kind,
    source: Source,
    producers_max: u64,
    settled: &'q [SeqRange],
    now_ms: u64,
) -> Gate<'q> {
    let (rules, may_reject) = (source.rules(), core.states.limits().may_reject());
    let usage = may_refuse(core, source).then(|| match may_reject {
        true => {
            let ((count, bytes), charged) =
                (core.states.usage_with_reservations(), quota::charged_dead_letters(core));
            (count.saturating_add(charged.messages), bytes.saturating_add(charged.bytes))
        }
        // With `drop-head` an estimate that is too low would lose messages. So the queue counts as full while some
        // of them are not counted.
        false => core.states.usage_with_claims().unwrap_or((u64::MAX, u64::MAX)),
    });
    let tenants =
        kind.tenants().filter(|_| rules.limits_tenants && may_reject).zip(core.options.settings.max_length);
    let shares = tenants.map(|(tenants, limit)| tenants.shares(&core.states, limit));
    let producer_room = producers_max.saturating_sub(core.states.store.tables().producers().count());
    Gate {
        core,
        rules,
        now_ms,
        settled,
        usage,
        shares,
        room_bytes: quota::room_bytes(core),
        producer_room,
        claims: Claims::default(),
    }
}

impl Gate<'_> {
    /// Removes the longest run from the start of `rest` whose messages get the same verdict. The gate has then also
    /// seen the message after it, so the next run needs a new one.
    pub(in crate::queue) fn split_run(mut self, rest: &mut Batch) -> (Batch, Verdict) {
        let mut first = None;
        let run = rest.split_while(|message| {
            let verdict = self.judge(message);
            *first.get_or_insert(verdict) == verdict
        });
        (run, first.unwrap_or(Verdict::Accepted))
    }

    pub(in crate::queue) fn into_claims(self) -> Claims {
        self.claims
    }

    pub(in crate::queue) fn judge(&mut self, message: &Message<'_>) -> Verdict {
        let (core, options) = (self.core, &self.core.options);
        let checks_numbers = self.rules.drops_duplicates && options.features().producers.is_some();
        let sequence = checks_numbers.then(|| sequence_of(message).ok()).flatten();
        if let Some(verdict) = sequence.and_then(|(name, number)| self.judge_number(message, name, number)) {
            return verdict;
        }
        let id = self.rules.drops_duplicates.then(|| duplicates::id_of(core, message)).flatten();
        // The first resolution of a half message is final, so a second one with its ID could never be resolved. That is
        // also true if an operator brings it.
        let half = if options.role == QueueRole::HalfMessages { NameHash::of(message) } else { None };
        let is_repeated_half =
            |hash| self.claims.half_messages.contains(&hash) || half_messages::knows_half_message(core, hash);
        let is_durable = options.durable && message.persistent;
        let verdict = if id.as_ref().is_some_and(|id| self.is_repeated_id(message, id, is_durable))
            || half.is_some_and(is_repeated_half)
        {
            Verdict::RepeatedId
        } else if self.room_bytes == 0 {
            Verdict::NoRoom
        } else {
            self.judge_limits(message)
        };
        if verdict == Verdict::Accepted {
            self.room_bytes = self.room_bytes.saturating_sub(message.length() as u64);
            self.claims.ids.extend(id.map(|id| (id, is_durable)));
            self.claims.half_messages.extend(half);
        }
        if let Some((name, number)) =
            sequence.filter(|_| matches!(verdict, Verdict::Accepted | Verdict::RepeatedId))
        {
            self.claim_number(name, number);
        }
        verdict
    }

    fn judge_number(&self, message: &Message<'_>, name: &[u8], number: u64) -> Option<Verdict> {
        if self.claims.has_number(name, number) || producers::has_number(self.core, name, number) {
            return (!self.core.options.is_returning(message)).then_some(Verdict::RepeatedNumber);
        }
        let has_no_room = self.producer_room == 0 && self.rules.when_full != WhenFull::Store;
        (has_no_room && self.is_new_producer(name)).then_some(Verdict::TooManyProducers)
    }

    fn is_new_producer(&self, name: &[u8]) -> bool {
        !self.claims.numbers.contains_key(name)
            && self.core.states.store.tables().producers().get(name).is_none()
    }

    fn claim_number(&mut self, name: &[u8], number: u64) {
        if let Some(numbers) = self.claims.numbers.get_mut(name) {
            return numbers.insert(number, number + 1);
        }
        self.producer_room = self.producer_room.saturating_sub(self.is_new_producer(name).into());
        self.claims.numbers.entry(name.into()).or_default().insert(number, number + 1);
    }

    /// A persistent message is no duplicate of a transient one: its confirm promises that it survives a restart, which
    /// the first copy would not.
    fn is_repeated_id(&self, message: &Message<'_>, id: &Id, is_durable: bool) -> bool {
        let first = self
            .claims
            .ids
            .get(id)
            .copied()
            .or_else(|| duplicates::find_id(self.core, id, self.settled, self.now_ms));
        first.is_some_and(|is_first_durable| is_first_durable || !is_durable)
            && !self.core.options.is_returning(message)
    }

    fn judge_limits(&mut self, message: &Message<'_>) -> Verdict {
        let Some((count, bytes)) = self.usage else { return Verdict::Accepted };
        let with_message = (count.saturating_add(1), bytes.saturating_add(message.body.len() as u64));
        if self.core.states.limits().exceeded_by(with_message.0, with_message.1) {
            return Verdict::Full;
        }
        if self.shares.as_mut().is_some_and(|shares| !shares.take(message)) {
            return Verdict::AboveShare;
        }
        self.usage = Some(with_message);
        Verdict::Accepted
    }
}
