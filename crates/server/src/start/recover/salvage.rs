//! The part of a recovery that only a salvage needs: it finds out what damage has cost, and keeps it from costing more.
//!
//! The storage layer skips what it cannot read. This module watches the replay, and draws three conclusions:
//!
//! - **Lost messages.** A lost chunk still has its descriptor. A damaged log record usually still names its queue, and
//!   leaves a gap in the message numbers of that queue. Messages that turn up elsewhere, or were settled, do not count.
//! - **Lost declarations.** Messages without a declaration normally belong to a deleted queue and are deleted too. If
//!   the declaration may have been in the damage, they get a new one.
//! - **Lost offsets.** If the newest messages of a stream may be lost, consumers may have seen offsets that the node no
//!   longer knows. A consumer that continues after one of them would skip new messages, so the stream skips offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_broker::batch::Batch;
use warren_broker::ids::QueueId;
use warren_broker::maps::Map;
use warren_broker::queue::{Queue, SeqRange};
use warren_broker::seq_set::SeqSet;
use warren_broker::topology::{Change, QueueEntry, Row, Topology};
use warren_storage::cold::{ColdLosses, UnreadableChunk};
use warren_storage::log::LostRecords;
use warren_storage::{Entry, StorageError};

use warren_node::base::shared::{METADATA_SHARD, TRANSACTIONS_SHARD};
use warren_node::queues::replay::batches_of_entry;
use warren_node::queues::shard::record;

/// A larger gap in the numbers of a queue is the jump of a restart, not a number of lost messages.
const GAP_MAX: u64 = 1 << 30;
/// Message numbers that differ only in these lower bits are in the same lane.
const LANE_BITS: u32 = 55;
/// The vhost for queues without a declaration if there are several. No user has permissions in it, so no user gets the
/// messages of another vhost.
const SALVAGED_VHOST: &str = "salvaged";

/// A consequence of damage, for the log and for `warren check`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// A queue has lost this number of messages. Transient messages between lost ones are counted too.
    Messages { vhost: String, queue: String, count: u64 },
    /// Damage has left no trace of what it has hit.
    UnknownRecords,
    /// The cold store has an older state, or none.
    OlderState,
    /// A log record with declarations is lost, and the cold store had no copy yet.
    Declarations,
    /// A declared object is deleted for this reason, because it refers to a lost one.
    Object(String),
    /// A queue has lost its declaration, and has this name and number of messages now.
    QueueName { vhost: String, queue: String, count: u64 },
    /// A stream continues at this offset.
    Offsets { vhost: String, queue: String, next: u64 },
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Messages { vhost, queue, count } => {
                let noun = if *count == 1 { "message" } else { "messages" };
                write!(f, "queue '{queue}' in vhost '{vhost}' loses {count} {noun}")
            }
            Self::UnknownRecords => f.write_str(
                "log records of unknown content are lost: they may include the newest messages of any queue, \
                 acknowledgements and recent declarations, beyond the counted losses",
            ),
            Self::OlderState => f.write_str(
                "recent changes of the cold store are lost: queues and messages may be missing beyond the counted \
                 losses, and acknowledged messages may be delivered again",
            ),
            Self::Declarations => f.write_str(
                "a recent change of declarations is lost: import the definitions again, and check that deleted \
                 users and permissions have not returned",
            ),
            Self::Object(reason) => f.write_str(reason),
            Self::QueueName { vhost, queue, count } => write!(
                f,
                "the declaration of a queue is lost: its {count} intact messages are kept in queue '{queue}' in \
                 vhost '{vhost}'; declare the queue again and move them there"
            ),
            Self::Offsets { vhost, queue, next } => write!(
                f,
                "stream '{queue}' in vhost '{vhost}' continues at offset {next}, because its newest offsets may be \
                 lost and must not be used twice"
            ),
        }
    }
}

/// The result of a salvage. Both lists are empty if the data is intact.
#[derive(Clone, Debug, Default)]
pub struct SalvageReport {
    /// The damaged places.
    pub damage: Vec<String>,
    /// The consequences of the damage.
    pub losses: Vec<Loss>,
}

