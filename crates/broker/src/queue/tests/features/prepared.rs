//! Settlements that another place decides.

use super::Numbered;
use super::partitions::{join, partition};
use super::stored_queue::{Incident, StoredQueue};
use super::streams::from;
use super::together::{forwards, settling};
use crate::arguments::StreamStart;
use crate::batch::Batch;
use crate::ids::QueueId;
use crate::queue::transactions::prepared::QUESTION_DELAY_MS;
use crate::queue::{
    CommitPart, CommitSettlement, Effect, Forwards, PartRefusal, QueueCommand, Settlement, TransactionId,
};

const TRANSACTION: TransactionId = TransactionId { coordinator: QueueId(1), token: 5 };

fn prepare(stored: &mut StoredQueue, settlement: CommitSettlement) {
    let part = CommitPart {
        settlements: vec![settlement],
        prepares_for: Some(TRANSACTION),
        ..CommitPart::default()
    };
    let reserved = stored.reserve(part, Forwards::default()).unwrap();
    stored.finish_commit(reserved);
}

#[test]
fn a_prepared_job_waits_for_its_outcome_without_its_worker_and_its_leader() {
    for (is_stream, is_committed) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut stored = partition(is_stream);
        stored.publish((0..2).map(Numbered::new));
        join(&mut stored, 1, 0);
        stored.wait(0);
        let job = stored.received[0];
        let part = CommitPart {
            settlements: vec![settling(job, Settlement::Ack, is_stream)],
            ..CommitPart::default()
        };
        prepare(&mut stored, part.settlements[0].clone());
        for incident in [Incident::Crash, Incident::Checkpoint, Incident::Checkpoint, Incident::Crash] {
            stored.undergo(incident);
        }
        join(&mut stored, 2, 0);
        stored.apply(QueueCommand::Settle(Settlement::Requeue, 1, vec![(job.seq, 1)]));
        assert_eq!(stored.reserve(part, Forwards::default()).unwrap_err(), PartRefusal::Returned);
        stored.other_effects.clear();
        (0..2).for_each(|_| stored.wait(QUESTION_DELAY_MS));
        assert_eq!(stored.other_effects, [TRANSACTION; 2].map(Effect::AskForOutcome));
        assert!(stored.received.is_empty());
        stored.apply(QueueCommand::ResolvePrepared { token: TRANSACTION.token, is_committed });
        assert_eq!(stored.drain(), Vec::from_iter(u64::from(is_committed)..2));
    }
}

fn decide(stored: &mut StoredQueue) -> bool {
    let reserved = stored.reserve(CommitPart::default(), forwards(Batch::default(), true));
    reserved.map(|reserved| stored.finish_commit(reserved)).is_ok()
}

#[test]
fn a_transaction_that_arrives_after_the_question_is_refused() {
    let mut stored = partition(false);
    assert!(stored.abandon(TRANSACTION.token));
    stored.undergo(Incident::Crash);
    assert!(!decide(&mut stored));
}

#[test]
fn a_decision_stands_and_is_repeated_until_the_participant_has_logged_it() {
    let (mut stored, target, token) = (partition(false), QueueId(2), TRANSACTION.token);
    assert!(decide(&mut stored));
    stored.undergo(Incident::Crash);
    for is_logged in [false, true] {
        assert!(!stored.abandon(token));
        stored.apply(QueueCommand::OutcomeSent { target, token, is_logged });
    }
    assert_eq!(stored.other_effects, [(); 3].map(|()| Effect::SendOutcome { target, token }));
    assert!(!stored.queue.is_forwarding(token));
}

#[test]
fn an_operator_cannot_take_a_prepared_job() {
    let mut stored = partition(false);
    stored.publish([Numbered::new(0)]);
    join(&mut stored, 1, 0);
    let job = stored.received[0];
    (0..5).for_each(|_| stored.apply(QueueCommand::Settle(Settlement::Requeue, 1, vec![(job.seq, 1)])));
    prepare(&mut stored, settling(job, Settlement::Ack, false));
    assert!(stored.queue.claim(&[job.seq]).is_empty());
}

#[test]
fn an_unnamed_consumer_returns_to_a_stream_with_its_whole_prefetch() {
    let mut stored = partition(true);
    stored.publish((0..2).map(Numbered::new));
    stored.consume(1, 1, Some(from(StreamStart::Offset(0))));
    stored.wait(0);
    let settlement = settling(stored.received[0], Settlement::Ack, false);
    prepare(&mut stored, settlement);
    stored.undergo(Incident::Crash);
    stored.consume(1, 1, Some(from(StreamStart::Offset(1))));
    stored.apply(QueueCommand::ResolvePrepared { token: TRANSACTION.token, is_committed: true });
    assert_eq!(stored.drain(), [1]);
}
