//! Tests of the queue client with leaders that change at any moment.

mod cancelled_consumers;
mod harness;
mod leader_discovery;
mod leader_loss;
mod shared_prefetch;
pub(crate) mod test_group;

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use test_group::{TestGroup, is_rejected};
use warren_node::base::requests::QueueResponse;

#[derive(Clone, Debug)]
enum TestStep {
    Publish(u64),
    Consume,
    CancelOldest,
    Ack,
    Counts,
    Round,
    Arrive,
    Commit,
    Respond,
    Receive(bool),
    Deliver,
    Elect(u16, usize),
    Announce,
    Cut(u16),
    Mend(u16),
    Later,
}

fn step() -> impl Strategy<Value = TestStep> {
    prop_oneof![
        4 => (1u64..5).prop_map(TestStep::Publish),
        1 => Just(TestStep::Consume),
        1 => Just(TestStep::CancelOldest),
        2 => Just(TestStep::Ack),
        1 => Just(TestStep::Counts),
        6 => Just(TestStep::Round),
        6 => Just(TestStep::Arrive),
        4 => Just(TestStep::Commit),
        5 => Just(TestStep::Respond),
        5 => any::<bool>().prop_map(TestStep::Receive),
        2 => Just(TestStep::Deliver),
        2 => (1u16..4, 0usize..3).prop_map(|(node, surviving)| TestStep::Elect(node, surviving)),
        3 => Just(TestStep::Announce),
        1 => (2u16..4).prop_map(TestStep::Cut),
        2 => (2u16..4).prop_map(TestStep::Mend),
        2 => Just(TestStep::Later),
    ]
}

fn apply_step(group: &mut TestGroup, step: &TestStep, acked: &mut Vec<u64>) {
    match step {
        TestStep::Publish(count) => group.publish(*count),
        TestStep::Consume => group.consume(),
        TestStep::CancelOldest => group.cancel_oldest(),
        TestStep::Ack => {
            let seq = acked.len() as u64;
            acked.push(seq);
            group.ack(seq);
        }
        TestStep::Counts => group.request_counts(),
        TestStep::Round => group.round(),
        TestStep::Arrive => group.arrive(),
        TestStep::Commit => group.commit(),
        TestStep::Respond => group.respond(),
        TestStep::Receive(twice) => group.deliver_responses(*twice),
        TestStep::Deliver => group.deliver(),
        TestStep::Elect(node, surviving) => group.elect(*node, *surviving),
        TestStep::Announce => group.announce(),
        TestStep::Cut(node) => group.break_link(*node),
        TestStep::Mend(node) => group.restore_link(*node),
        TestStep::Later => group.now_ms += 300,
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::with_cases(2000)
    })]
    #[test]
    fn requests_are_executed_once_and_in_order_across_leader_changes(
        steps in prop::collection::vec(step(), 0..120),
        is_announced in any::<bool>(),
    ) {
        let (mut group, mut acked) = (TestGroup::new(), Vec::new());
        for step in &steps {
            apply_step(&mut group, step, &mut acked);
        }
        group.settle(is_announced);
        let all = 0..group.published_count();
        let stored: Vec<u64> = all.clone().filter(|id| !is_rejected(*id)).collect();
        prop_assert_eq!(&group.published, &stored, "each message must be stored once and in order");
        prop_assert_eq!(&group.settled, &acked, "each settlement must be executed once and in order");
        let mut confirmed = group.confirmed.clone();
        confirmed.sort_unstable();
        let expected: Vec<_> = all.map(|id| (id, !is_rejected(id))).collect();
        prop_assert_eq!(confirmed, expected, "each publish must get one correct confirm");
        prop_assert_eq!(group.consumers_of_leader(), group.alive.clone(), "consumers must be restored, \
                                                                           oldest first");
        prop_assert_eq!(&group.cancelled, &Vec::<u64>::new());
        let mut delivered = group.delivered.clone();
        delivered.sort_unstable();
        delivered.dedup();
        prop_assert_eq!(delivered.len(), group.delivered.len(), "no delivery may be duplicated");
        for counts in &mut group.stats {
            prop_assert!(matches!(counts.try_recv(), Ok(QueueResponse::Counts(Some(_)))), "a request got no reply");
        }
    }
}
