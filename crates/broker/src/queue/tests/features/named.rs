//! Delayed messages with an ID, half messages, and the release of retries.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::stored_queue::{Incident, StoredQueue, incident};
use super::{Numbered, options};
use crate::arguments::{Features, RetrySettings, RetryType, TransactionSettings};
use crate::batch::Role;
use crate::ids::QueueId;
use crate::named::{Action, Failure, Intent, Refusal, Request, Resolution};
use crate::queue::kinds::waiting;
use crate::queue::{
    CommitKey, DeathReason, Effect, Operation, OperationResult, Options, QueueCommand, Settlement,
};
use crate::role::QueueRole;
use crate::source::Source;

fn exchange(transactions: Option<TransactionSettings>) -> StoredQueue {
    let role = if transactions.is_some() { QueueRole::HalfMessages } else { QueueRole::Delayed };
    let options =
        Options { role, name: "e".into(), ..options(Features { transactions, ..Features::default() }) };
    StoredQueue::new(Options { dead_letters: true, ..options })
}

fn transactional_exchange() -> StoredQueue {
    let check_queue = Some("checks".to_owned());
    exchange(Some(TransactionSettings {
        check_queue,
        timeout_ms: 100,
        check_interval_ms: 100,
        checks_max: 3,
    }))
}

fn message(role: Role, id: u64, number: u64, delay_ms: u64) -> Numbered {
    let name = if role.is_transactional() { "x-transaction-id" } else { "x-delay-id" };
    Numbered { role, delay_ms: Some(delay_ms), ..Numbered::padded(number) }.with_text(name, id)
}

const COMMIT: Action = Action::Resolve(Resolution::Commit);
const ROLLBACK: Action = Action::Resolve(Resolution::Rollback);

/// Sends a mandatory request.
fn request(stored: &mut StoredQueue, action: Action, id: u64) -> Result<(), Failure> {
    let request = Request { action, id: id.to_string().into(), is_mandatory: true };
    stored.change_waiting(&request).map_err(|refusal| match refusal {
        Refusal::Failed(failure) => failure,
        Refusal::Undecided => panic!("{request:?} must be decided"),
    })
}

fn steps(intents: [Intent; 3]) -> impl Strategy<Value = Vec<(Intent, u64, u64, Incident)>> {
    prop::collection::vec((prop::sample::select(intents.to_vec()), 0..12u64, 1..8000u64, incident()), 1..150)
}

proptest! {
    #[test]
    fn delayed_messages_agree_with_a_map(
        steps in steps([Intent::Store(Role::Named), Intent::Store(Role::Replacement), Intent::Request(Action::Cancel)]),
    ) {
        let mut stored = exchange(None);
        // ID and due time of each message.
        let mut waiting = BTreeMap::new();
        let last = (Intent::Request(Action::Cancel), 99, 0, Incident::Wait(10_000));
        for (number, (intent, id, delay_ms, incident)) in (0..).zip(steps.into_iter().chain([last])) {
            let removes = intent != Intent::Store(Role::Named);
            let removed = waiting.extract_if(.., |_, (other, _)| removes && *other == id).count();
            if let Intent::Store(role) = intent {
                waiting.insert(number, (id, stored.now_ms + delay_ms));
                prop_assert!(stored.publish([message(role, id, number, delay_ms)]).is_empty());
            } else {
                prop_assert_eq!(request(&mut stored, Action::Cancel, id).is_ok(), removed > 0);
            }
            stored.undergo(incident);
            // Messages that are due just after a crash may have left before it, and cannot be cancelled.
            stored.wait(if incident == Incident::Crash { 1001 } else { 0 });
            let due = waiting.extract_if(.., |_, (_, at_ms)| *at_ms <= stored.now_ms);
            let due: Vec<_> = due.map(|(number, _)| number).collect();
            stored.sent.sort_unstable();
            prop_assert_eq!(std::mem::take(&mut stored.sent), due);
            prop_assert_eq!(stored.stats().waiting.unwrap().pending, waiting.len() as u64);
        }
    }

    #[test]
    fn exactly_the_committed_messages_leave(
        steps in steps([Intent::Store(Role::Half), Intent::Request(COMMIT), Intent::Request(ROLLBACK)]),
    ) {
        let (mut stored, mut transactions) = (transactional_exchange(), BTreeMap::<_, (_, Option<_>)>::new());
        for (number, (intent, id, _, incident)) in (0..).zip(steps) {
            if let Intent::Request(action @ Action::Resolve(wanted)) = intent {
                let outcome = transactions.get_mut(&id).map(|(_, outcome)| *outcome.get_or_insert(wanted));
                let failure = outcome.map_or(Failure::NoHalfMessage, Failure::AlreadyResolved);
                let expected = if outcome == Some(wanted) { Ok(()) } else { Err(failure) };
                prop_assert_eq!(request(&mut stored, action, id), expected);
            } else {
                transactions.entry(id).or_insert((number, None));
                prop_assert!(stored.publish([message(Role::Half, id, number, 100)]).is_empty());
            }
            stored.undergo(incident);
        }
        (0..5).for_each(|_| stored.wait(100));
        let with = |wanted| transactions.values().filter(move |(_, outcome)| *outcome == wanted);
        let committed: BTreeSet<_> = with(Some(Resolution::Commit)).map(|(number, _)| number).collect();
        prop_assert_eq!(stored.sent.iter().collect::<BTreeSet<_>>(), committed);
        prop_assert_eq!(stored.stats().waiting.unwrap().in_doubt, with(None).count() as u64);
        prop_assert_eq!(stored.queue.core.states.store.alive(), with(None).count() as u64);
    }
}

