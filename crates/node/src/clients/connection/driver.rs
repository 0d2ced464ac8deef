//! Runs a [translator](warren_protocol::translation) between a client's socket and its connection task.
//!
//! To the task, the driver is a socket that speaks AMQP 0-9-1. It has no task of its own, and reads from one side only while
//! the other has room: the client is read when the task has taken all earlier input, and the task can write while little
//! output waits for the client.
//!
//! Timeouts stay with the task, which takes any bytes for a sign of life. So bytes of one side that give the other nothing,
//! such as the first frames of a large message, become a heartbeat.
//!
//! The driver measures the time that it spends in the translator. When that reaches its budget, it stops between two frames in
//! both directions, until the task has let the other connections run.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use warren_protocol::connection::CloseReason;
use warren_protocol::negotiation::PROTOCOL_HEADER;
use warren_protocol::translation::{BrokerOutput, OutputParser, Translator, Wires};

use super::block::CHECK_INTERVAL_MS;
use super::socket::Socket;
use super::{BUSY_MS, READ_BYTES_MAX, spare_buffer};
use crate::base::clock::Clock;
use crate::base::shared::Shared;

/// The task cannot write while this much output waits for the socket.
const UNWRITTEN_BYTES_MAX: usize = 64 * 1024;
/// The task cannot write while this much output waits for the client's permission.
const WITHHELD_BYTES_MAX: usize = 1024 * 1024;
/// The client is not read while this much output waits. Only replies of the translator itself can reach it. Deliveries must
/// not stop the reading, because many clients read them only after all their publishes are written.
const REPLY_BYTES_MAX: usize = 4 * WITHHELD_BYTES_MAX;
/// The time that a translator may work before other connections have their turn.
const WORK_US_MAX: u64 = 1000;

/// The time that a translator has worked since its connection last gave way.
#[derive(Default)]
struct Work {
    used_us: u64,
    /// The budget is also renewed at this time, so that a quiet connection never waits behind the busy ones.
    renew_at_us: u64,
    /// The time up to which `used_us` is counted.
    counted_us: u64,
}

impl Work {
    fn begin(&mut self, clock: &Clock) {
        self.counted_us = clock.now_us();
        if self.counted_us >= self.renew_at_us && !self.is_used_up() {
            (self.used_us, self.renew_at_us) = (0, self.counted_us + 1000 * BUSY_MS);
        }
    }

    /// Counts the time since the last call, and returns whether another frame may follow.
    fn count(&mut self, clock: &Clock) -> bool {
        let before_us = std::mem::replace(&mut self.counted_us, clock.now_us());
        self.used_us += self.counted_us.saturating_sub(before_us);
        !self.is_used_up()
    }

    fn is_used_up(&self) -> bool {
        self.used_us >= WORK_US_MAX
    }
}

pub struct Driver {
    socket: Socket,
    translator: Box<dyn Translator>,
    wires: Wires,
    /// For the clock.
    shared: Arc<Shared>,
    parser: OutputParser,
    /// Bytes of the client that the translator has not consumed.
    received: Vec<u8>,
    /// `received` may have complete frames, because the budget was used up.
    is_interrupted: bool,
    work: Work,
    /// While the translator waits for the broker: the steady time at which to look whether the client has gone.
    check_at_ms: Option<u64>,
    /// Bytes of the next part for the broker that the task has read.
    taken: usize,
    /// Bytes for the client that the socket has taken.
    written: usize,
    /// The socket has no more input.
    is_ended: bool,
    /// The socket takes no more output.
    is_broken: bool,
}

impl Driver {
    /// `received` has all that was read from the socket so far.
    pub(super) fn new(
        socket: Socket,
        translator: Box<dyn Translator>,
        received: Vec<u8>,
        shared: Arc<Shared>,
    ) -> Self {
        let (mut wires, parser) = (Wires::default(), OutputParser::default());
        wires.broker.buf.extend(PROTOCOL_HEADER);
        Self {
            socket,
            translator,
            wires,
            shared,
            parser,
            received,
            is_interrupted: false,
            work: Work::default(),
            check_at_ms: None,
            taken: 0,
            written: 0,
            is_ended: false,
            is_broken: false,
        }
    }

