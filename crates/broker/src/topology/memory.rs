//! Estimates the memory for the queues, exchanges and bindings of a vhost, and for consumers. The constants are
//! measured values, rounded up.

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::{AmqpError, Cause, precondition_failed};

use crate::arguments::CHECK_QUEUE;
use crate::exchange::ExchangeKind;
use crate::shovel::{Component, ParameterSpec};

use super::bindings::Binding;
use super::mqtt_sessions::ENTRY_BYTES;
use super::vhost::Vhost;
use super::{Command, ExchangeEntry, QueueEntry, SessionAction, Topology};
use crate::shovel::federation::UPSTREAMS_MAX;

/// Memory for an empty queue, with its state in the shard and its statistics.
const QUEUE_BYTES: usize = 4096;
const EXCHANGE_BYTES: usize = 2048;
const BINDING_BYTES: usize = 384;
const CONSUMER_BYTES: usize = 1024;
/// Memory for a shovel or a federation link with its two connections, without messages.
pub(super) const SHOVEL_BYTES: usize = 64 << 10;
/// Memory that a decoded table needs besides its fields, unless it is empty.
const TABLE_BYTES: usize = 640;
/// Memory that a decoded field needs besides its name and value.
const FIELD_BYTES: usize = 64;
/// Memory that a topic exchange needs for each word of a binding key.
const WORD_BYTES: usize = 320;
/// Memory for each destination of an exchange that chooses one of them.
const DESTINATION_BYTES: usize = 384;

/// Refuses a command that would create an object in a vhost whose objects need more than `bytes_max`.
pub(super) fn check(topology: &Topology, command: &Command, bytes_max: usize) -> Result<(), AmqpError> {
    if let Command::PutVhostParameter { component, vhost, name, spec: Some(spec), expected: None } = command {
        return check_parameter(topology, *component, vhost, name, spec, bytes_max);
    }
    let Some((vhost, bytes)) = addition_of(topology, command) else { return Ok(()) };
    // Sessions need no permission, so they have a budget of their own, and cannot keep others from declaring queues.
    if matches!(command, Command::MqttSession(it) if matches!(it.action, SessionAction::Claim(_))) {
        return if vhost.sessions.bytes() < bytes_max {
            Ok(())
        } else {
            Err(too_many_sessions(vhost, bytes_max))
        };
    }
    if vhost.object_bytes + bytes < bytes_max || vhost.has_object_of(command) {
        return Ok(());
    }
    Err(precondition_failed(format!(
        "the queues, exchanges and bindings in vhost '{}' need more than {bytes_max} bytes: delete some, or raise \
         memory.vhost_bytes",
        vhost.name
    )))
}

fn too_many_sessions(vhost: &Vhost, bytes_max: usize) -> AmqpError {
    let text = format!(
        "the MQTT sessions in vhost '{}' need more than {bytes_max} bytes: wait until some expire, or raise memory.vhost_bytes",
        vhost.name
    );
    precondition_failed(text).with_cause(Cause::QueueLimit)
}

/// Refuses a new or larger shovel or upstream if those of its vhost would need more than `bytes_max`.
fn check_parameter(
    topology: &Topology,
    component: Component,
    vhost: &str,
    name: &str,
    spec: &ParameterSpec,
    bytes_max: usize,
) -> Result<(), AmqpError> {
    let is_new_upstream =
        component == Component::Upstream && topology.vhost_parameter(component, vhost, name).is_none();
    if is_new_upstream && topology.parameters_of_vhost(component, vhost).count() >= UPSTREAMS_MAX {
        return Err(precondition_failed(format!(
            "vhost '{vhost}' has {UPSTREAMS_MAX} upstreams, which is the limit: delete some"
        )));
    }
    let bytes_of = |spec: &ParameterSpec| SHOVEL_BYTES * (1 + 4 * spec.definition.len() / SHOVEL_BYTES);
    let replaced = topology.vhost_parameter(component, vhost, name).map_or(0, |old| bytes_of(old.spec()));
    let all: usize =
        topology.vhost_parameters().filter(|it| it.vhost() == vhost).map(|it| bytes_of(it.spec())).sum();
    if bytes_of(spec) <= replaced || all - replaced + bytes_of(spec) <= bytes_max {
        return Ok(());
    }
    Err(precondition_failed(format!(
        "the shovels and upstreams in vhost '{vhost}' need more than {bytes_max} bytes: delete some, or raise memory.vhost_bytes"
    )))
}

