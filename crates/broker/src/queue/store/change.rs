//! The changes of a queue's durable state, and the one function that applies them.
//!
//! To add durable state, add a field to [`super::Tables`], a variant here, and its arm in [`Store::apply`]. Logging,
//! replay, checkpoints and the comparison of replicas follow from that.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::names::NameHash;
use super::{
    CommitKey, Forward, Layout, Prepared, PublisherChange, Retained, SeqRange, Store, StoredOffset,
    StoredReader,
};
use crate::arguments::Rate;
use crate::batch::Batch;
use crate::codec;
use crate::deduplication::{Id, Lifetime};
use crate::ids::{ConsumerId, QueueId};
use crate::named::Resolution;
use crate::seq_set::SeqSet;
use crate::token_bucket::{Bucket, BucketKey};

/// Times are Unix milliseconds. The order of the variants is part of the log's format, so new ones go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Adds messages with consecutive numbers. Those of a commit may be lower than the numbers of existing messages.
    Append {
        first: u64,
        /// The body of the log record has the messages, so that they are not copied.
        #[serde(skip)]
        batch: Batch,
        /// A consumer will probably get the messages at once, so a copy in memory would be wasted.
        #[serde(skip)]
        is_passing: bool,
    },
    /// Removes messages, with all entries of tables that last as long as they do.
    Settle(SeqRange),
    /// Raises the requeue count of messages to this value. Without it, a message that crashes its consumer together
    /// with the broker would never reach its delivery limit.
    Requeued(SeqRange, u32),
    /// Sets the end of the retry delay of messages. The last change applies, because an operator may shorten a delay.
    Retry(SeqRange, u64),
    /// Leaves the message numbers of a lane below this one unused. In a stream they are offsets, and a consumer that
    /// has stored one must not find another message under it later.
    SkipTo(u64),
    /// Leaves this many numbers at the start of every lane unused. It is not logged, because each restart does it again.
    SkipInAllLanes(u64),
    /// Changes nothing. A leader logs it to learn that a majority still follows it.
    Nothing,
    /// Says how messages are sorted into lanes from now on. It can lag behind the policy, so a new leader could not tell
    /// it from the options.
    Configure(Layout),
    /// Remembers the ID of a message. It is in the same record as the message. If a crash could separate them, the
    /// publisher's repetition would be stored twice, or be dropped although the first message is lost.
    Id {
        #[serde(with = "codec::bytes")]
        id: Id,
        lifetime: Lifetime,
        /// The ID of a transient message is lost together with its message.
        is_durable: bool,
    },
    /// Forgets this ID and all older ones. If evictions were not logged, a replay would keep all IDs of the log in
    /// memory, and a follower would evict others than its leader.
    ForgetIdsThrough(#[serde(with = "codec::bytes")] Id),
    /// A producer was seen at a time, with these new sequence numbers and this many repeated ones. Like an ID, a number
    /// is in the same record as its message.
    Sequences { producer: Vec<u8>, numbers: Vec<SeqRange>, duplicates: u64, at_ms: u64 },
    /// Forgets the numbers of one producer, so that it may begin again.
    ForgetProducer(Vec<u8>),
    /// Forgets all producers, because the queue no longer tracks sequences.
    ForgetProducers,
    /// The last message of a tenant is in the lane with this priority, or the tenant is forgotten. After a restart it
    /// would otherwise get another lane, and its new messages could pass the old ones.
    TenantLane(Vec<u8>, Option<u8>),
    /// Sets or deletes the offset of a named stream consumer.
    SetOffset(String, Option<StoredOffset>),
    /// Moves the offset of a named stream consumer, but never backwards. The record of a commit can precede an older
    /// offset in the log, which would otherwise make the consumer process the committed messages again.
    AdvanceOffset(String, StoredOffset),
    /// A half message was committed or rolled back at a time. The first outcome is final.
    Outcome(NameHash, Resolution, u64),
    /// Forgets the outcomes that are too old at this time. Clients may then use their IDs again, and a new leader whose
    /// clock is behind must not apply an old outcome to a new half message.
    ForgetOutcomes(u64),
    /// The message `seq` may leave its exchange from now on: a half message was committed, or a delayed one with an ID is
    /// due or being moved. `number` orders the releases, and targets recognise a repeated commit by it.
    Release { seq: u64, number: u64 },
    /// A commit, or any consumer of a replicated queue, has given up this message. It stays until it has been dead-lettered or
    /// dropped. Without this change a failure in between would deliver it again, even if the commit's publishes are stored.
    Rejected(u64),
    /// Keeps messages of a commit for a queue of another participant. They are in the record that decides the commit, so no
    /// failure can leave its settlements without them.
    Forward(Box<Forward>),
    /// The target has stored the messages of the commit with this number.
    Forwarded(u64, QueueId),
    /// The messages of another queue's commit have arrived at a time. They are in the same record, so that a repetition
    /// is dropped exactly if they are stored.
    Arrived(CommitKey, u64),
    /// The queue has agreed to its deletion. Without this change, a new leader would accept messages again, which the
    /// deletion would then take with it.
    Closed,
    /// Says whether the queue has had a consumer. A new leader then knows that one is missing.
    HadConsumer(bool),
    /// Sets the tokens of a rate limit, or forgets a bucket that is full or no longer needed.
    Tokens(BucketKey, Option<(Rate, Bucket)>),
    /// A name of a stream has another active consumer, or none; see [`StoredReader`].
    Reader { name: String, consumer: Option<ConsumerId>, delivered_below: u64 },
    /// The active consumer of a name needs these offsets no more, so the next leader does not repeat them.
    Passed(String, Vec<SeqRange>),
    /// Prepares settlements for the transaction with this token, or with `None` forgets them.
    Prepare(u64, Option<Box<Prepared>>),
    /// Another participant has learned that the transaction with this token has failed, so it must never succeed.
    Abandon(u64),
    /// Takes back the [`Self::Release`] of a delayed message that a job could not move.
    UndoRelease(u64),
    /// Sets or deletes the retained message of a routing key.
    SetRetained(String, Option<Box<Retained>>),
    /// Deletes the retained messages, and forgets the publishers, that have expired at this time.
    ExpireRetained(u64),
    /// Raises the high-water mark for deliveries in the lane of this number.
    DeliveredBelow(u64),
    /// Raises the high-water mark for due times.
    ExpiredUntil(u64),
    /// A connection of MQTT has written to the tables. A new marker is in the record that decides the transaction of its
    /// message, so a repetition is dropped if, and only if, the message is stored.
    MqttPublisher(Box<PublisherChange>),
}