    pub(super) fn socket(&mut self) -> &mut Socket {
        &mut self.socket
    }

    /// Returns the memory that the output for the client keeps until the socket has taken it.
    pub(super) fn output_bytes(&self) -> usize {
        if self.written < self.wires.client.len() { self.wires.client.len() } else { 0 }
    }

    pub(super) fn has_unread_bytes(&self) -> bool {
        self.wires.broker.length() > 0 || self.is_interrupted || self.socket.has_unread_bytes()
    }

    /// Whether the task must let other connections run, and then call [`Self::begin_turn`].
    pub(super) fn is_turn_over(&self) -> bool {
        self.work.is_used_up()
    }

    pub(super) fn begin_turn(&mut self) {
        self.work.used_us = 0;
    }

    /// Returns the steady time for [`Self::check_client`], while the translator waits for the broker.
    pub(super) fn check_at_ms(&self) -> Option<u64> {
        self.check_at_ms
    }

    /// Ends the input if the translator has waited for the broker for a second, and its client has closed the socket.
    ///
    /// The socket is not read during such a wait, which lasts for minutes if a confirm depends on a node that is down. Its end
    /// would go unnoticed, and its consumers would keep their messages. The second lets the frames take effect that a client
    /// has sent just before it left: it may commit, disconnect and exit at once.
    pub(super) async fn check_client(&mut self, steady_ms: u64) {
        if self.check_at_ms.is_some_and(|at_ms| at_ms <= steady_ms) {
            self.is_ended |= self.socket.is_half_closed().await;
            self.check_at_ms = Some(steady_ms + CHECK_INTERVAL_MS);
        }
    }

    /// Returns the memory for messages that the task has not read yet.
    pub(super) fn incomplete_bytes(&self) -> usize {
        self.received.len() + self.translator.incomplete_bytes() + self.wires.broker.length() - self.taken
    }

    /// Ready when the task can read input, or its end.
    pub(super) fn poll_read_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.wires.broker.length() == 0 && !self.is_ended && !self.translator.has_failed() {
            ready!(self.poll_client(cx));
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_read(&mut self, into: &mut Vec<u8>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        ready!(self.poll_read_ready(cx))?;
        let broker = &mut self.wires.broker;
        let rest = &broker.next_part()[self.taken..];
        let count = rest.len().min(READ_BYTES_MAX);
        into.extend_from_slice(&rest[..count]);
        self.taken += count;
        if count == rest.len() {
            self.taken = 0;
            if broker.has_parts() { broker.finish_part() } else { broker.buf.clear() }
        }
        Poll::Ready(Ok(count))
    }

    /// Returns upcoming input without consuming it.
    pub(super) fn peek(&mut self, cx: &mut Context<'_>) -> &[u8] {
        while self.incomplete_bytes() < READ_BYTES_MAX && !self.is_ended && self.poll_client(cx).is_ready() {}
        &self.wires.broker.next_part()[self.taken..]
    }

    /// Reads and translates once. A pause ends with a write or with the next turn, after which the task polls again.
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_broken && !self.translator.wants_input() {
            // The task writes nothing after a failure, so the answer for which the translator waits will never come.
            self.is_ended = true;
            return Poll::Ready(());
        }
        if !self.translator.wants_input() || self.unwritten_bytes() > REPLY_BYTES_MAX || self.is_turn_over() {
            return Poll::Pending;
        }
        let before = self.wires.broker.length();
        if !self.is_interrupted {
            ready!(self.poll_socket(cx));
        }
        if !self.is_ended {
            self.translate();
            if self.wires.broker.length() == before {
                self.wires.broker.heartbeat();
            }
        }
        Poll::Ready(())
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let _ = ready!(self.socket.poll_read_ready(cx));
        self.received.reserve(spare_buffer::SPARE_BYTES);
        let room = self.received.capacity() - self.received.len();
        match ready!(self.socket.poll_read(&mut self.received, cx)) {
            Ok(count) if count == room => self.received.reserve(READ_BYTES_MAX.min(2 * room)),
            Ok(1..) => {}
            Ok(0) | Err(_) => self.is_ended = true,
        }
        Poll::Ready(())
    }

