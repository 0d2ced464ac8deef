//! Encoder for the output of a connection. Methods used with every message are encoded by hand.

use std::collections::VecDeque;

use amq_protocol::protocol::AMQPClass;
use bytes::Bytes;

use super::content::LARGE_BODY_BYTES;
use super::frame::{self, BODY, END, HEADER, METHOD, OVERHEAD};
use super::method::put_method;
use super::properties::{has_original, without_original};
use super::reply_code::ReplyCode;
use super::wire::{put_short_str, put_u16, short};

/// Smallest limit for the payload of body frames, in bytes, even if frame-max is lower.
const BODY_FRAME_MIN: usize = 1024;

/// Bytes of a large body that are converted to frames at a time.
const BODY_CHUNK_BYTES: usize = 256 * 1024;

/// The bytes to be written to one connection: first the queued parts, then the buffer.
#[derive(Debug)]
pub struct Outbound {
    /// Unwritten output. The owner writes it directly when there are no queued parts.
    pub buf: Vec<u8>,
    /// Largest payload of a body frame, in bytes.
    body_max: usize,
    parts: VecDeque<QueuedPart>,
    /// Encoded size of all queued parts, in bytes.
    parts_bytes: usize,
    is_sealed: bool,
    keeps_originals: bool,
}

/// Output to be written before the buffer.
#[derive(Debug)]
enum QueuedPart {
    Frames(Vec<u8>),
    /// The rest of a large body, shared with its queue until it is written.
    Body {
        channel: u16,
        rest: Bytes,
    },
}

impl Outbound {
    /// Creates an empty encoder for a peer that accepts frames of up to `frame_max` bytes.
    #[must_use]
    pub fn new(frame_max: u32) -> Self {
        let body_max = body_max(frame_max);
        Self {
            buf: Vec::new(),
            body_max,
            parts: VecDeque::new(),
            parts_bytes: 0,
            is_sealed: false,
            keeps_originals: false,
        }
    }

    /// Returns the number of bytes to be written.
    #[inline]
    #[must_use]
    pub fn length(&self) -> usize {
        self.parts_bytes + self.buf.len()
    }

