//! Followers must be able to become the leader with nothing but the replicated records.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::model::{Step, options, step};
use super::test_queue::{ExpectedMessage, ExpectedState, StoreEvent, TestQueue, message, read_chunk, split};
use super::{Options, bodies, disk, test_queue};
use crate::arguments::{RetrySettings, RetryType};
use crate::batch::Message;
use crate::exit::Exit;
use crate::queue::transactions::commits;
use crate::queue::{
    ChunkWrite, DeathReason, Digest, MemoryPressure, Priorities, Queue, QueueCommand, QueueCounts, Settlement,
};

/// A follower with its cold store.
struct Follower {
    queue: Queue,
    row: Option<Vec<u8>>,
    chunks: BTreeMap<u64, ChunkWrite>,
    /// Number of the leader's events that were replayed, and of those that the cold store covers.
    replayed: usize,
    checkpointed: usize,
}

impl Follower {
    fn new(options: &Options) -> Self {
        let queue = Queue::new(options.clone(), 0);
        Self { queue, row: None, chunks: BTreeMap::new(), replayed: 0, checkpointed: 0 }
    }

    fn follow(&mut self, events: &[StoreEvent]) {
        self.follow_up_to(events, usize::MAX);
    }

    /// Replays up to `max` events.
    fn follow_up_to(&mut self, events: &[StoreEvent], max: usize) {
        let end = self.replayed.saturating_add(max).min(events.len());
        for changes in events[self.replayed..end].iter().filter_map(StoreEvent::changes) {
            disk::replay(&mut self.queue, changes);
        }
        self.replayed = end;
        for first in self.queue.take_obsolete_chunks() {
            self.chunks.remove(&first);
        }
    }

    fn spill(&mut self, bytes_to_free: usize, now_ms: u64) {
        for write in self.queue.spill(bytes_to_free, MemoryPressure::High, now_ms) {
            self.write(&write);
            self.queue.chunk_stored(write.first, true, now_ms);
        }
    }

    fn checkpoint(&mut self) {
        self.row = Some(disk::with_tables(self.queue.follower_row(), &mut self.queue));
        for write in self.queue.checkpoint() {
            self.write(&write);
            self.queue.chunk_stored(write.first, false, 0);
        }
        self.queue.drop_empty();
        self.checkpointed = self.replayed;
    }

    fn write(&mut self, write: &ChunkWrite) {
        let parts = if write.parts.is_empty() { &self.chunks[&write.first].parts } else { &write.parts };
        self.chunks.insert(write.first, ChunkWrite { parts: parts.clone(), ..write.clone() });
    }

    /// Recovers the follower from its cold store. It must then replay the events after the last checkpoint
    /// again.
    fn rebuild(&mut self, options: &Options) {
        self.queue = disk::restore(self.row.as_deref(), &self.chunks);
        self.queue.set_options(options.clone());
        self.replayed = self.checkpointed;
    }

    fn digest(&self) -> Digest {
        let read = |first| self.chunks.get(&first).map(read_chunk);
        self.queue.digest(read).unwrap()
    }

    /// Becomes the leader after the previous one has failed.
    fn take_over(mut self, leader: &TestQueue) -> TestQueue {
        self.queue.finish_recovery(None, leader.now_ms);
        let mut queue = TestQueue::with(self.queue, leader.options.clone(), leader.now_ms);
        (queue.cold, queue.was_limited) = (self.chunks, leader.was_limited);
        for (seq, expected) in
            leader.model.iter().filter(|(_, expected)| expected.state != ExpectedState::Settled)
        {
            let is_delayed =
                matches!(expected.state, ExpectedState::Delayed(due_at_ms) if due_at_ms > queue.now_ms);
            // A message that drop-head has removed from its retry delay is in that delay again, like all dead letters
            // that had not left.
            let restored_ms = queue.queue.core.states.retries().due_at_ms(*seq);
            let state = match restored_ms.filter(|_| expected.state == ExpectedState::Withheld) {
                Some(due_at_ms) => ExpectedState::Delayed(due_at_ms),
                None if is_delayed => expected.state,
                None => ExpectedState::Ready,
            };
            let is_rejected = leader.queue.core.states.store.tables().rejected().contains(seq);
            let state = if is_rejected { expected.state } else { state };
            queue.model.insert(*seq, ExpectedMessage { state, was_delivered: true, ..expected.clone() });
        }
        // The first command would do this, but the checks begin before it.
        let mut effects = Vec::new();
        commits::resume(&mut queue.queue.core, &mut effects);
        effects.into_iter().for_each(|effect| queue.carry_out(effect));
        queue
    }