    fn translate(&mut self) {
        let clock = &self.shared.clock;
        self.wires.now_ms = clock.now_unix_ms();
        self.work.begin(clock);
        let consumed =
            self.translator.receive(&self.received, &mut self.wires, &mut || self.work.count(clock));
        self.received.drain(..consumed);
        self.is_interrupted = !self.work.count(clock) && !self.received.is_empty();
        if self.translator.wants_input() {
            self.check_at_ms = None;
        } else if consumed > 0 || self.check_at_ms.is_none() {
            self.check_at_ms = Some(clock.steady_ms() + CHECK_INTERVAL_MS);
        }
        if self.is_broken {
            self.wires.client.truncate(self.written);
        }
    }

    /// Takes whole frames only. The task writes nothing else, so the next call begins with a frame too.
    pub(super) fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.has_room() {
            self.write_to_client()?;
        }
        self.wires.now_ms = self.shared.clock.now_unix_ms();
        let (mut consumed, before, was_waiting) =
            (0, self.wires.client.len(), !self.translator.wants_input());
        self.work.begin(&self.shared.clock);
        while consumed < bytes.len() && self.has_room() {
            let handle =
                |channel, output: BrokerOutput<'_>| self.translator.handle(channel, output, &mut self.wires);
            consumed += self.parser.next(&bytes[consumed..], handle).ok_or(io::ErrorKind::InvalidData)?;
            self.work.count(&self.shared.clock);
        }
        if consumed == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if was_waiting || !self.translator.wants_input() {
            self.translate();
        } else if self.wires.client.len() == before {
            self.translator.handle(0, BrokerOutput::Heartbeat, &mut self.wires);
        }
        Ok(consumed)
    }

    fn unwritten_bytes(&self) -> usize {
        self.wires.client.len() - self.written
    }

    fn has_room(&self) -> bool {
        self.unwritten_bytes() < UNWRITTEN_BYTES_MAX
            && self.translator.withheld_bytes() < WITHHELD_BYTES_MAX
            && !self.is_turn_over()
    }

    /// Withheld output needs no wake-up here, because only input of the client lets it continue.
    pub(super) fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let _ = self.poll_drain(cx)?;
        if self.has_room() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Ready when the socket has taken all output.
    pub(super) fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            self.write_to_client()?;
            let is_done = self.unwritten_bytes() == 0;
            let result =
                if is_done { self.socket.poll_drain(cx) } else { ready!(self.socket.poll_write_ready(cx)) };
            if is_done || result.is_err() {
                self.is_broken |= result.is_err();
                return Poll::Ready(result);
            }
        }
    }

    fn write_to_client(&mut self) -> io::Result<()> {
        while self.unwritten_bytes() > 0 && !self.is_broken {
            match self.socket.try_write(&self.wires.client[self.written..]) {
                Ok(count @ 1..) => self.written += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Ok(0) | Err(_) => self.is_broken = true,
            }
        }
        if self.is_broken {
            self.wires.client.truncate(self.written);
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if self.written >= self.unwritten_bytes() {
            self.wires.client.drain(..std::mem::take(&mut self.written));
        }
        Ok(())
    }

    /// Writes the last output.
    pub(super) async fn finish(&mut self, reason: &CloseReason) -> io::Result<()> {
        if !self.is_ended {
            self.translator.finish(reason, &mut self.wires);
        }
        poll_fn(|cx| self.poll_drain(cx)).await
    }

    /// Frees empty buffers.
    pub(super) fn release_buffers(&mut self) {
        for buffer in [&mut self.received, &mut self.wires.client, &mut self.wires.broker.buf] {
            buffer.shrink_to_fit();
        }
        self.socket.release_buffers();
    }
}
