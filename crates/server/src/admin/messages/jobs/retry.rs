//! Sends undeliverable messages the way that has failed.
//!
//! The way is the one queue that lacks the message, if that is known. Otherwise it is the present dead-letter exchange
//! of the source queue, so that correcting a policy helps, or else the exchange and the keys that were recorded.
//!
//! A message may reach some of its targets while another one is full. If it stayed as it is, each further retry would
//! give the former another copy, with at-least-once dead letters once per second. So it is replaced by one
//! undeliverable message for each queue that lacks it, see `crates/node/src/queues/routed_transfers.rs`.

use std::sync::Arc;

use warren_broker::batch::Message;
use warren_broker::dead_letter::death_queues;
use warren_broker::ids::TargetQueue;
use warren_broker::rights::Right;
use warren_broker::role::QueueRole;
use warren_broker::source::Source;
use warren_broker::topology::{RouteError, RouteQuery, Topology, remove_repeated_keys};
use warren_broker::undeliverable::{Reason, SourceKind, Undeliverable};
use warren_broker::{batch, delay};
use warren_node::base::routing::route_query;
use warren_node::base::routing::too_many_steps;
use warren_node::base::shared::Shared;
use warren_node::clients::auth::{ObjectKind, VhostAccess, access_refused};
use warren_node::queues::routed_transfers::{Arrived, RoutedTransfers};
use warren_protocol::properties::Properties;

use super::job::{CONFIRM_GRACE_PERIOD, TARGET_FULL};
use super::transfers;
use super::transfers::check_name_lengths;
use crate::admin::messages::Yielding;
use crate::admin::messages::pages::PageMessage;
use crate::admin::messages::requests::{JobAction, JobSpec};
use crate::admin::messages::undeliverable::access_of;

/// The retries of one page of messages.
pub(super) struct Retries<'a> {
    shared: &'a Shared,
    spec: &'a JobSpec,
    access: Option<VhostAccess>,
    planned: Vec<Retry<'a>>,
    /// Why the last message that failed has stayed.
    failure: Option<String>,
}

/// A message and the queues that its way leads to now.
struct Retry<'a> {
    seq: u64,
    description: &'a Undeliverable,
    original: Message<'a>,
    copies: u32,
    exchange: String,
    routing_key: String,
    targets: Vec<TargetQueue>,
    /// Further targets, if the message asks a delayed exchange for a delay.
    waiting_queues: Vec<TargetQueue>,
}

#[derive(Default)]
pub(super) struct SentRetries {
    /// Number of messages that all their targets have stored.
    pub(super) delivered: usize,
    /// The messages that may leave their source, including those that were replaced.
    pub(super) removable: Vec<u64>,
    /// The messages that stay although a target may have them.
    pub(super) in_doubt: Vec<u64>,
}

impl<'a> Retries<'a> {
    /// Finds the targets of the messages.
    pub(super) async fn plan(shared: &'a Shared, spec: &'a JobSpec, messages: &'a [PageMessage]) -> Self {
        let access = access_of(&shared.topology(), &spec.name.vhost, &spec.filter);
        let mut retries = Self { shared, spec, access, planned: Vec::new(), failure: None };
        let mut yielding = Yielding::new(&shared.clock);
        for message in messages {
            yielding.yield_if_due(message.record.len()).await;
            match retries.find_way(message) {
                Ok(retry) => retries.planned.push(retry),
                Err(failure) => retries.failure = Some(failure),
            }
        }
        retries
    }

    /// Returns the numbers of the messages that have targets.
    pub(super) fn seqs(&self) -> Vec<u64> {
        self.planned.iter().map(|retry| retry.seq).collect()
    }

    pub(super) fn into_failure(self) -> Option<String> {
        self.failure
    }

