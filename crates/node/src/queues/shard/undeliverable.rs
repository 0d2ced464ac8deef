//! The last target of transfers: sends messages that no queue has taken to their vhost's queue for undeliverable
//! messages, and logs them.
//!
//! Such a message keeps its ticket, so it leaves its source only when that queue has stored it. While that queue does
//! not exist yet or cannot be reached, the messages wait here and their source sends no more.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_core::broker::arguments::Overflow;
use warren_core::broker::batch::Message;
use warren_core::broker::exit::Exit;
use warren_core::broker::ids::QueueId;
use warren_core::broker::queue::Options;
use warren_core::broker::topology::{Command, QueueEntry, VhostQueue};
use warren_core::broker::undeliverable::{Reason, SourceKind, Undeliverable};
use warren_core::broker::{batch, delay};
use warren_core::protocol::properties::{self, Properties};

use super::Slot;
use super::transfer_routing::routing_keys;
use crate::base::inputs::MetadataInput;
use crate::base::requests::PublishSource;
use crate::base::shared::Shared;
use crate::base::ticket::{Origin, Refusal, Ticket};
use crate::queues::transfer::TransferBatches;

const REPORT_INTERVAL_MS: u64 = 60_000;
/// Time after which the creation of a missing queue is requested again.
const CREATE_INTERVAL_MS: u64 = 1000;

#[derive(Default)]
pub(super) struct UndeliverableMessages {
    /// By source queue.
    unsent: BTreeMap<QueueId, Unsent>,
    reports: Reports,
}

struct Unsent {
    source: Arc<QueueEntry>,
    messages: Vec<(Vec<u8>, Arc<Ticket>)>,
    bytes: usize,
    /// An attempt to send the messages has failed.
    is_stalled: bool,
    create_at_ms: u64,
}

impl UndeliverableMessages {
    /// Counts and logs a message that is not kept, and ends its pending target on the ticket.
    pub(super) fn give_up(
        &mut self,
        shared: &Shared,
        source: &Arc<QueueEntry>,
        reason: Reason,
        ticket: &Ticket,
    ) {
        ticket.mark_undeliverable(reason);
        // Alerts watch the counters of the node. Drops on purpose appear only in those of their source.
        if shared.topology().keeps_undeliverable(source) {
            shared.statistics.count_undeliverable(1, 1);
        }
        self.reports.add(source, Event::Undeliverable { reason, is_kept: false }, 1);
        ticket.target_done();
    }

    /// Takes over a pending target of the ticket. The message is counted and logged, and kept unless it is transient or
    /// its user drops such messages on purpose.
    pub(super) fn add(
        &mut self,
        shared: &Shared,
        source: &Arc<QueueEntry>,
        description: &Undeliverable,
        message: &Message<'_>,
        ticket: Arc<Ticket>,
        now_ms: u64,
    ) {
        // No queue holds back refused publishes, and their publishers have got a nack.
        let is_excess = ticket.origin() == Origin::RefusedPublish
            && self
                .unsent
                .get(&source.id)
                .is_some_and(|unsent| unsent.bytes > shared.config.limits.mailbox_bytes);
        let reason = description.reason;
        if is_excess || !is_kept(shared, source, message.persistent) {
            return self.give_up(shared, source, reason, &ticket);
        }
        ticket.mark_undeliverable(reason);
        shared.statistics.count_undeliverable(1, 0);
        self.reports.add(source, Event::Undeliverable { reason, is_kept: true }, 1);
        let unsent = self.unsent.entry(source.id).or_insert_with(|| Unsent {
            source: Arc::clone(source),
            messages: Vec::new(),
            bytes: 0,
            is_stalled: false,
            create_at_ms: 0,
        });
        let record = description.wrap(message, now_ms);
        unsent.bytes += record.len();
        unsent.messages.push((record, ticket));
    }