    /// Returns whether there are queued parts to be written before the buffer.
    #[inline]
    #[must_use]
    pub fn has_parts(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Returns the bytes to be written next.
    #[inline]
    pub fn next_part(&mut self) -> &[u8] {
        if let Some(QueuedPart::Body { channel, rest }) = self.parts.front_mut() {
            let frames = BODY_CHUNK_BYTES / self.body_max + 1;
            let chunk = rest.split_to(rest.len().min(frames * self.body_max));
            let frames_part = QueuedPart::Frames(body_frames(*channel, &chunk, self.body_max));
            if rest.is_empty() {
                self.parts.pop_front();
            }
            self.parts.push_front(frames_part);
        }
        match self.parts.front() {
            Some(QueuedPart::Frames(frames)) => frames,
            Some(QueuedPart::Body { .. }) | None => &self.buf,
        }
    }

    /// Removes the part returned by [`Self::next_part`] after it was written.
    pub fn finish_part(&mut self) {
        if let Some(QueuedPart::Frames(frames)) = self.parts.pop_front() {
            self.parts_bytes -= frames.len();
        }
    }

    /// Writes a stored message whose `body` is a part of `record`. `write` writes its method and content, with the body that it
    /// is given. A large body is shared instead, because a copy for each of its receivers would multiply its memory.
    #[inline(always)]
    pub fn stored(
        &mut self,
        channel: u16,
        record: &Bytes,
        body: &[u8],
        write: impl FnOnce(&mut Self, &[u8]),
    ) {
        let is_large = body.len() >= LARGE_BODY_BYTES;
        write(self, if is_large { &[] } else { body });
        if is_large {
            self.queue_large_body(channel, record.slice_ref(body));
        }
    }

    /// Queues a body for the content header that was written last, without copying the body.
    pub fn queue_large_body(&mut self, channel: u16, body: Bytes) {
        if !self.is_sealed {
            self.queue_buffer();
            self.parts_bytes += body.len() + OVERHEAD * body.len().div_ceil(self.body_max);
            self.parts.push_back(QueuedPart::Body { channel, rest: body });
        }
    }

    fn queue_buffer(&mut self) {
        if !self.buf.is_empty() {
            self.parts_bytes += self.buf.len();
            self.parts.push_back(QueuedPart::Frames(std::mem::take(&mut self.buf)));
        }
    }

    /// Ends the output with what has been encoded so far. Later calls do nothing.
    ///
    /// No frame may follow `connection.close` (AMQP 0-9-1, section 2.2.4), and some clients fail at one. But channels
    /// remain until their consumers have ended, and confirms, cancellations and deliveries can arrive meanwhile. Their
    /// encoders need no check of their own: they write to the buffer, and [`Self::discard_late_frames`] empties it.
    pub fn seal(&mut self) {
        if !std::mem::replace(&mut self.is_sealed, true) {
            self.queue_buffer();
        }
    }

    /// Drops what was encoded after [`Self::seal`]. The owner calls this before it writes.
    #[inline]
    pub fn discard_late_frames(&mut self) {
        if self.is_sealed {
            self.buf.clear();
        }
    }

    /// Writes `connection.close-ok`, the only method that may follow the seal.
    pub(super) fn last_method(&mut self, method: &AMQPClass) {
        self.discard_late_frames();
        self.method(0, method);
        if self.is_sealed {
            self.queue_buffer();
        }
    }

    /// Leaves the [original parts](super::properties::Properties::original) in content headers, for a translator or a shovel.
    pub fn keep_originals(&mut self) {
        self.keeps_originals = true;
    }

    /// Sets the negotiated frame-max in bytes.
    pub fn set_frame_max(&mut self, frame_max: u32) {
        self.body_max = body_max(frame_max);
    }

    /// Writes a method without content.
    pub fn method(&mut self, channel: u16, method: &AMQPClass) {
        put_method(&mut self.buf, channel, method);
    }

    /// Writes `basic.deliver` with its content; `header` is an unmodified content header payload.
    #[expect(clippy::too_many_arguments, reason = "they are the fields of the method")]
    #[inline]
    pub fn deliver(
        &mut self,
        channel: u16,
        consumer_tag: &[u8],
        delivery_tag: u64,
        redelivered: bool,
        exchange: &[u8],
        routing_key: &[u8],
        header: &[u8],
        body: &[u8],
    ) {
        let (consumer_tag, tag_length) = short(consumer_tag);
        let (exchange, exchange_length) = short(exchange);
        let (routing_key, key_length) = short(routing_key);
        let names = consumer_tag.len() + exchange.len() + routing_key.len();
        let size = 4 + 1 + 8 + 1 + 1 + 1 + names;
        self.reserve(size, header, body);
        self.method_head(channel, size, 60);
        self.buf.push(tag_length);
        self.buf.extend_from_slice(consumer_tag);
        let [t0, t1, t2, t3, t4, t5, t6, t7] = delivery_tag.to_be_bytes();
        self.buf.extend_from_slice(&[t0, t1, t2, t3, t4, t5, t6, t7, u8::from(redelivered), exchange_length]);
        self.buf.extend_from_slice(exchange);
        self.buf.push(key_length);
        self.buf.extend_from_slice(routing_key);
        self.content(channel, header, body);
    }

    /// Writes `basic.get-ok` with its content; `message_count` is the number of messages that remain ready.
    #[expect(clippy::too_many_arguments, reason = "they are the fields of the method")]
    pub fn get_ok(
        &mut self,
        channel: u16,
        delivery_tag: u64,
        redelivered: bool,
        exchange: &[u8],
        routing_key: &[u8],
        message_count: u32,
        header: &[u8],
        body: &[u8],
    ) {
        let (exchange, exchange_length) = short(exchange);
        let (routing_key, key_length) = short(routing_key);
        let size = 4 + 8 + 1 + 1 + exchange.len() + 1 + routing_key.len() + 4;
        self.reserve(size, header, body);
        self.method_head(channel, size, 71);
        self.buf.extend_from_slice(&delivery_tag.to_be_bytes());
        self.buf.extend_from_slice(&[u8::from(redelivered), exchange_length]);
        self.buf.extend_from_slice(exchange);
        self.buf.push(key_length);
        self.buf.extend_from_slice(routing_key);
        self.buf.extend_from_slice(&message_count.to_be_bytes());
        self.content(channel, header, body);
    }

    /// Writes `basic.return` with its content; `text` is the complete reply text, such as `NO_ROUTE`.
    #[expect(clippy::too_many_arguments, reason = "they are the fields of the method")]
    pub fn return_message(
        &mut self,
        channel: u16,
        code: ReplyCode,
        text: &str,
        exchange: &[u8],
        routing_key: &[u8],
        header: &[u8],
        body: &[u8],
    ) {
        let (text, text_length) = short(text.as_bytes());
        let (exchange, exchange_length) = short(exchange);
        let (routing_key, key_length) = short(routing_key);
        let size = 4 + 2 + 3 + text.len() + exchange.len() + routing_key.len();
        self.reserve(size, header, body);
        self.method_head(channel, size, 50);
        self.buf.extend_from_slice(&code.id().to_be_bytes());
        self.buf.push(text_length);
        self.buf.extend_from_slice(text);
        self.buf.push(exchange_length);
        self.buf.extend_from_slice(exchange);
        self.buf.push(key_length);
        self.buf.extend_from_slice(routing_key);
        self.content(channel, header, body);
    }

    /// Writes `basic.publish` with its content, as a client does.
    pub fn publish(
        &mut self,
        channel: u16,
        exchange: &[u8],
        routing_key: &[u8],
        mandatory: bool,
        header: &[u8],
        body: &[u8],
    ) {
        let size = 4 + 2 + 1 + short(exchange).0.len() + 1 + short(routing_key).0.len() + 1;
        self.reserve(size, header, body);
        self.method_head(channel, size, 40);
        put_u16(&mut self.buf, 0);
        put_short_str(&mut self.buf, exchange);
        put_short_str(&mut self.buf, routing_key);
        self.buf.push(u8::from(mandatory));
        self.content(channel, header, body);
    }

    /// Writes `basic.ack`.
    #[inline]
    pub fn ack(&mut self, channel: u16, tag: u64, multiple: bool) {
        self.settle(channel, 80, tag, u8::from(multiple));
    }

    /// Writes `basic.nack` for publishes. `requeue` has no meaning in this direction and is always false.
    #[inline]
    pub fn nack(&mut self, channel: u16, tag: u64, multiple: bool) {
        self.settle(channel, 120, tag, u8::from(multiple));
    }

    /// Writes `basic.nack` for one delivery, as a client does.
    pub fn nack_delivery(&mut self, channel: u16, tag: u64, requeue: bool) {
        self.settle(channel, 120, tag, u8::from(requeue) << 1);
    }

    /// Writes `basic.reject`, as a client does.
    pub fn reject(&mut self, channel: u16, tag: u64, requeue: bool) {
        self.settle(channel, 90, tag, u8::from(requeue));
    }

    /// Writes `basic.cancel`, by which the broker cancels a consumer.
    pub fn cancel(&mut self, channel: u16, consumer_tag: &[u8], nowait: bool) {
        let (consumer_tag, tag_length) = short(consumer_tag);
        self.method_head(channel, 4 + 1 + consumer_tag.len() + 1, 30);
        self.buf.push(tag_length);
        self.buf.extend_from_slice(consumer_tag);
        self.buf.extend_from_slice(&[u8::from(nowait), END]);
    }

    pub fn heartbeat(&mut self) {
        self.buf.extend_from_slice(&[frame::HEARTBEAT, 0, 0, 0, 0, 0, 0, END]);
    }

    #[inline]
    fn settle(&mut self, channel: u16, method: u8, tag: u64, bits: u8) {
        let [c0, c1] = channel.to_be_bytes();
        let [t0, t1, t2, t3, t4, t5, t6, t7] = tag.to_be_bytes();
        self.buf.extend_from_slice(&[
            METHOD, c0, c1, 0, 0, 0, 13, 0, 60, 0, method, t0, t1, t2, t3, t4, t5, t6, t7, bits, END,
        ]);
    }

    /// Reserves space for the complete message: method, header, body and frame overhead.
    #[inline]
    fn reserve(&mut self, method_size: usize, header: &[u8], body: &[u8]) {
        let body_frames = 1 + body.len() / self.body_max;
        self.buf.reserve(method_size + header.len() + body.len() + OVERHEAD * (2 + body_frames));
    }

    /// Writes the head of a method frame of class basic. `size` is the length of its payload, which is below
    /// 1 KiB.
    #[inline]
    fn method_head(&mut self, channel: u16, size: usize, method: u8) {
        let [c0, c1] = channel.to_be_bytes();
        let [_, _, s0, s1] = length(size);
        self.buf.extend_from_slice(&[METHOD, c0, c1, 0, 0, s0, s1, 0, 60, 0, method]);
    }

    /// Ends the method frame and writes header and body, split according to the peer's frame-max.
    #[inline]
    fn content(&mut self, channel: u16, header: &[u8], body: &[u8]) {
        if has_original(header) && !self.keeps_originals {
            self.header_without_original(channel, header);
        } else {
            self.next_frame(HEADER, channel, header);
        }
        if body.len() <= self.body_max {
            if !body.is_empty() {
                self.next_frame(BODY, channel, body);
            }
        } else {
            for piece in body.chunks(self.body_max) {
                self.next_frame(BODY, channel, piece);
            }
        }
        self.buf.push(END);
    }

    #[cold]
    fn header_without_original(&mut self, channel: u16, header: &[u8]) {
        self.next_frame(HEADER, channel, &without_original(header));
    }

    /// Ends the previous frame and begins another, which the caller must end.
    #[inline]
    fn next_frame(&mut self, kind: u8, channel: u16, payload: &[u8]) {
        let [c0, c1] = channel.to_be_bytes();
        let [s0, s1, s2, s3] = length(payload.len());
        self.buf.extend_from_slice(&[END, kind, c0, c1, s0, s1, s2, s3]);
        self.buf.extend_from_slice(payload);
    }
}

/// Encodes a part of a body as body frames.
fn body_frames(channel: u16, piece: &[u8], body_max: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(piece.len() + OVERHEAD * piece.len().div_ceil(body_max));
    let [c0, c1] = channel.to_be_bytes();
    for payload in piece.chunks(body_max) {
        let [s0, s1, s2, s3] = length(payload.len());
        out.extend_from_slice(&[BODY, c0, c1, s0, s1, s2, s3]);
        out.extend_from_slice(payload);
        out.push(END);
    }
    out
}

fn body_max(frame_max: u32) -> usize {
    (frame_max as usize).saturating_sub(OVERHEAD).max(BODY_FRAME_MIN)
}

/// Payloads are smaller than 4 GiB: bodies are split, and headers were received in frames.
#[inline]
fn length(payload: usize) -> [u8; 4] {
    u32::try_from(payload).unwrap_or(u32::MAX).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use amq_protocol::protocol::basic;

    use super::*;
    use crate::frame::Head;
    use crate::method;

    const CONTENT_HEADER: &[u8] = &[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0];

    /// Returns type and payload of each frame. All must be on channel 9.
    fn frames(mut bytes: &[u8]) -> Vec<(u8, Vec<u8>)> {
        let mut frames = Vec::new();
        while let Some(head) = Head::parse(bytes) {
            let (payload, end) = frame::payload(bytes, &head).unwrap();
            assert_eq!((head.channel, end), (9, END));
            frames.push((head.kind, payload.to_vec()));
            bytes = &bytes[payload.len() + OVERHEAD..];
        }
        assert!(bytes.is_empty());
        frames
    }

    fn written<T>(frame_max: u32, write: impl Fn(&mut Outbound) -> T) -> Vec<(u8, Vec<u8>)> {
        let mut out = Outbound::new(frame_max);
        write(&mut out);
        frames(&out.buf)
    }

    #[test]
    fn a_queued_large_body_is_written_between_other_frames() {
        for length in [1, 4088, 4089, 300_000, 1_000_000] {
            let body: Vec<u8> = (0..length).map(|n: u32| n.to_le_bytes()[0]).collect();
            let mut whole = Outbound::new(4096);
            let mut queued = Outbound::new(4096);
            for out in [&mut whole, &mut queued] {
                out.ack(1, 1, false);
            }
            whole.deliver(2, b"t", 1, false, b"", b"q", b"a content header", &body);
            queued.deliver(2, b"t", 1, false, b"", b"q", b"a content header", &[]);
            queued.queue_large_body(2, Bytes::from(body));
            for out in [&mut whole, &mut queued] {
                out.heartbeat();
            }
            let mut written = Vec::new();
            while queued.has_parts() {
                assert_eq!(queued.length() + written.len(), whole.length());
                written.extend_from_slice(queued.next_part());
                queued.finish_part();
            }
            written.extend_from_slice(queued.next_part());
            assert!(written == whole.buf, "a body of {length} bytes is written differently");
        }
    }

    fn method_of(frames: &[(u8, Vec<u8>)]) -> AMQPClass {
        assert_eq!(frames[0].0, METHOD);
        method::decode(&frames[0].1).unwrap()
    }

    #[test]
    fn a_delivery_consists_of_method_header_and_body() {
        let frames =
            written(4096, |out| out.deliver(9, b"tag", 77, true, b"ex", b"key", CONTENT_HEADER, b"abc"));
        let deliver = basic::Deliver {
            consumer_tag: "tag".into(),
            delivery_tag: 77,
            redelivered: true,
            exchange: "ex".into(),
            routing_key: "key".into(),
        };
        assert_eq!(method_of(&frames), AMQPClass::Basic(basic::AMQPMethod::Deliver(deliver)));
        assert_eq!(frames[1..], [(HEADER, CONTENT_HEADER.to_vec()), (BODY, b"abc".to_vec())]);
    }

    #[test]
    fn a_body_is_split_by_frame_max() {
        for length in [0, 1, 4087, 4088, 4089, 8176, 8177, 20_000] {
            let body: Vec<u8> = (0..length).map(|n: usize| n.to_le_bytes()[0]).collect();
            let frames = written(4096, |out| out.deliver(9, b"", 1, false, b"", b"", CONTENT_HEADER, &body));
            assert!(
                frames[2..].iter().all(|(kind, piece)| *kind == BODY && (1..=4088).contains(&piece.len()))
            );
            let pieces: Vec<u8> = frames[2..].iter().flat_map(|(_, piece)| piece.clone()).collect();
            assert_eq!((pieces, frames.len() - 2), (body, length.div_ceil(4088)));
        }
    }

    #[test]
    fn get_ok_and_return_contain_their_fields() {
        let frames = written(4096, |out| out.get_ok(9, 5, false, b"ex", b"key", 12, CONTENT_HEADER, b"abc"));
        let get_ok = basic::GetOk {
            delivery_tag: 5,
            redelivered: false,
            exchange: "ex".into(),
            routing_key: "key".into(),
            message_count: 12,
        };
        assert_eq!(method_of(&frames), AMQPClass::Basic(basic::AMQPMethod::GetOk(get_ok)));
        let frames = written(4096, |out| {
            out.return_message(9, ReplyCode::NoRoute, "NO_ROUTE", b"ex", b"key", CONTENT_HEADER, b"abc");
        });
        let returned = basic::Return {
            reply_code: 312,
            reply_text: "NO_ROUTE".into(),
            exchange: "ex".into(),
            routing_key: "key".into(),
        };
        assert_eq!(method_of(&frames), AMQPClass::Basic(basic::AMQPMethod::Return(returned)));
    }

    #[test]
    fn settlements_and_cancel_are_encoded_as_methods() {
        let ack = basic::Ack { delivery_tag: 1 << 40, multiple: true };
        let nack = basic::Nack { delivery_tag: 2, multiple: false, requeue: false };
        let cancel = basic::Cancel { consumer_tag: "tag".into(), nowait: true };
        for (frames, expected) in [
            (written(4096, |out| out.ack(9, 1 << 40, true)), basic::AMQPMethod::Ack(ack)),
            (written(4096, |out| out.nack(9, 2, false)), basic::AMQPMethod::Nack(nack)),
            (written(4096, |out| out.cancel(9, b"tag", true)), basic::AMQPMethod::Cancel(cancel)),
        ] {
            assert_eq!(method_of(&frames), AMQPClass::Basic(expected));
        }
    }
}
