//! Parser for the byte stream of a client. It splits the stream into frames, decodes methods and assembles
//! messages.

use amq_protocol::protocol::AMQPClass;
use memchr::memmem;

use super::connection::Limits;
use super::content::{Content, Contents};
pub use super::content::{LARGE_BODY_BYTES, LARGE_PUBLISH_HEADROOM, LargePublish};
use super::error::{AmqpError, MethodId};
use super::fast_path;
use super::frame::{self, Head, frame_error, unexpected_frame};
use super::frame_templates::FrameTemplate;
use super::method::{self, BASIC_PUBLISH};
use super::translation::Request;

/// Minimum payload of body frames that are consumed in parts as they arrive, in bytes. Smaller ones are
/// consumed when they are complete.
const PARTIAL_BODY_FRAME_BYTES_MIN: usize = 8 * 1024;

/// `connection.close-ok` as bytes. After an error in the stream, the parser only looks for this frame.
const CLOSE_OK_FRAME: [u8; 12] = [frame::METHOD, 0, 0, 0, 0, 0, 4, 0, 10, 0, 51, frame::END];

/// A complete and well-formed input. The connection decides whether it is allowed now.
#[derive(Clone, Debug, PartialEq)]
pub enum Input<'a> {
    /// The first 8 bytes of the stream, whether they are valid or not.
    Preamble([u8; 8]),
    /// A heartbeat on channel 0.
    Heartbeat,
    /// Any method without a variant below.
    Method {
        channel: u16,
        /// Boxed, because inputs are moved often, and methods are large and rare.
        method: Box<AMQPClass>,
    },
    /// A request of a translator.
    Request { channel: u16, request: Box<Request> },
    /// A complete publish.
    Publish(Publish<'a>),
    /// The method of a publish whose content is incomplete. The owner can reject the publish before its
    /// content is buffered.
    PublishStarted { channel: u16 },
    /// The header of a publish whose body exceeds the configured limit. The body is skipped.
    TooLarge {
        channel: u16,
        /// The body size in bytes.
        size: u64,
    },
    /// A complete publish in a buffer of its own: one with a large body, or a copy from [`Self::into_owned`].
    LargePublish(Box<LargePublish>),
    /// `basic.ack`. `multiple` settles all deliveries up to and including the tag.
    Ack { channel: u16, tag: u64, multiple: bool },
    /// `basic.nack`.
    Nack { channel: u16, tag: u64, multiple: bool, requeue: bool },
    /// `basic.reject`.
    Reject { channel: u16, tag: u64, requeue: bool },
}

impl Input<'_> {
    /// Returns the channel; 0 for inputs without one.
    #[inline]
    #[must_use]
    pub fn channel(&self) -> u16 {
        match self {
            Self::Preamble(_) | Self::Heartbeat => 0,
            Self::Publish(publish) => publish.channel,
            Self::LargePublish(publish) => publish.channel(),
            Self::Method { channel, .. }
            | Self::Request { channel, .. }
            | Self::PublishStarted { channel }
            | Self::TooLarge { channel, .. }
            | Self::Ack { channel, .. }
            | Self::Nack { channel, .. }
            | Self::Reject { channel, .. } => *channel,
        }
    }

    /// Returns the publish if this input is a complete one, of any size.
    #[must_use]
    pub fn publish(&self) -> Option<Publish<'_>> {
        match self {
            Self::Publish(publish) => Some(*publish),
            Self::LargePublish(publish) => Some(publish.publish()),
            _ => None,
        }
    }

    /// Returns whether this is the last input of a publish, which may be too large.
    #[must_use]
    pub fn ends_publish(&self) -> bool {
        matches!(self, Self::Publish(_) | Self::LargePublish(_) | Self::TooLarge { .. })
    }

    /// Returns class ID and method ID for a close that this input causes; `(0, 0)` if it is not a method.
    #[must_use]
    #[inline]
    pub fn method_id(&self) -> MethodId {
        match self {
            Self::Preamble(_) | Self::Heartbeat | Self::Request { .. } => (0, 0),
            Self::Method { method, .. } => method::method_id(method),
            Self::Publish(_)
            | Self::PublishStarted { .. }
            | Self::LargePublish(_)
            | Self::TooLarge { .. } => BASIC_PUBLISH,
            Self::Ack { .. } => method::BASIC_ACK,
            Self::Nack { .. } => method::BASIC_NACK,
            Self::Reject { .. } => method::BASIC_REJECT,
        }
    }

    /// Returns the input without a reference to the received bytes. A publish is copied.
    #[must_use]
    pub fn into_owned(self) -> Input<'static> {
        match self {
            Self::Publish(publish) => Input::LargePublish(Box::new(LargePublish::copy_of(&publish))),
            Self::Preamble(inner) => Input::Preamble(inner),
            Self::Heartbeat => Input::Heartbeat,
            Self::Method { channel, method } => Input::Method { channel, method },
            Self::Request { channel, request } => Input::Request { channel, request },
            Self::PublishStarted { channel } => Input::PublishStarted { channel },
            Self::TooLarge { channel, size } => Input::TooLarge { channel, size },
            Self::LargePublish(inner) => Input::LargePublish(inner),
            Self::Ack { channel, tag, multiple } => Input::Ack { channel, tag, multiple },
            Self::Nack { channel, tag, multiple, requeue } => Input::Nack { channel, tag, multiple, requeue },
            Self::Reject { channel, tag, requeue } => Input::Reject { channel, tag, requeue },
        }
    }
}

