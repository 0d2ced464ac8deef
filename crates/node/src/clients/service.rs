//! Sends clients to other nodes while this one is drained, or cut off from its cluster.
//!
//! In both cases the readiness probe fails, and the connections are closed with 320 one after the other, so that the other
//! nodes do not get all logins at once.
//!
//! A node cannot tell whether it is cut off or all others are down. In the second case its clients have nowhere to go, and
//! come back. It therefore keeps accepting them, and waits twice as long before each further round.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::base::connections::Connections;
use crate::base::connections::service::OutOfService;
use crate::base::inputs::ClientInput;
use crate::base::shared::Shared;

/// A round closes all connections within this time, and at least one in `PAUSE_MAX`.
const ROUND: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);
const BATCHES_MAX: usize = 200;
/// The wait between two rounds grows up to this multiple of `cluster.isolation_timeout_s`.
const BACKOFF_FACTOR_MAX: u64 = 32;

/// Runs until the node stops.
pub async fn run(shared: Arc<Shared>) {
    tokio::select! {
        biased;
        () = shared.shutdown.begun() => {}
        _ = async { tokio::join!(follow_drains( &shared.connections), follow_isolation(&shared)) } => {}
    }
}

async fn follow_drains(connections: &Connections) {
    let drain = &connections.drain;
    loop {
        drain.until(true).await;
        dismiss_clients(connections, OutOfService::Drained, || drain.is_on()).await;
        // A client may have logged in just as the drain began.
        sleep(PAUSE_MAX).await;
    }
}

async fn follow_isolation(shared: &Shared) {
    let timeout_s = shared.config.cluster.as_ref().map_or(0, |cluster| cluster.isolation_timeout_s);
    let is_isolated = || !shared.is_up_to_date(shared.clock.now_ms());
    // Counted in steps, because a process that was paused must first get the chance to find its cluster again.
    let (mut isolated_s, mut factor) = (0, 1);
    if timeout_s == 0 {
        return;
    }
    loop {
        sleep(shared.clock.until_next(Duration::from_secs(1))).await;
        (isolated_s, factor) = if is_isolated() { (isolated_s + 1, factor) } else { (0, 1) };
        if isolated_s > timeout_s * factor {
            tracing::warn!(
                "this node has been cut off from the majority for cluster.isolation_timeout_s: closing the \
                 connections that it cannot serve, so that their clients try another node. Start the other \
                 nodes, or repair the network"
            );
            dismiss_clients(&shared.connections, OutOfService::Isolated, is_isolated).await;
            (isolated_s, factor) = (0, BACKOFF_FACTOR_MAX.min(2 * factor));
        }
    }
}

/// Runs one round, as long as its reason `lasts`. Each connection decides whether the reason concerns it.
async fn dismiss_clients(connections: &Connections, reason: OutOfService, lasts: impl Fn() -> bool) {
    let mut links: Vec<_> = connections.links.iter().map(|link| Arc::clone(&link)).collect();
    links.sort_unstable_by_key(|link| link.id);
    let batches = links.chunks(links.len().div_ceil(BATCHES_MAX).max(1));
    let pause = PAUSE_MAX.min(ROUND / u32::try_from(batches.len()).unwrap_or(u32::MAX).max(1));
    for batch in batches {
        if !lasts() {
            return;
        }
        batch.iter().for_each(|link| link.mailbox.push(ClientInput::Dismiss(reason)));
        sleep(pause).await;
    }
}
