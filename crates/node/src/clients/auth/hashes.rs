//! Formats of stored password hashes: argon2 for passwords set here, and the salted hashes that RabbitMQ
//! exports.

use argon2::password_hash::PasswordVerifier;
use argon2::password_hash::phc::PasswordHash;
use argon2::{Argon2, Params};
use aws_lc_rs::digest::{Algorithm, SHA256, SHA512, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// RabbitMQ puts the salt before the hash.
const SALT_BYTES: usize = 4;

/// Limits for the cost of an imported argon2 hash. The hash itself chooses it, but every login attempt causes
/// it, also those of strangers. Memory in KiB of one pass, and of all passes together.
const MEMORY_KIB_MAX: u32 = 64 * 1024;
const ALL_PASSES_KIB_MAX: u32 = 4 * MEMORY_KIB_MAX;

const MALFORMED: &str = "the password hash does not have the format of its hashing algorithm";

const SHA256_PREFIX: &str = "{sha256}";
const SHA512_PREFIX: &str = "{sha512}";

/// Hashing algorithms, named as in RabbitMQ where it supports them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashingAlgorithm {
    Argon2,
    Sha256,
    Sha512,
}

impl HashingAlgorithm {
    pub fn name(self) -> &'static str {
        match self {
            Self::Argon2 => "argon2",
            Self::Sha256 => "rabbit_password_hashing_sha256",
            Self::Sha512 => "rabbit_password_hashing_sha512",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        let name = if name == "argon2id" { Self::Argon2.name() } else { name };
        [Self::Argon2, Self::Sha256, Self::Sha512].into_iter().find(|known| known.name() == name)
    }

    fn detect(hash: &str) -> Self {
        let bytes = STANDARD.decode(hash).map_or(0, |bytes| bytes.len());
        match hash.starts_with('$') {
            true => Self::Argon2,
            false if bytes == SALT_BYTES + SHA512.output_len() => Self::Sha512,
            false => Self::Sha256,
        }
    }

    fn digest(self) -> Option<(&'static Algorithm, &'static str)> {
        match self {
            Self::Argon2 => None,
            Self::Sha256 => Some((&SHA256, SHA256_PREFIX)),
            Self::Sha512 => Some((&SHA512, SHA512_PREFIX)),
        }
    }
}

/// A password hash as stored with its user. An empty hash matches no password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredHash<'a>(pub &'a str);

impl<'a> StoredHash<'a> {
    /// Converts an imported hash to the stored format. Detects the algorithm if none is given.
    pub fn import(hash: &str, algorithm: Option<&str>) -> Result<String, String> {
        if hash.is_empty() {
            return Ok(String::new());
        }
        let algorithm = match algorithm {
            None => HashingAlgorithm::detect(hash),
            Some(name) => HashingAlgorithm::from_name(name).ok_or_else(|| {
                format!("hashing algorithm '{name}' is not supported; set a new password for this user")
            })?,
        };
        let Some((digest, mark)) = algorithm.digest() else { return import_argon2(hash) };
        if !STANDARD.decode(hash).is_ok_and(|bytes| bytes.len() == SALT_BYTES + digest.output_len()) {
            return Err(MALFORMED.to_owned());
        }
        Ok(format!("{mark}{hash}"))
    }

    /// Returns the algorithm, and the hash in the format for export.
    pub fn parts(self) -> (HashingAlgorithm, &'a str) {
        for algorithm in [HashingAlgorithm::Sha256, HashingAlgorithm::Sha512] {
            let mark = algorithm.digest().map_or("", |(_, mark)| mark);
            if let Some(hash) = self.0.strip_prefix(mark) {
                return (algorithm, hash);
            }
        }
        (HashingAlgorithm::Argon2, self.0)
    }

    /// Checks a password. An empty password never matches, as in RabbitMQ.
    pub fn matches(self, password: &[u8]) -> bool {
        if password.is_empty() {
            return false;
        }
        let (algorithm, hash) = self.parts();
        match algorithm.digest() {
            None => PasswordHash::new(hash)
                .is_ok_and(|parsed| Argon2::default().verify_password(password, &parsed).is_ok()),
            Some((algorithm, _)) => matches_salted(algorithm, hash, password),
        }
    }
}

/// Checks the format and the cost of an argon2 hash. RabbitMQ accepts only base64, so it may be encoded as such.
fn import_argon2(hash: &str) -> Result<String, String> {
    let text = match hash.starts_with('$') {
        true => hash.to_owned(),
        false => STANDARD.decode(hash).ok().and_then(|text| String::from_utf8(text).ok()).ok_or(MALFORMED)?,
    };
    let parsed = PasswordHash::new(&text).map_err(|_| MALFORMED)?;
    if !parsed.algorithm.as_str().starts_with("argon2") || parsed.hash.is_none() {
        return Err(MALFORMED.to_owned());
    }
    let cost = Params::try_from(&parsed).map_err(|_| MALFORMED)?;
    if cost.m_cost() > MEMORY_KIB_MAX || cost.m_cost().saturating_mul(cost.t_cost()) > ALL_PASSES_KIB_MAX {
        return Err(format!(
            "the argon2 hash needs too much memory or time: the limit is {} MiB, and {} MiB in all passes; set a new \
             password for this user",
            MEMORY_KIB_MAX / 1024,
            ALL_PASSES_KIB_MAX / 1024
        ));
    }
    Ok(text)
}

