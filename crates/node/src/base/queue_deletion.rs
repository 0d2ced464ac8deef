//! The steps before a queue is deleted. It may have the only copy of dead letters and committed messages for other queues,
//! so these leave first.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;
use warren_broker::arguments::describe_object;
use warren_broker::topology::QueueEntry;
use warren_protocol::error::{AmqpError, precondition_failed};

use super::inputs::{AppliedCommand, DeleteQueue, MetadataInput};
use super::requests::{Goal, QueueRequest};
use super::retry_deadline::OUTDATED;
use super::shared::Shared;
use super::shutdown::shutdown_error;

/// Maximum time for which `queue.delete` and the end of a connection wait for dead letters that make no progress.
const DEAD_LETTERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which the cluster usually deletes a queue that has agreed to it.
const DELETION_TIMEOUT: Duration = Duration::from_secs(2);

impl Shared {
    /// Deletes a queue for a client or an operator. Returns the number of its ready messages.
    ///
    /// # Errors
    /// If the queue is locked or unreachable, or violates the condition; 541 if the node is stopping.
    pub async fn delete_queue(&self, request: DeleteQueue) -> Result<(u64, AppliedCommand), AmqpError> {
        let was_up_to_date = self.is_up_to_date(self.clock.now_ms());
        let found = self.topology().check_queue(&request.vhost, request.name.clone(), request.connection);
        // The metadata task reports errors.
        let queue = found.ok().and_then(|found| found.queue);
        if queue.is_none() && !was_up_to_date {
            // Otherwise the client would get `delete-ok` for a new queue, which stays.
            return Err(AmqpError::temporary(OUTDATED));
        }
        self.wait_for_dead_letters(queue.as_slice()).await;
        if let Some(queue) = &queue {
            self.wait_for_commits(queue).await?;
        }
        let (reply, answer) = oneshot::channel();
        self.metadata.push(MetadataInput::DeleteQueue(request, reply));
        answer.await.unwrap_or_else(|_| Err(shutdown_error()))
    }

    /// Waits a moment for the declaration of a queue to go, after the queue has answered that it is deleted.
    pub(crate) async fn wait_for_deletion(&self, queue: &QueueEntry) {
        let deletion = self
            .current_topology
            .until(|topology| topology.queue_by_id(queue.id).is_none_or(|known| known.home != queue.home));
        // The caller asks again.
        let _ = timeout(DELETION_TIMEOUT, deletion).await;
    }

    /// Waits until the transactions that a queue has decided so far have reached their targets.
    ///
    /// The queue has the only durable copy of their messages. Suppose that a worker commits a result while its
    /// target loses its majority, and an operator then deletes the queue of jobs. The job would be acknowledged, and the result gone.
    async fn wait_for_commits(&self, queue: &QueueEntry) -> Result<(), AmqpError> {
        // The metadata task reports a queue that does not answer at all.
        let Ok(Ok(Some(counts))) = timeout(DEAD_LETTERS_TIMEOUT, self.queues.counts(queue)).await else {
            return Ok(());
        };
        let Some((_, last)) = counts.pending_commits else { return Ok(()) };
        if timeout(DEAD_LETTERS_TIMEOUT, self.queues.await_counts(queue, Goal::CommitsArrived(last)))
            .await
            .is_ok()
        {
            return Ok(());
        }
        Err(precondition_failed(format!(
            "{} in use: it holds committed messages for an unavailable queue; start the nodes that are down",
            describe_object("queue", &queue.name, &queue.vhost)
        ))
        .about_queue(&queue.name))
    }

    /// Waits until queues that will be deleted have no dead letters. Those that cannot leave become undeliverable.
    pub(crate) async fn wait_for_dead_letters(&self, queues: &[Arc<QueueEntry>]) {
        let may_have_some = |queue: &&Arc<QueueEntry>| {
            queue.settings.dead_letter_exchange.is_some() || queue.settings.delivery_limit.is_some()
        };
        let queues: Vec<_> = queues.iter().filter(may_have_some).collect();
        if !self.dead_letters_leave(&queues).await {
            queues.iter().for_each(|queue| self.queues.send(queue.target(), QueueRequest::GiveUpDeadLetters));
            // The shard reports those that remain when it deletes the queue.
            self.dead_letters_leave(&queues).await;
        }
    }

    /// Returns false if the dead letters of a queue have not become fewer for [`DEAD_LETTERS_TIMEOUT`].
    async fn dead_letters_leave(&self, queues: &[&Arc<QueueEntry>]) -> bool {
        for queue in queues {
            let mut fewest = u64::MAX;
            while fewest > 0 && !self.shutdown.has_begun() {
                let fewer = self.queues.await_counts(queue, Goal::FewerDeadLetters(fewest));
                let Ok(counts) = timeout(DEAD_LETTERS_TIMEOUT, fewer).await else { return false };
                fewest = counts.map_or(0, |counts| counts.dead_lettering);
            }
        }
        true
    }
}
