//! Exports definitions in RabbitMQ's format. RabbitMQ can import them.

use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::hashes;
use crate::broker::policy::{Policy, PolicyScope};
use crate::broker::shovel::{self, Shovel};
use crate::broker::topology::{
    BindingEntry, Destination, ExchangeEntry, QueueEntry, Topology, User, VhostSettings,
};
use crate::management::api::{PermissionRow, TopicPermission, VhostPermission, limits_object, split_tags};
use crate::management::json::table_to_json;
use crate::protocol::negotiation::COMPATIBLE_VERSION;

/// Exports all definitions.
#[must_use]
pub fn export(topology: &Topology) -> Value {
    let users = topology.users();
    let vhosts = topology.vhosts();
    let mut file = metadata();
    insert_section(&mut file, "users", users.iter().map(|user| show_user(user)));
    insert_section(&mut file, "vhosts", vhosts.iter().map(|vhost| show_vhost(topology, vhost)));
    file.insert("permissions".to_owned(), json!(VhostPermission::rows(topology, None, None)));
    file.insert("topic_permissions".to_owned(), json!(TopicPermission::rows(topology, None, None)));
    insert_section(
        &mut file,
        "global_parameters",
        topology.parameters().map(|(name, value)| global_parameter(name, value)),
    );
    insert_vhost_contents(&mut file, topology, &vhosts);
    Value::Object(file)
}

/// Exports the definitions of one virtual host, without its name in each object; `None` if it does not exist.
#[must_use]
pub fn export_vhost(topology: &Topology, vhost: &str) -> Option<Value> {
    let settings = topology.vhost_settings(vhost)?;
    let mut file = metadata();
    file.insert("explanation".to_owned(), format!("Definitions of virtual host '{vhost}'").into());
    file.insert("original_vhost_name".to_owned(), vhost.into());
    file.extend(vhost_fields(settings));
    insert_vhost_contents(&mut file, topology, &[vhost.into()]);
    for section in file.values_mut().filter_map(Value::as_array_mut) {
        for object in section.iter_mut().filter_map(Value::as_object_mut) {
            object.remove("vhost");
        }
    }
    Some(Value::Object(file))
}

fn metadata() -> Map<String, Value> {
    let text = |(name, value): (&str, &str)| (name.to_owned(), Value::from(value));
    let pairs = [
        ("rabbit_version", COMPATIBLE_VERSION),
        ("rabbitmq_version", COMPATIBLE_VERSION),
        ("product_name", "Warren"),
        ("product_version", env!("CARGO_PKG_VERSION")),
    ];
    pairs.into_iter().map(text).collect()
}

fn insert_section(file: &mut Map<String, Value>, section: &str, objects: impl Iterator<Item = Value>) {
    file.insert(section.to_owned(), objects.collect());
}

fn insert_vhost_contents(file: &mut Map<String, Value>, topology: &Topology, vhosts: &[Arc<str>]) {
    let policies = |scope| {
        let policies_of = move |vhost: &Arc<str>| {
            let policies = topology.policies(vhost, scope).into_iter();
            policies.map(|policy| (Arc::clone(vhost), policy)).collect::<Vec<_>>()
        };
        vhosts.iter().flat_map(policies_of)
    };
    let limits = vhosts.iter().filter_map(|vhost| vhost_limits(topology, vhost));
    let operator = policies(PolicyScope::Operator)
        .map(|(vhost, policy)| policy_parameter("operator_policy", &vhost, &policy));
    let shovels = topology.shovels().filter(|shovel| vhosts.iter().any(|vhost| **vhost == *shovel.vhost()));
    let shovels = shovels.map(|shovel| shovel_parameter(shovel));
    insert_section(file, "parameters", limits.chain(operator).chain(shovels));
    insert_section(
        file,
        "policies",
        policies(PolicyScope::User).map(|(vhost, policy)| show_policy(&vhost, &policy)),
    );
    insert_section(file, "queues", vhosts.iter().flat_map(|vhost| queues(topology, vhost)));
    insert_section(file, "exchanges", vhosts.iter().flat_map(|vhost| exchanges(topology, vhost)));
    insert_section(file, "bindings", vhosts.iter().flat_map(|vhost| bindings(topology, vhost)));
}

fn show_user(user: &User) -> Value {
    let (password_hash, hashing_algorithm) = hashes::to_exported(&user.password_hash);
    json!({
        "name": *user.name,
        "password_hash": password_hash,
        "hashing_algorithm": hashing_algorithm,
        "tags": split_tags(&user.tags),
        "limits": limits_object(user.limits.named()),
    })
}

