//! The next messages of a backlog while memory is short.

use super::test_queue::{TestQueue, message};
use super::{Options, bodies, default_queue, test_queue};
use crate::batch::Message;
use crate::queue::{MemoryPressure, Settlement};

const SHARE_BYTES: usize = 22 * 1024;

/// Publishes three chunks, each with 60 messages of 1 KiB. A window has room for 20 of them.
fn backlog(mut queue: TestQueue, due_at_ms: Option<u64>) -> TestQueue {
    let all: Vec<_> = (0..180).map(|number| [number; 1024]).collect();
    for chunk in all.chunks(60) {
        let messages = chunk.iter().map(|body| Message { due_at_ms, ..message(body, queue.now_ms) });
        queue.publish(&messages.collect::<Vec<_>>());
    }
    queue
}

/// Lets one worker finish all jobs, and spills as much as possible before each. Returns the number of loaded chunks.
fn work(queue: &mut TestQueue, ms_per_job: u64) -> usize {
    let mut loads = 0;
    queue.consume(7, |spec| spec.prefetch = 1);
    for seq in 0..180 {
        while queue.load_chunk() {
            loads += 1;
        }
        queue.spill_within(SHARE_BYTES, MemoryPressure::Normal, usize::MAX);
        queue.finish_writes(usize::MAX);
        let bytes: usize =
            queue.queue.core.states.store.segments().map(|segment| segment.bytes().len()).sum();
        assert!(ms_per_job == 0 || bytes <= SHARE_BYTES, "{bytes} bytes are in memory at job {seq}");
        queue.advance(ms_per_job);
        queue.settle(Settlement::Ack, 7, &[seq]);
    }
    assert_eq!(bodies(&queue.take_delivered()), (0..180).collect::<Vec<_>>());
    loads
}

#[test]
fn a_slow_worker_reads_a_chunk_once_for_each_window() {
    let with_ttl = Options::default().with(|it| it.message_ttl_ms = Some(1 << 30));
    for (options, due_at_ms) in
        [(Options::default(), None), (Options::default(), Some(1 << 40)), (with_ttl, None)]
    {
        assert_eq!(work(&mut backlog(test_queue(options), due_at_ms), 50), 8);
    }
}

#[test]
fn requeued_messages_have_a_window_too() {
    let mut queue = backlog(default_queue(), None);
    queue.consume(6, |spec| spec.prefetch = 180);
    queue.cancel(6);
    queue.settle(Settlement::Requeue, 6, &(0..180).collect::<Vec<_>>());
    queue.take_delivered();
    assert_eq!(work(&mut queue, 50), 8);
}

#[test]
fn a_fast_worker_exceeds_the_share_of_its_queue_and_reads_each_chunk_once() {
    assert_eq!(
        work(&mut backlog(default_queue(), None), 0),
        4,
        "the second wait shows that the worker is fast"
    );
}

#[test]
fn messages_outside_a_window_expire_after_the_window_has_shrunk() {
    let mut queue = default_queue();
    let (now_ms, body) = (queue.now_ms, [0; 1024]);
    // The later messages are due first, and only those in the window are in memory.
    let due_at_ms = |number| Some(now_ms + if number < 30 { 7_200_000 } else { 3_600_000 });
    let messages = (0..60).map(|number| Message { due_at_ms: due_at_ms(number), ..message(&body, now_ms) });
    queue.publish(&messages.collect::<Vec<_>>());
    for share_bytes in [SHARE_BYTES, SHARE_BYTES / 2] {
        queue.spill_within(share_bytes, MemoryPressure::Normal, usize::MAX);
        queue.finish_writes(usize::MAX);
    }
    queue.advance(3_600_000);
    queue.answer_loads();
    assert_eq!(queue.queue.counts().ready, 30);
}
