//! Authentication by password, token or certificate, shared by AMQP and the HTTP API.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use warren_broker::topology::User;
use warren_config::Config;

use super::passwords::run_hashing;
use super::{Identity, LoginError, LoginProtocol, Oauth};
use crate::base::clock::Clock;
use crate::base::current_topology::CurrentTopology;
use crate::base::events::emit::text;
use crate::clients::Clients;

/// Maximum time that an attempt waits for others with the same user and address. Together with the delay of a
/// refusal, it may exceed the handshake timeout, which does not run during a login.
const TURN_TIMEOUT: Duration = Duration::from_secs(8);

/// Origin of a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoginSource {
    /// Address of the client.
    pub address: IpAddr,
    /// A browser may have connected for a web page of another host.
    pub may_be_foreign_page: bool,
}

impl LoginSource {
    /// Returns whether the login comes from this machine. A web page of another host does not, even if the
    /// browser runs here.
    pub fn is_local(self) -> bool {
        self.address.to_canonical().is_loopback() && !self.may_be_foreign_page
    }
}

/// Checks a user name and password. Only refusals are delayed: a correct password is accepted at once, even
/// while another client behind the same address guesses.
///
/// # Errors
/// Returns the reason for the log; do not send it to the client.
pub async fn authenticate(
    clients: &Arc<Clients>,
    protocol: LoginProtocol,
    name: &str,
    password: &[u8],
    source: LoginSource,
) -> Result<Identity, LoginError> {
    let shared = &clients.shared;
    if let Some(oauth) = clients.logins.oauth.load_full().filter(|_| Oauth::is_token(password)) {
        let found = check_token(&shared.live_config, &shared.clock, &oauth, password, source).await;
        record(clients, protocol, name, source, found.is_ok());
        return found;
    }
    let user = find_user( &shared.live_config, &shared.current_topology, name, source).and_then(|user| {
        // Every web page knows this login, so it must stay closed to them even where `guest` is no loopback user.
        if source.may_be_foreign_page && name == "guest" && password == b"guest" {
            return Err(LoginError::new(
                "guest with the password guest may only log in by an IP address or a host name without a dot, so that \
                 web pages of other hosts cannot use it; change the password",
            ));
        }
        Ok(user)
    });
    if let Ok(user) = &user
        && clients.logins.passwords.is_known(name, &user.password_hash, password)
    {
        record(clients, protocol, name, source, true);
        return Ok(Identity::of(user));
    }
    let turn = clients.logins.attempts.turn(protocol, source.address, name, shared.clock.steady_ms());
    let Ok(_turn) = tokio::time::timeout(TURN_TIMEOUT, turn.acquire()).await else {
        record(clients, protocol, name, source, false);
        return Err(LoginError::new("too many failed attempts"));
    };
    let started_ms = shared.clock.steady_ms();
    let found = check_password(clients, user, password).await;
    let refusal_delay_ms = record(clients, protocol, name, source, found.is_ok());
    if found.is_err() {
        // Measured from the start, so that the time does not show whether the user exists.
        let delay_ms = (started_ms + refusal_delay_ms).saturating_sub(shared.clock.steady_ms());
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }
    found
}

async fn check_password(
    clients: &Arc<Clients>,
    user: Result<User, LoginError>,
    password: &[u8],
) -> Result<Identity, LoginError> {
    let user = user?;
    let (checker, password) = (Arc::clone(clients), password.to_vec());
    let (name, hash) = (Arc::clone(&user.name), user.password_hash.clone());
    let right = run_hashing(move || checker.logins.passwords.verify(&name, &hash, &password)).await;
    if right.unwrap_or(false) { Ok(Identity::of(&user)) } else { Err(LoginError::new("wrong password")) }
}

/// Counts an attempt. Returns the delay of the refusal if it has failed.
fn record(
    clients: &Clients,
    protocol: LoginProtocol,
    user: &str,
    source: LoginSource,
    is_right: bool,
) -> u64 {
    let shared = &clients.shared;
    let event = if is_right { "user.authentication.success" } else { "user.authentication.failure" };
    let address = source.address;
    shared.events.emit(event, || vec![("name", text(user)), ("peer_host", text(&address.to_string()))]);
    clients.logins.attempts.record(protocol, address, user, is_right, shared.clock.steady_ms())
}

/// Checks an access token and ignores the user name sent with it.
///
/// # Errors
/// Returns the reason for the log; do not send it to the client.
pub async fn authenticate_token(
    clients: &Arc<Clients>,
    protocol: LoginProtocol,
    token: &[u8],
    source: LoginSource,
) -> Result<Identity, LoginError> {
    let shared = &clients.shared;
    let outcome = match clients.logins.oauth.load_full() {
        Some(oauth) => check_token(&shared.live_config, &shared.clock, &oauth, token, source).await,
        None => Err(LoginError::new("logins with tokens are disabled (security.oauth2)")),
    };
    let name = outcome.as_ref().map_or("", |identity| &identity.name);
    clients.logins.attempts.record(protocol, source.address, name, outcome.is_ok(), shared.clock.steady_ms());
    outcome
}

async fn check_token(
    live_config: &ArcSwap<Config>,
    clock: &Clock,
    oauth: &Oauth,
    token: &[u8],
    source: LoginSource,
) -> Result<Identity, LoginError> {
    let identity = oauth.identity(token, clock.steady_ms()).await?;
    check_source(live_config, &identity.name, source)?;
    Ok(identity)
}

/// Logs in a user without a password: by client certificate, or as the user for anonymous logins.
///
/// # Errors
/// If the user does not exist or may not connect from this address.
pub(super) fn authenticate_without_password(
    clients: &Clients,
    name: &str,
    source: LoginSource,
) -> Result<Identity, LoginError> {
    let shared = &clients.shared;
    let found = find_user(&shared.live_config, &shared.current_topology, name, source)
        .map(|user| Identity::of(&user));
    let now_ms = shared.clock.steady_ms();
    clients.logins.attempts.record(LoginProtocol::Amqp, source.address, name, found.is_ok(), now_ms);
    found
}

/// Finds a user and checks that it may connect from this address.
fn find_user(
    live_config: &ArcSwap<Config>,
    current_topology: &CurrentTopology,
    name: &str,
    source: LoginSource,
) -> Result<User, LoginError> {
    check_source(live_config, name, source)?;
    current_topology.snapshot().user(name).cloned().ok_or_else(|| LoginError::new("no such user"))
}

fn check_source(live_config: &ArcSwap<Config>, name: &str, source: LoginSource) -> Result<(), LoginError> {
    let is_restricted =
        live_config.load().security.loopback_users.iter().any(|restricted| restricted == name);
    if !is_restricted || source.is_local() {
        return Ok(());
    }
    Err(LoginError::new(if source.may_be_foreign_page {
        "this user may only connect from this machine by its address or the name localhost, so that web pages of \
         other hosts cannot use it (security.loopback_users)"
    } else {
        "this user may only connect from this machine (security.loopback_users)"
    }))
}
