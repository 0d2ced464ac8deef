//! A queue with simulated consumers, clock, log and cold store.

use crate::exit::Exit;
use crate::queue::store::base_of;
use crate::source::Source;

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;

use super::reservation::Transactions;
use crate::arguments::{Overflow, RequeueCause};
use crate::batch::{self, Batch, Message};
use crate::queue::store::Change;
use crate::queue::{
    BASIC_GET_CONSUMER, Changes, ChunkData, ChunkWrite, ConsumerId, ConsumerSpec, DeathReason, Delivery,
    DueRequest, Effect, GetReply, MemoryPressure, Options, Queue, QueueCommand, Settlement, SharedPrefetch,
    join_parts, part_count,
};

/// Memory for the next messages, which is enough for all chunks that are read ahead.
const SHARE_BYTES: usize = 8 << 20;

/// Writes to the log and the cold store, in order.
#[derive(Clone, Debug)]
pub(super) enum StoreEvent {
    Log(Changes),
    /// A committed transaction. Its messages may not be enqueued yet.
    Transaction(Changes),
    Chunk(ChunkWrite),
    /// Row, chunks, and number of events and transactions that the checkpoint covers.
    Checkpoint(Vec<u8>, Vec<ChunkWrite>, usize, usize),
    DeleteChunk(u64),
}

