//! Validates `[security.oauth2]`.

use std::fmt;

use jsonwebtoken::{AlgorithmFamily, DecodingKey, DecodingKeyKind};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::RSAPublicKey;

use super::ConfigError;
use super::section::{SHORT_STRING, Section, TextForm};

/// Supported signature algorithms.
const ALGORITHMS: &str =
    "one of RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA, HS256, HS384, HS512";
const ALGORITHM: TextForm<String> = TextForm {
    allowed: ALGORITHMS,
    parse: |name| {
        let mut known = ALGORITHMS.trim_start_matches("one of ").split(", ");
        known.find(|known| *known == name).map(str::to_owned)
    },
};
/// A URL whose response cannot be modified in transit.
const SAFE_URL: TextForm<String> = TextForm {
    allowed: "an https:// URL, or an http:// URL on this machine",
    parse: |url| {
        let has_host = |host| url.strip_prefix(host).is_some_and(|rest: &str| rest.starts_with([':', '/']));
        let is_local = ["http://127.0.0.1", "http://localhost", "http://[::1]"].into_iter().any(has_host);
        (is_local || url.starts_with("https://")).then(|| url.to_owned())
    },
};
/// Name prefix of the algorithms that use a shared secret.
const HMAC_PREFIX: &str = "HS";
/// Shorter secrets can be guessed.
const SECRET_BYTES_MIN: usize = 16;
/// RFC 7518, section 3.3.
const RSA_BITS_MIN: usize = 2048;
const PEM: &[u8] = b"-----BEGIN";
/// First byte of a DER-encoded key, followed by its length.
const DER_SEQUENCE: u8 = 0x30;

/// Settings for tokens that replace passwords (RabbitMQ: OAuth 2.0 plugin).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Oauth2 {
    /// The expected audience of tokens (`aud`).
    pub resource_server_id: String,
    /// Whether the audience is checked.
    pub verify_audience: bool,
    /// The expected issuer of tokens (`iss`); `None` accepts all issuers.
    pub issuer: Option<String>,
    /// Prefix of the scopes that apply to this broker.
    pub scope_prefix: String,
    /// Name of an additional claim that contains scopes.
    pub scopes_claim: Option<String>,
    /// Claims that may contain the user name, in order of preference.
    pub user_claims: Vec<String>,
    /// Accepted signature algorithms.
    pub algorithms: Vec<String>,
    /// Keys read from files.
    pub keys: Vec<TokenKey>,
    /// Address of a key set with additional keys.
    pub jwks_url: Option<String>,
    /// CA certificates (PEM) for the server of the key set; empty: the system's public CAs.
    pub jwks_ca: Vec<u8>,
    /// Minimum interval between downloads of the key set.
    pub fetch_interval_s: u64,
    /// Tolerated clock difference.
    pub leeway_s: u64,
}

/// A key for verifying token signatures.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenKey {
    /// The key ID (`kid`).
    pub id: Option<String>,
    /// A public key in PEM format, or a shared secret.
    pub bytes: Vec<u8>,
}

impl TokenKey {
    /// Returns the key for signature checks; `None` if it is invalid.
    #[must_use]
    pub fn decoding_key(&self) -> Option<DecodingKey> {
        if let Some(pem) = self.pem() {
            let kinds = [DecodingKey::from_rsa_pem, DecodingKey::from_ec_pem, DecodingKey::from_ed_pem];
            return kinds.into_iter().find_map(|read| read(pem).ok());
        }
        let secret = self.bytes.trim_ascii();
        let is_secret = secret.len() >= SECRET_BYTES_MIN && !is_unsupported_key(&self.bytes);
        DecodingKey::from_secret(secret).ok().filter(|_| is_secret)
    }

    /// Returns the PEM data without any text before it, which some tools write.
    fn pem(&self) -> Option<&[u8]> {
        let at = self.bytes.windows(PEM.len()).position(|bytes| bytes == PEM)?;
        self.bytes.get(at..)
    }
}