/// Returns the SHA-256 hash that RabbitMQ would store for a password.
///
/// # Errors
/// Fails if the system has no random numbers for the salt.
pub fn rabbitmq_hash(password: &str) -> Result<String, warren_platform::random::Error> {
    let mut salt = [0; SALT_BYTES];
    warren_platform::random::fill(&mut salt)?;
    let digest = digest(&SHA256, &[&salt, password.as_bytes()].concat());
    Ok(STANDARD.encode([&salt, digest.as_ref()].concat()))
}

/// Checks a RabbitMQ hash: base64 of the salt and of the digest of salt and password.
fn matches_salted(algorithm: &'static Algorithm, hash: &str, password: &[u8]) -> bool {
    let Ok(bytes) = STANDARD.decode(hash) else { return false };
    let Some((salt, expected)) = bytes.split_at_checked(SALT_BYTES) else { return false };
    let found = digest(algorithm, &[salt, password].concat());
    // Compare in constant time.
    found.as_ref().len() == expected.len()
        && found.as_ref().iter().zip(expected).fold(0, |differs, (a, b)| differs | (a ^ b)) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Example from RabbitMQ's documentation; the password is "test12".
    const DOCUMENTED: &str = "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR";

    #[test]
    fn a_sha256_hash_from_rabbitmq_matches_its_password() {
        let stored = StoredHash::import(DOCUMENTED, None).unwrap();
        assert!(StoredHash(&stored).matches(b"test12"));
        assert!(!StoredHash(&stored).matches(b"test13") && !StoredHash(&stored).matches(b""));
        assert_eq!(StoredHash(&stored).parts(), (HashingAlgorithm::Sha256, DOCUMENTED));
    }

    #[test]
    fn a_sha512_hash_from_rabbitmq_matches_its_password() {
        let salt = [1, 2, 3, 4];
        let digest = digest(&SHA512, &[&salt[..], b"secret"].concat());
        let hash = STANDARD.encode([&salt[..], digest.as_ref()].concat());
        let stored = StoredHash::import(&hash, Some("rabbit_password_hashing_sha512")).unwrap();
        assert!(StoredHash(&stored).matches(b"secret") && !StoredHash(&stored).matches(b"Secret"));
        assert_eq!(StoredHash(&stored).parts(), (HashingAlgorithm::Sha512, hash.as_str()));
    }

    #[test]
    fn invalid_hashes_are_rejected() {
        for (hash, algorithm) in [
            ("not base64!", None),
            ("AAAA", None),
            (DOCUMENTED, Some("rabbit_password_hashing_sha512")),
            ("$argon2id$nonsense", None),
            ("$argon2id$v=19$m=8192,t=2,p=1$c29tZXNhbHQ", None),
            ("plain", Some("argon2")),
        ] {
            assert_eq!(StoredHash::import(hash, algorithm), Err(MALFORMED.to_owned()), "{hash}");
        }
        let md5 = StoredHash::import(DOCUMENTED, Some("rabbit_password_hashing_md5"));
        assert!(md5.unwrap_err().contains("rabbit_password_hashing_md5"));
    }

    #[test]
    fn argon2_hashes_may_be_encoded_but_not_expensive() {
        let hash = |cost: &str| format!("$argon2id$v=19${cost}$c29tZXNhbHRzb21l${}", "A".repeat(43));
        let usual = hash("m=65536,t=3,p=4");
        for text in [&usual, &STANDARD.encode(&usual)] {
            assert_eq!(StoredHash::import(text, Some("argon2id")).as_ref(), Ok(&usual));
        }
        for cost in ["m=65537,t=1,p=1", "m=8192,t=33,p=1", "m=4194304,t=4294967295,p=1"] {
            let error = StoredHash::import(&hash(cost), None).unwrap_err();
            assert!(error.contains("needs too much memory or time"), "{cost}");
        }
        let own = crate::clients::auth::hash_password("secret").unwrap();
        assert_eq!(StoredHash::import(&own, None), Ok(own.clone()));
    }

    #[test]
    fn an_empty_hash_matches_no_password() {
        let stored = StoredHash::import("", None).unwrap();
        assert!(!StoredHash(&stored).matches(b"") && !StoredHash(&stored).matches(b"x"));
    }
}
