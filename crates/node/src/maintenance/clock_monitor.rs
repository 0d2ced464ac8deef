//! Follows the clocks of the system.

use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::ClockChange;
use crate::base::shared::Shared;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time is recorded after this number of checks. The next run never begins earlier.
const CHECKS_PER_SAVE: u32 = 600;

/// Checks the clocks until the node stops.
pub(crate) async fn run(shared: Arc<Shared>) {
    for checks in 1_u32.. {
        tokio::select! {
            biased;
            () = tokio::time::sleep(shared.clock.until_next(CHECK_INTERVAL)) => {}
            () = shared.stopped() => return shared.clock.save(),
        }
        match shared.clock.follow() {
            Some(ClockChange::Set(by_ms)) => {
                let seconds = by_ms as f64 / 1000.0;
                tracing::info!(seconds, "the system clock was set: times to live and delays do not change");
            }
            Some(ClockChange::Suspended(for_ms)) => {
                tracing::info!(seconds = for_ms / 1000, "the machine was suspended");
                // The timers of the shards do not count this time.
                shared.local_shards().iter().for_each(|shard| shard.wake());
            }
            None if checks.is_multiple_of(CHECKS_PER_SAVE) => shared.clock.save(),
            None => {}
        }
    }
}
