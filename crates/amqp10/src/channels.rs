//! The channels of AMQP 0-9-1 that the links of a connection use.

use std::collections::BTreeSet;

/// Identifies a link by the number of its session and its handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkId {
    pub(crate) session: u16,
    pub(crate) handle: u32,
}

/// A channel stays taken until the broker has confirmed its end. Otherwise its last outputs could reach another link.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    /// The link for which each channel was opened last, from channel 1 on.
    links: Vec<LinkId>,
    free: BTreeSet<u16>,
}

impl Channels {
    /// Returns the lowest free number, unless it would exceed `count_max`.
    pub(crate) fn take(&mut self, link: LinkId, count_max: u16) -> Option<u16> {
        if let Some(channel) = self.free.pop_first() {
            self.links[usize::from(channel) - 1] = link;
            return Some(channel);
        }
        let channel = u16::try_from(self.links.len() + 1).ok().filter(|channel| *channel <= count_max)?;
        self.links.push(link);
        Some(channel)
    }

    pub(crate) fn free(&mut self, channel: u16) {
        self.free.insert(channel);
    }

    /// The link may have gone, and another one may have its handle.
    pub(crate) fn link_of(&self, channel: u16) -> Option<LinkId> {
        self.links.get(usize::from(channel).checked_sub(1)?).copied()
    }
}
