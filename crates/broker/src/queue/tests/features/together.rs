//! All options together, with policies that change while messages wait, and with transactions. [`StoredQueue`] compares
//! the queue with its follower after each command, and with its former state after a crash behind any record.

use amq_protocol::types::AMQPValue;
use proptest::prelude::*;

use super::stored_queue::{Incident, Received, StoredQueue, incident};
use super::{Numbered, by_header, options};
use crate::arguments::{
    Features, Overflow, ProducerSettings, RetrySettings, RetryType, SequenceMode, StreamConsumer,
    StreamSettings, StreamStart,
};
use crate::batch::Batch;
use crate::deduplication::{DEFAULT_HEADER, Deduplication};
use crate::ids::QueueId;
use crate::queue::{
    CommitKey, CommitPart, CommitSettlement, Effect, ForwardedPart, Forwards, Options, PartRefusal,
    Priorities, QueueCommand, Reserved, Settlement,
};
use crate::source::Source;
use crate::undeliverable::ObjectName;

#[derive(Clone, Debug)]
enum Step {
    Publish(Vec<u8>),
    /// A transaction with these messages, which may also settle the oldest delivery, and have a target elsewhere.
    Reserve(Vec<u8>, Option<Settlement>, bool),
    Commit,
    Abort,
    /// Messages of another queue's commit with this number.
    Forwarded(Vec<u8>, u64),
    Settle(Settlement),
    Purge,
    Policy([bool; 10]),
    Incident(Incident),
}

fn step() -> impl Strategy<Value = Step> {
    let messages = || prop::collection::vec(any::<u8>(), 1..5);
    let settlement = || prop::sample::select(vec![Settlement::Ack, Settlement::Reject, Settlement::Requeue]);
    prop_oneof![
        6 => messages().prop_map(Step::Publish),
        4 => (messages(), prop::option::of(settlement()), any::<bool>()).prop_map(|(a, b, c)| Step::Reserve(a, b, c)),
        3 => Just(Step::Commit),
        1 => Just(Step::Abort),
        1 => (messages(), 1..9u64).prop_map(|(messages, number)| Step::Forwarded(messages, number)),
        6 => settlement().prop_map(Step::Settle),
        1 => Just(Step::Purge),
        2 => any::<[bool; 10]>().prop_map(Step::Policy),
        5 => incident().prop_map(Step::Incident),
        2 => (0..4usize).prop_map(|lost| Step::Incident(Incident::PowerFailure(lost))),
    ]
}

/// Returns the options of a declaration under a policy.
fn options_of([replicated, has_priorities, is_stream]: [bool; 3], policy: [bool; 10]) -> Options {
    let [ids, while_queued, producers, groups, tenants, ttl, limit, rejects, dead_letters, retry] = policy;
    let deduplication =
        ids.then(|| Box::new(Deduplication { size: 5, while_queued, ..Deduplication::default() }));
    let producers =
        producers.then_some(ProducerSettings { mode: SequenceMode::DetectGaps, producers_max: 2 });
    if is_stream {
        let features = Features { producers, stream: Some(StreamSettings::default()), ..Features::default() };
        return Options { replicated, ..options(features) }.with(|it| it.deduplication = deduplication);
    }
    let (groups, tenants) = (groups.then(|| by_header("key", 2)), tenants.then(|| by_header("key", 0)));
    let delay = RetrySettings { kind: Some(RetryType::All), min_ms: Some(100), ..RetrySettings::default() };
    Options {
        replicated,
        dead_letters,
        priorities: has_priorities.then_some(Priorities::QUORUM),
        ..options(Features { producers, groups, tenants, ..Features::default() })
    }
    .with(|settings| {
        settings.deduplication = deduplication;
        settings.message_ttl_ms = ttl.then_some(400);
        settings.max_length = limit.then_some(8);
        settings.overflow = if rejects { Overflow::RejectPublish } else { Overflow::DropHead };
        settings.retry = if retry { delay } else { RetrySettings::default() };
        settings.delivery_limit = retry.then_some(2);
    })
}

fn message(seed: u8) -> Numbered {
    let number = u64::from(seed);
    Numbered { priority: Some(seed % 3 * 4), ..Numbered::padded(number) }
        .with_text(DEFAULT_HEADER, number % 11)
        .with_text("key", number % 4)
        .with_text("x-producer-name", number % 3)
        .with("x-sequence-number", &AMQPValue::LongInt((seed % 23).into()))
}

