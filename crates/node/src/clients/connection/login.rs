//! Authentication, opening a vhost, and connection limits.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, channel};
use warren_broker::topology::{UserLimits, VhostLimits};
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::inbound::Input;
use warren_protocol::reply_code::ReplyCode;

use super::context::Context;
use super::session::Session;
use crate::base::connections::registry::user_deleted_error;
use crate::base::connections::service::OutOfService;
use crate::clients::auth;
use crate::clients::auth::{
    LoginError, LoginProtocol, Place, VhostAccess, shorten_user_name, vhost_access_refused,
};

impl Session {
    pub(super) async fn login(&mut self, mechanism: &'static str, user: String, password: Vec<u8>) {
        let found = loop {
            let was_up_to_date = self.context.shared.is_up_to_date(self.context.now_ms);
            let Context { clients, endpoint, .. } = &mut self.context;
            let found = match endpoint.identity.take() {
                Some(identity) => Ok(*identity),
                // Boxed, so that its state does not stay in the task of every connection.
                None => {
                    Box::pin(auth::authenticate_client(clients, endpoint, mechanism, &user, &password)).await
                }
            };
            if found.is_ok() || was_up_to_date {
                break found;
            }
            // The user or the password may be newer than the declarations on this node.
            if let Err(error) = self.context.shared.catch_up().await {
                return Box::pin(self.force_close(&error)).await;
            }
            self.refresh_time();
        };
        self.refresh_time();
        match found {
            Ok(identity) => {
                if let Some(slot) = &self.slot {
                    slot.protect();
                }
                self.context.access.log_in(identity, mechanism);
                self.connection.login_ok(&mut self.context.output.frames);
            }
            Err(LoginError(reason)) => {
                let user = shorten_user_name(&user);
                self.record_refused_login(user, &reason);
                if self.should_log_refusal(user, &reason) {
                    tracing::warn!(peer = %self.context.endpoint.peer, user, mechanism, reason, "login refused");
                }
                let Context { output, steady_ms, .. } = &mut self.context;
                self.connection.login_refused(mechanism, &mut output.frames, *steady_ms);
            }
        }
    }

    fn should_log_refusal(&self, user: &str, reason: &str) -> bool {
        let Context { clients, endpoint, steady_ms, .. } = &self.context;
        clients.logins.attempts.should_log(
            LoginProtocol::Amqp,
            endpoint.login_source().address,
            user,
            reason,
            *steady_ms,
        )
    }

    pub(super) fn offer_mechanisms(&mut self) {
        for mechanism in auth::additional_mechanisms(&self.context.shared.config, &self.context.endpoint) {
            self.connection.offer_mechanism(mechanism);
        }
    }

    /// `connection.update-secret`: replaces the token of the same user.
    pub(super) async fn update_secret(&mut self, secret: Vec<u8>) {
        // As in RabbitMQ, a new password is accepted without a check.
        if self.context.access.identity().token.is_some() {
            let source = self.context.endpoint.login_source();
            let found =
                auth::authenticate_token(&self.context.clients, LoginProtocol::Amqp, &secret, source).await;
            match found {
                Ok(identity) if *identity.name == *self.context.access.user() => {
                    let mechanism = self.context.access.mechanism();
                    self.context.access.log_in(identity, mechanism);
                }
                Ok(_) => return self.reject_secret("the token belongs to another user").await,
                Err(reason) => return self.reject_secret(&reason.to_string()).await,
            }
            self.publisher.clear_routes(&mut self.context);
        }
        self.connection.update_secret_ok(&mut self.context.output.frames);
        self.cancel_unauthorized_consumers().await;
    }

    async fn reject_secret(&mut self, reason: &str) {
        tracing::warn!(peer = %self.context.endpoint.peer, user = self.context.access.user(), reason, "new secret refused");
        self.record_refused_login(self.context.access.user(), reason);
        let text = "New secret was refused by one of the backends";
        let error = AmqpError::connection(ReplyCode::NotAllowed, text).with_cause(Cause::SecretRefused);
        self.close_connection(&error, (10, 70)).await;
    }

    /// Cancels consumers of queues that the user may no longer read.
    async fn cancel_unauthorized_consumers(&mut self) {
        let consumers = self.context.channels.iter().flat_map(|(number, channel)| {
            channel.consumers.iter().map(move |one| (number, one.id, one.target, one.tag.clone()))
        });
        let consumers: Vec<_> = consumers.collect();
        for (number, id, target, tag) in consumers {
            let name =
                self.context.shared.topology().queue_by_id(target.id).map(|queue| Arc::clone(&queue.name));
            let Some(name) = name else { continue };
            let Err(error) = self.context.access.check_messages(self.context.link.id, Place::Queue(&name))
            else {
                continue;
            };
            if self.context.endpoint.is_translated() {
                self.close_with_error(number, &error, (0, 0)).await;
            } else {
                self.end_consumer(id, target).await;
                if self.connection.has_capability("consumer_cancel_notify") {
                    self.context.output.frames.cancel(number, &tag, true);
                }
            }
        }
    }

