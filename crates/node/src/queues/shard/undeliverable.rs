//! The last target of transfers: sends messages that no queue has taken to their vhost's queue for undeliverable
//! messages, and logs them.
//!
//! Such a message keeps its ticket, so it leaves its source only when that queue has stored it. While that queue does
//! not exist yet or cannot be reached, the messages wait here and their source sends no more.
//!
//! If only some targets lack a message, each of them gets an undeliverable message with its name. That is how the broker
//! remembers which targets have a message, across retries and restarts.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::arguments::Overflow;
use warren_broker::batch::{self, Message};
use warren_broker::debug_unreachable;
use warren_broker::exit::Exit;
use warren_broker::ids::QueueId;
use warren_broker::queue::{Options, Usage};
use warren_broker::role::QueueRole;
use warren_broker::source::Source;
use warren_broker::topology::{Command, QueueEntry};
use warren_broker::undeliverable::{ObjectName, Reason, SourceKind, Undeliverable};
use warren_config::Config;
use warren_protocol::properties::Properties;
use warren_protocol::translation::MqttQueue;

use super::Slot;
use super::blockers::{Blocker, Blockers};
use super::transfer_routing::routing_keys;
use crate::base::clock::Clock;
use crate::base::current_topology::CurrentTopology;
use crate::base::inputs::MetadataInput;
use crate::base::refused_publishes::RefusalReason;
use crate::base::resources::Resources;
use crate::base::resources::quotas::charged_queue;
use crate::base::shared::Shared;
use crate::base::statistics::Statistics;
use crate::base::ticket::{MissingCopy, Origin, Refusal, Ticket};
use crate::queues::transfer::TransferBatches;

const REPORT_INTERVAL_MS: u64 = 60_000;
/// Time after which the creation of a missing queue is requested again.
const CREATE_INTERVAL_MS: u64 = 1000;

#[derive(Default)]
pub(super) struct UndeliverableMessages {
    /// By source queue, or by target for a [`MissingCopy`]; and by whether they are retried automatically.
    unsent: BTreeMap<(QueueId, bool), Unsent>,
    reports: Reports,
}

struct Unsent {
    vhost: Arc<str>,
    messages: Vec<(Bytes, Arc<Ticket>)>,
    bytes: usize,
    /// An attempt to send the messages has failed.
    is_stalled: bool,
    /// While the queue for these messages is missing: when to ask for it again.
    create_at_ms: Option<u64>,
}

impl UndeliverableMessages {
    /// Counts and logs a message that is not kept, and ends its pending target on the ticket.
    pub(super) fn give_up(
        &mut self,
        current_topology: &CurrentTopology,
        statistics: &Statistics,
        source: &Arc<QueueEntry>,
        reason: Reason,
        ticket: &Ticket,
    ) {
        ticket.mark_undeliverable(reason);
        // Alerts watch the counters of the node. Drops on purpose appear only in those of their source.
        if current_topology.snapshot().keeps_undeliverable(source) {
            statistics.count_undeliverable(1, 1);
        }
        self.reports.add(
            source.id,
            || ReportedSource::of(source),
            Event::Undeliverable { reason, is_kept: false },
            1,
        );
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
        let wrap = || description.wrap(message, now_ms);
        self.add_with(shared, source, description.reason, message.persistent, ticket, wrap);
    }

    /// Like [`Self::add`]. `wrap` returns the record to keep.
    fn add_with(
        &mut self,
        shared: &Shared,
        source: &Arc<QueueEntry>,
        reason: Reason,
        is_persistent: bool,
        ticket: Arc<Ticket>,
        wrap: impl FnOnce() -> Vec<u8>,
    ) {
        // Nothing is wrong with a message whose target is unavailable, so it must arrive as if it had waited in its source.
        let is_at_least_once = ticket.is_at_least_once() || reason == Reason::TargetUnavailable;
        let key = (source.id, is_at_least_once);
        // No queue holds back refused publishes, and their publishers have got a nack.
        let is_excess = ticket.origin() == Origin::RefusedPublish
            && self.unsent.get(&key).is_some_and(|unsent| unsent.bytes > shared.config.limits.mailbox_bytes);
        if is_excess
            || !is_at_least_once
                && !is_kept(&shared.live_config, &shared.current_topology, source, &ticket, is_persistent)
        {
            return self.give_up(&shared.current_topology, &shared.statistics, source, reason, &ticket);
        }
        ticket.mark_undeliverable(reason);
        shared.statistics.count_undeliverable(1, 0);
        self.reports.add(
            source.id,
            || ReportedSource::of(source),
            Event::Undeliverable { reason, is_kept: true },
            1,
        );
        self.keep(shared, key, &source.vhost, wrap(), ticket);
    }

