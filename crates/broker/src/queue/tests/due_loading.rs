//! Messages in the cold store that are due.

use proptest::prelude::*;

use super::delays::waiting_queue;
use super::test_queue::{ExpectedState, TestQueue, message};
use super::{MemoryPressure, default_queue};
use crate::batch::Message;
use crate::queue::{BASIC_GET_CONSUMER, Settlement};

const ALL: usize = usize::MAX;
const HOUR_MS: u64 = 60 * 60 * 1000;

/// Publishes one message per delay, in batches of 50. Their bodies have 20 bytes.
fn publish_delayed(queue: &mut TestQueue, delays_ms: &[u64]) {
    let now_ms = queue.now_ms;
    let delayed = |delay_ms: &u64| {
        let due_at_ms = Some(now_ms + delay_ms);
        Message { due_at_ms, ..message(&[7; 20], now_ms) }
    };
    for batch in delays_ms.chunks(50) {
        queue.publish(&batch.iter().map(delayed).collect::<Vec<_>>());
    }
}

fn spill_all(queue: &mut TestQueue) {
    queue.spill_under(MemoryPressure::High, ALL);
    queue.finish_writes(ALL);
}

/// Lets time pass in steps of a second, and returns the greatest lateness of a dead letter.
fn run(queue: &mut TestQueue, seconds: u64) -> u64 {
    let mut lateness_ms = 0;
    for _ in 0..seconds {
        queue.advance(1000);
        queue.answer_loads();
        while !queue.dead_letters.is_empty() {
            let due_at_ms = queue.dead_letters.iter().map(|(seq, _)| queue.model[seq].due_at_ms.unwrap());
            lateness_ms = lateness_ms.max(queue.now_ms - due_at_ms.min().unwrap());
            queue.complete_dead_letters(ALL);
            queue.answer_loads();
        }
    }
    lateness_ms
}

#[test]
fn delayed_messages_are_loaded_in_time_and_without_their_chunks() {
    let mut queue = waiting_queue();
    let delays_ms: Vec<_> = (0..600).map(|at| 20_000 + at * 7919 % 600 * 100).collect();
    publish_delayed(&mut queue, &delays_ms);
    spill_all(&mut queue);
    assert!(queue.queue.hot_bytes() < 2000, "{} bytes are in memory", queue.queue.hot_bytes());
    let mut most = 0;
    for _ in 0..80 {
        assert!(run(&mut queue, 1) <= 1000, "a message is late");
        assert!(queue.loads.is_empty());
        most = most.max(queue.queue.hot_bytes());
    }
    assert!(most < 12_000, "{most} bytes were in memory");
    assert_eq!(queue.queue.counts().ready, 0);
    assert!(queue.cold.is_empty());
}

#[test]
fn many_small_delayed_messages_are_spilled_in_steps() {
    let mut queue = waiting_queue();
    let delayed = Message { due_at_ms: Some(HOUR_MS), ..message(b"", queue.now_ms) };
    (0..8).for_each(|_| queue.publish(&vec![delayed; 5000]));
    queue.queue.set_memory_share(0);
    assert_eq!(queue.queue.spill(ALL, MemoryPressure::Normal, queue.now_ms).len(), 1);
    assert!(queue.queue.spill(ALL, MemoryPressure::Normal, queue.now_ms).is_empty());
    assert_eq!(queue.queue.spill(ALL, MemoryPressure::High, queue.now_ms).len(), 7);
}

#[test]
fn many_messages_with_the_same_due_time_leave_in_order() {
    let mut queue = waiting_queue();
    publish_delayed(&mut queue, &[30_000; 500]);
    spill_all(&mut queue);
    let mut numbers = Vec::new();
    queue.advance(30_000);
    while queue.queue.counts().ready > 0 {
        queue.answer_loads();
        numbers.extend(queue.dead_letters.iter().map(|(seq, _)| *seq));
        queue.complete_dead_letters(ALL);
    }
    numbers.extend(queue.dead_letters.iter().map(|(seq, _)| *seq));
    assert!(numbers.len() == 500 && numbers.is_sorted());
}

#[test]
fn messages_spilled_while_others_are_loading_are_not_late() {
    let mut queue = waiting_queue();
    publish_delayed(&mut queue, &[20_000; 60]);
    spill_all(&mut queue);
    queue.advance(16_000);
    assert_eq!(queue.due_loads.len(), 1);
    publish_delayed(&mut queue, &(0..60).map(|at| 1000 + at * 500).collect::<Vec<_>>());
    spill_all(&mut queue);
    assert!(run(&mut queue, 40) <= 1000);
    assert_eq!(queue.queue.counts().ready, 0);
}

#[test]
fn loaded_messages_are_added_in_steps_between_which_the_queue_may_change() {
    let mut queue = waiting_queue();
    publish_delayed(&mut queue, &(0..200).map(|at| 20_000 + at * 7919 % 200).collect::<Vec<_>>());
    spill_all(&mut queue);
    queue.advance(16_000);
    assert!(queue.load_due_messages());
    assert!(queue.queue.core.states.due_times.len() <= 8 && queue.queue.next_due_at_ms() == Some(0));
    while queue.queue.core.due_loading.is_adding() {
        spill_all(&mut queue);
        queue.advance(0);
    }
    assert!(run(&mut queue, 6) <= 1000);
    assert_eq!(queue.queue.counts().ready, 0);
}

