//! Ends the sessions of MQTT clients that have expired. Runs only on a node that has a port for MQTT.

use std::sync::Arc;
use std::time::Duration;

use warren_broker::topology::Command;
use warren_node::base::events::topology::INTERNAL_USER;
use warren_node::base::shared::Shared;

/// Short enough for [`Stalls`](warren_node::base::connections::takeover::Stalls).
const TICK_INTERVAL: Duration = Duration::from_millis(250);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub async fn run(shared: Arc<Shared>) {
    let ticks = async {
        loop {
            shared.connections.stalls.tick(shared.clock.steady_ms());
            tokio::time::sleep(shared.clock.until_next(TICK_INTERVAL)).await;
        }
    };
    let expiry = async {
        loop {
            tokio::time::sleep(shared.clock.until_next(EXPIRY_INTERVAL)).await;
            let now_ms = shared.clock.now_ms();
            let vhosts: Vec<_> =
                shared.topology().vhosts_with_due_sessions(now_ms).map(ToString::to_string).collect();
            for vhost in vhosts {
                // Without a majority, the next check tries again.
                let _ = shared.apply(INTERNAL_USER, Command::EndMqttSessions { vhost, now_ms }).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = shared.shutdown.begun() => {}
        () = ticks => {}
        () = expiry => {}
    }
}
