//! Open connections by vhost and user, with their limits.

use std::sync::{Arc, Mutex};

use warren_broker::ids::ConnectionId;
use warren_broker::maps::Map;
use warren_broker::topology::{UserLimits, VhostLimits};
use warren_platform::sync::lock;
use warren_protocol::error::{AmqpError, Cause, precondition_failed};
use warren_protocol::reply_code::ReplyCode;

use crate::base::inputs::{ClientInput, ClientLink};

/// The approximate memory of an idle channel.
const CHANNEL_BYTES: usize = 1024;

#[derive(Debug, Default)]
pub struct ConnectionRegistry(Mutex<RegistryState>);

#[derive(Debug, Default)]
struct RegistryState {
    connections: Map<ConnectionId, RegisteredConnection>,
    /// Only vhosts with connections.
    vhosts: Map<Arc<str>, VhostCounts>,
    users: Map<Arc<str>, UserCounts>,
}

#[derive(Debug)]
struct RegisteredConnection {
    link: Arc<ClientLink>,
    vhost: Arc<str>,
    user: Arc<str>,
    channels: u64,
    consumer_bytes: usize,
}

#[derive(Debug, Default)]
struct VhostCounts {
    connections: u64,
    channels: u64,
    consumer_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct UserCounts {
    connections: u64,
    channels: u64,
}

impl ConnectionRegistry {
    /// Registers a connection that opens a vhost.
    ///
    /// # Errors
    /// 530 if a limit is reached (RabbitMQ: Virtual Hosts and User Limits).
    pub(crate) fn register(
        &self,
        link: &Arc<ClientLink>,
        vhost: &str,
        vhost_limits: VhostLimits,
        user: &str,
        user_limits: UserLimits,
    ) -> Result<(), AmqpError> {
        let mut state = lock(&self.0);
        let in_vhost = state.vhosts.get(vhost).map_or(0, |counts| counts.connections);
        if let Some(most) = vhost_limits.max_connections.filter(|most| in_vhost >= *most) {
            return Err(not_allowed(format!(
                "access to vhost '{vhost}' refused for user '{user}': connection limit ({most}) is reached"
            ))
            .with_cause(Cause::VhostConnectionLimit));
        }
        let of_user = state.users.get(user).map_or(0, |counts| counts.connections);
        if let Some(most) = user_limits.max_connections.filter(|most| of_user >= *most) {
            return Err(not_allowed(format!(
                "connection refused for user '{user}': user connection limit ({most}) is reached"
            ))
            .with_cause(Cause::UserLimit));
        }
        let (vhost, user): (Arc<str>, Arc<str>) = (vhost.into(), user.into());
        state.vhosts.entry(Arc::clone(&vhost)).or_default().connections += 1;
        state.users.entry(Arc::clone(&user)).or_default().connections += 1;
        let connection =
            RegisteredConnection { link: Arc::clone(link), vhost, user, channels: 0, consumer_bytes: 0 };
        state.connections.insert(link.id, connection);
        Ok(())
    }

    /// Removes a connection with its channels and consumers. Has no effect if it is not registered.
    pub(crate) fn unregister(&self, id: ConnectionId) {
        let mut state = lock(&self.0);
        let Some(RegisteredConnection { vhost, user, channels, consumer_bytes, .. }) =
            state.connections.remove(&id)
        else {
            return;
        };
        if let Some(counts) = state.vhosts.get_mut(&vhost) {
            counts.connections -= 1;
            counts.channels -= channels;
            counts.consumer_bytes -= consumer_bytes;
            if counts.connections == 0 {
                state.vhosts.remove(&vhost);
            }
        }
        if let Some(counts) = state.users.get_mut(&user) {
            counts.connections -= 1;
            counts.channels -= channels;
            if counts.connections == 0 {
                state.users.remove(&user);
            }
        }
    }

    /// Counts a new channel.
    ///
    /// # Errors
    /// 530 if the user's channel limit is reached, or the channels of the vhost would need more than `vhost_bytes`.
    pub fn open_channel(
        &self,
        id: ConnectionId,
        limits: UserLimits,
        vhost_bytes: usize,
    ) -> Result<(), AmqpError> {
        let mut state = lock(&self.0);
        let RegistryState { connections, users, vhosts } = &mut *state;
        let Some(connection) = connections.get_mut(&id) else { return Ok(()) };
        let Some(in_vhost) = vhosts.get_mut(&connection.vhost) else { return Ok(()) };
        let Some(counts) = users.get_mut(&connection.user) else { return Ok(()) };
        if let Some(most) = limits.max_channels.filter(|most| counts.channels >= *most) {
            return Err(not_allowed(format!(
                "number of channels opened for user '{}' has reached the maximum allowed user limit of ({most})",
                connection.user
            )).with_cause(Cause::UserLimit));
        }
        if in_vhost.channels >= (vhost_bytes / CHANNEL_BYTES) as u64 {
            return Err(not_allowed(format!(
                "the channels in vhost '{}' need more than {vhost_bytes} bytes: close some, or raise memory.vhost_bytes",
                connection.vhost
            )));
        }
        in_vhost.channels += 1;
        connection.channels += 1;
        counts.channels += 1;
        Ok(())
    }

