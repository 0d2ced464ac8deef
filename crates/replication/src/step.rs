//! Events of a member: messages and changes of connections.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, ProgressState, StateRole};
use warren_broker::ids::NodeId;

use super::damage::Damage;
use super::group::{Group, GroupError, LinkState};
use super::lease::HeartbeatContext;
use super::probes::Probes;
use super::term_leaders::{Position, TermLeaders};
use super::wire::{self, Note, ReceivedMessage};

/// A member with unreadable messages campaigns only after this many election timeouts, so that an intact one wins if
/// it can.
const DAMAGED_ELECTION_TIMEOUTS: usize = 5;

/// A message that no member would send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidMessage;

/// Signs of life from other nodes, and the probes that wait for one.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    last_message_ms: BTreeMap<NodeId, u64>,
    /// Nodes whose process has probably ended.
    dead_nodes: BTreeSet<NodeId>,
    /// When this member campaigns next because its leader is among them.
    campaign_at_ms: Option<u64>,
    /// The time from that campaign to the one after it.
    pause_ms: u64,
    pub(super) probes: Probes,
}

impl Contacts {
    fn message_received(&mut self, from: NodeId, now_ms: u64) {
        self.last_message_ms.insert(from, now_ms);
        self.dead_nodes.remove(&from);
    }

    fn link_changed(&mut self, node: NodeId, link: LinkState) {
        self.probes.link_changed(u64::from(node));
        match link {
            LinkState::Up => _ = self.dead_nodes.remove(&node),
            LinkState::Down => {}
            LinkState::Dead => _ = self.dead_nodes.insert(node),
        }
    }

    pub(super) fn plans_campaign(&self) -> bool {
        self.campaign_at_ms.is_some()
    }

    pub(super) fn cancel_campaign(&mut self) {
        self.campaign_at_ms = None;
    }

    fn is_dead(&self, node: NodeId) -> bool {
        self.dead_nodes.contains(&node)
    }

    fn has_sent_since(&self, node: NodeId, since_ms: u64) -> bool {
        self.last_message_ms.get(&node).is_some_and(|at_ms| *at_ms >= since_ms)
    }
}

impl Group {
    /// Starts a new term after a failed leadership transfer. Otherwise the other member could still take over
    /// when the message arrives.
    pub(super) fn end_transfer(&mut self) {
        let raft = &self.raw.raft;
        let is_over = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        // As the only voter it could not be replaced without its own vote.
        if !is_over || self.is_sole_voter() || (!self.lease.is_given_up(raft.term) && !self.is_disk_stalled) {
            return;
        }
        self.step_down_and_campaign();
    }

