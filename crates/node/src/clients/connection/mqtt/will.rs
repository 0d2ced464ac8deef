//! Publishes the will of an MQTT client whose connection has ended (MQTT 5.0, section 3.1.2.5).
//!
//! A connection keeps its client ID until its will is published or discarded. Otherwise a device could come back and publish
//! "online" before its will says "offline". A will is only in memory: a stop of the node publishes it at once, and a crash loses it.
//!
//! A node that is paused or cut off cannot keep the ID, and the device may be back on another node. So a will waits until its node
//! is up to date, and is dropped if a connection with a higher fencing token holds the session by then.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use warren_broker::topology::{Command, Presence};
use warren_platform::task;
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::Publish;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{Fence, MqttOriginal, Will};

use super::MqttState;
use crate::base::connections::takeover::ListedWill;
use crate::base::inputs::ClientInput;
use crate::base::refused_publishes::RefusalReason;
use crate::clients::Clients;
use crate::clients::auth::Identity;
use crate::clients::client_endpoint::ClientEndpoint;
use crate::clients::connection::context::Context;
use crate::clients::connection::internal_publisher::{PendingPublish, PublishOutcome};

/// The next connection waits this long for the confirm of a will. The queues have it by then, and may store it later.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts while an alarm blocks publishers, or the node has no majority.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A will waits for this many attempts before it gives way to a newer connection, which its device may have abandoned.
const REPLACED_ATTEMPTS: u8 = 3;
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
    mqtt: MqttState,
    fence: Fence,
    will: Will,
    /// The attempts that have found a newer connection.
    replaced_attempts: u8,
}

/// Publishes or discards the will, and then releases the client ID. A task does that later if the will must wait for its delay, for
/// the end of an alarm, or for a majority.
#[expect(clippy::disallowed_methods, reason = "a will outlasts the task of its connection")]
pub(super) async fn publish_and_release(context: &Context, mut mqtt: MqttState) {
    let (shared, Some(release)) = (&context.shared, mqtt.release_command(context)) else { return };
    let (Some(fence), Some(will)) = (mqtt.fence, mqtt.connect.will.take()) else {
        return apply(&context.clients, context.access.identity(), release).await;
    };
    let delay = Duration::from_secs(will.delay_s.min(mqtt.connect.expiry_s).into());
    let bytes = (WAITING_BYTES + will.header.len() + will.body.len()) as u64;
    let (clients, identity) = (Arc::clone(&context.clients), context.access.identity().clone());
    let mut pending = PendingWill {
        clients,
        endpoint: context.endpoint.clone(),
        identity,
        mqtt,
        fence,
        will,
        replaced_attempts: 0,
    };
    let successor_resumes =
        pending.mqtt.successor_resumes.filter(|_| shared.is_up_to_date(shared.clock.now_ms()));
    if let Some(resumes) = successor_resumes.or_else(|| shared.shutdown.has_begun().then_some(false)) {
        pending.finish(resumes && !delay.is_zero()).await;
    } else if !(delay.is_zero() && pending.attempt(false).await) {
        let bytes_max =
            shared.resources.memory_limit_bytes(&shared.live_config.load()) / 100 * MEMORY_PERCENT_MAX;
        if let Some(listed) =
            shared.connections.wills.add(context.access.vhost(), context.link.id, bytes, bytes_max)
        {
            task::spawn(async move {
                pending.wait(delay, &listed).await;
                apply(&pending.clients, &pending.identity, release).await;
            });
            return;
        }
        pending.finish(false).await;
    }
    apply(&pending.clients, &pending.identity, release).await;
}

async fn apply(clients: &Clients, identity: &Identity, release: Command) {
    // The release takes effect even if its reply cannot arrive any more.
    let _ = clients.shared.apply(&identity.name, release).await;
}

