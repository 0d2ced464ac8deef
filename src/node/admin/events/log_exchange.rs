//! Publishes the node's log lines to an exchange.

use std::sync::Arc;

use crate::node::admin::events::log_lines::{LogLines, without_republishing};
use crate::node::shared::Shared;

/// Minimum interval between warnings about dropped lines.
const WARNING_INTERVAL_MS: u64 = 60_000;

/// Publishes log lines until the node stops.
pub(crate) async fn run(shared: Arc<Shared>, lines: LogLines) {
    let mut next_warning_ms = 0;
    loop {
        tokio::select! {
            () = lines.filled() => {}
            () = shared.stopped() => return,
        }
        let dropped = lines.publish(&shared);
        let now_ms = shared.clock.now_ms();
        if dropped > 0 && now_ms >= next_warning_ms {
            next_warning_ms = now_ms + WARNING_INTERVAL_MS;
            without_republishing(|| {
                tracing::warn!(
                    dropped,
                    "dropped log lines for the exchange amq.rabbitmq.log, because its queues cannot keep up; \
                     raise the level in logging.exchange to publish fewer"
                );
            });
        }
    }
}
