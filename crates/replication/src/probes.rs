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

/// The last probe with entries for each member, unless it is known to be lost.
#[derive(Debug, Default)]
pub(super) struct Probes(BTreeMap<u64, Probe>);

#[derive(Debug)]
struct Probe {
    leader_term: u64,
    /// Index of the entry before the first one.
    previous_index: u64,
    last_index: u64,
    last_term: u64,
}

impl Probes {
    /// Notes a probe that is about to be sent, and removes its entries if they were sent before.
    pub(super) fn shorten_if_repeated(&mut self, message: &mut Message) {
        let Some(last) = message.entries.last() else { return };
        let (leader_term, previous_index) = (message.term, message.index);
        match self.0.get(&message.to) {
            Some(sent) if (sent.leader_term, sent.previous_index) == (leader_term, previous_index) => {
                (message.index, message.log_term) = (sent.last_index, sent.last_term);
                message.entries.clear();
            }
            _ => {
                let probe =
                    Probe { leader_term, previous_index, last_index: last.index, last_term: last.term };
                self.0.insert(message.to, probe);
            }
        }
    }

    /// Notices if a member rejects the repetition of its probe.
    pub(super) fn message_received(&mut self, message: &Message) {
        let is_rejection = message.get_msg_type() == MessageType::MsgAppendResponse && message.reject;
        if is_rejection && self.0.get(&message.from).is_some_and(|sent| sent.last_index == message.index) {
            self.mark_lost(message.from);
        }
    }

    pub(super) fn mark_lost(&mut self, member: u64) {
        self.0.remove(&member);
    }
}
