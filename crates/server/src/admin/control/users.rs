//! Users, their passwords, and authentication.

use std::sync::Arc;

use warren_broker::rights::PermissionSpec;
use warren_broker::topology::Command;
use warren_node::base::statistics::{FailingClient, Failure, FailureReason};
use warren_node::clients::auth;
use warren_node::clients::auth::{
    Identity, LoginError, LoginProtocol, LoginSource, LoginThrottle, StoredHash, VhostAccess,
};

use super::{Control, ControlError};

/// New password of a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewPassword<'a> {
    Clear(&'a str),
    /// Hash of an unknown password.
    Hashed {
        /// Hash in the format of its algorithm.
        hash: &'a str,
        /// RabbitMQ's name of the algorithm, or `argon2`. The default is RabbitMQ's SHA-256.
        algorithm: Option<&'a str>,
    },
    /// No password: the user cannot log in with one.
    None,
}

impl Control {
    /// Creates a user, or replaces password and tags of an existing one. `tags` are separated by commas.
    /// Returns true if the user is new. A new user has no permissions. Open connections are not affected.
    ///
    /// # Errors
    /// Fails if the hash is invalid, or the system has no random numbers for the salt.
    pub async fn put_user(
        &self,
        name: &str,
        password: NewPassword<'_>,
        tags: &str,
    ) -> Result<bool, ControlError> {
        let password_hash = match password {
            NewPassword::None => String::new(),
            NewPassword::Hashed { hash, algorithm } => {
                StoredHash::import(hash, algorithm).map_err(ControlError::Invalid)?
            }
            NewPassword::Clear(password) => self.hash_password(password.to_owned()).await?,
        };
        let tags: Vec<_> = tags.split(',').map(str::trim).filter(|tag| !tag.is_empty()).collect();
        let (name, tags) = (name.to_owned(), tags.join(","));
        self.apply(Command::PutUser { name, password_hash, tags }).await
    }

    /// Hashes a new password for [`Command::PutUser`].
    ///
    /// # Errors
    /// Fails if the system has no random numbers for the salt.
    pub async fn hash_password(&self, password: String) -> Result<String, ControlError> {
        auth::run_hashing(move || auth::hash_password(&password))
            .await
            .flatten()
            .map_err(ControlError::Invalid)
    }

    /// Creates the configured default user and vhost, unless users and vhosts exist.
    ///
    /// A user without any vhost is left by a start that was interrupted between the two steps: the user is
    /// kept, the rest is created.
    ///
    /// # Errors
    /// Fails if the node is stopping, or the system has no random numbers for the salt.
    pub async fn create_default_user(&self) -> Result<(), ControlError> {
        let has_users = !self.topology().users().is_empty();
        if has_users && !self.topology().vhosts().is_empty() {
            return Ok(());
        }
        let security = &self.shared.config.security;
        let name = &security.default_user;
        // Argon2 would take a third of the start of a temporary broker, whose data no attacker finds later.
        let quick_hash =
            self.shared.config.node.is_temporary.then(|| auth::rabbitmq_hash(&security.default_password));
        let password = match &quick_hash {
            Some(Ok(hash)) => NewPassword::Hashed { hash, algorithm: None },
            _ => NewPassword::Clear(&security.default_password),
        };
        // Create the user first: if the start is interrupted here, the missing vhost shows that the node is
        // not initialized.
        if !has_users {
            self.put_user(name, password, "administrator").await?;
        }
        let (user, vhost) = (name.clone(), security.default_vhost.clone());
        self.apply(Command::CreateVhost { name: vhost.clone() }).await?;
        self.apply(Command::SetPermissions { user, vhost, spec: PermissionSpec::all() }).await.map(drop)
    }

    /// Returns whether a user exists and has this password. This does not count as a login.
    pub async fn has_login(&self, name: &str, password: &str) -> bool {
        let (clients, password) = (Arc::clone(&self.admin.clients), password.to_owned());
        let Some(user) = self.shared.topology().user(name).cloned() else { return false };
        let verify =
            move || clients.logins.passwords.verify(&user.name, &user.password_hash, password.as_bytes());
        auth::run_hashing(verify).await.unwrap_or(false)
    }

    /// Checks a user's name and password for the management API. Delays the answer after repeated failures.
    ///
    /// # Errors
    /// Fails if they are wrong, or the user is restricted to localhost and `from` is another address.
    pub async fn authenticate(
        &self,
        user: &str,
        password: &[u8],
        from: LoginSource,
    ) -> Result<Identity, LoginError> {
        let found = auth::authenticate(&self.admin.clients, LoginProtocol::Http, user, password, from).await;
        found.inspect_err(|error| self.log_refused_login(user, from, error))
    }

    /// Checks the token of an `Authorization: Bearer` header.
    ///
    /// # Errors
    /// Fails if the token is invalid, or tokens are not enabled.
    pub async fn authenticate_token(&self, token: &str, from: LoginSource) -> Result<Identity, LoginError> {
        let found =
            auth::authenticate_token(&self.admin.clients, LoginProtocol::Http, token.as_bytes(), from).await;
        found.inspect_err(|error| self.log_refused_login("", from, error))
    }

    fn log_refused_login(&self, user: &str, from: LoginSource, error: &LoginError) {
        let (peer, reason, now_ms) = (from.address, error.to_string(), self.shared.clock.steady_ms());
        let user = auth::shorten_user_name(user);
        let client =
            FailingClient { user: Some(user.to_owned()), host: Some(peer), ..FailingClient::default() };
        let failure = Failure::new(FailureReason::LoginRefused, format!("{reason} (HTTP API)"));
        self.shared.failures.record(client, Failure { detail: "HTTP".to_owned(), ..failure }, 1);
        if self.admin.clients.logins.attempts.should_log(LoginProtocol::Http, peer, user, &reason, now_ms) {
            tracing::warn!(%peer, user, reason, "login over HTTP refused");
        }
    }

    /// Returns whether this handle's user has access to a vhost.
    #[must_use]
    pub fn may_access_vhost(&self, vhost: &str) -> bool {
        let topology = self.shared.topology();
        topology.has_vhost(vhost) && VhostAccess::of(&self.identity, vhost, &topology).may_access_vhost()
    }

    /// Returns the login attempts on this node.
    pub fn login_attempts(&self) -> &LoginThrottle {
        &self.admin.clients.logins.attempts
    }
}
