//! Messages of transactions.

use std::collections::VecDeque;

use bytes::Bytes;

use super::model::random_messages;
use super::test_queue::{ExpectedMessage, ExpectedState, StoreEvent, TestQueue, message, split};
use super::{bodies, default_queue, test_queue};
use crate::arguments::Overflow;
use crate::batch::{self, Batch};
use crate::queue::{CommitPart, Forwards, Options, Priorities, QueueCommand, Reserved, Settlement};

/// The messages of a transaction in batches with their first numbers, and its reservation.
struct ReservedTransaction(Vec<(u64, Batch)>, Reserved);

impl ReservedTransaction {
    fn records(&self) -> impl Iterator<Item = Bytes> + '_ {
        self.0.iter().flat_map(|(_, batch)| split(&batch.records))
    }
}

/// Open transactions with reservations in the queue.
#[derive(Default)]
pub(super) struct Transactions {
    pending: Vec<ReservedTransaction>,
    /// Logged but not yet enqueued.
    committed: VecDeque<ReservedTransaction>,
    /// Number of logged transactions whose messages were enqueued.
    filled: usize,
    checkpointed: Option<usize>,
}

impl Transactions {
    pub(super) fn begin_checkpoint(&mut self) {
        self.checkpointed = Some(self.filled);
    }

    /// Returns the number of transactions that a checkpoint covers.
    pub(super) fn checkpointed(&mut self) -> usize {
        self.checkpointed.take().unwrap_or(self.filled)
    }
}

impl TestQueue {
    /// Returns the number and body size of ready and reserved messages.
    pub(super) fn usage_with_reserved(&self) -> (u64, u64) {
        let open = self.transactions.pending.iter().chain(&self.transactions.committed);
        let records: Vec<_> = open.flat_map(ReservedTransaction::records).collect();
        let bytes: u64 = records.iter().map(|record| u64::from(batch::body_length(record))).sum();
        let ready = self.ready_usage();
        (ready.0 + records.len() as u64, ready.1 + bytes)
    }

    pub(super) fn reserve_random(
        &mut self,
        count: usize,
        size: usize,
        persistent: u8,
        after_ms: Option<u64>,
        priorities: u32,
    ) {
        let bodies = self.distinct_bodies(count, size);
        let mut records = Vec::new();
        random_messages(&bodies, persistent, after_ms, priorities, self.now_ms)
            .iter()
            .for_each(|message| message.encode(&mut records));
        self.reserve(records.into());
    }

    fn reserve(&mut self, records: Bytes) -> bool {
        // Due messages expire first, and do not count towards the limits.
        self.advance(0);
        let count = split(&records).len() as u64;
        let bytes = split(&records).iter().map(|record| u64::from(batch::body_length(record))).sum::<u64>();
        let usage = self.usage_with_reserved();
        let fits = !self.exceeds_limits((usage.0 + count, usage.1 + bytes));
        let was_at_rest = !self.queue.core.is_enforcing_limits && !self.queue.core.has_overdue_messages;
        let (batch, mut effects) = (Batch::parse(records).unwrap(), Vec::new());
        let before = self.queue.core.states.store.reserved_changes().count();
        let part = CommitPart { batch, settlements: Vec::new(), prepares_for: None };
        let reserved = self.queue.reserve(part, Forwards::default(), self.now_ms, &mut effects).ok();
        let appended =
            self.queue.core.states.store.reserved_changes().skip(before).filter_map(|it| it.appended());
        let batches = appended.map(|(first, batch)| (first, batch.clone())).collect();
        let numbered = reserved.map(|reserved| ReservedTransaction(batches, reserved));
        self.last_delivered.clear();
        effects.into_iter().for_each(|effect| self.carry_out(effect));
        if was_at_rest {
            assert_eq!(numbered.is_some(), fits || self.options.settings.overflow == Overflow::DropHead);
        }
        let is_accepted = numbered.is_some();
        self.transactions.pending.extend(numbered);
        self.check();
        is_accepted
    }

    pub(super) fn commit(&mut self, pick: usize) {
        let pending = &mut self.transactions.pending;
        if !pending.is_empty() {
            let open = pending.swap_remove(pick % pending.len());
            self.events.extend(open.1.changes.clone().map(StoreEvent::Transaction));
            self.transactions.committed.push_back(open);
        }
    }

    pub(super) fn fill(&mut self) -> bool {
        let Some(ReservedTransaction(numbered, reserved)) = self.transactions.committed.pop_front() else {
            return false;
        };
        for (first, batch) in numbered {
            for (seq, record) in (first..).zip(split(&batch.records)) {
                let due_at_ms = batch::read(&record).unwrap().0.due_at_ms;
                self.model.insert(seq, ExpectedMessage::new(record, due_at_ms));
            }
        }
        self.transactions.filled += usize::from(reserved.changes.is_some());
        self.apply(QueueCommand::Commit(reserved.number));
        true
    }

