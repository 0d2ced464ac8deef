//! All output for the client after its login.
//!
//! Receipts and errors keep the order of their frames, so they wait in one queue, behind the confirms that they depend on. So
//! do acknowledgements. Messages do not wait, but nothing may be written while one is incomplete.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use amq_protocol::protocol::{channel, connection};
use warren_protocol::translation::{Request, Wires};

use crate::CHANNEL;
use crate::error::Error;
use crate::frame;
use crate::subscriptions::Settlement;

/// The client is not read while the waiting steps need more memory.
const QUEUED_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug)]
pub(crate) enum Step {
    /// Waits until the publishes with these numbers are confirmed. If one fails, no later step is taken.
    Confirms(RangeInclusive<u64>),
    Receipt(Box<str>),
    Error(Vec<u8>),
    Settle(Settlement),
    /// Requeues all deliveries without counting a failure.
    Withdraw,
    /// Closes the connection. These bytes are written when the broker has answered, because the client stops reading at them,
    /// and would lose messages that need no acknowledgement.
    Close(Vec<u8>),
    /// The same for `DISCONNECT`, with the ID of its receipt. Clients that ask for no other one take it to mean that all their
    /// messages are stored, so an error replaces it if one was refused.
    Disconnect(Box<str>),
}

impl Step {
    fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Receipt(id) | Self::Disconnect(id) => id.len(),
                Self::Error(frame) | Self::Close(frame) => frame.len(),
                Self::Settle(settlement) => settlement.bytes(),
                Self::Confirms(_) | Self::Withdraw => 0,
            }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Replies {
    steps: VecDeque<Step>,
    queued_bytes: usize,
    /// The publishes up to this number are answered.
    confirmed: u64,
    /// The queued settlements wait for the publishes up to this number.
    awaited_by_settlements: u64,
    has_refusals: bool,
    /// The rest of the body of the `MESSAGE` that is being written.
    missing_bytes: u64,
    /// The bytes of [`Step::Close`], once it is taken.
    last_frame: Option<Vec<u8>>,
}

impl Replies {
    /// While the close waits for confirms, the end of the socket must not be read. A client may commit, disconnect and leave at
    /// once, and its waiting acknowledgements would be dropped each time.
    pub(crate) fn wants_input(&self) -> bool {
        self.queued_bytes < QUEUED_BYTES_MAX && !self.has_queued_close()
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.last_frame.is_some() || self.has_queued_close()
    }

    fn has_queued_close(&self) -> bool {
        matches!(self.steps.back(), Some(Step::Close(_) | Step::Disconnect(_)))
    }

    pub(crate) fn is_inside_message(&self) -> bool {
        self.missing_bytes > 0
    }

    pub(crate) fn push(&mut self, step: Step, wires: &mut Wires) {
        if !self.is_closing() {
            self.queued_bytes += step.bytes();
            self.steps.push_back(step);
            self.advance(wires);
        }
    }

    pub(crate) fn push_receipt(&mut self, id: Option<&str>, wires: &mut Wires) {
        id.into_iter().for_each(|id| self.push(Step::Receipt(id.into()), wires));
    }

    /// Queues a settlement behind all `publishes` so far. A worker may send its result and then acknowledge its job without
    /// waiting. If the acknowledgement took effect first, a full queue or a crash would lose both the result and the job.
    pub(crate) fn push_settlement(&mut self, settlement: Settlement, publishes: u64, wires: &mut Wires) {
        self.awaited_by_settlements = publishes;
        self.push(Step::Confirms(publishes + 1..=publishes), wires);
        self.push(Step::Settle(settlement), wires);
    }

    fn advance(&mut self, wires: &mut Wires) {
        while !self.is_inside_message()
            && !matches!(self.steps.front(), Some(Step::Confirms(numbers)) if *numbers.end() > self.confirmed)
            && let Some(step) = self.steps.pop_front()
        {
            self.queued_bytes -= step.bytes();
            match step {
                Step::Confirms(_) => {}
                Step::Receipt(id) => wires.client.extend(receipt(&id)),
                Step::Error(frame) => wires.client.extend(frame),
                Step::Settle(settlement) => settlement.send(wires),
                Step::Withdraw => {
                    wires.broker.request(CHANNEL, &Request::Withdraw);
                    wires.send(CHANNEL, channel::Close::default());
                }
                Step::Close(frame) => self.close(frame, wires),
                Step::Disconnect(id) if self.has_refusals => {
                    self.close(refusal().encode(Some(("receipt-id", &id))), wires);
                }
                Step::Disconnect(id) => self.close(receipt(&id), wires),
            }
        }
    }

