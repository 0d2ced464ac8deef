//! Queues of a group on its leader. They run in a shard whose clients are the sessions of all nodes.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::{GroupId, NodeId, QueueId};
use warren_broker::queue::QueueCommand;
use warren_broker::topology::QueueEntry;
use warren_node::base::barrier::BarrierInput;
use warren_node::base::containment::{StoppedParts, planted_panic};
use warren_node::base::inputs::ShardInput;
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::{
    DeleteCondition, Leadership, OperatorRequest, QueueRequest, QueueResponse, ReplyTo,
};
use warren_node::queues::shard::{Shard, ShardStart, record, take_up_to};
use warren_platform::IS_SIMULATED;
use warren_replication::Group;

use super::consumer_recovery::ConsumerRecovery;
use super::disconnected_nodes::DisconnectedNodes;
use super::pending_responses::PendingResponses;
use super::replica::QueueEntries;
use super::row::GroupRow;
use super::{entry, invariants};
use crate::queue_requests::{QueueHome, RequestBatch};
use crate::queue_server::remote_sessions::{NodeResponses, RemoteSessions};

/// Records of this size are worth an entry of their own, so that a distant or slow member does not limit the rate.
const WAITING_BYTES_MAX: usize = 64 * 1024;

/// Longest time for which a handover waits for dead letters in flight or for the first commit. A node may be down.
const DRAIN_TIMEOUT_MS: u64 = 500;

/// The steps before the leadership is transferred to the member `to`.
#[derive(Clone, Copy)]
enum Handover {
    /// Clients are still served, but no more dead letters or due messages leave. Those in flight must arrive and be settled,
    /// or the next leader would send them again.
    Draining { to: NodeId, until_ms: u64 },
    /// Waits until the proposed entries are committed, and sends the responses up to the shard record `last_index`.
    Committing { to: NodeId, last_index: u64 },
}

/// State of one leadership.
pub(super) struct Leader {
    group: GroupId,
    pub(super) term: u64,
    pub(super) mailbox: Arc<Mailbox<ShardInput>>,
    pub(super) shard: Shard,
    pub(super) sessions: RemoteSessions,
    /// Recovery of consumers from before this leadership.
    consumer_recovery: Option<ConsumerRecovery>,
    /// Until the first lease a former leader may still deliver, so the recovery of consumers must not end before it.
    has_had_lease: bool,
    disconnected_nodes: DisconnectedNodes,
    /// State that the store will have after everything proposed so far.
    row: GroupRow,
    /// Entries that the group has not accepted yet, with the index of their last shard record.
    backlog: VecDeque<(Bytes, u64)>,
    /// Uncommitted entries: Raft index, and index of the last shard record.
    proposed: VecDeque<(u64, u64)>,
    /// Index up to which the shard's records are committed.
    committed_index: u64,
    pending_responses: PendingResponses,
    /// Index of the shard record that must be committed before anything is delivered; `None` while another
    /// member is about to take over.
    delivers_from: Option<u64>,
    handover: Option<Handover>,
    /// Replies to operators, with the index of the shard record that must be committed first.
    pending_operator_replies: VecDeque<(u64, OperatorReply)>,
    inputs: Vec<ShardInput>,
    /// Gets a reply when the running checkpoint is complete.
    checkpoint: Option<oneshot::Receiver<u64>>,
    /// Index of the shard record with which all streams have skipped offsets.
    offsets_skipped_at: Option<u64>,
}

struct OperatorReply {
    reply_to: ReplyTo,
    response: QueueResponse,
}

// Results of the steps of a round. Each step takes the result of the previous one, which fixes their order. All records
// of a round become one Raft entry, so the group has the whole round or none of it.
struct InputsProcessed;
struct ResultsSent;
struct SessionsLogged;
struct RecordsComplete {
    last_index: u64,
}

