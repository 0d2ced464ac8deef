//! Encoding of messages between members: the `raft` crate's message without its entries, followed by the
//! entries with their data.
//!
//! version u8, flags u8, length of the message u32, message (prost), a [`Note`] if a flag says so, then for
//! each entry: term u64, kind u8, length u32, data.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use serde::{Deserialize, Serialize};
use warren_broker::codec;
use warren_storage::StorageError;

use super::entries::Entries;
use super::record::EntryKind;
use super::term_leaders::TermLeaders;

const VERSION: u8 = 1;
const NEEDS_SNAPSHOT: u8 = 1;
const REMOVAL_NOTICE: u8 = 2;
const HAS_ENTRIES: u8 = 4;
const HAS_NOTE: u8 = 8;
const HEADER_BYTES: usize = 6;
const ENTRY_HEADER_BYTES: usize = 13;

/// Minimum size of data that remains a slice of the receive buffer, in bytes. Smaller data is copied, because
/// it would keep the whole buffer in memory.
const SLICED_BYTES_MIN: usize = 64 << 10;

/// An addition to a message, with which members find and repair losses (see the module `damage`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Note {
    /// With entries: the leaders that wrote them and the entry before them. With a request for a vote: all known ones.
    Leaders(TermLeaders),
    /// With a response: the sender has lost entries that it may have acknowledged. Its log now ends here.
    LogEnd { term: u64, index: u64 },
    /// With a response: the sender may have lost its newest records.
    Question(u64),
    /// With a heartbeat: this entry was appended after the question, and committed without the receiver.
    Answer { question: u64, index: u64 },
}

/// A received message.
#[derive(Debug)]
pub(super) struct ReceivedMessage {
    /// The message for the `raft` crate, with entries without data.
    pub(super) message: Message,
    /// The data of the entries.
    pub(super) data: Vec<Bytes>,
    /// Whether the sender needs a snapshot.
    pub(super) needs_snapshot: bool,
    pub(super) note: Option<Note>,
    /// Whether the receiver has been removed from the group. The message's index is that of the membership
    /// change.
    pub(super) is_removal_notice: bool,
}

/// Encodes a message with the data of its entries. Returns `None` if the entries have been removed in the
/// meantime.
///
/// # Errors
/// If the data cannot be read back.
pub(super) fn encode(
    mut message: Message,
    entries: &Entries,
    needs_snapshot: bool,
    note: Option<Note>,
) -> Result<Option<Bytes>, StorageError> {
    let stubs = std::mem::take(&mut message.entries);
    let mut index = message.index;
    for stub in &stubs {
        index += 1;
        // The entries were removed because this member is no longer the leader.
        if stub.index != index || entries.meta(index).is_none_or(|meta| meta.term != stub.term) {
            return Ok(None);
        }
    }
    let data_bytes = stubs.last().map_or(0, |last| entries.bytes_between(stubs[0].index - 1, last.index));
    let entries_flag = if message.get_msg_type() == MessageType::MsgAppend { HAS_ENTRIES } else { 0 };
    let flags = entries_flag | if needs_snapshot { NEEDS_SNAPSHOT } else { 0 };
    let mut out = encode_head(&message, flags, note, usize::try_from(data_bytes).unwrap_or(0));
    if let (Some(first), Some(last)) = (stubs.first(), stubs.last()) {
        entries.read(first.index, last.index, &mut |index, data| {
            out.put_u64(entries.term(index).unwrap_or(0));
            out.put_u8(entries.kind(index).code());
            out.put_u32(u32::try_from(data.len()).unwrap_or(u32::MAX));
            out.extend_from_slice(&data);
        })?;
    }
    Ok(Some(out.freeze()))
}

/// Returns whether a message may contain entries. Such messages should arrive in order; all others may
/// overtake them.
#[must_use]
pub fn has_entries(message: &[u8]) -> bool {
    message.get(1).is_some_and(|flags| flags & HAS_ENTRIES != 0)
}

/// Encodes the notice to a node that is not a member.
pub(super) fn encode_removal_notice(message: &Message) -> Bytes {
    encode_head(message, REMOVAL_NOTICE, None, 0).freeze()
}

