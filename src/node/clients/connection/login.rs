//! Authentication, opening a vhost, and connection limits.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, channel};

use super::session::Session;
use crate::broker::topology::{UserLimits, VhostLimits};
use crate::config::CertificateUser;
use crate::node::clients::auth;
use crate::node::clients::auth::{
    Identity, LoginError, LoginProtocol, ObjectKind, VhostAccess, shorten_user_name, vhost_access_refused,
};
use crate::node::clients::connection_registry::user_deleted_error;
use crate::protocol::error::AmqpError;
use crate::protocol::inbound::Input;
use crate::protocol::reply_code::ReplyCode;

/// The client certificate names the user.
const EXTERNAL: &str = "EXTERNAL";
/// Clients log in as the configured anonymous user.
const ANONYMOUS: &str = "ANONYMOUS";

impl Session {
    pub(super) async fn login(&mut self, mechanism: &'static str, user: String, password: Vec<u8>) {
        let source = self.context.endpoint.login_source();
        let found = match (self.context.endpoint.identity.take(), mechanism) {
            (Some(identity), _) => Ok(*identity),
            (None, EXTERNAL) => self.certificate_identity(),
            (None, ANONYMOUS) => self.anonymous_identity(),
            _ => {
                auth::authenticate(&self.context.shared, LoginProtocol::Amqp, &user, &password, source).await
            }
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
            Err(reason) => {
                self.log_refused_login(&user, mechanism, &reason.to_string());
                self.connection.login_refused(
                    mechanism,
                    &mut self.context.output.frames,
                    self.context.now_ms,
                );
            }
        }
    }

    fn log_refused_login(&self, user: &str, mechanism: &str, reason: &str) {
        let (source, user) = (self.context.endpoint.peer.ip(), shorten_user_name(user));
        if self.context.shared.logins.attempts.should_log(
            LoginProtocol::Amqp,
            source,
            user,
            reason,
            self.context.now_ms,
        ) {
            tracing::warn!(peer = %self.context.endpoint.peer, user, mechanism, reason, "login refused");
        }
    }

    fn certificate_identity(&self) -> Result<Identity, LoginError> {
        let name = self.certificate_name();
        let name = name.ok_or_else(|| LoginError("the certificate contains no user name".to_owned()))?;
        auth::authenticate_without_password(&self.context.shared, &name, self.context.endpoint.login_source())
    }

    fn anonymous_identity(&self) -> Result<Identity, LoginError> {
        let name = self.context.shared.config.security.anonymous_user.as_deref();
        let name = name.ok_or_else(|| LoginError("anonymous login is disabled".to_owned()))?;
        auth::authenticate_without_password(&self.context.shared, name, self.context.endpoint.login_source())
    }

    /// Offers the mechanisms that this client may use in addition to user name and password.
    pub(super) fn offer_mechanisms(&mut self) {
        if self.certificate_name().is_some() {
            self.connection.offer_mechanism(EXTERNAL);
        }
        if self.context.shared.config.security.anonymous_user.is_some() {
            self.connection.offer_mechanism(ANONYMOUS);
        }
    }

    /// Returns the user name in the client certificate.
    fn certificate_name(&self) -> Option<String> {
        let certificate = self.context.endpoint.tls.as_ref()?.certificate.as_ref()?;
        match self.context.shared.config.security.certificate_user {
            CertificateUser::CommonName => certificate.common_name.clone(),
            CertificateUser::Subject => Some(certificate.subject.clone()),
            CertificateUser::DnsName => certificate.dns_names.first().cloned(),
            CertificateUser::Email => certificate.emails.first().cloned(),
        }
    }

    /// `connection.update-secret`: replaces the token of the same user.
    pub(super) async fn update_secret(&mut self, secret: Vec<u8>) {
        // As in RabbitMQ, a new password is accepted without a check.
        if self.context.access.identity().token.is_some() {
            let source = self.context.endpoint.login_source();
            let found =
                auth::authenticate_token(&self.context.shared, LoginProtocol::Amqp, &secret, source).await;
            match found {
                Ok(identity) if *identity.name == *self.context.access.user() => {
                    let mechanism = self.context.access.mechanism();
                    self.context.access.log_in(identity, mechanism);
                }
                Ok(_) => return self.reject_secret("the token belongs to another user"),
                Err(reason) => return self.reject_secret(&reason.to_string()),
            }
            self.publisher.clear_routes(&mut self.context);
        }
        self.connection.update_secret_ok(&mut self.context.output.frames);
        self.cancel_unauthorized_consumers().await;
    }

    fn reject_secret(&mut self, reason: &str) {
        tracing::warn!(peer = %self.context.endpoint.peer, user = self.context.access.user(), reason, "new secret refused");
        let text = "New secret was refused by one of the backends";
        self.close_connection(&AmqpError::connection(ReplyCode::NotAllowed, text), (10, 70));
    }

