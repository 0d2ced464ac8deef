//! A single session on the server side.

mod execute;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use super::dead_letters::{self, SessionDeadLetters};
use super::session_publishes::{SessionPublishes, report_runs};
use super::table::{BatchRanges, SessionRecord};
use super::unacked::UnackedDeliveries;
use crate::broker::batch::Batch;
use crate::broker::channel::unacked::Settlement;
use crate::broker::ids::{NodeId, QueueId};
use crate::broker::queue::{BASIC_GET_CONSUMER, ConsumerId, Delivery, GetReply};
use crate::node::cluster::queue_requests::{
    ForwardedRequest, QueueHome, RequestBatch, Response, ResponseBatch, SessionId,
};
use crate::node::inputs::{ClientInput, ClientLink, ShardInput};
use crate::node::mailbox::Mailbox;
use crate::node::queues::requests::{PendingResponse, PublishSource, QueueRequest, QueueResponse, ReplyTo};
use crate::node::queues::transfer::Origin;

/// Limit for the messages passed on in one round. Their effects become one log entry, which must fit into one
/// message to the other members.
pub(super) const ROUND_BYTES_MAX: usize = 4 * 1024 * 1024;

#[cfg(test)]
thread_local! {
    /// Deliveries to consumers without acknowledgement. They count as consumed even if they are lost.
    pub(crate) static AUTO_ACKED_DELIVERIES: std::cell::RefCell<Vec<Delivery>> = const { std::cell::RefCell::new(Vec::new()) };
}

#[derive(Debug)]
pub(super) struct RemoteSession {
    home: QueueHome,
    pub(super) node: NodeId,
    pub(super) id: SessionId,
    attempt: u64,
    state: AttemptState,
    /// All consumers from before this attempt were restored.
    pub(super) are_consumers_recovered: bool,
    /// See [`super::RemoteSessions`].
    pub(super) recovers_deliveries: bool,
    /// All requests up to this number were passed to the shard.
    last_number: u64,
    /// The session knows the results of all requests below this number.
    completed_below: u64,
    batches: VecDeque<RequestBatch>,
    /// The last round stopped at its limit although more requests were ready.
    pub(super) has_more: bool,
    /// The client that the shard sees.
    link: Arc<ClientLink>,
    dead_letters: SessionDeadLetters,
    publishes: SessionPublishes,
    shard_requests: Vec<ShardRequest>,
    /// Requests that become durable with the next log entry.
    unlogged: Vec<u64>,
    /// Requests that become durable when the log is synced up to an index.
    logged: VecDeque<(u64, Vec<u64>)>,
    /// Queue of each consumer, and whether it works without acknowledgements.
    consumers: BTreeMap<ConsumerId, (QueueId, bool)>,
    unacked: UnackedDeliveries,
    /// Rejected messages by request, kept until the session knows the result.
    rejected: BTreeMap<u64, BatchRanges>,
    /// The rejected messages that the group has already logged.
    marked_rejections: BTreeMap<u64, BatchRanges>,
    needs_mark: bool,
    shutdown: Shutdown,
    /// Gets of an ended attempt. The messages that they receive are requeued.
    orphaned_gets: Vec<ShardRequest>,
    completed: Vec<u64>,
    completed_publishes: Vec<u64>,
    responses: Vec<Response>,
    /// Reused buffer.
    client_inputs: Vec<ClientInput>,
}

/// Sends an input to the shard of its queue.
type ToShard<'a> = &'a mut dyn FnMut(ShardInput);

/// A request whose response has not been sent yet.
#[derive(Debug)]
struct ShardRequest {
    number: u64,
    queue: QueueId,
    request: QueueRequest,
    response: PendingResponse,
}

impl ShardRequest {
    /// Whether the response may contain a message that must be settled.
    fn receives_message(&self) -> bool {
        matches!(self.request, QueueRequest::Get { no_ack: false })
    }

    fn is_answered(&mut self) -> bool {
        self.response.get().is_some()
    }
}

/// Cleanup of an attempt that has ended.
#[derive(Debug)]
enum Shutdown {
    None,
    Requested,
    /// After these responses, its consumers receive no more messages.
    Suspending(Vec<PendingResponse>),
}

