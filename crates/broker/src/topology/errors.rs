//! Errors shared by several commands, with RabbitMQ's texts, and the rules for names behind them.

use std::borrow::Cow;

use warren_protocol::error::{AmqpError, Cause, not_found, precondition_failed};
use warren_protocol::reply_code::ReplyCode;

use crate::arguments::describe_object;

/// Removes carriage returns and line feeds, as RabbitMQ does. Permissions are checked for the resulting name.
pub fn without_line_breaks<'a>(name: impl Into<Cow<'a, str>>) -> Cow<'a, str> {
    let name = name.into();
    if name.contains(['\r', '\n']) { name.replace(['\r', '\n'], "").into() } else { name }
}

pub(super) fn is_reserved(name: &str) -> bool {
    name.starts_with("amq.")
}

pub(super) fn reserved_name(kind: &str, name: &str) -> AmqpError {
    let text = format!("{kind} name '{name}' contains reserved prefix 'amq.*'");
    AmqpError::channel(ReplyCode::AccessRefused, text).with_hint("choose another name, or declare passively")
}

pub(super) fn no_vhost(name: &str) -> AmqpError {
    AmqpError::connection(ReplyCode::NotAllowed, format!("vhost {name} not found"))
        .with_cause(Cause::UnknownVhost)
}

pub(super) fn no_user(name: &str) -> AmqpError {
    not_found(format!("no user '{name}'"))
}

pub(super) fn no_exchange(name: &str, vhost: &str) -> AmqpError {
    not_found(format!("no {}", describe_object("exchange", name, vhost))).about_exchange(name)
}

pub(super) fn no_queue(name: &str, vhost: &str) -> AmqpError {
    not_found(format!("no {}", describe_object("queue", name, vhost))).about_queue(name)
}

pub(super) fn node_is_leaving(name: &str, vhost: &str) -> AmqpError {
    let queue = describe_object("queue", name, vhost);
    let text = format!(
        "{queue} cannot be declared on a node that is leaving the cluster: declare it through another node"
    );
    precondition_failed(text).about_queue(name)
}

pub(super) fn queue_is_locked(name: &str, vhost: &str) -> AmqpError {
    let queue = describe_object("queue", name, vhost);
    let text = format!(
        "cannot obtain exclusive access to locked {queue}. It could be originally declared on another connection or \
         the exclusive property value does not match that of the original declaration."
    );
    AmqpError::channel(ReplyCode::ResourceLocked, text).about_queue(name)
}
