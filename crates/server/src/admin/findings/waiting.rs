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
    /// Returns `None` if the queue can deliver, or is empty and not being migrated.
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

pub(super) const MIGRATION_REMEDY: &str = "Wait. If nothing moves, a client has not settled its messages of this queue, or \
    the node that had the queue is down. Close the connection of that client, or start that node.";

pub(super) const NO_CONSUMERS_REMEDY: &str =
    "Start or restart the application that consumes this queue. If there is none any more, delete the queue.";

fn describe(reason: &WaitReason, queue: &QueueInfo) -> (String, &'static str) {
    let consumer = queue.awaited_consumer.as_deref();
    let client = || consumer.map_or_else(|| "a consumer".to_owned(), consumer_name);
    match reason {
        WaitReason::Leader => (
            "The queue has no leader that can deliver.".to_owned(),
            "An election takes seconds. If it lasts, start the nodes that `warren cluster status` shows as down.",
        ),
        WaitReason::Node => (
            format!("The queue is only on node {}, which does not answer.", queue.members.join(", ")),
            "Start this node.",
        ),
        WaitReason::Damaged => (
            "The queue has stopped, or its next messages cannot be read.".to_owned(),
            "The log of its node names the cause and the remedy.",
        ),
        WaitReason::DeadLetters { count: waiting } => (
            format!("The target queues have not stored {} yet.", count(*waiting, "dead letter")),
            "If this lasts, start the node of the target queue, or give that queue room.",
        ),
        WaitReason::Paused => ("The queue is paused.".to_owned(), "Resume it with `warren resume`."),
        WaitReason::NoConsumers => ("The queue has no consumer.".to_owned(), NO_CONSUMERS_REMEDY),
        WaitReason::Delay { next_in_ms } => (
            format!("This is a delay queue. Its next message is due in {}.", duration(*next_in_ms)),
            "It needs no consumer.",
        ),
        WaitReason::RetryDelay { count, next_in_ms } => (
            format!("In a retry delay: {}. The next is due in {}.", messages(*count), duration(*next_in_ms)),
            "Wait, or end the delays in the message browser of the web UI.",
        ),
        WaitReason::Migration => (
            "Older messages are still moving into this queue, because a policy has made it replicated."
                .to_owned(),
            MIGRATION_REMEDY,
        ),
        WaitReason::Handover => (
            "The partition has a new worker, but the previous one has not settled its messages yet."
                .to_owned(),
            "Wait, or close the channel of the previous worker.",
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
                "The consumers have {}, the limit of the queue.",
                count(*limit, "unacknowledged message")
            ),
            "Raise max-unacked, or make the consumers faster.",
        ),
        WaitReason::TenantMaxUnacked { limit } => (
            format!(
                "Each tenant with ready messages has {}, its limit.",
                count((*limit).into(), "unacknowledged message")
            ),
            "Raise tenant-max-unacked, or make the consumers faster.",
        ),
        WaitReason::MessageGroups { group, parked } => (
            format!(
                "All ready messages wait for earlier ones of their groups. {} has {}.",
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
            let age =
                age.map(|ms| format!(" The slowest is {}, with a message for {}.", client(), duration(ms)));
            (
                format!("{subject} as many messages as prefetch allows.{}", age.unwrap_or_default()),
                "Add consumers or raise their prefetch count, and check that they acknowledge.",
            )
        }
        WaitReason::Credit { .. } => (
            format!("No consumer asks for messages: {} has given no link credit.", client()),
            "Check whether this client is paused, or grants credit only once.",
        ),
        WaitReason::SlowClient { .. } => (
            format!("The queue waits until {} has read its socket.", client()),
            "Check this client and its network. With a prefetch count, other consumers get its share.",
        ),
    }
}

fn rate(limit: u64, period_ms: u64, drained_in_ms: u64) -> String {
    let (limit, period, drained_in) = (messages(limit), duration(period_ms), duration(drained_in_ms));
    format!("{limit} in {period}. At this rate the backlog is gone in {drained_in}.")
}
