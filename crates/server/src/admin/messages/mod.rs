//! Work on the messages in queues that does not come from their consumers. It runs on the node that leads the queue.
//!
//! - `handle`: the interface for the HTTP API; checks permissions and sends requests to the queue's node
//! - `node_requests`: these requests, and the answers of that node
//! - `permissions`: checks for searches and jobs; `selection`: leaves out single messages that a user may not read
//! - `queue_access`: access to a queue, or the node that leads it
//! - `pages`: reads messages page by page, including those in the cold store
//! - `operations`: requests for the features of a queue
//! - `undeliverable`: counts undeliverable messages
//! - `jobs`: move, copy, retry and delete messages
//! - `at_least_once`: dead letters that wait for their target
//! - `backup`: reads all messages for a backup, and restores them

pub(crate) mod at_least_once;
pub(crate) mod backup;
pub(crate) mod filter;
pub(crate) mod found_message;
pub(crate) mod handle;
pub(crate) mod jobs;
pub(super) mod node_requests;
mod operations;
mod pages;
mod permissions;
pub(crate) mod queue_access;
pub(crate) mod requests;
mod selection;
#[cfg(test)]
mod tests;
pub(crate) mod undeliverable;

use std::sync::Arc;

use warren_broker::batch::{self, Role};
use warren_broker::queue::{BrowseRequest, MessageState};
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;

use crate::admin::control::ControlError;
use crate::admin::messages::found_message::FoundMessage;
use crate::admin::messages::requests::{MessageSearch, QueueName, SearchResult};
use pages::{FIRST_PAGE, MessagePages};
use permissions::Permissions;
use queue_access::QueueAccess;

/// Time after which long work lets other tasks run.
const YIELD_INTERVAL_US: u64 = 1000;
/// Reading the clock for each small message would take a quarter of the time of a search.
const BYTES_PER_CLOCK_READ: usize = 4096;

fn prepare_filter(filter: &mut filter::MessageFilter, queue: &QueueAccess) -> Result<(), ControlError> {
    if filter.is_for_undeliverable() && !undeliverable::is_queue_for_them(&queue.entry) {
        return Err(ControlError::Invalid(
            "only undeliverable messages have a source and a reason".to_owned(),
        ));
    }
    filter.tenant_key = queue.entry.settings.features().tenants.as_ref().map(|tenants| tenants.key.clone());
    filter.prepare().map_err(ControlError::Invalid)
}

/// Lets other tasks run during long work. Also ends work whose requester has left.
struct Yielding<'a> {
    clock: &'a Clock,
    yielded_at_us: u64,
    /// Last reading of the clock, and the size of the messages since then.
    now_us: u64,
    bytes: usize,
}

impl<'a> Yielding<'a> {
    fn new(clock: &'a Clock) -> Self {
        let now_us = clock.now_us();
        Self { clock, yielded_at_us: now_us, now_us, bytes: 0 }
    }

    /// `bytes` is the size of the next message.
    async fn yield_if_due(&mut self, bytes: usize) {
        if self.bytes >= BYTES_PER_CLOCK_READ {
            (self.now_us, self.bytes) = (self.clock.now_us(), 0);
            if self.now_us >= self.yielded_at_us + YIELD_INTERVAL_US {
                tokio::task::yield_now().await;
                self.yielded_at_us = self.clock.now_us();
            }
        }
        self.bytes += bytes;
    }
}

