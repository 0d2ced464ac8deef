//! Storage outside a queue that limits it, and the size that its vhost is charged for.

use super::test_queue::message;
use super::{Options, default_queue};
use crate::arguments::Overflow;
use crate::batch::{Batch, Message};
use crate::queue::store::Segment;
use crate::queue::{Effect, Queue, QueueCommand, QuotaStatus, Usage};
use crate::source::Source;

/// Publishes ten messages with bodies of 100 bytes in one batch. Returns how many the queue accepts.
fn accepted(options: Options, room_bytes: u64, dead_letters: Option<Usage>) -> u32 {
    let (mut queue, mut effects) = (Queue::new(options, 1000), Vec::new());
    queue.replace_quota(Some(QuotaStatus { room_bytes, dead_letters }));
    queue.apply(
        QueueCommand::Enqueue(Batch::of([message(&[0; 100], 1000); 10]), Source::Publisher),
        1000,
        &mut effects,
    );
    let rejected =
        |effect: &Effect| if let Effect::PublishRejected { count, .. } = effect { *count } else { 0 };
    10 - effects.iter().map(rejected).sum::<u32>()
}

#[test]
fn messages_are_accepted_until_the_room_is_used_up() {
    let length = message(&[0; 100], 1000).length() as u64;
    for (room_bytes, count) in [(0, 0), (1, 1), (3 * length, 3), (3 * length + 1, 4), (u64::MAX, 10)] {
        assert_eq!(accepted(Options::default(), room_bytes, None), count, "{room_bytes}");
    }
}

#[test]
fn waiting_dead_letters_and_those_in_flight_count_towards_the_limits() {
    let options =
        Options { dead_letters: true, ..Options::default() }.with(|it| it.overflow = Overflow::RejectPublish);
    let by_count = options.clone().with(|it| it.max_length = Some(5));
    let by_bytes = options.with(|it| it.max_length_bytes = Some(500));
    for options in [by_count, by_bytes] {
        assert_eq!(accepted(options.clone(), u64::MAX, Some(Usage { messages: 3, bytes: 300 })), 2);
        let expiring = options.with(|it| it.message_ttl_ms = Some(0));
        assert_eq!(accepted(expiring.clone(), u64::MAX, None), 10);
        assert_eq!(accepted(expiring, u64::MAX, Some(Usage::default())), 5);
    }
}

#[test]
fn headers_count_as_stored_bytes_also_in_the_cold_store() {
    let (mut queue, header) = (Queue::new(Options::default(), 1000), [0; 5000]);
    let large = Message { header: &header, ..message(b"", 1000) };
    queue.apply(QueueCommand::Enqueue(Batch::of([large; 4]), Source::Publisher), 1000, &mut Vec::new());
    queue.apply(QueueCommand::Get { no_ack: true }, 1000, &mut Vec::new());
    assert_eq!(queue.stored_bytes(), 3 * large.length() as u64);

    let mut queue = default_queue();
    queue.publish_segments(&[1, 2, 3, 4, 5, 6]);
    let in_memory = queue.queue.stored_bytes();
    queue.spill(usize::MAX);
    queue.finish_writes(usize::MAX);
    assert!(!queue.queue.core.states.store.segments().all(Segment::is_hot));
    assert_eq!(queue.queue.stored_bytes(), in_memory);
    queue.purge();
    assert_eq!(queue.queue.stored_bytes(), 0);
}