    /// Sends the messages with these sorted numbers. `own_queue` is the queue that they are in.
    pub(super) async fn send<F: Future<Output = ()>>(
        &mut self,
        claimed: &[u64],
        own_queue: QueueRole,
        interrupted: impl Fn() -> F,
    ) -> SentRetries {
        self.planned.retain(|retry| claimed.binary_search(&retry.seq).is_ok());
        let (now_ms, mut transfers) = (
            self.shared.clock.now_ms(),
            RoutedTransfers::new(
                Source::of_move(own_queue),
                own_queue.belongs_to_vhost().then_some(own_queue),
            ),
        );
        for retry in &self.planned {
            let (message, source) = (retry.message(now_ms), retry.description.source_name());
            let delayed = delay::delay_transferred(&message, own_queue == QueueRole::AtLeastOnce);
            // The copy that a `drop-head` queue has missed while its node was down would otherwise wait for room that
            // a ring buffer never has.
            let is_late_copy = self.spec.action == JobAction::AutomaticRetry
                && (retry.description.is_routed || retry.description.reason == Reason::TargetUnavailable);
            let forms = [(&retry.targets[..], message), (&retry.waiting_queues[..], delayed)];
            transfers.add(self.shared, Some(&source), &forms, retry.copies, is_late_copy);
        }
        let refusal = transfers.refusal();
        let arrived = transfers.store(self.shared, interrupted, CONFIRM_GRACE_PERIOD).await;
        let mut sent = SentRetries::default();
        for (retry, arrived) in self.planned.iter().zip(arrived) {
            sent.removable.extend(arrived.has_left().then_some(retry.seq));
            sent.in_doubt.extend((arrived == Arrived::InDoubt).then_some(retry.seq));
            if arrived == Arrived::Everywhere {
                sent.delivered += 1;
            } else {
                self.failure = Some(refusal.as_deref().unwrap_or(TARGET_FULL).to_owned());
            }
        }
        sent
    }