/// Returns a key in the form that the signature check accepts, or `None` if it is an RSA key below 2048 bits.
///
/// The check reports both a short key and a number with a leading zero as an invalid signature. Some authorization servers
/// publish such zeros, because Java adds one as the sign (RFC 7518, section 6.3.1.1).
#[must_use]
pub fn usable_key(key: DecodingKey) -> Option<DecodingKey> {
    let (modulus, exponent) = match key.kind() {
        _ if key.family() != AlgorithmFamily::Rsa => return Some(key),
        DecodingKeyKind::RsaModulusExponent { n, e } => (&n[..], &e[..]),
        DecodingKeyKind::SecretOrDer(der) => {
            RSAPublicKey::from_der(der).ok().map(|(_, key)| (key.modulus, key.exponent))?
        }
    };
    let [modulus, exponent] =
        [modulus, exponent].map(|number| &number[number.iter().take_while(|byte| **byte == 0).count()..]);
    let bits = modulus.len() * 8 - modulus.first()?.leading_zeros() as usize;
    (bits >= RSA_BITS_MIN).then(|| DecodingKey::from_rsa_raw_components(modulus, exponent))
}

/// Returns whether this is a public key in an unsupported format (DER or JSON key set). It must not be used
/// as a shared secret, because anyone with the public key could then sign tokens.
fn is_unsupported_key(bytes: &[u8]) -> bool {
    let is_der = match bytes {
        [DER_SEQUENCE, 0x81 | 0x82, ..] => true,
        [DER_SEQUENCE, length, rest @ ..] => usize::from(*length) == rest.len(),
        _ => false,
    };
    is_der || bytes.trim_ascii_start().starts_with(b"{")
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Oauth2 {
    pub(super) fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        let texts = |allowed| TextForm { allowed, parse: |text| Some(text.to_owned()) };
        let resource_server_id = section.parse("resource_server_id", &SHORT_STRING)?;
        let algorithms = section.parse_filled_list("algorithms", &ALGORITHM)?;
        let jwks_url = section.parse_optional("jwks_url", &SAFE_URL)?;
        let files = section.parse_list("keys", &texts("file names"))?;
        if files.is_empty() && jwks_url.is_none() {
            return Err(
                section.invalid("keys", "a list of key files, unless security.oauth2.jwks_url is set")
            );
        }
        Ok(Self {
            verify_audience: section.flag("verify_audience"),
            issuer: section.optional_text("issuer"),
            scope_prefix: section
                .optional_text("scope_prefix")
                .unwrap_or_else(|| format!("{resource_server_id}.")),
            scopes_claim: section.optional_text("scopes_claim"),
            user_claims: section.parse_filled_list("user_claims", &texts("claim names such as \"sub\""))?,
            keys: files.iter().map(|file| read_key(section, file, &algorithms)).collect::<Result<_, _>>()?,
            jwks_ca: match section.text("jwks_ca") {
                "" => Vec::new(),
                file => section.read_file("jwks_ca", file)?,
            },
            fetch_interval_s: section.number("fetch_interval_s", 1..=86_400)?,
            leeway_s: section.number("leeway_s", 0..=600)?,
            resource_server_id,
            algorithms,
            jwks_url,
        })
    }
}

/// Reads a key that is given as `FILE` or `ID=FILE`.
fn read_key(section: &Section<'_>, given: &str, algorithms: &[String]) -> Result<TokenKey, ConfigError> {
    let (id, file) = given.split_once('=').map_or((None, given), |(id, file)| (Some(id), file));
    let key = TokenKey { id: id.map(str::to_owned), bytes: section.read_file("keys", file)? };
    let allowed = if key.decoding_key().is_none() {
        "files with a public key in PEM format (not DER or a key set), or a secret of at least 16 bytes"
    } else if key.decoding_key().and_then(usable_key).is_none() {
        "RSA keys of at least 2048 bits"
    } else if key.pem().is_none() && !algorithms.iter().any(|name| name.starts_with(HMAC_PREFIX)) {
        "files with a public key in PEM format; this file seems to contain a secret, which needs HS256, \
         HS384 or HS512 in security.oauth2.algorithms"
    } else {
        return Ok(key);
    };
    Err(section.invalid_as("keys", &format!("{given:?}"), allowed))
}
