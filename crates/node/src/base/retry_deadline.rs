//! Waits for states of a cluster that pass by themselves, so that no request gets a final error for one.
//!
//! Clients take 403 to 406 for facts: they give up, or conclude that a queue is gone. But there are moments in which
//! a node cannot know these facts:
//!
//! - The node of a queue does not respond. It will return, or be declared down, which deletes its exclusive and transient
//!   queues. A client whose node has crashed declares its exclusive queue again in exactly this moment.
//! - The connection of an exclusive queue has ended, and the queue is not deleted yet.
//! - This node is not up to date, so it may lack a new queue, exchange, user or permission.
//!
//! Such a request fails with a [temporary](AmqpError::temporary) error. A connection repeats it until its `RetryDeadline`
//! ends, and only then closes with 541, after which clients connect again. The HTTP API answers 503 at once.

use std::time::Duration;

use warren_broker::arguments::describe_object;
use warren_broker::ids::Home;
use warren_broker::topology::without_line_breaks;
use warren_protocol::error::AmqpError;

use super::shared::Shared;
use super::shutdown::shutdown_error;
use crate::base::clock::Clock;
use crate::base::shutdown::Shutdown;

/// Longer than it takes to elect a leader and to declare a silent node down
/// (`crates/cluster/src/metadata/node_monitor.rs`).
pub(crate) const RETRY_DEADLINE_MS: u64 = 15_000;
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time in which another node usually deletes the exclusive queues of a connection that has ended. Only that node knows
/// of the end, and the client may be back through this one sooner.
const REMOTE_DELETION_TIME: Duration = Duration::from_millis(250);

/// Limits the attempts for one request.
#[derive(Default)]
pub(crate) struct RetryDeadline {
    /// Steady time. Set by the first failure.
    until_ms: Option<u64>,
}

impl RetryDeadline {
    /// Waits for the next attempt after one has failed with `error`.
    ///
    /// # Errors
    /// That error, if it is final or has lasted too long.
    pub(crate) async fn pause(
        &mut self,
        clock: &Clock,
        shutdown: &Shutdown,
        error: AmqpError,
    ) -> Result<(), AmqpError> {
        let now_ms = clock.steady_ms();
        if !error.is_temporary || now_ms >= *self.until_ms.get_or_insert(now_ms + RETRY_DEADLINE_MS) {
            return Err(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
        if shutdown.has_begun() { Err(shutdown_error()) } else { Ok(()) }
    }
}

/// The text for a refusal that rests on declarations which may be outdated.
pub const OUTDATED: &str = "this node has no contact with a majority of its cluster, and may not know all declarations; \
                            try another node, or try again later";

impl Shared {
    /// Waits until this node is up to date.
    ///
    /// # Errors
    /// If the node stops before.
    pub async fn up_to_date(&self) -> Result<(), AmqpError> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        tokio::select! {
            biased;
            () = cluster.up_to_date(&self.clock) => Ok(()),
            () = self.shutdown.begun() => Err(shutdown_error()),
        }
    }

    /// Like [`Self::up_to_date`], but fails with a temporary error when the retry deadline of a request would pass.
    pub(crate) async fn catch_up(&self) -> Result<(), AmqpError> {
        let result = tokio::time::timeout(Duration::from_millis(RETRY_DEADLINE_MS), self.up_to_date()).await;
        result.unwrap_or_else(|_| Err(AmqpError::temporary(OUTDATED)))
    }

    /// Checks that the owner of a queue still exists, after the queue was found locked.
    ///
    /// # Errors
    /// A temporary one, unless the lock will last.
    pub async fn check_owner(&self, vhost: &str, name: &str) -> Result<(), AmqpError> {
        let queue = self.topology().queue(vhost, &without_line_breaks(name)).cloned();
        let will_last = match queue.as_ref().map(|queue| (queue, queue.exclusive)) {
            None => false,
            Some((_, None)) => true,
            Some((queue, Some(owner))) if queue.home == Home::Node(self.queues.own_node()) => {
                self.statistics.connections.contains_key(&owner)
            }
            // The link to a node that has lost its power seems to work for some seconds. Only an answer proves it.
            Some((queue, Some(_))) => {
                tokio::time::sleep(REMOTE_DELETION_TIME).await;
                self.queues.counts(queue).await?.is_some()
            }
        };
        if will_last {
            return Ok(());
        }
        let queue = describe_object("queue", name, vhost);
        Err(AmqpError::temporary(format!("exclusive {queue} is being deleted; try again later"))
            .about_queue(name))
    }
}