    /// # Errors
    /// The reason why the message must stay.
    fn find_way(&self, message: &'a PageMessage) -> Result<Retry<'a>, String> {
        let (Some(description), Some((original, _))) =
            (message.undeliverable.as_deref(), batch::read(&message.record))
        else {
            return Err("only undeliverable messages can be retried".to_owned());
        };
        self.check_allowed(description)?;
        let is_automatic = self.spec.action == JobAction::AutomaticRetry;
        let mut retry = Retry {
            seq: message.seq,
            description,
            // Only an operator gives a message a new start; otherwise it could circulate without end.
            original: if is_automatic { original } else { Message { automatic_deaths: 0, ..original } },
            copies: if is_automatic { batch::copies(&message.record) } else { 0 },
            exchange: String::from_utf8_lossy(original.exchange).into_owned(),
            routing_key: String::from_utf8_lossy(original.routing_key).into_owned(),
            targets: Vec::new(),
            waiting_queues: Vec::new(),
        };
        match description
            .queue
            .as_ref()
            .map(|queue| transfers::queue(&self.shared.topology(), &self.spec.name.vhost, queue))
        {
            // The only target of a dead letter may have been replaced by a queue with another name.
            Some(Err(_))
                if !description.is_routed
                    && !matches!(description.reason, Reason::DeliveryLimit | Reason::SourceDeleted) =>
            {
                self.route(&mut retry)?;
            }
            Some(targets) => {
                self.check_write("", &[])?;
                retry.targets = targets?;
            }
            None => self.route(&mut retry)?,
        }
        // A transfer would wait for this target, and hold up the messages for all others.
        if matches!(retry.targets[..], [target] if self.shared.queues.is_unavailable(target)) {
            return Err(Reason::TargetUnavailable.remedy().to_owned());
        }
        check_name_lengths(&retry.exchange, &retry.routing_key)?;
        Ok(retry)
    }

    fn check_allowed(&self, description: &Undeliverable) -> Result<(), String> {
        let failure = if description.is_uncommitted {
            "a half message was never committed: move or delete it"
        } else if description.due_at_ms.is_some_and(|due_at_ms| due_at_ms > self.shared.clock.now_ms()) {
            "a delayed message is not due yet: retry it later, or move it"
        } else if self.spec.action == JobAction::AutomaticRetry
            && matches!(description.reason, Reason::TooManyCopies | Reason::InvalidHeaders)
        {
            description.reason.remedy()
        } else {
            return Ok(());
        };
        Err(failure.to_owned())
    }

    /// Checks that the user may publish to an exchange with these keys.
    fn check_write(&self, exchange: &str, keys: &[&str]) -> Result<(), String> {
        let Some(access) = &self.access else { return Ok(()) };
        let (vhost, user) = (&self.spec.name.vhost, &self.spec.user);
        if !access.allows(Right::Write, exchange) {
            return Err(access_refused(Right::Write, ObjectKind::Exchange, exchange, vhost, user).text);
        }
        let topology = self.shared.topology();
        keys.iter()
            .try_for_each(|key| access.check_key(&topology, Right::Write, vhost, exchange, key, user))
            .map_err(|error| error.text)
    }

    /// Sets the exchange, the routing key and the targets of a message.
    fn route(&self, retry: &mut Retry<'_>) -> Result<(), String> {
        let (vhost, description) = (&self.spec.name.vhost, retry.description);
        let is_from_queue = description.source_kind != SourceKind::Exchange && !description.is_routed;
        let source = self
            .shared
            .topology()
            .queue(vhost, &description.source)
            .filter(|_| is_from_queue)
            .map(Arc::clone);
        let settings = source.as_ref().map(|source| &source.settings);
        let recorded_keys = description.routing_keys.iter().map(String::as_str);
        let (exchange, mut keys): (&str, Vec<&str>) = match settings.map(|settings| {
            (settings.dead_letter_exchange.as_deref(), settings.dead_letter_routing_key.as_deref())
        }) {
            Some((Some(exchange), Some(key))) => (exchange, vec![key]),
            Some((Some(exchange), None)) => {
                let original_key = std::iter::once(description.original_routing_key.as_str());
                (exchange, original_key.chain(recorded_keys.skip(1)).collect())
            }
            _ => (description.exchange.as_str(), recorded_keys.collect()),
        };
        remove_repeated_keys(&mut keys);
        self.check_write(exchange, &keys)?;

        let properties = Properties::parse(retry.original.header).unwrap_or_default();
        let query = RouteQuery {
            properties: Some(&properties),
            is_delay_over: description.due_at_ms.is_some() && description.source_kind == SourceKind::Exchange,
            ..route_query(&self.shared.config, vhost, exchange, &keys)
        };
        let routed = self.shared.topology().route(&query, &mut retry.targets);
        let routed = routed.map_err(|error| match error {
            RouteError::TooManySteps => too_many_steps(&self.shared.config, vhost, exchange),
            RouteError::NoExchange | RouteError::InternalExchange => {
                format!("no exchange '{exchange}' in vhost '{vhost}'")
            }
        })?;
        if self.spec.action == JobAction::AutomaticRetry && description.reason == Reason::Cycle {
            let headers = properties.headers.unwrap_or_default();
            let is_visited = |name: String| death_queues(headers).any(|queue| queue == name.as_bytes());
            retry
                .targets
                .retain(|target| !queue_name(&self.shared.topology(), *target).is_some_and(is_visited));
        }
        let key = keys.first().copied().unwrap_or_default();
        if retry.targets.is_empty() && routed.waiting_queues.is_empty() {
            return Err(format!("exchange '{exchange}' has no queue for routing key '{key}'"));
        }
        (retry.exchange, retry.routing_key) = (exchange.to_owned(), key.to_owned());
        retry.waiting_queues = routed.waiting_queues;
        Ok(())
    }
}

impl Retry<'_> {
    /// Returns the message as it arrives now. Its time to live starts again.
    fn message(&self, now_ms: u64) -> Message<'_> {
        let original = self.original;
        let time_to_live_ms =
            original.due_at_ms.map(|due_at_ms| due_at_ms.saturating_sub(original.enqueued_ms));
        Message {
            exchange: self.exchange.as_bytes(),
            routing_key: self.routing_key.as_bytes(),
            enqueued_ms: now_ms,
            due_at_ms: time_to_live_ms.map(|time_to_live_ms| now_ms.saturating_add(time_to_live_ms)),
            ..original
        }
    }
}

/// Returns the name of a target, unless it is an internal queue or was deleted.
fn queue_name(topology: &Topology, target: TargetQueue) -> Option<String> {
    let entry = topology.queue_by_id(target.id)?;
    let named = topology.queue(&entry.vhost, &entry.name)?;
    (named.id == target.id).then(|| named.name.to_string())
}
