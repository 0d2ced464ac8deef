//! The durable state of a queue besides its messages. A checkpoint saves all of it in the queue's row.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ids::Ids;
use super::outcomes::Outcomes;
use super::retained::RetainedTable;
use super::{NameHash, Producers};
use crate::arguments::{KeySettings, Rate};
use crate::codec;
use crate::ids::run_of;
use crate::ids::{ConsumerId, QueueId};
use crate::named::Resolution;
use crate::seq_set::SeqSet;
use crate::settlement::CommitSettlement;
use crate::token_bucket::{Bucket, BucketKey};
use crate::undeliverable::ObjectName;

/// A queue recognises repeated commits of this many other queues, those that have sent one most recently.
const COMMIT_SOURCES_MAX: usize = 4096;
/// Limits the commits of one source that are remembered while an older one waits for an unavailable target.
const COMMITS_PER_SOURCE_MAX: usize = 100_000;
/// A queue remembers this many transactions that it has given up. A failure leaves at most one for each connection.
const ABANDONED_MAX: usize = 16_384;

/// The way in which new messages are sorted into lanes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// A stream has one lane, so that its offsets can use all bits of a message number.
    pub(crate) is_stream: bool,
    /// The queue has priorities, but they would break the order of its message groups.
    pub(crate) ignores_priorities: bool,
    /// Each tenant has a lane.
    pub(crate) tenants: Option<KeySettings>,
}

impl Layout {
    pub(super) const PLAIN: Self = Self { is_stream: false, ignores_priorities: false, tenants: None };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct StoredOffset {
    /// The lowest offset that was not acknowledged.
    pub(crate) offset: u64,
    /// Time of the last use, Unix milliseconds.
    pub(crate) used_ms: u64,
}

/// The deliveries of a stream under one name, beyond its stored offset.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredReader {
    /// The active consumer, which may have got any message.
    pub(crate) consumer: Option<ConsumerId>,
    /// Earlier consumers have got no message from this offset on.
    pub(crate) delivered_below: u64,
    /// The offsets that the active consumer has settled or does not want. Only a replicated stream logs them.
    pub(crate) passed: SeqSet,
}

/// Settlements that wait for the decision of another participant; see the module `prepared`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Prepared {
    pub(crate) coordinator: QueueId,
    pub(crate) settlements: Vec<CommitSettlement>,
    /// When they were prepared, or the coordinator was last asked about it.
    pub(crate) since_ms: u64,
}

/// Identifies committed messages that one queue sends to another: a half message, or a part of a transaction.
///
/// The source repeats them after each failure until it has logged their arrival. The target must store them only once,
/// however late the repetition comes, so it cannot simply remember the latest keys. Instead the source says which of its
/// commits it will never need again, and the target remembers all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitKey {
    pub source: QueueId,
    /// Rises with each commit of the source.
    pub number: u64,
    /// All commits of the source with lower numbers have reached their targets.
    pub completed_below: u64,
}

/// All that a decided transaction still has to do in one queue of another participant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Forward {
    /// See [`CommitKey::number`].
    pub(crate) number: u64,
    pub(crate) target: QueueId,
    /// The messages are kept under this name if the target is deleted before they arrive.
    pub(crate) name: ObjectName,
    /// The number by which the client's node asks whether the commit is complete.
    pub(crate) token: u64,
    /// The target has prepared settlements for the transaction, and learns the outcome before it gets any messages.
    pub(crate) is_prepared: bool,
    #[serde(with = "codec::bytes")]
    pub(crate) records: Bytes,
}

/// The commits that have arrived from one queue.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Arrivals {
    completed_below: u64,
    numbers: BTreeSet<u64>,
    last_ms: u64,
}