#[test]
fn the_first_of_two_half_messages_with_one_id_in_a_batch_counts() {
    let mut stored = transactional_exchange();
    assert!(
        stored
            .publish((0..).zip([1, 2, 1]).map(|(number, id)| message(Role::Half, id, number, 100)))
            .is_empty()
    );
    assert_eq!([2, 1, 1].map(|id| request(&mut stored, COMMIT, id)), [Ok(()); 3]);
    assert_eq!(stored.sent, [1, 0]);
}

/// Returns an exchange that has been idle since it rolled back the ID 7, a day and a second ago.
fn exchange_with_an_old_outcome() -> StoredQueue {
    let mut stored = transactional_exchange();
    stored.publish([message(Role::Half, 7, 1, 100)]);
    assert_eq!(request(&mut stored, ROLLBACK, 7), Ok(()));
    stored.now_ms += 24 * 3_600_000 + 1000;
    stored
}

#[test]
fn an_old_outcome_stays_forgotten_after_a_crash_even_if_the_clock_is_behind() {
    for behind_ms in [0, 5000] {
        let mut stored = exchange_with_an_old_outcome();
        stored.publish([message(Role::Half, 7, 2, 100)]);
        stored.now_ms -= behind_ms;
        stored.undergo(Incident::Crash);
        stored.wait(100);
        assert_eq!(request(&mut stored, COMMIT, 7), Ok(()), "{behind_ms} ms behind");
        stored.wait(0);
        assert_eq!(stored.sent, [2]);
    }
}

#[test]
fn an_amqp_transaction_may_use_the_id_of_an_old_outcome() {
    let mut stored = exchange_with_an_old_outcome();
    assert!(stored.commit([message(Role::Half, 7, 2, 100)]));
    assert_eq!(request(&mut stored, COMMIT, 7), Ok(()));
    assert_eq!(stored.sent, [2]);
}

#[test]
fn a_target_stores_each_committed_message_once() {
    let mut stored = StoredQueue::new(options(Features::default()));
    for commits in [&[(2, 1), (1, 1)][..], &[(2, 1), (4, 3), (4, 3), (3, 3), (1, 1), (5, 5), (4, 3)]] {
        for (number, completed_below) in commits.iter().copied() {
            let key = CommitKey { source: QueueId(1), number, completed_below };
            stored.apply(QueueCommand::Enqueue(
                stored.batch([Numbered::new(number)]),
                Source::HalfMessage(key),
            ));
        }
        stored.undergo(Incident::Crash);
    }
    stored.consume(1, 0, None);
    assert_eq!(stored.drain(), [2, 1, 4, 3, 5]);
}

