//! Incomplete message contents. Their frames are collected per channel until the message is complete.

use std::collections::BTreeMap;

use super::error::{AmqpError, MethodId};
use super::fast_path::PublishMethod;
use super::inbound::Publish;
use super::method::BASIC_PUBLISH;
use super::properties::BASIC_CLASS;
use super::reply_code::ReplyCode;
use super::wire::Reader;

/// Largest body that a header may announce, in bytes. This is RabbitMQ's limit and not configurable.
pub(super) const BODY_MAX: u64 = 512 * 1024 * 1024;

/// Largest buffer that is reused for the next content, in bytes. Larger ones are freed.
const SPARE_CAPACITY_MAX: usize = 256 * 1024;

/// Minimum body size of messages that are passed on together with their buffer, in bytes.
pub const LARGE_BODY_BYTES: usize = 256 * 1024;

/// Bytes reserved at the beginning of the buffer, where the receiver can add a header without copying the
/// message.
pub const LARGE_PUBLISH_HEADROOM: usize = 34;

/// Reserved memory is at most this many times the received bytes. This limits reallocations, and a peer
/// cannot claim memory by announcing a large body.
const GROWTH_FACTOR_MAX: usize = 8;
/// Minimum size of buffers that grow in steps, in bytes.
const GRADUAL_GROWTH_BYTES_MIN: usize = 8 * 1024;

/// The incomplete contents, at most one per channel.
#[derive(Debug, Default)]
pub(super) struct Contents {
    incomplete: BTreeMap<u16, Content>,
    /// Total size of exchange names, routing keys, headers and bodies.
    incomplete_bytes: usize,
    spare: Vec<u8>,
}

impl Contents {
    /// Returns whether the channel has no incomplete content.
    #[inline]
    pub(super) fn is_free(&self, channel: u16) -> bool {
        self.incomplete.is_empty() || !self.incomplete.contains_key(&channel)
    }

    /// Returns whether there is no incomplete content on any channel.
    pub(super) fn is_empty(&self) -> bool {
        self.incomplete.is_empty()
    }

    /// Frees the buffer kept for the next content.
    pub(super) fn release_spare(&mut self) {
        self.spare = Vec::new();
    }

    /// Begins a content. The channel must not have an incomplete one.
    pub(super) fn start(&mut self, channel: u16, method: &PublishMethod<'_>) {
        let content = Content::start(std::mem::take(&mut self.spare), method);
        self.incomplete_bytes += content.bytes.len();
        self.incomplete.insert(channel, content);
    }

    /// Removes the content of the channel. Returns an empty one if there is none.
    pub(super) fn remove(&mut self, channel: u16) -> Content {
        let content = self.incomplete.remove(&channel).unwrap_or_default();
        self.incomplete_bytes -= content.bytes.len();
        content
    }

    /// # Errors
    /// 505 if the channel has an incomplete content, because no method may come between its frames.
    pub(super) fn check_method(&self, channel: u16) -> Result<(), (AmqpError, MethodId)> {
        match self.incomplete.get(&channel) {
            None => Ok(()),
            Some(Content { body_bytes_left: None, .. }) => Err(header_expected("non content header frame")),
            Some(_) => Err(body_expected()),
        }
    }

    /// Adds the content header. Returns the body size if it exceeds `body_max`; the body is then skipped.
    ///
    /// # Errors
    /// 505 if no header is expected or it is for another class; 501 if the body size exceeds RabbitMQ's
    /// limit.
    pub(super) fn take_header(
        &mut self,
        channel: u16,
        payload: &[u8],
        body_max: u64,
    ) -> Result<Option<u64>, (AmqpError, MethodId)> {
        let content = self.incomplete.get_mut(&channel).ok_or_else(method_expected)?;
        if content.body_bytes_left.is_some() {
            return Err(body_expected());
        }
        let mut reader = Reader::new(payload);
        let (Some(class), Some(weight), Some(body_size)) = (reader.u16(), reader.u16(), reader.u64()) else {
            return Err(header_expected("non content header frame"));
        };
        if class != BASIC_CLASS {
            return Err(header_expected(&format!("one for class {class}")));
        }
        if weight != 0 {
            return Err(header_expected("non content header frame"));
        }
        if body_size > BODY_MAX {
            let text = format!("content body size {body_size} exceeds maximum allowed size {BODY_MAX}");
            return Err((AmqpError::connection(ReplyCode::FrameError, text), BASIC_PUBLISH));
        }
        content.bytes.extend_from_slice(payload);
        content.header_length = payload.len();
        content.body_bytes_left = Some(body_size);
        self.incomplete_bytes += payload.len();
        content.is_too_large = body_size > body_max;
        Ok(content.is_too_large.then_some(body_size))
    }

