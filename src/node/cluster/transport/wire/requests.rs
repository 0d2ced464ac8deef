//! Encoding of queue requests.

use super::reader::FrameReader;
use super::writer::FrameBuffer;
use crate::broker::batch::Batch;
use crate::broker::codec::DecodeError;
use crate::node::cluster::queue_requests::{Operation, PublishSource, QueueRequest};

pub(super) fn encode_requests(out: &mut FrameBuffer, requests: &[QueueRequest]) {
    out.count(requests.len());
    for request in requests {
        out.value(request);
        if let Operation::Publish { batch, .. } = &request.operation {
            out.bytes(&batch.records);
        }
    }
}

pub(super) fn decode_requests(from: &mut FrameReader<'_>) -> Result<Vec<QueueRequest>, DecodeError> {
    from.list(|from| {
        let mut request: QueueRequest = from.value()?;
        match &mut request.operation {
            Operation::Publish { batch, source: PublishSource::Connection(publisher) } => {
                *batch = Batch { publisher: *publisher, ..decode_batch(from)? }
            }
            Operation::Publish { batch, .. } => *batch = decode_batch(from)?,
            Operation::Settle { ranges, .. } | Operation::RecoverDeliveries { ranges, .. } => {
                let is_valid = ranges.iter().all(|(first, count)| first.checked_add(*count).is_some());
                is_valid.then_some(()).ok_or(DecodeError::Malformed)?;
            }
            _ => {}
        }
        Ok(request)
    })
}

/// Validates and counts the records again, because queues rely on them.
fn decode_batch(from: &mut FrameReader<'_>) -> Result<Batch, DecodeError> {
    let mut batch = Batch::parse(from.bytes()?).ok_or(DecodeError::Malformed)?;
    // A few small records must not keep a large buffer in memory.
    batch.has_excess_capacity = batch.records.len() < from.buffer_bytes / 4 * 3;
    Ok(batch)
}
