//! Publishes the will of an MQTT client whose connection has ended (MQTT 5.0, section 3.1.2.5).
//!
//! A will keeps its client ID until it is published or discarded. Otherwise a device could come back and publish "online"
//! before its will says "offline". It is only in memory: a stop of the node publishes it at once, and a crash loses it.
//!
//! A node that was paused or cut off could not keep the ID, and the device may be back on another one. So a will waits until its
//! node has a majority, and is discarded if another node has a connection with its ID.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use warren_platform::task;
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::Publish;
use warren_protocol::properties::Properties;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{MqttSession, OriginalKind, Will};

use crate::base::connections::client_ids::{HasMqttClient, HeldId, Usage};
use crate::clients::Clients;
use crate::clients::auth::Identity;
use crate::clients::client_endpoint::ClientEndpoint;
use crate::clients::connection::context::Context;
use crate::clients::connection::internal_publisher::{PendingPublish, PublishOutcome};

/// The next connection waits this long for the confirm of a will. The queues have it by then, and may store it later.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts while an alarm blocks publishers, or the node has no majority.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Waiting wills have no socket, so no limit of connections applies to them. Beyond this share of the memory limit, they are
/// published at once.
const MEMORY_PERCENT_MAX: u64 = 10;
/// The memory for the task and the names of a waiting will.
const WAITING_BYTES: usize = 4096;

/// A will with all that its publish needs from the connection.
struct PendingWill {
    clients: Arc<Clients>,
    endpoint: ClientEndpoint,
    identity: Identity,
    vhost: String,
    client_id: String,
    exchange: String,
    will: Will,
}

pub(super) fn is_retained(will: &Will) -> bool {
    Properties::parse(&will.header).is_ok_and(|properties| OriginalKind::is_retained(&properties))
}

/// Publishes or discards the will now, or starts a task that waits for its delay, for the end of an alarm, or for a majority.
#[expect(clippy::disallowed_methods, reason = "a will outlasts the task of its connection")]
pub(super) async fn publish_when_due(context: &Context, session: MqttSession, mut id: HeldId) {
    let (Some(will), shared) = (session.will, &context.shared) else { return };
    let bytes_max =
        shared.resources.memory_limit_bytes(&shared.live_config.load()) / 100 * MEMORY_PERCENT_MAX;
    let may_wait = id.reserve_will((WAITING_BYTES + will.header.len() + will.body.len()) as u64, bytes_max);
    let delay = Duration::from_secs(will.delay_s.min(session.expiry_s).into());
    let pending = PendingWill {
        clients: Arc::clone(&context.clients),
        endpoint: context.endpoint.clone(),
        identity: context.access.identity().clone(),
        vhost: context.access.vhost().to_owned(),
        client_id: session.client_id,
        exchange: session.exchange,
        will,
    };
    if (delay.is_zero() || !may_wait) && pending.attempt(!may_wait).await {
        return;
    }
    let (sender, decision) = oneshot::channel();
    id.set_usage(Usage::Will(sender));
    task::spawn(async move {
        pending.wait(delay, decision).await;
        drop(id);
    });
}

impl PendingWill {
    async fn wait(&self, mut delay: Duration, mut decision: oneshot::Receiver<bool>) {
        loop {
            let is_last = tokio::select! {
                biased;
                is_due = &mut decision => if is_due == Ok(true) { true } else { return },
                () = self.clients.shared.shutdown.begun() => true,
                () = sleep(delay) => false,
            };
            if self.attempt(is_last).await {
                return;
            }
            delay = RETRY_DELAY;
        }
    }

    /// Returns false if the will must wait, which it never does at its last attempt.
    async fn attempt(&self, is_last: bool) -> bool {
        let shared = &self.clients.shared;
        if !is_last && !shared.is_up_to_date(shared.clock.now_ms()) {
            return false;
        }
        let question = HasMqttClient { vhost: self.vhost.clone(), client_id: self.client_id.clone() };
        if timeout(CONFIRM_TIMEOUT, shared.any_node_confirms(&question)).await == Ok(true) {
            return true;
        }
        let reason = match timeout(CONFIRM_TIMEOUT, self.publish()).await {
            Ok(Ok(PublishOutcome::Routed | PublishOutcome::Unroutable)) => return true,
            Ok(Err(error)) if error.code == ReplyCode::ResourceError && !is_last => return false,
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(PublishOutcome::Rejected)) => {
                "a queue has refused it; check for full or unavailable queues".to_owned()
            }
            Err(_) => "it was not confirmed in time; check for slow or unavailable queues".to_owned(),
        };
        let (vhost, client_id) = (&self.vhost, &self.client_id);
        tracing::warn!(
            vhost,
            client_id,
            reason,
            "the will of an MQTT client may not have reached all subscribers"
        );
        true
    }

    async fn publish(&self) -> Result<PublishOutcome, AmqpError> {
        let Will { key, header, body, .. } = &self.will;
        let (exchange, routing_key) = (self.exchange.as_bytes(), key.as_bytes());
        let message =
            Publish { channel: 1, exchange, routing_key, mandatory: false, immediate: false, header, body };
        let mut publish = PendingPublish::start(
            &self.clients,
            self.endpoint.clone(),
            &self.vhost,
            &self.identity,
            &message,
        )?;
        loop {
            if let Some(outcome) = publish.outcome()? {
                return Ok(outcome);
            }
            publish.wait().await;
        }
    }
}