    /// # Errors
    /// 505 if no body frame is expected; an empty one is accepted, because some clients end a body with it.
    /// 501 if the frame is longer than the rest of the body.
    pub(super) fn check_body(&self, channel: u16, length: usize) -> Result<(), (AmqpError, MethodId)> {
        let Some(content) = self.incomplete.get(&channel) else {
            return if length == 0 { Ok(()) } else { Err(method_expected()) };
        };
        let left = content.body_bytes_left.ok_or_else(|| header_expected("non content header frame"))?;
        if length as u64 <= left {
            return Ok(());
        }
        let text = "content body frame exceeds remaining content size";
        Err((AmqpError::connection(ReplyCode::FrameError, text), BASIC_PUBLISH))
    }

    /// Marks the beginning of a body frame whose payload will be appended in parts.
    pub(super) fn begin_body_frame(&mut self, channel: u16) {
        if let Some(content) = self.incomplete.get_mut(&channel) {
            content.frame_start = content.bytes.len();
        }
    }

    /// Returns the payload appended since [`begin_body_frame`](Self::begin_body_frame).
    pub(super) fn body_frame(&self, channel: u16) -> &[u8] {
        let content = self.incomplete.get(&channel);
        content.and_then(|content| content.bytes.get(content.frame_start..)).unwrap_or_default()
    }

    /// Appends a part of the body, which must have been checked before.
    pub(super) fn append(&mut self, channel: u16, piece: &[u8]) {
        let Some(content) = self.incomplete.get_mut(&channel) else { return };
        let Some(left) = &mut content.body_bytes_left else { return };
        *left = left.saturating_sub(piece.len() as u64);
        if !content.is_too_large {
            content.reserve_for(piece.len());
            content.bytes.extend_from_slice(piece);
            self.incomplete_bytes += piece.len();
        }
    }

    /// Frees the contents that have their header, and skips the rest of their bodies. Returns how many were not skipped
    /// before.
    pub(super) fn skip_bodies(&mut self) -> u64 {
        let mut count = 0;
        for content in self.incomplete.values_mut().filter(|content| content.body_bytes_left.is_some()) {
            self.incomplete_bytes -= std::mem::take(&mut content.bytes).len();
            count += u64::from(!std::mem::replace(&mut content.is_too_large, true));
        }
        count
    }

    /// Returns the memory used by incomplete contents, in bytes.
    pub(super) fn incomplete_bytes(&self) -> usize {
        self.incomplete_bytes
    }

    /// Returns whether header and body are complete.
    pub(super) fn is_complete(&self, channel: u16) -> bool {
        self.incomplete.get(&channel).is_some_and(|content| content.body_bytes_left == Some(0))
    }

    /// Returns whether the body exceeds the configured limit and is being skipped.
    pub(super) fn is_too_large(&self, channel: u16) -> bool {
        self.incomplete.get(&channel).is_some_and(|content| content.is_too_large)
    }

    /// Removes and returns the complete content of the channel. The buffer of `old` is reused.
    pub(super) fn finish(&mut self, channel: u16, old: Content) -> Content {
        self.keep_spare(old);
        self.remove(channel)
    }

    /// Keeps the buffer of a content that is no longer used for the next one, unless it is large.
    pub(super) fn keep_spare(&mut self, mut old: Content) {
        if (1..=SPARE_CAPACITY_MAX).contains(&old.bytes.capacity()) {
            old.bytes.clear();
            self.spare = old.bytes;
        }
    }
}