/// Searches until the limit is reached or the time is over.
async fn search_messages(
    clock: &Clock,
    current_topology: &Arc<CurrentTopology>,
    queue: QueueAccess,
    mut search: MessageSearch,
) -> Result<SearchResult, ControlError> {
    prepare_filter(&mut search.filter, &queue)?;
    // A search has many steps, and its name may belong to another queue by now.
    if let Some(requester) = search.filter.requester.as_ref().filter(|_| !queue.entry.role.belongs_to_vhost())
    {
        let name = QueueName::of(&queue.entry);
        let checked =
            Permissions::of(&requester.identity(), &current_topology.snapshot()).check_source(&name);
        checked.map_err(|error| ControlError::Invalid(error.to_string()))?;
    }
    let is_exchange = queue.entry.role.serves_exchange();
    let until_ms = clock.now_ms() + search.timeout_ms;
    let mut yielding = Yielding::new(clock);
    let request = BrowseRequest { from: search.from, skip: search.offset, ..FIRST_PAGE };
    let mut pages = MessagePages::new(queue, request);
    pages.narrow(&search.filter, clock, current_topology).await?;
    let (mut result, mut bytes) = (SearchResult::default(), 0);
    while let Some(page) = pages.next(search.filter.ids.as_deref()).await? {
        // A page is empty if the selection leaves out all of its messages.
        if page.is_empty() && pages.position() < u64::MAX && clock.now_ms() >= until_ms {
            return Ok(SearchResult { next: Some(pages.position()), timed_out: true, ..result });
        }
        for found in page {
            result.next = Some(found.seq);
            if result.messages.len() >= search.limit || bytes >= search.result_bytes_max {
                return Ok(result);
            }
            yielding.yield_if_due(found.record.len()).await;
            // At least one message is checked, so that repeated searches reach the end.
            if result.scanned > 0 && yielding.now_us / 1000 >= until_ms {
                result.timed_out = true;
                return Ok(result);
            }
            result.scanned += 1;
            let Some(message) = read_message(clock, &found.record) else { continue };
            if search.filter.matches(found.seq, &message) {
                let body_bytes = search.body_bytes_max.min(message.body.len());
                bytes += body_bytes + message.header.len();
                result.messages.push(found_message(clock, &found, &message, body_bytes, is_exchange));
            }
        }
    }
    result.next = None;
    Ok(result)
}

/// Returns a message with times of the system clock, as operators know them.
fn read_message<'r>(clock: &Clock, record: &'r [u8]) -> Option<batch::Message<'r>> {
    let (mut message, _) = batch::read(record)?;
    message.enqueued_ms = clock.to_unix_ms(message.enqueued_ms);
    message.due_at_ms = message.due_at_ms.map(|due_at_ms| clock.to_unix_ms(due_at_ms));
    Some(message)
}

fn found_message(
    clock: &Clock,
    found: &pages::PageMessage,
    message: &batch::Message<'_>,
    shown_bytes: usize,
    is_exchange: bool,
) -> FoundMessage {
    let state = match (message.role, found.state) {
        (Role::Half, MessageState::Ready) => "pending",
        (Role::InDoubt, MessageState::Ready) => "in_doubt",
        (Role::Half | Role::InDoubt, _) => "committed",
        _ if is_exchange => "delayed",
        (_, MessageState::Ready) => "ready",
        (_, MessageState::Unacked) => "unacknowledged",
        (_, MessageState::Delayed) => "delayed",
        (_, MessageState::DeadLettering) => "dead_lettering",
    };
    FoundMessage {
        number: found.seq,
        state: state.to_owned(),
        checks: batch::checks(&found.record),
        redelivered: found.redelivered || message.may_be_duplicate,
        requeues: found.requeues,
        exchange: String::from_utf8_lossy(message.exchange).into_owned(),
        routing_key: String::from_utf8_lossy(message.routing_key).into_owned(),
        arrived_ms: message.enqueued_ms,
        expires_at_ms: message.due_at_ms.filter(|_| message.role != Role::InDoubt),
        header: message.header.to_vec(),
        body: message.body.get(..shown_bytes).unwrap_or_default().to_vec(),
        body_bytes: message.body.len() as u64,
        undeliverable: found.undeliverable.clone().map(|mut description| {
            description.due_at_ms = description.due_at_ms.map(|due_at_ms| clock.to_unix_ms(due_at_ms));
            description
        }),
    }
}
