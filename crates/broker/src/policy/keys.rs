//! Checks policy definitions against the table of settings, with RabbitMQ's error texts (rabbit_policies,
//! rabbit_quorum_queue).

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::frame::comma_separated;

use super::{ApplyTo, PolicyScope};
use crate::arguments::{
    QueueType, Setting, ValueCheck, erlang_term, integer, key_without_rate, policy_keys, queue_arguments,
    text,
};
use crate::readable::alternatives;
use crate::spelling::nearest_setting;

/// Whether a key in a policy with this `apply-to` prevents it from applying to queues of this type.
pub(super) fn is_unsupported(name: &str, queue_type: QueueType, apply_to: ApplyTo) -> bool {
    // RabbitMQ's classic queues have no delivery limit. Ours use it if the policy is meant only for them.
    if name == "delivery-limit" && apply_to == ApplyTo::ClassicQueues && queue_type == QueueType::Classic {
        return false;
    }
    find(name).is_some_and(|setting| !setting.policy_types.contains(&queue_type))
}

/// Returns the row of a policy key.
pub(super) fn find(name: &str) -> Option<&'static Setting> {
    policy_keys().get(name).copied()
}

/// Checks a definition.
///
/// # Errors
/// The first problem in RabbitMQ's words.
pub(super) fn check(definition: &FieldTable, scope: PolicyScope) -> Result<(), AmqpError> {
    let terms = definition.inner();
    if terms.is_empty() {
        return Err(precondition_failed("no policy provided"));
    }
    let find_allowed =
        |name: &str| find(name).filter(|setting| setting.merge.is_some() || scope == PolicyScope::User);
    let mut unknown = Vec::new();
    for (name, value) in terms {
        match find_allowed(name.as_str()) {
            Some(setting) if setting.policy_check.error(value, definition).is_none() => {}
            Some(setting) => return Err(invalid_value(name.as_str(), setting, value)),
            None => unknown.push(format!("{{<<\"{name}\">>,{}}}", json_term(value))),
        }
    }
    check_retries(definition).map_err(precondition_failed)?;
    if let Some(name) = key_without_rate(definition, "x-").filter(|_| unknown.is_empty()) {
        let text = format!("{name} needs delivery-rate or tenant-delivery-rate in the same policy");
        return Err(precondition_failed(text));
    }
    for (header, property) in
        [("message-group-header", "message-group-property"), ("tenant-header", "tenant-property")]
    {
        if terms.contains_key(header) && terms.contains_key(property) {
            return Err(precondition_failed(format!("{header} and {property} are mutually exclusive")));
        }
    }
    if unknown.is_empty() && terms.keys().filter(|name| name.as_str().starts_with("federation-")).count() > 1
    {
        return Err(precondition_failed(
            "cannot specify federation-upstream, federation-upstream-set or federation-upstream-pattern together",
        ));
    }
    if unknown.is_empty() {
        return Ok(());
    }
    let mut names = terms.keys().map(|name| name.as_str());
    let hint = names.find(|name| find_allowed(name).is_none()).map(unknown_key_hint).unwrap_or_default();
    let text = format!("[{}] are not recognised policy settings", unknown.join(","));
    Err(precondition_failed(text).with_hint(hint))
}

fn invalid_value(name: &str, setting: &Setting, value: &AMQPValue) -> AmqpError {
    // A policy is written in JSON, where the type of these values is obvious.
    let allowed = match setting.policy_check {
        ValueCheck::OneOf(words, _) => alternatives(words),
        ValueCheck::Bool => "true or false".to_owned(),
        check => check.allowed(),
    };
    let text = format!("{} {}", json_term(value), setting.policy_error.unwrap_or_default());
    let remedy = format!("'{name}' needs {allowed}");
    if setting.is_own_policy_key {
        precondition_failed(format!("{text}: {remedy}"))
    } else {
        precondition_failed(text).with_hint(remedy)
    }
}

fn unknown_key_hint(name: &str) -> String {
    let argument = format!("x-{}", name.trim_start_matches("x-"));
    let is_only_argument =
        queue_arguments().any(|setting| setting.name == argument && setting.policy_key().is_none());
    match nearest_setting(name, policy_keys().keys().copied()) {
        _ if find(name).is_some() => format!("'{name}' is not allowed in operator policies"),
        _ if is_only_argument => format!("a policy cannot set this; declare the queue with '{argument}'"),
        Some(key) => format!("did you mean '{key}'?"),
        None => "the keys are those of queue arguments without x-, such as max-length".to_owned(),
    }
}

fn check_retries(definition: &FieldTable) -> Result<(), String> {
    let number = |name: &str| definition.inner().get(name).and_then(integer);
    let (min, max) = (number("delayed-retry-min"), number("delayed-retry-max"));
    let kind = text(definition, "delayed-retry-type");
    if let Some(kind) = kind.filter(|kind| kind != "disabled" && min.is_none()) {
        return Err(format!("delayed-retry-min is required when delayed-retry-type is {kind}"));
    }
    match (min, max) {
        (Some(min), Some(max)) if max < min => {
            Err(format!("delayed-retry-max ({max}) must not be smaller than delayed-retry-min ({min})"))
        }
        _ => Ok(()),
    }
}

/// Formats a value that was given as JSON as an Erlang term. Lists from JSON have no item types.
fn json_term(value: &AMQPValue) -> String {
    let AMQPValue::FieldArray(items) = value else { return erlang_term(value) };
    format!("[{}]", comma_separated(items.as_slice().iter().map(erlang_term)))
}