    fn keep(
        &mut self,
        shared: &Shared,
        key: (QueueId, bool),
        vhost: &Arc<str>,
        record: Vec<u8>,
        ticket: Arc<Ticket>,
    ) {
        let (record, (_, is_at_least_once)) = (Bytes::from(record), key);
        if is_at_least_once && let Some((description, original)) = Undeliverable::open(&record) {
            let queue = charged_queue(&shared.topology(), vhost, &description.source_name());
            let usage = Usage { messages: 1, bytes: batch::body_length(&original).into() };
            shared.resources.storage.of(vhost).add_waiting(queue, usage, shared.clock.steady_ms());
        }
        let unsent = self.unsent.entry(key).or_insert_with(|| Unsent {
            vhost: Arc::clone(vhost),
            messages: Vec::new(),
            bytes: 0,
            is_stalled: false,
            create_at_ms: None,
        });
        unsent.bytes += record.len();
        unsent.messages.push((record, ticket));
    }

    /// Adds a message that a full, deleted or unavailable target lacks.
    pub(super) fn add_refused(&mut self, shared: &Shared, refusal: Refusal, now_ms: u64) {
        let Refusal { sender, ticket, target, is_unavailable, record } = refusal;
        let (noted, queue) = (ticket.name_of(target), shared.topology().queue_by_id(target).cloned());
        // A shard deletes a queue a moment before the topology does.
        let may_be_full = queue.as_ref().is_some_and(|queue| {
            queue.settings.overflow != Overflow::DropHead || queue.settings.is_at_least_once
        });
        let reason = match (is_unavailable && queue.is_some(), may_be_full) {
            (true, _) => Reason::TargetUnavailable,
            (false, true) => Reason::TargetFull,
            (false, false) => Reason::TargetDeleted,
        };
        // The queue that forwards the messages of a transaction is not their source. Otherwise its readers could see
        // them, and a retry would send them to its dead-letter exchange.
        if let (Origin::Forward { .. }, Some(name)) = (ticket.origin(), &noted) {
            let copy = MissingCopy::of_commit(&sender.vhost, target, name, record);
            return self.add_missing(shared, copy, ticket, now_ms);
        }
        let is_routed = noted.is_some();
        let name = noted.or_else(|| queue.map(|queue| queue.object_name()));
        let Some((message, _)) = batch::read(&record) else {
            debug_unreachable!("a refused message is a valid record");
            return ticket.target_done();
        };
        let wrap = || {
            let description = Undeliverable {
                is_routed,
                ..describe(&shared.clock, &sender.object_name(), reason, &message, now_ms)
            };
            match &name {
                Some(name) => description.wrap_for(name, &message, now_ms),
                None => description.wrap(&message, now_ms),
            }
        };
        self.add_with(shared, &sender, reason, message.persistent, ticket, wrap);
    }