    pub(crate) fn close_channel(&self, id: ConnectionId) {
        let mut state = lock(&self.0);
        let RegistryState { connections, users, vhosts } = &mut *state;
        let Some(connection) = connections.get_mut(&id).filter(|connection| connection.channels > 0) else {
            return;
        };
        connection.channels -= 1;
        if let Some(counts) = vhosts.get_mut(&connection.vhost) {
            counts.channels -= 1;
        }
        if let Some(counts) = users.get_mut(&connection.user) {
            counts.channels -= 1;
        }
    }

    /// Checks that a new consumer fits beside the others of its vhost on this node.
    ///
    /// # Errors
    /// 406 if they would need more than `bytes_max`.
    pub(crate) fn check_consumer(
        &self,
        vhost: &str,
        bytes: usize,
        bytes_max: usize,
    ) -> Result<(), AmqpError> {
        if lock(&self.0).vhosts.get(vhost).map_or(0, |counts| counts.consumer_bytes) + bytes <= bytes_max {
            return Ok(());
        }
        let text = format!(
            "the consumers in vhost '{vhost}' need more than {bytes_max} bytes: cancel some, or raise \
             memory.vhost_bytes"
        );
        Err(precondition_failed(text))
    }

    /// Counts the memory of a new consumer.
    pub(crate) fn add_consumer(&self, id: ConnectionId, bytes: usize) {
        self.update_consumer_bytes(id, |total| total + bytes);
    }

    pub(crate) fn remove_consumer(&self, id: ConnectionId, bytes: usize) {
        self.update_consumer_bytes(id, |total| total - bytes);
    }

    fn update_consumer_bytes(&self, id: ConnectionId, update: impl Fn(usize) -> usize) {
        let mut state = lock(&self.0);
        let RegistryState { connections, vhosts, .. } = &mut *state;
        let Some(connection) = connections.get_mut(&id) else { return };
        connection.consumer_bytes = update(connection.consumer_bytes);
        if let Some(counts) = vhosts.get_mut(&connection.vhost) {
            counts.consumer_bytes = update(counts.consumer_bytes);
        }
    }

    pub fn close_vhost_connections(&self, name: &str) {
        let error = AmqpError::connection(ReplyCode::ConnectionForced, format!("vhost '{name}' is deleted"));
        self.close_matching(|connection| &*connection.vhost == name, &error);
    }

    pub fn close_user_connections(&self, name: &str) {
        self.close_matching(|connection| &*connection.user == name, &user_deleted_error(name));
    }

    fn close_matching(&self, which: impl Fn(&RegisteredConnection) -> bool, error: &AmqpError) {
        for connection in lock(&self.0).connections.values().filter(|connection| which(connection)) {
            connection.link.mailbox.push(ClientInput::Close(Box::new(error.clone())));
        }
    }
}

pub(crate) fn user_deleted_error(name: &str) -> AmqpError {
    AmqpError::connection(ReplyCode::ConnectionForced, format!("user '{name}' is deleted"))
}

fn not_allowed(text: String) -> AmqpError {
    AmqpError::connection(ReplyCode::NotAllowed, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::mailbox::Mailbox;

    fn link(id: ConnectionId) -> Arc<ClientLink> {
        Arc::new(ClientLink { id, mailbox: Mailbox::new(usize::MAX) })
    }

    #[test]
    fn closed_connections_and_channels_free_capacity() {
        let registry = ConnectionRegistry::default();
        let two = VhostLimits { max_connections: Some(2), ..VhostLimits::default() };
        let (any, one) =
            (VhostLimits::default(), UserLimits { max_connections: Some(1), max_channels: Some(2) });
        let unlimited = UserLimits::default();
        registry.register(&link(1), "/", two, "u", unlimited).unwrap();
        registry.register(&link(2), "/", two, "v", one).unwrap();
        assert!(registry.register(&link(3), "/", two, "w", unlimited).is_err());
        assert!(registry.register(&link(3), "other", any, "v", one).is_err());
        for _ in 0..2 {
            registry.open_channel(2, one, usize::MAX).unwrap();
        }
        assert!(registry.open_channel(2, one, usize::MAX).is_err());
        assert!(registry.open_channel(1, unlimited, 2 * CHANNEL_BYTES).is_err());
        registry.close_channel(2);
        registry.open_channel(2, one, usize::MAX).unwrap();
        registry.unregister(2);
        registry.unregister(2);
        registry.register(&link(3), "/", two, "v", one).unwrap();
        registry.open_channel(3, one, usize::MAX).unwrap();
        registry.unregister(1);
        registry.unregister(3);
        let state = lock(&registry.0);
        assert!(state.connections.is_empty() && state.vhosts.is_empty() && state.users.is_empty());
    }
}
