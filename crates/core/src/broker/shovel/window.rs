//! The messages that a shovel has published and the destination has not accepted yet.
//!
//! Rejected messages stay here and are published again. A requeue at the source would count towards its delivery
//! limit, so a full destination would make the source drop messages.

use std::collections::BTreeMap;

use crate::protocol::server_frames::ReceivedMessage;

/// Above this size a shovel takes no further messages, even if its prefetch count allows them.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// Translates confirms of the destination to delivery tags of the source. Both count from 1 without gaps.
#[derive(Debug, Default)]
pub struct Window {
    /// By the number of their publish, which is also the order of their tags.
    unconfirmed: BTreeMap<u64, ReceivedMessage>,
    /// By delivery tag.
    rejected: BTreeMap<u64, ReceivedMessage>,
    publishes: u64,
    last_tag: u64,
    unconfirmed_bytes: usize,
}

impl Window {
    /// Adds a message that has just been published.
    pub fn push(&mut self, message: ReceivedMessage) {
        self.publishes += 1;
        self.last_tag = self.last_tag.max(message.tag);
        self.unconfirmed_bytes += memory_bytes(&message);
        self.unconfirmed.insert(self.publishes, message);
    }

    /// Applies `basic.ack` or `basic.nack` of the destination.
    pub fn confirm(&mut self, number: u64, multiple: bool, is_accepted: bool) {
        let mut next = || match self.unconfirmed.first_entry() {
            Some(first) if multiple && *first.key() <= number => Some(first.remove()),
            _ => self.unconfirmed.remove(&number),
        };
        while let Some(message) = next() {
            self.unconfirmed_bytes -= memory_bytes(&message);
            if !is_accepted {
                self.rejected.insert(message.tag, message);
            }
        }
    }

    /// Returns whether a new message may be published.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        self.rejected.is_empty() && self.unconfirmed_bytes < BYTES_MAX
    }

    /// Returns whether only rejected messages are left.
    #[must_use]
    pub fn needs_retry(&self) -> bool {
        self.unconfirmed.is_empty() && !self.rejected.is_empty()
    }

    /// Removes the rejected messages, oldest first. The caller must publish and push all of them.
    pub fn take_rejected(&mut self) -> impl Iterator<Item = ReceivedMessage> + use<> {
        std::mem::take(&mut self.rejected).into_values()
    }

    /// Returns the highest delivery tag that was published.
    #[must_use]
    pub fn last_tag(&self) -> u64 {
        self.last_tag
    }

    /// Returns the delivery tag up to which the destination has accepted all messages.
    #[must_use]
    pub fn accepted_tag(&self) -> u64 {
        let oldest = [&self.unconfirmed, &self.rejected].into_iter().filter_map(|all| all.values().next());
        oldest.map(|message| message.tag.saturating_sub(1)).min().unwrap_or(self.last_tag)
    }
}

fn memory_bytes(message: &ReceivedMessage) -> usize {
    size_of::<ReceivedMessage>() + message.header.len() + message.body.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_acknowledgement_passes_an_unconfirmed_or_rejected_message() {
        let mut window = Window::default();
        (1..=4).for_each(|tag| window.push(ReceivedMessage { tag, ..ReceivedMessage::default() }));
        window.confirm(2, false, true);
        window.confirm(3, false, false);
        assert_eq!((window.accepted_tag(), window.has_capacity(), window.needs_retry()), (0, false, false));
        window.confirm(4, true, true);
        assert_eq!((window.accepted_tag(), window.needs_retry()), (2, true));
        window.take_rejected().for_each(|message| window.push(message));
        assert_eq!(window.accepted_tag(), 2);
        window.confirm(5, false, true);
        assert_eq!((window.accepted_tag(), window.unconfirmed_bytes), (4, 0));
    }
}