    /// Steps down as leader and campaigns again. Until this member is leader in the new term, the host only
    /// receives committed entries.
    pub fn step_down_and_campaign(&mut self) {
        let (term, own_id) = (self.term(), self.own_id());
        if self.raw.raft.state != StateRole::Leader {
            return;
        }
        self.raw.raft.become_follower(term, 0);
        if self.may_campaign() {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgTimeoutNow);
            (message.from, message.to, message.term) = (own_id, own_id, term);
            let _ = self.raw.raft.step(message);
        }
        self.align_timeout();
    }

    pub(super) fn become_follower(&mut self, term: u64) {
        self.raw.raft.become_follower(term, 0);
        self.align_timeout();
    }

    /// Returns whether this member may campaign now. The only voter wins immediately, so all its entries must
    /// be persisted first.
    fn may_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let is_persisted = !self.is_sole_voter() || log.persisted == log.last_index();
        is_persisted && !self.restoring && !self.lacks_entries() && !self.is_disk_stalled
    }

    /// Returns whether this member may campaign without an order of the leader, which requires that it
    /// has not promised its vote.
    pub(super) fn may_start_election(&self) -> bool {
        let has_waited = self.repair.damage == Damage::None
            || self.raw.raft.election_elapsed >= DAMAGED_ELECTION_TIMEOUTS * self.options.election_ticks;
        let is_free = has_waited && self.vote_promise.has_expired(self.now_ms);
        (self.is_sole_voter() || is_free) && self.may_campaign()
    }

    /// Campaigns, unless this member has promised its vote to a leader.
    pub fn campaign(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        let raft = &self.raw.raft;
        if raft.promotable() && raft.state != StateRole::Leader && self.may_start_election() {
            let _ = self.raw.campaign();
            self.align_timeout();
        }
    }

    /// Handles a message of another member.
    ///
    /// # Errors
    /// If the message is malformed or not for this node.
    pub fn step(&mut self, from: NodeId, bytes: &Bytes, now_ms: u64) -> Result<(), InvalidMessage> {
        self.now_ms = self.now_ms.max(now_ms);
        let mut received = wire::decode(bytes).ok_or(InvalidMessage)?;
        let message = &received.message;
        if message.from != u64::from(from) || message.to != self.own_id() || message.term == 0 {
            return Err(InvalidMessage);
        }
        self.contacts.message_received(from, self.now_ms);
        self.contacts.probes.message_received(message);
        if received.is_removal_notice {
            self.on_removal_notice(message);
            return Ok(());
        }
        self.check_sender_membership(from);
        if !self.take_note(from, &received) || !self.accepts(from, &mut received) {
            return Ok(());
        }
        if received.needs_snapshot {
            self.on_snapshot_needed(from);
        }
        self.refill_budget();
        let (kind, term) = (received.message.get_msg_type(), received.message.term);
        self.buffer_entry_data(&received);
        let context = self.take_heartbeat_context(&mut received.message);
        let _ = self.raw.step(received.message);
        if self.leader() == Some(from) && term == self.term() {
            self.skip_missed_ticks();
        }
        match context {
            Some(context) if kind == MessageType::MsgHeartbeatResponse && term == self.term() => {
                self.lease.on_heartbeat_response(u64::from(from), context);
            }
            _ => {}
        }
        if kind == MessageType::MsgHeartbeat && self.raw.raft.leader_id == u64::from(from) {
            self.vote_promise.renew(from, term, self.now_ms + self.options.election_ms());
            if let Some(Note::Answer { question, index }) = received.note {
                self.on_answer(from, term, question, index);
            }
        }
        self.align_timeout();
        self.limit_inflight();
        Ok(())
    }

    fn on_removal_notice(&mut self, notice: &Message) {
        if !self.removals.accept_notice(notice, self.raw.store(), self.is_restoring()) {
            return;
        }
        let term = notice.term.max(self.term());
        if term > self.term() || self.raw.raft.state != StateRole::Follower {
            self.become_follower(term);
        }
    }

    /// Returns whether to pass a message to the `raft` crate. May adjust the message.
    fn accepts(&mut self, from: NodeId, received: &mut ReceivedMessage) -> bool {
        let message = &mut received.message;
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                let is_transfer = message.context == CAMPAIGN_TRANSFER;
                if is_transfer {
                    // The candidate has begun the term after that of the order.
                    self.vote_promise.on_transfer(message.term.saturating_sub(1));
                }
                if self.repair.question.is_some()
                    || (message.log_term, message.index) < self.removals.vote_floor()
                {
                    return false;
                }
                if self.lacks_entries() {
                    message.commit = 0;
                }
                // A diverged log will be replaced, so only the vote floor says whether a candidate has enough.
                if self.repair.damage == Damage::Diverged {
                    (message.log_term, message.index) = self.log_end();
                } else if self.has_other_history(message, received.note.as_ref()) {
                    // The `raft` crate refuses a candidate with an empty log, and tells it the current term.
                    (message.log_term, message.index, message.commit) = (0, 0, 0);
                }
                // While a snapshot is being installed, the log is still complete, so this member can compare
                // it with the candidate's.
                !self.is_disk_stalled && (is_transfer || self.vote_promise.allows(from, self.now_ms))
            }
            MessageType::MsgTimeoutNow => {
                self.vote_promise.on_transfer(message.term);
                self.may_campaign()
            }
            MessageType::MsgAppend => {
                !self.is_restoring()
                    && self.repair.question.is_none()
                    && self.check_history(message, received.note.as_ref())
                    && self.first_conflict(message).is_none_or(|first| self.may_replace(first))
            }
            MessageType::MsgHeartbeat => {
                // A leader that overestimates this node's log must not cause a panic. After a loss, the log may end
                // with entries that the lost ones had replaced, and the leader would commit these.
                message.commit = if self.lacks_entries() { 0 } else { message.commit.min(self.last_index()) };
                // The context is returned with the response.
                if let Some(context) = HeartbeatContext::decode(&message.context) {
                    let supports_lease = self.vote_promise.supports_lease(from, self.now_ms);
                    debug_assert!(
                        !supports_lease
                            || self.vote_promise.lease_holder(self.now_ms).is_none_or(|node| node == from),
                        "the leases of two leaders must not rely on one member"
                    );
                    let promised_ms = if supports_lease { self.options.vote_promise_ms() } else { 0 };
                    message.context = HeartbeatContext { promised_ms, ..context }.encode();
                }
                true
            }
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse => {
                self.learn_commit(message);
                self.resume_after_snapshot(message);
                true
            }
            _ => true,
        }
    }

    /// Whether a candidate is known to lack entries that this member has committed, however late its own terms are.
    ///
    /// Two members have continued from a reset volume, and the third returns with more elections in its past. If it won,
    /// it would undo all that the majority has confirmed since. See the test `a_returning_member_gives_way_to_the_majority`.
    fn has_other_history(&self, request: &Message, note: Option<&Note>) -> bool {
        let Some(Note::Leaders(leaders)) = note.filter(|_| !self.is_restoring()) else { return false };
        self.disputes_leaders(leaders)
            || leaders.lacks((request.log_term, request.index), self.last_committed())
    }

    /// Returns whether the leader's entries agree with the committed ones of this member. In Raft they always do, unless
    /// a majority has lost data without noticing, as when a volume is reset to a snapshot while another member is
    /// behind. This member then has the only copy of confirmed messages, and must not let the leader replace them.
    fn check_history(&mut self, message: &Message, note: Option<&Note>) -> bool {
        if message.term < self.term() {
            return true;
        }
        let log = &self.raw.raft.raft_log;
        let (commit, base) = (self.known_commit(), log.first_index() - 1);
        let contradicts = |(term, index): &(u64, u64)| match *index < base {
            true => log.term(base).is_ok_and(|base_term| *term > base_term),
            false => !log.match_term(*index, *term),
        };
        let previous = (message.log_term, message.index);
        // If only the previous entry differs and is not known to be committed, the leader will try an earlier one.
        let positions =
            [previous].into_iter().chain(message.entries.iter().map(|entry| (entry.term, entry.index)));
        let mut fork = positions.take_while(|(_, index)| *index <= commit).find(contradicts);
        if let Some(Note::Leaders(leaders)) = note.filter(|_| fork.is_none()) {
            if self.disputes_leaders(leaders) {
                fork = Some(previous);
            } else {
                self.learn_leaders(leaders);
            }
        }
        fork.inspect(|position| self.report_fork(*position)).is_none()
    }

    /// Returns the index of the first entry that the leader's entries would replace.
    fn first_conflict(&self, message: &Message) -> Option<u64> {
        let log = &self.raw.raft.raft_log;
        let mut known = message.entries.iter().take_while(|entry| entry.index <= log.last_index());
        let conflict =
            known.find(|entry| entry.index > log.committed && !log.match_term(entry.index, entry.term))?;
        (message.term >= self.term() && log.match_term(message.index, message.log_term))
            .then_some(conflict.index)
    }

    /// Returns the highest index that this member knows to be committed, also from before its start.
    pub(super) fn known_commit(&self) -> u64 {
        self.commit().max(self.repair.stored_commit)
    }

    /// Whether this member has entries of a term that has another leader in `leaders`.
    pub(super) fn disputes_leaders(&self, leaders: &TermLeaders) -> bool {
        let log = &self.raw.raft.raft_log;
        let has_entries = |term| log.find_conflict_by_term(log.last_index(), term).1 == Some(term);
        self.repair.leaders.disputed_terms(leaders).any(has_entries)
    }

    /// `position` is an entry of the leader that does not belong to the history of this member.
    pub(super) fn report_fork(&mut self, position: Position) {
        self.removals.set_vote_floor(position);
        self.report_damage(Damage::Diverged);
    }

    /// As leader, handles what a response says about losses of its sender. Returns false if the response must not
    /// count, because the sender may have voted for another leader.
    fn take_note(&mut self, from: NodeId, received: &ReceivedMessage) -> bool {
        let (kind, term) = (received.message.get_msg_type(), self.term());
        let is_response = matches!(kind, MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse);
        if !is_response || self.raw.raft.state != StateRole::Leader || received.message.term != term {
            return true;
        }
        self.repair.set_impaired(from, received.needs_snapshot || received.note.is_some());
        match received.note {
            Some(Note::Question(question)) => {
                self.correct_progress(from, 0, 0);
                if !self.repair.is_answering(from, question, term)
                    && self.raw.raft.prs().get(u64::from(from)).is_some()
                    && let Ok(index) = self.propose(Bytes::new())
                {
                    self.repair.begin_answer(from, question, term, index);
                }
                return false;
            }
            Some(Note::LogEnd { term, index }) => self.correct_progress(from, term, index),
            Some(Note::Leaders(_) | Note::Answer { .. }) | None => {}
        }
        self.repair.end_answer(from);
        true
    }

    /// Forgets that a member has acknowledged entries which it has lost since. The `raft` crate would never send them
    /// again.
    fn correct_progress(&mut self, node: NodeId, term: u64, index: u64) {
        let (is_own_entry, last) = (self.raw.store().entries.term(index) == Some(term), self.last_index());
        let Some(progress) = self.raw.raft.mut_prs().get_mut(u64::from(node)) else { return };
        if progress.matched > index || (progress.matched > 0 && !is_own_entry) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = last + 1;
        }
    }

    /// Handles the leader's answer to the question of a member that may have lost its newest records.
    fn on_answer(&mut self, leader: NodeId, term: u64, question: u64, index: u64) {
        if term != self.term() || self.repair.question.take_if(|asked| *asked == question).is_none() {
            return;
        }
        // A lost vote of this term must not be given again.
        self.raw.raft.vote = u64::from(leader);
        self.removals.set_vote_floor(self.removals.vote_floor().max((term, index)));
        self.log_writer.request_state();
    }

    /// Returns the intact voter to which this member would hand over if it were a damaged leader.
    #[must_use]
    pub fn intact_successor(&self) -> Option<NodeId> {
        let (raft, base) = (&self.raw.raft, self.first_index() - 1);
        // A damaged leader can send entries, but no snapshot.
        let can_catch_up = |id: &&u64| raft.prs().get(**id).is_some_and(|progress| progress.matched >= base);
        let best = self.best_successor(self.raw.store().members.state.voters.iter().filter(can_catch_up));
        best.filter(|_| raft.state == StateRole::Leader).and_then(|id| NodeId::try_from(id).ok())
    }

    /// A leader with unreadable messages transfers its role instead of stepping down: the successor gets all its
    /// entries first, and can win its vote if the third member is down.
    pub(super) fn hand_over_if_damaged(&mut self) {
        if self.repair.damage == Damage::Messages
            && !self.is_transferring()
            && let Some(successor) = self.intact_successor()
        {
            self.raw.transfer_leader(u64::from(successor));
        }
    }

    /// Learns the commit index from a response. A new leader has all committed entries but may not know that
    /// they are committed. It needs to know in order to make a useful snapshot for a member whose log begins
    /// later.
    ///
    /// Only entries of earlier terms count, because no member knows more about this term than its leader. A higher index
    /// belongs to another history, and accepting it would confirm entries that no follower has. See the test
    /// `a_returning_member_gives_way_to_the_majority`.
    fn learn_commit(&mut self, message: &Message) {
        let is_earlier = self.raw.store().entries.term(message.commit).is_some_and(|term| term < self.term());
        if self.raw.raft.state == StateRole::Leader && message.term == self.term() && is_earlier {
            self.raw.raft.raft_log.commit_to(message.commit);
        }
    }

    /// Continues after an installed snapshot. A member whose log ended before the leader's begins reports the
    /// snapshot by its commit index.
    fn resume_after_snapshot(&mut self, message: &Message) {
        let last = self.last_index();
        if self.raw.raft.state != StateRole::Leader || message.term != self.term() {
            return;
        }
        let Some(progress) = self.raw.raft.mut_prs().get_mut(message.from) else { return };
        if message.commit >= progress.next_idx && message.commit <= last {
            progress.become_probe();
            progress.next_idx = message.commit + 1;
        }
    }

    fn buffer_entry_data(&mut self, received: &ReceivedMessage) {
        for (entry, data) in received.message.entries.iter().zip(&received.data) {
            self.incoming_data.push((entry.index, entry.term, data.clone()));
        }
    }

    /// Removes the context from a heartbeat response, because it is not meant for the `raft` crate.
    fn take_heartbeat_context(&self, message: &mut Message) -> Option<HeartbeatContext> {
        if message.get_msg_type() != MessageType::MsgHeartbeatResponse {
            return None;
        }
        HeartbeatContext::decode(&std::mem::take(&mut message.context))
    }

    /// Handles a change of the connection to a node.
    pub fn on_link_change(&mut self, node: NodeId, link: LinkState, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        self.contacts.link_changed(node, link);
        if link != LinkState::Up {
            self.raw.report_unreachable(u64::from(node));
        }
        // Everything sent before is lost, including the beginning of a snapshot.
        self.snapshot_failed(node);
        if link == LinkState::Dead {
            self.on_leader_death(node);
        }
    }

    /// Starts an election immediately, because the leader's process has probably ended. The voter with the lowest ID
    /// campaigns first, each other one a tick later than the one before.
    fn on_leader_death(&mut self, node: NodeId) {
        if self.raw.raft.leader_id != u64::from(node) {
            return;
        }
        self.vote_promise.release_from(node);
        self.raw.raft.election_elapsed = self.options.election_ticks;
        let voters = &self.raw.store().members.state.voters;
        let lower_voters =
            voters.iter().filter(|voter| **voter < self.own_id() && **voter != u64::from(node)).count();
        self.contacts.campaign_at_ms = Some(self.now_ms + lower_voters as u64 * self.options.tick_ms);
        self.contacts.pause_ms = (2 + lower_voters as u64) * self.options.tick_ms;
        self.campaign_after_leader_death();
    }

    /// Campaigns if that is due, with growing pauses, until the ordinary election timeouts take over.
    ///
    /// The pauses differ between members, because all of them tick at the same times. With equal pauses, two members that
    /// have split the vote once would split it forever. See `the_survivors_of_a_leader_do_not_campaign_in_step`.
    pub(super) fn campaign_after_leader_death(&mut self) {
        if self.contacts.campaign_at_ms.is_none_or(|at_ms| at_ms > self.now_ms) {
            return;
        }
        if self.leader().is_some_and(|leader| !self.contacts.is_dead(leader)) {
            self.contacts.campaign_at_ms = None;
            return;
        }
        let pause_ms = self.contacts.pause_ms;
        self.contacts.pause_ms *= 2;
        self.contacts.campaign_at_ms =
            (pause_ms < self.options.election_ms()).then_some(self.now_ms + pause_ms);
        self.campaign(self.now_ms);
    }

    /// Transfers leadership to another member. No proposals are accepted, and nothing is delivered, until it
    /// takes over or an election timeout has passed.
    ///
    /// # Errors
    /// If this member is not the leader, or the other one is not a voter, or is damaged while this one is not.
    pub fn transfer_leadership(&mut self, to: NodeId) -> Result<(), GroupError> {
        if !self.is_current_leader() {
            return Err(GroupError::NotLeader);
        }
        let is_voter = self.raw.store().members.state.voters.contains(&u64::from(to));
        if !is_voter || to == self.options.node || (self.repair.is_impaired(to) && self.is_intact()) {
            return Err(GroupError::Invalid);
        }
        self.raw.transfer_leader(u64::from(to));
        Ok(())
    }

    /// Sets whether the node's disk has stalled. While it has, this member gives up leadership and does not
    /// campaign.
    pub fn set_disk_stalled(&mut self, is_stalled: bool) {
        self.is_disk_stalled = is_stalled;
        if is_stalled && self.raw.raft.state == StateRole::Leader {
            match self.best_successor(&self.raw.store().members.state.voters) {
                Some(best) => self.raw.transfer_leader(best),
                None => self.become_follower(self.term()),
            }
        }
    }

    /// Returns the active and intact one with the longest log among these voters, other than this member.
    pub(super) fn best_successor<'a>(&self, voters: impl IntoIterator<Item = &'a u64>) -> Option<u64> {
        let others = voters.into_iter().copied().filter(|id| *id != self.own_id());
        let is_able = |node| self.is_active(node) && !self.repair.is_impaired(node);
        let active = others.filter(|id| NodeId::try_from(*id).is_ok_and(is_able));
        active.max_by_key(|id| (self.raw.raft.prs().get(*id).map_or(0, |progress| progress.matched), *id))
    }

    /// Returns whether a message of this node was received recently.
    pub(super) fn is_active(&self, node: NodeId) -> bool {
        let active_since_ms = self.now_ms.saturating_sub(2 * self.options.election_ms());
        self.contacts.has_sent_since(node, active_since_ms)
    }

    /// Limits the bytes in flight to each member. A member above the limit receives no further entries until
    /// it has responded.
    pub(super) fn limit_inflight(&mut self) {
        if self.raw.raft.state != StateRole::Leader {
            return;
        }
        let (bytes_max, own_id, last) = (self.options.inflight_bytes_max, self.own_id(), self.last_index());
        let ids: Vec<_> = self.raw.raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != own_id).collect();
        for id in ids {
            let Some(progress) = self.raw.raft.prs().get(id) else { continue };
            if progress.state != ProgressState::Replicate {
                continue;
            }
            let (matched, next, was_full) = (progress.matched, progress.next_idx, progress.ins.full());
            let inflight_bytes = self.raw.store().entries.bytes_between(matched, next.saturating_sub(1));
            let is_over = inflight_bytes >= bytes_max;
            let messages_max = if is_over { 1 } else { self.options.inflight_messages_max };
            self.raw.raft.adjust_max_inflight_msgs(id, messages_max);
            if was_full && !is_over && next <= last {
                self.raw.raft.send_append(id);
            }
        }
    }
}
