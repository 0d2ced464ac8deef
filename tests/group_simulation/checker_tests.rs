//! Tests of the checker with invented histories: it accepts valid ones and reports each kind of violation.

use super::checker::check;
use super::history::{History, MessageId, Observation};
use crate::broker::ids::QueueId;

const QUEUE: QueueId = QueueId(1);
const DEAD_LETTERS: QueueId = QueueId(2);

fn message(number: u32) -> MessageId {
    MessageId { publisher: 1, number, attempt: 0 }
}

fn sent(number: u32) -> Observation {
    Observation::Sent { message: message(number), queue: QUEUE, connection: 1 }
}

fn delivered(number: u32, seq: u64, redelivered: bool) -> Observation {
    Observation::Delivered {
        message: message(number),
        position: (QUEUE, seq),
        consumer: 5,
        emitted_us: 1_000,
        redelivered,
    }
}

fn problems(observations: impl IntoIterator<Item = Observation>) -> String {
    let observations =
        observations.into_iter().enumerate().map(|(at, observation)| (at as u64, observation)).collect();
    let dead_letter_targets = [(QUEUE, DEAD_LETTERS)].into();
    check(&History { observations, dead_letter_targets, ..History::default() }).join("; ")
}

#[track_caller]
fn assert_reported(observations: impl IntoIterator<Item = Observation>, expected: &str) {
    let problems = problems(observations);
    assert!(problems.contains(expected), "'{problems}' does not contain '{expected}'");
}

#[test]
fn a_valid_history_has_no_problems() {
    let again =
        Observation::Sent { message: MessageId { attempt: 1, ..message(3) }, queue: QUEUE, connection: 2 };
    let observations = [
        sent(1),
        sent(2),
        sent(3),
        Observation::Confirmed(message(1)),
        delivered(1, 10, false),
        delivered(2, 11, false),
        Observation::AckSent((QUEUE, 10)),
        Observation::AckCommitted((QUEUE, 10)),
        delivered(2, 11, true),
        Observation::Rejected(message(3)),
        again,
        Observation::AckSent((QUEUE, 11)),
        Observation::Confirmed(message(2)),
        Observation::BecameLeader { group: 1, term: 4, node: 1 },
        Observation::Emitted { group: 1, term: 4, node: 1 },
        Observation::BecameLeader { group: 1, term: 5, node: 2 },
        Observation::Emitted { group: 1, term: 5, node: 2 },
        Observation::FinalCounts { queue: QUEUE, ready: 0, unacked: 0 },
    ];
    assert_eq!(problems(observations), "");
}

#[test]
fn confirmed_messages_without_acknowledgement_are_lost() {
    assert_reported([sent(1), Observation::Confirmed(message(1))], "is lost");
    assert_reported([sent(1), Observation::Confirmed(message(1)), delivered(1, 1, false)], "is lost");
    assert_eq!(problems([sent(1)]), "");
}

#[test]
fn a_purge_may_remove_messages_sent_before_its_end() {
    let (started, finished) = (Observation::PurgeStarted(QUEUE), Observation::PurgeFinished(QUEUE));
    let confirmed = Observation::Confirmed(message(1));
    assert_eq!(problems([sent(1), confirmed.clone(), started.clone(), finished.clone()]), "");
    assert_eq!(problems([started.clone(), sent(1), confirmed.clone(), finished.clone()]), "");
    assert_eq!(problems([started.clone(), sent(1), confirmed.clone()]), "");
    assert_reported([started, finished, sent(1), confirmed], "is lost");
}

#[test]
fn delivery_after_a_committed_acknowledgement_is_reported() {
    let begin = [sent(1), delivered(1, 1, false), Observation::AckSent((QUEUE, 1))];
    assert_eq!(problems(begin.clone().into_iter().chain([delivered(1, 1, true)])), "");
    let done = begin.into_iter().chain([Observation::AckCommitted((QUEUE, 1)), delivered(1, 1, true)]);
    assert_reported(done, "after its acknowledgement was committed");
}

#[test]
fn duplicated_batches_are_reported() {
    assert_reported([sent(1), delivered(1, 1, false), delivered(1, 2, false)], "is stored twice");
    assert_reported([sent(1), sent(2), delivered(1, 1, false), delivered(2, 1, true)], ", then");
    assert_reported([sent(1), delivered(1, 1, false), delivered(1, 1, false)], "delivered twice without");
    assert_reported([delivered(1, 1, false)], "published to None");
}

#[test]
fn wrong_order_is_reported() {
    let crossed = [sent(1), sent(2), delivered(2, 1, true), delivered(1, 2, true)];
    assert_reported(crossed, "but is stored after");
    let to_consumer = [sent(1), sent(2), delivered(2, 2, false), delivered(1, 1, false)];
    assert_reported(to_consumer, "for the first time after");
    let other = Observation::Sent { message: message(2), queue: QUEUE, connection: 2 };
    assert_eq!(problems([sent(1), other, delivered(2, 1, true), delivered(1, 2, true)]), "");
}

#[test]
fn two_leaders_are_reported() {
    let became_leader = |term, node| Observation::BecameLeader { group: 1, term, node };
    assert_reported([became_leader(3, 1), became_leader(3, 2)], "two leaders in term 3");
    let emitted = |term, node| Observation::Emitted { group: 1, term, node };
    assert_reported([emitted(3, 1), emitted(4, 2), emitted(3, 1)], "after node 2 did in term 4");
}

#[test]
fn contradicting_confirms_and_remaining_messages_are_reported() {
    assert_reported(
        [sent(1), Observation::Rejected(message(1)), Observation::Confirmed(message(1))],
        "rejected and confirmed",
    );
    assert_reported(
        [sent(1), Observation::Confirmed(message(1)), Observation::Rejected(message(1))],
        "confirmed and rejected",
    );
    assert_reported([Observation::FinalCounts { queue: QUEUE, ready: 1, unacked: 0 }], "still has 1 ready");
}

#[test]
fn an_acknowledged_dead_letter_is_not_lost() {
    let Observation::Delivered { message: id, consumer, emitted_us, .. } = delivered(1, 1, false) else {
        panic!()
    };
    let dead_letter = |queue, seq| Observation::Delivered {
        message: id,
        position: (queue, seq),
        consumer,
        emitted_us,
        redelivered: seq == 8,
    };
    let begin = [
        sent(1),
        Observation::Confirmed(message(1)),
        dead_letter(DEAD_LETTERS, 7),
        dead_letter(DEAD_LETTERS, 8),
    ];
    assert_reported(begin.clone(), "is lost");
    assert_eq!(problems(begin.into_iter().chain([Observation::AckSent((DEAD_LETTERS, 8))])), "");
    assert_reported([sent(1), dead_letter(DEAD_LETTERS, 6), dead_letter(DEAD_LETTERS, 7)], "expired twice");
    assert_reported(
        [sent(1), dead_letter(DEAD_LETTERS, 8), dead_letter(DEAD_LETTERS, 9)],
        "after another copy",
    );
    assert_reported([sent(1), dead_letter(QueueId(3), 1)], "published to");
}

#[test]
fn automatically_acknowledged_messages_are_not_lost() {
    assert_eq!(
        problems([sent(1), Observation::Confirmed(message(1)), Observation::AutoAcked(message(1))]),
        ""
    );
}

#[test]
fn order_is_checked_per_priority() {
    let urgent = 3 << 56;
    let observations = [sent(1), sent(2), delivered(1, urgent | 1, false), delivered(2, 1, false)];
    assert_eq!(problems(observations), "");
}