/// A message content. The buffer holds the headroom, exchange, routing key, header and body. It grows with
/// the received bytes, not with the announced body size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Content {
    bytes: Vec<u8>,
    exchange_length: usize,
    key_length: usize,
    header_length: usize,
    mandatory: bool,
    immediate: bool,
    /// Whether the body exceeds the configured limit. Its frames are skipped.
    is_too_large: bool,
    /// Bytes of the body that are still missing; `None` before the header.
    body_bytes_left: Option<u64>,
    frame_start: usize,
}

impl Content {
    fn start(mut bytes: Vec<u8>, method: &PublishMethod<'_>) -> Self {
        bytes.clear();
        bytes.resize(LARGE_PUBLISH_HEADROOM, 0);
        bytes.extend_from_slice(method.exchange);
        bytes.extend_from_slice(method.routing_key);
        Self {
            bytes,
            exchange_length: method.exchange.len(),
            key_length: method.routing_key.len(),
            mandatory: method.mandatory,
            immediate: method.immediate,
            ..Self::default()
        }
    }

    /// Reserves capacity for `more` bytes. The last reservation covers exactly the rest of the body.
    fn reserve_for(&mut self, more: usize) {
        let needed = self.bytes.len().saturating_add(more);
        if needed <= self.bytes.capacity() {
            return;
        }
        let left = usize::try_from(self.body_bytes_left.unwrap_or(0)).unwrap_or(usize::MAX);
        let mut target = needed.saturating_add(left);
        while target / GROWTH_FACTOR_MAX >= needed.max(GRADUAL_GROWTH_BYTES_MIN) {
            target = target.div_ceil(GROWTH_FACTOR_MAX);
        }
        self.bytes.reserve_exact(target - self.bytes.len());
    }

    #[inline]
    pub(super) fn has_buffer(&self) -> bool {
        self.bytes.capacity() > 0
    }

    /// Returns the number of received body bytes.
    fn body_length(&self) -> usize {
        let prefix_length =
            LARGE_PUBLISH_HEADROOM + self.exchange_length + self.key_length + self.header_length;
        self.bytes.len().saturating_sub(prefix_length)
    }

    /// Returns the publish with its buffer if the message is large.
    pub(super) fn take_large(&mut self, channel: u16) -> Option<LargePublish> {
        (self.body_length() >= LARGE_BODY_BYTES)
            .then(|| LargePublish { channel, content: std::mem::take(self) })
    }

    /// Returns the publish, borrowed from the buffer.
    pub(super) fn publish(&self, channel: u16) -> Publish<'_> {
        let mut reader = Reader::new(self.bytes.get(LARGE_PUBLISH_HEADROOM..).unwrap_or_default());
        Publish {
            channel,
            exchange: reader.take(self.exchange_length).unwrap_or_default(),
            routing_key: reader.take(self.key_length).unwrap_or_default(),
            mandatory: self.mandatory,
            immediate: self.immediate,
            header: reader.take(self.header_length).unwrap_or_default(),
            body: reader.rest(),
        }
    }
}

/// A large publish that owns its buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LargePublish {
    channel: u16,
    content: Content,
}

impl LargePublish {
    /// Copies a publish of any size, so that it can outlive the buffer from which it was borrowed.
    #[must_use]
    pub fn copy_of(publish: &Publish<'_>) -> Self {
        let Publish { channel, exchange, routing_key, mandatory, immediate, header, body } = *publish;
        let method = PublishMethod { exchange, routing_key, mandatory, immediate };
        let mut content = Content::start(Vec::new(), &method);
        content.bytes.extend_from_slice(header);
        content.bytes.extend_from_slice(body);
        content.header_length = header.len();
        Self { channel, content }
    }

    /// Returns the channel, which is never 0.
    #[must_use]
    pub fn channel(&self) -> u16 {
        self.channel
    }

    /// Returns the publish, borrowed from the buffer.
    #[must_use]
    pub fn publish(&self) -> Publish<'_> {
        self.content.publish(self.channel)
    }

    /// Returns the buffer: [`LARGE_PUBLISH_HEADROOM`] unused bytes, then exchange, routing key, header and
    /// body.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.content.bytes
    }
}