    /// Like [`Self::add`], for a message that is kept whatever its delivery mode: its sender is about to learn that it has
    /// arrived, and will forget it.
    pub(super) fn add_missing(
        &mut self,
        shared: &Shared,
        copy: MissingCopy,
        ticket: Arc<Ticket>,
        now_ms: u64,
    ) {
        let MissingCopy { vhost, source, target, target_name, reason, is_at_least_once, record } = copy;
        let Some((message, _)) = batch::read(&record) else {
            debug_unreachable!("a missing copy is a valid record");
            return ticket.target_done();
        };
        // An MQTT session that has ended wants no messages, and devices would fill the queue all day.
        if reason == Reason::TargetDeleted && MqttQueue::of_name(&target_name.name).is_some() {
            shared.failures.count_refused(RefusalReason::QueueDeleted, &vhost, None, 1);
            return ticket.target_done();
        }
        let is_kept = is_at_least_once || shared.live_config.load().undeliverable.is_kept;
        shared.statistics.count_undeliverable(1, u64::from(!is_kept));
        let named = || ReportedSource {
            vhost: Arc::clone(&vhost),
            object: source.clone(),
            dead_letter_exchange: None,
        };
        self.reports.add(target, named, Event::Undeliverable { reason, is_kept }, 1);
        if !is_kept {
            return ticket.target_done();
        }
        let description = Undeliverable {
            is_routed: reason != Reason::Refused || source.kind == SourceKind::Queue,
            ..describe(&shared.clock, &source, reason, &message, now_ms)
        };
        let wrapped = description.wrap_for(&target_name, &message, now_ms);
        self.keep(shared, (target, is_at_least_once), &vhost, wrapped, ticket);
    }

    /// Adds the messages to `batches` where that is possible, and writes the log lines that are due. Returns the
    /// sources that were stalled and may continue.
    pub(super) fn send(
        &mut self,
        shared: &Shared,
        batches: &mut TransferBatches,
        blockers: &mut Blockers,
        now_ms: u64,
    ) -> Vec<QueueId> {
        self.reports.write(now_ms);
        let mut resumed = Vec::new();
        self.unsent.retain(|(id, is_at_least_once), unsent| {
            let is_sent = unsent.send(shared, *is_at_least_once, batches, blockers, now_ms);
            resumed.extend((is_sent && unsent.is_stalled).then_some(*id));
            unsent.is_stalled = true;
            !is_sent
        });
        resumed
    }

    /// Whether a queue must keep its next dead letters, which bounds the memory for those that wait here.
    pub(super) fn is_stalled(&self, id: QueueId) -> bool {
        self.unsent.range((id, false)..=(id, true)).any(|(_, unsent)| unsent.is_stalled)
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(super) fn next_report_ms(&self) -> Option<u64> {
        self.reports.next_ms
    }

    /// Returns when [`Self::send`] must run although no blocker has ended.
    #[inline]
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        if self.unsent.is_empty() {
            return self.reports.next_ms;
        }
        let due_ms = |unsent: &Unsent| if unsent.is_stalled { unsent.create_at_ms } else { Some(0) };
        self.unsent.values().filter_map(due_ms).chain(self.reports.next_ms).min()
    }

    /// Counts and logs messages that the limits have removed from a queue for undeliverable messages.
    pub(super) fn report_evicted(&mut self, statistics: &Statistics, queue: &Arc<QueueEntry>, count: u64) {
        statistics.count_undeliverable(0, count);
        self.reports.add(queue.id, || ReportedSource::of(queue), Event::Evicted, count);
    }
}

impl Unsent {
    /// Returns whether the messages have left.
    fn send(
        &mut self,
        shared: &Shared,
        is_at_least_once: bool,
        batches: &mut TransferBatches,
        blockers: &mut Blockers,
        now_ms: u64,
    ) -> bool {
        let vhost = &*self.vhost;
        let purpose = if is_at_least_once { QueueRole::AtLeastOnce } else { QueueRole::Undeliverable };
        let topology = shared.topology();
        let (has_vhost, queue) = (topology.has_vhost(vhost), topology.vhost_queue(vhost, purpose).cloned());
        if !has_vhost {
            self.messages.iter().for_each(|(_, ticket)| ticket.target_done());
            return true;
        }
        self.create_at_ms.take_if(|at_ms| queue.is_some() || *at_ms <= now_ms);
        if queue.is_none() && self.create_at_ms.is_none() {
            self.create_at_ms = Some(now_ms + CREATE_INTERVAL_MS);
            let create = Command::CreateUndeliverableQueue { vhost: vhost.to_owned(), is_at_least_once };
            shared.metadata.push(MetadataInput::Apply(Box::new(create), oneshot::channel().0));
        }
        // Undeliverable messages do not wait for room in the mailbox, because that could be a deadlock. The mailbox may
        // be full of commits of half messages. Each stays there until its message has arrived, and that message would
        // wait for them to leave.
        let target = queue.map(|queue| queue.target());
        let Some(target) = target.filter(|it| !blockers.note(Blocker::of_backlog(&shared.queues, *it)))
        else {
            // The queue may be created, or deleted with its vhost.
            blockers.note(Some(Blocker::Topology(topology.version())));
            return false;
        };
        for (record, ticket) in &self.messages {
            for message in batch::messages(record) {
                batches.add(Source::DeadLetters, &[target], &message, 0, Some(ticket));
            }
        }
        true
    }
}

