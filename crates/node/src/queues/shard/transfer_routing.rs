//! Finds the new header and the targets of a message that leaves a queue for others.

use std::sync::Arc;

use warren_broker::batch::{Message, Role};
use warren_broker::dead_letter::{Death, automatic_deaths_after, dead_letter_header, visited_queues};
use warren_broker::exit::Exit;
use warren_broker::ids::TargetQueue;
use warren_broker::queue::DeathReason;
use warren_broker::role::QueueRole;
use warren_broker::source::Source;
use warren_broker::topology::{QueueEntry, RouteError, RouteInfo, RouteQuery, remove_repeated_keys};
use warren_broker::undeliverable::{Reason, Undeliverable};
use warren_broker::{batch, delay, named};
use warren_config::Config;
use warren_protocol::properties::Properties;
use warren_protocol::table;

use super::dead_letters::Transfers;
use super::undeliverable;
use crate::base::clock::Clock;
use crate::base::current_topology::CurrentTopology;
use crate::base::routing::route_query;
use crate::base::shared::Shared;
use crate::base::ticket::Ticket;
use crate::queues::transfer::TransferBatches;

pub(super) struct Transfer<'a> {
    original: Message<'a>,
    header: Vec<u8>,
    /// Waiting queues, if the message asks for a delay.
    waiting_queues: Vec<TargetQueue>,
    cause: Cause<'a>,
    /// For a message that its queue leaves behind: when its time to live ends.
    expires_at_ms: Option<u64>,
    /// Set if no queue can take the message.
    failure: Option<Reason>,
}

#[derive(Clone, Copy)]
enum Cause<'a> {
    DeadLetter {
        exchange: &'a [u8],
        routing_key: &'a [u8],
        automatic_deaths: u8,
    },
    /// The message can only return to its queue. It has exceeded the delivery limit without a dead-letter exchange, or
    /// its queue has expired and it never would.
    NoWayOn,
    DelayOver,
    /// A half message.
    Commit,
}

impl<'a> Transfer<'a> {
    fn failed(original: Message<'a>, cause: Cause<'a>, reason: Reason) -> Self {
        Self {
            original,
            header: original.header.to_vec(),
            waiting_queues: Vec::new(),
            cause,
            expires_at_ms: None,
            failure: Some(reason),
        }
    }

    pub(super) fn waiting_queues(&self) -> &[TargetQueue] {
        &self.waiting_queues
    }

    pub(super) fn failure(&self) -> Option<Reason> {
        self.failure
    }

    /// Whether the message is a dead letter of an at-least-once queue, now or from before its delay.
    pub(super) fn is_at_least_once(&self, source: &QueueEntry) -> bool {
        source.settings.is_at_least_once || self.original.role == Role::AtLeastOnce
    }

    /// Returns what the source counts when the targets have stored the message.
    pub(super) fn exit(&self) -> Exit {
        match self.cause {
            Cause::DeadLetter { .. } => Exit::DeadLettered,
            Cause::NoWayOn => Exit::Undeliverable(self.failure.unwrap_or(Reason::DeliveryLimit)),
            Cause::DelayOver => Exit::Due,
            Cause::Commit => Exit::Committed,
        }
    }

    /// Returns the message as its targets get it.
    fn message(&self, now_ms: u64) -> Message<'_> {
        let header = &self.header[..];
        match self.cause {
            Cause::DeadLetter { exchange, routing_key, automatic_deaths } => Message {
                exchange,
                routing_key,
                header,
                automatic_deaths,
                enqueued_ms: now_ms,
                due_at_ms: None,
                ..self.original
            },
            Cause::NoWayOn => self.original,
            Cause::DelayOver | Cause::Commit => delay::release_message(&self.original, header, now_ms),
        }
    }

    /// Returns what the queue for undeliverable messages stores.
    pub(super) fn describe(
        &self,
        clock: &Clock,
        source: &QueueEntry,
        reason: Reason,
        now_ms: u64,
    ) -> (Undeliverable, Message<'_>) {
        let message = self.message(now_ms);
        let is_orphan = source.role == QueueRole::Orphan;
        // `BCC` of a message that has waited in an exchange is only in its old header.
        let routed = if source.role.serves_exchange() { self.original } else { message };
        let description = Undeliverable {
            original_routing_key: String::from_utf8_lossy(self.original.routing_key).into_owned(),
            queue: matches!(self.cause, Cause::NoWayOn).then(|| source.name.to_string()),
            due_at_ms: self
                .original
                .due_at_ms
                .filter(|_| is_orphan && matches!(self.cause, Cause::DelayOver))
                .or(self.expires_at_ms),
            is_uncommitted: is_orphan && matches!(self.cause, Cause::Commit),
            ..undeliverable::describe(clock, &source.object_name(), reason, &routed, now_ms)
        };
        // The message may have reached a delayed exchange through other exchanges.
        let exchange = source.exchange().map_or(description.exchange, str::to_owned);
        (Undeliverable { exchange, ..description }, message)
    }

    /// Adds the message for its targets and for its waiting queues.
    pub(super) fn add_to(
        self,
        batches: &mut TransferBatches,
        source: Source,
        targets: &[TargetQueue],
        copies: u32,
        ticket: &Arc<Ticket>,
        now_ms: u64,
    ) {
        let (header, message) = (&self.header[..], self.message(now_ms));
        batches.add(source, targets, &message, copies, Some(ticket));
        if !self.waiting_queues.is_empty() {
            let with_bcc = matches!(self.cause, Cause::Commit)
                .then(|| named::committed_header(self.original.header, true))
                .flatten();
            let message = Message { header: with_bcc.as_deref().unwrap_or(header), ..message };
            let delayed = delay::delay_transferred(&message, ticket.is_at_least_once());
            batches.add(source, &self.waiting_queues, &delayed, copies, Some(ticket));
        }
    }
}

