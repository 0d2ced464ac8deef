//! Rate limits, and the limit for unacknowledged messages.

use proptest::prelude::*;

use super::stored_queue::{Incident, StoredQueue, incident};
use super::{Numbered, by_header, options};
use crate::arguments::{DeliveryLimits, Features, Rate};
use crate::queue::tests::test_queue::consumer;
use crate::queue::{ConsumerSpec, Options, QueueCommand, Settlement};

const TENANTS: u64 = 3;

fn per_second(count: u64, burst: u64) -> Option<Rate> {
    Some(Rate { count, period_ms: 1000, burst })
}

fn limited(limits: DeliveryLimits) -> Options {
    let tenants = limits.tenant_rate.map(|_| by_header("tenant", 0));
    options(Features { limits, tenants, ..Features::default() })
}

fn of_tenant(tenant: u64) -> Numbered {
    Numbered::new(tenant).with_text("tenant", tenant)
}

/// Lets time pass in steps, and returns the sorted tenants of the deliveries in each.
fn run(stored: &mut StoredQueue, steps: usize, step_ms: u64) -> Vec<Vec<u64>> {
    let step = |_| {
        stored.wait(step_ms);
        let mut tenants = stored.drain();
        tenants.sort_unstable();
        tenants
    };
    (0..steps).map(step).collect()
}

#[derive(Clone, Debug)]
enum Step {
    Publish(Vec<u64>),
    Settle(Settlement),
    Join { prefetch: u16, no_ack: bool },
    Policy(Rate),
    Incident(Incident),
}

fn rate() -> impl Strategy<Value = Rate> {
    (1..40u64, prop::sample::select(vec![300, 1000, 2500]), 1..5u64)
        .prop_map(|(count, period_ms, burst)| Rate { count, period_ms, burst })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => prop::collection::vec(0..TENANTS, 1..20).prop_map(Step::Publish),
        4 => prop::sample::select(vec![Settlement::Ack, Settlement::Requeue]).prop_map(Step::Settle),
        2 => (0..4u16, prop::bool::weighted(0.2)).prop_map(|(prefetch, no_ack)| Step::Join { prefetch, no_ack }),
        1 => rate().prop_map(Step::Policy),
        8 => incident().prop_map(Step::Incident),
        1 => (0..4usize).prop_map(|lost| Step::Incident(Incident::PowerFailure(lost))),
    ]
}

/// A delivery: its tenant, the tokens that all rates so far have added in millionths, and the burst at that time.
type Observation = (u64, u64, u64);

proptest! {
    #[test]
    fn no_interval_has_more_deliveries_than_the_rate_allows(
        (mut rate, is_per_tenant, is_fair) in (rate(), any::<bool>(), any::<bool>()),
        steps in prop::collection::vec(step(), 1..150),
    ) {
        let options_of = |rate| match Some(rate) {
            tenant_rate if is_per_tenant => limited(DeliveryLimits { tenant_rate, ..DeliveryLimits::NONE }),
            rate => {
                let (limits, tenants) = (DeliveryLimits { rate, ..DeliveryLimits::NONE }, is_fair.then(|| by_header("tenant", 0)));
                options(Features { limits, tenants, ..Features::default() })
            }
        };
        let (mut stored, mut held) = (StoredQueue::new(options_of(rate)), Vec::new());
        let (mut seen, mut added, mut without_acks) = (Vec::<Observation>::new(), 0, Vec::new());
        for (id, step) in (1..).zip(steps) {
            let before_ms = stored.now_ms;
            match step {
                Step::Publish(tenants) => drop(stored.publish(tenants.into_iter().map(of_tenant))),
                Step::Settle(how) => {
                    if let Some((consumer, seq)) = held.pop() {
                        stored.apply(QueueCommand::Settle(how, consumer, vec![(seq, 1)]));
                    }
                }
                Step::Join { prefetch, no_ack } => {
                    without_acks.extend(no_ack.then_some(id));
                    stored.apply(QueueCommand::Consume(ConsumerSpec { no_ack, ..consumer(id, prefetch) }));
                }
                Step::Policy(new) => {
                    rate = new;
                    stored.apply(QueueCommand::SetOptions(Box::new(options_of(rate))));
                    stored.undergo(Incident::Checkpoint);
                }
                Step::Incident(incident) => {
                    held.retain(|_| !matches!(incident, Incident::Crash | Incident::PowerFailure(_)));
                    stored.undergo(incident);
                }
            }
            added += ((stored.now_ms - before_ms) * rate.count * 1_000_000).div_ceil(rate.period_ms);
            for received in stored.received.drain(..) {
                held.extend((!without_acks.contains(&received.consumer)).then_some((received.consumer, received.seq)));
                seen.push((if is_per_tenant { received.number } else { 0 }, added, rate.burst));
            }
        }
        for (at, (tenant, begin, burst)) in seen.iter().enumerate() {
            for (count, (_, end, _)) in (1..).zip(seen[at..].iter().filter(|(other, ..)| other == tenant)) {
                prop_assert!(count <= burst + (end - begin).div_ceil(1_000_000), "{:?} from {}", seen, at);
            }
        }
    }
}

