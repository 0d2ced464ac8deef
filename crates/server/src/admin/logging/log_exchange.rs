//! Publishes the node's log lines to an exchange.

use std::sync::Arc;

use warren_broker::report_timer::ReportTimer;
use warren_node::base::shared::Shared;

use crate::admin::logging::log_lines::{LogLines, without_republishing};

/// Publishes log lines until the node stops.
pub(crate) async fn run(shared: Arc<Shared>, lines: LogLines) {
    let mut warnings = ReportTimer::default();
    loop {
        tokio::select! {
            biased;
            () = shared.shutdown.begun() => return,
            () = lines.filled() => {}
        }
        let dropped = lines.publish(&shared.config, &shared.clock, &shared.events);
        if dropped > 0 && warnings.is_due(shared.clock.steady_ms()) {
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