/// The changes of one command, which become one log record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Numbers the records that change tables, and those of commits; otherwise 0. A row names the stamps that it
    /// contains. Messages need none, because they have their own numbers.
    pub(super) stamp: u64,
    pub(super) list: Vec<Change>,
}

impl Changes {
    /// Returns a record with these new messages and settlements. A `stamp` above 0 makes it that of a commit.
    /// The tests of the node's recovery write their logs with it.
    #[doc(hidden)]
    #[must_use]
    pub fn for_test(stamp: u64, appended: Vec<(u64, Batch)>, settled: &[SeqRange]) -> Self {
        let appended = appended.into_iter().map(|(first, batch)| Change::append(first, batch));
        Self { stamp, list: appended.chain(settled.iter().copied().map(Change::Settle)).collect() }
    }

    /// Returns the new messages, with the number of the first one in each batch.
    pub fn appended(&self) -> impl Iterator<Item = (u64, &Batch)> {
        self.list.iter().filter_map(Change::appended)
    }

    /// Returns the records of the messages that a commit keeps for queues of other participants.
    pub fn forwarded(&self) -> impl Iterator<Item = (QueueId, &bytes::Bytes)> {
        self.list.iter().filter_map(|change| match change {
            Change::Forward(forward) => Some((forward.target, &forward.records)),
            _ => None,
        })
    }

