//! Permissions of a connection's user. They are checked when a route is looked up or a method runs, not for
//! each message.

use std::sync::Arc;

use amq_protocol::protocol::{exchange, queue};
use amq_protocol::types::{AMQPValue, FieldTable};
use warren_broker::arguments::CHECK_QUEUE;
use warren_broker::ids::ConnectionId;
use warren_broker::rights::Right;
use warren_broker::topology::{Command, Destination, without_line_breaks};
use warren_protocol::error::AmqpError;

use crate::base::current_topology::CurrentTopology;
use crate::clients::auth::{Identity, ObjectKind, Place, Reader, VhostAccess, access_refused};

/// Maximum number of cached permissions, as in RabbitMQ.
const GRANTED_MAX: usize = 12;

/// Prefix of names that only the broker may create.
const RESERVED_PREFIX: &str = "amq.";

/// The user and the vhost of a connection, and the cached permissions.
#[derive(Debug)]
pub(super) struct UserAccess {
    topology: Arc<CurrentTopology>,
    identity: Identity,
    /// Mechanism of the login.
    mechanism: &'static str,
    /// Empty until a vhost is open.
    vhost: String,
    access: Option<VhostAccess>,
    /// Topology version of `access`.
    version: u64,
    /// Permissions found to be granted, most recently used first.
    granted: Vec<(Right, Box<str>)>,
}

impl UserAccess {
    /// Creates the access of a client that has not logged in.
    pub(super) fn new(topology: Arc<CurrentTopology>) -> Self {
        let (identity, vhost, granted) = (Identity::named(""), String::new(), Vec::new());
        Self { topology, identity, mechanism: "", vhost, access: None, version: 0, granted }
    }

    /// Sets the user. Permissions are looked up when needed.
    pub(super) fn log_in(&mut self, identity: Identity, mechanism: &'static str) {
        (self.identity, self.mechanism, self.access) = (identity, mechanism, None);
    }

    pub(super) fn enter(&mut self, vhost: String) {
        (self.vhost, self.access) = (vhost, None);
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(super) fn mechanism(&self) -> &'static str {
        self.mechanism
    }

    pub(super) fn user(&self) -> &str {
        &self.identity.name
    }

    pub(super) fn vhost(&self) -> &str {
        &self.vhost
    }

    /// Checks the permission to publish with a routing key, using the access found when the exchange was
    /// checked.
    pub(super) fn check_write_key(&self, exchange: &str, key: &str) -> Result<(), AmqpError> {
        let Some(access) = self.access.as_ref().filter(|access| access.has_topic_restrictions()) else {
            return Ok(());
        };
        access.check_key(
            &self.topology.snapshot(),
            Right::Write,
            &self.vhost,
            exchange,
            key,
            &self.identity.name,
        )
    }

    fn is_granted(&mut self, right: Right, name: &str) -> bool {
        let known = self.granted.iter().position(|(of, known)| *of == right && **known == *name);
        if let Some(at) = known {
            self.granted.get_mut(..=at).into_iter().for_each(|ahead| ahead.rotate_right(1));
            return true;
        }
        let is_granted = self.access.as_ref().is_some_and(|access| access.allows(right, name));
        if is_granted {
            self.granted.truncate(GRANTED_MAX - 1);
            self.granted.insert(0, (right, name.into()));
        }
        is_granted
    }

    /// Skips the check in cases that RabbitMQ rejects before it checks permissions. The topology rejects
    /// them.
    pub(super) fn check_declare_exchange(
        &mut self,
        connection: ConnectionId,
        declare: &exchange::Declare,
    ) -> Result<(), AmqpError> {
        let name = without_line_breaks(declare.exchange.as_str());
        if name.is_empty() {
            return Ok(());
        }
        if declare.passive {
            return self.check_any(ObjectKind::Exchange, &name);
        }
        self.check_configure(ObjectKind::Exchange, &name)?;
        let messages = Place::new_exchange(&name, declare.kind.as_str(), &declare.arguments);
        if declare.arguments.contains_key(CHECK_QUEUE)
            && self.topology.snapshot().exchange(&self.vhost, &name).is_none()
        {
            // Checks are copies of half messages, and are published through the default exchange.
            self.check_messages(connection, messages)?;
            self.check_write(ObjectKind::Exchange, "")?;
        }
        if let Some(alternate_exchange) = exchange_argument(&declare.arguments, "alternate-exchange")
            && self.topology.snapshot().exchange(&self.vhost, &name).is_none()
        {
            self.check_messages(connection, messages)?;
            self.check_write(ObjectKind::Exchange, &alternate_exchange)?;
        }
        Ok(())
    }

