//! Exports definitions in RabbitMQ's format. RabbitMQ can import them.

use std::sync::Arc;

use serde_json::{Value, json};
use warren_broker::policy::{Policy, PolicyScope};
use warren_broker::shovel::{Component, VhostParameter, hide_passwords};
use warren_broker::topology::{BindingEntry, Destination, QueueEntry, Topology, User, VhostSettings};
use warren_protocol::negotiation::COMPATIBLE_VERSION;

use super::hashes;
use crate::api::{PermissionRow, TopicPermission, VhostPermission, limits_object, split_tags};
use crate::json::table_to_json;

/// Exports all definitions.
#[must_use]
pub(crate) fn export(topology: &Topology) -> Value {
    let vhosts = topology.vhosts();
    let mut file = json!({});
    file["users"] = topology.users().into_iter().map(show_user).collect();
    file["vhosts"] = vhosts.iter().filter_map(|vhost| show_vhost(topology, vhost)).collect();
    file["permissions"] = json!(VhostPermission::rows(topology, None, None));
    file["topic_permissions"] = json!(TopicPermission::rows(topology, None, None));
    file["global_parameters"] = topology.parameters().map(global_parameter).collect();
    insert_common_fields(&mut file, topology, &vhosts);
    file
}

/// Exports all definitions, with the passwords of shovels and upstreams. The result must not leave the process.
#[must_use]
pub fn export_with_passwords(topology: &Topology) -> Value {
    let mut file = export(topology);
    let parameters = file["parameters"].as_array_mut().into_iter().flatten();
    let exported = parameters.filter(|parameter| Component::of_json(parameter).is_some());
    exported.zip(parameters_with_passwords(topology)).for_each(|(hidden, shown)| *hidden = shown);
    file
}

/// Formats all shovels and upstreams, with their passwords. The result must not be sent over the network.
pub(crate) fn parameters_with_passwords(topology: &Topology) -> impl Iterator<Item = Value> {
    topology.vhost_parameters().map(|stored| {
        let mut parameter = with_owner(topology, stored);
        parameter["value"] = serde_json::from_str(&stored.spec().definition).unwrap_or(Value::Null);
        parameter
    })
}

/// Exports the definitions of one virtual host, without its name in each object; `None` if it does not exist.
#[must_use]
pub(super) fn export_vhost(topology: &Topology, vhost: &str) -> Option<Value> {
    let mut file = vhost_fields(topology.vhost_settings(vhost)?);
    file["explanation"] = json!(format!("Definitions of virtual host '{vhost}'"));
    file["original_vhost_name"] = json!(vhost);
    insert_common_fields(&mut file, topology, &[vhost.into()]);
    for section in file.as_object_mut()?.values_mut().filter_map(Value::as_array_mut) {
        for object in section.iter_mut().filter_map(Value::as_object_mut) {
            object.remove("vhost");
        }
    }
    Some(file)
}

/// Inserts the version of the broker and the objects in these virtual hosts.
fn insert_common_fields(file: &mut Value, topology: &Topology, vhosts: &[Arc<str>]) {
    file["rabbit_version"] = json!(COMPATIBLE_VERSION);
    file["rabbitmq_version"] = json!(COMPATIBLE_VERSION);
    file["product_name"] = json!("Warren");
    file["product_version"] = json!(env!("CARGO_PKG_VERSION"));
    let policies = |scope| {
        vhosts.iter().flat_map(move |vhost| {
            topology.policies(vhost, scope).into_iter().map(move |policy| (vhost, policy))
        })
    };
    let limits = vhosts.iter().filter_map(|vhost| limits_parameter(topology, vhost));
    let operator = policies(PolicyScope::Operator)
        .map(|(vhost, policy)| policy_parameter("operator_policy", vhost, &policy));
    let stored =
        topology.vhost_parameters().filter(|stored| vhosts.iter().any(|vhost| **vhost == *stored.vhost()));
    file["parameters"] =
        limits.chain(operator).chain(stored.map(|stored| with_owner(topology, stored))).collect();
    file["policies"] =
        policies(PolicyScope::User).map(|(vhost, policy)| show_policy(vhost, &policy)).collect();
    file["queues"] = vhosts.iter().flat_map(|vhost| queues(topology, vhost)).collect();
    file["exchanges"] = vhosts.iter().flat_map(|vhost| exchanges(topology, vhost)).collect();
    file["bindings"] = vhosts.iter().flat_map(|vhost| bindings(topology, vhost)).collect();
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

fn show_vhost(topology: &Topology, name: &str) -> Option<Value> {
    let mut vhost = vhost_fields(topology.vhost_settings(name)?);
    vhost["name"] = json!(name);
    Some(vhost)
}

fn vhost_fields(settings: &VhostSettings) -> Value {
    let mut fields = json!({"description": settings.description, "tags": split_tags(&settings.tags)});
    if let Some(name) = &settings.default_queue_type {
        fields["default_queue_type"] = json!(name);
    }
    if settings.is_protected {
        fields["protected_from_deletion"] = json!(true);
    }
    fields["metadata"] = fields.clone();
    fields
}

/// Formats the limits of a virtual host as a parameter; `None` if it has none.
#[must_use]
pub fn limits_parameter(topology: &Topology, vhost: &str) -> Option<Value> {
    let limits = topology.vhost_settings(vhost)?.limits;
    let value = limits_object(limits.named());
    (!value.is_empty())
        .then(|| json!({"component": "vhost-limits", "vhost": vhost, "name": "limits", "value": value}))
}

fn global_parameter((name, value): (&str, &str)) -> Value {
    json!({"name": name, "value": serde_json::from_str(value).unwrap_or(Value::Null)})
}

/// Names the owner, because an imported shovel without one has all permissions. Otherwise a user could create a shovel from
/// a forbidden queue, and wait for the next restore. Administrators can give themselves any permission, so their shovels
/// need no owner, and also work on a broker without that user.
fn with_owner(topology: &Topology, stored: &VhostParameter) -> Value {
    let is_administrator = |name: &str| topology.user(name).is_some_and(|user| user.is_administrator());
    let mut parameter = vhost_parameter(stored);
    if let Some(owner) = stored.spec().owner.as_deref().filter(|owner| !is_administrator(owner)) {
        parameter["owner"] = json!(owner);
    }
    parameter
}

/// Formats a shovel, an upstream or a set, with hidden passwords.
#[must_use]
pub fn vhost_parameter(stored: &VhostParameter) -> Value {
    let value = hide_passwords(&stored.spec().definition);
    json!({"value": value, "vhost": stored.vhost(), "component": stored.component().name(), "name": stored.name()})
}

/// Formats a policy like RabbitMQ: as a parameter of this component.
#[must_use]
pub fn policy_parameter(component: &str, vhost: &str, policy: &Policy) -> Value {
    json!({"component": component, "vhost": vhost, "name": *policy.name, "value": policy_fields(policy)})
}

fn show_policy(vhost: &str, policy: &Policy) -> Value {
    let mut fields = policy_fields(policy);
    fields["vhost"] = json!(vhost);
    fields["name"] = json!(*policy.name);
    fields
}

fn policy_fields(policy: &Policy) -> Value {
    json!({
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
    let objects = exported.map(|exchange| {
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