    #[cfg(test)]
    pub(crate) fn of(list: Vec<Change>) -> Self {
        Self { stamp: 0, list }
    }

    #[cfg(test)]
    pub(crate) fn list(&self) -> &[Change] {
        &self.list
    }

    /// Returns the removed messages.
    pub fn settled(&self) -> impl Iterator<Item = SeqRange> {
        self.list
            .iter()
            .filter_map(|change| if let Change::Settle(range) = change { Some(*range) } else { None })
    }

    /// Whether the record only removes messages. If it is lost, they are merely delivered again.
    #[must_use]
    pub fn only_settles(&self) -> bool {
        self.stamp == 0 && self.settled().count() == self.list.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }
}

impl Change {
    pub(crate) fn append(first: u64, batch: Batch) -> Self {
        Self::Append { first, batch, is_passing: false }
    }

    #[inline]
    pub(crate) fn appended(&self) -> Option<(u64, &Batch)> {
        if let Self::Append { first, batch, .. } = self { Some((*first, batch)) } else { None }
    }

    /// Returns the size of the messages that the change adds to the store.
    pub(super) fn record_bytes(&self) -> u64 {
        match self {
            Self::Append { batch, .. } => batch.records.len() as u64,
            Self::Forward(forward) => forward.records.len() as u64,
            _ => 0,
        }
    }

    /// Whether applying the change a second time could undo a later one.
    #[inline]
    pub(super) fn needs_stamp(&self) -> bool {
        use Change::{Append, DeliveredBelow, ExpiredUntil, Nothing, Requeued, Retry, Settle, SkipTo};
        !matches!(
            self,
            Append { .. }
                | Settle(_)
                | Requeued(..)
                | Retry(..)
                | SkipTo(_)
                | Nothing
                | DeliveredBelow(_)
                | ExpiredUntil(_)
        )
    }

    /// Whether a restart does without the change, whatever the store contains.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Append { batch, .. } => batch.persistent == 0,
            Self::Id { is_durable, .. } => !is_durable,
            other => matches!(other, Self::SkipInAllLanes(_)),
        }
    }

    /// Extends the range of this change if `next` does the same to the following messages.
    #[inline]
    pub(super) fn absorb(&mut self, next: &Self) -> bool {
        let ((first, count), (next_first, next_count)) = match (self, next) {
            (Self::Settle(range), Self::Settle(next)) => (range, *next),
            (Self::Requeued(range, value), Self::Requeued(next, same)) if value == same => (range, *next),
            (Self::Retry(range, value), Self::Retry(next, same)) if value == same => (range, *next),
            _ => return false,
        };
        let is_adjacent = *first + *count == next_first;
        *count += if is_adjacent { next_count } else { 0 };
        is_adjacent
    }
}