impl Leader {
    /// Takes over the queues of a replica.
    pub(super) fn new(
        group: GroupId,
        term: u64,
        row: GroupRow,
        start: ShardStart,
        recovery: ConsumerRecovery,
    ) -> Self {
        let mailbox = Arc::clone(&start.mailbox);
        let mut shard = Shard::new(start);
        // A leader that hands over logs which messages it has never delivered, so that its successor need not mark
        // them. This record ends the validity of that list, and nothing is delivered before it is committed. Otherwise
        // this leader could deliver a message and fail, and the next one would trust the old list and deliver it again
        // without `redelivered`.
        let delivers_from = Some(shard.log().append(record::STARTED, Vec::new(), Bytes::new()));
        Self {
            group,
            term,
            mailbox,
            shard,
            sessions: RemoteSessions::new(QueueHome::Group(group), row.table.clone()),
            delivers_from,
            handover: None,
            consumer_recovery: Some(recovery),
            has_had_lease: false,
            disconnected_nodes: DisconnectedNodes::default(),
            row,
            backlog: VecDeque::new(),
            proposed: VecDeque::new(),
            committed_index: 0,
            pending_responses: PendingResponses::default(),
            pending_operator_replies: VecDeque::new(),
            inputs: Vec::new(),
            checkpoint: None,
            offsets_skipped_at: None,
        }
    }

    /// Makes the streams skip offsets, before they get any message. Other queues mark their messages as redelivered.
    ///
    /// The group has given up entries, whose messages consumers may have received. If new messages got the same offsets,
    /// a consumer that resumes after the old ones would miss them without notice. A stopped stream takes no commands, so
    /// the skip does not count as done then, and the next leadership repeats it.
    pub(super) fn skip_offsets(&mut self, queues: &QueueEntries, stopped: &StoppedParts, now_ms: u64) {
        let mut is_complete = true;
        for queue in queues.values() {
            self.shard.handle(ShardInput::Command(queue.id, QueueCommand::EntriesLost), now_ms);
            if !queue.settings.is_stream() {
                continue;
            }
            if stopped.queue(queue.id).is_some() {
                is_complete = false;
            } else {
                tracing::warn!(
                    vhost = &*queue.vhost,
                    queue = &*queue.name,
                    "the stream's newest messages may have been lost: skipping ahead so that their offsets \
                     are not reused"
                );
            }
        }
        self.shard.log().flush();
        self.offsets_skipped_at = is_complete.then(|| self.shard.log().last_index());
    }

    /// Returns true once, when the records of [`Self::skip_offsets`] are committed.
    pub(super) fn take_committed_skip(&mut self) -> bool {
        self.offsets_skipped_at.take_if(|index| *index <= self.committed_index).is_some()
    }

    /// Handles the commit of entries up to this index.
    pub(super) fn committed(&mut self, index: u64) {
        self.committed_index = take_up_to(&mut self.proposed, index).last().unwrap_or(self.committed_index);
        // Entries not proposed here are membership changes, which do not affect the store. They must count as
        // applied, otherwise the log could not be released until the next proposal.
        self.row.applied = self.row.applied.max(index);
        self.shard.log().synced(self.committed_index);
    }

    /// Runs one round: processes inputs and due work, collects responses, and proposes the new records.
    pub(super) fn round(
        &mut self,
        group: &mut Group,
        metadata_index: u64,
        now_ms: u64,
        out: &mut Vec<NodeResponses>,
    ) {
        let lease_until_ms = group.lease_until_ms(now_ms);
        self.serve_until(lease_until_ms);
        if now_ms < lease_until_ms {
            self.has_had_lease = true;
        } else {
            self.pending_responses.set_lease(false);
        }
        if let Some(Handover::Committing { to, .. }) = self.handover.filter(|_| self.proposed.is_empty()) {
            self.release(lease_until_ms, now_ms, out);
            self.handover = None;
            self.transfer(group, to);
        }
        if self.delivers_from.is_none() && self.handover.is_none() && !group.is_transferring() {
            // The transfer has failed.
            self.delivers_from = Some(self.shard.log().append(record::STARTED, Vec::new(), Bytes::new()));
        }
        self.shard.hold_dead_letters(self.handover.is_some() || self.delivers_from.is_none());
        let inputs_processed = self.process_inputs(metadata_index, now_ms);
        if self.has_panicked() {
            return;
        }
        let results_sent = self.send_results(inputs_processed);
        let sessions_logged = self.log_sessions(results_sent);
        let records = self.complete_records(sessions_logged, now_ms);
        if !self.has_panicked() {
            self.collect_responses(&records, out);
            if !self.waits_for_commit() {
                self.propose(group, metadata_index);
            }
            self.finish_draining(group, metadata_index, now_ms);
        }
    }

