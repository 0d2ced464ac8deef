//! Batches of messages for one queue, and the format of their records: the encoding that a message keeps from
//! its publish to its last delivery.
//!
//! Version 1, little endian. Mailboxes, the log, memory and the cold store contain the same bytes:
//!
//! ```text
//! 0   u32  length of the record
//! 4   u32  length of the content header payload
//! 8   u64  arrival time, Unix milliseconds
//! 16  u16  flags: 1 persistent, 2 has a due time, 4 has a priority (may be missing if the priority is above 0),
//!          8 may be a duplicate; the upper byte is the role
//! 18  u8   priority
//! 19  u8   length of the exchange name
//! 20  u8   length of the routing key
//! 21  u16  number of copies that dead-lettering has made of the message
//! 23  u8   number of automatic deaths
//! 24  u64  due time, Unix milliseconds: only with flag 2
//! 32  u16  number of checks: only with flag 2, in a half message
//! ..  exchange name, routing key, content header payload (verbatim), body
//! ```

use bytes::Bytes;

use warren_protocol::wire::short;

pub(super) const FIXED_LENGTH: usize = 24;
/// Maximum length of the part before the exchange name.
pub const PREFIX_BYTES_MAX: usize = CHECKS.end;
/// Position of the number of copies.
const COPIES: std::ops::Range<usize> = 21..23;
/// Position of the number of checks.
const CHECKS: std::ops::Range<usize> = 32..34;
const PERSISTENT: u16 = 1;
const HAS_DUE_TIME: u16 = 2;
const HAS_PRIORITY: u16 = 4;
const MAY_BE_DUPLICATE: u16 = 8;

/// Position of the body size in the content header payload (AMQP 0-9-1, section 2.3.5.2).
pub(super) const BODY_SIZE_OFFSET: usize = 4;
pub(super) const BODY_SIZE_END: usize = BODY_SIZE_OFFSET + 8;

/// The meaning of a record for the internal queue of an exchange. The numbers are part of the format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// An ordinary message.
    #[default]
    Message = 0,
    /// A delayed message with an `x-delay-id`.
    Named = 1,
    /// A delayed message that replaces the other messages with its ID.
    Replacement = 2,
    /// A transactional message that is not committed yet. Its due time is that of the next check.
    Half = 4,
    /// A half message whose checks were not answered.
    InDoubt = 5,
    /// A delayed message that is a dead letter of a queue with `dead-letter-strategy: at-least-once`. It keeps that
    /// guarantee until it is in a queue again.
    AtLeastOnce = 8,
    /// Contains a message that the broker could not place, see [`super::undeliverable`].
    Undeliverable = 11,
}

impl Role {
    #[inline]
    pub(super) fn from_number(number: u8) -> Self {
        match number {
            1 => Self::Named,
            2 => Self::Replacement,
            4 => Self::Half,
            5 => Self::InDoubt,
            8 => Self::AtLeastOnce,
            11 => Self::Undeliverable,
            _ => Self::Message,
        }
    }

    /// Whether the record is a half message.
    #[must_use]
    #[inline]
    pub fn is_transactional(self) -> bool {
        matches!(self, Self::Half | Self::InDoubt)
    }

    /// Returns the length of the fields that only a record with a due time has.
    #[inline]
    fn due_length(self) -> usize {
        if self.is_transactional() { CHECKS.end - FIXED_LENGTH } else { 8 }
    }
}

/// The decoded fields of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Message<'a> {
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    /// Payload of the content header frame, unchanged.
    pub header: &'a [u8],
    pub body: &'a [u8],
    /// Arrival time, Unix milliseconds.
    pub enqueued_ms: u64,
    /// Time at which the message expires, or at which its delay ends. Unix milliseconds.
    pub due_at_ms: Option<u64>,
    pub priority: Option<u8>,
    /// Whether the delivery mode is 2, or [`Batch::into_persistent`] has set it.
    pub persistent: bool,
    /// A queue has sent this dead letter or delayed message again after a failure. Consumers get it as redelivered.
    pub may_be_duplicate: bool,
    /// How many of the first events in `x-death` the broker has written since a client published or rejected the
    /// message, or an operator moved it. Only these are evidence of a cycle: clients send the header along when they
    /// publish a dead letter again.
    pub automatic_deaths: u8,
    pub role: Role,
}

