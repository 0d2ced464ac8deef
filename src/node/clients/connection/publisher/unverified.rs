//! Publishes that were routed while this node was not up to date with the cluster's declarations, for instance
//! after a pause of its process. A binding may have been missing.
//!
//! They are confirmed when the node is up to date again, if nothing was declared in the meantime. Otherwise they
//! are rejected, and their publisher repeats them.

use std::sync::Arc;
use std::time::Duration;

use super::publish::precondition_failed;
use super::session::Session;
use crate::config::Minority;
use crate::node::shared::Shared;
use crate::protocol::error::AmqpError;

/// Interval at which a session with unverified publishes checks whether the node is up to date.
const CHECK_INTERVAL_MS: u64 = 20;
/// Commits fail after the leader timeout multiplied by this.
const COMMIT_TIMEOUT_FACTOR: u64 = 4;

/// Unverified publishes of a connection.
#[derive(Default)]
pub(super) struct UnverifiedPublishes {
    /// The topology version with which messages are routed now; `None` while this node is up to date.
    version: Option<u64>,
    ranges: Vec<UnverifiedRange>,
    alarm: Option<MissingMajority>,
}

/// Consecutive publishes of a channel.
struct UnverifiedRange {
    /// Channel number and epoch.
    channel: (u16, u32),
    version: u64,
    first: u64,
    count: u64,
}

impl UnverifiedPublishes {
    pub(super) fn version(&self) -> Option<u64> {
        self.version
    }

    /// Adds a publish if it was routed with possibly outdated declarations. Its confirm waits for one result more
    /// than it has queues.
    pub(super) fn add(&mut self, channel: (u16, u32), number: u64) {
        let Some(version) = self.version else { return };
        let continues = |last: &&mut UnverifiedRange| {
            (last.channel, last.version, last.first + last.count) == (channel, version, number)
        };
        match self.ranges.last_mut().filter(continues) {
            Some(last) => last.count += 1,
            None => self.ranges.push(UnverifiedRange { channel, version, first: number, count: 1 }),
        }
    }
}

/// Counts as a group without a majority while it exists: publishers are blocked.
struct MissingMajority(Arc<Shared>);

impl MissingMajority {
    fn new(shared: &Arc<Shared>) -> Self {
        shared.track_missing_majority(true);
        Self(Arc::clone(shared))
    }
}

impl Drop for MissingMajority {
    fn drop(&mut self) {
        self.0.track_missing_majority(false);
    }
}

impl Session {
    /// Checks whether this node knows all declarations that were confirmed before `now_ms`. Called after the clock
    /// was read, which must be after the messages were received, and before they are routed.
    pub(super) fn check_declarations(&mut self) {
        let is_up_to_date = self.shared.is_up_to_date(self.now_ms);
        self.unverified.version = (!is_up_to_date).then(|| self.shared.topology_version());
    }

    /// Confirms or rejects publishes when this node is up to date again. Until then, publishers are blocked or
    /// their messages rejected after a timeout, as without a majority for their queues.
    pub(super) fn verify_publishes(&mut self) {
        if self.unverified.ranges.is_empty() {
            return;
        }
        let is_up_to_date = self.shared.is_up_to_date(self.now_ms);
        if let (false, Some(cluster)) = (is_up_to_date, &self.shared.cluster) {
            let Some(config) = &self.shared.config.cluster else { return };
            if self.now_ms < cluster.up_to_date_until_ms().saturating_add(config.leader_timeout_ms) {
                return;
            }
            if config.minority == Minority::Block {
                if self.unverified.alarm.is_none() {
                    self.unverified.alarm = Some(MissingMajority::new(&self.shared));
                    self.block_for_missing_majority();
                }
                return;
            }
        }
        // Read after the check: declarations that made this node up to date are included.
        let version = is_up_to_date.then(|| self.shared.topology_version());
        for range in std::mem::take(&mut self.unverified.ranges) {
            let (number, epoch) = range.channel;
            let channel = self.channels.get_mut(number).filter(|channel| channel.epoch == epoch);
            if let Some(confirms) = channel.and_then(|channel| channel.confirms.as_mut()) {
                confirms.complete(&[(range.first, range.count)], version == Some(range.version));
                self.write_confirms(number);
            }
        }
        self.unverified.alarm = None;
    }

    pub(super) fn verification_at_ms(&self) -> Option<u64> {
        (!self.unverified.ranges.is_empty()).then_some(self.now_ms + CHECK_INTERVAL_MS)
    }

    /// Waits until this node is up to date, if messages of a transaction were routed while it was not.
    ///
    /// # Errors
    /// If their route may have been wrong, or if the wait takes too long.
    pub(super) async fn verify_transaction(&self, number: u16) -> Result<(), AmqpError> {
        let Some(version) = self.transactions.unverified_version(number) else { return Ok(()) };
        let timeout_ms = self.shared.config.cluster.as_ref().map_or(0, |config| config.leader_timeout_ms);
        let until_ms = self.now_ms.saturating_add(timeout_ms.saturating_mul(COMMIT_TIMEOUT_FACTOR));
        loop {
            let now_ms = self.shared.clock.now_ms();
            let is_up_to_date = self.shared.is_up_to_date(now_ms);
            if is_up_to_date && self.shared.topology_version() == version {
                return Ok(());
            }
            if is_up_to_date || now_ms >= until_ms {
                let text = "cannot commit: this node was disconnected from the cluster and may have missed \
                            declarations; repeat the transaction";
                return Err(precondition_failed(text.to_owned()));
            }
            tokio::time::sleep(Duration::from_millis(CHECK_INTERVAL_MS)).await;
        }
    }
}