impl Transfers {
    /// Prepares a message that leaves its queue, and finds its targets. Returns `None` if its queue drops it.
    pub(super) fn prepare_transfer<'a>(
        &mut self,
        shared: &Shared,
        source: &'a QueueEntry,
        reason: DeathReason,
        record: &'a [u8],
        now_ms: u64,
        targets: &mut Vec<TargetQueue>,
    ) -> Option<Transfer<'a>> {
        let Some(exchange) = source.exchange() else {
            return self.dead_letter_transfer(shared, source, reason, record, now_ms, targets);
        };
        let (original, _) = batch::read(record)?;
        let is_delay_over = !original.role.is_transactional();
        let (header, cause) = if is_delay_over {
            (delay::released_header(original.header), Cause::DelayOver)
        } else {
            (named::committed_header(original.header, false), Cause::Commit)
        };
        let Some(header) = header else {
            return Some(Transfer::failed(original, cause, Reason::InvalidHeaders));
        };
        if source.role == QueueRole::Orphan {
            return Some(Transfer { header, ..Transfer::failed(original, cause, Reason::SourceDeleted) });
        }
        // Keys in `BCC` are used for routing, but are not in the new header.
        let routed = self.route_transfer(shared, source, exchange, &original, is_delay_over, targets);
        let failure = failure_of(&routed, targets);
        let RouteInfo { waiting_queues, own_waiting_queue, .. } = routed.unwrap_or_default();
        let is_undelayed = !is_delay_over && own_waiting_queue.is_some() && waiting_queues.is_empty();
        let header = is_undelayed.then(|| named::undelayed_header(&header)).flatten().unwrap_or(header);
        Some(Transfer { original, header, waiting_queues, cause, expires_at_ms: None, failure })
    }

    fn dead_letter_transfer<'a>(
        &mut self,
        shared: &Shared,
        entry: &'a QueueEntry,
        reason: DeathReason,
        record: &'a [u8],
        now_ms: u64,
        targets: &mut Vec<TargetQueue>,
    ) -> Option<Transfer<'a>> {
        let (original, _) = batch::read(record)?;
        let Some(exchange) = entry.settings.dead_letter_exchange.as_deref() else {
            let failed = || Transfer::failed(original, Cause::NoWayOn, Reason::DeliveryLimit);
            return (reason == DeathReason::DeliveryLimit).then(failed);
        };
        let routing_key = entry.settings.dead_letter_routing_key.as_deref();
        let death = Death { queue: &entry.name, reason, at_ms: shared.clock.to_unix_ms(now_ms), routing_key };
        let routing_key = routing_key.map_or(original.routing_key, str::as_bytes);
        let automatic_deaths = automatic_deaths_after(&original, &death);
        let cause = Cause::DeadLetter { exchange: exchange.as_bytes(), routing_key, automatic_deaths };
        let header = dead_letter_header(&original, &death).filter(|header| Properties::parse(header).is_ok());
        let Some(header) = header else {
            return Some(Transfer::failed(original, cause, Reason::InvalidHeaders));
        };
        if reason == DeathReason::QueueExpired {
            // Leftovers are kept whatever their delivery mode, like the messages that wait in a delayed exchange.
            let original = Message { persistent: true, ..original };
            let by_queue_ms =
                entry.settings.message_ttl_ms.map(|ttl_ms| original.enqueued_ms.saturating_add(ttl_ms));
            let expires_at_ms = by_queue_ms.into_iter().chain(original.due_at_ms).min();
            if expires_at_ms.is_none() {
                return Some(Transfer::failed(original, Cause::NoWayOn, Reason::SourceDeleted));
            }
            if expires_at_ms > Some(now_ms) {
                let failed = Transfer::failed(original, cause, Reason::SourceDeleted);
                return Some(Transfer { header, expires_at_ms, ..failed });
            }
        }
        let dead_letter = Message { routing_key, header: &header, automatic_deaths, ..original };
        let routed = self.route_transfer(shared, entry, exchange, &dead_letter, false, targets);
        let mut failure = failure_of(&routed, targets);
        if shared.events.taps.watches(&entry.vhost) {
            let message = Message { exchange: exchange.as_bytes(), ..dead_letter };
            shared.events.offer_to_taps(&entry.vhost, &message, failure.is_none());
        }
        let visited = visited_queues(&dead_letter);
        if !visited.is_empty() {
            let is_visited = |queue: &Arc<QueueEntry>| visited.binary_search(&queue.name.as_bytes()).is_ok();
            let (topology, before) = (shared.topology(), targets.len());
            targets.retain(|target| !topology.queue_by_id(target.id).is_some_and(is_visited));
            let is_cycle =
                targets.len() < before && routed.as_ref().is_ok_and(|routed| !has_place(routed, targets));
            failure = failure.or_else(|| is_cycle.then_some(Reason::Cycle));
        }
        let waiting_queues = routed.unwrap_or_default().waiting_queues;
        Some(Transfer { original, header, waiting_queues, cause, expires_at_ms: None, failure })
    }

    fn route_transfer(
        &mut self,
        shared: &Shared,
        entry: &QueueEntry,
        exchange: &str,
        message: &Message<'_>,
        is_delay_over: bool,
        targets: &mut Vec<TargetQueue>,
    ) -> Result<RouteInfo, RouteError> {
        let routed = route(
            &shared.config,
            &shared.current_topology,
            &entry.vhost,
            exchange,
            message,
            is_delay_over,
            targets,
        );
        let steps = routed.as_ref().map_or(shared.config.limits.routing_steps_max, |routed| routed.steps);
        self.count_routing_steps(steps);
        routed
    }
}

