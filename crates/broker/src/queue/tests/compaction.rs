//! Compaction of chunks. The simulation covers its timing; these tests cover the threshold.

use bytes::Bytes;

use super::test_queue::message;
use super::{Options, test_queue};
use crate::queue::{BASIC_GET_CONSUMER, ChunkData, Settlement, chunk_fits, compact_chunk, measure_chunk};

/// Stores one chunk with bodies of these lengths, and settles its first messages. Returns whether the chunk counts as
/// sparse, and its size in KiB after a compaction.
fn compact(lengths: &[usize], settled: u64) -> (bool, usize) {
    let mut queue = test_queue(Options { durable: true, ..Options::default() });
    let bodies: Vec<_> = lengths.iter().map(|length| vec![7; *length]).collect();
    queue.publish(&bodies.iter().map(|body| message(body, 1000)).collect::<Vec<_>>());
    let mut parts: Vec<Bytes> = queue.queue.checkpoint()[0].parts.iter().map(ChunkData::to_bytes).collect();
    (0..settled).for_each(|_| drop(queue.get()));
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &(0..settled).collect::<Vec<_>>());
    let is_garbage = queue.queue.take_garbage_bytes() > 0;
    let descriptor = queue.queue.checkpoint().remove(0).descriptor;
    let (alive, _, size) = measure_chunk(&descriptor).unwrap();
    assert_eq!(is_garbage, size.is_sparse(alive), "a sparse chunk must lead to a checkpoint");
    let (size, replaced) = compact_chunk(&descriptor, &parts).unwrap();
    assert!(!size.is_sparse(alive), "the chunk must not be read again and again");
    if let [(0, part)] = &replaced[..] {
        parts[0] = part.to_bytes();
    }
    assert!(chunk_fits(&descriptor, &parts));
    (is_garbage, parts[0].len() / 1024)
}

#[test]
fn a_chunk_is_rewritten_when_more_than_half_of_its_bytes_are_settled() {
    assert_eq!(compact(&[1024; 10], 5), (false, 10));
    assert_eq!(compact(&[1024; 10], 6), (true, 4));
    let mut lengths = [1024; 10];
    lengths[0] = 100 * 1024;
    assert_eq!(compact(&lengths, 1), (true, 9), "one large message has left");
    lengths.reverse();
    assert_eq!(compact(&lengths, 1), (true, 109), "only reading the chunk shows that it was a small one");
}