/// All collections are ordered, so that equal tables have equal encodings.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tables {
    pub(super) layout: Layout,
    pub(super) ids: Ids,
    pub(super) producers: Producers,
    /// For each tenant by its name, the priority of the lane with its last persistent message.
    pub(super) tenant_lanes: BTreeMap<Vec<u8>, u8>,
    pub(super) offsets: BTreeMap<String, StoredOffset>,
    pub(super) outcomes: Outcomes,
    /// The numbers of the releases of messages that are still here, by message number and in their own order.
    released: BTreeMap<u64, u64>,
    release_numbers: BTreeSet<u64>,
    pub(super) rejected: BTreeSet<u64>,
    pub(super) forwards: BTreeMap<(u64, QueueId), Forward>,
    arrivals: BTreeMap<QueueId, Arrivals>,
    pub(super) is_closed: bool,
    pub(super) buckets: BTreeMap<BucketKey, (Rate, Bucket)>,
    pub(super) readers: BTreeMap<String, StoredReader>,
    /// By the token of the transaction.
    pub(super) prepared: BTreeMap<u64, Prepared>,
    /// The tokens of transactions that this queue must refuse to decide, the oldest first.
    abandoned: VecDeque<u64>,
    pub(super) retained: RetainedTable,
}

impl Tables {
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn ids(&self) -> &Ids {
        &self.ids
    }

    pub(crate) fn producers(&self) -> &Producers {
        &self.producers
    }

    pub(crate) fn tenant_lanes(&self) -> &BTreeMap<Vec<u8>, u8> {
        &self.tenant_lanes
    }

    pub(crate) fn offsets(&self) -> &BTreeMap<String, StoredOffset> {
        &self.offsets
    }

    pub(crate) fn buckets(&self) -> &BTreeMap<BucketKey, (Rate, Bucket)> {
        &self.buckets
    }

    pub(crate) fn readers(&self) -> &BTreeMap<String, StoredReader> {
        &self.readers
    }

    pub(crate) fn prepared(&self) -> &BTreeMap<u64, Prepared> {
        &self.prepared
    }

    pub(crate) fn retained(&self) -> &RetainedTable {
        &self.retained
    }

    /// Once the list is full, it forgets the lowest tokens of a node's run. All tokens below the remembered ones then count as
    /// abandoned: a transaction that is refused can be repeated, but one that is accepted too late gives its job a second result.
    pub(crate) fn is_abandoned(&self, token: u64) -> bool {
        let lowest = || self.abandoned.iter().filter(|known| run_of(**known) == run_of(token)).min();
        self.abandoned.contains(&token) || self.abandoned.len() >= ABANDONED_MAX && Some(&token) < lowest()
    }

    pub(super) fn abandon(&mut self, token: u64) {
        if !self.is_abandoned(token) {
            self.abandoned.push_back(token);
        }
        if self.abandoned.len() > ABANDONED_MAX {
            let mut sorted = Vec::from(self.abandoned.clone());
            sorted.sort_unstable();
            let largest_run =
                sorted.chunk_by(|one, next| run_of(*one) == run_of(*next)).max_by_key(|run| run.len());
            let lowest = largest_run.and_then(<[u64]>::first);
            self.abandoned.retain(|known| Some(known) != lowest);
        }
    }

    pub(crate) fn stored_offset(&self, name: &str) -> Option<StoredOffset> {
        self.offsets.get(name).copied()
    }

    pub(crate) fn outcome(&self, hash: NameHash) -> Option<Resolution> {
        self.outcomes.get(&hash.0)
    }

    pub(crate) fn has_old_outcomes(&self, now_ms: u64) -> bool {
        self.outcomes.has_old(now_ms)
    }

    /// Returns the messages that may have left their exchange, with the numbers of their releases.
    pub(crate) fn released(&self) -> &BTreeMap<u64, u64> {
        &self.released
    }

    /// Returns the messages whose rejection is logged, and that are not dead-lettered yet.
    pub(crate) fn rejected(&self) -> &BTreeSet<u64> {
        &self.rejected
    }