impl Topology {
    /// Returns the approximate size of the queue, exchange or binding that the command declares, or `None` if it
    /// creates none.
    #[must_use]
    pub fn added_bytes(&self, command: &Command) -> Option<usize> {
        let (vhost, bytes) = addition_of(self, command)?;
        (!vhost.has_object_of(command)).then_some(QUEUE_BYTES + bytes)
    }
}

/// Returns the vhost of a declaration, and the part of its size that the client chooses.
///
/// A client of MQTT can always connect with a session that exists or ends with its connection, and resume its subscriptions. It may be the
/// consumer that makes room.
fn addition_of<'a>(topology: &'a Topology, command: &Command) -> Option<(&'a Vhost, usize)> {
    match command {
        Command::DeclareQueue { vhost, arguments, passive: false, .. }
        | Command::DeclareExchange { vhost, arguments, passive: false, .. }
        | Command::Bind { vhost, arguments, .. } => {
            Some((topology.vhosts.get(vhost.as_str())?, arguments_bytes(arguments)))
        }
        Command::AlterQueue { vhost, expected, arguments, .. } if expected != arguments => {
            Some((topology.vhosts.get(vhost.as_str())?, arguments_bytes(arguments)))
        }
        Command::MqttSession(command) => {
            let (vhost, id) = (topology.vhosts.get(command.vhost.as_str())?, &command.client_id);
            let entries = match &command.action {
                SessionAction::Claim(claim) => {
                    usize::from(claim.expiry_s > 0 && !vhost.sessions.contains(id))
                }
                SessionAction::Subscribe(all) => {
                    all.iter().filter(|it| vhost.sessions.options(id, &it.filter).is_none()).count()
                }
                _ => 0,
            };
            (entries > 0).then_some((vhost, entries * ENTRY_BYTES))
        }
        _ => None,
    }
}

/// The settings of a queue contain copies of its arguments.
pub(super) fn queue_bytes(queue: &QueueEntry) -> usize {
    let previous = queue.previous_arguments.as_ref().map_or(0, |previous| arguments_bytes(&previous.0));
    QUEUE_BYTES + queue.name.len() + 2 * arguments_bytes(&queue.arguments) + previous
}

/// Includes the internal queues that follow from the declaration, so the result never changes.
pub(super) fn exchange_bytes(exchange: &ExchangeEntry) -> usize {
    let queues = usize::from(exchange.waiting_queue.is_some())
        + usize::from(exchange.arguments.contains_key(CHECK_QUEUE));
    EXCHANGE_BYTES + exchange.name.len() + 2 * arguments_bytes(&exchange.arguments) + queues * QUEUE_BYTES
}

/// The source exchange of this `kind` has copies of the key or the arguments.
pub(super) fn binding_bytes(binding: &Binding, kind: ExchangeKind) -> usize {
    let routing_bytes = match kind {
        ExchangeKind::Topic => (1 + binding.key.matches('.').count()) * WORD_BYTES,
        ExchangeKind::ConsistentHash
        | ExchangeKind::ModulusHash
        | ExchangeKind::Random
        | ExchangeKind::LocalRandom => DESTINATION_BYTES,
        ExchangeKind::Direct
        | ExchangeKind::Fanout
        | ExchangeKind::Headers
        | ExchangeKind::FederationUpstream => 0,
    };
    BINDING_BYTES + 2 * binding.key.len() + 4 * binding.arguments.len() + routing_bytes
}

/// Returns the memory for a consumer with these arguments.
#[must_use]
pub fn consumer_bytes(arguments: &FieldTable) -> usize {
    CONSUMER_BYTES + arguments_bytes(arguments)
}

fn arguments_bytes(table: &FieldTable) -> usize {
    if table.inner().is_empty() { 0 } else { TABLE_BYTES + table_bytes(table) }
}

/// Returns the memory that the fields of a decoded table need.
pub(super) fn table_bytes(table: &FieldTable) -> usize {
    table.inner().iter().map(|(name, value)| FIELD_BYTES + name.as_str().len() + value_bytes(value)).sum()
}

fn value_bytes(value: &AMQPValue) -> usize {
    match value {
        AMQPValue::LongString(text) => text.as_bytes().len(),
        AMQPValue::ShortString(text) => text.as_str().len(),
        AMQPValue::ByteArray(bytes) => bytes.as_slice().len(),
        AMQPValue::FieldArray(items) => {
            items.as_slice().iter().map(|item| FIELD_BYTES + value_bytes(item)).sum()
        }
        AMQPValue::FieldTable(table) => arguments_bytes(table),
        _ => 0,
    }
}
