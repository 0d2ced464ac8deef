//! Authentication, opening a vhost, and connection limits.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, channel};

use super::permissions::UserPermissions;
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
        let source = self.endpoint.login_source();
        let found = match (self.endpoint.identity.take(), mechanism) {
            (Some(identity), _) => Ok(*identity),
            (None, EXTERNAL) => self.certificate_identity(),
            (None, ANONYMOUS) => self.anonymous_identity(),
            _ => auth::authenticate(&self.shared, LoginProtocol::Amqp, &user, &password, source).await,
        };
        self.refresh_time();
        match found {
            Ok(identity) => {
                if let Some(slot) = &self.slot {
                    slot.protect();
                }
                self.user = identity.name.to_string();
                self.permissions = UserPermissions::of(identity);
                self.connection.login_ok(&mut self.out);
            }
            Err(reason) => {
                self.log_refused_login(&user, mechanism, &reason.to_string());
                self.connection.login_refused(mechanism, &mut self.out, self.now_ms);
            }
        }
    }

    fn log_refused_login(&self, user: &str, mechanism: &str, reason: &str) {
        let (source, user) = (self.peer.ip(), shorten_user_name(user));
        if self.shared.login_attempts.should_log(LoginProtocol::Amqp, source, user, reason, self.now_ms) {
            tracing::warn!(peer = %self.peer, user, mechanism, reason, "login refused");
        }
    }

    fn certificate_identity(&self) -> Result<Identity, LoginError> {
        let name = self.certificate_name();
        let name = name.ok_or_else(|| LoginError("the certificate contains no user name".to_owned()))?;
        auth::authenticate_without_password(&self.shared, &name, self.endpoint.login_source())
    }

    fn anonymous_identity(&self) -> Result<Identity, LoginError> {
        let name = self.shared.config.security.anonymous_user.as_deref();
        let name = name.ok_or_else(|| LoginError("anonymous login is disabled".to_owned()))?;
        auth::authenticate_without_password(&self.shared, name, self.endpoint.login_source())
    }

    /// Offers the mechanisms that this client may use in addition to user name and password.
    pub(super) fn offer_mechanisms(&mut self) {
        if self.certificate_name().is_some() {
            self.connection.offer_mechanism(EXTERNAL);
        }
        if self.shared.config.security.anonymous_user.is_some() {
            self.connection.offer_mechanism(ANONYMOUS);
        }
    }

    /// Returns the user name in the client certificate.
    fn certificate_name(&self) -> Option<String> {
        let certificate = self.endpoint.tls.as_ref()?.certificate.as_ref()?;
        match self.shared.config.security.certificate_user {
            CertificateUser::CommonName => certificate.common_name.clone(),
            CertificateUser::Subject => Some(certificate.subject.clone()),
            CertificateUser::DnsName => certificate.dns_names.first().cloned(),
            CertificateUser::Email => certificate.emails.first().cloned(),
        }
    }

    /// `connection.update-secret`: replaces the token of the same user.
    pub(super) async fn update_secret(&mut self, secret: Vec<u8>) {
        // As in RabbitMQ, a new password is accepted without a check.
        if self.permissions.identity.token.is_some() {
            let source = self.endpoint.login_source();
            let found = auth::authenticate_token(&self.shared, LoginProtocol::Amqp, &secret, source).await;
            match found {
                Ok(identity) if *identity.name == *self.user => {
                    self.permissions = UserPermissions::of(identity);
                }
                Ok(_) => return self.reject_secret("the token belongs to another user"),
                Err(reason) => return self.reject_secret(&reason.to_string()),
            }
            self.clear_routes();
        }
        self.connection.update_secret_ok(&mut self.out);
        self.cancel_unauthorized_consumers().await;
    }

    fn reject_secret(&mut self, reason: &str) {
        tracing::warn!(peer = %self.peer, user = self.user, reason, "new secret refused");
        let text = "New secret was refused by one of the backends";
        self.close_connection(&AmqpError::connection(ReplyCode::NotAllowed, text), (10, 70));
    }

    /// Cancels consumers of queues that the user may no longer read.
    async fn cancel_unauthorized_consumers(&mut self) {
        let consumers = self.channels.iter().flat_map(|(number, channel)| {
            channel
                .consumers
                .iter()
                .map(move |consumer| (number, consumer.id, consumer.target, consumer.tag.clone()))
        });
        let consumers: Vec<_> = consumers.collect();
        for (number, id, target, tag) in consumers {
            let name = self.shared.topology().queue_by_id(target.id).map(|queue| Arc::clone(&queue.name));
            let Some(name) = name else { continue };
            if self.check_read(ObjectKind::Queue, &name).is_err() {
                self.end_consumer(number, id, target).await;
                if self.connection.has_capability("consumer_cancel_notify") {
                    self.out.cancel(number, &tag, true);
                }
            }
        }
    }

    /// Returns the node's time when the user's token expires, in milliseconds.
    pub(super) fn token_expires_at_ms(&self) -> Option<u64> {
        let expires_ms = self.permissions.identity.expires_ms().filter(|_| self.connection.is_running())?;
        Some(self.shared.clock.node_ms_of(expires_ms))
    }

    /// Closes the connection when the user's token has expired.
    pub(super) async fn close_if_token_expired(&mut self) {
        if self.token_expires_at_ms().is_some_and(|at_ms| at_ms <= self.now_ms) {
            let error = token_expired(&self.user);
            tracing::info!(
                connection = self.link.id,
                peer = %self.peer,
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
                    connection = self.link.id,
                    peer = %self.peer,
                    user = self.user,
                    vhost,
                    protocol = self.endpoint.protocol(),
                    "connection opened"
                );
                self.vhost = vhost;
                self.tracing_version = u64::MAX;
                self.check_tracing();
                self.was_open = true;
                self.connection.open_ok(&mut self.out);
                self.register_connection();
            }
            Err(error) => {
                self.log_refused(&vhost, &error.text);
                self.shared.connection_registry.unregister(self.link.id);
                self.close_connection(&error, (10, 40));
            }
        }
    }

    fn log_refused(&self, vhost: &str, reason: &str) {
        let source = self.peer.ip();
        if self.shared.login_attempts.should_log(LoginProtocol::Amqp, source, &self.user, reason, self.now_ms)
        {
            tracing::warn!(peer = %self.peer, user = self.user, vhost, reason, "connection refused");
        }
    }

    fn enter_vhost(&self, vhost: &str) -> Result<(), AmqpError> {
        let (vhost_limits, user_limits) = self.connection_limits(vhost)?;
        self.shared.connection_registry.register(
            &self.link,
            (vhost, vhost_limits),
            (&self.user, user_limits),
        )?;
        // A vhost or user is deleted before its connections are looked up. This second check finds a deletion
        // that missed this connection.
        self.connection_limits(vhost).map(drop)
    }

    fn connection_limits(&self, vhost: &str) -> Result<(VhostLimits, UserLimits), AmqpError> {
        let topology = self.shared.topology();
        let missing = || AmqpError::connection(ReplyCode::NotAllowed, format!("vhost {vhost} not found"));
        let settings = topology.vhost_settings(vhost).ok_or_else(missing)?;
        let limits = match &self.permissions.identity.token {
            Some(_) => UserLimits::default(),
            None => topology.user(&self.user).ok_or_else(|| user_deleted_error(&self.user))?.limits,
        };
        if !VhostAccess::of(&self.permissions.identity, vhost, &topology).may_access_vhost() {
            return Err(vhost_access_refused(vhost, &self.user));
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
        let limits = self.shared.topology().user(&self.user).map(|user| user.limits).unwrap_or_default();
        self.shared.connection_registry.open_channel(self.link.id, limits)
    }
}

fn token_expired(user: &str) -> AmqpError {
    AmqpError::connection(ReplyCode::ConnectionForced, format!("the token of user '{user}' has expired"))
}