    /// Returns the messages that other queues have not stored yet, the oldest commit first.
    pub(crate) fn forwards(&self) -> impl Iterator<Item = &Forward> {
        self.forwards.values()
    }

    /// Returns the lowest and the highest [`Forward::number`].
    pub(crate) fn forward_numbers(&self) -> Option<(u64, u64)> {
        Some((self.forwards.first_key_value()?.0.0, self.forwards.last_key_value()?.0.0))
    }

    pub(crate) fn has_arrived(&self, key: CommitKey) -> bool {
        let has =
            |known: &Arrivals| key.number < known.completed_below || known.numbers.contains(&key.number);
        self.arrivals.get(&key.source).is_some_and(has)
    }

    /// Returns the messages that have entries in a table.
    pub(crate) fn messages(&self) -> impl Iterator<Item = u64> {
        self.ids.messages().chain(self.released.keys().copied()).chain(self.rejected.iter().copied())
    }

    pub(super) fn oldest_commit(&self) -> Option<u64> {
        let forwarded = self.forwards.keys().next().map(|(number, _)| *number);
        forwarded.into_iter().chain(self.release_numbers.first().copied()).min()
    }

    pub(super) fn release(&mut self, seq: u64, number: u64) {
        self.released.insert(seq, number);
        self.release_numbers.insert(number);
    }

    pub(super) fn undo_release(&mut self, seq: u64) {
        if let Some(number) = self.released.remove(&seq) {
            self.release_numbers.remove(&number);
        }
    }

    pub(super) fn add_arrival(&mut self, key: CommitKey, at_ms: u64) {
        let known = self.arrivals.entry(key.source).or_default();
        known.completed_below = known.completed_below.max(key.completed_below);
        known.last_ms = known.last_ms.max(at_ms);
        known.numbers.insert(key.number);
        while known.numbers.first().is_some_and(|oldest| *oldest < known.completed_below)
            || known.numbers.len() > COMMITS_PER_SOURCE_MAX
        {
            known.numbers.pop_first();
        }
        if self.arrivals.len() > COMMIT_SOURCES_MAX
            && let Some((&oldest, _)) = self.arrivals.iter().min_by_key(|(_, known)| known.last_ms)
        {
            self.arrivals.remove(&oldest);
        }
    }

    /// Removes the entries of settled messages. Returns whether a restart would have had any of them.
    pub(super) fn remove_messages(&mut self, seqs: Range<u64>) -> bool {
        let mut had_any = self.ids.remove_messages(seqs.clone());
        while let Some((&seq, &number)) = self.released.range(seqs.clone()).next() {
            self.released.remove(&seq);
            had_any |= self.release_numbers.remove(&number);
        }
        while let Some(&seq) = self.rejected.range(seqs.clone()).next() {
            had_any |= self.rejected.remove(&seq);
        }
        had_any
    }
}

#[test]
fn the_format_is_unchanged() {
    let tables = || {
        let mut store = super::Store::default();
        super::change::examples().iter().for_each(|change| store.record(change));
        store.tables.unwrap()
    };
    warren_test_support::golden::check(
        "queue-tables",
        crate::versions::supported(),
        proptest::strategy::LazyJust::new(tables),
        |tables| codec::encode(1, tables),
        |bytes| codec::decode(1, bytes).ok(),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_abandoned_transaction_is_never_accepted_however_many_follow() {
        let (mut tables, other_node) = (Tables::default(), crate::ids::connection_id_base(2, 0));
        tables.abandon(other_node + 7);
        tables.abandoned.extend((10..).step_by(2).take(ABANDONED_MAX - 1));
        [100_000, 3, 100_002].into_iter().for_each(|token| tables.abandon(token));
        assert_eq!([3, 10, 12, other_node + 7].map(|token| tables.is_abandoned(token)), [true; 4]);
        assert_eq!([100_001, other_node + 8].map(|token| tables.is_abandoned(token)), [false; 2]);
    }
}