    /// Cancels consumers of queues that the user may no longer read.
    async fn cancel_unauthorized_consumers(&mut self) {
        let consumers = self.context.channels.iter().flat_map(|(number, channel)| {
            channel
                .consumers
                .iter()
                .map(move |consumer| (number, consumer.id, consumer.target, consumer.tag.clone()))
        });
        let consumers: Vec<_> = consumers.collect();
        for (number, id, target, tag) in consumers {
            let name =
                self.context.shared.topology().queue_by_id(target.id).map(|queue| Arc::clone(&queue.name));
            let Some(name) = name else { continue };
            if self.context.access.check_read(ObjectKind::Queue, &name).is_err() {
                self.end_consumer(id, target).await;
                if self.connection.has_capability("consumer_cancel_notify") {
                    self.context.output.frames.cancel(number, &tag, true);
                }
            }
        }
    }

    /// Returns the node's time when the user's token expires, in milliseconds.
    pub(super) fn token_expires_at_ms(&self) -> Option<u64> {
        let expires_ms =
            self.context.access.identity().expires_ms().filter(|_| self.connection.is_running())?;
        Some(self.context.shared.clock.node_ms_of(expires_ms))
    }

    /// Closes the connection when the user's token has expired.
    pub(super) async fn close_if_token_expired(&mut self) {
        if self.token_expires_at_ms().is_some_and(|at_ms| at_ms <= self.context.now_ms) {
            let error = token_expired(self.context.access.user());
            tracing::info!(
                connection = self.context.link.id,
                peer = %self.context.endpoint.peer,
                %error,
                "connection closed by the broker"
            );
            self.close_connection(&error, (0, 0));
            self.release().await;
        }
    }

    pub(super) fn open_vhost(&mut self, vhost: String) {
        match self.enter_vhost(&vhost) {
            Ok(()) => {
                tracing::debug!(
                    connection = self.context.link.id,
                    peer = %self.context.endpoint.peer,
                    user = self.context.access.user(),
                    vhost,
                    protocol = self.context.endpoint.protocol(),
                    "connection opened"
                );
                self.context.access.enter(vhost);
                self.publisher.check_tracing(&mut self.context);
                self.was_open = true;
                self.connection.open_ok(&mut self.context.output.frames);
                self.context.register_connection(&self.connection);
            }
            Err(error) => {
                self.log_refused(&vhost, &error.text);
                self.context.shared.clients.registry.unregister(self.context.link.id);
                self.close_connection(&error, (10, 40));
            }
        }
    }

    fn log_refused(&self, vhost: &str, reason: &str) {
        let source = self.context.endpoint.peer.ip();
        if self.context.shared.logins.attempts.should_log(
            LoginProtocol::Amqp,
            source,
            self.context.access.user(),
            reason,
            self.context.now_ms,
        ) {
            tracing::warn!(peer = %self.context.endpoint.peer, user = self.context.access.user(), vhost, reason, "connection refused");
        }
    }

    fn enter_vhost(&self, vhost: &str) -> Result<(), AmqpError> {
        let (vhost_limits, user_limits) = self.connection_limits(vhost)?;
        self.context.shared.clients.registry.register(
            &self.context.link,
            (vhost, vhost_limits),
            (self.context.access.user(), user_limits),
        )?;
        // A vhost or user is deleted before its connections are looked up. This second check finds a deletion
        // that missed this connection.
        self.connection_limits(vhost).map(drop)
    }

    fn connection_limits(&self, vhost: &str) -> Result<(VhostLimits, UserLimits), AmqpError> {
        let topology = self.context.shared.topology();
        let missing = || AmqpError::connection(ReplyCode::NotAllowed, format!("vhost {vhost} not found"));
        let settings = topology.vhost_settings(vhost).ok_or_else(missing)?;
        let limits = match self.context.access.identity().token {
            Some(_) => UserLimits::default(),
            None => {
                topology
                    .user(self.context.access.user())
                    .ok_or_else(|| user_deleted_error(self.context.access.user()))?
                    .limits
            }
        };
        if !VhostAccess::of(self.context.access.identity(), vhost, &topology).may_access_vhost() {
            return Err(vhost_access_refused(vhost, self.context.access.user()));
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
        let limits = self
            .context
            .shared
            .topology()
            .user(self.context.access.user())
            .map(|user| user.limits)
            .unwrap_or_default();
        self.context.shared.clients.registry.open_channel(self.context.link.id, limits)
    }
}

fn token_expired(user: &str) -> AmqpError {
    AmqpError::connection(ReplyCode::ConnectionForced, format!("the token of user '{user}' has expired"))
}
