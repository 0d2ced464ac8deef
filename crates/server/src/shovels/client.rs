//! An AMQP client with one channel. Errors are texts for the operator; each of them ends the connection.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, channel, connection, queue};
use amq_protocol::types::ShortString;
use bytes::BytesMut;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use warren_broker::arguments::text;
use warren_broker::shovel::ShovelEnd;
use warren_protocol::json::table_from_json;
use warren_protocol::method::method_id;
use warren_protocol::outbound::Outbound;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::server_frames::{FRAME_MAX, ServerFrames, ServerInput};
use warren_protocol::uri::AmqpUri;

use warren_node::clients::connection::ByteStream;

pub(crate) const CHANNEL: u16 = 1;

const DEFAULT_HEARTBEAT_S: u16 = 10;
/// The timer ticks twice per heartbeat interval. The peer is dead after two intervals without input.
const SILENT_TICKS_MAX: u8 = 4;
const READ_BYTES_MIN: usize = 4 * 1024;
const READ_BYTES_MAX: usize = 128 * 1024;
/// Capacity that the output buffer keeps after a burst.
const SPARE_OUTPUT_BYTES: usize = 512 * 1024;
/// The frame size with a broker that allows even more.
const NEGOTIATED_FRAME_MAX: u32 = 1024 * 1024;
const FRAME_OVERHEAD_BYTES: u64 = 8;
const REPLY_SUCCESS: u16 = 200;

/// The limits that client and broker have agreed on, and the broker's name.
#[derive(Clone, Debug)]
pub(crate) struct Handshake {
    /// Empty if the broker does not tell it.
    cluster_name: Arc<str>,
    pub(crate) channel_max: u16,
    pub(crate) heartbeat_s: u16,
    frame_max: u32,
}

pub(crate) struct AmqpClient {
    handshake: Handshake,
    /// Whether the stream is a pipe to a connection that other shovels use too.
    is_shared: bool,
    stream: Pin<Box<dyn ByteStream>>,
    received: BytesMut,
    frames: ServerFrames,
    output: Outbound,
    /// Bytes at the beginning of the output that are written already.
    written: usize,
    heartbeat: Option<Interval>,
    silent_ticks: u8,
    is_blocked: bool,
}

impl AmqpClient {
    fn new(stream: Pin<Box<dyn ByteStream>>, handshake: Handshake, is_shared: bool) -> Self {
        Self {
            output: Outbound::new(handshake.frame_max),
            handshake,
            is_shared,
            stream,
            received: BytesMut::new(),
            frames: ServerFrames::default(),
            written: 0,
            heartbeat: None,
            silent_ticks: 0,
            is_blocked: false,
        }
    }

    pub(crate) fn on_shared_connection(pipe: Pin<Box<dyn ByteStream>>, handshake: Handshake) -> Self {
        Self::new(pipe, handshake, true)
    }

    /// Gives up a connection that has just been opened, so that it can be shared.
    pub(crate) fn into_stream(self) -> (Pin<Box<dyn ByteStream>>, Handshake) {
        (self.stream, self.handshake)
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns the broker's name for its cluster, which may be empty.
    pub(crate) fn cluster_name(&self) -> &str {
        &self.handshake.cluster_name
    }

    /// Returns whether a content header or a method of this size can be sent. A larger one would make the broker close the
    /// connection.
    pub(crate) fn fits_one_frame(&self, bytes: usize) -> bool {
        bytes as u64 + FRAME_OVERHEAD_BYTES <= u64::from(self.handshake.frame_max)
    }

    /// Logs in. The broker shows `name` to its operators.
    pub(crate) async fn open(
        stream: Pin<Box<dyn ByteStream>>,
        uri: &AmqpUri,
        name: &str,
    ) -> Result<Self, String> {
        use connection::AMQPMethod::{Open, Start, StartOk, Tune, TuneOk};

        let initial =
            Handshake { cluster_name: "".into(), channel_max: 0, heartbeat_s: 0, frame_max: FRAME_MAX };
        let mut client = Self::new(stream, initial, false);
        client.output.buf.extend_from_slice(b"AMQP\x00\x00\x09\x01");
        let cluster_name = match client.next_method().await? {
            AMQPClass::Connection(Start(start)) => {
                text(&start.server_properties, "cluster_name").unwrap_or_default().into()
            }
            other => return Err(describe_unexpected(&other)),
        };
        client.send(&AMQPClass::Connection(StartOk(login(uri, name)?)));
        let tune = match client.next_method().await? {
            AMQPClass::Connection(Tune(tune)) => tune,
            other => return Err(describe_unexpected(&other)),
        };
        let heartbeat =
            uri.option("heartbeat").and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_HEARTBEAT_S);
        let frame_max =
            if tune.frame_max == 0 { NEGOTIATED_FRAME_MAX } else { tune.frame_max.min(NEGOTIATED_FRAME_MAX) };
        let channel_max = if tune.channel_max == 0 { u16::MAX } else { tune.channel_max };
        client.handshake = Handshake { cluster_name, channel_max, heartbeat_s: heartbeat, frame_max };
        client.output.set_frame_max(frame_max);
        client.heartbeat = (heartbeat > 0).then(|| heartbeat_timer(heartbeat));
        client.send(&AMQPClass::Connection(TuneOk(connection::TuneOk { channel_max, frame_max, heartbeat })));
        client
            .call(AMQPClass::Connection(Open(connection::Open { virtual_host: uri.vhost().into() })))
            .await?;
        Ok(client)
    }

