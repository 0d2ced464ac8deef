//! Fetches keys from the authorization server: a JSON Web Key Set (RFC 7517).

use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, PublicKeyUse};
use ureq::Agent;
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use warren_config::{Oauth2, usable_key};
use warren_platform::task;

use super::keys::Key;

/// A login waits for this request, so it must be shorter than the handshake timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_MAX: u64 = 1 << 20;

/// HTTP client for one key set.
pub(super) struct Fetcher {
    url: String,
    agent: Agent,
}

impl Fetcher {
    pub(super) fn new(config: &Oauth2) -> Option<Self> {
        let url = config.jwks_url.clone()?;
        crate::base::tls::install_crypto_provider();
        let mut builder = Agent::config_builder().timeout_global(Some(TIMEOUT)).max_redirects(0);
        if !config.jwks_ca.is_empty() {
            let items = parse_pem(&config.jwks_ca).filter_map(Result::ok);
            let certificates: Vec<_> = items
                .filter_map(|item| match item {
                    PemItem::Certificate(certificate) => Some(certificate),
                    _ => None,
                })
                .collect();
            let tls = TlsConfig::builder().root_certs(RootCerts::new_with_certs(&certificates)).build();
            builder = builder.tls_config(tls);
        }
        Some(Self { url, agent: builder.build().into() })
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    fn request_keys(&self) -> Result<Vec<Key>, String> {
        let mut answer = self.agent.get(&self.url).call().map_err(|error| error.to_string())?;
        let body = answer.body_mut().with_config().limit(BYTES_MAX).read_to_vec();
        let body = body.map_err(|error| error.to_string())?;
        // An unsupported key must not hide the other ones.
        let set: serde_json::Value = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        let keys =
            set.get("keys").and_then(serde_json::Value::as_array).ok_or("the response contains no keys")?;
        let keys = keys.iter().filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
        Ok(keys.filter_map(|jwk| key_of(&jwk)).collect())
    }
}

/// Fetches the keys on a blocking thread.
pub(super) async fn fetch(fetcher: &Arc<Fetcher>) -> Result<Vec<Key>, String> {
    let fetcher = Arc::clone(fetcher);
    let result = task::spawn_blocking(move || fetcher.request_keys()).await;
    result.unwrap_or_else(|error| Err(error.to_string()))
}

/// Converts a key of the set. Ignores keys that are not for signatures, and symmetric keys, since published
/// ones are not secret.
fn key_of(jwk: &Jwk) -> Option<Key> {
    let is_secret = matches!(jwk.algorithm, AlgorithmParameters::OctetKey(_));
    let is_for_signatures =
        matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)) && !is_secret;
    let key = is_for_signatures.then(|| DecodingKey::from_jwk(jwk).ok()).flatten()?;
    let id = jwk.common.key_id.clone();
    let Some(key) = usable_key(key) else {
        tracing::warn!(id, "an RSA key of the authorization server is ignored: it needs at least 2048 bits");
        return None;
    };
    Some(Key { id, key })
}
