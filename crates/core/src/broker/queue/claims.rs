//! Claims: ready messages that an operator moves. They are withheld from delivery until they are stored
//! elsewhere or released.
//!
//! Claims are not logged. After a crash or a leader change, claimed messages are ready again.

use std::collections::BTreeMap;

use super::effect::Effect;
use super::{MessageState, Queue};

/// Claimed messages, and whether each was delivered before.
pub(super) type Claims = BTreeMap<u64, bool>;

impl Queue {
    /// Withholds the ready messages among `seqs` and returns their numbers. Each must then be settled or
    /// released, see [`super::QueueCommand::SettleClaimed`] and [`super::QueueCommand::ReleaseClaims`].
    pub fn claim(&mut self, seqs: &[u64]) -> Vec<u64> {
        let mut claimed = Vec::new();
        for message in
            self.find_messages(seqs).into_iter().filter(|message| message.state == MessageState::Ready)
        {
            let seq = message.seq;
            if self.claims.contains_key(&seq) {
                continue;
            }
            self.withdraw_ready(seq);
            self.withheld.insert(seq);
            self.claims.insert(seq, message.redelivered);
            claimed.push(seq);
        }
        claimed
    }

    pub(super) fn settle_claimed(&mut self, seqs: &[u64]) {
        for seq in seqs.iter().copied() {
            if self.claims.remove(&seq).is_some() {
                self.withheld.remove(&seq);
                self.messages.settle(seq, seq + 1);
                self.features.state_changed(seq);
            }
        }
    }

    /// Makes claimed messages ready again at their old positions.
    pub(super) fn release_claims(&mut self, seqs: &[u64], effects: &mut Vec<Effect>) {
        for seq in seqs.iter().copied() {
            let Some(was_delivered) = self.claims.remove(&seq) else { continue };
            self.withheld.remove(&seq);
            if seq < self.messages.cursor(seq) {
                self.put_back(seq);
                if !was_delivered {
                    self.late_arrivals.insert(seq);
                }
            }
            self.ready += 1;
            self.count_body(seq, true);
            self.record_due_time(seq, effects);
        }
    }
}
