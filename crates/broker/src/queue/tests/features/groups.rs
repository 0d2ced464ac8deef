//! Message groups.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::Index;

use super::stored_queue::{Incident, Received, StoredQueue, incident};
use super::{Numbered, by_header, options};
use crate::arguments::{Features, RetrySettings, RetryType};
use crate::exit::Exit;
use crate::queue::tests::test_queue::consumer;
use crate::queue::{
    ConsumerId, ConsumerSpec, Operation, OperationResult, Options, Priorities, QueueCommand, Settlement,
};

#[derive(Clone, Debug)]
enum Step {
    /// The group and the time to live of each message.
    Publish(Vec<(u64, Option<u64>)>),
    Join {
        prefetch: u16,
    },
    Leave(Index),
    Ack(Index),
    Reject(Index),
    Requeue(Index),
    /// A policy adds tenants, with this limit for unacknowledged messages.
    AddTenants(u32),
    List,
    Incident(Incident),
}

fn step() -> impl Strategy<Value = Step> {
    let message = (0..6u64, prop::option::weighted(0.15, 0..600u64));
    prop_oneof![
        3 => prop::collection::vec(message, 1..8).prop_map(Step::Publish),
        2 => (0..4u16).prop_map(|prefetch| Step::Join { prefetch }),
        1 => any::<Index>().prop_map(Step::Leave),
        6 => any::<Index>().prop_map(Step::Ack),
        1 => any::<Index>().prop_map(Step::Reject),
        3 => any::<Index>().prop_map(Step::Requeue),
        1 => (0..3u32).prop_map(Step::AddTenants),
        1 => Just(Step::List),
        5 => incident().prop_map(Step::Incident),
    ]
}

fn add_tenants(stored: &mut StoredQueue, unacked_max: u32) {
    let mut options = stored.queue.core.options.clone();
    options.settings.features.as_mut().unwrap().tenants = Some(by_header("tenant", unacked_max));
    stored.apply(QueueCommand::SetOptions(Box::new(options)));
}

#[derive(Default)]
struct Model {
    stored: StoredQueue,
    unacked_max: usize,
    /// The group of each message.
    groups: Vec<u64>,
    /// Messages that were neither acknowledged nor dead-lettered, with their groups.
    open: BTreeMap<u64, u64>,
    /// Open messages that a later one of their group has passed. They must be dead letters that wait for the disk.
    overtaken: Vec<u64>,
    unacked: Vec<Received>,
    consumers: Vec<ConsumerId>,
    last_consumer: ConsumerId,
}

impl Model {
    fn step(&mut self, step: Step) {
        match step {
            Step::Publish(messages) => {
                self.stored.publish(messages.into_iter().map(|(group, delay_ms)| {
                    let number = self.groups.len() as u64;
                    self.groups.push(group);
                    self.open.insert(number, group);
                    Numbered { delay_ms, ..Numbered::padded(number) }
                        .with_text("group", group)
                        .with_text("tenant", group / 2)
                }));
            }
            Step::Join { prefetch } => {
                self.last_consumer += 1;
                self.consumers.push(self.last_consumer);
                self.stored.consume(self.last_consumer, prefetch, None);
            }
            Step::Leave(_) if self.consumers.is_empty() => {}
            Step::Leave(which) => {
                let id = self.consumers.remove(which.index(self.consumers.len()));
                self.stored.apply(QueueCommand::Cancel(id));
                self.check_deliveries();
                let held = self.unacked.extract_if(.., |held| held.consumer == id).map(|held| (held.seq, 1));
                self.stored.apply(QueueCommand::Settle(Settlement::Fail, id, held.collect()));
            }
            Step::Ack(which) => {
                if let Some(number) = self.settle(which, Settlement::Ack) {
                    self.open.remove(&number);
                }
            }
            Step::Reject(which) => drop(self.settle(which, Settlement::Reject)),
            Step::Requeue(which) => drop(self.settle(which, Settlement::Requeue)),
            Step::AddTenants(unacked_max) => add_tenants(&mut self.stored, unacked_max),
            Step::List => {
                self.stored.inspect(Operation::Groups(1));
                self.stored.apply(QueueCommand::Tick);
            }
            Step::Incident(incident) => {
                if incident == Incident::Crash {
                    // A dead letter that its target has not stored returns to the queue.
                    (self.unacked, self.consumers, self.overtaken) = Default::default();
                }
                self.stored.undergo(incident);
            }
        }
        self.check_deliveries();
    }