    pub(crate) async fn open_channel(&mut self) -> Result<(), String> {
        self.call(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))).await
    }

    /// Closes the connection. The channel comes first, because its reply proves that the broker has processed the
    /// acknowledgements.
    pub(crate) async fn close(mut self) -> Result<(), String> {
        let close = channel::Close { reply_code: REPLY_SUCCESS, ..channel::Close::default() };
        self.call(AMQPClass::Channel(channel::AMQPMethod::Close(close))).await?;
        if self.is_shared {
            return Ok(());
        }
        let close = connection::Close { reply_code: REPLY_SUCCESS, ..connection::Close::default() };
        self.call(AMQPClass::Connection(connection::AMQPMethod::Close(close))).await
    }

    /// Declares the queue of an end unless it exists, in which case its arguments do not matter.
    pub(crate) async fn ensure_queue(
        &mut self,
        end: &ShovelEnd,
        name: &ShortString,
    ) -> Result<queue::DeclareOk, String> {
        self.probe_queue(name);
        match self.next_reply().await? {
            Ok(AMQPClass::Queue(queue::AMQPMethod::DeclareOk(found))) => Ok(found),
            Ok(other) => Err(describe_unexpected(&other)),
            Err(close) if is_not_found(&close) && !end.is_predeclared => {
                let (queue, durable, arguments) =
                    (name.clone(), !end.is_transient, end.queue_arguments.clone());
                self.declare_queue(queue::Declare { queue, durable, arguments, ..Default::default() }).await
            }
            Err(close) => Err(close.reply_text.to_string()),
        }
    }

    /// Waits for the reply to a request that the broker may refuse. After a refusal, the channel is open again.
    pub(super) async fn next_reply(&mut self) -> Result<Result<AMQPClass, channel::Close>, String> {
        match self.next_method().await? {
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                self.send(&AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {})));
                self.open_channel().await.map(|()| Err(close))
            }
            reply => close_reason(&reply).map_or(Ok(Ok(reply)), Err),
        }
    }

    pub(crate) async fn declare_queue(
        &mut self,
        declare: queue::Declare,
    ) -> Result<queue::DeclareOk, String> {
        self.send(&AMQPClass::Queue(queue::AMQPMethod::Declare(declare)));
        match self.next_method().await? {
            AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared)) => Ok(declared),
            other => Err(describe_unexpected(&other)),
        }
    }

    /// Queues a passive `queue.declare`.
    pub(crate) fn probe_queue(&mut self, name: &ShortString) {
        let declare = queue::Declare { queue: name.clone(), passive: true, ..queue::Declare::default() };
        self.send(&AMQPClass::Queue(queue::AMQPMethod::Declare(declare)));
    }

    /// Sends a method and waits for its reply, which must have the next method ID. Discards other input.
    pub(crate) async fn call(&mut self, request: AMQPClass) -> Result<(), String> {
        self.send(&request);
        let (class, method) = method_id(&request);
        loop {
            let reply = self.next_method().await?;
            if method_id(&reply) == (class, method + 1) {
                return Ok(());
            }
            close_reason(&reply).map_or(Ok(()), Err)?;
        }
    }

    /// Queues a method.
    pub(crate) fn send(&mut self, method: &AMQPClass) {
        self.output.method(if matches!(method, AMQPClass::Connection(_)) { 0 } else { CHANNEL }, method);
    }

    pub(crate) fn output(&mut self) -> &mut Outbound {
        &mut self.output
    }

    /// Lets messages up to this size be received. Until then, the broker cannot make this client keep any.
    pub(crate) fn accept_messages(&mut self, bytes_max: usize) {
        self.frames.content_bytes_max = bytes_max;
    }

    /// Returns the memory for input that is not taken yet.
    pub(super) fn incomplete_bytes(&self) -> usize {
        self.received.len() + self.frames.incomplete_bytes()
    }

    /// Returns whether the broker has stopped reading because of a resource alarm.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Returns the next input that has been received.
    pub(crate) fn next_input(&mut self) -> Result<Option<ServerInput>, String> {
        use connection::AMQPMethod::{Blocked, Unblocked};

        loop {
            match self.frames.next(&mut self.received)? {
                Some(ServerInput::Method(AMQPClass::Connection(Blocked(_)))) => self.is_blocked = true,
                Some(ServerInput::Method(AMQPClass::Connection(Unblocked(_)))) => self.is_blocked = false,
                input => return Ok(input),
            }
        }
    }

    pub(super) async fn next_method(&mut self) -> Result<AMQPClass, String> {
        loop {
            match self.next_input()? {
                Some(ServerInput::Method(method)) => return Ok(method),
                Some(_) => {}
                None => poll_fn(|cx| self.poll_io(cx, true)).await.map_err(|error| error.to_string())?,
            }
        }
    }

    /// Writes output, sends heartbeats, and reads if `may_read` is set. Is ready if any of them made progress.
    pub(crate) fn poll_io(&mut self, cx: &mut Context<'_>, may_read: bool) -> Poll<io::Result<()>> {
        let has_ticked = self.try_heartbeat(cx, may_read)?;
        let written = self.try_write(cx);
        // Input comes before a write error, because it may contain the reason why the broker has closed the socket.
        let has_read = may_read && self.try_read(cx)?;
        if has_read || written? || has_ticked { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn try_heartbeat(&mut self, cx: &mut Context<'_>, may_read: bool) -> io::Result<bool> {
        if self.heartbeat.as_mut().is_none_or(|timer| timer.poll_tick(cx).is_pending()) {
            return Ok(false);
        }
        if self.output.length() == 0 {
            self.output.heartbeat();
        }
        self.silent_ticks += u8::from(may_read);
        if self.silent_ticks > SILENT_TICKS_MAX {
            Err(io::Error::other("missed heartbeats"))
        } else {
            Ok(true)
        }
    }

    fn try_write(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let (buffer, written_before) = (&mut self.output.buf, self.written);
        while let Some(rest) = buffer.get(self.written..).filter(|rest| !rest.is_empty()) {
            match self.stream.as_mut().poll_write(cx, rest)? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(count) => self.written += count,
                Poll::Pending => break,
            }
        }
        // TLS has a buffer too. If it is not empty yet, the next call continues.
        let _ = self.stream.as_mut().poll_flush(cx)?;
        let has_written = self.written > written_before;
        if self.written > buffer.len() / 2 {
            buffer.drain(..std::mem::take(&mut self.written));
            buffer.shrink_to(SPARE_OUTPUT_BYTES);
        }
        Ok(has_written)
    }

    fn try_read(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        if self.received.capacity() - self.received.len() < READ_BYTES_MIN {
            self.received.reserve(if self.is_shared { 4 * READ_BYTES_MIN } else { READ_BYTES_MAX });
        }
        match pin!(self.stream.read_buf(&mut self.received)).poll(cx)? {
            Poll::Ready(0) => Err(io::Error::other("the broker closed the connection")),
            Poll::Ready(_) => {
                self.silent_ticks = 0;
                Ok(true)
            }
            Poll::Pending => Ok(false),
        }
    }
}

