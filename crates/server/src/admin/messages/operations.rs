//! Runs operations on the features of a queue, and reads the messages that some of them need.

use std::sync::Arc;

use warren_broker::arguments::StreamStart;
use warren_broker::queue::{Operation, OperationResult};
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;

use super::filter::MessageFilter;
use super::pages::{FIRST_PAGE, MessagePages};
use super::queue_access::QueueAccess;
use super::requests::MessageSearch;
use super::search_messages;
use crate::admin::control::ControlError;

/// A message gets a new number when it is rescheduled, replaced or checked. Its ID is then looked up again.
const LOOKUPS_MAX: usize = 10;

pub(super) async fn run(
    clock: &Clock,
    current_topology: &Arc<CurrentTopology>,
    queue: QueueAccess,
    mut operation: Operation,
) -> Result<OperationResult, ControlError> {
    if let Operation::SetOffset(_, Some(start)) = &mut operation
        && let StreamStart::TimeMs(at_ms) = *start
        && queue.entry.settings.is_stream()
    {
        *start = first_since(clock, current_topology, &queue, at_ms).await?;
    }
    for _ in 0..LOOKUPS_MAX {
        let result = queue.operate(operation.clone(), Vec::new()).await?;
        let OperationResult::NeedsRecords(seqs) = result else { return Ok(result) };
        if seqs.is_empty() {
            return Ok(OperationResult::NotFound);
        }
        match run_on_messages(&queue, &operation, &seqs).await? {
            OperationResult::Done(0) => {}
            result => return Ok(result),
        }
    }
    Ok(OperationResult::Conflict("the message is being changed: try again".to_owned()))
}

/// Runs an operation with the records of these messages. Messages that have left the queue are not counted.
async fn run_on_messages(
    queue: &QueueAccess,
    operation: &Operation,
    seqs: &[u64],
) -> Result<OperationResult, ControlError> {
    let (mut pages, mut done) = (MessagePages::new(queue.clone(), FIRST_PAGE), 0);
    while let Some(page) = pages.next(Some(seqs)).await? {
        let records = page.into_iter().map(|message| (message.seq, message.record)).collect();
        match queue.operate(operation.clone(), records).await? {
            OperationResult::Done(count) => done += count,
            // The messages of this page have left.
            OperationResult::NeedsRecords(_) => {}
            other => return Ok(other),
        }
    }
    Ok(OperationResult::Done(done))
}

/// Returns the first message of a stream that arrived at this time of the system clock, or later.
async fn first_since(
    clock: &Clock,
    current_topology: &Arc<CurrentTopology>,
    queue: &QueueAccess,
    at_ms: u64,
) -> Result<StreamStart, ControlError> {
    let filter = MessageFilter { since_ms: Some(at_ms), ..MessageFilter::default() };
    let search = MessageSearch {
        filter,
        limit: 1,
        timeout_ms: 1000,
        result_bytes_max: usize::MAX,
        ..MessageSearch::default()
    };
    let found = search_messages(clock, current_topology, queue.clone(), search).await?;
    let offset = found.messages.first().map(|message| message.number).or(found.next);
    Ok(offset.map_or(StreamStart::BeforeEnd(0), StreamStart::Offset))
}
