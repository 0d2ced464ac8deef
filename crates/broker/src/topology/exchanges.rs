//! Exchanges: declaration and deletion.

use std::sync::Arc;

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::{AmqpError, Cause, precondition_failed};
use warren_protocol::reply_code::ReplyCode;

use super::errors::without_line_breaks;
use super::memory::exchange_bytes;
use super::queues::Queues;
use super::vhost::Vhost;
use super::{Change, Outcome, QueueEntry, Row, errors};
use crate::arguments::{
    compare_argument, compare_property, describe_object, exchange_arguments, string_argument, text,
};
use crate::exchange::hop_limit::{HopLimit, MAX_HOPS};
use crate::exchange::{ExchangeKind, ExchangeSlot, Hop, Matcher, validate_consistent_hash};
use crate::ids::NodeId;
use crate::maps::{PersistentMap, PersistentSortedMap};
use crate::policy::{EffectivePolicy, ObjectKind};
use crate::role::QueueRole;

pub(super) const ALTERNATE: &str = "alternate-exchange";
/// The type of exchanges that delay messages with an `x-delay` header (RabbitMQ: Delayed Message Plugin).
const DELAYED: &str = "x-delayed-message";
const DELAYED_TYPE: &str = "x-delayed-type";

const TYPES_HINT: &str = "use direct, fanout, topic, headers, x-delayed-message, x-consistent-hash, x-modulus-hash, \
                          x-random or x-local-random";
/// Remedies for features that plugins of RabbitMQ offer on exchanges, and Warren on queues.
const HISTORY_HINT: &str = "Warren has no history exchange: bind a stream to a fanout exchange, and let new consumers \
                            choose their start with x-stream-offset";
const DEDUPLICATION_HINT: &str = "Warren deduplicates in queues, not in exchanges: declare the queues with \
                                  x-message-deduplication instead";

/// A declared exchange.
#[derive(Clone, Debug)]
pub struct ExchangeEntry {
    /// The name, unique in its vhost.
    pub name: Arc<str>,
    /// The routing type. For a delayed exchange this is its `x-delayed-type`.
    pub kind: ExchangeKind,
    /// The internal queue that stores delayed messages, for exchanges of the type `x-delayed-message`.
    pub waiting_queue: Option<Arc<QueueEntry>>,
    /// The internal queue that stores half messages, if the exchange is or was transactional.
    pub half_queue: Option<Arc<QueueEntry>>,
    /// Whether a policy has the key `trace`.
    pub(super) is_traced: bool,
    /// The flag as declared. Every exchange survives a restart, as in RabbitMQ 4: many clients declare transient ones by
    /// default, and their durable queues would otherwise lose their bindings.
    pub durable: bool,
    /// Whether the exchange is deleted with the last binding from it.
    pub auto_delete: bool,
    /// Whether the exchange is auto-delete and has had a binding. On a single node, bindings to transient queues have no
    /// rows, so a restart could not otherwise tell an exchange that has lost them from one that waits for its first.
    pub(super) ends_without_bindings: bool,
    /// Whether clients are not allowed to publish to it.
    pub internal: bool,
    /// The arguments as declared.
    pub arguments: FieldTable,
    /// The alternate exchange for unroutable messages, from the arguments or a policy.
    pub alternate: Option<Arc<str>>,
    /// The policies that apply to the exchange.
    pub effective_policy: Option<Arc<EffectivePolicy>>,
    /// Whether the exchange exists in every vhost from the beginning.
    pub predeclared: bool,
    pub(super) matcher: Matcher,
    /// Number of bindings with this exchange as their source.
    pub(super) bindings_from: usize,
}

impl ExchangeEntry {
    /// Returns the number of bindings with this exchange as their source.
    #[must_use]
    pub fn bindings_from(&self) -> usize {
        self.bindings_from
    }

    pub(super) fn new(name: &str, kind: ExchangeKind, arguments: FieldTable) -> Self {
        Self {
            name: name.into(),
            kind,
            waiting_queue: None,
            half_queue: None,
            is_traced: false,
            durable: true,
            auto_delete: false,
            ends_without_bindings: false,
            internal: false,
            matcher: Matcher::new(kind, name, &arguments),
            alternate: text(&arguments, ALTERNATE).map(Arc::from),
            arguments,
            effective_policy: None,
            predeclared: false,
            bindings_from: 0,
        }
    }