fn header_expected(got: &str) -> (AmqpError, MethodId) {
    unexpected(&format!("expected content header for class {BASIC_CLASS}, got {got} instead"), BASIC_PUBLISH)
}

fn body_expected() -> (AmqpError, MethodId) {
    unexpected("expected content body, got non content body frame instead", BASIC_PUBLISH)
}

fn method_expected() -> (AmqpError, MethodId) {
    unexpected("expected method frame, got non method frame instead", (0, 0))
}

fn unexpected(text: &str, cause: MethodId) -> (AmqpError, MethodId) {
    (AmqpError::connection(ReplyCode::UnexpectedFrame, text), cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLAIMED: usize = 64 << 20;
    /// Buffered bytes of [`contents`] before the body: headroom, names and header.
    const FRONT: usize = LARGE_PUBLISH_HEADROOM + 4 + 14;

    fn contents(body_size: usize) -> Contents {
        let mut contents = Contents::default();
        let method = PublishMethod { exchange: b"x", routing_key: b"key", mandatory: true, immediate: false };
        contents.start(1, &method);
        let header = [&[0, 60, 0, 0][..], &(body_size as u64).to_be_bytes(), &[0, 0]].concat();
        assert_eq!(contents.take_header(1, &header, u64::MAX), Ok(None));
        contents
    }

    #[test]
    fn memory_grows_with_received_bytes_not_with_the_announced_size() {
        let mut contents = contents(CLAIMED);
        for received in (1..).map(|pieces| pieces * 4096).take_while(|received| *received <= CLAIMED) {
            contents.append(1, &[7; 4096]);
            let capacity = contents.incomplete[&1].bytes.capacity();
            assert!(
                capacity <= 8 * received.max(GRADUAL_GROWTH_BYTES_MIN) + 1024,
                "{capacity} for {received}"
            );
            assert_eq!(contents.incomplete_bytes(), FRONT + received);
        }
        assert!(contents.is_complete(1));
        let mut complete = contents.finish(1, Content::default());
        assert_eq!((contents.incomplete_bytes(), complete.bytes.capacity()), (0, complete.bytes.len()));
        let large = complete.take_large(1).unwrap();
        let publish = large.publish();
        assert_eq!(
            (publish.exchange, publish.routing_key, publish.header.len()),
            (&b"x"[..], &b"key"[..], 14)
        );
        assert_eq!((publish.mandatory, publish.body.len(), publish.body[CLAIMED - 1]), (true, CLAIMED, 7));
        let bytes = large.into_bytes();
        assert!(bytes[LARGE_PUBLISH_HEADROOM..].starts_with(b"xkey\0\x3c"));
    }

    #[test]
    fn discarded_and_small_contents_release_their_memory() {
        let mut contents = contents(LARGE_BODY_BYTES - 1);
        contents.append(1, &[7; LARGE_BODY_BYTES - 1]);
        assert!(contents.finish(1, Content::default()).take_large(1).is_none());
        let mut contents = self::contents(10);
        contents.append(1, &[7; 9]);
        assert_eq!(contents.incomplete_bytes(), FRONT + 9);
        contents.remove(1);
        contents.remove(2);
        assert_eq!(contents.incomplete_bytes(), 0);
    }

    #[test]
    fn headers_without_a_body_count_as_memory() {
        let mut contents = Contents::default();
        let method =
            PublishMethod { exchange: b"x", routing_key: b"key", mandatory: false, immediate: false };
        let header = [&[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1][..], &[0; 100_000]].concat();
        for channel in 1..=10 {
            contents.start(channel, &method);
            assert_eq!(contents.take_header(channel, &header, u64::MAX), Ok(None));
        }
        assert!(contents.incomplete_bytes() > 1_000_000);
        (1..=9).for_each(|channel| drop(contents.remove(channel)));
        contents.append(10, b"1");
        contents.finish(10, Content::default());
        assert_eq!(contents.incomplete_bytes(), 0);
    }
}
