//! Encoding of queue requests.

use super::reader::FrameReader;
use super::writer::FrameBuffer;
use crate::broker::batch::Batch;
use crate::broker::codec::DecodeError;
use crate::node::cluster::queue_requests::ForwardedRequest;
use crate::node::queues::requests::{PublishSource, QueueRequest};

pub(super) fn encode_requests(out: &mut FrameBuffer, requests: &[ForwardedRequest]) {
    out.count(requests.len());
    for request in requests {
        if let QueueRequest::Consume(spec) = &request.operation
            && let Some(stream) = spec.stream.clone()
        {
            out.value(&(request.queue, QueueRequest::ConsumeStream(spec.clone(), stream)));
        } else {
            out.value(request);
        }
        if let Some(batch) = request.operation.batch() {
            out.bytes(&batch.records);
        }
    }
}

pub(super) fn decode_requests(from: &mut FrameReader<'_>) -> Result<Vec<ForwardedRequest>, DecodeError> {
    from.list(|from| {
        let mut request: ForwardedRequest = from.value()?;
        match &mut request.operation {
            QueueRequest::Publish { batch, source: PublishSource::Connection(publisher) } => {
                *batch = Batch { publisher: *publisher, ..decode_batch(from)? }
            }
            QueueRequest::Publish { batch, .. } | QueueRequest::Deduplicate { batch, .. } => {
                *batch = decode_batch(from)?;
            }
            QueueRequest::Settle { ranges, .. } | QueueRequest::RecoverDeliveries { ranges, .. } => {
                let is_valid = ranges.iter().all(|(first, count)| first.checked_add(*count).is_some());
                is_valid.then_some(()).ok_or(DecodeError::Malformed)?;
            }
            QueueRequest::ConsumeStream(spec, stream) => {
                spec.stream = Some(stream.clone());
                request.operation = QueueRequest::Consume(spec.clone());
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
