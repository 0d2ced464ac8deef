//! Finds the new header and the targets of a message that leaves a queue for others.

use std::sync::Arc;

use super::dead_letters::{Transfers, report_dropped};
use crate::broker::batch::{self, Message, Role};
use crate::broker::dead_letter::{Death, dead_letter_header, queues_since_rejection};
use crate::broker::ids::TargetQueue;
use crate::broker::queue::{DeathReason, commit_key};
use crate::broker::topology::{QueueEntry, RouteError, RouteInfo, RouteQuery, remove_repeated_keys};
use crate::broker::{delay, named};
use crate::node::queues::transfer::Ticket;
use crate::node::shared::Shared;
use crate::protocol::properties::{self, Properties};
use crate::protocol::table;

pub(super) struct Transfer<'a> {
    original: Message<'a>,
    header: Vec<u8>,
    /// Delay queues, if the message asks for a delay.
    delay_queues: Vec<TargetQueue>,
    cause: Cause<'a>,
}

#[derive(Clone, Copy)]
enum Cause<'a> {
    DeadLetter {
        exchange: &'a [u8],
        routing_key: &'a [u8],
    },
    DelayOver,
    /// With the key by which targets recognise the message.
    Commit(u64),
}

impl Transfer<'_> {
    pub(super) fn delay_queues(&self) -> &[TargetQueue] {
        &self.delay_queues
    }

    /// Whether it is a committed message for ordinary queues, which cannot refuse it.
    pub(super) fn is_final(&self) -> bool {
        matches!(self.cause, Cause::Commit(_)) && self.delay_queues.is_empty()
    }

    /// Adds the message for its targets and for its delay queues.
    pub(super) fn add_to(
        self,
        transfers: &mut Transfers,
        targets: &[TargetQueue],
        copies: u32,
        ticket: Option<&Arc<Ticket>>,
        now_ms: u64,
    ) {
        let header = &self.header[..];
        let message = match self.cause {
            Cause::DeadLetter { exchange, routing_key } => Message {
                exchange,
                routing_key,
                header,
                enqueued_ms: now_ms,
                due_at_ms: None,
                ..self.original
            },
            Cause::DelayOver | Cause::Commit(_) => delay::release_message(&self.original, header, now_ms),
        };
        transfers.add(targets, &self.marked(message), copies, ticket);
        if !self.delay_queues.is_empty() {
            let with_bcc = matches!(self.cause, Cause::Commit(_))
                .then(|| named::committed_header(self.original.header, true, Vec::new()))
                .flatten();
            let message = Message { header: with_bcc.as_deref().unwrap_or(header), ..message };
            let delayed =
                delay::delay_message(&message, delay::delay_ms(properties::headers(header)).unwrap_or(0));
            transfers.add(&self.delay_queues, &self.marked(delayed), copies, ticket);
        }
        transfers.header_buffer = self.header;
    }

    fn marked<'m>(&self, message: Message<'m>) -> Message<'m> {
        match self.cause {
            Cause::Commit(key) => Message { role: Role::Committed, enqueued_ms: key, ..message },
            Cause::DeadLetter { .. } | Cause::DelayOver => message,
        }
    }
}