#[test]
fn a_crash_during_a_replacement_leaves_one_message() {
    for (lost, number) in [(1, 1), (0, 2)] {
        let mut stored = exchange(None);
        stored.publish([message(Role::Named, 7, 1, 5000)]);
        stored.publish([message(Role::Replacement, 7, 2, 5000)]);
        stored.undergo(Incident::PowerFailure(lost));
        stored.wait(5000);
        assert_eq!(stored.sent, [number]);
    }
}

#[test]
fn a_claimed_message_can_be_neither_rescheduled_nor_cancelled() {
    let mut stored = exchange(None);
    stored.publish([message(Role::Named, 7, 1, 5000)]);
    let reschedule = Operation::Reschedule("7".to_owned(), 1);
    let OperationResult::NeedsRecords(seqs) = stored.inspect(reschedule.clone()) else { panic!("no lookup") };
    assert_eq!(stored.queue.claim(&seqs).len(), 1);
    for operation in [reschedule, Operation::Cancel("7".to_owned())] {
        assert!(matches!(stored.inspect(operation), OperationResult::Conflict(_)));
    }
}

#[test]
fn a_new_leader_answers_cancellations_without_reading_the_disk() {
    let options = Options { role: QueueRole::Delayed, name: "e".into(), ..options(Features::default()) };
    let mut stored = StoredQueue::new(Options { dead_letters: true, replicated: true, ..options });
    stored.publish([100, 300, 60_000].map(|delay_ms| message(Role::Named, delay_ms, delay_ms, delay_ms)));
    [Incident::Checkpoint, Incident::Checkpoint].into_iter().for_each(|incident| stored.undergo(incident));
    stored.now_ms += 100;
    stored.apply(QueueCommand::Tick);
    assert_eq!(std::mem::take(&mut stored.sent), [100]);

    // The leader fails before the target has answered.
    stored.change_leader();
    let results = [100, 300, 60_000].map(|id| request(&mut stored, Action::Cancel, id));
    assert_eq!(results, [Err(Failure::NoDelayedMessage), Ok(()), Ok(())]);
    stored.apply(QueueCommand::DeliveriesRecovered);
    stored.wait(60_000);
    assert_eq!(stored.sent, [100]);
}

#[test]
fn a_message_that_a_job_may_have_moved_cannot_be_cancelled() {
    let mut stored = exchange(None);
    stored.publish((0..4).map(|id| message(Role::Named, id, id, 60_000)));
    let seqs = stored.queue.claim(&[0, 1, 2]);
    assert_eq!(stored.inspect(Operation::PrepareMove(seqs)), OperationResult::Done(3));
    // The target refuses the first, and does not answer for the second. The node crashes while the third is in flight.
    stored.queue.mark_as_sent(&[1]);
    stored.apply(QueueCommand::ReleaseClaims(vec![0, 1]));
    stored.undergo(Incident::Crash);
    // A second job that fails does not end the doubt.
    let seqs = stored.queue.claim(&[1, 2]);
    stored.inspect(Operation::PrepareMove(seqs.clone()));
    stored.apply(QueueCommand::ReleaseClaims(seqs));

    let results = [0, 1, 2, 3].map(|id| request(&mut stored, Action::Cancel, id));
    assert_eq!(results, [Ok(()), Err(Failure::NoDelayedMessage), Err(Failure::NoDelayedMessage), Ok(())]);
    assert!(stored.sent.is_empty(), "the delays have not ended");
    stored.wait(60_000);
    assert_eq!(stored.sent, [1, 2]);
}

#[test]
fn a_due_message_that_a_handover_holds_back_is_no_repetition() {
    let mut stored = exchange(None);
    stored.publish((0..3).map(|id| message(Role::Named, id, id, 100)));
    stored.now_ms += 100;
    stored.apply(QueueCommand::Tick);
    stored.queue.postpone_dead_letters(&[(1, DeathReason::Due), (2, DeathReason::Due)]);
    stored.hand_over(0);
    assert_eq!([0, 1, 2].map(|seq| stored.queue.core.states.may_have_left(seq)), [true, false, false]);
}