fn login(uri: &AmqpUri, name: &str) -> Result<connection::StartOk, String> {
    let (user, password) = uri.login();
    let is_external = uri.option("auth_mechanism").is_some_and(|name| name.eq_ignore_ascii_case("external"));
    let properties = json!({
        "product": "Warren",
        "version": env!("CARGO_PKG_VERSION"),
        "connection_name": name,
        "capabilities": {
            "authentication_failure_close": true,
            "connection.blocked": true,
            "consumer_cancel_notify": true,
            "uncounted_requeues": true,
        },
    });
    Ok(connection::StartOk {
        client_properties: table_from_json(&properties)?,
        mechanism: if is_external { "EXTERNAL" } else { "PLAIN" }.into(),
        response: if is_external { String::new() } else { format!("\0{user}\0{password}") }.into(),
        locale: "en_US".into(),
    })
}

fn heartbeat_timer(interval_s: u16) -> Interval {
    let period = Duration::from_secs(interval_s.into()) / 2;
    let mut timer = tokio::time::interval_at(Instant::now() + period, period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Returns the error for a method that the caller did not expect, which is usually a close.
pub(crate) fn describe_unexpected(method: &AMQPClass) -> String {
    close_reason(method).unwrap_or_else(|| format!("unexpected method {:?}", method_id(method)))
}

pub(super) fn is_not_found(close: &channel::Close) -> bool {
    close.reply_code == ReplyCode::NotFound.id()
}

fn close_reason(method: &AMQPClass) -> Option<String> {
    match method {
        AMQPClass::Connection(connection::AMQPMethod::Close(close)) => Some(close.reply_text.to_string()),
        AMQPClass::Channel(channel::AMQPMethod::Close(close)) => Some(close.reply_text.to_string()),
        _ => None,
    }
}