    /// Adds a message that a full or deleted target has returned.
    pub(super) fn add_refused(&mut self, shared: &Shared, refusal: Refusal, now_ms: u64) {
        let Refusal { sender, ticket, target, record } = refusal;
        let Some((mut message, _)) = batch::read(&record) else { return ticket.target_done() };
        // A shard deletes a queue a moment before the topology does.
        let may_be_full = |queue: &&Arc<QueueEntry>| queue.settings.overflow != Overflow::DropHead;
        let queue =
            shared.topology().queue_by_id(target).filter(may_be_full).map(|queue| queue.name.to_string());
        let reason = if queue.is_some() { Reason::TargetFull } else { Reason::TargetDeleted };
        // On the way to a delayed exchange, the due time is the end of the delay and not of the time to live.
        let is_delayed = queue.is_none() && delay::delay_ms(properties::headers(message.header)).is_some();
        let due_at_ms = message.due_at_ms.take_if(|_| is_delayed);
        let description =
            Undeliverable { queue, due_at_ms, ..describe(shared, &sender, reason, &message, now_ms) };
        self.add(shared, &sender, &description, &message, ticket, now_ms);
    }

    /// Adds the messages to `batches` where that is possible, and writes the log lines that are due. Returns the
    /// sources that were stalled and may continue.
    pub(super) fn send(
        &mut self,
        shared: &Shared,
        batches: &mut TransferBatches,
        now_ms: u64,
    ) -> Vec<QueueId> {
        self.reports.write(now_ms);
        let mut resumed = Vec::new();
        self.unsent.retain(|id, unsent| {
            let is_sent = unsent.send(shared, batches, now_ms);
            resumed.extend((is_sent && unsent.is_stalled).then_some(*id));
            unsent.is_stalled = true;
            !is_sent
        });
        resumed
    }

    /// Whether a queue must keep its next dead letters, which bounds the memory for those that wait here.
    pub(super) fn is_stalled(&self, id: QueueId) -> bool {
        self.unsent.get(&id).is_some_and(|unsent| unsent.is_stalled)
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(super) fn next_report_ms(&self) -> Option<u64> {
        self.reports.next_ms
    }

    /// Counts and logs messages that the limits have removed from a queue for undeliverable messages.
    pub(super) fn report_evicted(&mut self, shared: &Shared, queue: &Arc<QueueEntry>, count: u64) {
        shared.statistics.count_undeliverable(0, count);
        self.reports.add(queue, Event::Evicted, count);
    }
}

impl Unsent {
    /// Returns whether the messages have left.
    fn send(&mut self, shared: &Shared, batches: &mut TransferBatches, now_ms: u64) -> bool {
        let (vhost, is_at_least_once) = (&*self.source.vhost, self.source.settings.is_at_least_once);
        let purpose = if is_at_least_once { VhostQueue::AtLeastOnce } else { VhostQueue::Undeliverable };
        let topology = shared.topology();
        let (has_vhost, queue) = (topology.has_vhost(vhost), topology.vhost_queue(vhost, purpose).cloned());
        drop(topology);
        if !has_vhost {
            self.messages.iter().for_each(|(_, ticket)| ticket.target_done());
            return true;
        }
        if queue.is_none() && now_ms >= self.create_at_ms {
            self.create_at_ms = now_ms + CREATE_INTERVAL_MS;
            let create = Command::CreateUndeliverableQueue { vhost: vhost.to_owned(), is_at_least_once };
            shared.metadata.push(MetadataInput::Apply(Box::new(create), oneshot::channel().0));
        }
        // Undeliverable messages do not wait for room in the mailbox, because that could be a deadlock. The mailbox may
        // be full of commits of half messages. Each stays there until its message has arrived, and that message would
        // wait for them to leave.
        let Some(target) =
            queue.map(|queue| queue.target()).filter(|target| !shared.has_dead_letter_backlog(*target))
        else {
            return false;
        };
        for (record, ticket) in &self.messages {
            for message in batch::messages(record) {
                batches.add(PublishSource::DeadLetters, &[target], &message, 0, Some(ticket));
            }
        }
        true
    }
}

/// Whether an undeliverable message from this source is kept, and not only counted and logged.
pub(super) fn is_kept(shared: &Shared, source: &QueueEntry, is_persistent: bool) -> bool {
    // Exchanges store their waiting messages whatever the delivery mode.
    source.settings.is_at_least_once
        || (is_persistent || source.delay_queue_of.is_some())
            && shared.live_config.load().undeliverable.is_kept
            && shared.topology().keeps_undeliverable(source)
}

/// Describes a message that was to take the exchange and the routing keys that it has.
pub(super) fn describe(
    shared: &Shared,
    source: &QueueEntry,
    reason: Reason,
    message: &Message<'_>,
    now_ms: u64,
) -> Undeliverable {
    let properties = Properties::parse(message.header).unwrap_or_default();
    Undeliverable {
        reason,
        at_ms: shared.clock.to_unix_ms(now_ms),
        source_kind: if source.delay_queue_of.is_some() { SourceKind::Exchange } else { SourceKind::Queue },
        source: source.name.to_string(),
        exchange: String::from_utf8_lossy(message.exchange).into_owned(),
        routing_keys: routing_keys(message, &properties).into_iter().map(str::to_owned).collect(),
        original_routing_key: String::from_utf8_lossy(message.routing_key).into_owned(),
        queue: None,
        due_at_ms: None,
        is_uncommitted: false,
    }
}

/// Adds the configured limits to the options if they are those of a queue for undeliverable messages.
pub(super) fn with_limits(options: Options, entry: &QueueEntry, shared: &Shared) -> Options {
    if entry.vhost_queue != Some(VhostQueue::Undeliverable) {
        return options;
    }
    Options {
        message_ttl_ms: Some(shared.config.undeliverable.age_max_s * 1000),
        max_length_bytes: Some(shared.resources.undeliverable_bytes_max(&shared.config)),
        ..options
    }
}

/// Returns how many messages the limits have removed so far, if this is a queue for undeliverable messages.
#[inline]
pub(super) fn evicted(slot: &Slot) -> u64 {
    if slot.entry.vhost_queue != Some(VhostQueue::Undeliverable) {
        return 0;
    }
    let flow = slot.queue.flow();
    flow.count(Exit::Expired) + flow.count(Exit::DropHead)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Undeliverable { reason: Reason, is_kept: bool },
    Evicted,
}

/// Writes one log line for each queue, event and minute: the first at once, the next with the count since then.
#[derive(Default)]
struct Reports {
    open: BTreeMap<(QueueId, Event), Report>,
    /// The earliest time at which a report is due.
    next_ms: Option<u64>,
}

struct Report {
    source: Arc<QueueEntry>,
    count: u64,
    due_ms: u64,
}

impl Reports {
    fn add(&mut self, source: &Arc<QueueEntry>, event: Event, count: u64) {
        let report = self.open.entry((source.id, event)).or_insert_with(|| {
            self.next_ms = Some(0);
            Report { source: Arc::clone(source), count: 0, due_ms: 0 }
        });
        report.count += count;
    }

