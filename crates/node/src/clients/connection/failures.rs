//! Adds the failures of a connection to the [record](crate::base::statistics::failures) of its node.

use warren_core::broker::ids::QueueId;
use warren_core::protocol::error::{AmqpError, MethodId};
use warren_core::protocol::inbound::InboundError;
use warren_core::protocol::method::BASIC_PUBLISH;
use warren_core::protocol::reply_code::ReplyCode;

use super::context::Context;
use super::session::Session;
use crate::base::statistics::model::client_name;
use crate::base::statistics::{FailingClient, Failure, FailureObject, FailureReason};

const CONNECTION_OPEN: MethodId = (10, 40);

impl Context {
    pub(super) fn failing_client(&self, name: Option<&str>) -> FailingClient {
        let known = |name: &str| (!name.is_empty()).then(|| name.to_owned());
        FailingClient {
            vhost: known(self.access.vhost()),
            user: known(self.access.user()),
            host: Some(self.endpoint.peer.ip()),
            name: name.map(str::to_owned),
        }
    }
}

impl Session {
    fn failing_client(&self) -> FailingClient {
        self.context.failing_client(client_name(&self.connection.shared_client_properties()))
    }

    pub(super) fn record_failure(&self, failure: Failure) {
        self.context.shared.failures.record(self.failing_client(), failure, 1);
    }

    pub(super) fn record_refused_login(&self, user: &str, reason: &str) {
        let client = FailingClient { vhost: None, user: Some(user.to_owned()), ..self.failing_client() };
        self.context.shared.failures.record(client, Failure::new(FailureReason::LoginRefused, reason), 1);
    }

    /// `vhost` is given only if the user may access it, so that others cannot add to its entries.
    pub(super) fn record_refused_connection(&self, vhost: Option<String>, error: &AmqpError) {
        let client = FailingClient { vhost, ..self.failing_client() };
        self.context.shared.failures.record(client, failure_of(error, CONNECTION_OPEN), 1);
    }

    /// Records an error that closes a channel or the connection.
    pub(super) fn record_error(&self, error: &AmqpError, cause: MethodId) {
        self.record_failure(failure_of(error, cause));
    }

    /// Records that the client has broken a rule of the protocol.
    pub(super) fn record_violation(&self, text: &str) {
        let reason =
            if self.was_open { FailureReason::ProtocolError } else { FailureReason::HandshakeFailed };
        self.record_failure(Failure::new(reason, text));
    }

    pub(super) fn record_inbound_error(&self, error: &InboundError) {
        match error {
            _ if self.connection.failure().is_some() => {}
            InboundError::Amqp(error, _) => self.record_violation(&error.to_string()),
            InboundError::Silent(reason) => self.record_violation(reason),
        }
    }

    pub(super) fn record_for_queue(&self, queue: Option<QueueId>, failure: Failure) {
        let topology = self.context.shared.topology();
        self.record_failure(failure.of_queue(queue.and_then(|id| Some(&*topology.queue_by_id(id)?.name))));
    }

    /// Records the end of a connection, with the queue of its oldest unacknowledged message. That message returns, and
    /// would otherwise seem to be the cause if this happens again and again.
    pub(super) fn record_disconnection(&self, failure: Failure) {
        let Context { channels, now_ms, .. } = &self.context;
        let held = channels.iter().flat_map(|(_, channel)| channel.unacked.by_source(*now_ms));
        let oldest = held.min_by_key(|(.., at_ms)| *at_ms);
        self.record_for_queue(oldest.map(|(source, ..)| source.target.id), failure);
    }
}

/// The texts are those of RabbitMQ, which never change because clients read them too.
fn failure_of(error: &AmqpError, cause: MethodId) -> Failure {
    let text = &error.text;
    let reason = match error.code {
        ReplyCode::ConnectionForced => FailureReason::ClosedByBroker,
        _ if !error.blames_client() => FailureReason::Unavailable,
        _ if cause == CONNECTION_OPEN => FailureReason::ConnectionRefused,
        ReplyCode::NotFound => FailureReason::NotFound,
        ReplyCode::AccessRefused if text.starts_with("write access to exchange") => {
            FailureReason::AccessRefused
        }
        // These texts may quote the routing key or a property, so only readers of messages see them whole.
        _ if cause == BASIC_PUBLISH => FailureReason::InvalidMessage,
        // A will, or the target of a link, is checked before it is published.
        ReplyCode::AccessRefused
            if text.starts_with("write access to topic") && method_name(cause).is_empty() =>
        {
            FailureReason::InvalidMessage
        }
        ReplyCode::AccessRefused if !text.ends_with("in exclusive use") => FailureReason::AccessRefused,
        ReplyCode::AccessRefused | ReplyCode::ResourceLocked => FailureReason::Locked,
        ReplyCode::PreconditionFailed => FailureReason::PreconditionFailed,
        _ => FailureReason::ProtocolError,
    };
    Failure {
        reason,
        detail: method_name(cause).to_owned(),
        object: named_object(text).filter(|_| reason != FailureReason::InvalidMessage),
        text: error.to_string(),
        hint: error.hint.as_deref().unwrap_or_else(|| reason.hint()).to_owned(),
    }
}

/// Finds the first `queue 'NAME' in vhost` or `exchange 'NAME' in vhost`.
fn named_object(text: &str) -> Option<FailureObject> {
    let (start, _) = text.split_once("' in vhost '")?;
    // The text may quote an argument of any size before the name.
    let name_after =
        |word| Some(start.split_once(word)?.1).filter(|name| name.len() <= 255).map(str::to_owned);
    name_after("queue '")
        .map(FailureObject::Queue)
        .or_else(|| name_after("exchange '").map(FailureObject::Exchange))
}

/// Names the methods that applications commonly get wrong.
fn method_name(method: MethodId) -> &'static str {
    match method {
        (40, 10) => "exchange.declare",
        (40, 20) => "exchange.delete",
        (40, 30) => "exchange.bind",
        (50, 10) => "queue.declare",
        (50, 20) => "queue.bind",
        (50, 30) => "queue.purge",
        (50, 40) => "queue.delete",
        (60, 20) => "basic.consume",
        BASIC_PUBLISH => "basic.publish",
        (60, 70) => "basic.get",
        (60, 80) => "basic.ack",
        (60, 90) => "basic.reject",
        (60, 120) => "basic.nack",
        (90, 20) => "tx.commit",
        _ => "",
    }
}
