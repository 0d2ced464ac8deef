//! Writes queued output to the socket. Output that depends on a topology change waits until that change is
//! synced.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::session::Session;
use super::socket::Socket;
use crate::node::queues::requests::QueueRequest;

/// An empty output buffer is kept if its capacity is in this range. Smaller buffers are cheap to allocate,
/// larger ones waste memory.
const KEPT_BUFFER_BYTES: RangeInclusive<usize> = 4 * 1024..=256 * 1024;
/// Stop reading when this many times `outbox_bytes` are queued.
const QUEUED_OUTBOXES_MAX: usize = 4;
/// Written bytes are removed from the front of the buffer when they exceed this limit and the unwritten rest.
const COMPACT_BYTES_MIN: usize = 1024 * 1024;

impl Session {
    /// Holds output written from now on until the log of the topology is synced up to `index`.
    pub(super) fn hold_until_synced(&mut self, index: u64) {
        if index > self.shared.metadata_synced_index.load(Ordering::SeqCst) {
            self.barriers.push_back((self.output_end(), index));
            self.shared.notify_when_metadata_synced(index, Arc::clone(&self.link));
        }
    }

    /// Bytes that are queued and not yet written.
    #[inline]
    fn queued_bytes(&self) -> usize {
        self.out.length() - self.written
    }

    /// End of the output, in bytes since the connection began.
    fn output_end(&self) -> u64 {
        self.sent_bytes + self.queued_bytes() as u64
    }

    /// Whether output is queued.
    pub(super) fn has_output(&self) -> bool {
        self.queued_bytes() > 0
    }

    /// Whether output is queued that may be written now.
    pub(super) fn wants_to_write(&self) -> bool {
        self.sent_bytes < self.write_limit()
    }

    /// Whether the queued replies exceed the limit for reading further requests. Deliveries and direct
    /// replies do not count: they are limited by consumer windows and by the repliers, and many clients read
    /// them only after all their publishes are written.
    pub(super) fn is_output_full(&self) -> bool {
        self.is_output_full_without(self.queued_delivery_bytes + self.queued_reply_bytes)
    }

    /// Whether too much output is queued, not counting `bytes`.
    fn is_output_full_without(&self, bytes: usize) -> bool {
        self.queued_bytes() > QUEUED_OUTBOXES_MAX * self.shared.config.limits.outbox_bytes + bytes
    }

    /// Frees what an idle connection does not need: empty buffers and cached routes.
    pub(super) fn release_buffers(&mut self) {
        self.report_counters();
        if !self.has_output() {
            self.out.buf = Vec::new();
        }
        self.outgoing.release_memory();
        self.clear_routes();
        self.inputs = Vec::new();
        self.link.mailbox.shrink_if_empty();
    }

    fn write_limit(&self) -> u64 {
        self.barriers.front().map_or_else(|| self.output_end(), |(end, _)| *end)
    }

    /// Writes as much as the socket accepts, without waiting.
    pub(super) fn flush(&mut self, socket: &mut Socket) -> io::Result<()> {
        let synced = self.shared.metadata_synced_index.load(Ordering::SeqCst);
        while self.barriers.front().is_some_and(|(_, index)| *index <= synced) {
            self.barriers.pop_front();
        }
        let (limit, sent_before) = (self.write_limit(), self.sent_bytes);
        while self.sent_bytes < limit {
            let part = self.out.next_part();
            let length = part.len();
            let allowed = usize::try_from(limit - self.sent_bytes).unwrap_or(usize::MAX);
            let end = length.min(self.written.saturating_add(allowed));
            match socket.try_write(part.get(self.written..end).unwrap_or_default()) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    if self.is_output_full_without(0) {
                        // The peer may be too busy reading to send heartbeats, so accepted output counts as a
                        // sign of life.
                        self.connection.on_bytes_received(self.now_ms);
                    }
                    self.written += count;
                    self.sent_bytes += count as u64;
                    self.counters.count_sent(count);
                    self.connection.on_bytes_sent(self.now_ms);
                    if let Some(deadline) = &mut self.flush_deadline {
                        deadline.extend(self.now_ms);
                    }
                    if self.written == length && self.out.has_parts() {
                        self.out.finish_part();
                        self.written = 0;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.compact_output();
        self.check_send_timeout(self.sent_bytes > sent_before);
        if self.has_reply_consumer {
            // Pause repliers while the peer does not read.
            self.link.mailbox.set_paused(self.is_output_full_without(self.queued_delivery_bytes));
        }
        Ok(())
    }

    /// Ends the connection of a client that has stopped reading. Its consumers would block their queues, even
    /// if another thread of the client still sends heartbeats.
    fn check_send_timeout(&mut self, has_progress: bool) {
        if !self.wants_to_write() {
            self.unread_since_ms = None;
        } else if has_progress || self.unread_since_ms.is_none() || self.waits_for_others() {
            self.unread_since_ms = Some(self.now_ms);
        } else if self.close_reason.is_none()
            && self.send_timeout_at_ms().is_some_and(|at_ms| at_ms <= self.now_ms)
        {
            let reason = format!("read nothing for {} ms (limits.send_timeout_ms)", self.send_timeout_ms);
            self.end_unresponsive(reason, self.connection.is_running());
        }
    }

    /// Returns when the connection ends if its client continues not to read.
    pub(super) fn send_timeout_at_ms(&self) -> Option<u64> {
        let since_ms = self.unread_since_ms.filter(|_| self.send_timeout_ms > 0)?;
        Some(since_ms.saturating_add(self.send_timeout_ms))
    }

    fn compact_output(&mut self) {
        self.queued_delivery_bytes = self.queued_delivery_bytes.min(self.queued_bytes());
        self.queued_reply_bytes = self.queued_reply_bytes.min(self.queued_bytes());
        if self.out.has_parts() {
            return;
        }
        if self.written == self.out.buf.len() {
            self.written = 0;
            self.out.buf.clear();
            if !KEPT_BUFFER_BYTES.contains(&self.out.buf.capacity()) {
                self.out.buf = Vec::new();
            }
            self.credit_consumers();
        } else if self.written > COMPACT_BYTES_MIN && self.written * 2 > self.out.buf.len() {
            let written = std::mem::take(&mut self.written);
            self.out.buf.drain(..written);
        }
    }

    /// Returns credit to consumers that have used much of their window, now that all output is written.
    fn credit_consumers(&mut self) {
        let Self { uncredited, consumers, channels, shared, .. } = self;
        uncredited.retain(|id| {
            let channel = consumers.get(id).and_then(|number| channels.get_mut(*number));
            let Some(consumer) = channel.and_then(|channel| channel.consumers.get_mut(*id)) else {
                return false;
            };
            if consumer.uncredited_bytes < consumer.window_bytes / 4 {
                return true;
            }
            let bytes = std::mem::take(&mut consumer.uncredited_bytes);
            shared.send(consumer.target, QueueRequest::Credit(*id, bytes));
            false
        });
    }
}
