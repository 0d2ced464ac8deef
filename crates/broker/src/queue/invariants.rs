//! The invariants of a queue, which hold after each command. Checking them visits every message, so only tests and the
//! simulation do.

use super::states::MessageStates;

pub(super) fn check(states: &MessageStates) {
    check_segments(states);
    check_states(states);
}

fn check_segments(states: &MessageStates) {
    let messages = &states.store;
    let hot_bytes: usize = messages.segments().map(|segment| segment.hot_bytes()).sum();
    assert_eq!(messages.hot_bytes(), hot_bytes, "the memory account must be the sum of the segments");
    assert_eq!(states.flow().remaining(), messages.alive(), "every exit must be counted");
    let mut end = 0;
    for lane in messages.lanes().iter() {
        assert!(lane.base() >= end, "lanes must be sorted");
        end = lane.base();
        for segment in lane.segments() {
            assert!(segment.first() >= end, "segments must be sorted");
            assert_eq!(
                segment.alive_seqs().count(),
                segment.alive() as usize,
                "a segment must know its count"
            );
            let is_last = lane.segments().back().is_some_and(|last| last.first() == segment.first());
            assert!(segment.alive() > 0 || is_last && segment.is_open(), "empty segments must be dropped");
            end = segment.end();
        }
        assert!(lane.next_seq() >= end, "a message number must not be used twice");
    }
    assert!(
        messages.tables().messages().all(|seq| messages.is_alive(seq)),
        "a table must not outlive a message"
    );
}

/// Each message is ready, unacknowledged or withheld. One that is none of them would never leave the queue.
fn check_states(states: &MessageStates) {
    let messages = &states.store;
    let withheld = states.withheld().len() as u64;
    assert_eq!(
        messages.alive(),
        states.ready() + states.unacked() + withheld,
        "each message must have one state"
    );
    let alive: u64 = messages.segments().map(|segment| u64::from(segment.alive())).sum();
    assert_eq!(messages.alive(), alive, "the queue's count must be the sum of the segments");
    let ready =
        messages.segments().flat_map(|segment| segment.alive_seqs()).filter(|seq| states.is_ready(*seq));
    assert_eq!(states.ready(), ready.count() as u64, "all ready messages must be found");
    let was_delivered = |seq: u64| seq < states.cursor(seq) && messages.is_alive(seq);
    assert!(states.requeued().iter().all(was_delivered), "a requeued message must be behind the cursor");
    let is_withheld = |seq: &u64| messages.is_alive(*seq) && !states.is_ready(*seq);
    assert!(states.withheld().iter().all(is_withheld), "a withheld message must exist, and not be ready");
}
