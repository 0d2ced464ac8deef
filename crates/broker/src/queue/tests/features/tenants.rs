//! Fair queues.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::stored_queue::{Incident, Received, StoredQueue, incident};
use super::{Numbered, by_header, options};
use crate::arguments::{DeliveryLimits, Features, Rate};
use crate::queue::tests::test_queue::consumer;
use crate::queue::{ConsumerSpec, Operation, OperationResult, Options, QueueCommand};

fn fair_queue() -> StoredQueue {
    StoredQueue::new(options(Features { tenants: Some(by_header("tenant", 0)), ..Features::default() }))
}

/// 20 workers need 50 ms per message. One tenant has a backlog, and 200 others publish one message per second each.
/// Returns the sorted waiting times of these messages.
fn waits_of_quiet_tenants_ms(prefetch: u16) -> Vec<u64> {
    let (mut stored, mut waits_ms) = (fair_queue(), Vec::new());
    for _ in 0..20 {
        stored.publish(vec![Numbered::new(0).with_text("tenant", 1000); 1000]);
    }
    (1..=20).for_each(|id| stored.consume(id, prefetch, None));
    let mut workers = vec![VecDeque::<Received>::new(); 20];
    for time_ms in 1..=20_000u64 {
        stored.wait(1);
        if time_ms.is_multiple_of(5) {
            stored.publish([Numbered::new(time_ms).with_text("tenant", time_ms / 5 % 200)]);
        }
        for received in stored.received.drain(..) {
            workers[usize::try_from(received.consumer).unwrap() - 1].push_back(received);
        }
        // The workers finish at different moments.
        for (_, worker) in (0..).zip(&mut workers).filter(|(at, _)| time_ms % 50 == at * 5 / 2) {
            let done = worker.pop_front().unwrap();
            waits_ms.extend((done.number > 0).then(|| time_ms - 50 - done.number));
            stored.ack(done);
        }
    }
    waits_ms.sort_unstable();
    waits_ms
}

#[test]
fn quiet_tenants_wait_only_for_the_prefetched_messages() {
    for (prefetch, longest_ms) in [(1, 25), (10, 475)] {
        let waits_ms = waits_of_quiet_tenants_ms(prefetch);
        assert!(waits_ms.len() > 3850, "{} of 4000 were served", waits_ms.len());
        assert!(waits_ms.last() <= Some(&longest_ms), "{:?} ms with prefetch {prefetch}", waits_ms.last());
    }
}

#[test]
fn consumers_on_one_channel_share_its_prefetch_and_receive_a_tenant_in_order() {
    let (mut stored, first) = (fair_queue(), ConsumerSpec { channel: Some((1, 1)), ..consumer(1, 0) });
    first.shared.set_limit(6);
    stored.apply(QueueCommand::Consume(ConsumerSpec { id: 2, ..first.clone() }));
    stored.apply(QueueCommand::Consume(first));
    stored.publish((0..9).map(|number| Numbered::new(number).with_text("tenant", 7)));
    let numbers: Vec<_> = stored.received.iter().map(|received| received.number).collect();
    assert_eq!(numbers, [0, 1, 2, 3, 4, 5]);
}

#[test]
fn a_paused_queue_delivers_nothing_and_reports_the_rates_and_ages_of_its_tenants() {
    let mut stored = fair_queue();
    let options = stored.queue.core.options.clone();
    stored.publish((0..50).map(|number| Numbered::new(number).with_text("tenant", 7)));
    stored.consume(1, 10, None);
    stored.apply(QueueCommand::SetOptions(Box::new(Options { paused: true, ..options.clone() })));
    assert_eq!(stored.drain().len(), 10);
    stored.wait(5000);
    stored.apply(QueueCommand::Tick);
    let OperationResult::Tenants(tenants) = stored.inspect(Operation::Tenants(1)) else { panic!() };
    let tenant = &tenants[0];
    assert_eq!((tenant.publish_rate, tenant.deliver_rate, tenant.oldest_age_ms), (10.0, 2.0, 5000));
    stored.apply(QueueCommand::SetOptions(Box::new(options)));
    assert_eq!(stored.drain().len(), 40);
}

#[test]
fn a_tenant_in_the_overflow_lane_keeps_its_order_when_other_lanes_become_free() {
    let mut stored = fair_queue();
    stored.publish((0..100_000).map(|tenant| Numbered::new(0).with_text("tenant", tenant)));
    stored.apply(QueueCommand::Purge);
    // The queue forgets the other tenants after about 31,000 of these messages.
    stored.publish((0..32_000).map(|number| Numbered::new(number).with_text("tenant", 100_000)));
    stored.consume(1, 100, None);
    assert!(stored.drain().into_iter().eq(0..32_000));
}

