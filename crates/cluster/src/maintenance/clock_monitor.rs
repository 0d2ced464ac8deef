//! Follows the clocks of the system.

use std::sync::Arc;
use std::time::Duration;

use warren_node::base::clock::Clock;
use warren_node::base::clock::ClockChange;
use warren_node::base::queue_mailboxes::QueueMailboxes;
use warren_node::base::shutdown::Shutdown;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time is recorded after this number of checks. The next run never begins earlier.
const CHECKS_PER_SAVE: u32 = 600;

/// Checks the clocks until the node stops.
pub async fn run(clock: Clock, queues: Arc<QueueMailboxes>, shutdown: Shutdown) {
    for checks in 1_u32.. {
        tokio::select! {
            biased;
            () = tokio::time::sleep(clock.until_next(CHECK_INTERVAL)) => {}
            () = shutdown.begun() => return clock.save(),
        }
        match clock.follow() {
            Some(ClockChange::Set(by_ms)) => {
                let seconds = by_ms as f64 / 1000.0;
                tracing::info!(seconds, "the system clock was changed: TTLs and delays are not affected");
            }
            Some(ClockChange::Suspended(for_ms)) => {
                tracing::info!(seconds = for_ms / 1000, "the machine was suspended");
                // The timers of the shards do not count this time.
                queues.local().iter().for_each(|shard| shard.wake());
            }
            None if checks.is_multiple_of(CHECKS_PER_SAVE) => clock.save(),
            None => {}
        }
    }
}