    fn close(&mut self, last_frame: Vec<u8>, wires: &mut Wires) {
        wires.send(0, connection::Close::default());
        self.last_frame = Some(last_frame);
    }

    pub(crate) fn on_confirm(&mut self, last: u64, is_ack: bool, has_job: bool, wires: &mut Wires) {
        if !is_ack {
            self.fail_publishes(last, &refusal(), has_job, wires);
        }
        self.confirmed = last;
        self.advance(wires);
    }

    /// A return comes just before the confirm of its publish.
    pub(crate) fn on_return(&mut self, error: &Error, has_job: bool, wires: &mut Wires) {
        self.fail_publishes(self.confirmed + 1, error, has_job, wires);
    }

    /// Ends the connection if the client waits for one of the unanswered publishes up to `last`, or if one may be the result
    /// of a job: a settlement is queued, or `has_job` says that one can still follow. Other publishes are dropped silently, as
    /// in AMQP without confirms: one full queue must not disconnect all publishers of its exchange.
    fn fail_publishes(&mut self, last: u64, error: &Error, has_job: bool, wires: &mut Wires) {
        self.has_refusals = true;
        let is_awaited =
            matches!(self.steps.front(), Some(Step::Confirms(numbers)) if *numbers.start() <= last);
        if is_awaited || has_job || self.awaited_by_settlements > self.confirmed {
            let receipt = self.steps.iter().find_map(|step| match step {
                Step::Receipt(id) | Step::Disconnect(id) => Some(id),
                _ => None,
            });
            let frame = error.encode(receipt.map(|id| ("receipt-id", &**id)));
            error.report(true, wires);
            self.clear();
            // The client is not to blame, so its jobs must not come closer to their delivery limit.
            self.push(Step::Withdraw, wires);
            self.push(Step::Close(frame), wires);
        }
    }

    /// The broker has closed the channel, so no more confirms come. Its error replaces the receipt of a `DISCONNECT`, which
    /// would tell the client that all its frames have taken effect.
    pub(crate) fn fail(&mut self, error: &Error, wires: &mut Wires) {
        self.clear();
        match &mut self.last_frame {
            Some(frame) => *frame = error.encode(None),
            None => self.push(Step::Close(error.encode(None)), wires),
        }
    }

    fn clear(&mut self) {
        (self.steps, self.queued_bytes) = (VecDeque::new(), 0);
    }

    /// Writes the last frame. Without an `error`, the broker has answered the close.
    pub(crate) fn finish(&mut self, error: Option<&Error>, wires: &mut Wires) {
        if !self.is_inside_message() {
            let planned =
                self.last_frame.take().filter(|frame| error.is_none() || frame.starts_with(b"ERROR"));
            wires.client.extend(planned.or_else(|| Some(error?.encode(None))).unwrap_or_default());
        }
    }

    /// The head of a `MESSAGE` is written, and its body follows in pieces.
    pub(crate) fn begin_body(&mut self, body_bytes: u64, first_piece: &[u8], wires: &mut Wires) {
        self.missing_bytes = body_bytes;
        self.continue_body(first_piece, wires);
    }

    pub(crate) fn continue_body(&mut self, piece: &[u8], wires: &mut Wires) {
        wires.client.extend_from_slice(piece);
        self.missing_bytes = self.missing_bytes.saturating_sub(piece.len() as u64);
        if self.missing_bytes == 0 {
            wires.client.extend_from_slice(frame::END);
            self.advance(wires);
        }
    }
}

fn refusal() -> Error {
    Error::new(
        "Message refused",
        "The broker has refused a message, for instance because its queue is full or not available.\n",
    )
}

fn receipt(id: &str) -> Vec<u8> {
    frame::encode("RECEIPT", [("receipt-id", id)], &[])
}
