//! Runs a [translator](warren_core::protocol::translation) between a client's socket and its connection task.
//!
//! To the task, the driver is a socket that speaks AMQP 0-9-1. It has no task of its own, and reads from one side only while
//! the other has room: the client is read when the task has taken all earlier input, and the task can write while little
//! output waits for the client.
//!
//! Timeouts stay with the task, which takes any bytes for a sign of life. So bytes of one side that give the other nothing,
//! such as the first frames of a large message, become a heartbeat.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use warren_core::protocol::negotiation::PROTOCOL_HEADER;
use warren_core::protocol::translation::{BrokerOutput, OutputParser, Translator, Wires};

use super::socket::Socket;
use super::{READ_BYTES_MAX, spare_buffer};
use crate::base::shared::Shared;

/// The task cannot write while this much output waits for the socket.
const UNWRITTEN_BYTES_MAX: usize = 64 * 1024;
/// The task cannot write while this much output waits for the client's permission.
const WITHHELD_BYTES_MAX: usize = 1024 * 1024;
/// The client is not read while this much output waits. Only replies of the translator itself can reach it. Deliveries must
/// not stop the reading, because many clients read them only after all their publishes are written.
const REPLY_BYTES_MAX: usize = 4 * WITHHELD_BYTES_MAX;

pub(crate) struct Driver {
    socket: Socket,
    translator: Box<dyn Translator>,
    wires: Wires,
    /// For the clock.
    shared: Arc<Shared>,
    parser: OutputParser,
    /// Bytes of the client that the translator has not consumed.
    received: Vec<u8>,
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
            taken: 0,
            written: 0,
            is_ended: false,
            is_broken: false,
        }
    }

    pub(super) fn socket(&mut self) -> &mut Socket {
        &mut self.socket
    }

    pub(super) fn has_unread_bytes(&self) -> bool {
        self.wires.broker.length() > 0 || self.socket.has_unread_bytes()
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

    /// Reads and translates once. Both reasons for a pause end with a write, after which the task polls again.
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.translator.wants_input() || self.unwritten_bytes() > REPLY_BYTES_MAX {
            return Poll::Pending;
        }
        let _ = ready!(self.socket.poll_read_ready(cx));
        self.received.reserve(spare_buffer::SPARE_BYTES);
        let room = self.received.capacity() - self.received.len();
        let Ok(count @ 1..) = ready!(self.socket.poll_read(&mut self.received, cx)) else {
            self.is_ended = true;
            return Poll::Ready(());
        };
        let before = self.wires.broker.length();
        self.translate();
        if self.wires.broker.length() == before {
            self.wires.broker.heartbeat();
        }
        if count == room {
            self.received.reserve(READ_BYTES_MAX.min(2 * room));
        }
        Poll::Ready(())
    }

    fn translate(&mut self) {
        self.wires.now_ms = self.shared.clock.now_unix_ms();
        let consumed = self.translator.receive(&self.received, &mut self.wires);
        self.received.drain(..consumed);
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
        while consumed < bytes.len() && self.has_room() {
            let handle =
                |channel, output: BrokerOutput<'_>| self.translator.handle(channel, output, &mut self.wires);
            consumed += self.parser.next(&bytes[consumed..], handle).ok_or(io::ErrorKind::InvalidData)?;
        }
        if consumed == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if was_waiting {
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
        self.unwritten_bytes() < UNWRITTEN_BYTES_MAX && self.translator.withheld_bytes() < WITHHELD_BYTES_MAX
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
    pub(super) async fn finish(&mut self, reason: &str) -> io::Result<()> {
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
