//! Encoding of responses to queue requests.

use warren_broker::batch;
use warren_broker::codec::DecodeError;
use warren_broker::queue::{Delivery, DeliveryEntry, GetReply};
use warren_node::base::requests::QueueResponse;

use super::reader::FrameReader;
use super::writer::FrameBuffer;
use crate::queue_requests::Response;

pub(super) fn encode_responses(out: &mut FrameBuffer, responses: &[Response]) {
    out.count(responses.len());
    for response in responses {
        out.value(response);
        match response {
            Response::Deliver(delivery) => encode_delivery(out, delivery),
            Response::Reply(_, QueueResponse::Get(Some(GetReply::Message { record, .. }))) => {
                out.bytes(record);
            }
            _ => {}
        }
    }
}

pub(super) fn decode_responses(from: &mut FrameReader<'_>) -> Result<Vec<Response>, DecodeError> {
    from.list(|from| {
        let mut response = from.value()?;
        match &mut response {
            Response::Deliver(delivery) => *delivery = decode_delivery(from)?,
            Response::Reply(_, QueueResponse::Get(Some(GetReply::Message { record, .. }))) => {
                *record = from.bytes()?;
            }
            _ => {}
        }
        Ok(response)
    })
}

fn encode_delivery(out: &mut FrameBuffer, delivery: &Delivery) {
    out.value(&delivery.consumer);
    out.count(delivery.entries.len());
    let bytes = records_bytes(delivery);
    let mut next = 0;
    for entry in &delivery.entries {
        encode_entry(out, entry, if bytes.is_some() { next } else { entry.offset });
        next += find_record(delivery, entry).map_or(0, |(_, length)| length);
    }
    let Some(bytes) = bytes else { return out.bytes(&delivery.data) };
    out.count(bytes);
    for entry in &delivery.entries {
        if let Some((at, length)) = find_record(delivery, entry) {
            out.part(&delivery.data, at, length as usize);
        }
    }
}

/// There is an entry for each message, so the derived encoding would be too slow.
fn encode_entry(out: &mut FrameBuffer, entry: &DeliveryEntry, offset: u32) {
    out.fixed(entry.seq.to_le_bytes());
    out.fixed(offset.to_le_bytes());
    out.fixed([u8::from(entry.redelivered)]);
    out.fixed(entry.requeues.to_le_bytes());
}

fn decode_entry(from: &mut FrameReader<'_>) -> Result<DeliveryEntry, DecodeError> {
    Ok(DeliveryEntry {
        seq: u64::from_le_bytes(from.fixed()?),
        offset: u32::from_le_bytes(from.fixed()?),
        redelivered: from.fixed()? != [0],
        requeues: u16::from_le_bytes(from.fixed()?),
    })
}

/// Returns the size of the delivery's records if the data must be trimmed, because it also contains records
/// of other consumers. Returns `None` if the data can be sent as it is.
fn records_bytes(delivery: &Delivery) -> Option<usize> {
    let (mut bytes, mut in_order) = (0, true);
    for entry in &delivery.entries {
        let (at, length) = find_record(delivery, entry)?;
        in_order &= at == bytes;
        bytes += length as usize;
    }
    (!in_order || bytes != delivery.data.len()).then_some(bytes)
}

/// Returns the position and length of an entry's record.
fn find_record(delivery: &Delivery, entry: &DeliveryEntry) -> Option<(usize, u32)> {
    let at = usize::try_from(entry.offset).ok()?;
    let length = batch::summarize(delivery.data.get(at..)?)?.length;
    Some((at, u32::try_from(length).ok()?))
}

/// Returns the approximate encoded size of a delivery.
pub(super) fn delivery_bytes(delivery: &Delivery) -> usize {
    records_bytes(delivery).unwrap_or(delivery.data.len())
        + delivery.entries.len() * size_of::<DeliveryEntry>()
}

fn decode_delivery(from: &mut FrameReader<'_>) -> Result<Delivery, DecodeError> {
    Ok(Delivery { consumer: from.value()?, entries: from.list(decode_entry)?, data: from.bytes()? })
}