impl Shutdown {
    fn can_continue(&mut self, has_arrived: impl FnMut(&mut PendingResponse) -> bool) -> bool {
        match self {
            Self::None => false,
            Self::Requested => true,
            Self::Suspending(responses) => responses.iter_mut().all(has_arrived),
        }
    }
}

/// State of the current attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptState {
    /// Ended; the next attempt opens the session again.
    Closed,
    /// No request was received yet.
    New,
    Open,
    /// A request is missing and the session was notified. Further requests of this attempt are dropped.
    Incomplete,
}

impl RemoteSession {
    pub(super) fn new(home: QueueHome, node: NodeId) -> Self {
        let link = Arc::new(ClientLink { id: 0, mailbox: Mailbox::new(usize::MAX) });
        Self {
            home,
            node,
            id: 0,
            attempt: 0,
            state: AttemptState::Closed,
            are_consumers_recovered: false,
            recovers_deliveries: false,
            last_number: 0,
            completed_below: 0,
            batches: VecDeque::new(),
            has_more: false,
            link,
            dead_letters: SessionDeadLetters::new(),
            publishes: SessionPublishes::default(),
            shard_requests: Vec::new(),
            unlogged: Vec::new(),
            logged: VecDeque::new(),
            consumers: BTreeMap::new(),
            unacked: UnackedDeliveries::default(),
            rejected: BTreeMap::new(),
            marked_rejections: BTreeMap::new(),
            needs_mark: false,
            shutdown: Shutdown::None,
            orphaned_gets: Vec::new(),
            completed: Vec::new(),
            completed_publishes: Vec::new(),
            responses: Vec::new(),
            client_inputs: Vec::new(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.state != AttemptState::Closed
    }

    /// Returns the queues of the session's consumers.
    pub(super) fn consumed_queues(&self) -> BTreeSet<QueueId> {
        self.consumers.values().map(|(queue, _)| *queue).collect()
    }

    /// Starts a new session of the node from its logged progress.
    pub(super) fn reset(&mut self, id: SessionId, known: Option<&SessionRecord>) {
        self.close();
        let known = known.cloned().unwrap_or_default();
        self.id = id;
        self.attempt = 0;
        self.last_number = known.last_number;
        self.completed_below = known.completed_below;
        self.rejected = known.rejected;
        self.marked_rejections = self.rejected.clone();
        self.publishes.forget();
        self.dead_letters.forget();
        self.unlogged.clear();
        self.logged.clear();
        self.needs_mark = false;
    }

    /// Ends the attempt.
    pub(super) fn close(&mut self) {
        self.state = AttemptState::Closed;
        self.are_consumers_recovered = false;
        self.batches.clear();
        self.completed.clear();
        self.completed_publishes.clear();
        self.responses.clear();
        self.orphaned_gets.extend(self.shard_requests.extract_if(.., |request| request.receives_message()));
        self.shard_requests.clear();
        if matches!(self.shutdown, Shutdown::None) && !(self.consumers.is_empty() && self.unacked.is_empty())
        {
            self.shutdown = Shutdown::Requested;
        }
    }

    /// Receives a batch of requests.
    pub(super) fn receive(&mut self, batch: RequestBatch) {
        if batch.attempt > self.attempt {
            self.close();
            self.attempt = batch.attempt;
            self.state = AttemptState::New;
        } else if batch.attempt < self.attempt || self.state == AttemptState::Closed {
            if batch.attempt == self.attempt {
                // The session does not know yet that its attempt has ended.
                self.request_resend();
            }
            return;
        }
        if self.state != AttemptState::Incomplete {
            self.batches.push_back(batch);
        }
    }

    pub(super) fn report_accepts_messages(&mut self, accepts_messages: bool) {
        if self.is_open() {
            self.responses.push(Response::AcceptsMessages(accepts_messages));
        }
    }

    /// Passes executable requests to the shard.
    pub(super) fn take_requests(&mut self, metadata_index: u64, accepts_messages: bool, send: ToShard<'_>) {
        self.has_more = false;
        self.return_orphaned_gets(send);
        if !self.finish_shutdown(send) {
            return;
        }
        let mut bytes = 0;
        while bytes < ROUND_BYTES_MAX
            && self.is_next_ready(metadata_index)
            && let Some(batch) = self.batches.pop_front()
        {
            bytes += batch.message_bytes();
            self.take_batch(batch, accepts_messages, send);
        }
        self.has_more = self.is_next_ready(metadata_index);
    }

    fn is_next_ready(&self, metadata_index: u64) -> bool {
        self.batches.front().is_some_and(|batch| batch.metadata_index <= metadata_index)
    }

    fn take_batch(&mut self, batch: RequestBatch, accepts_messages: bool, send: ToShard<'_>) {
        if self.state == AttemptState::New {
            if self.is_stateless() && self.last_number == 0 && batch.completed_below > 1 {
                // After a restart, a home node does not know the earlier requests.
                return self.request_resend();
            }
            self.state = AttemptState::Open;
            // Respond at once, so that the session knows that it has found the server.
            self.responses.push(Response::AcceptsMessages(accepts_messages));
        }
        // The session knows all results below: these requests left no log record or were never sent.
        self.last_number = self.last_number.max(batch.completed_below.saturating_sub(1));
        if batch.completed_below > self.completed_below {
            self.completed_below = batch.completed_below;
            self.rejected = self.rejected.split_off(&batch.completed_below);
            self.marked_rejections = self.marked_rejections.split_off(&batch.completed_below);
        }
        if batch.first_number > self.last_number + 1 {
            return self.request_resend();
        }
        for (number, request) in (batch.first_number..).zip(batch.requests) {
            if number <= self.last_number {
                self.answer_repeated(number, &request, send);
            } else {
                self.last_number = number;
                self.apply(number, request, send);
            }
        }
        self.are_consumers_recovered |= batch.recovered_below <= self.last_number + 1;
    }

    fn is_stateless(&self) -> bool {
        matches!(self.home, QueueHome::Node(_))
    }

    fn request_resend(&mut self) {
        self.state = AttemptState::Incomplete;
        self.batches.clear();
        self.responses.push(Response::ResendFrom(self.last_number + 1));
    }

    /// Handles a request that was executed before: sends the result again if it is known.
    fn answer_repeated(&mut self, number: u64, request: &ForwardedRequest, send: ToShard<'_>) {
        if !matches!(request.operation, QueueRequest::Noop) && self.is_pending(number) {
            return;
        }
        if let QueueRequest::Publish { batch, source: PublishSource::DeadLetters } = &request.operation {
            let positions: Vec<_> = self.rejected.remove(&number).into_iter().flatten().collect();
            if !positions.is_empty() {
                return self.resend_dead_letters(number, request.queue, batch, &positions, send);
            }
        } else if let Some(positions) = self.rejected.get(&number) {
            self.responses.push(Response::Rejected(number, positions.clone()));
        }
        let is_publish = matches!(request.operation, QueueRequest::Publish { .. });
        let completed = if is_publish { &mut self.completed_publishes } else { &mut self.completed };
        completed.push(number);
    }

    /// Sends dead letters again that a previous leader's queue had rejected, because their fate is unknown.
    fn resend_dead_letters(
        &mut self,
        number: u64,
        queue: QueueId,
        batch: &Batch,
        positions: &[(u32, u32)],
        send: ToShard<'_>,
    ) {
        let positions: Vec<_> =
            positions.iter().flat_map(|(first, count)| *first..first.saturating_add(*count)).collect();
        let batch = dead_letters::select(batch, &positions);
        let first = self.publishes.begin(number, batch.count);
        let reply_to = self.dead_letters.begin(number, first, positions.into_iter());
        self.needs_mark = true;
        send(ShardInput::Request(
            queue,
            QueueRequest::Publish { batch, source: PublishSource::DeadLetters },
            reply_to,
        ));
    }

    fn is_pending(&self, number: u64) -> bool {
        self.unlogged.contains(&number)
            || self.logged.iter().any(|(_, numbers)| numbers.binary_search(&number).is_ok())
            || self.publishes.is_open(number)
            || self.shard_requests.iter().any(|request| request.number == number)
    }

    /// Requeues messages received by gets of earlier attempts.
    fn return_orphaned_gets(&mut self, send: ToShard<'_>) {
        for ShardRequest { queue, mut response, .. } in
            self.orphaned_gets.extract_if(.., |request| request.is_answered())
        {
            if let Some(QueueResponse::Get(Some(GetReply::Message { seq, .. }))) = response.get() {
                send(execute::settlement(queue, BASIC_GET_CONSUMER, Settlement::Fail, vec![(seq, 1)]));
            }
        }
    }

    /// Continues the cleanup of an ended attempt; returns true when it is complete. Consumers are suspended
    /// first, then their messages are requeued, and only then are the consumers cancelled. Otherwise other
    /// consumers would receive newer messages before the requeued ones.
    fn finish_shutdown(&mut self, send: ToShard<'_>) -> bool {
        if matches!(self.shutdown, Shutdown::Requested) {
            let suspend = |(consumer, (queue, _)): (&ConsumerId, &(QueueId, bool))| {
                let (reply_to, response) = ReplyTo::requester();
                send(ShardInput::Request(*queue, QueueRequest::Suspend(*consumer), reply_to));
                response
            };
            self.shutdown = Shutdown::Suspending(self.consumers.iter().map(suspend).collect());
        }
        if matches!(self.shutdown, Shutdown::None) {
            return true;
        }
        if !self.shutdown.can_continue(|response| response.get().is_some()) {
            return false;
        }
        self.drain_mailbox();
        for ((queue, consumer), ranges) in self.unacked.take() {
            send(execute::settlement(queue, consumer, Settlement::Fail, ranges));
        }
        for (consumer, (queue, _)) in std::mem::take(&mut self.consumers) {
            send(ShardInput::Request(queue, QueueRequest::Cancel(consumer), ReplyTo::None));
        }
        self.shutdown = Shutdown::None;
        true
    }

    /// Appends the progress since the last call.
    pub(super) fn mark(&mut self, marks: &mut Vec<u8>) {
        self.drain_mailbox();
        if !std::mem::take(&mut self.needs_mark) {
            return;
        }
        let open = self.publishes.rejected().map(|(number, positions)| (number, positions.clone()));
        let all = open.chain(self.rejected.iter().map(|(number, positions)| (*number, positions.clone())));
        // Add pending requests last, because they replace earlier entries.
        let all = all.chain(self.dead_letters.rejected());
        let rejected: BTreeMap<_, _> =
            all.filter(|(number, positions)| self.is_unmarked(*number, positions)).collect();
        self.marked_rejections.extend(rejected.clone());
        let (session, last_number, completed_below) = (self.id, self.last_number, self.completed_below);
        SessionRecord { session, last_number, completed_below, rejected }.encode(self.node, marks);
    }

    /// Returns whether the group has not logged these rejections yet.
    fn is_unmarked(&self, number: u64, positions: &BatchRanges) -> bool {
        self.marked_rejections.get(&number).map_or(!positions.is_empty(), |marked| marked != positions)
    }

    /// Sets the log index at which the requests since the last call are durable.
    pub(super) fn logged(&mut self, index: u64) {
        if !self.unlogged.is_empty() {
            self.logged.push_back((index, std::mem::take(&mut self.unlogged)));
        }
    }

    /// Returns the responses that can be sent now. Without a lease, those to publishes are separate.
    pub(super) fn take_responses(&mut self, synced: u64, has_lease: bool) -> Option<(NodeId, ResponseBatch)> {
        // Check for replies first but send them last, so that earlier deliveries arrive before them.
        let replied: Vec<_> = self.shard_requests.extract_if(.., |request| request.is_answered()).collect();
        self.drain_mailbox();
        while self.logged.front().is_some_and(|(index, _)| *index <= synced) {
            self.completed.extend(self.logged.pop_front().into_iter().flat_map(|(_, numbers)| numbers));
        }
        for request in replied {
            self.reply(request);
        }
        if !self.is_open() {
            self.completed.clear();
            self.completed_publishes.clear();
            self.responses.clear();
            return None;
        }
        if has_lease {
            self.completed.append(&mut self.completed_publishes);
        }
        report_runs(&mut self.completed_publishes, Response::PublishesDone, &mut self.responses);
        report_runs(&mut self.completed, Response::Done, &mut self.responses);
        let responses = std::mem::take(&mut self.responses);
        (!responses.is_empty()).then(|| (self.node, self.response_batch(responses)))
    }

    pub(super) fn response_batch(&self, responses: Vec<Response>) -> ResponseBatch {
        ResponseBatch { session: self.id, home: self.home, attempt: self.attempt, responses }
    }

    /// Handles the messages from the shard.
    fn drain_mailbox(&mut self) {
        let mut inputs = std::mem::take(&mut self.client_inputs);
        self.link.mailbox.take(&mut inputs);
        for input in inputs.drain(..) {
            match input {
                ClientInput::Deliver(delivery) => self.deliver(delivery),
                ClientInput::StreamPosition(id, offset) => {
                    self.responses.push(Response::StreamPosition(id, offset));
                }
                ClientInput::Confirmed(confirm, accepted) => {
                    for (first, count) in confirm.ranges {
                        self.publishes.resolve(first, count, accepted);
                    }
                }
                ClientInput::ConsumerCancelled(consumer) => {
                    self.consumers.remove(&consumer);
                    self.responses.push(Response::ConsumerCancelled(consumer));
                }
                // Only for connections.
                ClientInput::Reply { .. }
                | ClientInput::MetadataSynced
                | ClientInput::ContinueLargeMessage
                | ClientInput::AlarmsCleared
                | ClientInput::MajorityMissing
                | ClientInput::Close(_)
                | ClientInput::QueueMigrated(_)
                | ClientInput::Stopping => {}
            }
        }
        self.client_inputs = inputs;
        let mut arrived = Vec::new();
        self.dead_letters.mailbox.take(&mut arrived);
        for input in arrived {
            if let ShardInput::Transferred(Origin::Task(message), _) = input {
                self.publishes.resolve(message, 1, true);
            }
        }
        for (number, positions) in self.publishes.take_finished() {
            let was_rejected = self.marked_rejections.get(&number).is_some_and(|ranges| !ranges.is_empty());
            if self.dead_letters.end(number) && was_rejected {
                // The queue has dead-lettered them again, so they must not be sent again.
                self.rejected.insert(number, Vec::new());
                self.needs_mark = true;
            }
            if !positions.is_empty() {
                self.responses.push(Response::Rejected(number, positions.clone()));
                self.rejected.insert(number, positions);
            }
            self.completed_publishes.push(number);
        }
    }

    fn deliver(&mut self, delivery: Delivery) {
        let Some((queue, no_ack)) = self.consumers.get(&delivery.consumer) else { return };
        if !no_ack {
            self.unacked.add(*queue, delivery.consumer, delivery.entries.iter().map(|entry| entry.seq));
        }
        #[cfg(test)]
        if *no_ack {
            AUTO_ACKED_DELIVERIES.with_borrow_mut(|deliveries| deliveries.push(delivery.clone()));
        }
        if matches!(self.shutdown, Shutdown::None) {
            self.responses.push(Response::Deliver(delivery));
        }
    }

    fn reply(&mut self, request: ShardRequest) {
        let ShardRequest { number, queue, request, mut response } = request;
        self.completed.push(number);
        let Some(response) = response.get() else { return };
        match (request, &response) {
            (_, QueueResponse::Unavailable) => return,
            (QueueRequest::Consume(spec), QueueResponse::Consume(Err(_))) => {
                self.consumers.remove(&spec.id);
            }
            (QueueRequest::Cancel(consumer), _) => drop(self.consumers.remove(&consumer)),
            (
                QueueRequest::Get { no_ack: false },
                QueueResponse::Get(Some(GetReply::Message { seq, .. })),
            ) => {
                self.unacked.add(queue, BASIC_GET_CONSUMER, std::iter::once(*seq));
            }
            _ => {}
        }
        self.responses.push(Response::Reply(number, response));
    }

    pub(super) fn wants_round(&mut self) -> bool {
        !self.link.mailbox.is_empty()
            || !self.dead_letters.mailbox.is_empty()
            || !self.responses.is_empty()
            || self.has_more
            || self.shard_requests.iter_mut().chain(&mut self.orphaned_gets).any(ShardRequest::is_answered)
            || self.shutdown.can_continue(|response| response.get().is_some())
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut is_ready = self.link.mailbox.poll_filled(cx).is_ready() | self.has_more;
        is_ready |= self.dead_letters.mailbox.poll_filled(cx).is_ready();
        for request in self.shard_requests.iter_mut().chain(&mut self.orphaned_gets) {
            is_ready |= request.response.poll(cx).is_ready();
        }
        is_ready |= self.shutdown.can_continue(|response| response.poll(cx).is_ready());
        if is_ready { Poll::Ready(()) } else { Poll::Pending }
    }
}