/// The observations of a salvage.
#[derive(Default)]
pub(crate) struct Salvage {
    report: SalvageReport,
    /// Whether the mark of the cold store may be older than the rest of it.
    is_store_rebuilt: bool,
    /// Whether unreadable chunks are all that the cold store lacks.
    lacks_only_chunks: bool,
    /// Number of damaged places so far that may have contained messages.
    holes: u64,
    /// Whether one of these places may have contained a transaction.
    may_lack_transaction: bool,
    queues: Map<u64, QueueTrace>,
    /// IDs of all queues with an intact declaration, including deleted ones.
    declared: BTreeSet<u64>,
    /// IDs increase, so a lost declaration has at least this one. `None` while none can be lost.
    undeclared_from: Option<u64>,
    /// Whether a node of a cluster skips the damage by itself. It must then lose nothing of which it has the only copy.
    is_automatic: bool,
    /// Whether an earlier start may have removed the traces of damage.
    was_interrupted: bool,
    /// The first damage that has cost data without a replica.
    unreplicated_damage: Option<String>,
}

#[derive(Default)]
struct QueueTrace {
    /// Messages that were in the damage.
    hit: SeqSet,
    settled: SeqSet,
    /// For each lane: the number after its last logged message, and the holes before that message.
    ends: BTreeMap<u64, (u64, u64)>,
    /// The holes before its last message that is not part of a transaction.
    holes_before_enqueue: u64,
}

impl Salvage {
    /// Begins the salvage of a node of a cluster. Without `accepts_loss`, only replicated data may be damaged.
    pub(crate) fn of_member(accepts_loss: bool, was_interrupted: bool) -> Self {
        Self { is_automatic: !accepts_loss, was_interrupted, ..Self::default() }
    }

    /// Whether the node skips damage without an order of its operator.
    pub(crate) fn is_automatic(&self) -> bool {
        self.is_automatic
    }

    pub(super) fn was_interrupted(&self) -> bool {
        self.was_interrupted
    }

    /// Notes that data without a replica is lost.
    pub(super) fn note_unreplicated_loss(&mut self) {
        if self.unreplicated_damage.is_none() {
            self.unreplicated_damage = self.report.damage.last().cloned();
        }
    }

    /// Fails if the node must not start without its operator. `has_own_queues` says whether it has durable queues
    /// without replicas.
    pub(super) fn check_automatic(&self, has_own_queues: bool) -> Result<(), StorageError> {
        // An older state may lack the declarations of such queues too.
        let needs_operator =
            self.is_automatic && (has_own_queues || self.report.losses.contains(&Loss::OlderState));
        let Some(damage) = self.unreplicated_damage.as_ref().filter(|_| needs_operator) else {
            return Ok(());
        };
        let reason = format!(
            "{damage}. The damage may affect data that no other node has a copy of: restore a backup, or \
             start with --salvage to keep everything readable; `warren check` shows what would be lost"
        );
        Err(StorageError::Unreplicated { reason })
    }

    /// Counts the messages of chunks that were dropped after the replay.
    pub(crate) fn losses_of_chunks(
        topology: &Topology,
        chunks: impl Iterator<Item = UnreadableChunk>,
    ) -> Vec<Loss> {
        let mut salvage = Self::default();
        salvage.add_cold_losses(ColdLosses { chunks: chunks.collect(), ..ColdLosses::default() });
        topology.all_queues().iter().for_each(|entry| salvage.count_losses(entry, None));
        salvage.report.losses
    }

    /// Adds the result of the cold store's salvage.
    pub(crate) fn add_cold_losses(&mut self, losses: ColdLosses) {
        self.is_store_rebuilt = losses.damage.is_some();
        self.lacks_only_chunks = losses.damage.is_none() && !losses.chunks.is_empty();
        self.report.damage.extend(losses.damage.iter().map(|error| match error {
            // The text of this error recommends a salvage.
            StorageError::DamagedStore { reason } => format!("the cold store is damaged: {reason}"),
            error => error.to_string(),
        }));
        if losses.is_outdated {
            self.note_older_state();
        }
        if !losses.chunks.is_empty() {
            let count = losses.chunks.len();
            self.report
                .damage
                .push(format!("chunks of messages in the cold store are missing or damaged: {count}"));
        }
        for (queue, first, descriptor) in losses.chunks {
            self.queues
                .entry(queue)
                .or_default()
                .hit
                .extend(Queue::seqs_in_chunk(first, &descriptor).into_iter());
        }
    }

