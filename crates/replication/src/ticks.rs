//! The passing of time in a group: heartbeats and election timeouts.
//!
//! Ticks and heartbeats fall on multiples of their intervals, whenever a group has started or elected its leader. So all
//! groups of a node wake together, and one write to a link has the heartbeats of them all. A member also sleeps through
//! the ticks at which nothing can happen, and counts them later.

use bytes::Bytes;
use raft::StateRole;

use super::Group;

/// Ticks that a member counts at once, unless it has planned to sleep for more. A longer pause of this process does not
/// mean that the others were silent.
const CATCH_UP_TICKS_MAX: u64 = 2;

impl Group {
    /// Returns when the next tick is due; `None` while the passing of time has no effect.
    #[must_use]
    pub fn next_tick_ms(&self) -> Option<u64> {
        let is_alone = self.is_sole_voter() && self.is_leader() && self.raw.raft.prs().iter().count() == 1;
        let is_idle = is_alone || self.raw.raft.prs().iter().all(|(id, _)| *id != self.own_id());
        (!is_idle).then(|| self.planned_tick_ms())
    }

    fn planned_tick_ms(&self) -> u64 {
        let (next_ms, heartbeat_ms) = (self.ticked_ms + self.options.tick_ms, self.heartbeat_ms());
        let raft = &self.raw.raft;
        match raft.state {
            StateRole::Leader if self.has_lease() && self.target_members.is_none() => {
                next_ms.next_multiple_of(heartbeat_ms)
            }
            // The next heartbeat comes before this time. No election timeout is shorter than two heartbeats.
            StateRole::Follower if self.leader().is_some() && !self.contacts.plans_campaign() => {
                let after_message_ms =
                    next_ms.saturating_sub(raft.election_elapsed as u64 * self.options.tick_ms);
                next_ms.max(after_message_ms.next_multiple_of(heartbeat_ms) + heartbeat_ms)
            }
            _ => next_ms,
        }
    }

    fn heartbeat_ms(&self) -> u64 {
        self.options.tick_ms * self.options.heartbeat_ticks as u64
    }

    fn has_lease(&self) -> bool {
        self.lease_until_ms(self.now_ms) > 0
    }

    /// Advances the time. Call it at [`Self::next_tick_ms`]; more often is harmless.
    pub fn tick(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        let (last_ms, tick_ms) = (self.ticked_ms, self.options.tick_ms);
        let due = self.now_ms.saturating_sub(last_ms) / tick_ms;
        if due == 0 {
            return;
        }
        let planned = (self.planned_tick_ms() - last_ms) / tick_ms;
        self.ticked_ms += due * tick_ms;
        self.refill_budget();
        for _ in 0..due.min(planned.max(CATCH_UP_TICKS_MAX)) {
            self.tick_once();
        }
        // Deliveries wait for a new leader's lease, which the first heartbeat after the end of the old one brings.
        if self.ticked_ms.is_multiple_of(self.heartbeat_ms()) || !self.has_lease() {
            self.send_heartbeat_early();
        }
        self.campaign_after_leader_death();
        self.hand_over_if_damaged();
        self.advance_members_change();
        self.record_commit_when_idle();
        self.limit_inflight();
    }

    /// After a message of the leader. If it has restarted the election timeout, the ticks before it must not count.
    pub(super) fn skip_missed_ticks(&mut self) {
        if self.raw.raft.election_elapsed == 0 {
            self.ticked_ms = self.now_ms - self.now_ms % self.options.tick_ms;
            self.contacts.cancel_campaign();
        }
    }

    /// Sends a heartbeat unless the last tick has. The `raft` crate moves its heartbeat only with a tick, which must not
    /// count towards other timeouts.
    fn send_heartbeat_early(&mut self) {
        while self.raw.raft.state == StateRole::Leader && self.raw.raft.heartbeat_elapsed() > 0 {
            let election_elapsed = std::mem::take(&mut self.raw.raft.election_elapsed);
            self.raw.tick();
            self.raw.raft.election_elapsed = election_elapsed;
        }
    }

    fn tick_once(&mut self) {
        let is_leader = self.raw.raft.state == StateRole::Leader;
        if !is_leader && !self.may_start_election() {
            // Count the time without a leader, which matters for votes too, but do not campaign yet.
            self.raw.raft.election_elapsed += 1;
            return;
        }
        self.raw.tick();
        self.align_timeout();
        self.end_transfer();
    }

    /// Appends an empty entry when the proposals have paused and all are committed.
    ///
    /// Only a later entry records that an entry is committed (`EntryHeader::commit`). Without one, a member would take
    /// its last entry for uncommitted after a crash, however long ago it was confirmed. If the others had lost that
    /// entry meanwhile, [`Self::check_history`] would let their leader replace the only copy without an alarm. See the
    /// test `a_member_notices_that_the_others_continued_without_its_committed_entries`.
    fn record_commit_when_idle(&mut self) {
        let is_due = self.repair.commit_record_due_ms.is_some_and(|due_ms| due_ms <= self.now_ms);
        let is_needed = is_due && self.commit() == self.last_index() && !self.is_sole_voter();
        if is_needed && self.propose(Bytes::new()).is_ok() {
            self.repair.commit_record_due_ms = None;
        }
    }
}
