//! Tests of a shard with a cold store in memory.

mod full_targets;
mod totals;

use amq_protocol::types::AMQPValue;
use warren_broker::arguments::{Features, TransactionSettings};
use warren_broker::batch::{Batch, Message, Role};
use warren_broker::channel::unacked::Settlement;
use warren_broker::deduplication::Deduplication;
use warren_broker::ids::MailboxLayout;
use warren_broker::named::{self, Action, Resolution};
use warren_broker::queue::{BASIC_GET_CONSUMER, CommitPart, CommitSettlement, ForwardedPart, Options};
use warren_broker::role::QueueRole;
use warren_broker::source::Source;
use warren_broker::topology::{self, Topology};
use warren_broker::undeliverable::ObjectName;
use warren_config::Config;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::table;
use warren_storage::{ColdStore, Log, LogOptions};

use super::*;
use crate::base::clock::Clock;
use crate::base::commit::{Commit, CommitRefusal};
use crate::base::inputs::{MetadataInput, ReservationRequest, TransactionInput};
use crate::base::requests::ReplyTo;
use crate::base::requests::{DeleteCondition, Goal, Leadership, QueueRequest, QueueResponse};
use crate::base::ticket::{Origin, Ticket, TransferOutcome};
use crate::queues::cold::{ColdThreads, SteppedColdThreads};

const NOW_MS: u64 = 1_000_000;
const MIB: usize = 1 << 20;
const LEADERSHIP: Leadership = Leadership { group: 1, term: 1 };

struct TestShard {
    shard: Shard,
    cold: SteppedColdThreads,
    store: Arc<ColdStore>,
    threads: ColdThreads,
    /// For large chunks.
    _dir: tempfile::TempDir,
}

impl TestShard {
    /// Creates a shard with one transient queue and 4 MiB for messages.
    fn new() -> (Self, QueueId) {
        let mut topology = Topology::new(MailboxLayout::single_node(1));
        topology.apply(topology::Command::CreateVhost { name: "/".to_owned() }).unwrap();
        let declare = topology::Command::declare_queue("/", "q", false);
        let entry = topology.apply(declare).unwrap().queue.unwrap();
        let id = entry.id;
        let queue = Queue::new(queue_options(&entry), NOW_MS);
        let mut config = Config::load(None).unwrap();
        config.memory.messages_bytes = 4 * MIB as u64;
        config.limits.mailbox_bytes = MIB;
        let shared = Arc::new(Shared::single_node(config, Clock::start(), topology, 1));
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(ColdStore::in_memory(Arc::default(), dir.path()).unwrap());
        let (threads, cold) = SteppedColdThreads::new(Arc::clone(&store));
        let mailbox = Arc::clone(&shared.queues.all()[0]);
        let shard = Shard::new(ShardStart {
            cold: threads.link(Arc::clone(&mailbox)),
            shared,
            mailbox,
            log_shard: 1,
            record_sink: RecordSink::Group(Vec::new()),
            index: 0,
            spilling: 0,
            queues: vec![(entry, queue)],
        });
        (Self { shard, cold, store, threads, _dir: dir }, id)
    }

    /// Adds a queue that dead-letters to the first queue.
    fn add_source(&mut self, name: &str) -> QueueId {
        self.add_source_to(name, "")
    }

    fn add_source_to(&mut self, name: &str, exchange: &str) -> QueueId {
        let mut declare = topology::Command::declare_queue("/", name, false);
        let topology::Command::DeclareQueue { arguments, .. } = &mut declare else { panic!() };
        for (name, value) in [("x-dead-letter-exchange", exchange), ("x-dead-letter-routing-key", "q")] {
            arguments.insert(name.into(), AMQPValue::LongString(value.into()));
        }
        let entry = self.shard.core.shared.change_topology(|it| it.apply(declare)).unwrap().queue.unwrap();
        let id = entry.id;
        let queue = Queue::new(queue_options(&entry), NOW_MS);
        self.shard.insert(entry, queue);
        id
    }

    fn add_durable(&mut self, deduplication: Option<Deduplication>) -> QueueId {
        let declare = topology::Command::declare_queue("/", "durable", true);
        let entry = self.shard.core.shared.change_topology(|it| it.apply(declare)).unwrap().queue.unwrap();
        let id = entry.id;
        let mut options = queue_options(&entry);
        options.settings.deduplication = deduplication.map(Box::new);
        let queue = Queue::new(options, NOW_MS);
        self.shard.insert(entry, queue);
        id
    }