/// Whether a queue takes the message, now or after a delay.
fn has_place(routed: &RouteInfo, targets: &[TargetQueue]) -> bool {
    !targets.is_empty() || !routed.waiting_queues.is_empty()
}

/// Returns why a routed message is undeliverable.
fn failure_of(routed: &Result<RouteInfo, RouteError>, targets: &[TargetQueue]) -> Option<Reason> {
    match routed {
        Ok(routed) if has_place(routed, targets) => None,
        // Such a message is not meant to travel further, and a retry could never change that.
        Ok(routed) if routed.is_held_back => None,
        Ok(_) => Some(Reason::NoRoute),
        Err(RouteError::TooManySteps) => Some(Reason::TooManySteps),
        Err(RouteError::NoExchange | RouteError::InternalExchange) => Some(Reason::NoExchange),
    }
}

/// Headers with more routing keys.
const KEY_LISTS: [&[u8]; 2] = [b"CC", b"BCC"];

/// Finds the queues for a message by its routing key and its `CC` and `BCC` headers.
pub fn route(
    config: &Config,
    current_topology: &CurrentTopology,
    vhost: &str,
    exchange: &str,
    message: &Message<'_>,
    is_delay_over: bool,
    targets: &mut Vec<TargetQueue>,
) -> Result<RouteInfo, RouteError> {
    let properties = Properties::parse(message.header).unwrap_or_default();
    let keys = routing_keys(message, &properties);
    let query = route_query(config, vhost, exchange, &keys);
    current_topology
        .snapshot()
        .route(&RouteQuery { properties: Some(&properties), is_delay_over, ..query }, targets)
}

/// Returns the routing key, followed by the other keys in `CC` and `BCC`.
pub(super) fn routing_keys<'a>(message: &Message<'a>, properties: &Properties<'a>) -> Vec<&'a str> {
    let mut keys = vec![std::str::from_utf8(message.routing_key).unwrap_or_default()];
    let lists = KEY_LISTS.map(|name| table::find(properties.headers?, name));
    let more_keys = lists.into_iter().flatten().flat_map(table::Field::strings);
    keys.extend(more_keys.filter_map(|key| std::str::from_utf8(key).ok()));
    remove_repeated_keys(&mut keys);
    keys
}