    pub(super) fn predeclared(name: &str, kind: ExchangeKind, internal: bool) -> Self {
        Self { predeclared: true, internal, ..Self::new(name, kind, FieldTable::default()) }
    }

    /// Returns the type as declared.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        if self.waiting_queue.is_some() { DELAYED } else { self.kind.name() }
    }

    /// Applies other policies. Returns whether cached routes have become invalid.
    pub(super) fn set_effective_policy(&mut self, effective_policy: Option<Arc<EffectivePolicy>>) -> bool {
        let from_policy = || effective_policy.as_ref().and_then(|policy| text(&policy.definition, ALTERNATE));
        let alternate = text(&self.arguments, ALTERNATE).or_else(from_policy).map(Arc::from);
        let is_traced = effective_policy.as_ref().is_some_and(|policy| policy.is_traced());
        let was_traced = std::mem::replace(&mut self.is_traced, is_traced);
        self.effective_policy = effective_policy;
        std::mem::replace(&mut self.alternate, alternate) != self.alternate || was_traced != is_traced
    }

    /// Replaces the matcher by an empty one, before all bindings from the exchange are deleted. That is much faster
    /// than finding each of them in it.
    pub(super) fn take_matcher(&mut self) -> Matcher {
        std::mem::replace(&mut self.matcher, Matcher::new(self.kind, &self.name, &self.arguments))
    }

    /// Whether the last binding of this auto-delete exchange has ended with the previous run of a single node.
    #[must_use]
    pub(super) fn has_lost_its_bindings(&self) -> bool {
        self.ends_without_bindings && self.bindings_from == 0
    }

    /// Returns the internal queues of all kinds.
    pub(super) fn own_queues(&self) -> impl Iterator<Item = &Arc<QueueEntry>> {
        self.waiting_queue.iter().chain(&self.half_queue)
    }

    /// Returns the rows of the exchange and its internal queues; the exchange comes first.
    pub(super) fn rows(&self, vhost: &str, queues: &Queues) -> impl DoubleEndedIterator<Item = Row> {
        let row = (!self.predeclared).then(|| self.row(vhost, queues));
        row.into_iter().chain(self.half_queue_row(vhost, queues))
    }

    pub(super) fn row(&self, vhost: &str, queues: &Queues) -> Row {
        Row::Exchange {
            vhost: vhost.to_owned(),
            name: self.name.to_string(),
            kind: self.kind,
            durable: self.durable,
            auto_delete: self.auto_delete,
            ends_without_bindings: self.ends_without_bindings,
            internal: self.internal,
            waiting_queue: self
                .waiting_queue
                .as_ref()
                .map(|queue| (queue.id, queues.persisted_home(queue.home))),
            arguments: self.arguments.clone(),
        }
    }
}

/// Arguments of `exchange.declare`.
pub(super) struct ExchangeDeclaration {
    pub(super) kind: String,
    pub(super) durable: bool,
    pub(super) auto_delete: bool,
    pub(super) internal: bool,
    pub(super) arguments: FieldTable,
}