    /// Whether the new records wait until the proposed entries are committed, and then become one entry.
    ///
    /// An entry costs each member a message, a round and a sync, whether it has one publish or a hundred. So the leader
    /// combines what arrives while the group is busy anyway. No timer is involved: an idle group proposes at once.
    fn waits_for_commit(&mut self) -> bool {
        !self.proposed.is_empty()
            && self.backlog.is_empty()
            && self.shard.log().flushed_bytes().is_some_and(|bytes| bytes < WAITING_BYTES_MAX)
    }

    /// Whether a queue has panicked. Nothing may be proposed or answered after that: a session could count a publish as
    /// executed although the panic has dropped it, and the next leader would confirm it.
    pub(super) fn has_panicked(&self) -> bool {
        self.shard.has_panicked()
    }

    fn process_inputs(&mut self, metadata_index: u64, now_ms: u64) -> InputsProcessed {
        self.sessions.set_accepts_messages(!self.shard.is_paused() && self.backlog.is_empty());
        let mut inputs = std::mem::take(&mut self.inputs);
        self.mailbox.take(&mut inputs);
        self.take_session_inputs(metadata_index, now_ms, &mut inputs);
        planted_panic("group", &inputs);
        self.shard.process_inputs(&mut inputs.drain(..), usize::MAX, now_ms);
        self.inputs = inputs;
        InputsProcessed
    }

    /// Reports rejected publishes to the sessions, before their progress is logged.
    ///
    /// The progress says which requests were executed, and which messages were rejected. If an entry had the first
    /// without the second, the next leader would answer a repeated publish with a confirm although no queue has stored
    /// it.
    fn send_results(&mut self, _: InputsProcessed) -> ResultsSent {
        self.shard.log().send_results();
        ResultsSent
    }

    fn log_sessions(&mut self, _: ResultsSent) -> SessionsLogged {
        if let Some(marks) = self.sessions.marks() {
            let applied = self.row.table.apply(&marks);
            debug_assert!(applied.is_some(), "the sessions have just encoded these rows");
            self.shard.log().append(record::SESSION, marks, Bytes::new());
        }
        SessionsLogged
    }

    /// Finishes the shard's round, which may add further records.
    fn complete_records(&mut self, _: SessionsLogged, now_ms: u64) -> RecordsComplete {
        self.shard.finish_round(now_ms);
        RecordsComplete { last_index: self.shard.log().last_index() }
    }

    /// Takes the responses of the sessions. The requests of this round are durable with its last record.
    fn collect_responses(&mut self, records: &RecordsComplete, out: &mut Vec<NodeResponses>) {
        self.sessions.logged(records.last_index);
        let responses =
            self.sessions.take_responses(self.committed_index, self.pending_responses.has_lease());
        self.pending_responses.add(records.last_index, responses, out);
        let last_seen = self.pending_operator_replies.back().map(|(index, _)| *index);
        if self
            .pending_responses
            .last_index()
            .max(last_seen)
            .is_some_and(|index| index > self.committed_index)
        {
            // Answers depend on buffered records, so log these now.
            self.shard.log().flush();
        }
    }

