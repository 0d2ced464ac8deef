//! Reloads changed TLS certificates.

use std::time::Duration;

use warren_platform::task;

use warren_node::base::clock::Clock;
use warren_node::base::shutdown::Shutdown;
use warren_node::base::tls::ReloadOutcome;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reloads certificates for clients or for other nodes until the node stops.
pub async fn run(
    clock: Clock,
    shutdown: Shutdown,
    reload: impl Fn() -> ReloadOutcome + Clone + Send + 'static,
) {
    loop {
        tokio::select! {
            biased;
            () = shutdown.begun() => return,
            () = tokio::time::sleep(clock.until_next(CHECK_INTERVAL)) => {}
        }
        if let Ok(outcome) = task::spawn_blocking(reload.clone()).await {
            outcome.log();
        }
    }
}