    /// Notes damage at the current place of the replay. `is_stored` says whether the cold store covers a record.
    pub(crate) fn add_damage(
        &mut self,
        error: &StorageError,
        lost: LostRecords<'_>,
        is_stored: impl Fn(&Entry<'_>) -> bool,
    ) {
        self.report.damage.push(error.to_string());
        match lost {
            LostRecords::One(entry) if !is_stored(&entry) => self.add_damaged_record(&entry),
            LostRecords::None | LostRecords::One(_) => {}
            LostRecords::Unknown => {
                self.add_hole(true);
                self.suspect_declarations(Loss::UnknownRecords);
            }
            LostRecords::Released => self.note_older_state(),
        }
    }

    fn add_damaged_record(&mut self, entry: &Entry<'_>) {
        if entry.shard == METADATA_SHARD {
            return self.suspect_declarations(Loss::Declarations);
        }
        let changes = MessageChanges::of(entry);
        let adds_nothing = changes.is_readable && changes.published.is_empty();
        if entry.kind != record::ENQUEUE
            && (entry.kind != record::CHANGES || adds_nothing && entry.shard != TRANSACTIONS_SHARD)
        {
            return;
        }
        // The payload may name a wrong queue. That is good enough for a report, but not for the offsets of streams.
        self.add_hole(entry.shard == TRANSACTIONS_SHARD);
        let parts = changes.published;
        if parts.is_empty()
            || parts.iter().any(|(queue, _, count)| count.is_none() || !self.declared.contains(queue))
        {
            self.add_loss_once(Loss::UnknownRecords);
        }
        for (queue, first, count) in parts {
            self.queues.entry(queue).or_default().hit.insert(first, first.saturating_add(count.unwrap_or(1)));
        }
    }

    fn add_hole(&mut self, may_be_transaction: bool) {
        self.holes += 1;
        self.may_lack_transaction |= may_be_transaction;
    }

    fn note_older_state(&mut self) {
        self.add_hole(true);
        self.undeclared_from = Some(0);
        self.add_loss_once(Loss::OlderState);
        self.note_unreplicated_loss();
    }

    fn suspect_declarations(&mut self, loss: Loss) {
        let next_id = self.declared.last().map_or(0, |last| last + 1);
        self.undeclared_from.get_or_insert(next_id);
        self.add_loss_once(loss);
    }

    pub(super) fn add_loss_once(&mut self, loss: Loss) {
        if !self.report.losses.contains(&loss) {
            self.report.losses.push(loss);
        }
    }

    pub(super) fn is_store_rebuilt(&self) -> bool {
        self.is_store_rebuilt
    }

    pub(super) fn has_damage(&self) -> bool {
        !self.report.damage.is_empty()
    }

    /// Notes an intact row of the cold store or the log.
    pub(super) fn add_row(&mut self, row: &Row) {
        self.declared.extend(queue_of(row));
    }

    /// Notes the declarations in an intact record, also if the cold store covers it.
    pub(super) fn add_metadata_record(&mut self, entry: &Entry<'_>) {
        let mut payload = if entry.kind == record::METADATA_ROWS { entry.payload } else { &[] };
        while let Ok(change) = Change::decode(&mut payload) {
            if let Change::Put(row) = change {
                self.add_row(&row);
            }
        }
    }

    /// Notes the messages and settlements of a replayed record.
    pub(super) fn add_message_record(&mut self, entry: &Entry<'_>, stored_below: impl Fn(u64, u64) -> u64) {
        let changes = MessageChanges::of(entry);
        for (queue, first, count) in changes.published {
            let trace = self.queues.entry(queue).or_default();
            if entry.shard != TRANSACTIONS_SHARD {
                trace.holes_before_enqueue = self.holes;
            }
            let (end, holes) =
                trace.ends.entry(first >> LANE_BITS).or_insert_with(|| (stored_below(queue, first), 0));
            // A transaction can be logged after later messages.
            if first < *end {
                continue;
            }
            if *holes < self.holes && (1..GAP_MAX).contains(&(first - *end)) {
                trace.hit.insert(*end, first);
            }
            (*end, *holes) = (first.saturating_add(count.unwrap_or(0)), self.holes);
        }
        for (queue, ranges) in changes.settled {
            let settled = &mut self.queues.entry(queue.0).or_default().settled;
            for (first, count) in ranges.into_iter().filter(|(_, count)| *count > 0) {
                settled.insert(first, first.saturating_add(count));
            }
        }
    }

    /// Notes a row that cannot be restored, and is deleted. If it has a queue, that needs a new declaration.
    pub(super) fn add_deleted_row(&mut self, row: Option<&Row>, reason: String) {
        if let Some(id) = row.and_then(queue_of) {
            self.declared.remove(&id);
            self.undeclared_from = Some(self.undeclared_from.map_or(id, |from| from.min(id)));
        }
        if !self.has_damage() {
            self.report.damage.push("some declarations refer to missing objects".to_owned());
        }
        self.report.losses.push(Loss::Object(reason));
    }

    /// Whether a queue without a row may have lost it in the damage, and was not deleted.
    pub(super) fn may_lack_declaration(&self, id: u64) -> bool {
        self.undeclared_from.is_some_and(|from| id >= from) && !self.declared.contains(&id)
    }

    /// Returns the rows that declare a queue whose own declaration is lost. `vhosts` are those that exist.
    pub(super) fn declare(&mut self, id: u64, queue: &Queue, vhosts: &BTreeSet<String>) -> [Row; 2] {
        let vhost = vhosts.first().filter(|_| vhosts.len() == 1).map_or(SALVAGED_VHOST, String::as_str);
        let (vhost, name) = (vhost.to_owned(), format!("salvaged.{id}"));
        let mut arguments = FieldTable::default();
        if queue.has_stream_state() {
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
        }
        let count = queue.stored_count();
        self.report.losses.push(Loss::QueueName { vhost: vhost.clone(), queue: name.clone(), count });
        let row = Row::Queue {
            id: QueueId(id),
            vhost: vhost.clone(),
            name,
            durable: true,
            exclusive: None,
            auto_delete: false,
            arguments,
            home: None,
            paused: false,
            restored_below: 0,
            previous_arguments: None,
            migration: None,
        };
        [Row::Vhost { name: vhost }, row]
    }

    /// Counts the lost messages of a queue at the end of the replay. `queue` is `None` if it is not recovered here.
    pub(super) fn count_losses(&mut self, entry: &QueueEntry, queue: Option<&Queue>) {
        let Some(QueueTrace { hit, settled, .. }) = self.queues.get_mut(&entry.id.0) else { return };
        settled.ranges().into_iter().for_each(|(first, count)| hit.remove(first, first + count, drop));
        queue.into_iter().for_each(|queue| queue.remove_recovered(hit));
        let count = hit.ranges().iter().map(|(_, count)| count).sum();
        if count > 0 {
            let (vhost, queue) = (entry.vhost.to_string(), entry.name.to_string());
            self.report.losses.push(Loss::Messages { vhost, queue, count });
        }
    }

    /// Makes a recovered stream skip offsets, unless its highest offset is known. Returns whether it did.
    ///
    /// A shard logs the messages of a stream in the order of their offsets, so an intact one after all damage has a
    /// higher offset than the lost ones. Transactions are logged by another task, and can overtake or be overtaken.
    pub(super) fn protect_offsets(&mut self, entry: &QueueEntry, queue: &mut Queue, now_ms: u64) -> bool {
        let holes_before = self.queues.get(&entry.id.0).map_or(0, |trace| trace.holes_before_enqueue);
        if holes_before == self.holes && !self.may_lack_transaction {
            return false;
        }
        let Some(next) = queue.skip_offsets(now_ms) else { return false };
        let (vhost, queue) = (entry.vhost.to_string(), entry.name.to_string());
        self.report.losses.push(Loss::Offsets { vhost, queue, next });
        true
    }

    /// Returns the report. A chunk whose messages have all left their queue is no damage.
    ///
    /// The file of a large message is deleted as soon as the log has its acknowledgement, but its descriptor stays in the
    /// cold store until the next flush. After a crash in between, `warren check` would call a healthy directory damaged.
    pub(super) fn into_report(mut self) -> SalvageReport {
        if self.lacks_only_chunks && self.report.damage.len() == 1 && self.report.losses.is_empty() {
            self.report.damage.clear();
        }
        self.report
    }
}

/// Returns the ID of the queue that a row declares.
fn queue_of(row: &Row) -> Option<u64> {
    match row {
        Row::Queue { id, .. }
        | Row::HalfQueue { id, .. }
        | Row::VhostQueue { id, .. }
        | Row::Exchange { waiting_queue: Some((id, _)), .. } => Some(id.0),
        _ => None,
    }
}

/// The messages that a log record adds and settles, as far as it can be decoded.
#[derive(Default)]
struct MessageChanges {
    /// Queue, first sequence number and count.
    published: Vec<(u64, u64, Option<u64>)>,
    settled: Vec<(QueueId, Vec<SeqRange>)>,
    is_readable: bool,
}

impl MessageChanges {
    fn of(entry: &Entry<'_>) -> Self {
        // The numbers of damaged messages are still of interest.
        let read_batch = |records: &[u8]| Some(batches_of_entry(entry)(records).unwrap_or_default());
        let decoded = warren_broker::queue::record::decode(entry.kind, entry.payload, &read_batch);
        let mut changes = Self { is_readable: decoded.is_some(), ..Self::default() };
        for (queue, of_queue) in decoded.unwrap_or_default() {
            let count = |batch: &Batch| (batch.count > 0).then_some(batch.count.into());
            changes
                .published
                .extend(of_queue.appended().map(|(first, batch)| (queue.0, first, count(batch))));
            changes.settled.push((queue, of_queue.settled().collect()));
        }
        changes
    }
}
