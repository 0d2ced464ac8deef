//! Publishes that were routed while this node was not up to date with the cluster's declarations, for instance
//! after a pause of its process. A binding may have been missing.
//!
//! They are confirmed when the node is up to date again, if nothing was declared in their vhost in the meantime.
//! Otherwise they are rejected, and their publisher repeats them.

use std::sync::Arc;
use std::time::Duration;

use warren_broker::channel::ChannelId;
use warren_broker::debug_unreachable;
use warren_config::Minority;
use warren_protocol::error::AmqpError;

use crate::base::resources::missing_majorities::Majority;
use crate::base::shared::Shared;
use crate::clients::connection::context::Context;

/// Commits fail after the leader timeout multiplied by this.
const COMMIT_TIMEOUT_FACTOR: u64 = 4;

/// Unverified publishes of a connection.
#[derive(Default)]
pub(super) struct UnverifiedPublishes {
    /// The topology version with which messages are routed now; `None` while this node is up to date.
    version: Option<u64>,
    ranges: Vec<UnverifiedRange>,
    /// When the publishes have waited too long, Unix milliseconds.
    timeout_at_ms: Option<u64>,
    alarm: Option<MissingMajority>,
}

/// Consecutive publishes of a channel.
struct UnverifiedRange {
    channel: ChannelId,
    version: u64,
    first: u64,
    count: u64,
}

/// Blocks all publishers of this node while it exists.
struct MissingMajority(Arc<Shared>);

impl MissingMajority {
    fn new(shared: &Arc<Shared>) -> Self {
        shared.resources.alarms.missing_majorities.begin_wait(Majority::Metadata);
        Self(Arc::clone(shared))
    }
}

impl Drop for MissingMajority {
    fn drop(&mut self) {
        if self.0.resources.alarms.end_wait_for_metadata() {
            self.0.unblock_publishers();
        }
    }
}

impl UnverifiedPublishes {
    pub(super) fn version(&self) -> Option<u64> {
        self.version
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Adds a publish if it was routed with possibly outdated declarations. Its confirm waits for one result more
    /// than it has queues.
    pub(super) fn add(&mut self, channel: ChannelId, number: u64) {
        let Some(version) = self.version else { return };
        let continues = |last: &&mut UnverifiedRange| {
            (last.channel, last.version, last.first + last.count) == (channel, version, number)
        };
        match self.ranges.last_mut().filter(continues) {
            Some(last) => last.count += 1,
            None => self.ranges.push(UnverifiedRange { channel, version, first: number, count: 1 }),
        }
    }

    /// Checks whether this node knows all declarations that were confirmed before `now_ms`. Called after the clock
    /// was read, which must be after the messages were received, and before they are routed.
    pub(super) fn check_declarations(&mut self, context: &Context) {
        let is_up_to_date = context.shared.is_up_to_date(context.now_ms);
        self.version = (!is_up_to_date).then(|| context.shared.topology_version());
    }

    /// Confirms or rejects publishes when this node is up to date again. Until then, publishers are blocked or
    /// their messages rejected after a timeout, as without a majority for their queues. Returns true when the
    /// connection must be blocked.
    pub(super) fn verify(&mut self, context: &mut Context) -> bool {
        self.timeout_at_ms = None;
        if self.ranges.is_empty() {
            return false;
        }
        let is_up_to_date = context.shared.is_up_to_date(context.now_ms);
        if let (false, Some(cluster)) = (is_up_to_date, &context.shared.cluster) {
            let Some(config) = &context.shared.config.cluster else {
                debug_unreachable!("only a node that is configured for a cluster joins one");
                return false;
            };
            let timeout_at_ms = cluster.up_to_date_until_ms().saturating_add(config.leader_timeout_ms);
            if context.now_ms < timeout_at_ms {
                self.timeout_at_ms = Some(timeout_at_ms);
                return false;
            }
            if config.minority == Minority::Block {
                let is_new = self.alarm.is_none();
                self.alarm.get_or_insert_with(|| MissingMajority::new(&context.shared));
                return is_new;
            }
        }
        // Read after the check: declarations that made this node up to date are included.
        let topology = context.shared.topology();
        for range in std::mem::take(&mut self.ranges) {
            let is_verified =
                is_up_to_date && topology.is_unchanged_since(context.access.vhost(), range.version);
            context.on_confirmed(range.channel, &[(range.first, range.count)], is_verified);
        }
        self.alarm = None;
        false
    }

    /// Returns when [`Self::verify`] must run if no `ClientInput::UpToDate` arrives before.
    pub(super) fn check_at_ms(&self) -> Option<u64> {
        self.timeout_at_ms
    }
}

/// Waits until this node is up to date. Messages of a transaction were routed with this topology
/// version while it was not.
///
/// # Errors
/// 541 if their route may have been wrong, or if the wait takes too long.
pub(super) async fn verify_transaction(context: &Context, version: u64) -> Result<(), AmqpError> {
    let timeout_ms = context.shared.config.cluster.as_ref().map_or(0, |config| config.leader_timeout_ms);
    let time_limit = Duration::from_millis(timeout_ms.saturating_mul(COMMIT_TIMEOUT_FACTOR));
    let is_up_to_date =
        matches!(tokio::time::timeout(time_limit, context.shared.up_to_date()).await, Ok(Ok(())));
    if is_up_to_date && context.shared.topology().is_unchanged_since(context.access.vhost(), version) {
        return Ok(());
    }
    let text = "cannot commit: this node was disconnected from the cluster and may have missed declarations; \
                repeat the transaction";
    Err(AmqpError::temporary(text))
}
