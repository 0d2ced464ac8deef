//! Searches the messages of a queue or a whole vhost, on the nodes that lead the queues.

use std::sync::Arc;

use warren_broker::topology::QueueEntry;
use warren_node::clients::auth::Requester;

use super::{ControlError, Messages};
use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::found_message::FoundMessage;
use crate::admin::messages::node_requests::{CountUndeliverable, Search};
use crate::admin::messages::requests::{MessageSearch, QueueName, SearchResult};
use crate::admin::messages::undeliverable::{Groups, UndeliverableGroup};

/// Maximum duration of a search.
const SEARCH_TIME_MAX_MS: u64 = 60_000;
/// A search is sent to the queue's node in steps of this duration, so that it ends soon after its client has left.
const SEARCH_STEP_MS: u64 = 500;
/// Counting the undeliverable messages of a queue stops after this time.
const COUNT_TIME_MAX_MS: u64 = 8000;

/// Result of a search in all queues of a vhost.
#[derive(Debug, Default)]
pub struct VhostSearchResult {
    /// The messages, each with its queue or the internal queue of its delayed exchange.
    pub messages: Vec<(Arc<QueueEntry>, FoundMessage)>,
    /// Number of checked messages.
    pub scanned: u64,
    pub timed_out: bool,
    /// Queues that were not searched to their end, each with the reason.
    pub incomplete: Vec<(Arc<QueueEntry>, String)>,
}

impl Messages {
    /// Searches the messages of a queue without changing their order, delivery counts or flags.
    ///
    /// # Errors
    /// Fails if the queue does not exist or has no leader.
    pub async fn search(
        &self,
        name: &QueueName,
        search: MessageSearch,
    ) -> Result<SearchResult, ControlError> {
        self.check(|permissions| permissions.check_source(name))?;
        match self.source_of_messages(name) {
            Err(_) if name.source.is_undeliverable() => Ok(SearchResult::default()),
            entry => self.search_queue(name, &*entry?, search).await,
        }
    }

    /// Counts the undeliverable messages that the user may read, by source and reason.
    ///
    /// # Errors
    /// Fails if their queue has no leader.
    pub async fn undeliverable_groups(
        &self,
        name: &QueueName,
    ) -> Result<Vec<UndeliverableGroup>, ControlError> {
        let Ok(entry) = self.source_of_messages(name) else { return Ok(Vec::new()) };
        let filter =
            MessageFilter { requester: Some(Requester::of(&self.identity)), ..MessageFilter::default() };
        let until_ms = self.shared.clock.now_ms() + COUNT_TIME_MAX_MS;
        let (mut groups, mut next) = (Groups::default(), Some(0));
        while let Some(from) = next
            && self.shared.clock.now_ms() < until_ms
            && !groups.is_full()
        {
            let request = CountUndeliverable { name: name.clone(), filter: filter.clone(), from };
            let (step, step_next) = self.ask_leader(&entry, request).await?;
            for group in step {
                groups.add(group);
            }
            next = step_next;
        }
        Ok(groups.into_list(next.is_none()))
    }

    /// Searches all queues and delayed messages of a vhost that the user may read. The limits of `search` apply to
    /// all of them together.
    ///
    /// # Errors
    /// Fails if the filter is invalid.
    pub async fn search_vhost(
        &self,
        vhost: &str,
        mut search: MessageSearch,
    ) -> Result<VhostSearchResult, ControlError> {
        search.filter.prepare().map_err(ControlError::Invalid)?;
        let until_ms = self.shared.clock.now_ms() + search.timeout_ms.min(SEARCH_TIME_MAX_MS);
        let mut result = VhostSearchResult::default();
        for entry in self.readable_queues(vhost) {
            search.timeout_ms = until_ms.saturating_sub(self.shared.clock.now_ms());
            let found = match search.timeout_ms {
                0 => Ok(SearchResult { timed_out: true, ..SearchResult::default() }),
                _ => self.search_queue(&QueueName::of(&entry), &entry, search.clone()).await,
            };
            match found {
                Ok(found) => {
                    search.subtract(&found);
                    result.add(entry, found);
                }
                // The queue was deleted during the search.
                Err(ControlError::NotFound(_)) => {}
                Err(error) => result.incomplete.push((entry, error.to_string())),
            }
        }
        Ok(result)
    }

    /// Returns waiting queues first: a message whose delay ends during the search is then found in its target.
    fn readable_queues(&self, vhost: &str) -> Vec<Arc<QueueEntry>> {
        let topology = self.shared.topology();
        let waiting_queues = topology
            .exchanges(vhost)
            .into_iter()
            .flat_map(|exchange| exchange.half_queue.iter().chain(&exchange.waiting_queue))
            .cloned();
        let mut queues: Vec<_> = waiting_queues.chain(topology.queues(vhost)).collect();
        // Streams can be far larger than all queues together.
        queues.sort_by_key(|queue| queue.settings.is_stream());
        queues.retain(|queue| {
            self.check(|permissions| permissions.check_source(&QueueName::of(queue))).is_ok()
        });
        queues
    }

    async fn search_queue(
        &self,
        name: &QueueName,
        entry: &QueueEntry,
        mut search: MessageSearch,
    ) -> Result<SearchResult, ControlError> {
        search.filter.requester = Some(Requester::of(&self.identity));
        let until_ms = self.shared.clock.now_ms() + search.timeout_ms.min(SEARCH_TIME_MAX_MS);
        let mut result = SearchResult::default();
        loop {
            let remaining_ms = until_ms.saturating_sub(self.shared.clock.now_ms());
            search.timeout_ms = remaining_ms.min(SEARCH_STEP_MS);
            let step = self.ask_leader(entry, Search { name: name.clone(), search: search.clone() }).await?;
            search.subtract(&step);
            result.messages.extend(step.messages);
            result.scanned += step.scanned;
            (result.next, result.timed_out) = (step.next, step.timed_out);
            match step.next {
                Some(next) if step.timed_out && remaining_ms > SEARCH_STEP_MS => {
                    (search.from, search.offset) = (next, 0);
                }
                _ => return Ok(result),
            }
        }
    }
}

impl VhostSearchResult {
    fn add(&mut self, queue: Arc<QueueEntry>, found: SearchResult) {
        self.scanned += found.scanned;
        self.timed_out |= found.timed_out;
        self.messages.extend(found.messages.into_iter().map(|message| (Arc::clone(&queue), message)));
        let reason = if found.timed_out {
            "the search reached its time limit"
        } else if found.next.is_some() {
            "the result reached its size limit"
        } else {
            return;
        };
        self.incomplete.push((queue, reason.to_owned()));
    }
}
