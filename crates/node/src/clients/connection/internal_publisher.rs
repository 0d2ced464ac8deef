//! Publishes messages for operators, and wills, like a connection without a socket, so that all checks and routing apply.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use warren_broker::arguments::describe_object;
use warren_broker::batch::Message;
use warren_broker::channel::Channel;
use warren_broker::channel::confirm::ConfirmTracker;
use warren_broker::named;
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::Publish;
use warren_protocol::reply_code::ReplyCode;

use super::context::Context;
use super::publisher::Publisher;
use crate::base::inputs::ClientInput;
use crate::base::refused_publishes::RefusalReason;
use crate::base::requests::{QueueRequest, QueueResponse};
use crate::base::resources::missing_majorities::NO_MAJORITY;
use crate::base::retry_deadline::OUTDATED;
use crate::base::shared::Shared;
use crate::base::shutdown::shutdown_error;
use crate::clients::Clients;
use crate::clients::auth::Identity;
use crate::clients::client_endpoint::ClientEndpoint;
use crate::queues::shard::route;

/// Channel number of the only channel.
const CHANNEL: u16 = 1;
/// Maximum time until a publish is confirmed. Without a majority, a cluster never confirms.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// Result of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishOutcome {
    /// All target queues have stored the message.
    Routed,
    /// The message matched no queue.
    Unroutable,
    /// A queue rejected the message.
    Rejected,
}

/// Publishes one mandatory message as this user and waits until it is confirmed.
///
/// # Errors
/// The error that a client would receive, or 541 (internal error) if the message is not confirmed in time.
pub async fn publish(
    clients: &Arc<Clients>,
    peer: SocketAddr,
    vhost: &str,
    identity: &Identity,
    message: &Publish<'_>,
) -> Result<PublishOutcome, AmqpError> {
    let mut publish =
        PendingPublish::start(clients, ClientEndpoint::new(peer, None), vhost, identity, message)?;
    let outcome = async {
        loop {
            match publish.outcome()? {
                Some(PublishOutcome::Rejected) => break,
                Some(outcome) => return Ok(outcome),
                None => publish.wait().await,
            }
        }
        check_targets(&clients.shared, vhost, message).await.map(|()| PublishOutcome::Rejected)
    };
    tokio::select! {
        biased;
        outcome = outcome => outcome,
        () = clients.shared.shutdown.begun() => Err(shutdown_error()),
        () = tokio::time::sleep(CONFIRM_TIMEOUT) => {
            let text =
                "the message was not confirmed in time: it may have been published or may still be published";
            Err(AmqpError::connection(ReplyCode::InternalError, text))
        }
    }
}

/// A nack has no reason. Returns a temporary error if that may be a node or a leader that does not respond.
async fn check_targets(shared: &Shared, vhost: &str, publish: &Publish<'_>) -> Result<(), AmqpError> {
    if !shared.is_up_to_date(shared.clock.now_ms()) {
        return Err(AmqpError::temporary(OUTDATED));
    }
    let message = Message { routing_key: publish.routing_key, header: publish.header, ..Message::default() };
    let mut targets = Vec::new();
    let routed = route(
        &shared.config,
        &shared.current_topology,
        vhost,
        &String::from_utf8_lossy(publish.exchange),
        &message,
        false,
        &mut targets,
    );
    targets.extend(routed.unwrap_or_default().waiting_queues);
    // One queue answers for its node or group.
    targets.sort_by_key(|target| target.shard);
    targets.dedup_by_key(|target| target.shard);
    for target in targets {
        let Some(queue) = shared.topology().queue_by_id(target.id).cloned() else { continue };
        if matches!(
            shared.queues.request(target, QueueRequest::MessageBytes).wait().await,
            QueueResponse::Unavailable
        ) {
            let name = describe_object("queue", &queue.name, vhost);
            return Err(AmqpError::temporary(format!("{name} does not respond; try again later"))
                .about_queue(&queue.name));
        }
    }
    Ok(())
}

/// A message that was published and is not confirmed yet.
pub(crate) struct PendingPublish {
    context: Context,
    publisher: Publisher,
}

impl PendingPublish {
    /// Publishes a message as this user of a vhost.
    pub(crate) fn start(
        clients: &Arc<Clients>,
        endpoint: ClientEndpoint,
        vhost: &str,
        identity: &Identity,
        message: &Publish<'_>,
    ) -> Result<Self, AmqpError> {
        let context = Context::new(Arc::clone(clients), endpoint);
        let mut pending = Self { context, publisher: Publisher::default() };
        let Self { context, publisher } = &mut pending;
        context.access.log_in(identity.clone(), "");
        context.access.enter(vhost.to_owned());
        let channel = Channel { confirms: Some(ConfirmTracker::default()), ..Channel::new(1) };
        context.channels.insert(CHANNEL, channel);
        publisher.check_tracing(context);
        publisher.begin_turn(context);
        let message = Publish { channel: CHANNEL, mandatory: true, immediate: false, ..*message };
        let resources = &clients.shared.resources;
        let reason = match resources.alarms.reason() {
            // Commits and rollbacks free space.
            Some(_) if named::is_resolution(message.header) && publisher.pass_alarm(context, &message) => {
                None
            }
            None if resources.alarms.missing_majorities.any() => {
                publisher.targets_without_majority(context, &message).first().map(|_| NO_MAJORITY)
            }
            reason => reason,
        };
        if let Some(reason) = reason {
            return Err(AmqpError::channel(
                ReplyCode::ResourceError,
                format!("publishers are blocked: {reason}"),
            ));
        }
        publisher
            .publish(context, &message)
            .inspect_err(|_| context.count_refused(RefusalReason::ChannelClosed, 1))?;
        publisher.send_pending(context);
        Ok(pending)
    }

    /// Returns the result if there is one.
    pub(crate) fn outcome(&mut self) -> Result<Option<PublishOutcome>, AmqpError> {
        let Self { context, publisher } = self;
        context.read_clock();
        let mut inputs = Vec::new();
        context.link.mailbox.take(&mut inputs);
        for input in inputs {
            match input {
                ClientInput::Confirmed(confirm, is_accepted) => {
                    publisher.on_result(context, &confirm, is_accepted);
                }
                ClientInput::Failed(number, failure) => publisher.on_failure(number, failure),
                ClientInput::QueueGone(gone) => context.on_queue_gone(&gone),
                ClientInput::Close(error) => return Err(*error),
                _ => {}
            }
        }
        publisher.check_backpressure(context);
        publisher.verify(context);
        let is_returned = context.output.has_returned_message();
        let channel = context.channel(CHANNEL)?;
        let is_answered = channel.confirms.as_ref().is_some_and(|confirms| confirms.confirmed_up_to() > 0);
        Ok(is_answered.then_some(match (channel.counts.confirm, is_returned) {
            (0, _) => PublishOutcome::Rejected,
            (_, true) => PublishOutcome::Unroutable,
            (_, false) => PublishOutcome::Routed,
        }))
    }

    /// Waits until there may be a result.
    pub(super) async fn wait(&self) {
        let Context { link, shared, .. } = &self.context;
        let filled = link.mailbox.wait_until_filled();
        match self.publisher.check_at_ms() {
            // After the timeout, the declarations are checked again.
            Some(at_ms) => drop(tokio::time::timeout_at(shared.clock.instant_of(at_ms), filled).await),
            None => filled.await,
        }
    }
}

impl Drop for PendingPublish {
    fn drop(&mut self) {
        self.context.shared.connections.remove(self.context.link.id);
    }
}
