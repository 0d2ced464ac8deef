//! Logins with access tokens (RabbitMQ: OAuth 2.0 plugin; RFC 7519).
//!
//! - `keys`: keys for signatures
//! - `fetch`: fetches keys from the authorization server

mod fetch;
mod keys;
#[cfg(test)]
mod tests;

use std::str::FromStr;
use std::sync::Arc;

use jsonwebtoken::{Algorithm, Validation, decode, decode_header};
use serde_json::{Map, Value};
use warren_broker::rights::Scopes;
use warren_config::Oauth2;

use super::identity::{Identity, LoginError, Token};
use keys::Keys;

const TOKEN_BYTES_MAX: usize = 64 * 1024;
/// RabbitMQ's user name for tokens without one.
const UNKNOWN_USER: &str = "unknown";

type Claims = Map<String, Value>;

/// Validates access tokens.
#[derive(Debug)]
pub(crate) struct Oauth {
    config: Oauth2,
    algorithms: Vec<Algorithm>,
    keys: Keys,
}

impl Oauth {
    pub(crate) fn new(config: Oauth2) -> Self {
        let algorithms = config.algorithms.iter().filter_map(|name| Algorithm::from_str(name).ok()).collect();
        Self { algorithms, keys: Keys::new(&config), config }
    }

    /// Returns whether a password looks like a token.
    pub(crate) fn is_token(text: &[u8]) -> bool {
        text.len() <= TOKEN_BYTES_MAX
            && text.iter().filter(|byte| **byte == b'.').count() == 2
            && decode_header(text).is_ok()
    }

    /// Validates a token and returns its user.
    ///
    /// # Errors
    /// If the token is invalid.
    pub(crate) async fn identity(&self, token: &[u8], now_ms: u64) -> Result<Identity, LoginError> {
        let claims = self.claims(token, now_ms).await?;
        let expires_ms = expires_ms(&claims).ok_or_else(|| token_error("has no expiry time"))?;
        let name = self.config.user_claims.iter().find_map(|claim| claims.get(claim)?.as_str());
        let scopes = Scopes::new(self.scopes(&claims).iter().map(String::as_str), &self.config.scope_prefix);
        let expires_ms = expires_ms + self.config.leeway_s * 1000;
        Ok(Identity {
            mqtt: None,
            name: name.unwrap_or(UNKNOWN_USER).into(),
            tags: scopes.tags.clone(),
            token: Some(Arc::new(Token { scopes, expires_ms, is_unrestricted: false })),
        })
    }

    async fn claims(&self, token: &[u8], now_ms: u64) -> Result<Claims, LoginError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(token_error("is too long"));
        }
        let header = decode_header(token).map_err(|_| token_error("is malformed"))?;
        if !self.algorithms.contains(&header.alg) {
            return Err(token_error(
                "is signed with an algorithm that is not allowed (security.oauth2.algorithms)",
            ));
        }
        let validation = self.validation(header.alg);
        let mut reason = "is signed with an unknown key".to_owned();
        for key in self.keys.find(header.kid.as_deref(), now_ms).await {
            match decode::<Claims>(token, &key, &validation) {
                Ok(data) => return Ok(data.claims),
                Err(error) => reason = format!("is invalid: {error}"),
            }
        }
        Err(token_error(&reason))
    }

    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        validation.leeway = self.config.leeway_s;
        validation.validate_nbf = true;
        let mut required = vec!["exp"];
        validation.validate_aud = self.config.verify_audience;
        if self.config.verify_audience {
            validation.set_audience(&[&self.config.resource_server_id]);
            required.push("aud");
        }
        if let Some(issuer) = &self.config.issuer {
            validation.set_issuer(&[issuer]);
            required.push("iss");
        }
        validation.set_required_spec_claims(&required);
        validation
    }

    fn scopes(&self, claims: &Claims) -> Vec<String> {
        let names = std::iter::once("scope").chain(self.config.scopes_claim.as_deref());
        names.filter_map(|name| claims.get(name)).flat_map(|value| self.scopes_in(value)).collect()
    }

    /// Reads scopes from a list, a space-separated string, or an object that has either for each resource
    /// server.
    fn scopes_in(&self, value: &Value) -> Vec<String> {
        match value {
            Value::String(words) => words.split_ascii_whitespace().map(str::to_owned).collect(),
            Value::Array(list) => list.iter().filter_map(|one| Some(one.as_str()?.to_owned())).collect(),
            Value::Object(servers) => {
                let id = &self.config.resource_server_id;
                let own = servers.get(id).filter(|own| !own.is_object());
                let own = own.map(|own| self.scopes_in(own)).unwrap_or_default();
                own.into_iter().map(|scope| format!("{id}.{scope}")).collect()
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
        }
    }
}

/// Returns the expiry time. `exp` is in Unix seconds and may have a fraction.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a cast of a float stays within the range of the integer"
)]
fn expires_ms(claims: &Claims) -> Option<u64> {
    let seconds = claims.get("exp")?.as_f64()?;
    Some((seconds as u64).min(u64::MAX / 2000) * 1000)
}

fn token_error(reason: &str) -> LoginError {
    LoginError::new(format!("the token {reason}"))
}
