//! The result of a successful login.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_broker::rights::{MqttClient, Scopes};
use warren_broker::topology::{Topology, User};
use warren_protocol::translation::TopicMapping;

/// An authenticated user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub name: Arc<str>,
    /// User tags such as `administrator`, which grant access to the management API.
    pub tags: Vec<String>,
    /// Present if the user logged in with a token. Its scopes then replace the user's permissions.
    pub token: Option<Arc<Token>>,
    /// Present for a client of MQTT, whose ID topic permissions can name.
    pub(crate) mqtt: Option<Arc<MqttClient>>,
}

/// A validated access token.
#[derive(Debug, PartialEq, Eq)]
pub struct Token {
    pub(crate) scopes: Scopes,
    /// Expiry time, Unix milliseconds.
    pub expires_ms: u64,
    /// Made by the node with all permissions, not sent by a client.
    pub(crate) is_unrestricted: bool,
}

impl Identity {
    /// Creates an identity without tags.
    pub fn named(name: &str) -> Self {
        Self { name: name.into(), tags: Vec::new(), token: None, mqtt: None }
    }

    pub fn of(user: &User) -> Self {
        Self {
            name: Arc::clone(&user.name),
            tags: user.tag_list().map(str::to_owned).collect(),
            token: None,
            mqtt: None,
        }
    }

    /// Returns this user with the topic permissions that it has over MQTT. There is no client ID, so `{client_id}` stands
    /// for itself.
    #[must_use]
    pub fn for_mqtt_topics(&self, mapping: TopicMapping) -> Self {
        Self { mqtt: Some(Arc::new(MqttClient { id: "{client_id}".to_owned(), mapping })), ..self.clone() }
    }

    /// Creates an identity that has all permissions in all vhosts, and may publish with any `user_id`.
    pub fn unrestricted(name: &str) -> Self {
        let all = ["configure:*/*", "write:*/*/*", "read:*/*/*", "tag:impersonator"];
        let scopes = Scopes::new(all.into_iter(), "");
        let token = Token { scopes, expires_ms: u64::MAX, is_unrestricted: true };
        Self { name: name.into(), tags: token.scopes.tags.clone(), token: Some(Arc::new(token)), mqtt: None }
    }

    /// Creates the identity of requests through the control socket: an administrator with all permissions. It is
    /// unrelated to a user of the same name.
    pub fn of_control_socket() -> Self {
        let mut identity = Self::unrestricted("control-socket");
        identity.tags.push("administrator".to_owned());
        identity
    }

    pub fn is_unrestricted(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.is_unrestricted)
    }

    /// Returns whether the rights come from a token, and not from a user in the topology.
    #[must_use]
    pub fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Returns when the login expires, in Unix milliseconds. Only logins with a token expire.
    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        self.token.as_ref().map(|token| token.expires_ms)
    }

    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }

    /// The tags of a user are looked up again, because a connection or a job may have outlasted them.
    pub fn is_administrator(&self, topology: &Topology) -> bool {
        if self.has_token() {
            return self.has_tag("administrator") || self.is_unrestricted();
        }
        topology.user(&self.name).is_some_and(User::is_administrator)
    }
}

/// The part of an identity that another node needs to check its permissions.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Requester {
    name: String,
    /// Present if the user logged in with a token.
    scopes: Option<Scopes>,
    #[serde(default)]
    tags: Vec<String>,
}

impl Requester {
    pub fn of(identity: &Identity) -> Self {
        Self {
            name: identity.name.to_string(),
            scopes: identity.token.as_ref().map(|token| token.scopes.clone()),
            tags: identity.tags.clone(),
        }
    }

    /// Returns whether this is the same user. A token and a user with a password may have one name by chance.
    pub fn is(&self, identity: &Identity) -> bool {
        *self.name == *identity.name && self.scopes.is_some() == identity.has_token()
    }

    /// Returns an identity with the same permissions and tags.
    pub fn identity(&self) -> Identity {
        let token = |scopes| Arc::new(Token { scopes, expires_ms: u64::MAX, is_unrestricted: false });
        Identity {
            name: self.name.as_str().into(),
            tags: self.tags.clone(),
            token: self.scopes.clone().map(token),
            mqtt: None,
        }
    }
}

/// Reason why a login was rejected. Meant for the log, not for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LoginError(pub String);

impl LoginError {
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}