#[test]
fn checks_are_counted_across_crashes() {
    let mut stored = transactional_exchange();
    stored.publish([message(Role::Half, 7, 1, 100)]);
    for incident in [Incident::Wait(100), Incident::Checkpoint, Incident::Crash].repeat(6) {
        stored.undergo(incident);
    }
    let count = |effect: &Effect| if let Effect::Check(_, count) = effect { Some(*count) } else { None };
    assert_eq!(stored.other_effects.iter().filter_map(count).collect::<Vec<_>>(), [1, 2, 3]);
}

/// Checks that the index finds exactly the remaining messages, after most of each segment have left.
fn check_index_of_ids(mut stored: StoredQueue, role: Role, removal: Action) {
    const COUNT: u64 = 10_000;
    let small = |role, id| Numbered { padding: 0, ..message(role, id, id, 3_600_000) };
    for first in (0..COUNT).step_by(500) {
        let unnamed = Numbered { delay_ms: Some(3_600_000), ..Numbered::default() };
        let between = (role == Role::Named).then_some(unnamed);
        stored.publish(
            (first..first + 500).flat_map(|id| between.clone().into_iter().chain([small(role, id)])),
        );
    }
    stored.undergo(Incident::Spill);
    // Each segment keeps some of its messages.
    for round in 1..=16 {
        (round..COUNT).step_by(20).for_each(|id| assert_eq!(request(&mut stored, removal, id), Ok(())));
    }
    [Incident::Checkpoint, Incident::Checkpoint, Incident::Crash]
        .into_iter()
        .for_each(|incident| stored.undergo(incident));
    for id in (0..COUNT).step_by(37) {
        assert_eq!(
            waiting::find(&stored.queue.core, &id.to_string()) == OperationResult::NeedsRecords(Vec::new()),
            (1..=16).contains(&(id % 20)),
            "{id}"
        );
    }
}

#[test]
fn ids_are_found_while_delayed_messages_arrive_and_leave() {
    check_index_of_ids(exchange(None), Role::Named, Action::Cancel);
}

#[test]
fn ids_are_found_while_half_messages_arrive_and_leave() {
    check_index_of_ids(transactional_exchange(), Role::Half, ROLLBACK);
}

#[test]
fn a_released_retry_stays_released_after_a_crash() {
    for checkpoints in 0..3 {
        let settings =
            RetrySettings { kind: Some(RetryType::All), min_ms: Some(60_000), ..RetrySettings::default() };
        let mut stored =
            StoredQueue::new(Options { durable: true, ..Options::default() }.with(|it| it.retry = settings));
        stored.publish([Numbered::new(1), Numbered::new(2)]);
        stored.consume(7, 2, None);
        let seq = stored.received[0].seq;
        stored.apply(QueueCommand::Settle(Settlement::Fail, 7, vec![(seq, 2)]));
        stored.undergo(Incident::Checkpoint);
        assert_eq!(stored.inspect(Operation::ReleaseRetries(vec![seq])), OperationResult::Done(1));
        (0..checkpoints).for_each(|_| stored.undergo(Incident::Checkpoint));
        stored.undergo(Incident::Crash);
        let counts = stored.queue.counts();
        assert_eq!((counts.ready, counts.delayed), (1, 1), "{checkpoints} checkpoints");
    }
}

#[test]
fn an_operator_cannot_bring_back_a_half_message_that_is_pending_or_resolved() {
    for command in [
        |batch| QueueCommand::Enqueue(batch, Source::Move),
        |batch| QueueCommand::Enqueue(batch, Source::Restore { first_offset: None }),
    ] {
        let mut stored = transactional_exchange();
        stored.publish((0..3).map(|id| message(Role::Half, id, id, 100)));
        assert_eq!([request(&mut stored, ROLLBACK, 0), request(&mut stored, COMMIT, 1)], [Ok(()); 2]);
        stored.wait(0);
        let roles = [Role::Half, Role::InDoubt, Role::Half, Role::Half, Role::Half, Role::Half];
        let halves =
            roles.into_iter().zip([0, 1, 3, 3, 2, 4]).map(|(role, id)| message(role, id, 10 + id, 100));
        stored.apply(command(stored.batch(halves)));
        assert_eq!(stored.queue.core.states.store.alive(), 3);
        (2..5).for_each(|id| assert_eq!(request(&mut stored, COMMIT, id), Ok(())));
        stored.wait(0);
        assert_eq!(stored.sent, [1, 2, 13, 14]);
    }
}