    fn take_session_inputs(&mut self, metadata_index: u64, now_ms: u64, inputs: &mut Vec<ShardInput>) {
        let Self { shard, sessions, consumer_recovery, disconnected_nodes, .. } = self;
        let released = disconnected_nodes.take_released(sessions, now_ms);
        sessions.set_recovers_deliveries(
            consumer_recovery.as_ref().is_some_and(ConsumerRecovery::are_deliveries_waiting),
        );
        let mut hand_over = |input| {
            let input = disconnected_nodes.delay_delete(input).and_then(|input| match consumer_recovery {
                Some(recovery) => recovery.delay(input),
                None => Some(input),
            });
            inputs.extend(input.map(adapt_input));
        };
        released.into_iter().for_each(&mut hand_over);
        // During the barrier of a backup, all requests wait as if they needed declarations that have not arrived.
        let is_held = shard.holds_requests();
        sessions.take_requests(if is_held { 0 } else { metadata_index }, &mut hand_over);
        consumer_recovery.iter_mut().for_each(|recovery| recovery.follow_hold(is_held, now_ms));
        if !self.has_had_lease {
            return;
        }
        // The sessions must learn in this round that deliveries begin. Otherwise a message could reach its next consumer
        // before the group has logged that a silent node has lost it, and the next leader would believe both.
        if let Some(recovery) = consumer_recovery.take_if(|recovery| recovery.is_complete(sessions, now_ms)) {
            sessions.set_recovers_deliveries(false);
            inputs.extend(recovery.finish(shard.queue_ids()).map(adapt_input));
        } else if let Some(purges) =
            consumer_recovery.as_mut().and_then(|recovery| recovery.start_deliveries(now_ms))
        {
            sessions.set_recovers_deliveries(false);
            let start = |queue| ShardInput::Command(queue, QueueCommand::DeliveriesRecovered);
            inputs.extend(shard.queue_ids().into_iter().map(start).chain(purges));
        }
    }

    /// Takes requests of a session for this round.
    pub(super) fn receive(&mut self, requests: RequestBatch) {
        if requests.is_awaited {
            self.shard.log().hurry();
        }
        self.sessions.receive(requests);
    }

    /// Handles a lost link. `is_dead` means that the node's process has ended.
    pub(super) fn node_down(&mut self, node: NodeId, is_dead: bool, now_ms: u64) {
        if is_dead {
            self.disconnected_nodes.node_dead(node);
        } else {
            self.disconnected_nodes.node_down(node, self.sessions.queues_consumed_by(node), now_ms);
        }
        self.sessions.node_down(node);
        if let Some(recovery) = &mut self.consumer_recovery {
            recovery.node_down(node);
        }
    }

    /// Sends committed responses while the lease is valid.
    ///
    /// A leader that is cut off does not know whether the others have elected a new one. The lease is the time in which
    /// they cannot have. Without it, two leaders could give the same message, or two messages of one group, to
    /// different consumers.
    pub(super) fn release(&mut self, lease_until_ms: u64, now_ms: u64, out: &mut Vec<NodeResponses>) {
        self.serve_until(lease_until_ms);
        let may_deliver =
            now_ms < lease_until_ms && self.delivers_from.is_some_and(|index| index <= self.committed_index);
        self.pending_responses.set_lease(may_deliver);
        if may_deliver {
            invariants::check_lease(self.group, self.term);
            self.pending_responses.release(self.committed_index, out);
            for reply in take_up_to(&mut self.pending_operator_replies, self.committed_index) {
                reply.reply_to.respond(reply.response);
            }
        } else if let Some(Handover::Committing { last_index, .. }) =
            self.handover.filter(|_| now_ms < lease_until_ms)
        {
            self.pending_responses.release(self.committed_index.min(last_index), out);
        }
    }

    fn serve_until(&mut self, lease_until_ms: u64) {
        self.shard.set_lease(Leadership { group: self.group, term: self.term }, lease_until_ms);
    }

    fn propose(&mut self, group: &mut Group, metadata_index: u64) {
        if self.has_panicked() {
            return;
        }
        // One entry, so that the effects of session inputs and the session rows are replicated together or
        // not at all.
        let appends = self.shard.log().take_appends();
        self.row.metadata_index = self.row.metadata_index.max(metadata_index);
        if let Some(last) = appends.last() {
            self.backlog.push_back((entry::encode(metadata_index, &appends), last.index));
        }
        while let Some((entry, shard_index)) = self.backlog.front().filter(|_| !self.is_committing()) {
            match group.propose(entry.clone()) {
                Ok(index) => {
                    self.row.applied = index;
                    self.proposed.push_back((index, *shard_index));
                    self.backlog.pop_front();
                    if IS_SIMULATED {
                        self.compare_with_followers(index, !appends.is_empty());
                    }
                }
                // The entry stays in the backlog, and is proposed again in a later round.
                Err(_) => return,
            }
        }
    }