    fn settle(&mut self, which: Index, settlement: Settlement) -> Option<u64> {
        let held =
            (!self.unacked.is_empty()).then(|| self.unacked.remove(which.index(self.unacked.len())))?;
        self.stored.apply(QueueCommand::Settle(settlement, held.consumer, vec![(held.seq, 1)]));
        Some(held.number)
    }

    fn check_deliveries(&mut self) {
        let sent = std::mem::take(&mut self.stored.sent);
        self.open.retain(|number, _| !sent.contains(number));
        let group_of = |received: &Received| self.groups[usize::try_from(received.number).unwrap()];
        for new in self.stored.received.drain(..) {
            assert!(!self.overtaken.contains(&new.number), "{new:?} was overtaken");
            let held: Vec<_> = self.unacked.iter().filter(|held| group_of(held) == group_of(&new)).collect();
            assert!(held.len() < self.unacked_max, "{new:?} in addition to {held:?}");
            assert!(held.iter().all(|held| held.consumer == new.consumer), "{new:?} beside {held:?}");
            let earlier = self.open.range(..new.number).filter(|(_, group)| **group == group_of(&new));
            let is_waiting = |number: &u64| held.iter().all(|held| held.number != *number);
            self.overtaken.extend(earlier.map(|(number, _)| *number).filter(is_waiting));
            self.unacked.push(new);
        }
    }

    fn finish(&mut self, which: Index) {
        self.step(Step::Join { prefetch: 2 });
        self.step(Step::Incident(Incident::Wait(1000)));
        while !self.unacked.is_empty() {
            self.step(Step::Ack(which));
            self.step(Step::Incident(Incident::Wait(0)));
        }
        assert_eq!(self.open, BTreeMap::new(), "messages are stuck or lost");
        assert_eq!(self.stored.stats().groups, Some(Default::default()));
    }
}

proptest! {
    #[test]
    fn groups_keep_their_order_and_never_get_stuck(
        unacked_max in prop::sample::select(vec![1, 1, 3]),
        tenant_unacked_max in prop::option::of(0..3u32),
        priorities in prop::option::of(Just(Priorities::QUORUM)),
        single_active_consumer in prop::bool::weighted(0.2),
        retry_ms in prop::option::of(1..200u64),
        delivery_limit in prop::option::of(0..3u64),
        max_length in prop::option::weighted(0.2, 3..30u64),
        steps in prop::collection::vec(step(), 1..150),
        last in any::<Index>(),
    ) {
        let groups = Some(by_header("group", unacked_max));
        let tenants = tenant_unacked_max.map(|max| by_header("tenant", max));
        let retry = RetrySettings { kind: Some(RetryType::All), min_ms: retry_ms, ..Default::default() };
        let options = Options { priorities, dead_letters: true, ..options(Features { groups, tenants, ..Features::default() }) }.with(|settings| { settings.retry = retry; settings.single_active_consumer = single_active_consumer; settings.delivery_limit = delivery_limit; settings.max_length = max_length; });
        let stored = StoredQueue::new(options);
        let mut model = Model { stored, unacked_max: unacked_max as usize, ..Model::default() };
        steps.into_iter().for_each(|step| model.step(step));
        model.finish(last);
    }
}

fn with_groups() -> Options {
    options(Features { groups: Some(by_header("group", 1)), ..Features::default() })
}

/// The tens are the group and the tenant.
fn message(number: u64) -> Numbered {
    Numbered::new(number).with_text("group", number / 10).with_text("tenant", number / 10)
}

fn received(stored: &StoredQueue) -> Vec<u64> {
    stored.received.iter().map(|received| received.number).collect()
}

/// Returns the groups with parked messages, and the number of these.
fn listed(stored: &mut StoredQueue) -> Vec<(u64, u64)> {
    let OperationResult::Groups(groups) = stored.inspect(Operation::Groups(9)) else { panic!() };
    groups.iter().map(|info| (info.group.parse().unwrap(), info.parked)).collect()
}