impl Store {
    /// The only function that changes the durable state. Returns whether a restart needs the change.
    pub(super) fn apply(&mut self, change: &Change) -> bool {
        let end = |(first, count): &SeqRange| first.saturating_add(*count);
        match change {
            Change::Append { first, batch, is_passing } => self.insert(*first, batch, *is_passing),
            Change::Settle(range) => {
                let had_entries =
                    self.tables.as_mut().is_some_and(|it| it.remove_messages(range.0..end(range)));
                self.is_row_unsaved |= had_entries;
                return self.remove(range.0, end(range)) || had_entries;
            }
            Change::Requeued(range, count) => {
                return self
                    .change_range(range.0, end(range), |it| it.record_requeues(range.0, end(range), *count));
            }
            Change::Retry(range, due_at_ms) => {
                return self.change_range(range.0, end(range), |it| {
                    it.record_retry(range.0, end(range), *due_at_ms);
                });
            }
            Change::SkipTo(next) => self.lanes.skip_to(*next),
            Change::SkipInAllLanes(count) => self.lanes.raise_floor(*count),
            Change::Nothing => {}
            Change::Configure(layout) => {
                if layout.is_stream {
                    self.lanes.join();
                }
                let tables = self.tables_mut();
                let key = |layout: &Layout| layout.tenants.clone().map(|tenants| tenants.key);
                if key(&tables.layout) != key(layout) {
                    tables.tenant_lanes.clear();
                }
                tables.layout.clone_from(layout);
            }
            Change::Id { id, lifetime, is_durable } => {
                self.tables_mut().ids.insert(id, *lifetime, *is_durable);
            }
            Change::ForgetIdsThrough(id) => return self.tables_mut().ids.forget_through(id),
            Change::Sequences { producer, numbers, duplicates, at_ms } => {
                self.tables_mut().producers.record(producer, numbers, *duplicates, *at_ms);
            }
            Change::ForgetProducer(name) => self.tables_mut().producers.forget(name),
            Change::ForgetProducers => self.tables_mut().producers = super::Producers::default(),
            Change::TenantLane(name, lane) => set(&mut self.tables_mut().tenant_lanes, name, *lane),
            Change::SetOffset(name, offset) => {
                set(&mut self.tables_mut().offsets, name, *offset);
                self.tables_mut().readers.remove(name);
            }
            Change::AdvanceOffset(name, new) => {
                let stored = self.tables_mut().offsets.entry(name.clone()).or_insert(*new);
                *stored = (*stored).max(*new);
            }
            Change::Outcome(hash, resolution, at_ms) => {
                self.tables_mut().outcomes.insert(hash.0, *resolution, *at_ms);
            }
            Change::ForgetOutcomes(at_ms) => self.tables_mut().outcomes.forget_old(*at_ms),
            Change::Release { seq, number } => self.tables_mut().release(*seq, *number),
            Change::Rejected(seq) => drop(self.tables_mut().rejected.insert(*seq)),
            Change::Forward(forward) => {
                self.tables_mut().forwards.insert((forward.number, forward.target), Forward::clone(forward));
            }
            Change::Forwarded(number, target) => drop(self.tables_mut().forwards.remove(&(*number, *target))),
            Change::Arrived(key, at_ms) => self.tables_mut().add_arrival(*key, *at_ms),
            Change::Closed => self.tables_mut().is_closed = true,
            Change::HadConsumer(had_consumer) => {
                self.had_consumer = *had_consumer;
                self.is_row_unsaved = true;
            }
            Change::Tokens(key, bucket) => set(&mut self.tables_mut().buckets, key, *bucket),
            &Change::Reader { ref name, consumer, delivered_below } => {
                let reader = StoredReader { consumer, delivered_below, passed: SeqSet::default() };
                self.tables_mut().readers.insert(name.clone(), reader);
            }
            Change::Passed(name, ranges) => {
                self.tables_mut()
                    .readers
                    .get_mut(name)
                    .into_iter()
                    .for_each(|it| it.passed.insert_ranges(ranges));
            }
            Change::Prepare(token, prepared) => {
                set(&mut self.tables_mut().prepared, token, prepared.as_deref().cloned());
            }
            Change::Abandon(token) => self.tables_mut().abandon(*token),
            Change::UndoRelease(seq) => self.tables_mut().undo_release(*seq),
            Change::SetRetained(key, message) => {
                self.appended_bytes += message.as_ref().map_or(0, |it| it.bytes(key) as u64);
                self.tables_mut().retained.set(key, message.as_deref());
            }
            Change::ExpireRetained(at_ms) => self.tables_mut().retained.remove_expired(*at_ms),
            Change::MqttPublisher(change) => self.tables_mut().retained.change_publisher(change),
            Change::DeliveredBelow(mark) => self.high_water_marks_mut().raise(*mark),
            Change::ExpiredUntil(at_ms) => self.high_water_marks_mut().raise_expiry(*at_ms),
        }
        !change.is_transient()
    }
}

/// Sets or deletes an entry of a table.
fn set<K: Clone + Ord, V>(table: &mut BTreeMap<K, V>, key: &K, value: Option<V>) {
    match value {
        Some(value) => table.insert(key.clone(), value),
        None => table.remove(key),
    };
}

