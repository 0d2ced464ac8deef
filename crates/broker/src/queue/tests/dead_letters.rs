//! Order of dead letters if some must be loaded from the cold store.

use super::test_queue::{TestQueue, message};

use super::{bodies, dead_lettering_queue};
use crate::queue::{QueueCommand, Settlement};

const SEGMENT_BYTES: usize = 17 * 1024;

fn numbers(queue: &TestQueue) -> Vec<u64> {
    queue.dead_letters.iter().map(|(seq, _)| *seq).collect()
}

/// Delivers ten messages in separate segments, and spills the first `cold` ones.
fn delivered(cold: usize) -> TestQueue {
    let mut queue = dead_lettering_queue();
    queue.publish_segments(&(0..10).collect::<Vec<_>>());
    queue.consume(7, |_| {});
    assert_eq!(bodies(&queue.take_delivered()).len(), 10);
    queue.spill(cold * SEGMENT_BYTES);
    queue.finish_writes(usize::MAX);
    let hot = queue.queue.core.states.store.segments().map(|segment| segment.is_hot());
    assert_eq!(hot.collect::<Vec<_>>(), (0..10).map(|at| at >= cold).collect::<Vec<_>>());
    queue
}

/// Loads all requested chunks and returns their number.
fn load_all_chunks(queue: &mut TestQueue) -> usize {
    std::iter::from_fn(|| queue.load_chunk().then_some(())).count()
}

#[test]
fn dead_letters_in_memory_wait_for_those_that_must_be_loaded() {
    let mut queue = delivered(6);
    queue.settle(Settlement::Reject, 7, &(0..10).collect::<Vec<_>>());
    assert_eq!((numbers(&queue), queue.loads.len()), (vec![], 4));
    assert_eq!(load_all_chunks(&mut queue), 6, "each chunk must be loaded once");
    assert_eq!(numbers(&queue), (0..10).collect::<Vec<_>>());
    assert_eq!(queue.queue.core.dead_letters.pending_count(), 0);
}

#[test]
fn dead_letters_are_sent_in_order() {
    let mut queue = delivered(2);
    for seq in [8, 1, 9, 5, 0, 6] {
        queue.settle(Settlement::Reject, 7, &[seq]);
    }
    assert_eq!(numbers(&queue), [8]);
    queue.answer_loads();
    assert_eq!(numbers(&queue), [8, 1, 9, 5, 0, 6]);
}

#[test]
fn a_damaged_chunk_delays_only_its_own_dead_letters() {
    let mut queue = delivered(2);
    queue.settle(Settlement::Reject, 7, &[0, 1, 2, 3]);
    assert_eq!(queue.loads.pop_front(), Some(0));
    queue.apply(QueueCommand::ChunkLost(0));
    queue.answer_loads();
    assert_eq!(numbers(&queue), [1, 2, 3]);
    assert_eq!((queue.queue.counts().dead_lettering, queue.queue.next_due_at_ms()), (4, None));
}

#[test]
fn many_pending_dead_letters_are_sent_in_steps() {
    const COUNT: u64 = 5000;
    let mut queue = dead_lettering_queue();
    queue.publish_segments(&[0]);
    let now_ms = queue.now_ms;
    queue.publish(&vec![message(&[1], now_ms); 4999]);
    queue.consume(7, |_| {});
    queue.spill(SEGMENT_BYTES);
    queue.finish_writes(usize::MAX);
    queue.settle(Settlement::Reject, 7, &(0..COUNT).collect::<Vec<_>>());
    assert_eq!((queue.dead_letters.len(), load_all_chunks(&mut queue)), (0, 1));
    assert!((1..4000).contains(&queue.dead_letters.len()), "{}", queue.dead_letters.len());
    while queue.queue.next_due_at_ms() == Some(0) {
        queue.advance(0);
    }
    assert_eq!(numbers(&queue), (0..COUNT).collect::<Vec<_>>());
}

/// Twelve chunks of five messages. Consecutive rejections are always in different chunks.
#[test]
fn alternating_chunks_are_loaded_only_once() {
    let mut queue = dead_lettering_queue();
    for _ in 0..12 {
        queue.publish(&[message(&[7; 4000], 1000); 5]);
    }
    queue.consume(7, |_| {});
    queue.spill_under(crate::queue::MemoryPressure::High, usize::MAX);
    queue.finish_writes(usize::MAX);
    assert_eq!(queue.queue.core.states.store.segments().filter(|segment| !segment.is_hot()).count(), 12);
    let rejected: Vec<_> = (0..60).map(|at| at % 12 * 5 + at / 12).collect();
    queue.settle(Settlement::Reject, 7, &rejected);
    assert_eq!(load_all_chunks(&mut queue), 12);
    assert_eq!(queue.dead_letters.len(), 60);
}