impl Message<'_> {
    /// Returns the length of the encoded record.
    #[must_use]
    #[inline]
    pub fn length(&self) -> usize {
        let due_length = if self.due_at_ms.is_some() { self.role.due_length() } else { 0 };
        let names = short(self.exchange).0.len() + short(self.routing_key).0.len();
        FIXED_LENGTH + due_length + names + self.header.len() + self.body.len()
    }

    /// Appends the record. Exchange name and routing key are cut after 255 bytes.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.length());
        self.encode_prefix(out);
        out.extend_from_slice(short(self.exchange).0);
        out.extend_from_slice(short(self.routing_key).0);
        out.extend_from_slice(self.header);
        out.extend_from_slice(self.body);
    }

    /// Appends the part of the record before the exchange name.
    #[inline(always)]
    pub fn encode_prefix(&self, out: &mut Vec<u8>) {
        let length = self.length();
        let flags = u16::from(self.persistent) * PERSISTENT
            + u16::from(self.due_at_ms.is_some()) * HAS_DUE_TIME
            + u16::from(self.priority.is_some()) * HAS_PRIORITY
            + u16::from(self.may_be_duplicate) * MAY_BE_DUPLICATE
            + ((self.role as u16) << 8);
        let mut fixed = [0; FIXED_LENGTH];
        fixed[..4].copy_from_slice(&to_u32(length).to_le_bytes());
        fixed[4..8].copy_from_slice(&to_u32(self.header.len()).to_le_bytes());
        fixed[8..16].copy_from_slice(&self.enqueued_ms.to_le_bytes());
        fixed[16..18].copy_from_slice(&flags.to_le_bytes());
        fixed[18..21].copy_from_slice(&[
            self.priority.unwrap_or(0),
            short(self.exchange).1,
            short(self.routing_key).1,
        ]);
        fixed[23] = self.automatic_deaths;
        out.extend_from_slice(&fixed);
        if let Some(due_at_ms) = self.due_at_ms {
            out.extend_from_slice(&due_at_ms.to_le_bytes());
            if self.role.is_transactional() {
                out.extend_from_slice(&0_u16.to_le_bytes());
            }
        }
    }
}

/// Calls `change` with the bytes and the summary of each record.
#[inline]
fn change_records(mut records: &mut [u8], mut change: impl FnMut(&mut [u8], RecordSummary)) {
    while let Some(summary) = summarize(records) {
        // `summarize` has checked that the record is complete and has at least its fixed part.
        let (record, rest) = records.split_at_mut(summary.length);
        change(record, summary);
        records = rest;
    }
}

/// Sets the arrival time of all messages. Messages that expire keep their time to live.
pub fn set_arrival_time(records: &mut [u8], now_ms: u64) {
    change_records(records, |record, summary| {
        record[8..16].copy_from_slice(&now_ms.to_le_bytes());
        if summary.has_due_time
            && let Some(due) = record[FIXED_LENGTH..].first_chunk_mut::<8>()
        {
            let ttl_ms = u64::from_le_bytes(*due).saturating_sub(summary.enqueued_ms);
            *due = now_ms.saturating_add(ttl_ms).to_le_bytes();
        }
    });
}

/// Returns a copy of the records in which [`Message::may_be_duplicate`] is set.
#[must_use]
pub fn mark_as_duplicates(records: &[u8]) -> Bytes {
    let mut records = records.to_vec();
    set_flag(&mut records, MAY_BE_DUPLICATE);
    records.into()
}

fn set_flag(records: &mut [u8], flag: u16) {
    change_records(records, |record, _| record[16] |= flag.to_le_bytes()[0]);
}

/// Returns the number of copies that dead-lettering has made of the message at the start of `bytes`: the product
/// of the numbers of queues that received it, its copy, the copy of that, and so on. 0 means that it was never
/// dead-lettered.
#[must_use]
pub fn copies(bytes: &[u8]) -> u32 {
    match bytes.get(COPIES) {
        Some([low, high]) => u16::from_le_bytes([*low, *high]).into(),
        Some(_) | None => 0,
    }
}

/// Sets the number of copies for [`copies`]. The record can hold 16 bits.
pub fn set_copies(record: &mut [u8], copies: u32) {
    if let Some(field) = record.get_mut(COPIES) {
        field.copy_from_slice(&u16::try_from(copies).unwrap_or(u16::MAX).to_le_bytes());
    }
}

/// Returns how often the half message at the start of `bytes` was checked; `None` for other messages.
#[must_use]
pub fn checks(bytes: &[u8]) -> Option<u32> {
    read(bytes).filter(|(message, _)| message.role.is_transactional() && message.due_at_ms.is_some())?;
    Some(u16::from_le_bytes(*bytes.get(CHECKS)?.first_chunk()?).into())
}

/// Sets the number for [`checks`] if the record is a half message. It can hold 16 bits.
pub fn set_checks(record: &mut [u8], count: u32) {
    if checks(record).is_some() {
        record[CHECKS].copy_from_slice(&u16::try_from(count).unwrap_or(u16::MAX).to_le_bytes());
    }
}