    /// Returns the steady time when the user's token expires, in milliseconds.
    pub(super) fn token_expires_at_ms(&self) -> Option<u64> {
        let expires_ms =
            self.context.access.identity().expires_ms().filter(|_| self.connection.is_running())?;
        Some(self.context.shared.clock.node_ms_of(expires_ms))
    }

    /// Closes the connection when the user's token has expired.
    pub(super) async fn close_if_token_expired(&mut self) {
        if self.token_expires_at_ms().is_some_and(|at_ms| at_ms <= self.context.steady_ms) {
            let text = format!("the token of user '{}' has expired", self.context.access.user());
            let error = AmqpError::connection(ReplyCode::ConnectionForced, text);
            self.force_close(&error.with_cause(Cause::TokenExpired)).await;
        }
    }

    pub(super) async fn open_vhost(&mut self, vhost: String) {
        // The vhost or the permission may be newer than the declarations on this node.
        let was_up_to_date = self.context.shared.is_up_to_date(self.context.now_ms);
        let is_in_doubt = !was_up_to_date && self.connection_limits(&vhost).is_err();
        let caught_up = if is_in_doubt { self.context.shared.catch_up().await } else { Ok(()) };
        match caught_up.and_then(|()| self.enter_vhost(&vhost)) {
            Ok(()) => {
                tracing::debug!(
                    connection = self.context.link.id,
                    peer = %self.context.endpoint.peer,
                    user = self.context.access.user(),
                    vhost,
                    protocol = self.context.endpoint.protocol_name(),
                    "connection opened"
                );
                self.context.access.enter(vhost);
                self.publisher.check_tracing(&mut self.context);
                self.was_open = true;
                self.connection.open_ok(&mut self.context.output.frames);
                self.context.register_connection(&self.connection);
            }
            Err(error) => {
                let (peer, user, reason) =
                    (self.context.endpoint.peer, self.context.access.user(), &error.text);
                if self.should_log_refusal(user, reason) {
                    tracing::warn!(%peer, user, vhost, reason, "connection refused");
                }
                self.context.shared.connections.registry.unregister(self.context.link.id);
                self.record_refused_connection(
                    self.connection_limits(&vhost).is_ok().then_some(vhost),
                    &error,
                );
                self.close_connection(&error, (10, 40)).await;
            }
        }
    }

    fn enter_vhost(&self, vhost: &str) -> Result<(), AmqpError> {
        let Context { shared, link, access, .. } = &self.context;
        // The AMQP ports are closed, but that for WebSockets is not.
        if shared.connections.drain.is_on() && !self.context.endpoint.is_shovel {
            return Err(OutOfService::Drained.error());
        }
        let (vhost_limits, user_limits) = self.connection_limits(vhost)?;
        shared.connections.registry.register(link, vhost, vhost_limits, access.user(), user_limits)?;
        // A vhost or user is deleted before its connections are looked up. This second check finds a deletion
        // that missed this connection.
        self.connection_limits(vhost).map(drop)
    }

    /// Whether the client is better off on another node, if this one is out of service.
    pub(super) fn must_leave(&self) -> bool {
        self.connection.is_running() && !self.context.endpoint.is_shovel
    }

    pub(super) fn connection_limits(&self, vhost: &str) -> Result<(VhostLimits, UserLimits), AmqpError> {
        let (topology, identity) = (self.context.shared.topology(), self.context.access.identity());
        let user = &identity.name;
        let missing = || {
            AmqpError::connection(ReplyCode::NotAllowed, format!("vhost {vhost} not found"))
                .with_cause(Cause::UnknownVhost)
        };
        let settings = topology.vhost_settings(vhost).ok_or_else(missing)?;
        let limits = match identity.token {
            Some(_) => UserLimits::default(),
            None => topology.user(user).ok_or_else(|| user_deleted_error(user))?.limits,
        };
        if !VhostAccess::of(identity, vhost, &topology).may_access_vhost() {
            return Err(vhost_access_refused(vhost, user));
        }
        Ok((settings.limits, limits))
    }

    /// Checks the user's channel limit when a channel is opened.
    pub(super) fn check_channel_limit(&self, input: &Input<'_>) -> Result<(), AmqpError> {
        let Input::Method { channel: number, method } = input else { return Ok(()) };
        let opens = matches!(&**method, AMQPClass::Channel(channel::AMQPMethod::Open(_)));
        // After the broker has sent `connection.close`, the protocol machine ignores `channel.open`.
        if !opens || !self.connection.is_channel_free(*number) {
            return Ok(());
        }
        let Context { shared, link, access, .. } = &self.context;
        let limits = shared.topology().user(access.user()).map(|user| user.limits).unwrap_or_default();
        shared.connections.registry.open_channel(link.id, limits, shared.vhost_bytes_max())
    }
}
