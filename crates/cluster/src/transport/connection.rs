//! Reads and writes one connection to another node.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::{Error, ErrorKind, IoSlice};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use warren_node::base::mailbox::Mailbox;

use super::LinkContext;
use super::fragments::{FRAGMENT_BYTES_MAX, Overtaking, ReceiveBuffer, fragment_header};
use super::link_handshake::Stream;
use super::node::Peer;
use crate::peer::PeerMessage;
use crate::queue_requests::QueueHome;
use crate::transport::wire::{FrameBuffer, SLICES_MAX, decode, encode};

/// Approximate size of a write that combines several frames.
const WRITE_BYTES: usize = 128 * 1024;

/// Size of a read. It grows while reads fill the buffer.
const READ_BYTES_MIN: usize = 16 * 1024;
const READ_BYTES_MAX: usize = 256 * 1024;

/// Messages that were taken from the outbox and are not written yet, with their size.
type Backlog = VecDeque<(PeerMessage, usize)>;

/// A connection to another node, shared with its senders.
#[derive(Debug)]
pub(super) struct Connection {
    /// Messages that may overtake others.
    pub(super) priority_outbox: Mailbox<PeerMessage>,
    /// All other messages, with their size.
    pub(super) outbox: Mailbox<(PeerMessage, usize)>,
    /// Size of all messages in `outbox`, including those being written.
    pub(super) outbox_bytes: AtomicUsize,
    /// Size of the forwarded requests among them, except a large one that is being written.
    pub(super) forwarded_bytes: AtomicUsize,
    /// Reason why the connection must close.
    reason: OnceLock<&'static str>,
    ended: Notify,
    /// Set by each read, cleared by `watch`.
    has_received: AtomicBool,
    /// Whether nothing has been received for a while.
    is_silent: AtomicBool,
}