/// Encodes everything before the entries, in a buffer that has room for `data_bytes` more.
fn encode_head(message: &Message, flags: u8, note: Option<Note>, data_bytes: usize) -> BytesMut {
    let note = note.map(|note| codec::encode(VERSION, &note)).unwrap_or_default();
    let length = message.encoded_len();
    let mut out = BytesMut::with_capacity(HEADER_BYTES + length + note.len() + data_bytes);
    out.put_u8(VERSION);
    out.put_u8(if note.is_empty() { flags } else { flags | HAS_NOTE });
    out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // Cannot fail, because the buffer is large enough.
    let _ = message.encode(&mut out);
    out.extend_from_slice(&note);
    out
}

/// Decodes a message. Returns `None` if it is malformed.
pub(super) fn decode(bytes: &Bytes) -> Option<ReceivedMessage> {
    let mut rest = bytes.clone();
    if rest.remaining() < HEADER_BYTES || rest.get_u8() != VERSION {
        return None;
    }
    let flags = rest.get_u8();
    let length = usize::try_from(rest.get_u32()).ok().filter(|length| *length <= rest.remaining())?;
    let mut message = Message::decode(rest.split_to(length)).ok()?;
    if !message.entries.is_empty() || !is_expected(&message) {
        return None;
    }
    let note = if flags & HAS_NOTE == 0 { None } else { Some(decode_note(&mut rest)?) };
    let mut data = Vec::new();
    while rest.has_remaining() {
        data.push(decode_entry(&mut message, &mut rest)?);
    }
    let has_entries = message.get_msg_type() == MessageType::MsgAppend;
    let is_valid = if has_entries { has_valid_terms(&message) } else { data.is_empty() };
    is_valid.then_some(ReceivedMessage {
        message,
        data,
        needs_snapshot: flags & NEEDS_SNAPSHOT != 0,
        note,
        is_removal_notice: flags & REMOVAL_NOTICE != 0,
    })
}

/// The `raft` crate uses term 0 for entries that it does not have. It would take such an entry in a message for one
/// that is in its log, and panic when it appends the next.
fn has_valid_terms(append: &Message) -> bool {
    (append.log_term > 0 || append.index == 0) && append.entries.iter().all(|entry| entry.term > 0)
}

fn decode_note(rest: &mut Bytes) -> Option<Note> {
    let mut after = &rest[..];
    let note = codec::decode_first(VERSION, &mut after).ok()?;
    let length = rest.len() - after.len();
    rest.advance(length);
    Some(note)
}

fn decode_entry(message: &mut Message, rest: &mut Bytes) -> Option<Bytes> {
    if rest.remaining() < ENTRY_HEADER_BYTES {
        return None;
    }
    let index = message.index.checked_add(message.entries.len() as u64 + 1)?;
    let mut stub = Entry { index, term: rest.get_u64(), ..Entry::default() };
    let kind = EntryKind::from_code(rest.get_u8())?;
    let length = usize::try_from(rest.get_u32()).ok().filter(|length| *length <= rest.remaining())?;
    let data = rest.split_to(length);
    let data = if length < SLICED_BYTES_MIN { Bytes::copy_from_slice(&data) } else { data };
    if kind == EntryKind::Members {
        stub.set_entry_type(EntryType::EntryConfChangeV2);
        stub.data = data.to_vec();
    }
    message.entries.push(stub);
    Some(data)
}

/// Returns whether members send each other messages of this type. The others are internal to the `raft` crate
/// or not used.
fn is_expected(message: &Message) -> bool {
    let known = MessageType::from_i32(message.msg_type);
    known.is_some_and(|kind| {
        matches!(
            kind,
            MessageType::MsgAppend
                | MessageType::MsgAppendResponse
                | MessageType::MsgHeartbeat
                | MessageType::MsgHeartbeatResponse
                | MessageType::MsgRequestVote
                | MessageType::MsgRequestVoteResponse
                | MessageType::MsgRequestPreVote
                | MessageType::MsgRequestPreVoteResponse
                | MessageType::MsgTimeoutNow
        )
    })
}
