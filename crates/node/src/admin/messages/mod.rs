//! Work on the messages in queues that does not come from their consumers. It runs on the node that leads the queue.
//!
//! - `handle`: the interface for the HTTP API; checks permissions and sends requests to the queue's node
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

use warren_core::broker::batch::{self, Role};
use warren_core::broker::queue::{BrowseRequest, MessageState};

use crate::admin::Admin;
use crate::admin::messages::found_message::FoundMessage;
use crate::admin::messages::requests::{
    MessageSearch, MessagesRequest, MessagesResponse, QueueName, SearchResult,
};
use crate::base::clock::Clock;
use crate::base::current_topology::CurrentTopology;
use crate::base::patience::OUTDATED;
use jobs::{continue_job, start_job, status};
use pages::{FIRST_PAGE, MessagePages};
use permissions::Permissions;
use queue_access::{MOVED, QueueAccess, find_leader};

/// Time after which long work lets other tasks run.
const YIELD_INTERVAL_US: u64 = 1000;
/// Reading the clock for each small message would take a quarter of the time of a search.
const BYTES_PER_CLOCK_READ: usize = 4096;

/// Handles a request if this node leads the queue.
pub(crate) async fn handle_request(admin: &Arc<Admin>, request: MessagesRequest) -> MessagesResponse {
    try_request(admin, request).await.unwrap_or_else(|error| error)
}

async fn try_request(
    admin: &Arc<Admin>,
    request: MessagesRequest,
) -> Result<MessagesResponse, MessagesResponse> {
    let shared = &admin.shared;
    let jobs = &admin.message_jobs;
    match request {
        MessagesRequest::Search(name, search) => {
            let found = search_messages(
                &shared.clock,
                &shared.current_topology,
                own_queue(admin, &name).await?,
                search,
            )
            .await;
            found.map(MessagesResponse::Findings).map_err(failure)
        }
        MessagesRequest::Operate(name, operation) => {
            let result = operations::run(
                &admin.shared.clock,
                &admin.shared.current_topology,
                own_queue(admin, &name).await?,
                operation,
            )
            .await;
            result.map(MessagesResponse::Operated).map_err(failure)
        }
        MessagesRequest::Begin(spec) => start_job(admin, own_queue(admin, &spec.name).await?, spec),
        MessagesRequest::Continue(status, position) => {
            continue_job(admin, own_queue(admin, &status.spec.name).await?, *status, position)
        }
        MessagesRequest::Groups(name, filter, from) => {
            let counted = undeliverable::count(
                &shared.clock,
                &shared.current_topology,
                own_queue(admin, &name).await?,
                &filter,
                from,
            )
            .await;
            let (groups, next) = counted.map_err(|error| failure(error.into()))?;
            Ok(MessagesResponse::Groups(groups, next))
        }
        MessagesRequest::Jobs => {
            Ok(MessagesResponse::Jobs(jobs.list().iter().map(|job| status(admin, job)).collect()))
        }
        MessagesRequest::Cancel(id) => {
            let job = jobs.get(&id).ok_or_else(|| MessagesResponse::NotFound(format!("no job '{id}'")))?;
            job.cancel();
            Ok(MessagesResponse::Job(Box::new(status(admin, &job))))
        }
    }
}

/// Returns the response for a request that has failed while it used its queue.
fn failure(text: String) -> MessagesResponse {
    if text == MOVED { MessagesResponse::Unavailable(text) } else { MessagesResponse::Rejected(text) }
}

/// Returns access to a queue that this node leads.
async fn own_queue(admin: &Arc<Admin>, name: &QueueName) -> Result<QueueAccess, MessagesResponse> {
    let shared = &admin.shared;
    let was_up_to_date = shared.is_up_to_date(shared.clock.now_ms());
    let entry = name.find(&shared.topology()).map_err(|text| {
        if was_up_to_date {
            MessagesResponse::NotFound(text)
        } else {
            MessagesResponse::Unavailable(OUTDATED.to_owned())
        }
    })?;
    let leader = find_leader(admin, &entry).await.map_err(MessagesResponse::Unavailable)?;
    if leader != shared.queues.own_node() {
        let node = shared.node_name(leader);
        let text = format!("queue '{}' is led by node '{node}' now: try again", name.queue);
        return Err(MessagesResponse::Unavailable(text));
    }
    Ok(QueueAccess::new(&shared.queues, entry))
}

fn prepare_filter(filter: &mut filter::MessageFilter, queue: &QueueAccess) -> Result<(), String> {
    if filter.is_for_undeliverable() && !undeliverable::is_queue_for_them(&queue.entry) {
        return Err("only undeliverable messages have a source and a reason".to_owned());
    }
    filter.tenant_key = queue.entry.settings.features().tenants.as_ref().map(|tenants| tenants.key.clone());
    filter.prepare()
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
) -> Result<SearchResult, String> {
    prepare_filter(&mut search.filter, &queue)?;
    // A search has many steps, and its name may belong to another queue by now.
    if let Some(requester) = search.filter.requester.as_ref().filter(|_| queue.entry.vhost_queue.is_none()) {
        let name = QueueName::of(&queue.entry);
        let checked =
            Permissions::of(&requester.identity(), &current_topology.snapshot()).check_source(&name);
        checked.map_err(|error| error.to_string())?;
    }
    let is_exchange = queue.entry.delay_queue_of.is_some();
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