proptest! {
    /// Each step begins with a handover. Its consumer gets only some messages, and acknowledges or keeps each of them.
    #[test]
    fn handovers_mark_only_the_messages_that_were_delivered(
        groups in prop::collection::vec(0..4u64, 1..30),
        steps in prop::collection::vec((1..4u16, any::<bool>(), prop::collection::vec(any::<bool>(), 0..4)), 1..12),
        ranges_max in prop::sample::select(vec![1, usize::MAX]),
    ) {
        let mut stored = StoredQueue::new(Options { replicated: true, ..with_groups() });
        stored.publish((0..).zip(groups).map(|(number, group)| Numbered::new(number).with_text("group", group)));
        let (mut delivered, mut held) = (std::collections::BTreeSet::new(), Vec::new());
        for (prefetch, returns, acks) in steps {
            stored.hand_over(ranges_max);
            stored.consume(1, prefetch, None);
            held.retain(|_| returns);
            stored.apply(QueueCommand::RecoverDeliveries(1, held.iter().map(|seq| (*seq, 1)).collect()));
            stored.apply(QueueCommand::DeliveriesRecovered);
            let mut acks = acks.into_iter();
            while let Some(next) = stored.received.pop_front() {
                let is_repeated = !delivered.insert(next.number);
                prop_assert!(next.is_redelivered == is_repeated || next.is_redelivered && ranges_max == 1);
                if acks.next() == Some(true) { stored.ack(next) } else { held.push(next.seq) }
            }
        }
    }
}

#[test]
fn a_policy_for_tenants_waits_until_the_queue_is_empty() {
    for priorities in [None, Some(Priorities::QUORUM)] {
        let mut stored = StoredQueue::new(Options { priorities, ..with_groups() });
        stored.publish([10, 11, 12, 20].map(message));
        add_tenants(&mut stored, 1);
        stored.undergo(Incident::Crash);
        stored.publish([13, 21, 30].map(message));
        stored.consume(1, 0, None);
        assert!(stored.stats().is_policy_waiting && stored.stats().tenants.is_none());
        assert_eq!(received(&stored), [10, 20, 30]);
        assert_eq!(stored.drain(), [10, 20, 30, 11, 21, 12, 13]);
        assert!(!stored.stats().is_policy_waiting && stored.stats().tenants.is_some());
    }
}

#[test]
fn a_remote_consumer_with_no_ack_blocks_no_group_and_its_returned_messages_keep_their_order() {
    let mut stored = StoredQueue::new(with_groups());
    stored.publish([10, 11, 12].map(message));
    stored.apply(QueueCommand::Consume(ConsumerSpec { no_ack: true, is_remote: true, ..consumer(1, 0) }));
    assert_eq!(received(&stored), [10, 11, 12]);
    stored.apply(QueueCommand::Cancel(1));
    let ranges = stored.received.drain(..).map(|it| (it.seq, 1)).collect();
    stored.apply(QueueCommand::Settle(Settlement::Withdraw, 1, ranges));
    stored.consume(2, 0, None);
    assert_eq!(received(&stored), [10]);
    assert_eq!(stored.drain(), [10, 11, 12]);
}

/// The first message lost its priority to the groups, and the second one passed it.
#[test]
fn priorities_return_only_when_the_queue_is_empty_after_a_policy_for_groups() {
    let quorum = |options| Options { priorities: Some(Priorities::QUORUM), ..options };
    let urgent = |number| Numbered { priority: Some(9), ..message(number) };
    let mut stored = StoredQueue::new(quorum(with_groups()));
    stored.publish([urgent(10)]);
    stored.apply(QueueCommand::SetOptions(Box::new(quorum(Options { durable: true, ..Options::default() }))));
    stored.undergo(Incident::Crash);
    stored.publish([urgent(11)]);
    stored.consume(1, 0, None);
    assert_eq!(stored.drain(), [10, 11]);
    stored.publish([message(12), urgent(13)]);
    assert_eq!(stored.drain(), [13, 12]);
}

/// The new leader counts the messages before a delivered one as parked, before it has examined the earlier lane.
#[test]
fn a_new_leader_keeps_the_order_of_groups_that_are_stalled_behind_a_higher_priority() {
    let message = |number: u64| Numbered::new(number).with_text("group", number / 1000);
    let quorum = |options| Options { priorities: Some(Priorities::QUORUM), replicated: true, ..options };
    // The queue is stalled by old and new messages together, by the new ones, or by the old ones.
    for (old, new) in [(300, 310), (3, 600), (600, 3)] {
        let mut stored = StoredQueue::new(quorum(options(Features::default())));
        stored.publish(
            (1000..1000 + old).chain([2000]).map(|number| Numbered { priority: Some(9), ..message(number) }),
        );
        stored.apply(QueueCommand::SetOptions(Box::new(quorum(with_groups()))));
        stored.publish((2001..2001 + new).chain([3000]).map(message));
        // Only the last message is still delivered.
        let seq = stored.queue.core.states.lanes().iter().last().unwrap().next_seq() - 1;
        stored.received.push_back(Received { consumer: 1, seq, number: 3000, is_redelivered: false });
        stored.fail_over(1);
        let mut numbers = stored.drain();
        numbers.sort_by_key(|number| number / 1000);
        let published: Vec<_> = (1000..1000 + old).chain(2000..2001 + new).chain([3000]).collect();
        assert_eq!(numbers, published, "{old} old and {new} new messages");
    }
}