    fn enqueue(&mut self, id: QueueId, length: usize, due_at_ms: u64) {
        let mut records = Vec::new();
        let body = vec![7; length];
        let header = &[0; 14][..];
        Message {
            header,
            body: &body,
            enqueued_ms: NOW_MS,
            due_at_ms: Some(due_at_ms),
            ..Message::default()
        }
        .encode(&mut records);
        self.shard.apply(
            id,
            QueueCommand::Enqueue(Batch::parse(records.into()).unwrap(), Source::Publisher),
            NOW_MS,
        );
    }

    /// Runs a round after the cold store has answered all reads.
    fn round(&mut self, now_ms: u64) {
        while self.cold.read().unwrap() {}
        let mut inputs = Vec::new();
        self.shard.core.mailbox.take(&mut inputs);
        self.shard.process_inputs(&mut inputs.drain(..), usize::MAX, now_ms);
        self.shard.finish_round(now_ms);
    }

    fn write(&self) {
        while self.cold.write().unwrap() {}
    }

    fn hot_bytes(&self) -> usize {
        self.shard.core.slots.values().map(|slot| slot.queue.hot_bytes()).sum()
    }

    /// Returns the numbers of ready and dead-lettering messages.
    fn counts(&self, id: QueueId) -> (u64, u64) {
        let counts = self.shard.core.slots[&id].queue.counts();
        (counts.ready, counts.dead_lettering)
    }
}

#[test]
fn many_small_queues_are_spilled_under_memory_pressure() {
    let (mut test, _) = TestShard::new();
    test.shard.set_lease(LEADERSHIP, u64::MAX);
    for number in 0..1000 {
        let id = test.add_source(&number.to_string());
        // A queue's first due message stays in memory shortly before its time, because it would be loaded again at once.
        test.enqueue(id, 8 * 1024, NOW_MS + 3_600_000);
    }
    assert!(test.hot_bytes() > 7 * MIB);
    for _ in 0..50 {
        test.round(NOW_MS);
        test.write();
    }
    assert!(test.hot_bytes() <= 6 * MIB, "{} bytes are in memory", test.hot_bytes());
}

#[test]
fn a_large_queue_with_nothing_to_spill_does_not_keep_smaller_ones_in_memory() {
    let (mut test, _) = TestShard::new();
    let (large, smaller) = (test.add_source("large"), test.add_source("smaller"));
    // Messages that are due soon stay in memory.
    (0..3).for_each(|_| test.enqueue(large, 900 * 1024, NOW_MS + 1000));
    (0..28).for_each(|_| test.enqueue(smaller, 64 * 1024, NOW_MS + 3_600_000));
    assert!(test.hot_bytes() > 4 * MIB);
    for _ in 0..10 {
        test.round(NOW_MS);
        test.write();
    }
    assert!(test.hot_bytes() <= 4 * MIB, "{} bytes are in memory", test.hot_bytes());
}

#[test]
fn idle_queues_give_their_memory_to_a_busy_one() {
    let (mut test, busy) = TestShard::new();
    let idle: Vec<_> = (0..100).map(|number| test.add_source(&number.to_string())).collect();
    idle.iter().for_each(|id| test.enqueue(*id, 30 * 1024, u64::MAX));
    (0..40).for_each(|_| test.enqueue(busy, 30 * 1024, u64::MAX));
    let later_ms = NOW_MS + 60_000;
    test.shard.apply(busy, QueueCommand::Touch, later_ms);
    for _ in 0..3 {
        test.round(later_ms);
        test.write();
    }
    assert!(idle.iter().all(|id| test.shard.core.slots[id].queue.hot_bytes() < 1024));
}

#[test]
fn a_request_that_waits_at_a_queue_above_the_memory_limit_causes_no_rounds() {
    let (mut test, _) = TestShard::new();
    for name in ["a", "b"] {
        let id = test.add_source(name);
        (0..3).for_each(|_| test.enqueue(id, 900 * 1024, NOW_MS + 3_600_000));
        let request = QueueRequest::AwaitCounts(Goal::Starved(true));
        test.shard.core.mailbox.push(ShardInput::Request(id, request, ReplyTo::None));
    }
    test.round(NOW_MS);
    assert!(test.hot_bytes() > 4 * MIB);
    assert!(test.shard.core.awaited_counts.next_due_ms() > Some(NOW_MS));
}

