//! Settlements of a transaction that another place decides.
//!
//! A worker commits jobs of two partitions, which are in different groups. Only one group can log the results. If the other
//! one delivered its job again, because the worker's node failed just then, that job would get a second result. So it first
//! logs a *promise*: the job stays unacknowledged, whatever happens to its consumer or its leader, until the outcome is known.
//!
//! ```text
//!  client's node              promising queue                deciding queue
//!     |-- settlements ------> logs the promise
//!     |-- the rest ----------------------------------------> logs the decision
//!                             settles <--------------------- repeats the outcome until it is logged
//!
//!  without an outcome:        asks ------------------------> logs that it abandons the transaction
//!                             requeues <-------------------- and refuses it if it arrives after all
//! ```
//!
//! No timer ends a promise; it only causes the question. The deciding queue forgets a transaction when all promises have
//! ended, so a promise to a transaction that it does not know can only belong to one that was never decided.

use serde::{Deserialize, Serialize};

use super::store::{Change, Promise};
use super::{CommitSettlement, ConsumerId, Effect, Queue, SeqRange, Settlement};
use crate::broker::ids::QueueId;
use crate::broker::seq_set::SeqSet;

/// The time until a queue asks for an outcome, and between its questions. A question fails a transaction that is not decided
/// yet, so this is longer than a change of the leader.
pub(super) const QUESTION_DELAY_MS: u64 = 5000;

/// Identifies a transaction, and the queue that knows its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionId {
    pub deciding: QueueId,
    /// Unique in the cluster.
    pub token: u64,
}

impl Queue {
    /// Gives up a transaction for good, unless this queue has decided it already. Returns whether it is given up.
    ///
    /// The answer is valid only when the record of this command is durable. There is one even for a repeated question,
    /// because only its commit proves that no other leader has taken over.
    pub fn abandon(&mut self, token: u64, now_ms: u64, effects: &mut Vec<Effect>) -> bool {
        self.answer(now_ms, effects, |queue, _| {
            let decides = |change: &Change| matches!(change, Change::Forward(it) if it.token == token);
            let is_known = queue.is_forwarding(token) || queue.states.store.reserved_changes().any(decides);
            if !is_known {
                queue.states.store.record(&Change::Abandon(token));
            }
            !is_known
        })
    }

    /// Settles the promised messages as their transaction has asked, or requeues them if it has failed.
    ///
    /// This is logged even if the promise is unknown. A former leader may lack it, and must not be able to tell
    /// the deciding queue that it can forget the transaction.
    pub(super) fn end_promise(
        &mut self,
        token: u64,
        is_committed: bool,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let promise = self.states.store.tables().promises().get(&token);
        let mut settlements = promise.map(|it| it.settlements.clone()).unwrap_or_default();
        self.states.store.record(&Change::Promise(token, None));
        if !is_committed {
            settlements.iter_mut().for_each(|settlement| settlement.kind = Settlement::Withdraw);
        }
        for change in self.settlement_changes(&settlements, now_ms) {
            match change {
                // The settlement below removes and counts them.
                Change::Settle(_) => {}
                // A transient message does not survive a restart, but its promise does.
                Change::Rejected(seq) if !self.contains(seq) => {}
                change => self.states.store.record(&change),
            }
        }
        self.apply_settlements(&settlements, now_ms, effects);
    }

    /// Returns the promised settlements, except those of unnamed stream consumers, whose deliveries end with the consumer.
    fn promised(&self) -> impl Iterator<Item = &CommitSettlement> {
        let all = self.states.store.tables().promises().values().flat_map(|promise| &promise.settlements);
        all.filter(|it| it.is_named || !self.options.is_stream())
    }

    /// Returns the number of a consumer's deliveries that are promised. They still occupy its prefetch.
    pub(super) fn promised_by(&self, id: ConsumerId) -> u64 {
        self.promised()
            .filter(|it| it.consumer == Some(id))
            .flat_map(|it| &it.ranges)
            .map(|range| range.1)
            .sum()
    }

    /// If some of these deliveries are promised, returns their number and the others.
    ///
    /// A worker that has lost a job with its link may still report it to the next leader, and then return or commit it.
    /// Either would give a promised job a second result.
    #[inline]
    pub(super) fn split_promised(&self, id: ConsumerId, ranges: &[SeqRange]) -> Option<(u64, Vec<SeqRange>)> {
        if !self.states.store.has_tables() || self.promised().next().is_none() {
            return None;
        }
        let mut others = SeqSet::from(ranges.to_vec());
        // Each consumer of a stream gets every message.
        let rivals = self.promised().filter(|it| !self.options.is_stream() || it.consumer == Some(id));
        let count = rivals.map(|it| others.remove_ranges(&it.ranges, drop)).sum();
        (count > 0).then(|| (count, others.ranges()))
    }

    /// Settles deliveries outside a transaction. Promised ones only stop counting towards the prefetch of this consumer.
    #[inline]
    pub(super) fn settle_unless_promised(
        &mut self,
        kind: Settlement,
        id: ConsumerId,
        mut ranges: Vec<SeqRange>,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if let Some((count, others)) = self.split_promised(id, &ranges) {
            // A stream has not counted them for this consumer a second time.
            self.consumers.release(id, if self.options.is_stream() { 0 } else { count });
            ranges = others;
        }
        self.settle(kind, id, &ranges, now_ms, effects);
    }

    /// Makes the promised messages unacknowledged again, after a restart or a change of the leader.
    pub(super) fn restore_promises(&mut self) {
        for CommitSettlement { consumer, ranges, .. } in self.promised().cloned().collect::<Vec<_>>() {
            let seqs = ranges.iter().flat_map(|(first, count)| *first..first.saturating_add(*count));
            let mut existing = SeqSet::default();
            existing.extend(seqs.filter(|seq| self.options.is_stream() || self.contains(*seq)));
            consumer.into_iter().for_each(|id| self.recover_deliveries(id, &existing.ranges()));
        }
    }

    pub(super) fn next_question_ms(&self) -> Option<u64> {
        self.states.store.tables().promises().values().map(|it| it.since_ms + QUESTION_DELAY_MS).min()
    }

    /// Asks for the outcomes that are overdue, also if the clock was set back.
    pub(super) fn ask_about_promises(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let promises = self.states.store.tables().promises().iter();
        let overdue = promises.filter(|(_, promise)| promise.since_ms.abs_diff(now_ms) >= QUESTION_DELAY_MS);
        for (token, promise) in overdue.map(|(token, it)| (*token, it.clone())).collect::<Vec<_>>() {
            effects.push(Effect::AskForOutcome(TransactionId { deciding: promise.deciding, token }));
            let promise = Box::new(Promise { since_ms: now_ms, ..promise });
            self.states.store.record(&Change::Promise(token, Some(promise)));
        }
    }
}
