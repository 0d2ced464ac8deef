//! Why a queue is waiting, as sentences for the web UI and the command line.

use serde::Serialize;
use warren_broker::queue::WaitReason;
use warren_broker::readable::{count, duration};

use super::report::{consumer_name, messages};
use crate::admin::control::{QueueInfo, QueueState};

/// The field `waiting_for` of a queue.
#[derive(Clone, Debug, Serialize)]
pub struct Waiting {
    #[serde(flatten)]
    pub reason: WaitReason,
    pub text: String,
    pub remedy: &'static str,
    /// The nodes that do not answer.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The dead-letter exchange whose queues are awaited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    #[serde(flatten)]
    pub client: Option<WaitingClient>,
}

/// The consumer that a queue waits for.
#[derive(Clone, Debug, Serialize)]
pub struct WaitingClient {
    pub connection: String,
    pub user_provided_name: Option<String>,
    pub consumer_tag: String,
    pub oldest_unacknowledged_age_ms: Option<u64>,
}

impl Waiting {
    /// Returns `None` if the queue can deliver, or is empty.
    #[must_use]
    pub fn of(queue: &QueueInfo) -> Option<Self> {
        let reason = match queue.state {
            QueueState::Minority => WaitReason::Leader,
            QueueState::Down => WaitReason::Node,
            QueueState::Stopped => WaitReason::Damaged,
            QueueState::Running | QueueState::Paused => {
                queue.stats.as_ref()?.obstacles.as_ref()?.waiting_for.clone()?
            }
        };
        let is_unavailable = matches!(reason, WaitReason::Leader | WaitReason::Node);
        let nodes = queue.members.iter().filter(|node| is_unavailable && !queue.online.contains(node));
        let exchange = queue.entry.settings.dead_letter_exchange.as_deref();
        let (text, remedy) = describe(&reason, queue);
        Some(Self {
            text,
            remedy,
            nodes: nodes.cloned().collect(),
            exchange: exchange
                .filter(|_| matches!(reason, WaitReason::DeadLetters { .. }))
                .map(str::to_owned),
            client: queue.awaited_consumer.as_deref().map(|consumer| WaitingClient {
                connection: consumer.connection_name.clone(),
                user_provided_name: consumer.client_name.clone(),
                consumer_tag: consumer.tag.clone(),
                oldest_unacknowledged_age_ms: consumer.oldest_unacked_age_ms,
            }),
            reason,
        })
    }
}

pub(super) const NO_CONSUMERS_REMEDY: &str = "Start or restart the application that consumes from this \
     queue. If that application no longer exists, delete the queue.";

fn describe(reason: &WaitReason, queue: &QueueInfo) -> (String, &'static str) {
    let consumer = queue.awaited_consumer.as_deref();
    let client = || consumer.map_or_else(|| "a consumer".to_owned(), consumer_name);
    match reason {
        WaitReason::Leader => (
            "The queue has no leader that can deliver.".to_owned(),
            "A leader election takes a few seconds. If this persists, start the nodes that \
             `warren cluster status` shows as down.",
        ),
        WaitReason::Node => (
            format!("The queue exists only on node '{}', which does not respond.", queue.members.join(", ")),
            "Start this node.",
        ),
        WaitReason::Damaged => (
            "The queue has stopped, or its next messages cannot be read.".to_owned(),
            "The log of the queue's node names the cause and the remedy.",
        ),
        WaitReason::DeadLetters { count: waiting } => (
            format!("The target queues have not stored {} yet.", count(*waiting, "dead letter")),
            "If this persists, start the target queue's node, or make room in the target queue.",
        ),
        WaitReason::Paused => ("The queue is paused.".to_owned(), "Resume it with `warren resume`."),
        WaitReason::NoConsumers => ("The queue has no consumer.".to_owned(), NO_CONSUMERS_REMEDY),
        WaitReason::Delay { next_in_ms } => (
            format!("This is a delay queue. Its next message is due in {}.", duration(*next_in_ms)),
            "No action is needed: a delay queue needs no consumer.",
        ),
        WaitReason::RetryDelay { count, next_in_ms } => (
            format!(
                "The queue has {} waiting for a retry. The next retry is due in {}.",
                messages(*count),
                duration(*next_in_ms)
            ),
            "Wait, or end the delays in the message browser of the web UI.",
        ),
        WaitReason::Handover => (
            "The partition has a new consumer, but the previous consumer still holds unacknowledged messages."
                .to_owned(),
            "Wait, or close the channel of the previous consumer.",
        ),
        WaitReason::Rate { limit, period_ms, drained_in_ms } => (
            format!("The queue delivers at most {}", rate(*limit, *period_ms, *drained_in_ms)),
            "Wait, or raise delivery-rate. More consumers do not help.",
        ),
        WaitReason::TenantRate { limit, period_ms, drained_in_ms } => (
            format!("Each tenant gets at most {}", rate(*limit, *period_ms, *drained_in_ms)),
            "Wait, or raise tenant-delivery-rate. More consumers do not help.",
        ),
        WaitReason::MaxUnacked { limit } => (
            format!(
                "The consumers hold {}, which is the queue's limit.",
                count(*limit, "unacknowledged message")
            ),
            "Raise max-unacked, or make the consumers faster.",
        ),
        WaitReason::TenantMaxUnacked { limit } => (
            format!(
                "Each tenant with ready messages has {}, which is the limit per tenant.",
                count((*limit).into(), "unacknowledged message")
            ),
            "Raise tenant-max-unacked, or make the consumers faster.",
        ),
        WaitReason::MessageGroups { group, parked } => (
            format!(
                "All ready messages are waiting for earlier messages of their groups. {} has {}.",
                group
                    .as_ref()
                    .map_or_else(|| "The largest group".to_owned(), |name| format!("Group '{name}'")),
                messages(*parked)
            ),
            "Make the consumer of this group faster, or use more groups. More consumers do not help.",
        ),
        WaitReason::Prefetch { .. } => {
            let subject = if queue.entry.settings.single_active_consumer {
                "The active consumer has"
            } else {
                "All consumers have"
            };
            let age = consumer.and_then(|consumer| consumer.oldest_unacked_age_ms);
            let age = age.map(|ms| {
                format!(" The slowest is {}, which has held a message for {}.", client(), duration(ms))
            });
            (
                format!("{subject} reached the prefetch limit.{}", age.unwrap_or_default()),
                "Add consumers or raise their prefetch count, and check that they acknowledge messages.",
            )
        }
        WaitReason::Credit { .. } => (
            format!("No consumer is requesting messages: {} has granted no link credit.", client()),
            "Check whether this client is paused, or grants credit only once.",
        ),
        WaitReason::SlowClient { .. } => (
            format!("The queue is waiting for {} to read from its socket.", client()),
            "Check this client and its network. Set a prefetch count, so that other consumers receive the \
             messages instead.",
        ),
    }
}

fn rate(limit: u64, period_ms: u64, drained_in_ms: u64) -> String {
    let (limit, period, drained_in) = (messages(limit), duration(period_ms), duration(drained_in_ms));
    format!("{limit} in {period}. At this rate the backlog will be cleared in {drained_in}.")
}
