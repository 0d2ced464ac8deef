//! Keys for token signatures: from files, and from a server that is queried again when a token names an
//! unknown key.

use std::sync::Arc;

use jsonwebtoken::DecodingKey;
use tokio::sync::Mutex;
use warren_config::Oauth2;

use super::fetch::{Fetcher, fetch};

/// Maximum number of keys tried for a token without a key ID.
const TRIED_MAX: usize = 16;
/// Fetched keys are refreshed after this time, so that revoked keys expire.
const REFRESH_INTERVAL_MS: u64 = 60 * 60 * 1000;

/// A key and its ID.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) id: Option<String>,
    pub(super) key: DecodingKey,
}

pub(super) struct Keys {
    configured: Vec<Key>,
    fetcher: Option<Arc<Fetcher>>,
    interval_ms: u64,
    fetched: Mutex<FetchedKeys>,
}

#[derive(Default)]
struct FetchedKeys {
    keys: Vec<Key>,
    /// Time of the last request, successful or not.
    requested_at_ms: Option<u64>,
    /// Time of the last successful request.
    fetched_at_ms: u64,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").field("own", &self.configured.len()).finish_non_exhaustive()
    }
}

impl Keys {
    pub(super) fn new(config: &Oauth2) -> Self {
        let own =
            config.keys.iter().filter_map(|key| Some(Key { id: key.id.clone(), key: key.decoding_key()? }));
        Self {
            configured: own.collect(),
            fetcher: Fetcher::new(config).map(Arc::new),
            interval_ms: config.fetch_interval_s * 1000,
            fetched: Mutex::default(),
        }
    }

    /// Returns the keys that may have signed a token with this key ID.
    pub(super) async fn find(&self, id: Option<&str>, now_ms: u64) -> Vec<DecodingKey> {
        let own = matching(&self.configured, id);
        // Only a configured key with exactly this ID makes a request to the server unnecessary.
        let is_own = id.is_some() && self.configured.iter().any(|key| key.id.as_deref() == id);
        let Some(fetcher) = self.fetcher.as_ref().filter(|_| !is_own) else {
            return own;
        };
        // Concurrent logins wait here and then use the fetched keys.
        let mut fetched = self.fetched.lock().await;
        let known = matching(&fetched.keys, id);
        let is_stale = fetched.fetched_at_ms + REFRESH_INTERVAL_MS <= now_ms;
        let is_early = fetched.requested_at_ms.is_some_and(|asked_ms| now_ms < asked_ms + self.interval_ms);
        if is_early || !known.is_empty() && !is_stale {
            return combine(own, known);
        }
        fetched.requested_at_ms = Some(now_ms);
        match fetch(fetcher).await {
            Ok(keys) => (fetched.keys, fetched.fetched_at_ms) = (keys, now_ms),
            Err(error) => {
                tracing::warn!(error, url = fetcher.url(), "cannot fetch the keys for access tokens");
            }
        }
        combine(own, matching(&fetched.keys, id))
    }
}

/// Returns the keys with this ID and the keys without an ID; all keys if the token has no key ID.
fn matching(keys: &[Key], id: Option<&str>) -> Vec<DecodingKey> {
    let is_meant = |key: &&Key| id.is_none_or(|id| key.id.as_deref().is_none_or(|own| own == id));
    keys.iter().filter(is_meant).map(|key| key.key.clone()).take(TRIED_MAX).collect()
}

fn combine(own: Vec<DecodingKey>, fetched: Vec<DecodingKey>) -> Vec<DecodingKey> {
    own.into_iter().chain(fetched).take(TRIED_MAX).collect()
}