impl PendingWill {
    async fn wait(&mut self, delay: Duration, listed: &ListedWill) {
        let (mut pause, mut is_delayed) = (delay, !delay.is_zero());
        loop {
            tokio::select! {
                biased;
                () = listed.mailbox.wait_until_filled() => {
                    let mut inputs = Vec::new();
                    listed.mailbox.take(&mut inputs);
                    return self.finish(is_delayed && matches!(inputs.first(), Some(ClientInput::TakeOver(true)))).await;
                }
                () = self.clients.shared.shutdown.begun() => return self.finish(false).await,
                () = sleep(pause) => {}
            }
            if self.attempt(false).await {
                return;
            }
            (pause, is_delayed) = (RETRY_DELAY, false);
        }
    }

    /// Decides about a will that can wait no longer. A client that resumes its session within the delay has cancelled it.
    async fn finish(&mut self, is_cancelled: bool) {
        if !is_cancelled {
            self.attempt(true).await;
        }
    }

    /// Returns false if the will must wait, which it never does at its last attempt.
    async fn attempt(&mut self, is_last: bool) -> bool {
        let shared = &self.clients.shared;
        let is_up_to_date = shared.is_up_to_date(shared.clock.now_ms());
        let is_replaced = self.mqtt.stored_session(shared).is_some_and(|it| {
            it.fence.token > self.fence.token && matches!(it.presence, Presence::HeldBy(_))
        });
        self.replaced_attempts += u8::from(is_replaced && is_up_to_date);
        if !is_last && (!is_up_to_date || is_replaced && self.replaced_attempts < REPLACED_ATTEMPTS) {
            return false;
        }
        let (reason, is_dropped) = if is_replaced {
            ("its client reconnected while this node could not be reached".to_owned(), true)
        } else if !is_up_to_date {
            ("this node has no contact with a majority, and the will can wait no longer".to_owned(), true)
        } else {
            match timeout(CONFIRM_TIMEOUT, self.publish()).await {
                Ok(Ok(PublishOutcome::Routed | PublishOutcome::Unroutable)) => return true,
                Ok(Err(error)) if error.code == ReplyCode::ResourceError && !is_last => return false,
                Ok(Err(error)) => (error.to_string(), true),
                Ok(Ok(PublishOutcome::Rejected)) => {
                    ("a queue has refused it; check for full or unavailable queues".to_owned(), false)
                }
                Err(_) => {
                    ("it was not confirmed in time; check for slow or unavailable queues".to_owned(), false)
                }
            }
        };
        let (vhost, client_id) = (&self.mqtt.connect.vhost, &self.mqtt.connect.client_id);
        shared.failures.count_refused(RefusalReason::WillDropped, vhost, None, is_dropped.into());
        tracing::warn!(
            vhost,
            client_id,
            reason,
            "the will of an MQTT client may not have reached all subscribers"
        );
        true
    }

    /// Adds what the translator could not know at the `CONNECT`: the fencing token, and the time at which the expiry begins.
    fn header(&self) -> Option<Vec<u8>> {
        let (properties, published_ms) =
            (Properties::parse(&self.will.header).ok()?, self.clients.shared.clock.now_unix_ms());
        let original =
            MqttOriginal { fence: self.fence, published_ms, ..MqttOriginal::of(&properties)? }.encode();
        Some(encode_header(
            self.will.body.len() as u64,
            &Properties { original: Some(&original), ..properties },
        ))
    }

    async fn publish(&self) -> Result<PublishOutcome, AmqpError> {
        let (Will { key, header, body, .. }, completed) = (&self.will, self.header());
        let (exchange, routing_key) =
            (self.clients.shared.config.protocols.mqtt.exchange.as_bytes(), key.as_bytes());
        let header = completed.as_ref().unwrap_or(header);
        let message =
            Publish { channel: 1, exchange, routing_key, mandatory: false, immediate: false, header, body };
        let mut publish = PendingPublish::start(
            &self.clients,
            self.endpoint.clone(),
            &self.mqtt.connect.vhost,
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