impl Transfers {
    /// Prepares a message that leaves its queue, and finds its targets.
    pub(super) fn prepare_transfer<'a>(
        &mut self,
        shared: &Shared,
        source: &'a QueueEntry,
        reason: DeathReason,
        record: &'a [u8],
        now_ms: u64,
        targets: &mut Vec<TargetQueue>,
    ) -> Option<Transfer<'a>> {
        let Some(exchange) = &source.delay_queue_of else {
            return self.dead_letter_transfer(shared, source, reason, record, now_ms, targets);
        };
        let (original, _) = batch::read(record)?;
        let is_delay_over = !original.role.is_transactional();
        let (header, cause) = if is_delay_over {
            (delay::released_header(original.header)?, Cause::DelayOver)
        } else {
            (
                named::committed_header(original.header, false, std::mem::take(&mut self.header_buffer))?,
                Cause::Commit(commit_key(source.id, &original)),
            )
        };
        // Keys in `BCC` are used for routing, but are not in the new header.
        let RouteInfo { delay_queues, own_delay_queue, .. } =
            self.route_transfer(shared, source, exchange, &original, is_delay_over, targets);
        let is_undelayed = !is_delay_over && own_delay_queue.is_some() && delay_queues.is_empty();
        let header = is_undelayed.then(|| named::undelayed_header(&header)).flatten().unwrap_or(header);
        Some(Transfer { original, header, delay_queues, cause })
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
        let exchange = entry.settings.dead_letter_exchange.as_deref()?;
        let routing_key = entry.settings.dead_letter_routing_key.as_deref();
        let (original, _) = batch::read(record)?;
        let death = Death { queue: &entry.name, reason, at_ms: shared.clock.to_unix_ms(now_ms), routing_key };
        let header = dead_letter_header(&original, &death)?;
        let key = routing_key.map_or(original.routing_key, str::as_bytes);
        let RouteInfo { delay_queues, .. } = self.route_transfer(
            shared,
            entry,
            exchange,
            &Message { routing_key: key, header: &header, ..original },
            false,
            targets,
        );
        if reason != DeathReason::Rejected {
            let headers = Properties::parse(&header).ok()?.headers.unwrap_or_default();
            let visited = queues_since_rejection(headers);
            let is_visited = |queue: &QueueEntry| visited.binary_search(&queue.name.as_bytes()).is_ok();
            let topology = shared.topology();
            targets.retain(|target| topology.queue_by_id(target.id).is_some_and(|queue| !is_visited(queue)));
        }
        let cause = Cause::DeadLetter { exchange: exchange.as_bytes(), routing_key: key };
        Some(Transfer { original, header, delay_queues, cause })
    }

    fn route_transfer(
        &mut self,
        shared: &Shared,
        entry: &QueueEntry,
        exchange: &str,
        message: &Message<'_>,
        is_delay_over: bool,
        targets: &mut Vec<TargetQueue>,
    ) -> RouteInfo {
        let is_cached = message.role.is_transactional() && !has_more_keys(message);
        let (version, source) = (shared.topology_version(), entry.id.0.to_le_bytes());
        if is_cached && let Some(index) = self.commit_routes.find(version, &source, message.routing_key) {
            targets.extend(self.commit_routes.get(index).into_iter().flat_map(|route| route.iter()));
            // The routes of delayed exchanges are never cached.
            return RouteInfo::default();
        }
        let routed = route(shared, &entry.vhost, exchange, message, is_delay_over, targets);
        if is_cached && routed.as_ref().is_ok_and(|routed| routed.is_cacheable) {
            self.commit_routes.insert(targets.as_slice().into());
        }
        let steps = routed.as_ref().map_or(shared.config.limits.routing_steps_max, |routed| routed.steps);
        self.count_routing_steps(steps);
        if routed == Err(RouteError::TooManySteps) {
            report_dropped(shared, entry, &shared.too_many_steps(&entry.vhost, exchange));
        }
        // If the exchange is missing, there are no targets.
        routed.unwrap_or_default()
    }
}

/// Headers with more routing keys.
const KEY_LISTS: [&[u8]; 2] = [b"CC", b"BCC"];

fn has_more_keys(message: &Message<'_>) -> bool {
    table::fields(properties::headers(message.header)).flatten().any(|field| KEY_LISTS.contains(&field.name))
}

/// Finds the queues for a message by its routing key and its `CC` and `BCC` headers.
pub(super) fn route(
    shared: &Shared,
    vhost: &str,
    exchange: &str,
    message: &Message<'_>,
    is_delay_over: bool,
    targets: &mut Vec<TargetQueue>,
) -> Result<RouteInfo, RouteError> {
    let properties = Properties::parse(message.header).unwrap_or_default();
    let mut keys = vec![std::str::from_utf8(message.routing_key).unwrap_or_default()];
    let lists = KEY_LISTS.map(|name| table::find(properties.headers?, name));
    let more_keys = lists.into_iter().flatten().flat_map(table::Field::strings);
    keys.extend(more_keys.filter_map(|key| std::str::from_utf8(key).ok()));
    remove_repeated_keys(&mut keys);
    let query = shared.route_query(vhost, exchange, &keys);
    shared.topology().route(&RouteQuery { properties: Some(&properties), is_delay_over, ..query }, targets)
}