/// Returns one change of each kind, for the tests of the formats.
#[cfg(test)]
pub(super) fn examples() -> Vec<Change> {
    use crate::arguments::{KeySettings, MessageKey};
    use crate::settlement::{CommitSettlement, Settlement};
    use crate::undeliverable::ObjectName;
    let tenants = Some(KeySettings { key: MessageKey::Header("t".into()), unacked_max: 2 });
    let rate = Rate { count: 32, period_ms: 33, burst: 34 };
    let settlements = vec![CommitSettlement {
        consumer: Some(35),
        kind: Settlement::Ack,
        ranges: vec![(36, 1)],
        is_named: false,
    }];
    let offset = StoredOffset { offset: 1, used_ms: 2 };
    let retained = Retained { header: vec![47].into(), body: vec![48].into(), expires_at_ms: Some(49_000) };
    vec![
        Change::Settle((1, 2)),
        Change::Requeued((3, 4), 5),
        Change::Retry((6, 7), 8),
        Change::SkipTo(9),
        Change::SkipInAllLanes(10),
        Change::Nothing,
        Change::Configure(Layout { is_stream: false, ignores_priorities: true, tenants }),
        Change::Id { id: b"old"[..].into(), lifetime: Lifetime::UntilMs(11), is_durable: true },
        Change::Id { id: b"new"[..].into(), lifetime: Lifetime::WhileQueued(12), is_durable: true },
        Change::ForgetIdsThrough(b"old"[..].into()),
        Change::ForgetProducers,
        Change::Sequences {
            producer: b"p".to_vec(),
            numbers: vec![(5, 2), (11, 1), (3, 1)],
            duplicates: 4,
            at_ms: 13,
        },
        Change::ForgetProducer(b"gone".to_vec()),
        Change::TenantLane(b"t".to_vec(), Some(8)),
        Change::SetOffset("gone".to_owned(), None),
        Change::AdvanceOffset("name".to_owned(), offset),
        Change::Outcome(NameHash([16; 11]), Resolution::Rollback, 17_000),
        Change::ForgetOutcomes(18_000),
        Change::Release { seq: 19, number: 20 },
        Change::Rejected(21),
        Change::Forward(Box::new(Forward {
            number: 22,
            target: QueueId(23),
            name: ObjectName::queue("q"),
            token: 24,
            is_prepared: true,
            records: vec![25].into(),
        })),
        Change::Forwarded(26, QueueId(27)),
        Change::Arrived(CommitKey { source: QueueId(28), number: 30, completed_below: 29 }, 31_000),
        Change::Closed,
        Change::HadConsumer(true),
        Change::Tokens(BucketKey::Tenant(37), Some((rate, Bucket::full(rate, 38)))),
        Change::Reader { name: "name".to_owned(), consumer: Some(39), delivered_below: 40 },
        Change::Passed("name".to_owned(), vec![(41, 2)]),
        Change::Prepare(42, Some(Box::new(Prepared { coordinator: QueueId(43), settlements, since_ms: 44 }))),
        Change::Abandon(45),
        Change::UndoRelease(46),
        Change::SetRetained("a.b".to_owned(), Some(Box::new(retained))),
        Change::ExpireRetained(50),
        Change::MqttPublisher(Box::new(PublisherChange {
            client_id: "c".to_owned(),
            fence: warren_protocol::translation::Fence { token: 52, session: 51, expiry_s: 53 },
            at_ms: 54,
            marker: Some((55, Some(56))),
        })),
        Change::DeliveredBelow(51),
        Change::ExpiredUntil(52),
    ]
}

#[test]
fn the_format_is_unchanged() {
    let encode = |change: &Change| codec::encode(1, change);
    let changes = proptest::sample::select(examples());
    warren_test_support::golden::check(
        "queue-change",
        crate::versions::supported(),
        changes,
        encode,
        |bytes| codec::decode(1, bytes).ok(),
    );
}