#[test]
fn a_deleted_queue_is_removed_from_the_cold_store_only_if_it_is_there() {
    let (mut test, _) = TestShard::new();
    let (small, large) = (test.add_source("small"), test.add_source("large"));
    let delete = |test: &mut TestShard, id| {
        let request = QueueRequest::Delete(DeleteCondition::default());
        test.shard.core.mailbox.push(ShardInput::Request(id, request, ReplyTo::None));
        test.round(NOW_MS);
        test.shard.core.cold.send_committed(u64::MAX);
    };
    test.enqueue(small, 1, u64::MAX);
    delete(&mut test, small);
    assert!(!test.cold.write().unwrap(), "there is nothing to write");
    for _ in 0..100 {
        test.enqueue(large, MIB / 10, u64::MAX);
        test.round(NOW_MS);
        test.write();
    }
    assert!(test.store.chunks(large.0).next().is_some());
    delete(&mut test, large);
    test.write();
    assert!(test.store.chunks(large.0).next().is_none());
}

#[test]
fn spilled_transient_messages_of_a_deleted_durable_queue_count_towards_a_checkpoint() {
    let (mut test, _) = TestShard::new();
    let id = test.add_durable(None);
    for _ in 0..200 {
        test.round(NOW_MS);
        test.write();
        test.enqueue(id, MIB / 10, u64::MAX);
    }
    let delete = QueueRequest::Delete(DeleteCondition::default());
    test.shard.handle(ShardInput::Request(id, delete, ReplyTo::None), NOW_MS);
    let bytes = test.threads.checkpoints().deleted_bytes();
    assert!(bytes > 10 * MIB as u64, "{bytes} bytes count as deleted");
}

#[test]
fn dead_letters_prevent_a_deletion_if_empty_and_otherwise_count_as_dropped() {
    let (mut test, _) = TestShard::new();
    let source = test.add_source("source");
    test.enqueue(source, 1, NOW_MS + 1);
    test.shard.apply(source, QueueCommand::Tick, NOW_MS + 1);
    assert_eq!(test.counts(source), (0, 1));
    for (if_empty, dropped) in [(true, 0), (false, 1)] {
        let delete = QueueRequest::Delete(DeleteCondition { if_empty, ..DeleteCondition::default() });
        test.shard.handle(ShardInput::Request(source, delete, ReplyTo::None), NOW_MS + 1);
        assert_eq!(test.shard.has_queue(source), if_empty);
        assert_eq!(test.shard.core.shared.statistics.deaths().dropped, dropped);
    }
}

#[test]
fn dead_letters_wait_for_disk_space_even_if_their_queue_is_being_deleted() {
    let (mut test, target) = TestShard::new();
    let source = test.add_source("source");
    test.shard.set_lease(LEADERSHIP, u64::MAX);
    test.shard.core.shared.resources.disk_budget.set_own_room(0, 0);
    test.enqueue(source, 1, NOW_MS + 1);
    test.round(NOW_MS + 1);
    test.round(NOW_MS + 1);
    assert!(test.shard.transfers.is_blocked(source));
    test.shard
        .handle(ShardInput::Request(source, QueueRequest::GiveUpDeadLetters, ReplyTo::None), NOW_MS + 1);
    test.round(NOW_MS + 1);
    assert_eq!((test.counts(source), test.counts(target)), ((0, 1), (0, 0)));
    assert_eq!(test.shard.core.shared.statistics.deaths().undeliverable, 0);
}

#[test]
fn a_deleted_queue_refuses_all_messages_that_their_source_can_take_back() {
    let (mut test, id) = TestShard::new();
    let delete = QueueRequest::Delete(DeleteCondition::default());
    test.shard.handle(ShardInput::Request(id, delete, ReplyTo::None), NOW_MS);
    for (source, expected) in [
        (Source::Move, TransferOutcome::Refused),
        (Source::Publisher, TransferOutcome::Refused),
        (Source::DeadLetters, TransferOutcome::Refused),
    ] {
        let reports = Arc::new(Mailbox::new(usize::MAX));
        let reply_to = ReplyTo::Tickets(vec![Some(Ticket::new(&reports, Origin::Task(0)))]);
        let batch = Batch::of([Message { header: &[0; 14], ..Message::default() }]);
        test.shard.handle(ShardInput::Request(id, QueueRequest::publish(batch, source), reply_to), NOW_MS);
        test.round(NOW_MS);
        let mut inputs = Vec::new();
        reports.take(&mut inputs);
        let [ShardInput::Transferred(_, outcome)] = &inputs[..] else { panic!("{inputs:?}") };
        assert_eq!(*outcome, expected, "{source:?}");
    }
}

