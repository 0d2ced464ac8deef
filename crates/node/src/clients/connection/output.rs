//! Writes queued output to the socket. Output that depends on a topology change waits until that change is
//! synced.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;

use warren_broker::batch::{self, Message};
use warren_broker::channel::confirm::Return;
use warren_broker::debug_unreachable;
use warren_config::Config;
use warren_protocol::connection::Deadline;
use warren_protocol::outbound::Outbound;
use warren_protocol::reply_code::ReplyCode;

use super::counters::SessionCounters;
use super::socket::Socket;
use super::spare_buffer::{self, SPARE_BYTES};

/// An empty output buffer is kept if its capacity is in this range. Smaller ones are borrowed, and larger ones waste
/// memory.
const KEPT_BUFFER_BYTES: RangeInclusive<usize> = SPARE_BYTES + 1..=256 * 1024;
/// Stop reading when this many times `outbox_bytes` are queued.
const QUEUED_OUTBOXES_MAX: usize = 4;
/// Written bytes are removed from the front of the buffer when they exceed this limit and the unwritten rest.
const COMPACT_BYTES_MIN: usize = 1024 * 1024;

/// Maximum time without progress while the remaining output of a closed connection is written.
const FLUSH_TIMEOUT_MS: u64 = 5000;

/// Frames that wait for the socket.
pub(super) struct Output {
    pub(super) frames: Outbound,
    /// Written bytes of the first part of `frames`.
    written: usize,
    /// Length of the last buffer that was too large to keep, until the next deliveries.
    dropped_bytes: usize,
    /// Total bytes written to the socket.
    sent_bytes: u64,
    queued_bytes_max: usize,
    /// Queued delivery bytes; excluded when deciding whether to stop reading. They count again when the next
    /// consumer starts. May include the same number of reply bytes queued behind deliveries that were already
    /// written.
    queued_delivery_bytes: usize,
    /// Queued bytes of direct replies, excluded in the same way.
    queued_reply_bytes: usize,
    /// Positions in the output that wait for the log of the topology: (bytes since the connection began, log
    /// index).
    barriers: VecDeque<(u64, u64)>,
    has_returned_message: bool,
    /// Size of the returned messages that wait in their channels for the turn of their confirms.
    held_return_bytes: usize,
    /// Since when the socket has accepted none of the output that waits for it.
    unread_since_ms: Option<u64>,
    /// Limit for that time; 0 means no limit.
    send_timeout_ms: u64,
    /// When the socket is closed even if output is left.
    flush_deadline: Option<Deadline>,
    /// A write has failed, so the client has gone.
    ///
    /// Its input is read to the end all the same. A client may write a thousand publishes and exit, and the return or
    /// the confirm for the first one then meets a closed socket. If that ended the connection, the others would be lost.
    is_broken: bool,
}

/// Progress of one flush.
#[derive(Default)]
pub(super) struct Flushed {
    pub(super) has_progress: bool,
    /// The socket has accepted bytes while the output was full.
    pub(super) was_full: bool,
    /// Nothing is queued any more.
    pub(super) is_complete: bool,
}

impl Output {
    pub(super) fn new(config: &Config, outbox_bytes: usize) -> Self {
        Self {
            frames: Outbound::new(config.limits.frame_max_bytes),
            written: 0,
            dropped_bytes: 0,
            sent_bytes: 0,
            queued_bytes_max: QUEUED_OUTBOXES_MAX * outbox_bytes,
            queued_delivery_bytes: 0,
            queued_reply_bytes: 0,
            barriers: VecDeque::new(),
            has_returned_message: false,
            held_return_bytes: 0,
            unread_since_ms: None,
            send_timeout_ms: config.limits.send_timeout_ms,
            flush_deadline: None,
            is_broken: false,
        }
    }

    /// Holds output written from now on until the log of the topology is synced up to `index`.
    pub(super) fn hold_until_synced(&mut self, index: u64) {
        self.barriers.push_back((self.output_end(), index));
    }

    /// Returns the length for [`Self::mark_deliveries`]. A busy consumer gets a large buffer at once, because growing
    /// it would copy each delivery again.
    pub(super) fn begin_deliveries(&mut self) -> usize {
        if self.dropped_bytes > 0 {
            self.frames.buf.reserve(std::mem::take(&mut self.dropped_bytes).next_power_of_two());
        }
        self.frames.length()
    }