fn show_vhost(topology: &Topology, name: &str) -> Value {
    let mut vhost = Map::from_iter([("name".to_owned(), Value::from(name))]);
    vhost.extend(topology.vhost_settings(name).map(vhost_fields).into_iter().flatten());
    Value::Object(vhost)
}

fn vhost_fields(settings: &VhostSettings) -> Map<String, Value> {
    let mut fields = Map::new();
    fields.insert("description".to_owned(), settings.description.as_str().into());
    fields.insert("tags".to_owned(), split_tags(&settings.tags).into());
    if let Some(name) = &settings.default_queue_type {
        fields.insert("default_queue_type".to_owned(), name.as_str().into());
    }
    if settings.is_protected {
        fields.insert("protected_from_deletion".to_owned(), true.into());
    }
    let metadata = Value::Object(fields.clone());
    fields.insert("metadata".to_owned(), metadata);
    fields
}

fn vhost_limits(topology: &Topology, vhost: &str) -> Option<Value> {
    let limits = topology.vhost_settings(vhost)?.limits;
    let value = limits_object(limits.named());
    (!value.is_empty())
        .then(|| json!({"component": "vhost-limits", "vhost": vhost, "name": "limits", "value": value}))
}

fn global_parameter(name: &str, value: &str) -> Value {
    json!({"name": name, "value": serde_json::from_str(value).unwrap_or(Value::Null)})
}

/// Formats a shovel as a parameter, with hidden passwords.
#[must_use]
pub fn shovel_parameter(shovel: &Shovel) -> Value {
    let value = shovel.visible_definition();
    json!({"value": value, "vhost": shovel.vhost(), "component": shovel::COMPONENT, "name": shovel.name()})
}

/// Formats a policy like RabbitMQ: as a parameter of this component.
#[must_use]
pub fn policy_parameter(component: &str, vhost: &str, policy: &Policy) -> Value {
    let value = json!({
        "pattern": policy.pattern.as_str(),
        "apply-to": policy.apply_to.name(),
        "definition": table_to_json(&policy.definition),
        "priority": policy.priority,
    });
    json!({"component": component, "vhost": vhost, "name": *policy.name, "value": value})
}

fn show_policy(vhost: &str, policy: &Policy) -> Value {
    json!({
        "vhost": vhost,
        "name": *policy.name,
        "pattern": policy.pattern.as_str(),
        "apply-to": policy.apply_to.name(),
        "definition": table_to_json(&policy.definition),
        "priority": policy.priority,
    })
}

/// Exclusive queues end with their connections, so they are not exported.
fn is_exported(queue: &QueueEntry) -> bool {
    queue.exclusive.is_none()
}

fn queues(topology: &Topology, vhost: &str) -> Vec<Value> {
    let exported = topology.queues(vhost).into_iter().filter(|queue| is_exported(queue));
    let objects = exported.map(|queue| {
        json!({
            "name": *queue.name,
            "vhost": vhost,
            "durable": queue.durable,
            "auto_delete": queue.auto_delete,
            "type": queue.settings.queue_type.name(),
            "arguments": table_to_json(&queue.arguments),
        })
    });
    objects.collect()
}

fn exchanges(topology: &Topology, vhost: &str) -> Vec<Value> {
    let exported = topology.exchanges(vhost).into_iter().filter(|exchange| !exchange.predeclared);
    let objects = exported.map(|exchange: &ExchangeEntry| {
        json!({
            "name": *exchange.name,
            "vhost": vhost,
            "type": exchange.type_name(),
            "durable": exchange.durable,
            "auto_delete": exchange.auto_delete,
            "internal": exchange.internal,
            "arguments": table_to_json(&exchange.arguments),
        })
    });
    objects.collect()
}

fn bindings(topology: &Topology, vhost: &str) -> Vec<Value> {
    let is_exported_binding = |binding: &BindingEntry| match &binding.destination {
        Destination::Queue(name) => topology.queue(vhost, name).is_some_and(|queue| is_exported(queue)),
        Destination::Exchange(_) => true,
    };
    let objects = topology.bindings(vhost).into_iter().filter(is_exported_binding).map(|binding| {
        json!({
            "source": *binding.source,
            "vhost": vhost,
            "destination": binding.destination.name(),
            "destination_type": binding.destination.type_name(),
            "routing_key": binding.routing_key,
            "arguments": table_to_json(&binding.arguments),
        })
    });
    objects.collect()
}