#[test]
fn a_new_leader_blocks_a_group_whose_delivery_belongs_to_another_tenant() {
    for (delivered, incident) in [(0, Incident::Wait(0)), (1, Incident::Wait(0)), (1, Incident::Checkpoint)] {
        let mut stored = StoredQueue::new(Options { replicated: true, ..with_groups() });
        add_tenants(&mut stored, 0);
        let message = |tenant| Numbered::new(tenant).with_text("group", 7).with_text("tenant", tenant);
        stored.publish([0, 1].map(message));
        let seq = stored.queue.core.states.store.segments().nth(delivered).unwrap().first();
        stored.received.push_back(Received { consumer: 1, seq, number: 9, is_redelivered: false });
        stored.undergo(incident);
        stored.fail_over(1);
        stored.wait(0);
        assert_eq!(received(&stored), [9]);
        assert_eq!(stored.drain().len(), 2);
    }
}

#[test]
fn a_new_leader_gives_a_returned_message_to_no_second_consumer() {
    let groups = Some(by_header("group", 3));
    let options = options(Features { groups, ..Features::default() });
    let mut stored = StoredQueue::new(Options { replicated: true, ..options });
    stored.publish([10, 11].map(message));
    // The first message was returned, and the consumer still has the second one.
    stored.received.push_back(Received { consumer: 2, seq: 1, number: 11, is_redelivered: false });
    stored.fail_over(2);
    stored.consume(1, 0, None);
    assert_eq!(received(&stored), [11]);
    assert_eq!(stored.drain(), [11, 10]);
}

#[test]
fn groups_keep_their_order_when_a_policy_for_tenants_is_removed() {
    for priorities in [None, Some(Priorities::QUORUM)] {
        let options = Options { priorities, ..with_groups() };
        let mut stored = StoredQueue::new(options.clone());
        add_tenants(&mut stored, 0);
        stored.publish([11, 12, 21, 22].map(message));
        stored.consume(1, 0, None);
        stored.apply(QueueCommand::SetOptions(Box::new(options)));
        stored.publish([13, 23].map(message));
        let mut numbers = stored.drain();
        numbers.sort_by_key(|number| number / 10);
        assert!(numbers.is_sorted() && numbers.len() == 6, "{numbers:?}");
    }
}

#[test]
fn a_higher_limit_delivers_the_message_after_an_expired_one() {
    let mut stored = StoredQueue::new(with_groups());
    stored.consume(1, 0, None);
    stored.publish([message(10), Numbered { delay_ms: Some(100), ..message(11) }, message(12)]);
    stored.wait(1000);
    let groups = Some(by_header("group", 2));
    stored.apply(QueueCommand::SetOptions(Box::new(options(Features { groups, ..Features::default() }))));
    assert_eq!(received(&stored), [10, 12]);
}

#[test]
fn a_claimed_message_blocks_its_group_until_it_is_released_or_settled() {
    let mut stored = StoredQueue::new(with_groups());
    stored.publish([10, 11, 20, 21, 30].map(message));
    assert_eq!(stored.queue.claim(&[0, 2]), [0, 2]);
    stored.consume(1, 0, None);
    assert_eq!(stored.drain(), [30]);
    stored.apply(QueueCommand::ReleaseClaims(vec![0]));
    assert_eq!(stored.drain(), [10, 11]);
    stored.apply(QueueCommand::SettleClaimed(vec![2], Exit::Moved));
    assert_eq!(stored.drain(), [21]);
}

