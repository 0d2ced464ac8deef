//! Counts failed logins and delays refusals, separately for each source address and user.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;
use warren_protocol::wire::truncate;

use warren_platform::sync::lock;

/// Failures with the minimum delay, to allow for typing errors.
const FREE_FAILURES: u32 = 3;
/// Minimum delay of a refusal, longer than a password check. It doubles with each failure that is not free.
const DELAY_MS_MIN: u64 = 100;
/// Maximum delay of a refusal.
const DELAY_MS_MAX: u64 = 5_000;
/// Maximum number of concurrent attempts, including delayed refusals. Others wait. Together with the delay,
/// this limits how fast passwords can be guessed.
const CONCURRENT_ATTEMPTS_MAX: usize = 16;
/// Failures are forgotten after this time without another one.
const FORGET_MS: u64 = 10 * 60_000;
/// Minimum interval between log lines with the same reason for the same user and source.
const LOG_INTERVAL_MS: u64 = 10_000;
/// Maximum number of source and user pairs in memory.
const ENTRIES_MAX: usize = 4096;
/// Maximum length of a user name. Longer ones are truncated.
const NAME_BYTES_MAX: usize = 255;

/// The protocol of a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LoginProtocol {
    Amqp,
    Http,
}

/// Login statistics of one user from one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginAttempts {
    /// Source address; an IPv6 /64 network counts as one source.
    pub source: IpAddr,
    pub user: String,
    pub protocol: LoginProtocol,
    pub succeeded: u64,
    pub failed: u64,
}

/// Login attempts by source, user and protocol. The number of entries is limited.
#[derive(Debug, Default)]
pub struct LoginThrottle(Mutex<AttemptTable>);

#[derive(Debug, Default)]
struct AttemptTable {
    entries: HashMap<AttemptKey, AttemptEntry>,
    totals: [(u64, u64); 2],
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct AttemptKey {
    source: IpAddr,
    user: String,
    protocol: LoginProtocol,
}

#[derive(Debug, Default)]
struct AttemptEntry {
    succeeded: u64,
    failed: u64,
    /// Failures that were not forgotten yet. Successes do not reset them: they do not delay correct
    /// passwords, and a guessing client would benefit from the logins of its victim.
    recent_failures: u32,
    last_failure_ms: u64,
    last_attempt_ms: u64,
    /// Permits for concurrent attempts, created for the first one that checks a password.
    turns: Option<Arc<Semaphore>>,
    /// Reason and time of the last log line.
    last_logged: Option<(String, u64)>,
}

impl LoginThrottle {
    /// Returns the permits for checking a password. An attempt holds one until it is answered.
    pub(crate) fn turn(
        &self,
        protocol: LoginProtocol,
        source: IpAddr,
        user: &str,
        now_ms: u64,
    ) -> Arc<Semaphore> {
        let mut table = lock(&self.0);
        let entry = table.entry(AttemptKey::new(protocol, source, user), now_ms);
        Arc::clone(entry.turns.get_or_insert_with(|| Arc::new(Semaphore::new(CONCURRENT_ATTEMPTS_MAX))))
    }

    /// Records the result of an attempt. Returns the delay of the refusal if it has failed.
    pub fn record(
        &self,
        protocol: LoginProtocol,
        source: IpAddr,
        user: &str,
        is_right: bool,
        now_ms: u64,
    ) -> u64 {
        let mut table = lock(&self.0);
        let total = &mut table.totals[protocol as usize];
        if is_right {
            total.0 += 1;
        } else {
            total.1 += 1;
        }
        let entry = table.entry(AttemptKey::new(protocol, source, user), now_ms);
        if is_right {
            entry.succeeded += 1;
            return 0;
        }
        entry.failed += 1;
        let delay_ms = entry.delay_ms(now_ms);
        (entry.recent_failures, entry.last_failure_ms) = (entry.recent_failures.saturating_add(1), now_ms);
        delay_ms
    }

    /// Returns whether to log the reason for a failed login. Limits the log lines of a client that retries
    /// all the time.
    pub fn should_log(
        &self,
        protocol: LoginProtocol,
        source: IpAddr,
        user: &str,
        reason: &str,
        now_ms: u64,
    ) -> bool {
        let mut table = lock(&self.0);
        let Some(entry) = table.entries.get_mut(&AttemptKey::new(protocol, source, user)) else {
            return true;
        };
        let is_repeated =
            |(logged, at_ms): &(String, u64)| logged == reason && at_ms + LOG_INTERVAL_MS > now_ms;
        let should_log = !entry.last_logged.as_ref().is_some_and(is_repeated);
        if should_log {
            entry.last_logged = Some((reason.to_owned(), now_ms));
        }
        should_log
    }

    /// Returns the total number of successful and failed logins.
    pub fn totals(&self, protocol: LoginProtocol) -> (u64, u64) {
        lock(&self.0).totals[protocol as usize]
    }

    /// Returns all entries, sorted by source and user.
    pub fn list(&self) -> Vec<LoginAttempts> {
        let table = lock(&self.0);
        let attempts = table.entries.iter().map(|(key, entry)| LoginAttempts {
            source: key.source,
            user: key.user.clone(),
            protocol: key.protocol,
            succeeded: entry.succeeded,
            failed: entry.failed,
        });
        let mut attempts: Vec<_> = attempts.collect();
        drop(table);
        attempts.sort_by(|a, b| (a.source, &a.user, a.protocol).cmp(&(b.source, &b.user, b.protocol)));
        attempts
    }

