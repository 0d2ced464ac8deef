//! Authentication and authorization.
//!
//! - `login`: authentication by password, token or certificate
//! - `mechanisms`: the SASL mechanisms of AMQP clients
//! - `identity`: the result of a login
//! - `passwords`, `hashes`: password checks and hash formats
//! - `oauth`: access tokens
//! - `attempts`: delays after failed logins
//! - `access`: permissions in a vhost
//! - `reading`: decides whether a user may read a message

mod access;
mod attempts;
mod hashes;
pub mod identity;
mod login;
mod mechanisms;
mod oauth;
mod passwords;
mod reading;

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use warren_config::Config;

pub use access::ObjectKind;
pub use access::{VhostAccess, access_refused, vhost_access_refused};
pub use attempts::LoginThrottle;
pub use attempts::shorten_user_name;
pub use attempts::{LoginAttempts, LoginProtocol};
pub use hashes::rabbitmq_hash;
pub use hashes::{HashingAlgorithm, StoredHash};
pub use identity::{Identity, LoginError, Requester};
pub use login::LoginSource;
pub use login::{authenticate, authenticate_token};
pub(crate) use mechanisms::{ANONYMOUS, additional_mechanisms, authenticate_client};
pub(crate) use oauth::Oauth;
pub use passwords::{Passwords, hash_password, run_hashing};
pub use reading::Place;
pub use reading::Reader;

/// The state that all logins of a node share.
#[derive(Debug, Default)]
pub struct Logins {
    pub passwords: Passwords,
    /// Failed logins and their delays.
    pub attempts: LoginThrottle,
    /// Checks access tokens, if OAuth 2.0 is enabled.
    pub(crate) oauth: ArcSwapOption<Oauth>,
    /// Held for writing while a test resets the broker. A client that reconnects at once would otherwise find no vhost.
    pub reset: tokio::sync::RwLock<()>,
}

impl Logins {
    pub fn new(config: &Config) -> Self {
        let oauth = config.security.oauth2.clone().map(Oauth::new).map(Arc::new);
        Self { oauth: ArcSwapOption::new(oauth), ..Self::default() }
    }

    /// Applies a changed `security.oauth2`. The configuration contains the content of the keys, so this detects changed
    /// files too.
    pub fn reconfigure(&self, previous: &Config, config: &Config) {
        if previous.security.oauth2 != config.security.oauth2 {
            tracing::info!(
                "security.oauth2 or one of its files changed: applying it to new logins with tokens"
            );
            self.oauth.store(config.security.oauth2.clone().map(Oauth::new).map(Arc::new));
        }
    }
}
