//! All output for the client after its `CONNACK`.
//!
//! The prefetch keeps the deliveries of the queue within the client's window, but retained messages use the same window. So a
//! message may have to wait here, and all later ones wait behind it: a retained value must not arrive after a newer one.
//! Other packets wait only for the end of a large message that is being written.

use std::collections::{BTreeMap, VecDeque};

use warren_protocol::translation::Wires;
use warren_protocol::wire::put_u16;

use crate::CHANNEL;
use crate::codec::{kind, put_binary, put_length};
use crate::error::Reason;

/// The client is not read while this many bytes of replies wait.
const REPLY_BYTES_MAX: usize = 64 * 1024;

/// A `PUBLISH` for the client, up to its payload.
#[derive(Debug)]
pub(crate) struct Head<'a> {
    pub(crate) topic: &'a str,
    pub(crate) needs_ack: bool,
    pub(crate) is_duplicate: bool,
    pub(crate) is_retained: bool,
    pub(crate) properties: Option<&'a [u8]>,
    pub(crate) body_bytes: usize,
}

#[derive(Debug)]
struct Packet {
    bytes: Vec<u8>,
    /// The position of the packet identifier, if there is one.
    id_at: Option<usize>,
    /// The delivery that the `PUBACK` settles; `None` for a retained message.
    tag: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Output {
    window: usize,
    /// The delivery tags by packet identifier.
    unacknowledged: BTreeMap<u16, Option<u64>>,
    last_id: u16,
    withheld: VecDeque<Packet>,
    withheld_bytes: usize,
    /// The rest of the payload of the last message.
    missing_bytes: usize,
    replies: Vec<u8>,
}

impl Output {
    pub(crate) fn new(window: u16) -> Self {
        Self { window: window.into(), ..Self::default() }
    }

    pub(crate) fn wants_input(&self) -> bool {
        self.replies.len() < REPLY_BYTES_MAX
    }

    pub(crate) fn withheld_bytes(&self) -> usize {
        self.withheld_bytes
    }

    /// Whether the client has got and acknowledged all retained messages.
    pub(crate) fn has_room_for_retained(&self) -> bool {
        self.withheld.is_empty() && self.unacknowledged.values().all(Option::is_some)
    }

    pub(crate) fn is_inside_message(&self) -> bool {
        self.missing_bytes > 0 && self.withheld.is_empty()
    }

    pub(crate) fn reply(&mut self, packet: &[u8], wires: &mut Wires) {
        if self.is_inside_message() { &mut self.replies } else { &mut wires.client }
            .extend_from_slice(packet);
    }

    /// Writes a `PUBACK`, `PUBREC` or `PUBCOMP`. Only version 5 may get a reason.
    pub(crate) fn acknowledge(
        &mut self,
        kind: u8,
        packet_id: u16,
        reason: Option<Reason>,
        wires: &mut Wires,
    ) {
        let [high, low] = packet_id.to_be_bytes();
        match reason {
            Some(reason) => self.reply(&[kind, 3, high, low, reason as u8], wires),
            None => self.reply(&[kind, 2, high, low], wires),
        }
    }

    /// Begins a message, whose payload follows in pieces. Returns false if it has more than `bytes_max`.
    pub(crate) fn begin(
        &mut self,
        head: &Head<'_>,
        tag: Option<u64>,
        bytes_max: usize,
        wires: &mut Wires,
    ) -> bool {
        let mut fields = Vec::with_capacity(head.topic.len() + 8);
        put_binary(&mut fields, head.topic.as_bytes());
        if head.needs_ack {
            put_u16(&mut fields, 0);
        }
        let id_end = fields.len();
        if let Some(properties) = head.properties {
            put_length(&mut fields, properties.len());
            fields.extend_from_slice(properties);
        }
        let flags = u8::from(head.is_duplicate && head.needs_ack) << 3
            | u8::from(head.needs_ack) << 1
            | u8::from(head.is_retained);
        let mut bytes = Vec::with_capacity(fields.len() + 5);
        bytes.push(kind::PUBLISH | flags);
        put_length(&mut bytes, fields.len().saturating_add(head.body_bytes));
        let id_at = head.needs_ack.then_some(bytes.len() + id_end - 2);
        bytes.append(&mut fields);
        if bytes.len().saturating_add(head.body_bytes) > bytes_max {
            return false;
        }
        self.withheld_bytes += bytes.len();
        self.withheld.push_back(Packet { bytes, id_at, tag });
        self.missing_bytes = head.body_bytes;
        self.release(wires);
        true
    }

    /// Ignores the pieces of a message that was not begun.
    pub(crate) fn continue_body(&mut self, piece: &[u8], wires: &mut Wires) {
        let piece = &piece[..piece.len().min(self.missing_bytes)];
        self.missing_bytes -= piece.len();
        if let Some(packet) = self.withheld.back_mut() {
            self.withheld_bytes += piece.len();
            return packet.bytes.extend_from_slice(piece);
        }
        wires.client.extend_from_slice(piece);
        if self.missing_bytes == 0 {
            wires.client.extend(std::mem::take(&mut self.replies));
        }
    }

    /// A client may repeat a `PUBACK` after a reconnect, so an unknown identifier is no error.
    pub(crate) fn on_puback(&mut self, id: u16, is_accepted: bool, wires: &mut Wires) {
        match self.unacknowledged.remove(&id).flatten() {
            Some(tag) if is_accepted => wires.broker.ack(CHANNEL, tag, false),
            Some(tag) => wires.broker.nack_delivery(CHANNEL, tag, false),
            None => {}
        }
        self.release(wires);
    }

    fn release(&mut self, wires: &mut Wires) {
        while self
            .withheld
            .front()
            .is_some_and(|packet| packet.id_at.is_none() || self.unacknowledged.len() < self.window)
            && let Some(Packet { mut bytes, id_at, tag }) = self.withheld.pop_front()
        {
            if let Some(at) = id_at {
                self.last_id = self.last_id.wrapping_add(1);
                while self.last_id == 0 || self.unacknowledged.contains_key(&self.last_id) {
                    self.last_id = self.last_id.wrapping_add(1);
                }
                bytes[at..at + 2].copy_from_slice(&self.last_id.to_be_bytes());
                self.unacknowledged.insert(self.last_id, tag);
            }
            self.withheld_bytes -= bytes.len();
            wires.client.append(&mut bytes);
        }
    }
}