impl Connection {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            priority_outbox: Mailbox::new(usize::MAX),
            outbox: Mailbox::new(usize::MAX),
            outbox_bytes: AtomicUsize::new(0),
            forwarded_bytes: AtomicUsize::new(0),
            reason: OnceLock::new(),
            ended: Notify::new(),
            has_received: AtomicBool::new(true),
            is_silent: AtomicBool::new(false),
        })
    }

    pub(super) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Relaxed)
    }

    /// Closes the connection. Messages sent afterwards are lost.
    pub(super) fn end(&self, reason: &'static str) {
        if self.reason.set(reason).is_ok() {
            self.ended.notify_one();
        }
    }

    /// Reads and writes until the connection closes, and reports the lost link. Returns the reason.
    pub(super) async fn run(self: &Arc<Self>, context: &LinkContext, peer: &Peer, stream: Stream) -> Error {
        let _guard = LinkDownGuard(self, context, peer);
        let (reader, writer) = tokio::io::split(stream);
        // `try_join!` polls them in turns. With a fixed order, a busy direction could use up the task's budget each time.
        let Err(reason) = tokio::try_join!(
            self.read(context, peer, reader),
            self.write(context, writer),
            self.watch(context)
        );
        reason
    }

    async fn read(
        self: &Arc<Self>,
        context: &LinkContext,
        peer: &Peer,
        mut reader: ReadHalf<Stream>,
    ) -> Result<Infallible, Error> {
        let mut received = ReceiveBuffer::default();
        let mut messages = Vec::new();
        let mut read_bytes = READ_BYTES_MIN;
        loop {
            let backing = received.bytes.capacity();
            while let Some((frame, backing)) = received.next(backing, context.options.message_bytes_max)? {
                let message = decode(&frame, backing)
                    .map_err(|_| Error::new(ErrorKind::InvalidData, "the node sent a malformed message"))?;
                messages.extend(message);
            }
            if !messages.is_empty() && !peer.deliver(self, &mut messages, &*context.incoming) {
                return Err(self.end_reason());
            }
            received.bytes.reserve(received.missing_bytes().max(read_bytes));
            let count = reader.read_buf(&mut received.bytes).await?;
            if count == 0 {
                return Err(Error::new(ErrorKind::UnexpectedEof, "the node closed the connection"));
            }
            self.has_received.store(true, Ordering::Relaxed);
            if count >= READ_BYTES_MAX {
                // As for the fragments that are written.
                tokio::task::yield_now().await;
            }
            read_bytes = if count >= read_bytes { READ_BYTES_MAX } else { count.next_power_of_two() };
            read_bytes = read_bytes.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        }
    }

    async fn write(&self, context: &LinkContext, mut writer: WriteHalf<Stream>) -> Result<Infallible, Error> {
        let (mut priority, mut normal, mut frames) = (Vec::new(), Vec::new(), FrameBuffer::default());
        let (mut backlog, mut is_quiet) = (Backlog::new(), true);
        let mut tick = ticks(context);
        loop {
            tokio::select! {
                biased;
                () = self.priority_outbox.wait_until_filled() => {}
                () = self.outbox.wait_until_filled() => {}
                _ = tick.tick() => {
                    if std::mem::replace(&mut is_quiet, true) {
                        encode(None, &mut frames);
                    }
                }
            }
            // Let other ready tasks add messages for the same node, so that one write contains them all.
            tokio::task::yield_now().await;
            self.outbox.take(&mut normal);
            // The outbox may have rejected a message, and later ones must not be sent without it.
            if self.reason.get().is_some() {
                return Err(self.end_reason());
            }
            is_quiet &= !self.encode_priority_messages(&mut priority, &mut frames) & normal.is_empty();
            backlog.extend(normal.drain(..));
            let mut sent = SentBytes::default();
            while let Some((message, weight)) = backlog.pop_front() {
                let is_large = weight > FRAGMENT_BYTES_MAX;
                if is_large || frames.len() >= WRITE_BYTES {
                    write_out(&mut frames, &mut writer).await?;
                    self.subtract_sent(context, std::mem::take(&mut sent));
                }
                if !is_large && frames.len() == 0 {
                    self.encode_priority_messages(&mut priority, &mut frames);
                }
                encode(Some(&message), &mut frames);
                sent.add(&message, weight);
                let home = message.home();
                drop(message);
                if is_large {
                    // A large request stops counting now. It could fill `forwarded_bytes_max` alone, and the queue
                    // clients would then hold back the small requests that should pass it.
                    self.subtract_forwarded(context, std::mem::take(&mut sent.forwarded_bytes));
                    self.write_fragmented(context, &mut frames, home, &mut backlog, &mut writer).await?;
                }
            }
            write_out(&mut frames, &mut writer).await?;
            self.subtract_sent(context, sent);
            writer.flush().await?;
        }
    }

    fn subtract_sent(&self, context: &LinkContext, sent: SentBytes) {
        self.outbox_bytes.fetch_sub(sent.bytes, Ordering::AcqRel);
        self.subtract_forwarded(context, sent.forwarded_bytes);
    }

    fn subtract_forwarded(&self, context: &LinkContext, bytes: usize) {
        let (before, max) =
            (self.forwarded_bytes.fetch_sub(bytes, Ordering::AcqRel), context.options.forwarded_bytes_max);
        if before >= max && before - bytes < max {
            context.incoming.capacity_available();
        }
    }

    /// Writes a large message for `home` in fragments. Priority messages and small ones for other homes go between them.
    ///
    /// The small ones get half of the link at most. Otherwise they could hold up the large one for seconds, and behind it
    /// the messages without a home, which renew the lease for the metadata.
    async fn write_fragmented(
        &self,
        context: &LinkContext,
        frames: &mut FrameBuffer,
        home: Option<QueueHome>,
        backlog: &mut Backlog,
        writer: &mut WriteHalf<Stream>,
    ) -> Result<(), Error> {
        let (mut remaining, mut between) = (frames.len(), FrameBuffer::default());
        let (mut overtaking, mut later) = (Overtaking::behind(home), std::mem::take(backlog));
        while remaining > 0 {
            self.encode_priority_messages(&mut Vec::new(), &mut between);
            let mut new = Vec::new();
            self.outbox.take(&mut new);
            later.extend(new);
            if self.reason.get().is_some() {
                return Err(self.end_reason());
            }
            let mut sent = SentBytes::default();
            while sent.bytes < FRAGMENT_BYTES_MAX
                && let Some((message, weight)) = later.pop_front()
            {
                if overtaking.allows(&message, weight) {
                    encode(Some(&message), &mut between);
                    sent.add(&message, weight);
                } else {
                    backlog.push_back((message, weight));
                }
                // Heartbeats must not wait for many small messages either.
                if between.len() >= WRITE_BYTES {
                    write_out(&mut between, writer).await?;
                    self.encode_priority_messages(&mut Vec::new(), &mut between);
                }
            }
            write_out(&mut between, writer).await?;
            self.subtract_sent(context, sent);
            let bytes = remaining.min(FRAGMENT_BYTES_MAX);
            writer.write_all(&fragment_header(bytes)).await?;
            write(frames, bytes, writer).await?;
            remaining -= bytes;
            // A socket that is always ready would let this task keep its thread for many megabytes.
            tokio::task::yield_now().await;
        }
        backlog.append(&mut later);
        frames.clear(READ_BYTES_MAX);
        Ok(())
    }

    /// Encodes the waiting priority messages. Returns false if there are none. `list` is an empty buffer for
    /// reuse.
    fn encode_priority_messages(&self, list: &mut Vec<PeerMessage>, frames: &mut FrameBuffer) -> bool {
        self.priority_outbox.take(list);
        let is_any = !list.is_empty();
        list.drain(..).for_each(|message| encode(Some(&message), frames));
        is_any
    }

    /// Waits until the connection must close, or nothing has been received for too long. Counts timer ticks,
    /// so that pauses of this process itself are ignored.
    async fn watch(&self, context: &LinkContext) -> Result<Infallible, Error> {
        let every = context.options.ping_interval;
        let mut tick = ticks(context);
        let mut silence = Duration::ZERO;
        loop {
            tokio::select! {
                biased;
                () = self.ended.notified() => return Err(self.end_reason()),
                _ = tick.tick() => {}
            }
            silence = if self.has_received.swap(false, Ordering::Relaxed) {
                Duration::ZERO
            } else {
                silence + every
            };
            let is_silent = silence >= context.options.unresponsive_after;
            if self.is_silent.swap(is_silent, Ordering::Relaxed) != is_silent {
                context.incoming.responsiveness_changed();
            }
            if silence >= context.options.link_timeout {
                return Err(Error::new(ErrorKind::TimedOut, "timed out waiting for data from the node"));
            }
        }
    }

    fn end_reason(&self) -> Error {
        Error::other(self.reason.get().copied().unwrap_or("the link was replaced by a new connection"))
    }
}

