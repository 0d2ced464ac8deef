//! Keeps a leader from sending the same entries again while they are in flight.
//!
//! After an election or a broken link, the leader *probes* a member: it sends one message with entries, and waits for the
//! response. The `raft` crate repeats that message whenever the member answers a heartbeat. But heartbeats overtake entries,
//! so an entry of 4 MiB that needs two seconds would be queued twenty times, and all groups and clients that share the link
//! would wait behind the copies.
//!
//! A repetition therefore has no entries, and continues where the probe ends. It cannot overtake the probe, so the member
//! accepts it if the probe has arrived, and rejects it if that was dropped. Only then are the entries sent again.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

/// A dropped repetition is never rejected, so a later rejection is ignored in its place. Each ignored one delays the next
/// copy by a heartbeat, and this limit bounds that delay.
const STALE_REJECTIONS_MAX: u32 = 50;

/// The last probe with entries for each member, since its link has last changed.
#[derive(Debug, Default)]
pub(super) struct Probes(BTreeMap<u64, Probe>);

#[derive(Debug, Default)]
struct Probe {
    leader_term: u64,
    /// Index of the entry before the first one.
    previous_index: u64,
    last_index: u64,
    last_term: u64,
    /// The repetitions since the entries were sent; `None` if the entries must be sent.
    repetitions: Option<u32>,
    /// Rejections that are still expected for the repetitions of a lost copy. They look like those of the current copy, so
    /// each of them would cause a further one.
    stale_rejections: u32,
}

impl Probes {
    /// Notes a probe that is about to be sent, and removes its entries if they are in flight.
    pub(super) fn shorten_if_repeated(&mut self, message: &mut Message) {
        let Some(last) = message.entries.last() else { return };
        let probe = self.0.entry(message.to).or_default();
        if (probe.leader_term, probe.previous_index) != (message.term, message.index) {
            *probe = Probe { leader_term: message.term, previous_index: message.index, ..Probe::default() };
        }
        if let Some(repetitions) = &mut probe.repetitions {
            *repetitions = repetitions.saturating_add(1);
            (message.index, message.log_term) = (probe.last_index, probe.last_term);
            message.entries.clear();
        } else {
            // If this copy ends at another entry, its rejections differ from the stale ones.
            if last.index != probe.last_index {
                probe.stale_rejections = 0;
            }
            (probe.last_index, probe.last_term, probe.repetitions) = (last.index, last.term, Some(0));
        }
    }

    /// Notices if a member rejects the repetition of its probe.
    pub(super) fn message_received(&mut self, message: &Message) {
        if message.get_msg_type() != MessageType::MsgAppendResponse || !message.reject {
            return;
        }
        let Some(probe) = self.0.get_mut(&message.from).filter(|it| it.last_index == message.index) else {
            return;
        };
        if probe.stale_rejections > 0 {
            probe.stale_rejections -= 1;
        } else if let Some(repetitions) = probe.repetitions.take() {
            probe.stale_rejections = repetitions.saturating_sub(1).min(STALE_REJECTIONS_MAX);
        }
    }

    /// Everything that was sent on the old link is lost.
    pub(super) fn link_changed(&mut self, member: u64) {
        self.0.remove(&member);
    }
}
