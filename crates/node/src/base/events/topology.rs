//! Names and fields of events for changes of the topology. The node that received the request emits them.

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_broker::policy::{PolicyScope, PolicySpec};
use warren_broker::shovel;
use warren_broker::topology::{
    BindingEntry, Command, Destination, Outcome, QueueEntry, SessionAction, SessionCommand, UserLimits,
    VhostLimits,
};
use warren_platform::task;
use warren_protocol::json::value_from_json;

use super::emit::{EventFields, number, text};
use crate::base::events::Events;

/// User of changes that the node makes itself. The name is RabbitMQ's.
pub const INTERNAL_USER: &str = "rmq-internal";

type NamedEvent = (&'static str, EventFields);

/// Events of a command, prepared before the command is applied.
pub(crate) struct PendingEvents {
    user: String,
    command: Command,
}

impl PendingEvents {
    /// Prepares the events of a command. Returns `None` if there are no event listeners.
    pub(crate) fn prepare(events: &Events, user: &str, command: &Command) -> Option<Self> {
        events.has_listeners().then(|| Self { user: user.to_owned(), command: command.clone() })
    }

    /// Publishes the events after the command has been applied.
    pub(crate) fn publish(self, events: &Events, outcome: &Outcome) {
        publish_deletions(events, &self.user, outcome);
        let policies = queue_policy_events(&self.command, outcome);
        for (name, fields) in policies.into_iter().chain(command_events(self.command, outcome)) {
            publish_event_by(events, &self.user, name, fields);
        }
    }
}

fn command_events(command: Command, outcome: &Outcome) -> Vec<NamedEvent> {
    let (is_new, is_changed) = (outcome.created, !outcome.changes.is_empty());
    match command {
        Command::CreateVhost { name } if is_new => vec![("vhost.created", vec![("name", text(&name))])],
        Command::DeleteVhost { name } => vec![("vhost.deleted", vec![("name", text(&name))])],
        Command::UpdateVhostMetadata { name, description, tags, default_queue_type } if is_changed => {
            let fields = vec![
                ("name", text(&name)),
                ("description", text(&description)),
                ("tags", text(&tags)),
                ("default_queue_type", text(&default_queue_type.unwrap_or_default())),
            ];
            vec![("vhost.updated", fields)]
        }
        Command::ProtectVhost { name, is_protected } if is_changed => {
            let protection = ("deletion_protection", AMQPValue::Boolean(is_protected));
            vec![("vhost.updated", vec![("name", text(&name)), protection])]
        }
        Command::SetVhostLimits { name, limits } => vhost_limit_events(&name, limits),
        Command::PutUser { name, password_hash, tags } => user_events(&name, &password_hash, &tags, is_new),
        Command::DeleteUser { name } => vec![("user.deleted", vec![("name", text(&name))])],
        Command::SetUserLimits { name, limits } => vec![user_limit_event(&name, limits)],
        Command::PutParameter { name, value } => {
            vec![json_parameter_event(None, "global", &name, value.as_deref())]
        }
        Command::PutVhostParameter { component, vhost, name, spec, .. } => {
            let value = spec.map(|spec| shovel::hide_passwords(&spec.definition).to_string());
            vec![json_parameter_event(Some(&vhost), component.name(), &name, value.as_deref())]
        }
        Command::SetPermissions { user, vhost, spec } => {
            let patterns = [("configure", spec.configure), ("write", spec.write), ("read", spec.read)];
            vec![("permission.created", permission_fields(&user, &vhost, patterns))]
        }
        Command::ClearPermissions { user, vhost } => {
            vec![("permission.deleted", permission_fields(&user, &vhost, []))]
        }
        Command::SetTopicPermissions { user, vhost, exchange, spec } => {
            let patterns = [("exchange", exchange), ("write", spec.write), ("read", spec.read)];
            vec![("topic.permission.created", permission_fields(&user, &vhost, patterns))]
        }
        Command::ClearTopicPermissions { user, vhost, exchange } => {
            let exchange = exchange.map(|exchange| ("exchange", exchange));
            vec![("topic.permission.deleted", permission_fields(&user, &vhost, exchange))]
        }
        Command::SetPolicy { vhost, scope, name, spec } => policy_set_events(&vhost, scope, &name, &spec),
        Command::ClearPolicy { vhost, scope, name } => policy_cleared_events(&vhost, scope, &name),
        Command::DeclareExchange { vhost, name, kind, durable, auto_delete, internal, arguments, .. }
            if is_new =>
        {
            let fields = [
                ("type", text(&kind)),
                ("durable", AMQPValue::Boolean(durable)),
                ("auto_delete", AMQPValue::Boolean(auto_delete)),
                ("internal", AMQPValue::Boolean(internal)),
                ("arguments", AMQPValue::FieldTable(arguments)),
            ];
            vec![("exchange.created", object_fields(&name, &vhost, fields))]
        }
        Command::DeclareQueue { vhost, name, durable, exclusive, auto_delete, arguments, .. } if is_new => {
            vec![queue_created(&name, &vhost, [durable, auto_delete, exclusive], arguments)]
        }
        Command::MqttSession(command) => subscription_events(&command, outcome),
        Command::AlterQueue { vhost, name, expected, arguments, forgets_previous }
            if !outcome.changed_queues.is_empty() =>
        {
            let fields = [
                ("arguments", AMQPValue::FieldTable(arguments)),
                ("old_arguments", AMQPValue::FieldTable(expected)),
                ("forget_previous", AMQPValue::Boolean(forgets_previous)),
            ];
            vec![("queue.altered", object_fields(&name, &vhost, fields))]
        }
        Command::PauseQueue { vhost, name, paused } if !outcome.changed_queues.is_empty() => {
            let event = if paused { "queue.paused" } else { "queue.resumed" };
            vec![(event, object_fields(&name, &vhost, []))]
        }
        Command::Bind { vhost, source, destination, routing_key, arguments, .. } if is_new => {
            let entry = BindingEntry { source: source.into(), destination, routing_key, arguments };
            vec![("binding.created", binding_fields(&vhost, &entry))]
        }
        _ => Vec::new(),
    }
}

fn queue_created(name: &str, vhost: &str, flags: [bool; 3], arguments: FieldTable) -> NamedEvent {
    let flags = ["durable", "auto_delete", "exclusive"].into_iter().zip(flags.map(AMQPValue::Boolean));
    (
        "queue.created",
        object_fields(name, vhost, flags.chain([("arguments", AMQPValue::FieldTable(arguments))])),
    )
}

fn subscription_events(command: &SessionCommand, outcome: &Outcome) -> Vec<NamedEvent> {
    let SessionAction::Subscribe(subscriptions) = &command.action else { return Vec::new() };
    let queues = outcome.new_queues.iter().map(|it| {
        queue_created(
            &it.name,
            &it.vhost,
            [it.durable, it.auto_delete, it.exclusive.is_some()],
            it.arguments.clone(),
        )
    });
    let bindings = subscriptions.iter().filter(|_| outcome.created).map(|it| {
        let (source, destination) =
            (command.exchange.as_str().into(), Destination::Queue(it.queue(&command.client_id)));
        let entry = BindingEntry {
            source,
            destination,
            routing_key: it.filter.key.clone(),
            arguments: FieldTable::default(),
        };
        ("binding.created", binding_fields(&command.vhost, &entry))
    });
    queues.chain(bindings).collect()
}

/// Returns events for the queues whose effective policy has changed.
fn queue_policy_events(command: &Command, outcome: &Outcome) -> Vec<NamedEvent> {
    let (event, fields) = match command {
        Command::SetPolicy { spec, .. } => ("queue.policy.updated", policy_fields(spec)),
        Command::ClearPolicy { .. } => ("queue.policy.cleared", Vec::new()),
        _ => return Vec::new(),
    };
    let changed = outcome.changed_queues.iter().map(|queue| {
        let own = [("type", text(queue.settings.queue_type.name()))];
        (event, object_fields(&queue.name, &queue.vhost, own.into_iter().chain(fields.clone())))
    });
    changed.collect()
}

/// Returns the name and the vhost of an object, followed by `more`.
fn object_fields(
    name: &str,
    vhost: &str,
    more: impl IntoIterator<Item = (&'static str, AMQPValue)>,
) -> EventFields {
    [("name", text(name)), ("vhost", text(vhost))].into_iter().chain(more).collect()
}

fn user_events(name: &str, password_hash: &str, tags: &str, is_new: bool) -> Vec<NamedEvent> {
    let event = match (is_new, password_hash.is_empty()) {
        (true, _) => "user.created",
        (false, false) => "user.password.changed",
        (false, true) => "user.password.cleared",
    };
    let tags = ("user.tags.set", vec![("name", text(name)), ("tags", text(tags))]);
    vec![(event, vec![("name", text(name))]), tags]
}

fn permission_fields(
    user: &str,
    vhost: &str,
    patterns: impl IntoIterator<Item = (&'static str, String)>,
) -> EventFields {
    let patterns = patterns.into_iter().map(|(name, pattern)| (name, text(&pattern)));
    [("user", text(user)), ("vhost", text(vhost))].into_iter().chain(patterns).collect()
}

/// RabbitMQ also stores vhost limits as a parameter, so there is an event for that too.
fn vhost_limit_events(vhost: &str, limits: VhostLimits) -> Vec<NamedEvent> {
    let limits = configured_limits(limits.named());
    let is_set = !limits.is_empty();
    let value = is_set.then(|| AMQPValue::FieldTable(to_field_table(&limits)));
    let fields = object_fields("limits", vhost, limits);
    let event = if is_set { "vhost.limits.set" } else { "vhost.limits.cleared" };
    vec![parameter_event(Some(vhost), "vhost-limits", "limits", value), (event, fields)]
}

fn user_limit_event(user: &str, limits: UserLimits) -> NamedEvent {
    let limits = configured_limits(limits.named());
    let event = if limits.is_empty() { "user.limits.cleared" } else { "user.limits.set" };
    (event, [("name", text("limits")), ("username", text(user))].into_iter().chain(limits).collect())
}

fn configured_limits<const N: usize>(limits: [(&'static str, Option<u64>); N]) -> EventFields {
    limits.into_iter().filter_map(|(name, limit)| Some((name, number(limit?)))).collect()
}

/// RabbitMQ also stores operator policies as a parameter, so there is an event for that too.
fn policy_set_events(vhost: &str, scope: PolicyScope, name: &str, spec: &PolicySpec) -> Vec<NamedEvent> {
    let definition = policy_fields(spec);
    let parameter = (scope == PolicyScope::Operator).then(|| {
        let value = AMQPValue::FieldTable(to_field_table(&definition));
        parameter_event(Some(vhost), "operator_policy", name, Some(value))
    });
    parameter.into_iter().chain([("policy.set", object_fields(name, vhost, definition))]).collect()
}

fn policy_cleared_events(vhost: &str, scope: PolicyScope, name: &str) -> Vec<NamedEvent> {
    let fields = object_fields(name, vhost, []);
    match scope {
        PolicyScope::User => vec![("policy.cleared", fields)],
        PolicyScope::Operator => {
            vec![
                parameter_event(Some(vhost), "operator_policy", name, None),
                ("operator.policy.cleared", fields),
            ]
        }
    }
}

fn policy_fields(spec: &PolicySpec) -> EventFields {
    let apply_to = if spec.apply_to.is_empty() { "all" } else { &spec.apply_to };
    vec![
        ("pattern", text(&spec.pattern)),
        ("definition", AMQPValue::FieldTable(spec.definition.clone())),
        ("priority", AMQPValue::LongLongInt(spec.priority)),
        ("apply-to", text(apply_to)),
    ]
}

/// Returns the event for a parameter with a JSON value, or for its deletion if `value` is `None`.
fn json_parameter_event(vhost: Option<&str>, component: &str, name: &str, value: Option<&str>) -> NamedEvent {
    let value = value.map(|value| {
        let read = serde_json::from_str(value).ok().and_then(|value| value_from_json(&value).ok());
        read.unwrap_or_else(|| text(value))
    });
    parameter_event(vhost, component, name, value)
}

fn parameter_event(vhost: Option<&str>, component: &str, name: &str, value: Option<AMQPValue>) -> NamedEvent {
    let event = if value.is_some() { "parameter.set" } else { "parameter.cleared" };
    let mut fields: EventFields = vhost.map(|vhost| ("vhost", text(vhost))).into_iter().collect();
    fields.extend([("component", text(component)), ("name", text(name))]);
    fields.extend(value.map(|value| ("value", value)));
    (event, fields)
}

fn to_field_table(fields: &[(&'static str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in fields {
        table.insert((*name).into(), value.clone());
    }
    table
}

fn binding_fields(vhost: &str, entry: &BindingEntry) -> EventFields {
    vec![
        ("source_name", text(&entry.source)),
        ("source_kind", text("exchange")),
        ("destination_name", text(entry.destination.name())),
        ("destination_kind", text(entry.destination.type_name())),
        ("routing_key", text(&entry.routing_key)),
        ("vhost", text(vhost)),
        ("arguments", AMQPValue::FieldTable(entry.arguments.clone())),
    ]
}

/// Returns whether the events of the deletions would take more than a few milliseconds.
pub fn has_many_deletions(outcome: &Outcome) -> bool {
    outcome.deleted_bindings.len() + outcome.deleted_exchanges.len() + outcome.deleted_queues.len() > 1000
}

/// Publishes events for deleted bindings, exchanges and queues. Internal queues of exchanges are omitted.
pub fn publish_deletions(events: &Events, user: &str, outcome: &Outcome) {
    match (events.has_listeners(), has_many_deletions(outcome)) {
        (false, _) => {}
        (true, false) => emit_deletions(events, user, outcome),
        (true, true) => task::block_in_place(|| emit_deletions(events, user, outcome)),
    }
}

fn emit_deletions(events: &Events, user: &str, outcome: &Outcome) {
    for (vhost, entry) in &outcome.deleted_bindings {
        publish_event_by(events, user, "binding.deleted", binding_fields(vhost, entry));
    }
    for (vhost, name) in &outcome.deleted_exchanges {
        publish_event_by(events, user, "exchange.deleted", object_fields(name, vhost, []));
    }
    let is_named = |queue: &QueueEntry| !queue.role.serves_exchange() && !queue.name.is_empty();
    for queue in outcome.deleted_queues.iter().filter(|queue| is_named(queue)) {
        let fields = object_fields(&queue.name, &queue.vhost, []);
        publish_event_by(events, user, "queue.deleted", fields);
    }
}

fn publish_event_by(events: &Events, user: &str, event: &str, mut fields: EventFields) {
    events.emit(event, || {
        fields.push(("user_who_performed_action", text(user)));
        fields
    });
}