#[test]
fn a_dead_letter_from_another_node_returns_there_if_a_full_queue_cannot_pass_it_on() {
    let (mut test, _) = TestShard::new();
    let mut declare = topology::Command::declare_queue("/", "full", false);
    let topology::Command::DeclareQueue { arguments, .. } = &mut declare else { panic!() };
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(0));
    for (name, value) in [("x-overflow", "reject-publish-dlx"), ("x-dead-letter-exchange", "missing")] {
        arguments.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    let entry = test.shard.core.shared.change_topology(|it| it.apply(declare)).unwrap().queue.unwrap();
    let (id, queue) = (entry.id, Queue::new(queue_options(&entry), NOW_MS));
    test.shard.insert(entry, queue);
    let reports = Arc::new(Mailbox::new(usize::MAX));
    let reply_to = ReplyTo::Tickets(vec![Some(Ticket::new(&reports, Origin::Task(0)))]);
    let batch = Batch::of([Message { header: &[0; 14], persistent: true, ..Message::default() }]);
    let request = QueueRequest::publish(batch, Source::DeadLetters);
    test.shard.handle(ShardInput::Request(id, request, reply_to), NOW_MS);
    test.round(NOW_MS);
    let mut inputs = Vec::new();
    reports.take(&mut inputs);
    assert!(matches!(inputs[..], [ShardInput::Transferred(_, TransferOutcome::Refused)]), "{inputs:?}");
}

impl TestShard {
    /// Adds a replicated queue for half messages, whose checks are due every millisecond.
    fn add_half_queue(&mut self) -> QueueId {
        let id = self.add_source("halves");
        let mut entry = QueueEntry::clone(&self.shard.core.slots[&id].entry);
        let check_queue = Some("missing".to_owned());
        let transactions =
            Some(TransactionSettings { check_queue, timeout_ms: 1, check_interval_ms: 1, checks_max: 1000 });
        entry.settings.features = Some(Box::new(Features { transactions, ..Features::default() }));
        entry.role = QueueRole::HalfMessages;
        entry.name = "amq.fanout".into();
        let options = Options { durable: true, replicated: true, ..queue_options(&entry) };
        self.shard.insert(Arc::new(entry), Queue::new(options, NOW_MS));
        id
    }

    /// Returns the log index for which the confirm waits.
    fn request(&mut self, id: QueueId, role: Role, body: &[u8], now_ms: u64) -> Option<u64> {
        let (command, mut applied) =
            (QueueCommand::Enqueue(request(role, "id", body, now_ms), Source::Publisher), Applied::default());
        assert!(self.shard.apply_for_sender(id, command, Some(&mut applied), now_ms));
        applied.log_index
    }
}

fn change(queue: QueueId, action: Action, id: &str, reply_to: ReplyTo) -> ShardInput {
    let request = named::Request { action, id: id.into(), is_mandatory: false };
    ShardInput::Request(queue, QueueRequest::ChangeWaiting { request, publisher: 0, held_bytes: 0 }, reply_to)
}

fn request(role: Role, id: &str, body: &[u8], now_ms: u64) -> Batch {
    let mut headers = Vec::new();
    for name in [&b"x-transaction-id"[..], b"x-delay-id"] {
        table::put_field(&mut headers, name, &AMQPValue::LongString(id.into()));
    }
    let header =
        &encode_header(body.len() as u64, &Properties { headers: Some(&headers), ..Properties::default() });
    Batch::of([Message {
        header,
        body,
        role,
        persistent: true,
        due_at_ms: Some(now_ms + 1),
        ..Message::default()
    }])
}