impl StoreEvent {
    /// Returns the content of a log record.
    pub(super) fn changes(&self) -> Option<&Changes> {
        if let Self::Log(changes) | Self::Transaction(changes) = self { Some(changes) } else { None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedState {
    Ready,
    Unacked(ConsumerId),
    /// In a retry delay until this time.
    Delayed(u64),
    Withheld,
    Settled,
}

#[derive(Clone, Debug)]
pub(super) struct ExpectedMessage {
    pub(super) state: ExpectedState,
    pub(super) record: Bytes,
    pub(super) due_at_ms: Option<u64>,
    pub(super) was_delivered: bool,
    pub(super) requeues: u32,
}

impl ExpectedMessage {
    pub(super) fn new(record: Bytes, due_at_ms: Option<u64>) -> Self {
        Self { state: ExpectedState::Ready, record, due_at_ms, was_delivered: false, requeues: 0 }
    }
}

pub(super) struct TestQueue {
    pub(super) queue: Queue,
    pub(super) options: Options,
    pub(super) now_ms: u64,
    /// Expected state of each message, derived from the effects.
    pub(super) model: BTreeMap<u64, ExpectedMessage>,
    pub(super) specs: BTreeMap<ConsumerId, ConsumerSpec>,
    pub(super) shared: Arc<SharedPrefetch>,
    pub(super) events: Vec<StoreEvent>,
    /// Chunks in the cold store.
    pub(super) cold: BTreeMap<u64, ChunkWrite>,
    pub(super) writing: VecDeque<(u64, bool)>,
    pub(super) loads: VecDeque<u64>,
    pub(super) due_loads: VecDeque<DueRequest>,
    /// Consumer, body and redelivered flag of the deliveries since [`Self::take_delivered`].
    pub(super) delivered: Vec<(ConsumerId, Vec<u8>, bool)>,
    /// Message numbers that the last command delivered.
    pub(super) last_delivered: Vec<u64>,
    pub(super) get_replies: Vec<GetReply>,
    pub(super) dead_letters: Vec<(u64, DeathReason)>,
    pub(super) end_effects: Vec<Effect>,
    /// Bodies of rejected messages.
    pub(super) rejected: Vec<Vec<u8>>,
    /// Whether the queue has or had a length limit.
    pub(super) was_limited: bool,
    pub(super) transactions: Transactions,
}

impl TestQueue {
    pub(super) fn new(options: Options, now_ms: u64) -> Self {
        Self::with(Queue::new(options.clone(), now_ms), options, now_ms)
    }

    pub(super) fn with(mut queue: Queue, options: Options, now_ms: u64) -> Self {
        queue.set_memory_share(SHARE_BYTES);
        Self {
            queue,
            was_limited: is_limited(&options),
            options,
            now_ms,
            model: BTreeMap::new(),
            specs: BTreeMap::new(),
            shared: Arc::default(),
            events: Vec::new(),
            cold: BTreeMap::new(),
            writing: VecDeque::new(),
            loads: VecDeque::new(),
            due_loads: VecDeque::new(),
            delivered: Vec::new(),
            last_delivered: Vec::new(),
            get_replies: Vec::new(),
            dead_letters: Vec::new(),
            end_effects: Vec::new(),
            rejected: Vec::new(),
            transactions: Transactions::default(),
        }
    }

    /// Applies a command, carries out its effects and checks the invariants.
    pub(super) fn apply(&mut self, command: QueueCommand) {
        let mut effects = Vec::new();
        self.last_delivered.clear();
        self.queue.apply(command, self.now_ms, &mut effects);
        effects.into_iter().for_each(|effect| self.carry_out(effect));
        self.check();
        self.check_limits();
    }

    pub(super) fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Deliver(delivery) => self.deliver(&delivery),
            Effect::ReplyToGet(reply) => self.record_get_reply(reply),
            Effect::Log(changes) => self.events.push(StoreEvent::Log(changes)),
            Effect::DeadLetter { seq, reason, record } => {
                assert_eq!(self.model[&seq].record, record);
                self.dead_letters.push((seq, reason));
            }
            Effect::LoadChunk(first) => self.loads.push_back(first),
            Effect::DeleteChunk(first) => {
                self.cold.remove(&first);
                self.events.push(StoreEvent::DeleteChunk(first));
            }
            Effect::LoadDueMessages(request) => self.due_loads.push_back(request),
            Effect::AutoDelete | Effect::QueueExpired | Effect::Drained(_) => self.end_effects.push(effect),
            Effect::PublishRejected { .. } => panic!("only publishes can be rejected"),
            _ => {
                panic!("unexpected effect: {effect:?}")
            }
        }
    }

    fn deliver(&mut self, delivery: &Delivery) {
        let no_ack = self.specs[&delivery.consumer].no_ack;
        for entry in &delivery.entries {
            let (message, length) = batch::read(&delivery.data[entry.offset as usize..]).unwrap();
            let record = &delivery.data[entry.offset as usize..entry.offset as usize + length];
            self.delivered.push((delivery.consumer, message.body.to_vec(), entry.redelivered));
            let (requeues, holder) = (u32::from(entry.requeues), (!no_ack).then_some(delivery.consumer));
            self.record_delivery(entry.seq, record, entry.redelivered, requeues, holder);
        }
    }

    fn record_get_reply(&mut self, reply: GetReply) {
        if let GetReply::Message { seq, record, redelivered, requeues, .. } = &reply {
            self.record_delivery(*seq, record, *redelivered, *requeues, Some(BASIC_GET_CONSUMER));
        }
        self.get_replies.push(reply);
    }

    fn record_delivery(
        &mut self,
        seq: u64,
        record: &[u8],
        redelivered: bool,
        requeues: u32,
        holder: Option<ConsumerId>,
    ) {
        let expected = self.model.get_mut(&seq).unwrap();
        assert_eq!(expected.record, record, "message {seq}");
        let retry_ended =
            matches!(expected.state, ExpectedState::Delayed(due_at_ms) if due_at_ms <= self.now_ms);
        assert!(
            retry_ended || expected.state == ExpectedState::Ready,
            "message {seq} was delivered in the state {:?}",
            expected.state
        );
        let is_shown = self.options.settings.delivery_limit.is_some()
            || self.options.settings.retry.schedule().is_some();
        assert_eq!(
            (expected.was_delivered, expected.requeues * u32::from(is_shown)),
            (redelivered, requeues),
            "redelivered flag and requeue count of message {seq}"
        );
        expected.was_delivered = true;
        expected.state = holder.map_or(ExpectedState::Settled, ExpectedState::Unacked);
        self.last_delivered.push(seq);
    }

    pub(super) fn publish(&mut self, messages: &[Message<'_>]) {
        if self.options.settings.overflow != Overflow::DropHead {
            // Expire overdue messages first, because they count towards the limits.
            self.apply(QueueCommand::Tick);
        }
        let mut records = Vec::new();
        messages.iter().for_each(|message| message.encode(&mut records));
        let batch = Batch::parse(records.into()).unwrap();
        let before = self.usage_with_reserved();
        let priority_of = |message: &Message<'_>| {
            self.options.priorities.map_or(0, |priorities| priorities.of(message.priority))
        };
        let priorities = messages.iter().map(priority_of);
        let mut next: BTreeMap<_, _> =
            priorities.map(|priority| (priority, self.next_seq(priority))).collect();
        let mut accepted = Vec::new();
        let was_at_rest = !self.queue.core.is_enforcing_limits && !self.queue.core.has_overdue_messages;
        self.last_delivered.clear();
        let mut effects = Vec::new();
        self.queue.apply(QueueCommand::Enqueue(batch.clone(), Source::Publisher), self.now_ms, &mut effects);
        let rejected = take_rejected(&mut effects, &batch);
        for (message, record) in messages.iter().zip(split(&batch.records)) {
            if rejected.contains(&record.as_ptr()) {
                self.rejected.push(message.body.to_vec());
                continue;
            }
            let next = next
                .get_mut(&self.options.priorities.map_or(0, |priorities| priorities.of(message.priority)))
                .unwrap();
            self.model.insert(*next, ExpectedMessage::new(record, message.due_at_ms));
            accepted.push(*next);
            *next += 1;
        }
        effects.into_iter().for_each(|effect| self.carry_out(effect));
        if was_at_rest && !self.queue.core.has_overdue_messages {
            self.check_rejections(messages, before, &accepted);
        }
        if self.options.priorities.is_some() && self.options.settings.overflow != Overflow::DropHead {
            // The batch is enqueued in parts, so messages may be delivered before later ones with a higher
            // priority arrive.
            self.last_delivered.clear();
        }
        self.check();
        self.check_limits();
    }

    /// Returns all logged changes.
    pub(super) fn logged(&self) -> Vec<Change> {
        self.events
            .iter()
            .filter_map(StoreEvent::changes)
            .flat_map(|changes| changes.list())
            .cloned()
            .collect()
    }

    /// Returns the number that the next message with this priority gets.
    pub(super) fn next_seq(&self, priority: u8) -> u64 {
        self.queue.core.states.store.next_seq(base_of(self.options.priorities.map_or(u8::MAX, |_| priority)))
    }

    /// Publishes a batch of persistent messages with these one-byte bodies.
    pub(super) fn publish_bodies(&mut self, bodies: &[u8]) {
        let bodies: Vec<_> = bodies.iter().map(|body| [*body]).collect();
        let now_ms = self.now_ms;
        let messages: Vec<_> = bodies.iter().map(|body| message(body, now_ms)).collect();
        self.publish(&messages);
    }

    /// Publishes one message that expires after this time.
    pub(super) fn publish_expiring(&mut self, body: u8, after_ms: u64) {
        let due_at_ms = Some(self.now_ms + after_ms);
        self.publish(&[Message { due_at_ms, ..message(&[body], self.now_ms) }]);
    }

    /// Publishes messages of 17 KiB, each in a separate segment. Their bodies repeat these bytes.
    pub(super) fn publish_segments(&mut self, bodies: &[u8]) {
        for body in bodies {
            let now_ms = self.now_ms;
            self.publish(&[message(&[*body; 17 * 1024], now_ms)]);
        }
    }

    pub(super) fn consume(&mut self, id: ConsumerId, change: impl FnOnce(&mut ConsumerSpec)) {
        let mut spec = consumer(id, 0);
        change(&mut spec);
        self.specs.insert(id, spec.clone());
        self.apply(QueueCommand::Consume(spec));
    }

    pub(super) fn get(&mut self) -> GetReply {
        self.apply(QueueCommand::Get { no_ack: false });
        self.get_replies.pop().unwrap()
    }

    /// Settles deliveries as the consumer's channel would.
    pub(super) fn settle(&mut self, settlement: Settlement, consumer: ConsumerId, seqs: &[u64]) {
        for seq in seqs {
            let expected = self.model.get_mut(seq).unwrap();
            assert_eq!(expected.state, ExpectedState::Unacked(consumer));
            expected.state = match settlement {
                Settlement::Ack => ExpectedState::Settled,
                Settlement::Requeue | Settlement::Fail => {
                    let (limit, retry) =
                        (self.options.settings.delivery_limit, self.options.settings.retry.schedule());
                    expected.requeues += 1;
                    let cause = if settlement == Settlement::Fail {
                        RequeueCause::Failed
                    } else {
                        RequeueCause::Returned
                    };
                    let delay_ms = retry.and_then(|retry| retry.delay_ms(cause, *seq, expected.requeues));
                    match limit.is_some_and(|limit| u64::from(expected.requeues) > limit) {
                        false => delay_ms
                            .map_or(ExpectedState::Ready, |ms| ExpectedState::Delayed(self.now_ms + ms)),
                        true => ExpectedState::Withheld,
                    }
                }
                Settlement::Reject if self.options.dead_letters => ExpectedState::Withheld,
                Settlement::Reject => ExpectedState::Settled,
                Settlement::Release | Settlement::Withdraw | Settlement::Unseen => {
                    unreachable!("the model does not take deliveries back")
                }
            };
        }
        if let Some(spec) = self.specs.get(&consumer) {
            spec.shared.release(seqs.len() as u64);
        }
        let ranges = seqs.iter().map(|seq| (*seq, 1)).collect();
        self.apply(QueueCommand::Settle(settlement, consumer, ranges));
    }

    pub(super) fn cancel(&mut self, consumer: ConsumerId) {
        self.apply(QueueCommand::Cancel(consumer));
    }

    /// Applies new options as a policy would.
    pub(super) fn change(&mut self, options: Options) {
        self.was_limited |= is_limited(&options);
        self.options = options.clone();
        self.apply(QueueCommand::SetOptions(Box::new(options)));
    }

    pub(super) fn purge(&mut self) {
        let is_purged = |expected: &&mut ExpectedMessage| {
            matches!(expected.state, ExpectedState::Ready | ExpectedState::Delayed(_))
        };
        self.model.values_mut().filter(is_purged).for_each(|expected| {
            expected.state = ExpectedState::Settled;
        });
        self.apply(QueueCommand::Purge);
    }

    /// Reports the oldest dead letters as stored by their targets.
    pub(super) fn complete_dead_letters(&mut self, count: usize) {
        for (seq, _) in self.dead_letters.drain(..count.min(self.dead_letters.len())).collect::<Vec<_>>() {
            self.model.get_mut(&seq).unwrap().state = ExpectedState::Settled;
            self.apply(QueueCommand::DeadLettered(vec![seq], Exit::DeadLettered));
        }
    }

    pub(super) fn advance(&mut self, time_ms: u64) {
        self.now_ms += time_ms;
        self.apply(QueueCommand::Tick);
    }

    /// Returns the messages in this state.
    pub(super) fn seqs(&self, state: ExpectedState) -> Vec<u64> {
        self.model.iter().filter(|(_, expected)| expected.state == state).map(|(seq, _)| *seq).collect()
    }

    pub(super) fn take_delivered(&mut self) -> Vec<(ConsumerId, Vec<u8>, bool)> {
        std::mem::take(&mut self.delivered)
    }

    pub(super) fn spill(&mut self, bytes_to_free: usize) {
        self.spill_under(MemoryPressure::Normal, bytes_to_free);
    }

    /// Under high pressure, the queue has no share of memory.
    pub(super) fn spill_under(&mut self, pressure: MemoryPressure, bytes_to_free: usize) {
        self.spill_within(
            if pressure == MemoryPressure::High { 0 } else { SHARE_BYTES },
            pressure,
            bytes_to_free,
        );
    }

    pub(super) fn spill_within(
        &mut self,
        share_bytes: usize,
        pressure: MemoryPressure,
        bytes_to_free: usize,
    ) {
        self.queue.set_memory_share(share_bytes);
        for write in self.queue.spill(bytes_to_free, pressure, self.now_ms) {
            self.writing.push_back((write.first, true));
            self.events.push(StoreEvent::Chunk(write.clone()));
            store_chunk(&mut self.cold, write);
        }
        self.check();
    }

    /// `covered_events` is the number of events that the checkpoint covers.
    pub(super) fn checkpoint(&mut self, covered_events: usize) {
        let row = super::disk::with_tables(self.queue.row(), &mut self.queue);
        let writes = self.queue.checkpoint();
        for write in writes.clone() {
            if !write.parts.is_empty() {
                self.writing.push_back((write.first, false));
            }
            store_chunk(&mut self.cold, write);
        }
        assert!(!self.queue.needs_checkpoint());
        let filled = self.transactions.checkpointed();
        self.events.push(StoreEvent::Checkpoint(row, writes, covered_events, filled));
        self.check();
    }

    /// Completes this number of chunk writes.
    pub(super) fn finish_writes(&mut self, count: usize) {
        for (first, spilling) in self.writing.drain(..count.min(self.writing.len())).collect::<Vec<_>>() {
            self.queue.chunk_stored(first, spilling, self.now_ms);
            self.check();
        }
    }

    /// Answers the oldest request for a chunk.
    pub(super) fn load_chunk(&mut self) -> bool {
        let Some(first) = self.loads.pop_front() else { return false };
        if let Some(chunk) = self.cold.get(&first).map(read_chunk) {
            self.apply(QueueCommand::ChunkLoaded(first, chunk));
        }
        true
    }

    /// Answers the oldest request for due messages.
    pub(super) fn load_due_messages(&mut self) -> bool {
        let Some(request) = self.due_loads.pop_front() else { return false };
        self.apply(load_due_messages(&self.cold, request));
        true
    }

    /// Answers all requests to the cold store.
    pub(super) fn answer_loads(&mut self) {
        let mut count = 0;
        while self.load_chunk() || self.load_due_messages() || self.continue_loading() {
            count += 1;
            assert!(count < 5000, "the queue never stops requesting data");
        }
    }

    /// Lets the queue add more of the messages that were loaded. Returns whether there were any.
    fn continue_loading(&mut self) -> bool {
        let is_adding = self.queue.core.due_loading.is_adding();
        if is_adding {
            self.advance(0);
        }
        is_adding
    }
}

fn is_limited(options: &Options) -> bool {
    options.settings.max_length.is_some() || options.settings.max_length_bytes.is_some()
}

/// A write without parts changes only the descriptor.
pub(super) fn store_chunk(chunks: &mut BTreeMap<u64, ChunkWrite>, mut write: ChunkWrite) {
    if write.parts.is_empty() {
        write.parts.clone_from(&chunks[&write.first].parts);
    }
    chunks.insert(write.first, write);
}

pub(super) fn load_due_messages(chunks: &BTreeMap<u64, ChunkWrite>, request: DueRequest) -> QueueCommand {
    let read = |number| {
        let (first, chunk) = chunks.range(..=number).next_back()?;
        chunk.parts.get(usize::try_from(number - first).unwrap()).map(ChunkData::to_bytes)
    };
    QueueCommand::DueMessagesLoaded(Box::new(
        request.load(|number| Ok::<_, Infallible>(read(number))).unwrap(),
    ))
}

/// Returns a chunk as the cold store's reader returns it.
pub(super) fn read_chunk(chunk: &ChunkWrite) -> Bytes {
    let parts: Vec<_> = chunk.parts.iter().map(ChunkData::to_bytes).collect();
    assert_eq!(part_count(&parts[0]), parts.len() as u64);
    if parts.len() == 1 { parts[0].clone() } else { join_parts(&parts).unwrap() }
}

/// Splits the records of a batch.
pub(super) fn split(records: &Bytes) -> Vec<Bytes> {
    let (mut at, mut split) = (0, Vec::new());
    while let Some((_, length)) = batch::read(&records[at..]) {
        split.push(records.slice(at..at + length));
        at += length;
    }
    split
}

/// Removes the rejections from `effects`. Returns the addresses of the rejected records in the batch.
fn take_rejected(effects: &mut Vec<Effect>, batch: &Batch) -> Vec<*const u8> {
    let mut rejected = Vec::new();
    for effect in effects.extract_if(.., |effect| matches!(effect, Effect::PublishRejected { .. })) {
        let Effect::PublishRejected { position, count, records } = effect else { continue };
        let (all, part) = (split(&batch.records), split(&records));
        let position = position as usize;
        assert_eq!(part, all[position..position + count as usize]);
        rejected.extend(part.iter().map(|record| record.as_ptr()));
    }
    rejected
}

/// Returns a consumer on a channel of its own.
pub(super) fn consumer(id: ConsumerId, prefetch: u16) -> ConsumerSpec {
    ConsumerSpec { id, prefetch, window_bytes: 1 << 40, ..ConsumerSpec::default() }
}

pub(super) fn message(body: &[u8], enqueued_ms: u64) -> Message<'_> {
    Message { exchange: b"x", routing_key: b"k", body, enqueued_ms, persistent: true, ..Message::default() }
}
