//! Encoding of messages between nodes.

use bytes::Bytes;
use warren_broker::codec::DecodeError;
use warren_broker::queue::GetReply;
use warren_node::base::connections::replies::RemoteReply;
use warren_node::base::requests::{QueueRequest, QueueResponse};

use super::reader::FrameReader;
use super::requests::{decode_requests, encode_requests};
use super::responses::{decode_responses, delivery_bytes, encode_responses};
use super::writer::FrameBuffer;
use crate::peer::{PeerMessage, SnapshotPiece};
use crate::queue_requests::{ForwardedRequest, Response};

/// Approximate size of a group and its term.
const LEADERSHIP_BYTES: usize = 10;

/// Approximate overhead of a message, request or response.
const OVERHEAD_BYTES: usize = 64;

/// Appends a message as a frame; `None` is a ping.
pub(crate) fn encode(message: Option<&PeerMessage>, out: &mut FrameBuffer) {
    out.frame(|out| encode_content(message, out));
}

fn encode_content(message: Option<&PeerMessage>, out: &mut FrameBuffer) {
    out.value(&message);
    match message {
        Some(PeerMessage::Raft(_, messages)) => {
            out.count(messages.len());
            messages.iter().for_each(|message| out.bytes(message));
        }
        Some(PeerMessage::Requests(batch)) => encode_requests(out, &batch.requests),
        Some(PeerMessage::Responses(batch)) => encode_responses(out, &batch.responses),
        Some(
            PeerMessage::Snapshot(
                SnapshotPiece::Begin { context: bytes, .. } | SnapshotPiece::Rows { rows: bytes, .. },
            )
            | PeerMessage::Propose(_, bytes)
            | PeerMessage::AdminRequest(_, bytes)
            | PeerMessage::AdminResponse(_, bytes),
        ) => out.bytes(bytes),
        Some(PeerMessage::DirectReply(RemoteReply { vhost, name, record })) => {
            [vhost, name, record].into_iter().for_each(|bytes| out.bytes(bytes));
        }
        _ => {}
    }
}

/// Decodes the content of a frame; `None` is a ping. `backing` is the size of the buffer that contains the
/// frame.
///
/// # Errors
/// If it is not a valid message of this version.
pub(crate) fn decode(frame: &Bytes, backing: usize) -> Result<Option<PeerMessage>, DecodeError> {
    let mut from = FrameReader::new(frame, backing);
    let mut message = from.value()?;
    match &mut message {
        Some(PeerMessage::Raft(_, messages)) => *messages = from.list(FrameReader::bytes)?,
        Some(PeerMessage::Requests(batch)) => batch.requests = decode_requests(&mut from)?,
        Some(PeerMessage::Responses(batch)) => batch.responses = decode_responses(&mut from)?,
        Some(
            PeerMessage::Snapshot(
                SnapshotPiece::Begin { context: bytes, .. } | SnapshotPiece::Rows { rows: bytes, .. },
            )
            | PeerMessage::Propose(_, bytes)
            | PeerMessage::AdminRequest(_, bytes)
            | PeerMessage::AdminResponse(_, bytes),
        ) => *bytes = from.bytes()?,
        Some(PeerMessage::DirectReply(reply)) => {
            *reply = RemoteReply { vhost: from.bytes()?, name: from.bytes()?, record: from.bytes()? };
        }
        _ => {}
    }
    from.end()?;
    Ok(message)
}

/// Returns the approximate size of a queued message.
pub(crate) fn estimated_bytes(message: &PeerMessage) -> usize {
    let bytes = match message {
        PeerMessage::Raft(_, messages) => messages.iter().map(|message| message.len() + OVERHEAD_BYTES).sum(),
        PeerMessage::Leadership(groups) => groups.len() * LEADERSHIP_BYTES,
        PeerMessage::Requests(batch) => batch.requests.iter().map(request_bytes).sum(),
        PeerMessage::Responses(batch) => batch.responses.iter().map(response_bytes).sum(),
        PeerMessage::Snapshot(SnapshotPiece::Rows { rows, .. }) => rows.len(),
        PeerMessage::Snapshot(_)
        | PeerMessage::ProposalRejected(..)
        | PeerMessage::MetadataProgress(_)
        | PeerMessage::NodeSpace(_) => 0,
        PeerMessage::Propose(_, bytes)
        | PeerMessage::AdminRequest(_, bytes)
        | PeerMessage::AdminResponse(_, bytes) => bytes.len(),
        PeerMessage::DirectReply(reply) => reply.record.len() + reply.name.len(),
    };
    bytes + OVERHEAD_BYTES
}

fn request_bytes(request: &ForwardedRequest) -> usize {
    let bytes = match &request.operation {
        QueueRequest::Settle { ranges, .. } => ranges.len() * 16,
        QueueRequest::Commit(commit) => {
            let ranges: usize = commit.settlements().map(|(_, settlement)| settlement.ranges.len()).sum();
            commit.message_bytes() + ranges * 16
        }
        request => request.message_bytes(),
    };
    bytes + OVERHEAD_BYTES
}

fn response_bytes(response: &Response) -> usize {
    let bytes = match response {
        Response::Deliver(delivery) => delivery_bytes(delivery),
        Response::Reply(_, QueueResponse::Get(Some(GetReply::Message { record, .. }))) => record.len(),
        Response::Rejected(_, positions) => positions.len() * 8,
        _ => 0,
    };
    bytes + OVERHEAD_BYTES
}