#[test]
fn commits_are_confirmed_with_their_outcomes_and_settled_with_one_log_record() {
    let (mut test, _) = TestShard::new();
    // The messages match no queue. They leave at once, because they are not kept.
    let mut config = Config::clone(&test.shard.core.shared.config);
    config.undeliverable.is_kept = false;
    test.shard.core.shared.live_config.store(Arc::new(config));
    let (id, confirms) = (test.add_half_queue(), Arc::new(Mailbox::new(usize::MAX)));
    for name in ["a", "b", "c"] {
        test.shard.apply(
            id,
            QueueCommand::Enqueue(request(Role::Half, name, b"", NOW_MS), Source::Publisher),
            NOW_MS,
        );
        let reply_to = ReplyTo::Tickets(vec![Some(Ticket::new(&confirms, Origin::Task(0)))]);
        test.shard.handle(change(id, Action::Resolve(Resolution::Commit), name, reply_to), NOW_MS);
    }
    let outcomes_index = test.shard.core.log.last_index();
    (0..3).for_each(|_| test.round(NOW_MS));
    assert_eq!((test.counts(id), test.shard.core.log.last_index()), ((0, 0), outcomes_index + 1));
    for (index, count) in [(outcomes_index - 1, 2), (outcomes_index, 1)] {
        test.shard.core.log.synced(index);
        test.round(NOW_MS);
        let mut confirmed = Vec::new();
        confirms.take(&mut confirmed);
        assert_eq!(confirmed.len(), count);
    }
}

#[test]
fn transaction_checks_wait_for_the_log() {
    let (mut test, _) = TestShard::new();
    let id = test.add_half_queue();
    test.request(id, Role::Half, &vec![7; MIB], NOW_MS);
    for start_ms in [NOW_MS, NOW_MS + 100] {
        (start_ms..start_ms + 100).for_each(|now_ms| test.round(now_ms));
        let bytes: usize = test.shard.core.log.take_appends().iter().map(|append| append.body.len()).sum();
        assert!((20 * MIB..40 * MIB).contains(&bytes), "{bytes} bytes are not synced");
        assert!(
            test.shard.next_round_ms(start_ms + 99).is_none_or(|at_ms| at_ms > start_ms + 99),
            "it waits"
        );
        test.shard.core.log.synced(test.shard.core.log.last_index());
    }
}

#[test]
fn a_leader_needs_a_majority_to_answer_that_an_id_is_unknown() {
    let (mut test, _) = TestShard::new();
    let id = test.add_half_queue();
    let confirms = Arc::new(Mailbox::new(usize::MAX));
    test.round(NOW_MS);
    test.shard.core.log.synced(test.shard.core.log.last_index());
    let reply_to = ReplyTo::Tickets(vec![Some(Ticket::new(&confirms, Origin::Task(0)))]);
    test.shard.handle(change(id, Action::Cancel, "id", reply_to), NOW_MS);
    for is_confirmed in [false, true] {
        test.round(NOW_MS);
        assert_eq!(!confirms.is_empty(), is_confirmed);
        test.shard.core.log.synced(test.shard.core.log.last_index());
    }
}

#[test]
fn an_idle_exchange_forgets_outcomes_after_a_day() {
    let (mut test, _) = TestShard::new();
    let id = test.add_half_queue();
    test.request(id, Role::Half, b"", NOW_MS);
    test.shard.handle(change(id, Action::Resolve(Resolution::Rollback), "id", ReplyTo::None), NOW_MS);
    for (hours, ready) in [(23, 0), (25, 1)] {
        test.request(id, Role::Half, b"", NOW_MS + hours * 3_600_000);
        assert_eq!(test.counts(id), (ready, 0));
    }
}

/// Checks that a single node spills the messages from `fill` only after it has synced the log.
fn assert_spilled_after_the_log(fill: impl FnOnce(&mut TestShard)) {
    let (mut test, _) = TestShard::new();
    let dir = tempfile::tempdir().unwrap();
    let log = Log::recover(dir.path(), &LogOptions::default(), &mut |_| Ok(()), false).unwrap();
    test.shard.core.log = ShardLog::new(1, RecordSink::Log(log.start(Box::new(|_| {}), Box::new(drop))), 0);
    fill(&mut test);
    test.round(NOW_MS);
    assert!(!test.cold.write().unwrap());
    test.shard.core.log.synced(test.shard.core.log.last_index());
    test.round(NOW_MS);
    assert!(test.cold.write().unwrap());
}