    fn compare_with_followers(&mut self, index: u64, is_new: bool) {
        invariants::entry_proposed(self.group, index);
        // Otherwise the queues have changes that only a later entry will contain.
        if is_new && self.backlog.is_empty() && !self.shard.log().has_appends() {
            for (id, queue) in self.shard.intact_queues() {
                invariants::check_queue(self.group, (self.term, index), id, queue);
            }
        }
    }

    /// Starts a checkpoint and returns the group's row for it; `None` if it cannot start yet.
    pub(super) fn start_checkpoint(
        &mut self,
        group: &mut Group,
        metadata_index: u64,
        now_ms: u64,
    ) -> Option<GroupRow> {
        self.shard.log().flush();
        // Propose at once. Under load, every round adds records, and the backlog would never be empty.
        self.propose(group, metadata_index);
        if !self.has_proposed_all() {
            return None;
        }
        let (reply, done) = oneshot::channel();
        self.shard.handle(ShardInput::Checkpoint(reply), now_ms);
        self.checkpoint = Some(done);
        Some(self.row.clone())
    }

    /// Returns true once, when the checkpoint is complete.
    pub(super) fn continue_checkpoint(&mut self) -> bool {
        self.checkpoint.take_if(|done| done.try_recv().is_ok()).is_some()
    }

    /// Creates or reconfigures a queue.
    pub(super) fn update_queue(&mut self, entry: Arc<QueueEntry>, now_ms: u64) {
        let input = if self.shard.has_queue(entry.id) {
            ShardInput::Reconfigure(vec![entry])
        } else {
            ShardInput::Create(entry)
        };
        self.shard.handle(input, now_ms);
    }

    pub(super) fn delete_queue(&mut self, id: QueueId, now_ms: u64) {
        self.shard.handle(
            ShardInput::Request(id, QueueRequest::Delete(DeleteCondition::default()), ReplyTo::None),
            now_ms,
        );
    }

    /// Handles an operator's request for statistics, or to browse, claim or settle messages.
    pub(super) fn inspect(&mut self, input: ShardInput, now_ms: u64) {
        match input {
            ShardInput::Request(id, QueueRequest::Operator(request), reply_to)
                if shows_messages(&request) =>
            {
                // Processed at once, but answered only after the result is committed, like a delivery.
                let (early, mut answer) = oneshot::channel();
                let input =
                    ShardInput::Request(id, QueueRequest::Operator(request), ReplyTo::Requester(early));
                self.shard.handle(input, now_ms);
                if let Ok(response) = answer.try_recv() {
                    let index = self.shard.log().last_index();
                    self.pending_operator_replies.push_back((index, OperatorReply { reply_to, response }));
                }
            }
            ShardInput::Barrier(input) => match *input {
                BarrierInput::Image(request) => self.shard.send_image(request, Some(self.term)),
                BarrierInput::Confirm(term, reply_to) if term == self.term => {
                    let reply = OperatorReply { reply_to, response: QueueResponse::Done };
                    self.pending_operator_replies.push_back((self.shard.log().last_index(), reply));
                }
                BarrierInput::Confirm(..) | BarrierInput::Resume => {}
            },
            input => self.shard.handle(input, now_ms),
        }
    }

    /// Begins a planned change of the leader, unless one has begun.
    pub(super) fn hand_over(&mut self, group: &mut Group, to: NodeId, metadata_index: u64, now_ms: u64) {
        self.handover.get_or_insert(Handover::Draining { to, until_ms: now_ms + DRAIN_TIMEOUT_MS });
        self.finish_draining(group, metadata_index, now_ms);
    }

    fn is_committing(&self) -> bool {
        matches!(self.handover, Some(Handover::Committing { .. }))
    }