    pub(super) fn release(&mut self, pick: usize) {
        let pending = &mut self.transactions.pending;
        if !pending.is_empty() {
            let open = pending.swap_remove(pick % pending.len());
            self.apply(QueueCommand::Abort(open.1.number));
        }
    }

    pub(super) fn end_transactions(&mut self) {
        while !self.transactions.pending.is_empty() {
            self.release(0);
        }
        while self.fill() {}
        assert!(self.queue.core.states.store.reserved().next().is_none());
    }

    /// Reserves numbers for messages with these one-byte bodies.
    fn reserve_bodies(&mut self, bodies: &[u8]) -> bool {
        let mut records = Vec::new();
        bodies.iter().for_each(|body| message(&[*body], self.now_ms).encode(&mut records));
        self.reserve(records.into())
    }

    fn commit_and_fill(&mut self) {
        self.commit(0);
        self.fill();
    }
}

#[test]
fn messages_of_a_transaction_are_invisible_before_the_commit() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1]);
    queue.reserve_bodies(&[2, 3]);
    queue.publish_bodies(&[4]);
    queue.purge();
    assert_eq!(queue.queue.counts().ready, 0);
    queue.publish_bodies(&[5]);
    queue.commit_and_fill();
    assert_eq!(queue.queue.counts().ready, 3);
    queue.consume(7, |_| {});
    let delivered = queue.take_delivered();
    assert_eq!(bodies(&delivered), [2, 3, 5]);
    assert!(
        delivered.iter().all(|(.., redelivered)| !redelivered),
        "the messages must not be marked as redelivered"
    );
}

#[test]
fn committed_messages_are_delivered_before_later_ones() {
    let mut queue = default_queue();
    queue.reserve_bodies(&[1]);
    queue.publish_bodies(&[2]);
    queue.get();
    queue.publish_bodies(&[3]);
    queue.commit_and_fill();
    queue.consume(7, |_| {});
    let delivered = queue.take_delivered();
    assert_eq!(bodies(&delivered), [1, 3]);
    assert_eq!(delivered.iter().map(|entry| entry.2).collect::<Vec<_>>(), [false, false]);
}

#[test]
fn failed_transactions_leave_no_messages() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1]);
    queue.reserve_bodies(&[2]);
    queue.publish_bodies(&[3]);
    queue.release(0);
    queue.consume(7, |spec| spec.no_ack = true);
    assert_eq!(bodies(&queue.take_delivered()), [1, 3]);
    assert_eq!(queue.queue.core.states.store.alive(), 0);
}

#[test]
fn consecutive_transactions_share_a_segment() {
    let mut queue = default_queue();
    for body in 0..50 {
        queue.reserve_bodies(&[body]);
        queue.reserve_bodies(&[body]);
        queue.commit_and_fill();
        queue.commit_and_fill();
    }
    assert_eq!(queue.queue.core.states.store.segments().count(), 1);
    queue.drain();
}

#[test]
fn reserved_messages_count_towards_the_length_limit() {
    let overflow = Overflow::RejectPublish;
    let mut queue = test_queue(Options::default().with(|settings| {
        settings.max_length = Some(3);
        settings.overflow = overflow;
    }));
    queue.publish_bodies(&[1]);
    assert!(queue.reserve_bodies(&[2]));
    assert!(!queue.reserve_bodies(&[3, 4]));
    queue.publish_bodies(&[5, 6]);
    assert_eq!(queue.rejected, [[6]]);
    queue.commit_and_fill();
    assert_eq!(queue.queue.counts().ready, 3);
}

#[test]
fn committed_messages_can_be_purged() {
    let mut queue = default_queue();
    queue.reserve_bodies(&[1, 2]);
    queue.publish_bodies(&[3]);
    queue.get();
    queue.commit_and_fill();
    queue.get();
    assert_eq!(queue.seqs(ExpectedState::Ready), [1]);
    queue.purge();
    assert_eq!((queue.queue.counts().ready, queue.queue.core.states.requeued().len()), (0, 0));
}

#[test]
fn messages_of_a_transaction_are_delivered_by_priority() {
    let mut queue = test_queue(Options { priorities: Some(Priorities::up_to(9)), ..Options::default() });
    let mut records = Vec::new();
    for priority in [1, 9, 5, 9] {
        batch::Message { priority: Some(priority), ..message(&[priority], 1000) }.encode(&mut records);
    }
    assert!(queue.reserve(records.into()));
    queue.publish(&[batch::Message { priority: Some(9), ..message(&[90], 1000) }]);
    queue.get();
    queue.publish(&[batch::Message { priority: Some(5), ..message(&[50], 1000) }]);
    queue.consume(7, |spec| spec.prefetch = 1);
    queue.settle(Settlement::Ack, 7, &queue.seqs(ExpectedState::Unacked(7)));
    queue.take_delivered();
    queue.commit_and_fill();
    queue.consume(8, |_| {});
    let delivered = queue.take_delivered();
    assert_eq!(bodies(&delivered), [9, 9, 5, 1]);
    assert!(delivered.iter().all(|(.., redelivered)| !redelivered));
}
