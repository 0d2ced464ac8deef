//! Password hashing, and a cache that avoids hashing at every login.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use argon2::password_hash::PasswordHasher;
use argon2::{Algorithm, Argon2, Params, Version};
use tokio::sync::Semaphore;
use warren_platform::task;

use super::hashes::StoredHash;
use crate::base::concurrent_map::ConcurrentMap;

/// Checks passwords and caches successful checks.
///
/// The cache holds keyed digests of hash and password, which are useless outside this process.
#[derive(Debug, Default)]
pub struct Passwords {
    verified: ConcurrentMap<String, [u64; 2]>,
    keys: [RandomState; 2],
}

impl Passwords {
    /// Returns whether `password` matched `hash` before.
    #[must_use]
    pub(crate) fn is_known(&self, user: &str, hash: &str, password: &[u8]) -> bool {
        self.verified.get(user).is_some_and(|digest| *digest == self.digest(hash, password))
    }

    /// Checks a password. Takes milliseconds of CPU time, so call it in [`run_hashing`].
    #[must_use]
    pub fn verify(&self, user: &str, hash: &str, password: &[u8]) -> bool {
        // When many clients reconnect at once, only the first one computes the hash.
        if self.is_known(user, hash, password) {
            return true;
        }
        let right = StoredHash(hash).matches(password);
        if right {
            self.verified.insert(user.to_owned(), self.digest(hash, password));
        }
        right
    }

    fn digest(&self, hash: &str, password: &[u8]) -> [u64; 2] {
        [self.keys[0].hash_one((hash, password)), self.keys[1].hash_one((hash, password))]
    }
}

/// Hashing takes milliseconds of CPU time and megabytes of memory, so the number of concurrent computations
/// is limited.
static HASHING_PERMITS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(warren_platform::thread::cores()));

/// Runs hashing work on a blocking thread, limited by `HASHING_PERMITS`.
///
/// # Errors
/// If the work was aborted.
pub async fn run_hashing<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    let turn = HASHING_PERMITS.acquire().await.map_err(|error| error.to_string())?;
    // Hold the permit until the work ends, even if the caller is cancelled.
    let worked = task::spawn_blocking(move || {
        let _turn = turn;
        work()
    });
    worked.await.map_err(|error| error.to_string())
}

/// Hashes a new password with a random salt. As slow as [`Passwords::verify`].
///
/// # Errors
/// If the system provides no random numbers.
pub fn hash_password(password: &str) -> Result<String, String> {
    let params = Params::new(8 * 1024, 2, 1, None).map_err(|error| error.to_string())?;
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let mut salt = [0; 16];
    warren_platform::random::fill(&mut salt).map_err(|error| error.to_string())?;
    let hash = argon2.hash_password_with_salt(password.as_bytes(), &salt);
    Ok(hash.map_err(|error| error.to_string())?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_correct_password_is_accepted_and_cached() {
        let hash = hash_password("guest").unwrap();
        let passwords = Passwords::default();
        assert!(!passwords.verify("guest", &hash, b"gast"));
        assert!(!passwords.is_known("guest", &hash, b"guest"));
        assert!(passwords.verify("guest", &hash, b"guest"));
        assert!(passwords.is_known("guest", &hash, b"guest"));
        assert!(!passwords.is_known("guest", &hash, b"gast"));
    }
}