    fn write(&mut self, now_ms: u64) {
        if self.next_ms.is_none_or(|next_ms| next_ms > now_ms) {
            return;
        }
        self.open.retain(|_, report| report.count > 0 || report.due_ms > now_ms);
        for ((_, event), report) in self.open.iter_mut().filter(|(_, report)| report.due_ms <= now_ms) {
            write_line(&report.source, *event, std::mem::take(&mut report.count));
            report.due_ms = now_ms + REPORT_INTERVAL_MS;
        }
        self.next_ms = self.open.values().map(|report| report.due_ms).min();
    }
}

fn write_line(source: &QueueEntry, event: Event, count: u64) {
    let vhost = &*source.vhost;
    let Event::Undeliverable { reason, is_kept } = event else {
        return tracing::warn!(
            vhost,
            count,
            "the oldest undeliverable messages were dropped: retry or delete the others, or raise \
             undeliverable.age_max_s and undeliverable.bytes_max"
        );
    };
    let fate = if is_kept {
        "are kept (warren undeliverable list)"
    } else {
        "were dropped, because they are transient or keeping is turned off"
    };
    let source_exchange = source.delay_queue_of.as_deref();
    let source_queue = source_exchange.is_none().then_some(&*source.name);
    let remedy = reason.remedy();
    tracing::warn!(
        vhost,
        source_queue,
        source_exchange,
        dead_letter_exchange = source.settings.dead_letter_exchange.as_deref(),
        reason = reason.name(),
        count,
        "undeliverable messages {fate}; {remedy}"
    );
}