/// A publish, borrowed from the read buffer or from the buffer in which its frames were collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The channel, which is never 0.
    pub channel: u16,
    /// The name of the exchange, valid UTF-8.
    pub exchange: &'a [u8],
    /// The routing key, valid UTF-8.
    pub routing_key: &'a [u8],
    /// Whether the message is returned if it reaches no queue.
    pub mandatory: bool,
    /// Not supported, as in RabbitMQ.
    pub immediate: bool,
    /// The payload of the content header, unchanged: at least 14 bytes, the properties not validated.
    pub header: &'a [u8],
    pub body: &'a [u8],
}

/// Result of one parsing step.
#[derive(Debug, PartialEq)]
pub struct ParseStep<'a> {
    /// Number of bytes consumed; 0 if more are needed.
    pub consumed: usize,
    /// The parsed input. If `None` and `consumed` is not 0, call again with the rest.
    pub input: Option<Input<'a>>,
}

/// An error after which the stream cannot be parsed any further.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InboundError {
    /// Close the connection with this hard error, caused by the method with this ID.
    Amqp(AmqpError, MethodId),
    /// Close the socket without a method. The reason is for the log.
    Silent(&'static str),
}

impl From<(AmqpError, MethodId)> for InboundError {
    fn from((error, cause): (AmqpError, MethodId)) -> Self {
        Self::Amqp(error, cause)
    }
}

/// Parser for the stream of one connection.
///
/// After an error it skips everything up to a `connection.close-ok`, so the caller can continue reading as
/// before.
#[derive(Debug)]
pub struct Inbound {
    mode: Mode,
    /// Largest payload accepted, in bytes. Like RabbitMQ, this allows eight bytes more than frame-max.
    payload_max: usize,
    body_max: u64,
    is_tuned: bool,
    is_translated: bool,
    contents: Contents,
    /// The content from which the last publish was borrowed, if its frames were collected.
    last_content: Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Preamble,
    Frames,
    /// Inside a body frame that is consumed in parts. `left` payload bytes and the end octet are missing.
    PartialBodyFrame {
        channel: u16,
        left: usize,
    },
    AwaitingCloseOk,
}

impl Inbound {
    /// Creates a parser that expects the protocol header and applies the limits before the login.
    #[must_use]
    pub fn new(limits: &Limits) -> Self {
        Self {
            mode: Mode::Preamble,
            payload_max: limits.pre_login_frame_max as usize,
            body_max: limits.body_max,
            is_tuned: false,
            is_translated: false,
            contents: Contents::default(),
            last_content: Content::default(),
        }
    }

    /// Creates a parser that also accepts the requests of a translator.
    #[must_use]
    pub fn for_translator(limits: &Limits) -> Self {
        Self { is_translated: true, ..Self::new(limits) }
    }

    /// Sets the negotiated frame-max in bytes. From now on all channels may be used.
    pub fn set_frame_max(&mut self, frame_max: u32) {
        self.payload_max = frame_max as usize;
        self.is_tuned = true;
    }

    /// Parses the next input. `bytes` must contain everything read and not consumed so far.
    ///
    /// # Errors
    /// If the peer violates the framing or the order of a message's frames.
    // Inlined because otherwise the result is copied twice, which takes a third of the time for a publish.
    #[inline(always)]
    pub fn next<'a>(&'a mut self, bytes: &'a [u8]) -> Result<ParseStep<'a>, InboundError> {
        if self.mode == Mode::Frames
            && self.is_tuned
            && let Some((consumed, input)) = fast_path::parse_input(bytes, self.payload_max, self.body_max)
            && self.contents.is_free(input.channel())
        {
            return Ok(ParseStep { consumed, input: Some(input) });
        }
        self.step(bytes)
    }