    /// Notes that the frames after this length are deliveries.
    pub(super) fn mark_deliveries(&mut self, length_before: usize) {
        self.queued_delivery_bytes += self.frames.length() - length_before;
    }

    /// Counts the bytes after `length_before` as those of direct replies.
    pub(super) fn mark_replies(&mut self, length_before: usize) {
        self.queued_reply_bytes += self.frames.length() - length_before;
    }

    /// Counts queued deliveries as output again, so that a client that starts consumers without reading is stopped.
    pub(super) fn unmark_deliveries(&mut self) {
        self.queued_delivery_bytes = 0;
    }

    /// Returns a mandatory message to its publisher.
    pub(super) fn return_message(&mut self, number: u16, text: &str, message: &Message<'_>) {
        let Message { exchange, routing_key, header, body, .. } = *message;
        self.frames.return_message(number, ReplyCode::NoRoute, text, exchange, routing_key, header, body);
        self.has_returned_message = true;
    }

    /// Counts a return of this size as output until [`Self::write_held_return`].
    pub(super) fn hold_return(&mut self, bytes: usize) {
        self.held_return_bytes += bytes;
    }

    pub(super) fn write_held_return(&mut self, number: u16, returned: &Return) {
        self.held_return_bytes -= returned.record.len();
        let Some((message, _)) = batch::read(&returned.record) else {
            return debug_unreachable!("the connection has encoded this record itself");
        };
        self.return_message(number, returned.text, &message);
    }

    /// Whether reading must wait until earlier publishes have their results, because returns wait behind them.
    #[inline]
    pub(super) fn is_full_of_held_returns(&self) -> bool {
        self.held_return_bytes > self.queued_bytes_max
    }

    pub(super) fn has_returned_message(&self) -> bool {
        self.has_returned_message
    }

    #[cfg(test)]
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Bytes that are queued and not yet written.
    #[inline]
    pub(super) fn queued_bytes(&self) -> usize {
        self.frames.length() - self.written
    }

    /// Returns the memory that the queued output keeps, which includes the written part of its buffer.
    pub(super) fn held_bytes(&self) -> usize {
        if self.has_bytes() { self.queued_bytes().max(self.frames.buf.capacity()) } else { 0 }
    }

    /// End of the output, in bytes since the connection began.
    fn output_end(&self) -> u64 {
        self.sent_bytes + self.queued_bytes() as u64
    }

    /// Whether output is queued.
    #[inline]
    pub(super) fn has_bytes(&self) -> bool {
        self.queued_bytes() > 0
    }

    /// Whether output is queued that may be written now.
    pub(super) fn wants_to_write(&self) -> bool {
        self.has_bytes() && self.sent_bytes < self.write_limit() && !self.is_broken
    }

    pub(super) fn mark_broken(&mut self) {
        self.is_broken = true;
    }