impl Vhost {
    pub(super) fn declare_exchange(
        &mut self,
        name: &str,
        declaration: ExchangeDeclaration,
        requesting_node: NodeId,
        queues: &mut Queues,
    ) -> Result<Outcome, AmqpError> {
        let existing = self.exchanges.find(name).map(|slot| self.exchanges.get(slot));
        let object = describe_object("exchange", name, &self.name);
        let delayed = declaration.kind == DELAYED;
        let plain_kind = if delayed { None } else { Some(parse_kind(&declaration.kind)?) };
        let deduplication = declaration.arguments.inner().get("x-message-deduplication");
        if deduplication.is_some_and(|value| *value != AMQPValue::Boolean(false)) {
            let text = format!("invalid arg 'x-message-deduplication' for {object}: {DEDUPLICATION_HINT}");
            return Err(precondition_failed(text));
        }
        if let Some(existing) = existing {
            return check_equivalence(existing, &declaration, &object).map(|()| Outcome::default());
        }
        if errors::is_reserved(name) {
            return Err(errors::reserved_name("exchange", name));
        }
        string_argument(&declaration.arguments, ALTERNATE, &object)?;
        let kind = plain_kind.map_or_else(|| parse_delayed_kind(&declaration.arguments), Ok)?;
        if kind == ExchangeKind::ConsistentHash {
            validate_consistent_hash(&declaration.arguments, &object)?;
        }
        if kind == ExchangeKind::FederationUpstream {
            HopLimit::validate(&declaration.arguments)?;
        }
        for setting in exchange_arguments() {
            setting.check_argument(&declaration.arguments, &object)?;
        }
        let ExchangeDeclaration { durable, auto_delete, internal, arguments, .. } = declaration;
        let mut changes = Vec::new();
        let mut exchange =
            ExchangeEntry { durable, auto_delete, internal, ..ExchangeEntry::new(name, kind, arguments) };
        if delayed {
            let (id, home) = queues.place_next(true, requesting_node, &mut changes);
            exchange.waiting_queue =
                Some(queues.add_exchange_queue(QueueRole::Delayed, id, home, &self.name, &exchange));
        }
        exchange.set_effective_policy(self.policies.effective(ObjectKind::Exchange, name));
        if self.policies.may_need_half_queue(&exchange) {
            exchange.create_half_queue(&self.name, requesting_node, queues, &mut changes);
        }
        let queue = exchange.waiting_queue.clone();
        let new_queues = exchange.own_queues().cloned().collect();
        changes.extend(exchange.rows(&self.name, queues).map(Change::Put));
        self.object_bytes += exchange_bytes(&exchange);
        self.exchanges.insert(exchange);
        Ok(Outcome { queue, new_queues, created: true, changes, ..Outcome::default() })
    }

    /// Succeeds if the exchange does not exist.
    pub(super) fn delete_exchange(
        &mut self,
        name: &str,
        if_unused: bool,
        queues: &mut Queues,
    ) -> Result<Outcome, AmqpError> {
        let mut outcome = Outcome::default();
        let Some(slot) = self.exchanges.find(name) else { return Ok(outcome) };
        if if_unused && self.exchanges.get(slot).bindings_from > 0 {
            let object = describe_object("exchange", name, &self.name);
            return Err(precondition_failed(format!("{object} in use")).about_exchange(name));
        }
        self.remove_exchanges(Some(slot), Vec::new(), queues, &mut outcome);
        Ok(outcome)
    }

    /// Removes the exchange that a user has `requested`, the auto-delete exchanges in `pending`, and those that lose
    /// their last binding with them.
    pub(super) fn remove_exchanges(
        &mut self,
        requested: Option<ExchangeSlot>,
        mut pending: Vec<ExchangeSlot>,
        queues: &mut Queues,
        outcome: &mut Outcome,
    ) {
        pending.extend(requested);
        while let Some(slot) = pending.pop() {
            self.delete_bindings_from(slot, queues, outcome);
            pending.extend(self.delete_bindings_to(Hop::Exchange(slot), queues, outcome));
            let exchange = self.exchanges.remove(slot);
            self.object_bytes -= exchange_bytes(&exchange);
            outcome.deleted_exchanges.push((Arc::clone(&self.name), Arc::clone(&exchange.name)));
            outcome.changes.extend(exchange.rows(&self.name, queues).rev().map(Change::delete));
            self.own_queues.release_queues_of(&exchange, requested != Some(slot), queues, outcome);
        }
    }
}

/// Removes line breaks from the name in a command. Fails for the default exchange.
pub(super) fn clean_name(name: String) -> Result<String, AmqpError> {
    let name = without_line_breaks(name).into_owned();
    if name.is_empty() {
        let text = "operation not permitted on the default exchange";
        return Err(AmqpError::channel(ReplyCode::AccessRefused, text));
    }
    Ok(name)
}

/// Like [`clean_name`], but also fails for reserved names.
pub(super) fn deletable_name(name: String, vhost: &str) -> Result<String, AmqpError> {
    let name = clean_name(name)?;
    if errors::is_reserved(&name) {
        let text = format!("deletion of system {} not allowed", describe_object("exchange", &name, vhost));
        return Err(AmqpError::channel(ReplyCode::AccessRefused, text).about_exchange(&name));
    }
    Ok(name)
}

