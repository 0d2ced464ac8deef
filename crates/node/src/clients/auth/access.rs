//! Permissions of an identity in one vhost.

use std::sync::Arc;

use warren_broker::arguments::describe_object;
use warren_broker::exchange::ExchangeKind;
use warren_broker::rights::{DEFAULT_EXCHANGE, MqttClient, Permission, Right, TopicPermission, VhostRights};
use warren_broker::topology::Topology;
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::reply_code::ReplyCode;

use super::identity::{Identity, Token};

/// Permissions of an identity in a vhost, as of one version of the topology.
#[derive(Clone, Debug)]
pub struct VhostAccess {
    source: AccessSource,
    /// See [`Identity::mqtt`].
    mqtt: Option<Arc<MqttClient>>,
}

#[derive(Clone, Debug)]
enum AccessSource {
    Nothing,
    /// The permissions of the user.
    Rights(Arc<VhostRights>),
    /// The scopes of the token, applied to this vhost.
    Token(Arc<Token>, Arc<str>),
}

impl VhostAccess {
    pub fn of(identity: &Identity, vhost: &str, topology: &Topology) -> Self {
        let source = if let Some(token) = &identity.token {
            AccessSource::Token(Arc::clone(token), vhost.into())
        } else {
            let rights = topology.user(&identity.name).and_then(|user| user.permissions_in(vhost));
            rights.map_or(AccessSource::Nothing, |rights| AccessSource::Rights(Arc::clone(rights)))
        };
        Self { source, mqtt: identity.mqtt.clone() }
    }

    pub fn may_access_vhost(&self) -> bool {
        match &self.source {
            AccessSource::Nothing => false,
            AccessSource::Rights(rights) => rights.permission.is_some(),
            AccessSource::Token(token, vhost) => token.scopes.may_access_vhost(vhost),
        }
    }

    /// Returns whether the identity has this right on the queue or exchange `name`.
    pub fn allows(&self, right: Right, name: &str) -> bool {
        let name = if name.is_empty() { DEFAULT_EXCHANGE } else { name };
        match &self.source {
            AccessSource::Nothing => false,
            AccessSource::Rights(rights) => rights.allows(right, name),
            AccessSource::Token(token, vhost) => token.scopes.allows(vhost, right, name),
        }
    }

    /// Checks the topic permissions for a routing key. Exchanges of other types accept every key.
    pub fn check_key(
        &self,
        topology: &Topology,
        right: Right,
        vhost: &str,
        exchange: &str,
        key: &str,
        user: &str,
    ) -> Result<(), AmqpError> {
        if !self.has_topic_restrictions()
            || !is_topic(topology, vhost, exchange)
            || self.allows_key(right, exchange, key)
        {
            return Ok(());
        }
        Err(key_refused(right, exchange, key, vhost, user))
    }

    /// Returns whether messages with any routing key may be published to the exchange. Returns false if the
    /// permissions do not allow a definite answer.
    pub fn allows_every_key(&self, topology: &Topology, vhost: &str, exchange: &str) -> bool {
        !is_topic(topology, vhost, exchange)
            || matches!(&self.source, AccessSource::Rights(rights) if !rights.topics.contains_key(exchange))
    }

    /// Returns whether messages with any routing key may be published to every exchange. Returns false if the
    /// permissions do not allow a definite answer.
    pub fn allows_every_exchange(&self) -> bool {
        let AccessSource::Rights(rights) = &self.source else { return false };
        let writes_all = |permission: &Permission| permission.allows_all(Right::Write);
        rights.topics.is_empty() && rights.permission.as_ref().is_some_and(writes_all)
    }

    /// Returns whether all queues, exchanges and routing keys may be read. Returns false if the permissions do not allow a
    /// definite answer.
    pub(super) fn reads_everything(&self) -> bool {
        match &self.source {
            AccessSource::Nothing => false,
            AccessSource::Rights(rights) => {
                rights.permission.as_ref().is_some_and(|permission| permission.allows_all(Right::Read))
                    && rights.topics.values().all(TopicPermission::reads_every_key)
            }
            AccessSource::Token(token, vhost) => token.scopes.reads_everything(vhost),
        }
    }

