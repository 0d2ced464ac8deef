//! The SASL mechanisms of AMQP clients.

use std::sync::Arc;

use warren_config::CertificateUser;
use warren_config::Config;

use super::login::{authenticate, authenticate_without_password};
use super::{Identity, LoginError, LoginProtocol};
use crate::clients::Clients;
use crate::clients::client_endpoint::ClientEndpoint;

/// The client certificate names the user.
const EXTERNAL: &str = "EXTERNAL";
/// Clients log in as the configured anonymous user.
pub(crate) const ANONYMOUS: &str = "ANONYMOUS";

/// Returns the mechanisms that a client may use in addition to user name and password.
pub(crate) fn additional_mechanisms(
    config: &Config,
    endpoint: &ClientEndpoint,
) -> impl Iterator<Item = &'static str> {
    let external = certificate_name(config, endpoint).map(|_| EXTERNAL);
    let anonymous = config.security.anonymous_user.as_ref().map(|_| ANONYMOUS);
    external.into_iter().chain(anonymous)
}

/// Authenticates a client with the mechanism that it has chosen.
///
/// # Errors
/// Returns the reason for the log; do not send it to the client.
pub(crate) async fn authenticate_client(
    clients: &Arc<Clients>,
    endpoint: &ClientEndpoint,
    mechanism: &str,
    user: &str,
    password: &[u8],
) -> Result<Identity, LoginError> {
    let config = &clients.shared.config;
    drop(clients.logins.reset.read().await);
    let source = endpoint.login_source();
    match mechanism {
        EXTERNAL => match certificate_name(config, endpoint) {
            Some(name) => authenticate_without_password(clients, &name, source),
            None => Err(LoginError::new("the certificate contains no user name")),
        },
        ANONYMOUS => match &config.security.anonymous_user {
            Some(name) => authenticate_without_password(clients, name, source),
            None => Err(LoginError::new(
                "the client has sent no user name and password; give it both, or set security.anonymous_user",
            )),
        },
        _ => authenticate(clients, LoginProtocol::Amqp, user, password, source).await,
    }
}

/// Returns the user name in the client certificate.
fn certificate_name(config: &Config, endpoint: &ClientEndpoint) -> Option<String> {
    let certificate = endpoint.tls.as_ref()?.certificate.as_ref()?;
    match config.security.certificate_user {
        CertificateUser::CommonName => certificate.common_name.clone(),
        CertificateUser::Subject => Some(certificate.subject.clone()),
        CertificateUser::DnsName => certificate.dns_names.first().cloned(),
        CertificateUser::Email => certificate.emails.first().cloned(),
    }
}
