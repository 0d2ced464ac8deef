//! Reloads changed TLS certificates.

use std::time::Duration;

use warren_platform::task;

use crate::base::clock::Clock;
use crate::base::shutdown::Shutdown;
use crate::base::tls::ReloadOutcome;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reloads certificates for clients or for other nodes until the node stops.
pub(crate) async fn run(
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

impl ReloadOutcome {
    pub fn log(&self) {
        match self {
            Self::Unchanged => {}
            Self::Changed => tracing::info!("certificates reloaded: they apply to new connections"),
            Self::Failed(reason) => {
                tracing::error!(reason, "cannot use the new certificates: the previous ones stay in use");
            }
        }
    }
}