    /// Returns whether topic permissions are known to allow reading all routing keys of the exchange.
    pub(super) fn reads_every_key(&self, exchange: &str) -> bool {
        match &self.source {
            AccessSource::Nothing => false,
            AccessSource::Rights(rights) => {
                rights.topics.get(exchange).is_none_or(TopicPermission::reads_every_key)
            }
            AccessSource::Token(token, vhost) => token.scopes.reads_every_key(vhost, exchange),
        }
    }

    /// Returns whether some routing keys of topic exchanges are forbidden.
    pub(crate) fn has_topic_restrictions(&self) -> bool {
        match &self.source {
            AccessSource::Nothing => false,
            AccessSource::Rights(rights) => !rights.topics.is_empty(),
            AccessSource::Token(..) => true,
        }
    }

    /// Returns whether the identity has this right for a routing key of a topic exchange.
    fn allows_key(&self, right: Right, exchange: &str, key: &str) -> bool {
        match &self.source {
            AccessSource::Nothing => true,
            AccessSource::Rights(rights) => rights.allows_key(right, exchange, key, self.mqtt.as_deref()),
            AccessSource::Token(token, vhost) => token.scopes.allows_key(vhost, right, exchange, key),
        }
    }

    /// Returns whether both are known to grant the same permissions. Compares pointers only, so `false` may
    /// be wrong.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        match (&self.source, &other.source) {
            (AccessSource::Rights(own), AccessSource::Rights(others)) => Arc::ptr_eq(own, others),
            (AccessSource::Token(own, vhost), AccessSource::Token(others, other)) => {
                Arc::ptr_eq(own, others) && vhost == other
            }
            (AccessSource::Nothing, AccessSource::Nothing) => true,
            _ => false,
        }
    }
}

pub(super) fn is_topic(topology: &Topology, vhost: &str, exchange: &str) -> bool {
    topology.exchange(vhost, exchange).is_some_and(|exchange| exchange.kind == ExchangeKind::Topic)
}

/// A type of object that permissions apply to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    Queue,
    Exchange,
}

impl ObjectKind {
    fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Exchange => "exchange",
        }
    }
}

/// Builds the same error as RabbitMQ 4.
pub fn access_refused(right: Right, kind: ObjectKind, name: &str, vhost: &str, user: &str) -> AmqpError {
    let name = if name.is_empty() && kind == ObjectKind::Exchange { DEFAULT_EXCHANGE } else { name };
    let object = describe_object(kind.name(), name, vhost);
    let text = format!("{} access to {object} refused for user '{user}'", right.name());
    let error = AmqpError::channel(ReplyCode::AccessRefused, text).with_cause(Cause::NoPermission);
    match kind {
        ObjectKind::Queue => error.about_queue(name),
        ObjectKind::Exchange => error.about_exchange(name),
    }
}

/// Builds the same error as RabbitMQ 4 for a forbidden routing key.
fn key_refused(right: Right, exchange: &str, key: &str, vhost: &str, user: &str) -> AmqpError {
    let text = format!(
        "{} access to topic '{key}' in exchange '{exchange}' in vhost '{vhost}' refused for user '{user}'",
        right.name()
    );
    let cause = if right == Right::Write { Cause::ForbiddenRoutingKey } else { Cause::NoPermission };
    AmqpError::channel(ReplyCode::AccessRefused, text).with_cause(cause).about_exchange(exchange)
}

/// Builds the error for a user without access to a vhost.
pub fn vhost_access_refused(vhost: &str, user: &str) -> AmqpError {
    let text = format!("access to vhost '{vhost}' refused for user '{user}'");
    AmqpError::connection(ReplyCode::NotAllowed, text).with_cause(Cause::NoVhostAccess)
}