fn consume(stored: &mut StoredQueue) {
    let reader = StreamConsumer {
        name: Some("reader".to_owned()),
        start: StreamStart::Offset(0),
        filter: Default::default(),
        matches_unfiltered: false,
    };
    stored.consume(7, 3, stored.queue.core.options.is_stream().then_some(reader));
}

/// Returns the part for queue 2 of the transaction with the token 5.
pub(super) fn forwards(batch: Batch, is_prepared: bool) -> Forwards {
    let part = ForwardedPart { target: QueueId(2), name: ObjectName::queue("q"), is_prepared, batch };
    Forwards { token: 5, parts: vec![part] }
}

pub(super) fn settling(received: Received, kind: Settlement, is_named: bool) -> CommitSettlement {
    CommitSettlement { consumer: Some(received.consumer), kind, ranges: vec![(received.seq, 1)], is_named }
}

fn run(declaration: [bool; 3], policy: [bool; 10], steps: Vec<Step>) {
    let [is_replicated, _, is_stream] = declaration;
    let (mut stored, mut open) = (StoredQueue::new(options_of(declaration, policy)), Vec::<Reserved>::new());
    consume(&mut stored);
    for step in steps {
        let batch = match &step {
            Step::Publish(seeds) | Step::Reserve(seeds, ..) | Step::Forwarded(seeds, _) => {
                stored.batch(seeds.iter().copied().map(message))
            }
            _ => Default::default(),
        };
        if stored.queue.must_wait(&batch) {
            open.drain(..).for_each(|reserved| stored.finish_commit(reserved));
        }
        match step {
            Step::Publish(_) => stored.apply(QueueCommand::Enqueue(batch, Source::Publisher)),
            Step::Reserve(_, kind, has_forward) => {
                let settled =
                    kind.and_then(|kind| Some(settling(stored.received.pop_front()?, kind, is_stream)));
                let forwards = if has_forward { forwards(batch.clone(), false) } else { Forwards::default() };
                let part =
                    CommitPart { batch, settlements: settled.into_iter().collect(), prepares_for: None };
                match stored.reserve(part, forwards) {
                    Ok(reserved) if is_replicated => stored.finish_commit(reserved),
                    reserved => open.extend(reserved),
                }
            }
            Step::Commit => {
                open.drain(..open.len().min(1)).for_each(|reserved| stored.finish_commit(reserved));
            }
            Step::Abort => open.pop().into_iter().for_each(|it| stored.apply(QueueCommand::Abort(it.number))),
            Step::Forwarded(_, number) => {
                let key = CommitKey { source: QueueId(2), number, completed_below: number / 2 };
                stored.apply(QueueCommand::Enqueue(batch, Source::Transaction(key)));
            }
            Step::Settle(kind) => {
                if let Some(Received { consumer, seq, .. }) = stored.received.pop_front() {
                    stored.apply(QueueCommand::Settle(kind, consumer, vec![(seq, 1)]));
                }
            }
            Step::Purge => stored.apply(QueueCommand::Purge),
            Step::Policy(policy) => {
                stored.apply(QueueCommand::SetOptions(Box::new(options_of(declaration, policy))));
            }
            Step::Incident(incident) => {
                stored.undergo(incident);
                if matches!(incident, Incident::Crash | Incident::PowerFailure(_)) {
                    open.clear();
                    consume(&mut stored);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn leader_follower_and_restart_agree(
        declaration in (any::<bool>(), any::<bool>(), prop::bool::weighted(0.2)),
        policy in any::<[bool; 10]>(),
        steps in prop::collection::vec(step(), 1..80),
    ) {
        run(declaration.into(), policy, steps);
    }
}

fn with_id(number: u64) -> Numbered {
    Numbered::new(number).with_text(DEFAULT_HEADER, 1)
}

fn deduplicating_queue() -> StoredQueue {
    let deduplication = Some(Box::new(Deduplication { while_queued: true, ..Deduplication::default() }));
    StoredQueue::new(
        Options { dead_letters: true, ..options(Features::default()) }
            .with(|it| it.deduplication = deduplication),
    )
}

fn reserve(stored: &mut StoredQueue, message: Numbered, settlements: Vec<CommitSettlement>) -> Reserved {
    let part = CommitPart { batch: stored.batch([message]), settlements, prepares_for: None };
    stored.reserve(part, Forwards::default()).unwrap()
}

/// The IDs of a commit were logged after its record, so a crash in between let the repeated commit store them twice.
#[test]
fn the_record_of_a_commit_has_its_ids() {
    let mut stored = deduplicating_queue();
    let reserved = reserve(&mut stored, with_id(1), Vec::new());
    stored.log.extend(reserved.changes);
    stored.undergo(Incident::Crash);
    assert!(stored.commit([with_id(2)]));
    stored.consume(7, 0, None);
    assert_eq!(stored.drain(), [1]);
}

#[test]
fn a_repeated_id_waits_for_the_outcome_of_a_commit() {
    let mut stored = deduplicating_queue();
    let (reserved, repeated) = (reserve(&mut stored, with_id(1), Vec::new()), stored.batch([with_id(2)]));
    assert!(stored.queue.must_wait(&repeated) && !stored.queue.must_wait(&stored.batch([Numbered::new(3)])));
    stored.apply(QueueCommand::Abort(reserved.number));
    assert!(!stored.queue.must_wait(&repeated));
    stored.publish([with_id(2)]);
    stored.consume(7, 0, None);
    assert_eq!(stored.drain(), [2]);
}

#[test]
fn a_message_that_a_commit_has_rejected_is_dead_lettered_after_a_crash() {
    let mut stored = deduplicating_queue();
    stored.publish([with_id(1)]);
    stored.consume(7, 0, None);
    let rejection = settling(stored.received[0], Settlement::Reject, false);
    let reserved = reserve(&mut stored, with_id(2), vec![rejection]);
    stored.finish_commit(reserved);
    stored.sent.clear();
    stored.undergo(Incident::Crash);
    stored.consume(7, 0, None);
    assert_eq!((stored.drain(), &stored.sent[..]), (vec![2], &[1][..]));
}

#[test]
fn forwarded_messages_are_sent_until_they_have_arrived_and_are_stored_once() {
    let [mut source, mut target] = [(); 2].map(|()| StoredQueue::new(options(Features::default())));
    let forwards = forwards(source.batch([Numbered::new(1)]), false);
    let reserved = source.reserve(CommitPart::default(), forwards).unwrap();
    let first_number = reserved.number;
    source.finish_commit(reserved);
    for incident in [Incident::Crash, Incident::Checkpoint, Incident::Checkpoint, Incident::Crash] {
        source.undergo(incident);
    }
    assert_eq!((source.other_effects.len(), source.queue.pending_commits()), (3, 1));
    for effect in source.other_effects.drain(..) {
        let Effect::Forward { name, number, completed_below, batch, .. } = effect else {
            panic!("{effect:?}")
        };
        assert_eq!(name, ObjectName::queue("q"));
        target.apply(QueueCommand::Enqueue(
            *batch,
            Source::Transaction(CommitKey { source: QueueId(1), number, completed_below }),
        ));
        target.undergo(Incident::Crash);
    }
    assert!(source.queue.is_forwarding(5) && target.queue.counts().ready == 1);
    source.apply(QueueCommand::Forwarded(first_number, QueueId(2)));
    source.undergo(Incident::Crash);
    assert!(!source.queue.is_forwarding(5) && source.other_effects.is_empty());
}

#[test]
fn a_commit_stores_the_offset_of_a_named_consumer_and_cannot_be_repeated() {
    let mut stored = StoredQueue::new(options_of([false, false, true], [false; 10]));
    stored.publish([Numbered::new(0), Numbered::new(1)]);
    consume(&mut stored);
    stored.wait(0);
    let part = CommitPart {
        settlements: vec![settling(stored.received[0], Settlement::Ack, true)],
        ..CommitPart::default()
    };
    let reserved = stored.reserve(part.clone(), Forwards::default()).unwrap();
    assert_eq!(stored.reserve(part.clone(), Forwards::default()).unwrap_err(), PartRefusal::Returned);
    stored.finish_commit(reserved);
    stored.undergo(Incident::Crash);
    consume(&mut stored);
    assert_eq!(stored.reserve(part, Forwards::default()).unwrap_err(), PartRefusal::Returned);
    assert_eq!(stored.drain(), [1]);
}