/// Encoder for messages that differ only in body and arrival time.
#[derive(Clone, Debug)]
pub struct RecordTemplate {
    /// The record up to the body, as last written.
    prefix: Vec<u8>,
    body_length: usize,
    /// Position of the body size in `prefix`.
    body_size_at: usize,
}

impl RecordTemplate {
    /// Creates a template from a message. Returns `None` if the message has a due time or no content header.
    #[must_use]
    pub fn new(message: &Message<'_>) -> Option<Self> {
        if message.due_at_ms.is_some() || message.header.len() < BODY_SIZE_END {
            return None;
        }
        let mut prefix = Vec::new();
        Message { body: &[], ..*message }.encode(&mut prefix);
        let body_size_at = prefix.len() - message.header.len() + BODY_SIZE_OFFSET;
        Some(Self { prefix, body_length: usize::MAX, body_size_at })
    }

    /// Appends a record with this body and arrival time.
    #[inline]
    pub fn encode(&mut self, body: &[u8], enqueued_ms: u64, out: &mut Vec<u8>) {
        if self.body_length != body.len() {
            self.set_body_length(body.len());
        }
        // Only if it differs: a copy of bytes that were just written makes the processor wait.
        if let Some(field) = self.prefix.get_mut(8..16).filter(|field| **field != enqueued_ms.to_le_bytes()) {
            field.copy_from_slice(&enqueued_ms.to_le_bytes());
        }
        out.reserve(self.prefix.len() + body.len());
        out.extend_from_slice(&self.prefix);
        out.extend_from_slice(body);
    }

    fn set_body_length(&mut self, body_length: usize) {
        self.body_length = body_length;
        let length = to_u32(self.prefix.len() + body_length);
        self.prefix.splice(..4, length.to_le_bytes());
        let size = (body_length as u64).to_be_bytes();
        self.prefix.splice(self.body_size_at..self.body_size_at + size.len(), size);
    }
}

/// Decodes the record at the start of `bytes` and returns its length too. Returns `None` if the bytes are not
/// a record.
#[inline]
#[must_use]
pub fn read(bytes: &[u8]) -> Option<(Message<'_>, usize)> {
    let (head, _) = bytes.split_first_chunk::<FIXED_LENGTH>()?;
    let length = usize::try_from(u32_at(head, 0)).ok()?;
    let header_length = usize::try_from(u32_at(head, 4)).ok()?;
    let flags = u16::from_le_bytes([head[16], head[17]]);
    let mut rest = bytes.get(FIXED_LENGTH..length)?;
    let due_at_ms = if flags & HAS_DUE_TIME == 0 {
        None
    } else {
        let due = rest.first_chunk::<8>()?;
        rest = rest.get(Role::from_number(head[17]).due_length()..)?;
        Some(u64::from_le_bytes(*due))
    };
    let (exchange, rest) = rest.split_at_checked(usize::from(head[19]))?;
    let (routing_key, rest) = rest.split_at_checked(usize::from(head[20]))?;
    let (header, body) = rest.split_at_checked(header_length)?;
    let enqueued_ms = arrival_ms(head);
    let message = Message {
        exchange,
        routing_key,
        header,
        body,
        enqueued_ms,
        due_at_ms,
        priority: priority(head, flags),
        persistent: flags & PERSISTENT != 0,
        may_be_duplicate: flags & MAY_BE_DUPLICATE != 0,
        automatic_deaths: head[23],
        role: Role::from_number(head[17]),
    };
    Some((message, length))
}

/// Returns the messages of consecutive records.
#[inline]
pub fn messages(mut records: &[u8]) -> impl Iterator<Item = Message<'_>> + Clone {
    std::iter::from_fn(move || {
        let (message, length) = read(records)?;
        records = records.get(length..)?;
        Some(message)
    })
}

/// Divides consecutive records into single ones, without a copy.
pub fn split_records(mut records: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || summarize(&records).map(|summary| records.split_to(summary.length)))
}

/// Fields that a queue needs without decoding the whole record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordSummary {
    /// Length of the record in bytes.
    pub length: usize,
    /// Whether the delivery mode is 2, or [`Batch::into_persistent`] has set it.
    pub persistent: bool,
    pub has_due_time: bool,
    pub priority: Option<u8>,
    /// Arrival time, Unix milliseconds.
    pub enqueued_ms: u64,
}