#[test]
fn parked_messages_return_to_the_disk() {
    let mut stored = StoredQueue::new(with_groups());
    for number in 0..400 {
        stored.publish([Numbered { padding: 20_000, ..Numbered::new(number) }.with_text("group", 7)]);
    }
    stored.publish([message(400)]);
    stored.undergo(Incident::Spill);
    stored.consume(1, 0, None);
    stored.wait(0);
    assert_eq!(received(&stored), [0, 400]);
    stored.undergo(Incident::Spill);
    assert!(stored.queue.core.states.store.hot_bytes() < 20_000);
    let others = stored.drain().into_iter().filter(|number| *number != 400);
    assert!(others.eq(0..400));
}

#[test]
fn a_queue_with_too_many_parked_messages_names_the_group_and_recovers() {
    let mut stored = StoredQueue::new(with_groups());
    stored.publish((0..=600).map(|number| Numbered::new(number).with_text("group", 7 + number / 600)));
    stored.consume(1, 10, None);
    stored.wait(0);
    assert_eq!(stored.received.len(), 1);
    assert_eq!(stored.stats().groups.unwrap().stalled_by.as_deref(), Some("7"));
    assert_eq!(stored.drain().len(), 601);
    assert!(!stored.stats().groups.unwrap().stalled);
}

#[test]
fn expired_messages_do_not_count_as_parked_in_their_group() {
    let mut stored = StoredQueue::new(with_groups());
    stored.consume(1, 0, None);
    stored.publish([10, 11, 20, 21, 22].map(message));
    stored.publish([12, 13].map(|number| Numbered { delay_ms: Some(100), ..message(number) }));
    for (wait_ms, expected) in [(0, [(1, 3), (2, 2)]), (1000, [(2, 2), (1, 1)])] {
        stored.wait(wait_ms);
        assert_eq!(listed(&mut stored), expected);
    }
}

#[test]
fn a_blocked_group_forgets_messages_that_were_dropped_or_purged() {
    let mut stored = StoredQueue::new(with_groups().with(|it| it.max_length = Some(400)));
    stored.consume(1, 0, None);
    for _ in 0..5000 {
        stored.publish([message(70)]);
        stored.wait(0);
    }
    assert_eq!(listed(&mut stored), [(7, 400)]);
    stored.apply(QueueCommand::Purge);
    stored.wait(0);

    assert_eq!(listed(&mut stored), []);
}

/// The consumer acknowledges in order, and crashes when it comes to a bad message.
#[test]
fn a_bad_message_does_not_use_up_the_delivery_limit_of_its_group() {
    for (bad, delivery_limit) in [(&[0][..], 1), (&[3], 3), (&[2, 3, 4, 7], 3)] {
        let features = Features { groups: Some(by_header("group", 10)), ..Features::default() };
        let delivery_limit = Some(delivery_limit);
        let mut stored = StoredQueue::new(
            Options { dead_letters: true, ..options(features) }.with(|it| it.delivery_limit = delivery_limit),
        );
        stored.publish((0..10).map(message));
        let mut acked = Vec::new();
        for id in 1..30 {
            stored.consume(id, 10, None);
            stored.wait(0);
            while stored.received.front().is_some_and(|next| !bad.contains(&next.number)) {
                acked.extend(stored.ack_next());
            }
            stored.apply(QueueCommand::Cancel(id));
            let held = stored.received.drain(..).map(|held| (held.seq, 1)).collect();
            stored.apply(QueueCommand::Settle(Settlement::Fail, id, held));
        }
        assert_eq!((&stored.sent[..], acked.len()), (bad, 10 - bad.len()));
    }
}

#[test]
fn a_group_gets_many_messages_again_after_one_has_succeeded() {
    let mut stored =
        StoredQueue::new(options(Features { groups: Some(by_header("group", 10)), ..Features::default() }));
    stored.publish((0..4).map(message));
    stored.consume(1, 10, None);
    let held = stored.received.drain(..).map(|held| (held.seq, 1)).collect();
    stored.apply(QueueCommand::Settle(Settlement::Fail, 1, held));
    assert_eq!(received(&stored), [0]);
    stored.ack_next();
    assert_eq!(received(&stored), [1, 2, 3]);
}

#[test]
fn a_group_gets_withdrawn_messages_again_all_at_once() {
    let mut stored =
        StoredQueue::new(options(Features { groups: Some(by_header("group", 10)), ..Features::default() }));
    stored.publish((0..4).map(message));
    stored.consume(1, 10, None);
    let held = stored.received.drain(..).map(|held| (held.seq, 1)).collect();
    stored.apply(QueueCommand::Settle(Settlement::Withdraw, 1, held));
    assert_eq!(received(&stored), [0, 1, 2, 3]);
}