    /// Becomes the leader. The clients still have all deliveries of the previous one, and their nodes report
    /// them.
    fn take_over_with_deliveries(self, leader: &TestQueue) -> TestQueue {
        let mut next = self.take_over(leader);
        next.queue.begin_delivery_recovery();
        next.specs.clone_from(&leader.specs);
        let mut unacked = BTreeMap::<_, Vec<_>>::new();
        for (seq, expected) in &leader.model {
            if let ExpectedState::Unacked(consumer) = expected.state {
                unacked.entry(consumer).or_default().push((*seq, 1));
                next.model.get_mut(seq).unwrap().state = expected.state;
            }
        }
        for (consumer, ranges) in unacked {
            let mut effects = Vec::new();
            next.queue.apply(QueueCommand::RecoverDeliveries(consumer, ranges), next.now_ms, &mut effects);
            effects.into_iter().for_each(|effect| next.carry_out(effect));
        }
        next.apply(QueueCommand::DeliveriesRecovered);
        next
    }
}

fn digest(leader: &TestQueue) -> Digest {
    leader.queue.digest(|first| leader.cold.get(&first).map(read_chunk)).unwrap()
}

fn replicated() -> impl Strategy<Value = Options> {
    options(true).prop_map(|options| Options { replicated: true, ..options })
}