#[test]
fn on_a_single_node_half_messages_reach_the_cold_store_after_the_log() {
    assert_spilled_after_the_log(|test| {
        let id = test.add_half_queue();
        test.request(id, Role::Half, &vec![7; 8 * MIB], NOW_MS + 60_000);
    });
}

#[test]
fn on_a_single_node_deduplicated_messages_reach_the_cold_store_after_their_ids_are_in_the_log() {
    assert_spilled_after_the_log(|test| {
        let id =
            test.add_durable(Some(Deduplication { header: "x-delay-id".into(), ..Deduplication::default() }));
        for number in 0..80 {
            let batch = request(Role::Message, &number.to_string(), &vec![7; MIB / 10], NOW_MS + 60_000);
            test.shard.apply(id, QueueCommand::Enqueue(batch, Source::Publisher), NOW_MS);
        }
    });
}

#[test]
fn a_purge_is_answered_only_after_its_record_is_synced() {
    let (mut test, _) = TestShard::new();
    let id = test.add_durable(None);
    let batch = Batch::of([Message { header: &[0; 14], persistent: true, ..Message::default() }]);
    test.shard.handle(ShardInput::publish(id, batch, ReplyTo::None), NOW_MS);
    test.round(NOW_MS);
    let published = test.shard.core.log.last_index();
    let (reply_to, mut response) = ReplyTo::requester();
    test.shard.handle(ShardInput::Request(id, QueueRequest::Purge, reply_to), NOW_MS);
    test.round(NOW_MS);
    let purged = test.shard.core.log.take_appends().last().unwrap().index;
    test.shard.handle(ShardInput::LogSynced(published), NOW_MS);
    assert!(purged > published && response.get().is_none());
    test.shard.handle(ShardInput::LogSynced(purged), NOW_MS);
    assert!(response.get().is_some());
}

#[test]
fn a_queue_is_not_deleted_before_the_messages_of_its_reserved_commit_have_arrived() {
    let (mut test, target) = TestShard::new();
    let id = test.add_durable(None);
    let batch = Batch::of([Message { header: &[0; 14], persistent: true, ..Message::default() }]);
    let forward = ForwardedPart { target, name: ObjectName::queue("q"), is_prepared: false, batch };
    let (parts, forwards) = (vec![(id, Default::default())], vec![forward]);
    let commit = Commit { parts, forwards, ..Commit::default() };
    let request = ReservationRequest { transaction: 1, shard: 0, commit };
    test.shard.handle(ShardInput::Reserve(Box::new(request)), NOW_MS);
    let (reply_to, mut response) = ReplyTo::requester();
    test.shard.handle(ShardInput::Request(id, QueueRequest::Delete(Default::default()), reply_to), NOW_MS);
    let mut inputs = Vec::new();
    test.shard.core.shared.transactions.take(&mut inputs);
    let [TransactionInput::Reserved(_, _, Ok(reserved))] = &inputs[..] else { panic!("{inputs:?}") };
    test.shard
        .handle(ShardInput::FinishCommit(vec![(id, QueueCommand::Commit(reserved[0].1.number))]), NOW_MS);
    assert_eq!((test.shard.transfers_due_ms(), response.get().is_none()), (Some(NOW_MS + 1000), true));
    // The messages never arrive, so the deletion fails.
    test.shard.work_for_other_queues(NOW_MS + 1000);
    assert!(matches!(response.get(), Some(QueueResponse::Delete(Err(_)))) && test.shard.has_queue(id));
}

#[test]
fn a_commit_keeps_the_messages_for_a_queue_that_its_client_still_knows() {
    assert_commit_keeps_messages(DeleteCondition::default());
    assert_commit_keeps_messages(DeleteCondition { only_closes: true, ..DeleteCondition::default() });
}