    pub(super) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether no more input can be handled, because its replies would never leave.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_broken && self.is_full_of_responses()
    }

    /// Whether the queued responses exceed the limit for reading further requests. Deliveries and direct
    /// replies do not count: they are limited by consumer windows and by the repliers, and many clients read
    /// them only after all their publishes are written.
    #[inline]
    pub(super) fn is_full_of_responses(&self) -> bool {
        self.is_full_without(self.queued_delivery_bytes + self.queued_reply_bytes)
    }

    /// Whether the responses or the held returns exceed their limit.
    pub(super) fn is_full(&self) -> bool {
        self.is_full_of_responses() || self.is_full_of_held_returns()
    }

    /// Whether too much output is queued, not counting `bytes`.
    fn is_full_without(&self, bytes: usize) -> bool {
        self.queued_bytes() > self.queued_bytes_max + bytes
    }

    fn write_limit(&self) -> u64 {
        self.barriers.front().map_or(u64::MAX, |(end, _)| *end).min(self.output_end())
    }

    /// Whether senders of direct replies must wait until the peer reads.
    pub(super) fn is_full_of_replies(&self) -> bool {
        self.is_full_without(self.queued_delivery_bytes)
    }

    pub(super) fn release_buffer(&mut self) {
        if !self.has_bytes() {
            self.frames.buf = Vec::new();
        }
    }

    /// Prepares for frames that will probably be written in this turn.
    #[inline]
    pub(super) fn borrow_buffer(&mut self) {
        spare_buffer::borrow(&mut self.frames.buf);
    }

    #[inline]
    pub(super) fn release_unused_buffer(&mut self) {
        if !self.has_bytes() {
            self.compact_output();
        }
    }

    /// Writes as much as the socket accepts, without waiting. The log of the topology is synced up to `synced`.
    #[inline]
    pub(super) fn flush(
        &mut self,
        socket: &mut Socket,
        synced: u64,
        counters: &mut SessionCounters,
        now_ms: u64,
    ) -> Flushed {
        while self.barriers.front().is_some_and(|(_, index)| *index <= synced) {
            self.barriers.pop_front();
        }
        self.frames.discard_late_frames();
        let (limit, mut flushed) = (self.write_limit(), Flushed::default());
        while self.sent_bytes < limit && !self.is_broken {
            let part = self.frames.next_part();
            let length = part.len();
            let allowed = usize::try_from(limit - self.sent_bytes).unwrap_or(usize::MAX);
            let end = length.min(self.written.saturating_add(allowed));
            match socket.try_write(part.get(self.written..end).unwrap_or_default()) {
                Ok(count @ 1..) => {
                    flushed.has_progress = true;
                    flushed.was_full |= self.is_full_without(0);
                    self.written += count;
                    self.sent_bytes += count as u64;
                    counters.count_sent(count);
                    if let Some(deadline) = &mut self.flush_deadline {
                        deadline.extend(now_ms);
                    }
                    if self.written == length && self.frames.has_parts() {
                        self.frames.finish_part();
                        self.written = 0;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Ok(0) | Err(_) => self.is_broken = true,
            }
        }
        flushed.is_complete = !self.frames.has_parts() && self.written == self.frames.buf.len();
        self.compact_output();
        flushed
    }

    /// Returns the reason for ending the connection if the client has stopped reading. Its consumers would block their
    /// queues, even if another thread of the client still sends heartbeats. `is_excused` starts the timeout again.
    pub(super) fn check_send_timeout(&mut self, is_excused: bool, now_ms: u64) -> Option<String> {
        if !self.wants_to_write() {
            self.unread_since_ms = None;
        } else if is_excused || self.unread_since_ms.is_none() {
            self.unread_since_ms = Some(now_ms);
        } else if self.send_timeout_at_ms().is_some_and(|at_ms| at_ms <= now_ms) {
            return Some(format!("read nothing for {} ms (limits.send_timeout_ms)", self.send_timeout_ms));
        }
        None
    }

    /// Gives up the remaining output.
    pub(super) fn abandon(&mut self, now_ms: u64) {
        self.flush_deadline = Some(Deadline::at(now_ms));
    }

    /// For a closed connection: whether the output is written or cannot be.
    pub(super) fn is_finished(&mut self, now_ms: u64) -> bool {
        let deadline =
            *self.flush_deadline.get_or_insert_with(|| Deadline::after_idle(FLUSH_TIMEOUT_MS, now_ms));
        !self.has_bytes() || self.is_broken || deadline.at_ms <= now_ms
    }

    /// Returns when a closed connection gives up its remaining output.
    pub(super) fn flush_timeout_at_ms(&self) -> Option<u64> {
        self.flush_deadline.map(|deadline| deadline.at_ms)
    }

    /// Returns when the connection ends if its client continues not to read.
    pub(super) fn send_timeout_at_ms(&self) -> Option<u64> {
        let since_ms = self.unread_since_ms.filter(|_| self.send_timeout_ms > 0)?;
        Some(since_ms.saturating_add(self.send_timeout_ms))
    }

    #[inline]
    fn compact_output(&mut self) {
        self.queued_delivery_bytes = self.queued_delivery_bytes.min(self.queued_bytes());
        self.queued_reply_bytes = self.queued_reply_bytes.min(self.queued_bytes());
        if self.frames.has_parts() {
            return;
        }
        if self.written == self.frames.buf.len() {
            if self.frames.buf.capacity() > *KEPT_BUFFER_BYTES.end() {
                self.dropped_bytes = self.written;
            }
            self.written = 0;
            self.frames.buf.clear();
            if !KEPT_BUFFER_BYTES.contains(&self.frames.buf.capacity()) {
                spare_buffer::release(&mut self.frames.buf);
            }
        } else if self.written > COMPACT_BYTES_MIN && self.written * 2 > self.frames.buf.len() {
            let written = std::mem::take(&mut self.written);
            self.frames.buf.drain(..written);
        }
    }
}