#[test]
fn a_quiet_tenant_waits_for_at_most_one_message_of_each_of_10_000() {
    for (is_interleaved, delivered_before, restarts) in [
        (false, 0, false),
        (true, 0, false),
        (true, 4321, false),
        (false, 23_456, false),
        (true, 15_000, true),
    ] {
        let (mut stored, tenants) = (fair_queue(), 10_000);
        let tenant_of = |at| if is_interleaved { at % tenants } else { at / 6 };
        stored.publish(
            (0..tenants * 6).map(|at| Numbered::new(tenant_of(at)).with_text("tenant", tenant_of(at))),
        );
        stored.consume(1, 1, None);
        assert_eq!(std::iter::from_fn(|| stored.ack_next()).take(delivered_before).count(), delivered_before);
        if restarts {
            stored.undergo(Incident::Crash);
            stored.consume(1, 1, None);
        }
        stored.publish([Numbered::new(tenants).with_text("tenant", tenants)]);
        // This message was delivered before the quiet tenant came.
        stored.ack_next();
        let mut ahead: Vec<_> =
            std::iter::from_fn(|| stored.ack_next()).take_while(|tenant| *tenant != tenants).collect();
        ahead.sort_unstable();
        assert_eq!(ahead.windows(2).find(|pair| pair[0] == pair[1]), None, "{} were ahead", ahead.len());
    }
}

/// A light tenant publishes its next messages as soon as it has got the last ones.
#[test]
fn a_light_tenant_does_not_starve_the_backlogs_in_shared_lanes() {
    for burst in [1, 3] {
        let (mut stored, mut counts, light) = (fair_queue(), [0; 124], 123);
        let of = |tenant: u64| Numbered::new(tenant).with_text("tenant", tenant);
        stored.publish((0..light).flat_map(|tenant| [tenant; 60]).map(of));
        stored.publish(vec![of(light); burst]);
        stored.consume(1, 1, None);
        for _ in 0..5000 {
            let tenant = stored.ack_next().unwrap();
            counts[usize::try_from(tenant).unwrap()] += 1;
            if tenant == light && counts[123] % burst == 0 {
                stored.publish(vec![of(light); burst]);
            }
        }
        assert!(counts[120..123].iter().all(|count| *count >= counts[0] / 3), "{counts:?}");
    }
}

#[test]
fn a_quiet_tenant_in_its_own_lane_does_not_wait_for_the_turn_of_the_levels() {
    let mut stored = fair_queue();
    let of = |tenant: u64| Numbered::new(tenant).with_text("tenant", tenant);
    stored.publish((0..120).chain((120..400).flat_map(|tenant| [tenant; 20])).map(of));
    stored.consume(1, 1, None);
    assert_eq!(std::iter::from_fn(|| stored.ack_next()).take(1500).count(), 1500);
    stored.publish([of(1000)]);
    assert_eq!(stored.drain()[1], 1000);
}

/// Returns a queue in which each of 40 tenants has five messages on disk.
fn backlogs_on_disk() -> StoredQueue {
    let mut stored = fair_queue();
    let of = |tenant| Numbered { padding: 1000, ..Numbered::new(tenant) }.with_text("tenant", tenant);
    stored.publish((0..200).map(|number| of(number % 40)));
    stored.spill_within(0);
    stored
}

#[test]
fn a_job_reads_one_chunk_if_memory_cannot_keep_a_message_of_each_tenant() {
    let mut stored = backlogs_on_disk();
    stored.consume(1, 1, None);
    let mut tenants = Vec::new();
    stored.wait(0);
    while let Some(received) = stored.received.pop_front() {
        stored.spill_within(20 * 1024);
        tenants.push(received.number);
        stored.ack(received);
        stored.wait(0);
    }
    assert_eq!(stored.loads, 200);
    assert_eq!(tenants, tenants[..40].repeat(5));
}

#[test]
fn a_damaged_chunk_does_not_stop_the_other_tenants() {
    let mut stored = backlogs_on_disk();
    stored.consume(1, 1, None);
    stored.lose_requested_chunk();
    assert_eq!(stored.drain().len(), 195);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn each_tenant_keeps_its_order(
        tenants in prop::sample::select(vec![3u64, 120, 160]),
        has_rate in any::<bool>(),
        rounds in prop::collection::vec(
            (prop::collection::vec(0..480u64, 1..150), 0..100usize, incident()),
            1..30,
        ),
    ) {
        let tenant_rate = has_rate.then_some(Rate { count: 5, period_ms: 1000, burst: 2 });
        let limits = DeliveryLimits { tenant_rate, ..DeliveryLimits::NONE };
        let options = options(Features { tenants: Some(by_header("tenant", 0)), limits, ..Features::default() });
        let (mut stored, mut published, mut acked) = (StoredQueue::new(options), Vec::new(), Vec::new());
        stored.consume(1, 1, None);
        for (batch, acks, incident) in rounds {
            stored.publish(batch.into_iter().map(|tenant| {
                let number = published.len() as u64 * 480 + tenant;
                published.push(number);
                Numbered::new(number).with_text("tenant", number % tenants)
            }));
            acked.extend(std::iter::from_fn(|| stored.ack_next()).take(acks));
            stored.undergo(incident);
            if incident == Incident::Crash {
                stored.consume(1, 1, None);
            }
        }
        while acked.len() < published.len() {
            stored.wait(400);
            let more = stored.drain();
            prop_assert!(!more.is_empty(), "messages are stuck");
            acked.extend(more);
        }
        for numbers in [&mut published, &mut acked] {
            numbers.sort_by_key(|number| number % tenants);
        }
        prop_assert_eq!(acked, published);
    }
}