fn assert_commit_keeps_messages(condition: DeleteCondition) {
    let (mut test, deleted) = TestShard::new();
    let other = test.add_durable(None);
    let delete = QueueRequest::Delete(condition);
    test.shard.handle(ShardInput::Request(deleted, delete, ReplyTo::None), NOW_MS);
    let commit = |queues: &[QueueId]| {
        let batch = Batch::of([Message { header: &[0; 14], persistent: true, ..Message::default() }]);
        let consumer = Some(BASIC_GET_CONSUMER);
        let ack = CommitSettlement { consumer, kind: Settlement::Ack, ranges: Vec::new(), is_named: false };
        let part = CommitPart { batch, settlements: vec![ack], prepares_for: None };
        Commit {
            parts: queues.iter().map(|id| (*id, part.clone())).collect(),
            names: queues.iter().map(|id| (*id, ObjectName::queue("name"))).collect(),
            ..Commit::default()
        }
    };
    assert_eq!(test.shard.commit_in_group(commit(&[deleted]), NOW_MS), Err(CommitRefusal::Deleted(deleted)));
    let mut repeatable = Commit { token: 1, ..commit(&[deleted, other]) };
    repeatable.parts[1].1.settlements.clear();
    assert_eq!(test.shard.commit_in_group(repeatable, NOW_MS), Err(CommitRefusal::Deleted(deleted)));
    assert_eq!(test.shard.commit_in_group(commit(&[deleted, other]), NOW_MS), Ok(()));
    assert_eq!((test.counts(other), test.shard.core.slots[&other].queue.pending_commits()), ((1, 0), 1));
    test.shard.set_lease(LEADERSHIP, u64::MAX);
    for _ in 0..4 {
        test.round(NOW_MS);
        test.shard.core.log.flush();
        test.shard.core.log.synced(test.shard.core.log.last_index());
    }
    assert_eq!(test.shard.core.shared.statistics.deaths().undeliverable, 1);
}

#[test]
fn the_commit_of_a_half_message_is_refused_if_its_exchange_is_deleted_before_it_has_left() {
    let (mut test, _) = TestShard::new();
    let (id, confirms) = (test.add_half_queue(), Arc::new(Mailbox::new(usize::MAX)));
    test.request(id, Role::Half, b"", NOW_MS);
    let reply_to = ReplyTo::Tickets(vec![Some(Ticket::new(&confirms, Origin::Task(0)))]);
    test.shard.handle(change(id, Action::Resolve(Resolution::Commit), "id", reply_to), NOW_MS);
    let delete = QueueRequest::Delete(DeleteCondition::default());
    test.shard.handle(ShardInput::Request(id, delete, ReplyTo::None), NOW_MS);
    test.round(NOW_MS);
    let mut inputs = Vec::new();
    confirms.take(&mut inputs);
    assert!(matches!(inputs[..], [ShardInput::Transferred(_, TransferOutcome::Refused)]), "{inputs:?}");
}

#[test]
fn a_node_finishes_the_deletion_of_a_closed_queue_only_when_the_closing_is_durable() {
    let (mut test, _) = TestShard::new();
    let id = test.add_durable(None);
    let close = QueueRequest::Delete(DeleteCondition { only_closes: true, ..DeleteCondition::default() });
    test.shard.handle(ShardInput::Request(id, close, ReplyTo::None), NOW_MS);
    test.round(NOW_MS);
    assert!(test.shard.core.shared.metadata.is_empty());
    test.shard.core.log.synced(test.shard.core.log.last_index());
    let mut inputs = Vec::new();
    test.shard.core.shared.metadata.take(&mut inputs);
    assert!(matches!(inputs[..], [MetadataInput::QueueClosed(closed)] if closed == id));
}

#[tokio::test]
async fn a_queue_closes_only_when_it_has_sent_the_outcomes_of_its_transactions() {
    let (mut test, target) = TestShard::new();
    let id = test.add_durable(None);
    let forward =
        ForwardedPart { target, name: ObjectName::queue("q"), is_prepared: true, batch: Batch::default() };
    let commit = Commit {
        parts: vec![(id, Default::default())],
        forwards: vec![forward],
        token: 1,
        ..Commit::default()
    };
    assert_eq!(test.shard.commit_in_group(commit.clone(), NOW_MS), Ok(()));
    let close = QueueRequest::Delete(DeleteCondition { only_closes: true, ..DeleteCondition::default() });
    test.shard.handle(ShardInput::Request(id, close, ReplyTo::None), NOW_MS);
    test.round(NOW_MS);
    assert!(!test.shard.core.is_deleted(id));
    assert!(test.shard.commit_in_group(Commit { token: 2, ..commit }, NOW_MS).is_err());
    test.shard.apply(id, QueueCommand::OutcomeSent { target, token: 1, is_logged: true }, NOW_MS);
    test.round(NOW_MS);
    assert!(test.shard.core.is_deleted(id));
}