    /// Recycles the buffer of the last message. Call this when all inputs have been handled.
    #[inline]
    pub fn recycle_content(&mut self) {
        if self.last_content.has_buffer() {
            self.contents.keep_spare(std::mem::take(&mut self.last_content));
        }
    }

    /// Frees all buffers that an idle connection does not need.
    pub fn release_memory(&mut self) {
        self.contents.release_spare();
        self.last_content = Content::default();
    }

    /// Frees the bodies of incomplete messages, and treats all further ones as too large. For an owner that has closed
    /// the connection. Returns the number of publishes that will yield no input because of this.
    pub fn skip_bodies(&mut self) -> u64 {
        self.body_max = 0;
        self.contents.skip_bodies()
    }

    /// Discards incomplete messages and skips everything up to `connection.close-ok`.
    fn skip_to_close_ok(&mut self) {
        self.mode = Mode::AwaitingCloseOk;
        self.contents = Contents::default();
    }

    /// Returns a template of the publish that [`Self::next`] has just parsed from `frames`. It recognises
    /// publishes that differ only in the body.
    #[must_use]
    pub fn frame_template(&self, frames: &[u8]) -> Option<FrameTemplate> {
        FrameTemplate::from_frames(frames, self.payload_max, self.body_max)
    }

    /// Returns whether publishes may be recognised by a template instead of [`Self::next`]: no frame and no
    /// message is incomplete. The caller must ensure that the checks made for the first such publish are
    /// still valid.
    #[must_use]
    pub fn is_between_inputs(&self) -> bool {
        self.mode == Mode::Frames && self.contents.is_empty()
    }

    /// Returns the memory used by incomplete publishes, in bytes.
    #[must_use]
    pub fn incomplete_bytes(&self) -> usize {
        self.contents.incomplete_bytes()
    }

    /// Returns whether `bytes` begin with a publish or a part of one. Returns false if they are too short to
    /// decide.
    #[must_use]
    pub fn continues_with_publish(&self, bytes: &[u8]) -> bool {
        let Some(head) = Head::parse(bytes) else {
            return matches!(self.mode, Mode::PartialBodyFrame { .. });
        };
        match self.mode {
            Mode::PartialBodyFrame { .. } => true,
            Mode::Frames if head.kind == frame::METHOD => {
                let ids = bytes.get(frame::HEAD_LENGTH..).and_then(method::split).map(|(id, _)| id);
                ids == Some(BASIC_PUBLISH)
            }
            Mode::Frames => !self.contents.is_free(head.channel),
            Mode::Preamble | Mode::AwaitingCloseOk => false,
        }
    }

    /// Returns whether `bytes` begin with a small publish whose content header `is_match` accepts. Returns `None` if
    /// more bytes are needed to decide.
    pub fn continues_with_header(&self, bytes: &[u8], is_match: impl Fn(&[u8]) -> bool) -> Option<bool> {
        /// Every peer may send frames of this size.
        const SMALL_BYTES: usize = 4096 - frame::OVERHEAD;
        if !self.is_between_inputs() {
            return Some(false);
        }
        if let Some((_, Input::Publish(publish))) =
            fast_path::parse_input(bytes, SMALL_BYTES, SMALL_BYTES as u64)
        {
            return Some(is_match(publish.header));
        }
        let mut frames = fast_path::Frames { rest: bytes, payload_max: SMALL_BYTES };
        let header = frames.next(frame::METHOD).and_then(|_| frames.next(frame::HEADER));
        let is_incomplete = Head::parse(frames.rest)
            .is_none_or(|head| head.length() <= SMALL_BYTES && frame::payload(frames.rest, &head).is_none());
        if is_incomplete && header.is_none_or(|(_, header)| is_match(header)) { None } else { Some(false) }
    }

    /// Returns whether the complete frames in `bytes` include a `connection.close`.
    #[must_use]
    pub fn contains_connection_close(&self, bytes: &[u8]) -> bool {
        let mut rest = match self.mode {
            Mode::Frames => Some(bytes),
            Mode::PartialBodyFrame { left, .. } => bytes.get(left + 1..),
            Mode::Preamble | Mode::AwaitingCloseOk => None,
        };
        while let Some(bytes) = rest
            && let Some(head) = Head::parse(bytes)
            && let Some((payload, _)) = frame::payload(bytes, &head)
        {
            let id = method::split(payload).map(|(id, _)| id);
            if head.kind == frame::METHOD && head.channel == 0 && id == Some(method::CONNECTION_CLOSE) {
                return true;
            }
            rest = bytes.get(head.length() + frame::OVERHEAD..);
        }
        false
    }