/// Reads the summary of the record at the start of `bytes`. Returns `None` if the record is incomplete.
#[inline]
#[must_use]
pub fn summarize(bytes: &[u8]) -> Option<RecordSummary> {
    let (head, _) = bytes.split_first_chunk::<FIXED_LENGTH>()?;
    let length = usize::try_from(u32_at(head, 0))
        .ok()
        .filter(|length| (FIXED_LENGTH..=bytes.len()).contains(length))?;
    let flags = u16::from_le_bytes([head[16], head[17]]);
    Some(RecordSummary {
        length,
        persistent: flags & PERSISTENT != 0,
        has_due_time: flags & HAS_DUE_TIME != 0,
        priority: priority(head, flags),
        enqueued_ms: arrival_ms(head),
    })
}

/// Returns the body length of the record at the start of `bytes`, or 0 if the bytes are not a record.
#[must_use]
pub fn body_length(bytes: &[u8]) -> u32 {
    let Some((head, _)) = bytes.split_first_chunk::<FIXED_LENGTH>() else { return 0 };
    let flags = u16::from_le_bytes([head[16], head[17]]);
    let due_length =
        if flags & HAS_DUE_TIME == 0 { 0 } else { to_u32(Role::from_number(head[17]).due_length()) };
    let fixed = to_u32(FIXED_LENGTH) + due_length + u32::from(head[19]) + u32::from(head[20]);
    u32_at(head, 0).saturating_sub(fixed).saturating_sub(u32_at(head, 4))
}

/// Consecutive records for one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub records: Bytes,
    /// Number of records.
    pub count: u32,
    /// Number of persistent messages.
    pub persistent: u32,
    /// The allocation is much larger than the records, so a queue should copy them instead of keeping the
    /// buffer.
    pub has_excess_capacity: bool,
    /// Distinguishes the connections of publishers; 0 if unknown.
    pub publisher: u32,
}

impl Batch {
    /// Creates a batch from encoded records.
    #[must_use]
    pub fn new(records: Vec<u8>, count: u32, persistent: u32) -> Self {
        let has_excess_capacity = records.capacity() - records.len() > records.len() / 4;
        Self { records: records.into(), count, persistent, has_excess_capacity, publisher: 0 }
    }

    /// Encodes messages.
    pub fn of<'a>(messages: impl IntoIterator<Item = Message<'a>>) -> Self {
        let (mut records, mut count, mut persistent) = (Vec::new(), 0, 0);
        for message in messages {
            message.encode(&mut records);
            count += 1;
            persistent += u32::from(message.persistent);
        }
        Self::new(records, count, persistent)
    }

    /// Makes all messages persistent. The delivery mode in their content headers stays unchanged.
    #[must_use]
    pub fn into_persistent(self) -> Self {
        if self.persistent == self.count {
            return self;
        }
        let mut records = Vec::from(self.records);
        set_flag(&mut records, PERSISTENT);
        Self { publisher: self.publisher, ..Self::new(records, self.count, self.count) }
    }

    /// Removes and returns the messages before the first one that `belongs` does not accept.
    #[must_use]
    pub fn split_while(&mut self, mut belongs: impl FnMut(&Message<'_>) -> bool) -> Self {
        let (mut count, mut persistent, mut length) = (0, 0, 0);
        for message in messages(&self.records).take_while(|message| belongs(message)) {
            count += 1;
            persistent += u32::from(message.persistent);
            length += message.length();
        }
        if count == 0 && read(&self.records).is_none() {
            debug_assert_eq!(self.count, 0, "the batch contains fewer records than its count");
            // Otherwise a loop over the parts would not end.
            self.count = 0;
        }
        self.has_excess_capacity |= (1..self.count).contains(&count);
        self.count -= count;
        self.persistent -= persistent;
        Self { records: self.records.split_to(length), count, persistent, ..*self }
    }

    /// Validates and counts records that were read from disk. Returns `None` if one is damaged or incomplete.
    #[must_use]
    pub fn parse(records: Bytes) -> Option<Self> {
        let mut batch = Self::default();
        let mut at = 0;
        while at < records.len() {
            let (message, length) = read(records.get(at..)?)?;
            batch.count += 1;
            batch.persistent += u32::from(message.persistent);
            at += length;
        }
        batch.records = records;
        Some(batch)
    }
}

#[inline]
fn priority(head: &[u8; FIXED_LENGTH], flags: u16) -> Option<u8> {
    (flags & HAS_PRIORITY != 0 || head[18] > 0).then_some(head[18])
}

#[inline]
fn u32_at(head: &[u8; FIXED_LENGTH], at: usize) -> u32 {
    u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]])
}

fn arrival_ms(head: &[u8; FIXED_LENGTH]) -> u64 {
    u64::from_le_bytes([head[8], head[9], head[10], head[11], head[12], head[13], head[14], head[15]])
}

/// The sum fits because received bodies are limited far below 4 GiB.
fn to_u32(length: usize) -> u32 {
    debug_assert!(u32::try_from(length).is_ok(), "record lengths fit 32 bits");
    u32::try_from(length).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