    pub(super) fn check_delete_exchange(&mut self, name: &str) -> Result<(), AmqpError> {
        let name = without_line_breaks(name);
        if name.is_empty() || name.starts_with(RESERVED_PREFIX) {
            return Ok(());
        }
        self.check_configure(ObjectKind::Exchange, &name)
    }

    pub(super) fn check_declare_queue(
        &mut self,
        name: &str,
        generated: bool,
        declare: &queue::Declare,
    ) -> Result<(), AmqpError> {
        let name = without_line_breaks(name);
        if declare.passive {
            return self.check_any(ObjectKind::Queue, &name);
        }
        if !generated && name.starts_with(RESERVED_PREFIX) {
            return Ok(());
        }
        self.check_configure(ObjectKind::Queue, &name)?;
        if let Some(dead_letter_exchange) = exchange_argument(&declare.arguments, "x-dead-letter-exchange")
            && self.topology.snapshot().queue(&self.vhost, &name).is_none()
        {
            self.check_read(ObjectKind::Queue, &name)?;
            self.check_write(ObjectKind::Exchange, &dead_letter_exchange)?;
        }
        Ok(())
    }

    /// Requires write permission on the destination, read permission on the source and, for topic exchanges,
    /// permission for the routing key. Commands other than those for bindings pass.
    pub(super) fn check_binding(
        &mut self,
        connection: ConnectionId,
        command: &Command,
    ) -> Result<(), AmqpError> {
        let (Command::Bind { source, destination, routing_key, .. }
        | Command::Unbind { source, destination, routing_key, .. }) = command
        else {
            return Ok(());
        };
        self.check_binding_between(connection, source, destination, routing_key)
    }

    pub(super) fn check_binding_between(
        &mut self,
        connection: ConnectionId,
        source: &str,
        destination: &Destination,
        routing_key: &str,
    ) -> Result<(), AmqpError> {
        let kind = match destination {
            Destination::Queue(_) => ObjectKind::Queue,
            Destination::Exchange(_) => ObjectKind::Exchange,
        };
        let source = without_line_breaks(source);
        self.check_write(kind, &without_line_breaks(destination.name()))?;
        self.check_messages(connection, Place::Binding(&source, routing_key))
    }

    /// Checks that this connection may read the messages in a place.
    pub(super) fn check_messages(&self, connection: ConnectionId, place: Place<'_>) -> Result<(), AmqpError> {
        Reader::client(&self.identity, connection).check(&self.topology.snapshot(), &self.vhost, place)
    }

    pub(super) fn check_configure(&mut self, kind: ObjectKind, name: &str) -> Result<(), AmqpError> {
        self.check_permission(Right::Configure, kind, name)
    }

    pub(super) fn check_write(&mut self, kind: ObjectKind, name: &str) -> Result<(), AmqpError> {
        self.check_permission(Right::Write, kind, name)
    }

    pub(super) fn check_read(&mut self, kind: ObjectKind, name: &str) -> Result<(), AmqpError> {
        self.check_permission(Right::Read, kind, name)
    }

    /// Checks that the user has any permission on the object, which is enough for a passive declare.
    pub(super) fn check_any(&mut self, kind: ObjectKind, name: &str) -> Result<(), AmqpError> {
        let configure = self.check_configure(kind, name);
        if configure.is_err() && (self.check_write(kind, name).is_ok() || self.check_read(kind, name).is_ok())
        {
            return Ok(());
        }
        configure
    }

    fn check_permission(&mut self, right: Right, kind: ObjectKind, name: &str) -> Result<(), AmqpError> {
        self.refresh_permissions();
        if self.is_granted(right, name) {
            return Ok(());
        }
        Err(access_refused(right, kind, name, &self.vhost, &self.identity.name))
    }

    /// Looks the user's access up again if the topology has changed.
    fn refresh_permissions(&mut self) {
        let version = self.topology.version();

        if self.access.is_some() && self.version == version {
            return;
        }
        let access = VhostAccess::of(&self.identity, &self.vhost, &self.topology.snapshot());
        if !self.access.as_ref().is_some_and(|previous| previous.is_same(&access)) {
            self.granted.clear();
        }
        self.access = Some(access);
        self.version = version;
    }
}

/// Returns the exchange named by an argument. Other value types are rejected elsewhere.
fn exchange_argument(arguments: &FieldTable, name: &str) -> Option<String> {
    match arguments.inner().get(name)? {
        AMQPValue::LongString(name) => Some(name.to_string()),
        AMQPValue::ShortString(name) => Some(name.to_string()),
        _ => None,
    }
}