    /// Once no dead letters are in flight, sends the deliveries that wait for their commit, and transfers the leadership.
    ///
    /// A delivery is logged, and uses a token of a rate limit, before it is sent. If the transfer began at once, the lease
    /// would end and the delivery would never be sent. The next leader would then mark the message as redelivered, and its
    /// token would be lost. Later records are not proposed meanwhile, so they end with this leadership.
    ///
    /// For the same reason, a new leader first waits for the commit of [`Self::delivers_from`]. It may send nothing before
    /// that, but its queues already spend tokens. Only the end of the lease limits that wait.
    fn finish_draining(&mut self, group: &mut Group, metadata_index: u64, now_ms: u64) {
        let Some(Handover::Draining { to, until_ms }) = self.handover else { return };
        let has_lease = now_ms < group.lease_until_ms(now_ms);
        let is_starting = has_lease
            && self.delivers_from > Some(self.committed_index)
            && self.pending_responses.last_index().is_some();
        let is_sending = self.shard.intact_queues().any(|(_, queue)| queue.awaits_targets());
        if is_starting || is_sending && self.delivers_from.is_some() && now_ms < until_ms {
            return;
        }
        let is_delivering = has_lease && self.delivers_from.is_some();
        self.prepare_transfer(group, metadata_index);
        let last_index = self.pending_responses.last_index().filter(|_| is_delivering);
        self.handover = last_index.map(|last_index| Handover::Committing { to, last_index });
        if self.handover.is_none() {
            self.transfer(group, to);
        }
    }

    fn transfer(&self, group: &mut Group, to: NodeId) {
        if let Err(reason) = group.transfer_leadership(to) {
            tracing::debug!(group = self.group, to, ?reason, "leadership transfer rejected");
        }
    }

    /// Prepares the transfer of the leadership: records which messages were never delivered, so that the next
    /// leader does not mark them as redelivered. No new delivery begins after that.
    pub(super) fn prepare_transfer(&mut self, group: &mut Group, metadata_index: u64) {
        if self.delivers_from.take().is_some() {
            self.shard.log_clean_stop();
            self.propose(group, metadata_index);
        }
    }

    /// Ends this leadership. Sessions must send their open requests to the next leader.
    pub(super) fn step_down(self, out: &mut Vec<NodeResponses>) {
        self.shard.retain_all_counts();
        out.extend(self.sessions.resign());
    }

    /// Returns when the next round is due without inputs, in Unix milliseconds. It may be in the past.
    pub(super) fn next_due_ms(&mut self, now_ms: u64) -> Option<u64> {
        let may_propose = self.shard.log().flushed_bytes().is_some() && !self.waits_for_commit();
        let may_transfer = self.is_committing() && self.proposed.is_empty();
        if may_propose || may_transfer || self.sessions.wants_round() {
            return Some(now_ms);
        }
        let recovery =
            self.consumer_recovery.as_ref().filter(|_| self.has_had_lease).map(ConsumerRecovery::deadline_ms);
        self.shard
            .next_round_ms(now_ms)
            .into_iter()
            .chain(recovery)
            .chain(self.disconnected_nodes.next_due_ms())
            .min()
    }

    /// Returns whether all recorded changes are committed.
    pub(super) fn is_all_committed(&mut self) -> bool {
        self.shard.log().flush();
        self.has_proposed_all() && self.proposed.is_empty()
    }

    pub(super) fn has_proposed_all(&mut self) -> bool {
        self.backlog.is_empty() && !self.shard.log().has_appends()
    }

    pub(super) fn queues(&self) -> usize {
        self.shard.queue_count()
    }

    /// Returns digests of all queues. `read` loads chunks that are only in the cold store.
    #[cfg(test)]
    pub(super) fn digests(
        &self,
        read: &dyn Fn(QueueId, u64) -> Option<Bytes>,
    ) -> std::collections::BTreeMap<QueueId, Option<warren_broker::queue::Digest>> {
        self.shard.digests(read)
    }
}

/// Whether the response may show messages that are not committed yet.
fn shows_messages(request: &OperatorRequest) -> bool {
    matches!(
        request,
        OperatorRequest::Browse(_) | OperatorRequest::BrowseMessages(_) | OperatorRequest::Claim(_)
    )
}

/// Adapts a session's input to replicated queues. Queues are only deleted through the metadata group, so a
/// deletion only closes them. Transient messages become persistent.
fn adapt_input(mut input: ShardInput) -> ShardInput {
    match &mut input {
        ShardInput::Request(_, QueueRequest::Delete(condition), _) => condition.only_closes = true,
        ShardInput::Request(_, QueueRequest::Publish { batch, .. }, _) => {
            *batch = std::mem::take(batch).into_persistent();
        }
        _ => {}
    }
    input
}
