//! Adds the failures of a connection to the [record](crate::base::statistics::failures) of its node.

use warren_broker::ids::QueueId;
use warren_protocol::error::{AmqpError, Cause, ErrorObject, MethodId};
use warren_protocol::inbound::InboundError;
use warren_protocol::method::BASIC_PUBLISH;
use warren_protocol::reply_code::ReplyCode;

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

fn failure_of(error: &AmqpError, method: MethodId) -> Failure {
    let reason = match (error.code, error.cause) {
        (_, Cause::TakenOver) => FailureReason::TakenOver,
        (ReplyCode::ConnectionForced, _) => FailureReason::ClosedByBroker,
        _ if !error.blames_client() => FailureReason::Unavailable,
        _ if method == CONNECTION_OPEN => FailureReason::ConnectionRefused,
        (ReplyCode::NotFound, _) => FailureReason::NotFound,
        (_, Cause::NoPermission) if matches!(error.object.as_deref(), Some(ErrorObject::Exchange(_))) => {
            FailureReason::AccessRefused
        }
        // These texts may quote the routing key or a property, so only readers of messages see them whole.
        _ if method == BASIC_PUBLISH => FailureReason::InvalidMessage,
        // A will, or the target of a link, is checked before it is published.
        (_, Cause::ForbiddenRoutingKey) if method_name(method).is_empty() => FailureReason::InvalidMessage,
        (ReplyCode::ResourceLocked, _) | (_, Cause::ExclusiveConsumer) => FailureReason::Locked,
        (ReplyCode::AccessRefused, _) => FailureReason::AccessRefused,
        (ReplyCode::PreconditionFailed, _) => FailureReason::PreconditionFailed,
        _ => FailureReason::ProtocolError,
    };
    Failure {
        reason,
        detail: method_name(method).to_owned(),
        object: failure_object(error).filter(|_| reason != FailureReason::InvalidMessage),
        text: error.to_string(),
        hint: error.hint.as_deref().unwrap_or_else(|| reason.hint()).to_owned(),
    }
}

/// Leaves out a name that no object can have, because the record keeps it and other protocols allow names of
/// any size.
fn failure_object(error: &AmqpError) -> Option<FailureObject> {
    match error.object.as_deref()? {
        ErrorObject::Queue(name) | ErrorObject::Exchange(name) if name.len() > 255 => None,
        ErrorObject::Queue(name) => Some(FailureObject::Queue(name.clone())),
        ErrorObject::Exchange(name) => Some(FailureObject::Exchange(name.clone())),
    }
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

#[cfg(test)]
mod tests {
    use warren_broker::rights::Right;

    use super::*;
    use crate::clients::auth::{ObjectKind, access_refused};

    #[test]
    fn names_that_resemble_an_error_do_not_change_its_failure() {
        let name = "queue 'q' in vhost '/";
        let error = access_refused(Right::Configure, ObjectKind::Exchange, name, "/", "ann");
        let failure = failure_of(&error, (40, 10));
        assert_eq!(failure.reason, FailureReason::AccessRefused);
        assert_eq!(failure.object, Some(FailureObject::Exchange(name.to_owned())));
    }
}