fn check_equivalence(
    current: &ExchangeEntry,
    declaration: &ExchangeDeclaration,
    object: &str,
) -> Result<(), AmqpError> {
    compare_property("type", current.type_name(), declaration.kind.as_str(), object)?;
    compare_property("durable", current.durable, declaration.durable, object)?;
    compare_property("auto_delete", current.auto_delete, declaration.auto_delete, object)?;
    compare_property("internal", current.internal, declaration.internal, object)?;
    let compare = |name: &str| compare_argument(name, &current.arguments, &declaration.arguments, object);
    compare(ALTERNATE)?;
    if current.waiting_queue.is_some() && declaration.arguments.contains_key(DELAYED_TYPE) {
        compare(DELAYED_TYPE)?;
    }
    if current.kind == ExchangeKind::FederationUpstream {
        compare(MAX_HOPS)?;
    }
    exchange_arguments().try_for_each(|setting| compare(setting.name))
}

fn parse_kind(name: &str) -> Result<ExchangeKind, AmqpError> {
    ExchangeKind::from_name(name).ok_or_else(|| {
        // RabbitMQ calls a name invalid if Erlang knows it as an atom, as it does the empty one.
        let problem = if name.is_empty() { "invalid" } else { "unknown" };
        let text = format!("{problem} exchange type '{name}'");
        // A client of these plugins of RabbitMQ has made no mistake, so it learns the replacement without reading the log.
        let error = match name {
            "x-recent-history" => precondition_failed(format!("{text}: {HISTORY_HINT}")),
            "x-message-deduplication" => precondition_failed(format!("{text}: {DEDUPLICATION_HINT}")),
            _ => precondition_failed(text).with_hint(TYPES_HINT),
        };
        error.with_cause(Cause::UnknownExchangeType)
    })
}

/// Returns the routing type of a delayed exchange.
fn parse_delayed_kind(arguments: &FieldTable) -> Result<ExchangeKind, AmqpError> {
    let reason = match text(arguments, DELAYED_TYPE).as_deref() {
        Some(DELAYED) => format!("'{DELAYED}' can't be used for '{DELAYED_TYPE}'"),
        Some(name) => return parse_kind(name),
        None => format!("'{DELAYED_TYPE}' must be an existing exchange type"),
    };
    let hint = "set x-delayed-type to the type that routes after the delay, such as direct or topic";
    Err(precondition_failed(format!("Invalid argument, {reason}")).with_hint(hint))
}

/// The exchanges of a vhost, by name and by slot.
#[derive(Clone, Debug, Default)]
pub(super) struct Exchanges {
    slots: PersistentSortedMap<ExchangeSlot, ExchangeEntry>,
    next_slot: u64,
    by_name: PersistentMap<Arc<str>, ExchangeSlot>,
}

impl Exchanges {
    pub(super) fn find(&self, name: &str) -> Option<ExchangeSlot> {
        self.by_name.get(name).copied()
    }

    /// Returns the exchange in a slot that a binding refers to. Bindings are removed before their exchange.
    pub(super) fn get(&self, slot: ExchangeSlot) -> &ExchangeEntry {
        self.slots.get(&slot).expect("slot contains an exchange")
    }

    pub(super) fn get_mut(&mut self, slot: ExchangeSlot) -> &mut ExchangeEntry {
        self.slots.get_mut(&slot).expect("slot contains an exchange")
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ExchangeEntry> {
        self.slots.values()
    }

    /// Returns the slots of the exchanges that `is_wanted` accepts, in the order of their names.
    pub(super) fn slots_where(&self, is_wanted: impl Fn(&ExchangeEntry) -> bool) -> Vec<ExchangeSlot> {
        let mut wanted: Vec<_> = self.slots.iter().filter(|(_, exchange)| is_wanted(exchange)).collect();
        wanted.sort_unstable_by_key(|(_, exchange)| &exchange.name);
        wanted.into_iter().map(|(slot, _)| *slot).collect()
    }

    pub(super) fn insert(&mut self, exchange: ExchangeEntry) -> ExchangeSlot {
        let slot = ExchangeSlot(self.next_slot);
        self.next_slot += 1;
        self.by_name.insert_mut(Arc::clone(&exchange.name), slot);
        self.slots.insert_mut(slot, exchange);
        slot
    }

    pub(super) fn remove(&mut self, slot: ExchangeSlot) -> ExchangeEntry {
        let exchange = self.get(slot).clone();
        self.by_name.remove_mut(&exchange.name);
        self.slots.remove_mut(&slot);
        exchange
    }
}