fn ticks(context: &LinkContext) -> Interval {
    let every = context.options.ping_interval;
    let mut ticks = tokio::time::interval_at(Instant::now() + context.options.clock.until_next(every), every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Size of the messages that have left the outbox.
#[derive(Default)]
struct SentBytes {
    bytes: usize,
    forwarded_bytes: usize,
}

impl SentBytes {
    fn add(&mut self, message: &PeerMessage, bytes: usize) {
        self.bytes += bytes;
        self.forwarded_bytes += if matches!(message, PeerMessage::Requests(_)) { bytes } else { 0 };
    }
}

/// Reports the lost link when dropped.
struct LinkDownGuard<'a>(&'a Arc<Connection>, &'a LinkContext, &'a Peer);

impl Drop for LinkDownGuard<'_> {
    fn drop(&mut self) {
        self.2.down(self.0, &*self.1.incoming);
    }
}

async fn write_out(frames: &mut FrameBuffer, writer: &mut WriteHalf<Stream>) -> Result<(), Error> {
    write(frames, frames.len(), writer).await?;
    frames.clear(READ_BYTES_MAX);
    Ok(())
}

/// Writes the next `bytes` bytes of the frames.
async fn write(
    frames: &mut FrameBuffer,
    mut bytes: usize,
    writer: &mut WriteHalf<Stream>,
) -> Result<(), Error> {
    while bytes > 0 {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let filled = frames.slices(bytes, &mut slices);
        let count = writer.write_vectored(slices.get(..filled).unwrap_or_default()).await?;
        if count == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        frames.advance(count);
        bytes -= count;
    }
    Ok(())
}