/// Replicated queues store only persistent messages, and their commits take effect at once.
fn replicated_step() -> impl Strategy<Value = Step> {
    step().prop_map(|step| match step {
        Step::Publish { count, size, after_ms, priorities, .. } => {
            Step::Publish { count, size, persistent: u8::MAX, after_ms, priorities }
        }
        Step::Reserve { .. } | Step::Commit(_) | Step::Fill | Step::Release(_) => Step::LoadChunk,
        step => step,
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn followers_equal_the_leader_and_can_replace_it(
        options in replicated(),
        steps in prop::collection::vec((replicated_step(), 0u8..10), 1..120),
    ) {
        let mut leader = TestQueue::new(options.clone(), 1000);
        let mut followers = [Follower::new(&options), Follower::new(&options)];
        let mut checkpoint_start = None;
        for (step, action) in steps {
            leader.step(step, &mut checkpoint_start);
            followers[0].follow(&leader.events);
            let second = &mut followers[1];
            match action {
                0 => second.spill(usize::MAX, leader.now_ms),
                1 => second.checkpoint(),
                2 => second.rebuild(&options),
                3 | 4 => second.follow(&leader.events),
                5..8 => second.follow_up_to(&leader.events, 3),
                _ => {}
            }
        }
        for follower in &mut followers {
            follower.follow(&leader.events);
            prop_assert_eq!(follower.digest(), digest(&leader));
        }
        let [first, second] = followers;
        for mut next in [first.take_over(&leader), second.take_over_with_deliveries(&leader)] {
            next.check();
            next.finish_all_work();
            next.drain();
        }
    }
}

fn plain() -> Options {
    Options { durable: true, replicated: true, ..Options::default() }
}

/// Creates a follower of this leader that has taken over.
fn new_leader(leader: &TestQueue) -> TestQueue {
    let mut follower = Follower::new(&leader.options);
    follower.follow(&leader.events);
    follower.take_over(leader)
}

#[test]
fn an_ack_settles_deliveries_of_the_previous_leader() {
    let mut leader = test_queue(plain());
    leader.publish_bodies(&[1, 2, 3, 4]);
    leader.consume(7, |spec| spec.prefetch = 3);
    let mut next = new_leader(&leader);
    assert_eq!(next.queue.counts(), QueueCounts { ready: 4, ..QueueCounts::default() });
    next.model.values_mut().take(2).for_each(|expected| expected.state = ExpectedState::Settled);
    next.apply(QueueCommand::Settle(Settlement::Ack, 7, vec![(0, 2)]));
    assert_eq!(next.queue.counts(), QueueCounts { ready: 2, ..QueueCounts::default() });
    assert!(matches!(&next.events[..], [StoreEvent::Log(changes)] if changes.settled().eq([(0, 2)])));
    next.consume(8, |_| {});
    assert_eq!(bodies(&next.take_delivered()), [3, 4]);
    // The message was delivered to another consumer in the meantime.
    next.model.get_mut(&2).unwrap().state = ExpectedState::Settled;
    next.apply(QueueCommand::Settle(Settlement::Ack, 7, vec![(2, 1)]));
    assert_eq!(
        next.queue.counts(),
        QueueCounts { unacked: 1, consumers: 1, is_starved: true, ..QueueCounts::default() }
    );
}

/// Creates a new leader with dead-lettering and a retry delay of one second. The previous leader has
/// delivered its three messages.
fn leader_after_failover() -> TestQueue {
    let retry = RetrySettings { kind: Some(RetryType::All), min_ms: Some(1000), ..RetrySettings::default() };
    let options = Options { dead_letters: true, ..plain() }.with(|settings| {
        settings.message_ttl_ms = Some(500);
        settings.retry = retry;
    });
    let mut leader = test_queue(options);
    leader.publish_segments(&[1, 2, 3]);
    leader.consume(7, |_| {});
    let mut next = new_leader(&leader);
    next.events = leader.events;
    next
}

/// Asserts that no message is left, also after another leader change.
fn assert_empty_after_failover(next: &TestQueue) {
    assert_eq!(next.queue.counts(), QueueCounts::default());
    assert_eq!(new_leader(next).queue.counts(), QueueCounts::default());
}

fn mark_all_settled(next: &mut TestQueue) {
    next.model.values_mut().for_each(|expected| expected.state = ExpectedState::Settled);
}

#[test]
fn an_ack_of_the_previous_leaders_delivery_settles_expired_messages() {
    let mut next = leader_after_failover();
    next.model.values_mut().for_each(|expected| expected.state = ExpectedState::Withheld);
    next.advance(501);
    assert_eq!(next.dead_letters.len(), 3);
    mark_all_settled(&mut next);
    next.apply(QueueCommand::Settle(Settlement::Ack, 7, vec![(0, 3)]));
    assert!(matches!(next.events.last(), Some(StoreEvent::Log(changes)) if changes.settled().eq([(0, 3)])));
    // Late results of the dead letters have no effect.
    next.apply(QueueCommand::DeadLettered(vec![0], Exit::DeadLettered));
    assert_eq!(
        (next.dead_letters.len(), next.queue.core.dead_letters.in_flight(&next.queue.core.states)),
        (3, 0)
    );
    assert_empty_after_failover(&next);
}

#[test]
fn an_ack_settles_dead_letters_that_must_be_loaded_first() {
    let mut next = leader_after_failover();
    next.spill_under(MemoryPressure::High, usize::MAX);
    next.finish_writes(usize::MAX);
    next.model.values_mut().for_each(|expected| expected.state = ExpectedState::Withheld);
    next.apply(QueueCommand::Settle(Settlement::Reject, 7, vec![(0, 3)]));
    assert_eq!((next.dead_letters.len(), next.queue.core.dead_letters.pending_count()), (0, 3));
    mark_all_settled(&mut next);
    // This consumer had received the messages from an earlier leader.
    next.apply(QueueCommand::Settle(Settlement::Ack, 6, vec![(0, 3)]));
    next.answer_loads();
    assert_eq!(
        (next.dead_letters.len(), next.queue.core.dead_letters.in_flight(&next.queue.core.states)),
        (0, 0)
    );
    assert_empty_after_failover(&next);
}

#[test]
fn dead_letters_are_loaded_although_earlier_ones_were_acknowledged() {
    let mut queue = test_queue(Options { dead_letters: true, ..plain() });
    queue.publish_segments(&[1, 2, 3, 4, 5]);
    queue.spill_under(MemoryPressure::High, usize::MAX);
    queue.finish_writes(usize::MAX);
    queue.model.values_mut().for_each(|expected| expected.state = ExpectedState::Withheld);
    queue.apply(QueueCommand::Settle(Settlement::Reject, 7, vec![(0, 5)]));
    assert_eq!(queue.loads, [0, 1, 2, 3], "only a few chunks may be loaded at a time");
    queue.model.values_mut().take(4).for_each(|expected| expected.state = ExpectedState::Settled);
    queue.apply(QueueCommand::Settle(Settlement::Ack, 6, vec![(0, 4)]));
    queue.answer_loads();
    assert_eq!(queue.dead_letters, [(4, DeathReason::Rejected)]);
    assert_eq!(queue.queue.core.dead_letters.pending_count(), 0);
}

#[test]
fn messages_in_a_retry_delay_can_be_settled_by_their_previous_consumer() {
    let mut next = leader_after_failover();
    next.consume(8, |_| {});
    next.settle(Settlement::Fail, 8, &[0, 1, 2]);
    assert_eq!(next.queue.counts().delayed, 3);
    next.model.get_mut(&0).unwrap().state = ExpectedState::Settled;
    next.apply(QueueCommand::Settle(Settlement::Ack, 7, vec![(0, 1)]));
    next.model.get_mut(&1).unwrap().state = ExpectedState::Withheld;
    next.apply(QueueCommand::Settle(Settlement::Reject, 7, vec![(1, 1)]));
    assert_eq!(next.queue.counts().delayed, 1);
    assert_eq!(next.dead_letters, [(1, DeathReason::Rejected)]);
    next.advance(1000);
    assert_eq!(next.take_delivered().last().unwrap().1[0], 3);
}

#[test]
fn a_consumer_keeps_its_deliveries_and_its_prefetch_on_the_next_leader() {
    let mut leader = test_queue(plain().with(|settings| {
        settings.message_ttl_ms = Some(500);
        settings.max_length = Some(2);
    }));
    leader.consume(7, |spec| spec.prefetch = 2);
    leader.publish_bodies(&[1, 2, 3, 4]);
    leader.now_ms += 400;
    let mut follower = Follower::new(&leader.options);
    follower.follow(&leader.events);
    let mut next = follower.take_over(&leader);
    next.queue.begin_delivery_recovery();
    next.now_ms += 200;
    next.consume(8, |_| {});
    next.consume(7, |spec| (spec.prefetch, spec.is_recovered) = (2, true));
    assert_eq!(next.queue.next_due_at_ms(), None);
    assert_eq!(next.queue.counts().ready, 4, "nothing may expire or leave before the deliveries are known");
    next.model.values_mut().take(2).for_each(|expected| expected.state = ExpectedState::Unacked(7));
    next.apply(QueueCommand::RecoverDeliveries(7, vec![(0, 2)]));
    next.model.values_mut().skip(2).for_each(|expected| expected.state = ExpectedState::Settled);
    next.apply(QueueCommand::DeliveriesRecovered);
    assert_eq!(
        next.queue.counts(),
        QueueCounts { unacked: 2, consumers: 2, is_starved: true, ..QueueCounts::default() }
    );
    next.cancel(8);
    next.publish_bodies(&[5]);
    assert!(next.take_delivered().is_empty(), "the prefetch is used up");
    next.settle(Settlement::Ack, 7, &[0]);
    assert_eq!(bodies(&next.take_delivered()), [5]);
    // Reports that arrive later are ignored, because the messages may have been delivered to others.
    next.apply(QueueCommand::RecoverDeliveries(7, vec![(4, 1)]));
    assert_eq!(next.queue.counts().unacked, 2);
}

#[test]
fn a_consumer_receives_the_next_message_if_another_settled_its_last() {
    let mut leader = test_queue(plain());
    leader.publish_bodies(&[1, 2]);
    leader.consume(7, |spec| spec.prefetch = 1);
    let mut next = new_leader(&leader);
    next.consume(8, |spec| spec.prefetch = 1);
    next.model.get_mut(&0).unwrap().state = ExpectedState::Settled;
    next.apply(QueueCommand::Settle(Settlement::Ack, 7, vec![(0, 1)]));
    next.apply(QueueCommand::Settle(Settlement::Ack, 8, vec![(0, 1)]));
    assert_eq!(bodies(&next.take_delivered()), [1, 2]);
}

#[test]
fn deliveries_of_the_previous_leader_can_be_requeued_or_rejected() {
    let mut leader =
        test_queue(Options { dead_letters: true, ..plain() }.with(|it| it.delivery_limit = Some(9)));
    leader.publish_bodies(&[1, 2]);
    leader.consume(7, |_| {});
    let mut next = new_leader(&leader);
    next.apply(QueueCommand::Settle(Settlement::Requeue, 7, vec![(0, 1)]));
    assert_eq!(next.queue.counts().ready, 2);
    next.model.get_mut(&1).unwrap().state = ExpectedState::Withheld;
    next.apply(QueueCommand::Settle(Settlement::Reject, 7, vec![(1, 1)]));
    assert_eq!(next.dead_letters, [(1, DeathReason::Rejected)]);
    assert_eq!(next.queue.counts().ready, 1);
}

#[test]
fn a_new_leader_continues_the_message_numbers() {
    let mut leader = test_queue(plain());
    leader.publish_bodies(&[1, 2]);
    let mut next = new_leader(&leader);
    next.publish_bodies(&[3]);
    assert_eq!(next.model.keys().copied().collect::<Vec<_>>(), [0, 1, 2]);
    // The same must be true for priorities that were unused for some time.
    let mut leader = test_queue(Options { priorities: Some(Priorities::up_to(255)), ..plain() });
    for priority in 0..40 {
        leader.publish(&[Message { priority: Some(priority), ..message(&[priority], 1000) }]);
    }
    leader.consume(7, |spec| spec.no_ack = true);
    let mut next = new_leader(&leader);
    next.publish(&[Message { priority: Some(3), ..message(&[3], 1000) }]);
    leader.cancel(7);
    leader.publish(&[Message { priority: Some(3), ..message(&[3], 1000) }]);
    assert_eq!(next.seqs(ExpectedState::Ready), leader.seqs(ExpectedState::Ready));
}

#[test]
fn a_follower_with_a_long_history_stays_small() {
    let mut leader = test_queue(plain());
    leader.consume(7, |spec| spec.no_ack = true);
    let mut follower = Follower::new(&leader.options);
    for body in 0..200 {
        leader.publish_expiring(body, 1_000_000);
        leader.publish_segments(&[body]);
        follower.follow(&leader.events);
    }
    assert_eq!(follower.digest().alive, 0);
    assert!(follower.queue.hot_bytes() < 64 * 1024, "{}", follower.queue.hot_bytes());
    assert!(follower.queue.core.states.store.segments().count() <= 1);
    assert_eq!(follower.queue.core.states.due_times.len(), 0);
}

#[test]
fn digests_of_different_queues_differ() {
    let mut leader = test_queue(plain());
    leader.publish_bodies(&[1, 2]);
    let two = digest(&leader);
    leader.get();
    assert_eq!(digest(&leader), two, "a delivery must not change the digest");
    leader.settle(Settlement::Ack, 0, &[0]);
    let one = digest(&leader);
    assert_ne!(two, one);
    leader.checkpoint(leader.events.len());
    leader.finish_writes(usize::MAX);
    leader.spill_under(MemoryPressure::High, usize::MAX);
    assert_eq!(digest(&leader), one, "spilling must not change the digest");
    assert_eq!(split(&leader.model[&1].record).len(), 1);
    assert_eq!(leader.queue.digest(|_| None), None);
}