#[test]
fn two_chunks_do_not_take_turns_in_being_loaded_and_released() {
    let mut queue = waiting_queue();
    publish_delayed(&mut queue, &[20_000; 60]);
    spill_all(&mut queue);
    queue.advance(16_000);
    assert_eq!(queue.due_loads.len(), 1);
    // While the first chunk is loading, a message that fills the memory by itself becomes the next one due.
    let due_at_ms = Some(queue.now_ms + 1000);
    queue.publish(&[Message { due_at_ms, ..message(&[7; 5000], queue.now_ms) }]);
    publish_delayed(&mut queue, &[3000; 4]);
    spill_all(&mut queue);
    spill_all(&mut queue);
    for _ in 0..10 {
        queue.load_due_messages();
        queue.advance(0);
        spill_all(&mut queue);
    }
    assert!(queue.due_loads.is_empty(), "the queue is still loading");
    assert!(run(&mut queue, 5) <= 1000);
    assert_eq!(queue.queue.counts().ready, 0);
}

#[test]
fn messages_that_are_due_soon_stay_in_memory() {
    let mut queue = waiting_queue();
    publish_delayed(&mut queue, &[500, 100_000].repeat(20));
    queue.spill_under(MemoryPressure::High, ALL);
    queue.finish_writes(ALL);
    assert!(queue.queue.core.states.store.segments().all(|segment| !segment.is_hot()));
    queue.advance(500);
    assert_eq!((queue.dead_letters.len(), queue.loads.len(), queue.due_loads.len()), (20, 0, 0));
}

#[test]
fn an_unacknowledged_message_in_the_cold_store_expires_after_a_requeue() {
    let mut queue = default_queue();
    publish_delayed(&mut queue, &[20_000; 60]);
    queue.get();
    spill_all(&mut queue);
    queue.advance(30_000);
    queue.answer_loads();
    assert_eq!(queue.seqs(ExpectedState::Unacked(BASIC_GET_CONSUMER)), [0]);
    assert_eq!(queue.queue.counts().ready, 0);
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[0]);
    queue.answer_loads();
    assert_eq!(queue.queue.core.states.store.alive(), 0);
}

#[test]
fn a_purge_removes_loaded_and_unloaded_messages() {
    let mut queue = waiting_queue();
    publish_delayed(&mut queue, &(0..300).map(|at| 6000 + at * 1000).collect::<Vec<_>>());
    spill_all(&mut queue);
    run(&mut queue, 4);
    queue.purge();
    assert!(queue.cold.is_empty());
    assert_eq!((run(&mut queue, 1), queue.queue.next_due_at_ms()), (0, None));
    assert_eq!(queue.queue.hot_bytes(), 0);
}

#[test]
fn a_missing_part_does_not_stop_other_messages() {
    let mut queue = waiting_queue();
    publish_delayed(&mut queue, &(0..200).map(|at| 20_000 + at * 10).collect::<Vec<_>>());
    spill_all(&mut queue);
    let chunk = queue.cold.values_mut().next().unwrap();
    assert!(chunk.parts.len() > 5);
    chunk.parts.truncate(5);
    queue.advance(HOUR_MS);
    let request = queue.due_loads.pop_front().unwrap();
    let messages = request.load(|number| {
        let part = usize::try_from(number).unwrap();
        Ok::<_, ()>(queue.cold[&0].parts.get(part).map(super::ChunkData::to_bytes))
    });
    let messages = messages.unwrap();
    assert!(messages.lost_chunks.iter().all(|first| *first == 0));
    assert!(messages.count() > 5);
}

/// Delays that are spread, equal, or without an end.
fn delays() -> impl Strategy<Value = Vec<u64>> {
    let delay = prop_oneof![6 => 0..200_000u64, 2 => Just(50_000), 1 => Just(1 << 50)];
    prop::collection::vec(delay, 1..400)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn spilled_messages_leave_in_time(
        rounds in prop::collection::vec((delays(), any::<bool>(), 1..40u64, any::<bool>()), 1..6),
    ) {
        let mut queue = waiting_queue();
        for (delays_ms, is_spilled, seconds, is_under_pressure) in rounds {
            publish_delayed(&mut queue, &delays_ms);
            if is_spilled {
                let pressure = if is_under_pressure { MemoryPressure::High } else { MemoryPressure::Normal };
                queue.spill_under(pressure, ALL);
                queue.finish_writes(ALL);
            }
            prop_assert!(run(&mut queue, seconds) <= 1000);
            queue.check_nothing_overdue();
        }
        prop_assert!(run(&mut queue, 200) <= 1000);
        let endless = queue.model.values().filter(|expected| expected.due_at_ms > Some(1 << 49)).count();
        prop_assert_eq!(queue.queue.counts().ready, endless as u64);
    }
}