    #[inline(never)]
    fn step<'a>(&'a mut self, bytes: &'a [u8]) -> Result<ParseStep<'a>, InboundError> {
        let outcome = match self.mode {
            Mode::Preamble => Ok(self.preamble(bytes)),
            Mode::Frames => self.frame(bytes),
            Mode::PartialBodyFrame { channel, left } => self.continue_partial_body(channel, left, bytes),
            Mode::AwaitingCloseOk => Ok(find_close_ok(bytes)),
        };
        match outcome {
            Ok((consumed, FrameOutcome::Input(input))) => Ok(ParseStep { consumed, input: Some(input) }),
            Ok((consumed, FrameOutcome::Nothing)) => Ok(ParseStep { consumed, input: None }),
            Ok((consumed, FrameOutcome::CompleteContent(channel))) => {
                self.last_content = self.contents.finish(channel, std::mem::take(&mut self.last_content));
                let input = match self.last_content.take_large(channel) {
                    Some(publish) => Input::LargePublish(Box::new(publish)),
                    None => Input::Publish(self.last_content.publish(channel)),
                };
                Ok(ParseStep { consumed, input: Some(input) })
            }
            Err(error) => {
                self.skip_to_close_ok();
                Err(error)
            }
        }
    }

    fn preamble(&mut self, bytes: &[u8]) -> (usize, FrameOutcome) {
        let Some(header) = bytes.first_chunk::<8>() else { return (0, FrameOutcome::Nothing) };
        self.mode = Mode::Frames;
        (8, FrameOutcome::Input(Input::Preamble(*header)))
    }

    fn frame(&mut self, bytes: &[u8]) -> Result<(usize, FrameOutcome), InboundError> {
        let Some(head) = Head::parse(bytes) else { return Ok((0, FrameOutcome::Nothing)) };
        self.check_size(&head)?;
        let Some((payload, end)) = frame::payload(bytes, &head) else {
            return Ok(self.start_partial_body(&head, bytes));
        };
        check_end(head.kind, payload, end)?;
        Ok((head.length() + frame::OVERHEAD, self.on_frame(&head, payload)?))
    }

    fn check_size(&self, head: &Head) -> Result<(), InboundError> {
        if head.length() <= self.payload_max {
            return Ok(());
        }
        let allowed = self.payload_max.saturating_sub(frame::OVERHEAD);
        let reason = format!("{{frame_too_large,{},{allowed}}}", head.size);
        Err(InboundError::Amqp(frame_error(head.kind, &[], &reason), (0, 0)))
    }

    /// Consumes the beginning of an incomplete body frame if it is large and valid so far.
    fn start_partial_body(&mut self, head: &Head, bytes: &[u8]) -> (usize, FrameOutcome) {
        let channel = head.channel;
        if head.kind != frame::BODY
            || head.length() <= PARTIAL_BODY_FRAME_BYTES_MIN
            || self.contents.check_body(channel, head.length()).is_err()
        {
            return (0, FrameOutcome::Nothing);
        }
        let arrived = bytes.get(frame::HEAD_LENGTH..).unwrap_or_default();
        // The end octet is missing, so these are payload bytes only.
        self.contents.begin_body_frame(channel);
        self.contents.append(channel, arrived);
        self.mode = Mode::PartialBodyFrame { channel, left: head.length().saturating_sub(arrived.len()) };
        (frame::HEAD_LENGTH + arrived.len(), FrameOutcome::Nothing)
    }

    fn continue_partial_body(
        &mut self,
        channel: u16,
        left: usize,
        bytes: &[u8],
    ) -> Result<(usize, FrameOutcome), InboundError> {
        let Some((piece, rest)) = bytes.split_at_checked(left) else {
            self.contents.append(channel, bytes);
            self.mode = Mode::PartialBodyFrame { channel, left: left - bytes.len() };
            return Ok((bytes.len(), FrameOutcome::Nothing));
        };
        self.contents.append(channel, piece);
        self.mode = Mode::PartialBodyFrame { channel, left: 0 };
        let Some(&end) = rest.first() else { return Ok((piece.len(), FrameOutcome::Nothing)) };
        check_end(frame::BODY, self.contents.body_frame(channel), end)?;
        self.mode = Mode::Frames;
        Ok((piece.len() + 1, self.content_progress(channel)))
    }