    /// Deletes all entries and totals.
    pub fn clear(&self) {
        *lock(&self.0) = AttemptTable::default();
    }
}

impl AttemptTable {
    /// Returns the entry for an attempt at this time.
    fn entry(&mut self, key: AttemptKey, now_ms: u64) -> &mut AttemptEntry {
        if !self.entries.contains_key(&key) {
            self.make_room(now_ms);
        }
        let entry = self.entries.entry(key).or_default();
        entry.last_attempt_ms = now_ms;
        entry
    }

    /// Makes room for one entry: removes expired entries, or the oldest one if none has expired.
    fn make_room(&mut self, now_ms: u64) {
        if self.entries.len() < ENTRIES_MAX {
            return;
        }
        self.entries.retain(|_, entry| entry.last_attempt_ms + FORGET_MS > now_ms);
        if self.entries.len() >= ENTRIES_MAX {
            let oldest = self.entries.iter().min_by_key(|(_, entry)| entry.last_attempt_ms);
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                self.entries.remove(&key);
            }
        }
    }
}

impl AttemptKey {
    fn new(protocol: LoginProtocol, source: IpAddr, user: &str) -> Self {
        Self { source: network(source), user: shorten_user_name(user).to_owned(), protocol }
    }
}

impl AttemptEntry {
    /// Returns the delay of a refusal, and forgets old failures.
    fn delay_ms(&mut self, now_ms: u64) -> u64 {
        if self.last_failure_ms + FORGET_MS <= now_ms {
            self.recent_failures = 0;
        }
        let doublings = self.recent_failures.saturating_sub(FREE_FAILURES - 1).min(32);
        DELAY_MS_MIN.checked_shl(doublings).unwrap_or(u64::MAX).min(DELAY_MS_MAX)
    }
}

/// Returns a user name without the part that no existing name can have.
pub fn shorten_user_name(user: &str) -> &str {
    truncate(user, NAME_BYTES_MAX)
}

/// Returns the network that counts as one source: one user usually controls a whole IPv6 /64 network.
fn network(source: IpAddr) -> IpAddr {
    match source.to_canonical() {
        IpAddr::V6(address) if !address.is_loopback() => {
            let [a, b, c, d, ..] = address.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AMQP: LoginProtocol = LoginProtocol::Amqp;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    /// Returns the delays of this number of failed attempts.
    fn fail(attempts: &LoginThrottle, times: u32, now_ms: u64) -> Vec<u64> {
        (0..times).map(|_| attempts.record(AMQP, address(1), "u", false, now_ms)).collect()
    }

    #[test]
    fn repeated_failures_delay_only_refusals_for_the_same_user_and_source() {
        let attempts = LoginThrottle::default();
        assert_eq!(fail(&attempts, 10, 0), [100, 100, 100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        assert_eq!(attempts.record(AMQP, address(1), "v", false, 0), 100);
        assert_eq!(attempts.record(AMQP, address(2), "u", false, 0), 100);
        assert_eq!(attempts.record(LoginProtocol::Http, address(1), "u", false, 0), 100);
        assert_eq!(attempts.record(AMQP, address(1), "u", true, 0), 0);
    }

    #[test]
    fn concurrent_attempts_are_limited() {
        let attempts = LoginThrottle::default();
        let turns = attempts.turn(AMQP, address(1), "u", 0);
        let taken: Vec<_> = (0..CONCURRENT_ATTEMPTS_MAX).map(|_| turns.try_acquire().unwrap()).collect();
        assert!(attempts.turn(AMQP, address(1), "u", 1).try_acquire().is_err());
        assert!(attempts.turn(AMQP, address(1), "v", 1).try_acquire().is_ok());
        drop(taken);
        assert!(attempts.turn(AMQP, address(1), "u", 1).try_acquire().is_ok());
    }

    #[test]
    fn only_a_long_pause_resets_the_delay() {
        let attempts = LoginThrottle::default();
        fail(&attempts, 9, 0);
        attempts.record(AMQP, address(1), "u", true, 10);
        assert_eq!(fail(&attempts, 1, 20), [5000]);
        attempts.record(AMQP, address(1), "u", true, FORGET_MS);
        assert_eq!(fail(&attempts, 1, FORGET_MS + 20), [100]);
        let counted = attempts.list();
        assert_eq!((counted[0].succeeded, counted[0].failed), (2, 11));
        assert_eq!(attempts.totals(AMQP), (2, 11));
    }

    #[test]
    fn the_same_reason_is_logged_at_most_every_ten_seconds() {
        let attempts = LoginThrottle::default();
        fail(&attempts, 1, 0);
        let should_log = |reason, now_ms| attempts.should_log(AMQP, address(1), "u", reason, now_ms);
        assert!(should_log("a", 0) && !should_log("a", 1) && !should_log("a", LOG_INTERVAL_MS - 1));
        assert!(should_log("a", LOG_INTERVAL_MS));
        assert!(should_log("b", LOG_INTERVAL_MS + 1), "another reason");
    }

    #[test]
    fn the_number_of_entries_is_limited_and_old_ones_are_removed() {
        let attempts = LoginThrottle::default();
        for number in 0..ENTRIES_MAX as u64 + 100 {
            attempts.record(AMQP, address(1), &number.to_string(), false, number);
        }
        assert_eq!(attempts.list().len(), ENTRIES_MAX);
        assert!(attempts.list().iter().all(|one| one.user.parse::<u64>().unwrap() >= 100));
    }

    #[test]
    fn an_ipv6_network_counts_as_one_source() {
        let attempts = LoginThrottle::default();
        for host in 0..9u16 {
            let source = Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, host).into();
            attempts.record(AMQP, source, "u", false, 0);
        }
        assert_eq!(attempts.list().len(), 1);
    }
}
