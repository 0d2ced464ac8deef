//! Tracks the publisher confirms of a producer.

use crate::Result;
use crate::connection::check_not_closed;
use crate::input::Frame;
use crate::method::{BASIC_ACK, BASIC_NACK};
use crate::wire::Decoder;

/// Unconfirmed messages. Delivery tags start at 1.
pub(crate) struct Confirms {
    window: u64,
    sent: u64,
    /// All messages up to this one are settled.
    settled: u64,
    /// Messages that were settled out of order, at tag modulo length.
    settled_ahead: Vec<bool>,
    pub(crate) rejected: u64,
}

impl Confirms {
    /// Allows at most `window` unconfirmed messages; 0 means that confirms are not used.
    pub(crate) fn new(window: u64) -> Self {
        let length = usize::try_from(window).unwrap_or(usize::MAX).clamp(1, 1 << 24);
        Self { window, sent: 0, settled: 0, settled_ahead: vec![false; length], rejected: 0 }
    }

    pub(crate) fn note_sent(&mut self, count: u64) {
        self.sent += count;
    }

    /// Returns how many messages may be sent before the next confirm.
    pub(crate) fn window_left(&self) -> u64 {
        if self.window == 0 { u64::MAX } else { self.window - self.unconfirmed() }
    }

    pub(crate) fn unconfirmed(&self) -> u64 {
        if self.window == 0 { 0 } else { self.sent - self.settled }
    }

    pub(crate) fn handle_frame(&mut self, frame: &Frame<'_>) -> Result<()> {
        check_not_closed(frame)?;
        if let Some(method @ (BASIC_ACK | BASIC_NACK)) = frame.method()
            && !self.settle(method, frame.arguments())
        {
            return Err("received a confirm for an unknown message".to_owned());
        }
        Ok(())
    }

    /// Handles a basic.ack or basic.nack. Returns false if the message is not unconfirmed.
    fn settle(&mut self, method: u32, arguments: &[u8]) -> bool {
        let mut from = Decoder(arguments);
        let (Some(tag), Some(bits)) = (from.u64(), from.u8()) else { return false };
        let multiple = bits & 1 == 1;
        debug_assert!(method == BASIC_ACK || method == BASIC_NACK);
        let before = self.settled;
        let is_known = if multiple { self.settle_up_to(tag) } else { self.settle_one(tag) };
        if method == BASIC_NACK && is_known {
            self.rejected += if multiple { self.settled - before } else { 1 };
        }
        is_known
    }

    fn settle_up_to(&mut self, tag: u64) -> bool {
        let up_to = if tag == 0 { self.sent } else { tag };
        while self.settled < up_to.min(self.sent) {
            self.settled += 1;
            *self.slot(self.settled) = false;
        }
        self.skip_settled();
        up_to <= self.sent
    }

    fn settle_one(&mut self, tag: u64) -> bool {
        if tag > self.sent || tag <= self.settled {
            return false;
        }
        *self.slot(tag) = true;
        self.skip_settled();
        true
    }

    fn skip_settled(&mut self) {
        while self.settled < self.sent && *self.slot(self.settled + 1) {
            self.settled += 1;
            *self.slot(self.settled) = false;
        }
    }

    fn slot(&mut self, number: u64) -> &mut bool {
        let length = self.settled_ahead.len() as u64;
        let at = usize::try_from(number % length).unwrap_or(0);
        &mut self.settled_ahead[at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(confirms: &mut Confirms, tag: u64, multiple: u8) -> bool {
        let mut arguments = tag.to_be_bytes().to_vec();
        arguments.push(multiple);
        confirms.settle(BASIC_ACK, &arguments)
    }

    #[test]
    fn the_window_advances_from_the_oldest_message() {
        let mut confirms = Confirms::new(4);
        confirms.note_sent(4);
        assert_eq!((confirms.window_left(), confirms.unconfirmed()), (0, 4));
        assert!(ack(&mut confirms, 2, 0));
        assert_eq!(confirms.window_left(), 0);
        assert!(ack(&mut confirms, 1, 0));
        assert_eq!(confirms.window_left(), 2);
        confirms.note_sent(2);
        assert!(ack(&mut confirms, 6, 1));
        assert_eq!((confirms.window_left(), confirms.rejected), (4, 0));
    }

    #[test]
    fn confirms_of_unknown_messages_are_rejected() {
        let mut confirms = Confirms::new(2);
        confirms.note_sent(1);
        assert!(!ack(&mut confirms, 2, 0));
        assert!(ack(&mut confirms, 1, 0));
        assert!(!ack(&mut confirms, 1, 0));
    }

    #[test]
    fn rejected_messages_are_counted() {
        let mut confirms = Confirms::new(8);
        confirms.note_sent(5);
        assert!(confirms.settle(BASIC_NACK, &[0, 0, 0, 0, 0, 0, 0, 3, 1]));
        assert_eq!((confirms.rejected, confirms.unconfirmed()), (3, 2));
    }
}