/// Whether an undeliverable message from this source is kept, and not only counted and logged.
pub(super) fn is_kept(
    live_config: &ArcSwap<Config>,
    current_topology: &CurrentTopology,
    source: &QueueEntry,
    ticket: &Ticket,
    is_persistent: bool,
) -> bool {
    // Exchanges store their waiting messages whatever the delivery mode.
    ticket.is_at_least_once()
        || (is_persistent || source.role.serves_exchange())
            && live_config.load().undeliverable.is_kept
            && current_topology.snapshot().keeps_undeliverable(source)
}

/// Describes a message that was to take the exchange and the routing keys that it has.
pub(super) fn describe(
    clock: &Clock,
    source: &ObjectName,
    reason: Reason,
    message: &Message<'_>,
    now_ms: u64,
) -> Undeliverable {
    let properties = Properties::parse(message.header).unwrap_or_default();
    Undeliverable {
        reason,
        at_ms: clock.to_unix_ms(now_ms),
        source_kind: source.kind,
        source: source.name.to_string(),
        exchange: String::from_utf8_lossy(message.exchange).into_owned(),
        routing_keys: routing_keys(message, &properties).into_iter().map(str::to_owned).collect(),
        original_routing_key: String::from_utf8_lossy(message.routing_key).into_owned(),
        queue: None,
        due_at_ms: None,
        is_uncommitted: false,
        is_routed: false,
    }
}

/// Adds the configured limits to the options if they are those of a queue for undeliverable messages.
pub(super) fn with_limits(
    mut options: Options,
    entry: &QueueEntry,
    config: &Config,
    resources: &Resources,
) -> Options {
    if entry.role == QueueRole::Undeliverable {
        options.settings.message_ttl_ms = Some(config.undeliverable.age_max_s * 1000);
        options.settings.max_length_bytes = Some(resources.undeliverable_bytes_max(config));
    }
    options
}

/// Returns how many messages the limits have removed so far, if this is a queue for undeliverable messages.
#[inline]
pub(super) fn evicted(slot: &Slot) -> u64 {
    if slot.entry.role != QueueRole::Undeliverable {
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

/// The object that a log line names. It may no longer exist.
struct ReportedSource {
    vhost: Arc<str>,
    object: ObjectName,
    dead_letter_exchange: Option<String>,
}

impl ReportedSource {
    fn of(queue: &QueueEntry) -> Self {
        let dead_letter_exchange = queue.settings.dead_letter_exchange.as_deref().map(str::to_owned);
        Self { vhost: Arc::clone(&queue.vhost), object: queue.object_name(), dead_letter_exchange }
    }
}

struct Report {
    source: ReportedSource,
    count: u64,
    due_ms: u64,
}

impl Reports {
    fn add(&mut self, id: QueueId, source: impl FnOnce() -> ReportedSource, event: Event, count: u64) {
        let report = self.open.entry((id, event)).or_insert_with(|| {
            self.next_ms = Some(0);
            Report { source: source(), count: 0, due_ms: 0 }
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

fn write_line(source: &ReportedSource, event: Event, count: u64) {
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
        "were dropped, because they are transient or keeping undeliverable messages is disabled"
    };
    let [source_queue, source_exchange] = [false, true].map(|is_exchange| {
        (is_exchange == (source.object.kind == SourceKind::Exchange)).then_some(&*source.object.name)
    });
    let remedy = reason.remedy();
    tracing::warn!(
        vhost,
        source_queue,
        source_exchange,
        dead_letter_exchange = source.dead_letter_exchange.as_deref(),
        reason = reason.name(),
        count,
        "undeliverable messages {fate}; {remedy}"
    );
}
