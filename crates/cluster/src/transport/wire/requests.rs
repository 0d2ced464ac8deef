//! Encoding of queue requests.

use warren_broker::batch::Batch;
use warren_broker::codec::DecodeError;
use warren_broker::queue::SeqRange;
use warren_node::base::requests::QueueRequest;

use super::reader::FrameReader;
use super::writer::FrameBuffer;
use crate::queue_requests::ForwardedRequest;

pub(super) fn encode_requests(out: &mut FrameBuffer, requests: &[ForwardedRequest]) {
    out.count(requests.len());
    for request in requests {
        out.value(request);
        if let QueueRequest::Commit(commit) = &request.operation {
            commit.batches().for_each(|batch| encode_batch(out, batch));
        } else if let Some(batch) = request.operation.batch() {
            encode_batch(out, batch);
        }
    }
}

fn encode_batch(out: &mut FrameBuffer, batch: &Batch) {
    out.value(&batch.publisher);
    out.bytes(&batch.records);
}

pub(super) fn decode_requests(from: &mut FrameReader<'_>) -> Result<Vec<ForwardedRequest>, DecodeError> {
    from.list(|from| {
        let mut request: ForwardedRequest = from.value()?;
        match &mut request.operation {
            QueueRequest::Publish { batch, .. } => {
                *batch = decode_batch(from)?;
            }
            QueueRequest::Settle { ranges, .. } | QueueRequest::RecoverDeliveries { ranges, .. } => {
                check_ranges(ranges)?;
            }
            QueueRequest::Commit(commit) => {
                for batch in commit.batches_mut() {
                    *batch = decode_batch(from)?;
                }
                commit.settlements().try_for_each(|(_, settlement)| check_ranges(&settlement.ranges))?;
            }
            _ => {}
        }
        Ok(request)
    })
}

fn check_ranges(ranges: &[SeqRange]) -> Result<(), DecodeError> {
    let is_valid = ranges.iter().all(|(first, count)| first.checked_add(*count).is_some());
    is_valid.then_some(()).ok_or(DecodeError::Malformed)
}

/// Validates and counts the records again, because queues rely on them.
fn decode_batch(from: &mut FrameReader<'_>) -> Result<Batch, DecodeError> {
    let publisher = from.value()?;
    let mut batch = Batch { publisher, ..Batch::parse(from.bytes()?).ok_or(DecodeError::Malformed)? };
    // A few small records must not keep a large buffer in memory.
    batch.has_excess_capacity = batch.records.len() < from.buffer_bytes / 4 * 3;
    Ok(batch)
}
