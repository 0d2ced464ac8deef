//! Converts password hashes between their stored form and definitions files.
//!
//! RabbitMQ's hashes are salt and digest in base64, with the algorithm in a separate field. Warren's hashes
//! contain their algorithm (PHC format). RabbitMQ imports users with a Warren hash if it is encoded as
//! base64, but then rejects every password.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use warren_server::{HashingAlgorithm, StoredHash};

const DEFAULT_ALGORITHM: HashingAlgorithm = HashingAlgorithm::Sha256;
/// Files before 3.6 do not name the algorithm; it is always this one.
const ALGORITHM_BEFORE_3_6: &str = "rabbit_password_hashing_md5";

/// Converts the hash of a file to its stored form. An empty hash accepts no password.
///
/// # Errors
/// The reason why the hash cannot be used.
pub(super) fn to_stored(hash: &str, algorithm: Option<&str>, version: &str) -> Result<String, String> {
    let default = if is_before_3_6(version) { ALGORITHM_BEFORE_3_6 } else { DEFAULT_ALGORITHM.name() };
    StoredHash::import(hash, Some(algorithm.unwrap_or(default)))
}

/// Converts a stored hash to its form in files, and returns its algorithm.
pub(super) fn to_exported(stored: &str) -> (String, &'static str) {
    match StoredHash(stored).parts() {
        _ if stored.is_empty() => (String::new(), DEFAULT_ALGORITHM.name()),
        (algorithm @ HashingAlgorithm::Argon2, hash) => (STANDARD.encode(hash), algorithm.name()),
        (algorithm, hash) => (hash.to_owned(), algorithm.name()),
    }
}

fn is_before_3_6(version: &str) -> bool {
    let mut parts = version.split('.').map_while(|part| part.parse::<u32>().ok());
    match (parts.next(), parts.next()) {
        (Some(major), Some(minor)) => (major, minor) < (3, 6),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA256: &str = "CiAwlVgb6zFVbhILk38xWKFLoG96/yrNRWVUVqF0MXYwu/oD";

    #[test]
    fn stored_hashes_are_exported_unchanged() {
        let stored = to_stored(SHA256, Some("rabbit_password_hashing_sha256"), "3.10.8").unwrap();
        assert_eq!(to_exported(&stored), (SHA256.to_owned(), "rabbit_password_hashing_sha256"));
        let warren_hash = "$argon2id$v=19$m=8192,t=2,p=1$c29tZXNhbHRzb21l$aGFzaGhhc2hoYXNo";
        let (hash, algorithm) = to_exported(warren_hash);
        assert!(!hash.starts_with('$'), "RabbitMQ accepts only base64");
        assert_eq!(to_stored(&hash, Some(algorithm), "").as_deref(), Ok(warren_hash));
        assert_eq!(to_stored(warren_hash, Some("argon2"), "").as_deref(), Ok(warren_hash));
        assert_eq!(to_stored("", Some("rabbit_password_hashing_sha512"), "4.0.1").as_deref(), Ok(""));
        assert_eq!(to_exported("").0, "");
    }

    #[test]
    fn a_missing_algorithm_follows_from_the_version() {
        assert_eq!(to_stored(SHA256, None, "3.10.8").unwrap(), format!("{{sha256}}{SHA256}"));
        let md5 = STANDARD.encode([7; 20]);
        assert!(to_stored(&md5, None, "3.5.7").unwrap_err().contains("rabbit_password_hashing_md5"));
    }

    #[test]
    fn invalid_hashes_are_rejected() {
        assert!(to_stored("?", None, "").unwrap_err().contains("format"));
        assert!(
            to_stored(SHA256, Some("rabbit_password_hashing_sha512"), "").unwrap_err().contains("format")
        );
        assert!(to_stored(SHA256, Some("own_module"), "").unwrap_err().contains("not supported"));
        assert!(to_stored(SHA256, Some("argon2"), "").is_err());
    }
}
