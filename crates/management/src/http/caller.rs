//! Authentication of requests, and the tags that a path requires.
//!
//! A handler declares the required tag by the type of its argument. Extractors run before the body is read.

use std::ops::Deref;
use std::sync::{Arc, Weak};

use axum::extract::{FromRequestParts, Path};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::AUTHORIZATION;
use hyper::http::request::Parts;
use warren_server::{ConnectionSlot, Control, Identity, LoginError};

use super::error::ApiError;
use super::{Api, CallerCell, Peer, UserSlots};

/// An authenticated user with any tag that allows access to the HTTP API.
pub struct Caller {
    /// The identity of the user.
    pub identity: Identity,
    /// The node. This handle uses the permissions of the user for messages, and records its name with changes.
    pub control: Control,
    cell: CallerCell,
    message_memory: Arc<UserSlots>,
}

/// Defines a [`Caller`] that passes `$has_tag`. Other users get `$error`.
macro_rules! caller_with_tag {
    ($(#[$about:meta])* $name:ident, $has_tag:path, $error:expr) => {
        $(#[$about])*
        pub struct $name(Caller);

        impl FromRequestParts<Api> for $name {
            type Rejection = ApiError;

            async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, ApiError> {
                let caller = Caller::from_request_parts(parts, api).await?;
                if $has_tag(&caller) { Ok(Self(caller)) } else { Err($error) }
            }
        }

        impl Deref for $name {
            type Target = Caller;

            fn deref(&self) -> &Caller {
                &self.0
            }
        }
    };
}

caller_with_tag! {
    /// Requires the tag `monitoring`: connections, channels and nodes of all users are visible.
    Monitoring, Caller::is_monitoring, ApiError::not_authorised("Not monitor user")
}
caller_with_tag! {
    /// Requires the tag `policymaker`: policies and parameters may be changed.
    Policymaker, Caller::is_policymaker, ApiError::no_access()
}
caller_with_tag! {
    /// Requires the tag `administrator`.
    Administrator, Caller::is_administrator, ApiError::not_authorised("Not administrator user")
}

/// The virtual hosts of a list: the one in the path, which the user must be able to see, or else all.
pub struct ListScope {
    /// The user.
    pub caller: Caller,
    /// The virtual host in the path.
    pub vhost: Option<String>,
}

impl ListScope {
    /// Returns the virtual hosts whose objects are listed.
    #[must_use]
    pub fn vhosts(&self) -> Vec<Arc<str>> {
        self.vhost.as_deref().map_or_else(|| self.caller.vhosts(), |vhost| vec![vhost.into()])
    }
}

impl Caller {
    /// Returns the user name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.identity.name
    }

    /// Waits until the user's other responses leave enough memory for one with messages of this size.
    pub async fn reserve_memory(&self, message_bytes: usize) {
        self.cell.reserve_memory(message_bytes, &self.message_memory).await;
    }

    /// Returns whether the user has the tag `administrator`.
    #[must_use]
    pub fn is_administrator(&self) -> bool {
        self.identity.has_tag("administrator")
    }

    /// Returns whether the user has the tag `monitoring` or one that includes it.
    #[must_use]
    pub fn is_monitoring(&self) -> bool {
        self.is_administrator() || self.identity.has_tag("monitoring")
    }

    /// Returns whether the user has the tag `policymaker` or one that includes it.
    #[must_use]
    pub fn is_policymaker(&self) -> bool {
        self.is_administrator() || self.identity.has_tag("policymaker")
    }

    /// Allows access for this user and for administrators.
    ///
    /// # Errors
    /// 401 for all other users.
    pub fn require_user(&self, user: &str) -> Result<(), ApiError> {
        if self.is_administrator() || self.name() == user { Ok(()) } else { Err(ApiError::no_access()) }
    }

    /// Returns whether the user has any tag for the HTTP API.
    #[must_use]
    pub fn is_management(&self) -> bool {
        self.is_monitoring() || self.is_policymaker() || self.identity.has_tag("management")
    }

    /// Returns the virtual hosts whose objects are visible to the user in lists.
    #[must_use]
    pub fn vhosts(&self) -> Vec<Arc<str>> {
        let mut names = self.control.topology().vhosts();
        names.retain(|name| self.is_administrator() || self.control.may_access_vhost(name));
        names
    }

    /// Checks only that a virtual host exists.
    ///
    /// # Errors
    /// 404 if it does not.
    pub fn require_vhost(&self, vhost: &str) -> Result<(), ApiError> {
        if self.control.topology().has_vhost(vhost) { Ok(()) } else { Err(ApiError::object_not_found()) }
    }

    /// Allows access for users with permissions in the virtual host and for administrators.
    ///
    /// # Errors
    /// 404 if the virtual host does not exist, 401 without access.
    pub fn require_access(&self, vhost: &str) -> Result<(), ApiError> {
        self.require_vhost(vhost)?;
        if self.is_administrator() || self.control.may_access_vhost(vhost) {
            return Ok(());
        }
        Err(ApiError::not_authorised("User not authorised to access virtual host"))
    }

    /// Like [`Self::require_access`], with RabbitMQ's 404 for requests that create an object, publish or get.
    ///
    /// # Errors
    /// 404 if the virtual host does not exist, 401 without access.
    pub fn require_access_to_create(&self, vhost: &str) -> Result<(), ApiError> {
        self.require_vhost(vhost).map_err(|_| ApiError::vhost_not_found())?;
        self.require_access(vhost)
    }

    /// Allows read access for users with permissions in the virtual host and for monitoring users.
    ///
    /// # Errors
    /// 404 if the virtual host does not exist, 401 without access.
    pub fn require_visible(&self, vhost: &str) -> Result<(), ApiError> {
        if self.is_monitoring() && self.control.topology().has_vhost(vhost) {
            return Ok(());
        }
        self.require_access(vhost)
    }

    /// Authenticates a user by password.
    ///
    /// # Errors
    /// 401 if the login fails or the user has no tag for the HTTP API.
    pub async fn by_password(api: &Api, name: &str, password: &str, peer: Peer) -> Result<Self, ApiError> {
        Self::from_login(api, api.control.authenticate(name, password.as_bytes(), peer.login_source).await)
    }

    fn new(api: &Api, identity: Identity) -> Self {
        let (control, message_memory) = (api.control.as_user(&identity), Arc::clone(&api.message_memory));
        Self { identity, control, cell: CallerCell::default(), message_memory }
    }

    fn from_login(api: &Api, found: Result<Identity, LoginError>) -> Result<Self, ApiError> {
        let caller = Self::new(api, found.map_err(|_| ApiError::login_failed())?);
        if caller.is_management() { Ok(caller) } else { Err(ApiError::not_authorised("Not management user")) }
    }

    async fn authenticate(parts: &Parts, api: &Api) -> Result<Self, ApiError> {
        Self::from_login(api, log_in(parts, &api.control).await?)
    }
}

/// Checks the credentials of a request.
///
/// # Errors
/// 401 if it has none.
pub async fn log_in(parts: &Parts, control: &Control) -> Result<Result<Identity, LoginError>, ApiError> {
    // Only the server can add extensions. It adds this one to requests through the control socket.
    if let Some(identity) = parts.extensions.get::<Identity>() {
        return Ok(Ok(identity.clone()));
    }
    let peer = *parts.extensions.get::<Peer>().ok_or_else(ApiError::login_required)?;
    let header = parts.headers.get(AUTHORIZATION).ok_or_else(ApiError::login_required)?;
    let header = header.to_str().map_err(|_| ApiError::login_required())?;
    if let Some(token) = bearer(header) {
        return Ok(control.authenticate_token(token, peer.login_source).await);
    }
    let (name, password) = basic(header).ok_or_else(ApiError::login_required)?;
    Ok(control.authenticate(&name, password.as_bytes(), peer.login_source).await)
}

/// Returns the token of a `Bearer` header (RFC 6750).
fn bearer(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Returns user name and password of a `Basic` header (RFC 7617).
fn basic(header: &str) -> Option<(String, String)> {
    let (scheme, credentials) = header.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(STANDARD.decode(credentials.trim()).ok()?).ok()?;
    let (name, password) = decoded.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}

impl FromRequestParts<Api> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, ApiError> {
        let mut caller = Self::authenticate(parts, api).await?;
        if let Some(slot) = parts.extensions.get::<Weak<ConnectionSlot>>().and_then(Weak::upgrade) {
            slot.protect();
        }
        if let Some(cell) = parts.extensions.get::<CallerCell>() {
            cell.set_user(&caller.identity.name, &api.user_slots).await;
            cell.join_turns(&api.turns).await;
            caller.cell = cell.clone();
        }
        Ok(caller)
    }
}

impl FromRequestParts<Api> for ListScope {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, api).await?;
        let path = Option::<Path<String>>::from_request_parts(parts, api).await;
        let vhost = path.map_err(|_| ApiError::object_not_found())?.map(|Path(vhost)| vhost);
        vhost.as_ref().map_or(Ok(()), |vhost| caller.require_visible(vhost))?;
        Ok(Self { caller, vhost })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_in_a_basic_header_may_contain_colons() {
        let header = format!("basic {}", STANDARD.encode("ann:a:b"));
        assert_eq!(basic(&header), Some(("ann".to_owned(), "a:b".to_owned())));
        for bad in ["", "Basic", "Basic !!", "Bearer abc", &format!("Basic {}", STANDARD.encode("no-colon"))]
        {
            assert_eq!(basic(bad), None, "{bad}");
        }
    }
}