    fn on_frame(&mut self, head: &Head, payload: &[u8]) -> Result<FrameOutcome, InboundError> {
        let (kind, channel) = (head.kind, head.channel);
        match kind {
            frame::METHOD if payload.len() >= 4 => {}
            frame::HEADER if payload.len() >= super::properties::HEADER_MIN => {}
            frame::BODY => {}
            frame::HEARTBEAT if payload.is_empty() => {}
            frame::TRANSLATION if self.is_translated => {
                let request = Request::decode(payload)
                    .ok_or(InboundError::Silent("invalid request of a translator"))?;
                return Ok(FrameOutcome::Input(Input::Request { channel, request: Box::new(request) }));
            }
            _ => return Err((frame_error(kind, payload, "unknown_frame"), (0, 0)).into()),
        }
        if channel == 0 {
            return self.on_connection(kind, payload);
        }
        if kind == frame::HEARTBEAT || !self.is_tuned {
            return Err((unexpected_frame(kind, payload), (0, 0)).into());
        }
        match kind {
            frame::METHOD => self.on_method(channel, payload),
            frame::HEADER => match self.contents.take_header(channel, payload, self.body_max)? {
                Some(size) => Ok(FrameOutcome::Input(Input::TooLarge { channel, size })),
                None => Ok(self.content_progress(channel)),
            },
            _ => {
                self.contents.check_body(channel, payload.len())?;
                self.contents.append(channel, payload);
                Ok(self.content_progress(channel))
            }
        }
    }

    fn on_connection(&self, kind: u8, payload: &[u8]) -> Result<FrameOutcome, InboundError> {
        match kind {
            frame::METHOD => decode(0, payload),
            frame::HEARTBEAT => Ok(FrameOutcome::Input(Input::Heartbeat)),
            _ => Err((unexpected_frame(kind, payload), (0, 0)).into()),
        }
    }

    fn on_method(&mut self, channel: u16, payload: &[u8]) -> Result<FrameOutcome, InboundError> {
        let Some((id, arguments)) = method::split(payload) else {
            return Err((frame_error(frame::METHOD, payload, "unknown_frame"), (0, 0)).into());
        };
        // A client may abandon an incomplete publish when it answers the broker's `channel.close`.
        if id == method::CHANNEL_CLOSE_OK {
            self.contents.remove(channel);
        }
        self.contents.check_method(channel)?;
        if let Some(input) = fast_path::parse_settlement(channel, id, arguments) {
            return Ok(FrameOutcome::Input(input));
        }
        if id != BASIC_PUBLISH {
            return decode(channel, payload);
        }
        let publish = fast_path::parse_publish_method(arguments)?;
        self.contents.start(channel, &publish);
        Ok(FrameOutcome::Input(Input::PublishStarted { channel }))
    }

    fn content_progress(&mut self, channel: u16) -> FrameOutcome {
        if !self.contents.is_complete(channel) {
            return FrameOutcome::Nothing;
        }
        if self.contents.is_too_large(channel) {
            self.contents.remove(channel);
            return FrameOutcome::Nothing;
        }
        FrameOutcome::CompleteContent(channel)
    }
}

/// Result of handling one frame. A complete content stays in its buffer, so that the publish can be borrowed
/// from there.
enum FrameOutcome {
    Nothing,
    Input(Input<'static>),
    CompleteContent(u16),
}

fn decode(channel: u16, payload: &[u8]) -> Result<FrameOutcome, InboundError> {
    Ok(FrameOutcome::Input(Input::Method { channel, method: Box::new(method::decode(payload)?) }))
}

fn check_end(kind: u8, payload: &[u8], end: u8) -> Result<(), InboundError> {
    if end == frame::END {
        return Ok(());
    }
    let reason = format!("{{invalid_frame_end_marker,{end}}}");
    Err(InboundError::Amqp(frame_error(kind, payload, &reason), (0, 0)))
}

fn find_close_ok(bytes: &[u8]) -> (usize, FrameOutcome) {
    let length = CLOSE_OK_FRAME.len();
    // A client may still send large messages, and skipping them must not delay others.
    let Some(at) = memmem::find(bytes, &CLOSE_OK_FRAME) else {
        return (bytes.len().saturating_sub(length - 1), FrameOutcome::Nothing);
    };
    use amq_protocol::protocol::connection::{AMQPMethod, CloseOk};
    let method = Box::new(AMQPClass::Connection(AMQPMethod::CloseOk(CloseOk {})));
    (at + length, FrameOutcome::Input(Input::Method { channel: 0, method }))
}