#[test]
fn a_backlog_leaves_evenly_at_the_full_rate_although_ticks_are_late() {
    for (count, burst, step_ms) in [(200, 2, 1), (200, 2, 8), (100, 1, 4), (3, 1, 5)] {
        let mut stored = StoredQueue::new(limited(DeliveryLimits {
            rate: per_second(count, burst),
            ..DeliveryLimits::NONE
        }));
        stored.publish((0..3000).map(Numbered::new));
        (1..=5).for_each(|id| stored.consume(id, 10, None));
        assert_eq!(stored.drain().len() as u64, burst, "a new queue has a full bucket");
        let steps = run(&mut stored, usize::try_from(10_000 / step_ms).unwrap(), step_ms);
        assert_eq!(steps.concat().len() as u64, count * 10);
        assert!(steps.iter().all(|step| step.len() as u64 <= burst));
    }
}

#[test]
fn a_limited_queue_needs_a_timer_only_while_a_message_and_a_consumer_wait() {
    let mut stored =
        StoredQueue::new(limited(DeliveryLimits { rate: per_second(1, 1), ..DeliveryLimits::NONE }));
    let idle = StoredQueue::new(options(Features::default())).queue.next_due_at_ms();
    stored.consume(1, 1, None);
    stored.publish([Numbered::new(0)]);
    assert_eq!((stored.drain(), stored.queue.next_due_at_ms()), (vec![0], idle));
    stored.publish([Numbered::new(1)]);
    assert_eq!(stored.queue.next_due_at_ms(), Some(stored.now_ms + 1000));
    stored.apply(QueueCommand::Cancel(1));
    assert_eq!(stored.queue.next_due_at_ms(), idle);
}

fn of_queue_and_of_tenants(rate: Option<Rate>) -> [Options; 2] {
    [
        DeliveryLimits { rate, ..DeliveryLimits::NONE },
        DeliveryLimits { tenant_rate: rate, ..DeliveryLimits::NONE },
    ]
    .map(limited)
}

#[test]
fn a_rate_is_reached_although_leaders_change_more_often_than_its_period() {
    for (options, replicated) in
        of_queue_and_of_tenants(per_second(1, 2)).iter().flat_map(|it| [(it, false), (it, true)])
    {
        let (mut stored, mut count) = (StoredQueue::new(Options { replicated, ..options.clone() }), 0);
        stored.publish([1; 20].map(of_tenant));
        for _ in 0..35 {
            stored.consume(1, 0, None);
            count += run(&mut stored, 1, 300).concat().len();
            stored.undergo(Incident::Crash);
        }
        assert_eq!(count, 2 + 10);
    }
}

#[test]
fn a_tenant_without_tokens_delays_no_other_lane() {
    let mut stored =
        StoredQueue::new(limited(DeliveryLimits { tenant_rate: per_second(1, 1), ..DeliveryLimits::NONE }));
    stored.consume(1, 1, None);
    stored.publish([1, 1, 2].map(of_tenant));
    assert_eq!(run(&mut stored, 1, 0), [[1, 2]]);
    // The lane of tenant 2 was empty in between.
    stored.publish([2, 3].map(of_tenant));
    assert_eq!(run(&mut stored, 1, 999), [[3]]);
    assert_eq!(run(&mut stored, 1, 1), [[1, 2]]);
}

#[test]
fn tenants_that_share_lanes_get_their_rate_and_delay_no_others() {
    let mut stored =
        StoredQueue::new(limited(DeliveryLimits { tenant_rate: per_second(2, 1), ..DeliveryLimits::NONE }));
    stored.publish((0..150).flat_map(|tenant| [tenant; 6]).map(of_tenant));
    stored.consume(1, 50, None);
    assert_eq!(run(&mut stored, 1, 0), [Vec::from_iter(0..150)]);
    stored.publish([of_tenant(1000)]);
    assert_eq!(stored.drain(), [1000]);
    assert_eq!(run(&mut stored, 5, 500), vec![Vec::from_iter(0..150); 5]);
}

#[test]
fn a_tenant_with_too_many_unacknowledged_messages_delays_no_others_in_its_lane() {
    let mut stored =
        StoredQueue::new(options(Features { tenants: Some(by_header("tenant", 1)), ..Features::default() }));
    stored.publish((0..150).flat_map(|tenant| [tenant; 4]).map(of_tenant));
    stored.consume(1, 0, None);
    stored.wait(0);
    stored.received.retain(|held| held.number != 130);
    assert_eq!(stored.drain().len(), 149 * 4);
}

#[test]
fn the_limit_for_unacknowledged_messages_holds_over_all_consumers_that_acknowledge() {
    let mut stored =
        StoredQueue::new(limited(DeliveryLimits { unacked_max: Some(3), ..DeliveryLimits::NONE }));
    (1..=2).for_each(|id| stored.consume(id, 10, None));
    stored.publish((0..10).map(Numbered::new));
    assert_eq!(stored.received.iter().map(|it| it.consumer).collect::<Vec<_>>(), [1, 1, 2]);
    stored.ack_next();
    assert_eq!(stored.received.iter().map(|it| it.consumer).collect::<Vec<_>>(), [1, 2, 2]);
    stored.apply(QueueCommand::Consume(ConsumerSpec { no_ack: true, ..consumer(3, 0) }));
    assert_eq!(stored.received.iter().filter(|it| it.consumer == 3).count(), 6);
}
