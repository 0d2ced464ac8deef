//! A single session on the server side.
//!
//! - `consumers`: its consumers and their unsettled deliveries
//! - `execute`: passes new requests to the shard
//! - `progress`: executed requests, and their log records
//! - `report`: whether the deliveries that it reports to a new leader are still its own

mod consumers;
mod execute;
mod progress;
mod report;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use warren_broker::batch::Batch;
use warren_broker::debug_unreachable;
use warren_broker::ids::{NodeId, QueueId};
use warren_broker::queue::GetReply;
use warren_broker::source::Source;
use warren_node::base::inputs::{ClientInput, ClientLink, ShardInput};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::{PendingResponse, QueueRequest, QueueResponse};
use warren_node::base::ticket::Origin;

use self::consumers::SessionConsumers;
use self::progress::SessionProgress;
use self::report::Report;
use super::dead_letters::SessionDeadLetters;
use super::session_publishes::{SessionPublishes, report_runs};
use super::table::SessionRecord;
use super::{NodeResponses, dead_letters};
use crate::queue_requests::{ForwardedRequest, QueueHome, RequestBatch, Response, ResponseBatch, SessionId};

#[derive(Debug)]
pub(super) struct RemoteSession {
    home: QueueHome,
    node: NodeId,
    pub(super) id: SessionId,
    attempt: u64,
    state: AttemptState,
    report: Report,
    /// All consumers from before this attempt were restored.
    pub(super) are_consumers_recovered: bool,
    batches: VecDeque<RequestBatch>,
    /// The last round stopped at its limit although more requests were ready.
    pub(super) has_more: bool,
    /// The client that the shard sees.
    link: Arc<ClientLink>,
    dead_letters: SessionDeadLetters,
    publishes: SessionPublishes,
    shard_requests: Vec<ShardRequest>,
    progress: SessionProgress,
    consumers: SessionConsumers,
    responses: UnsentResponses,
    /// Reused buffer.
    client_inputs: Vec<ClientInput>,
}

/// State of the server that decides how requests are executed.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerStatus {
    /// Requests that need later metadata wait.
    pub(super) metadata_index: u64,
    pub(super) accepts_messages: bool,
    /// See [`super::RemoteSessions`].
    pub(super) recovers_deliveries: bool,
}

/// Responses for the next batch. Completed requests are reported last, as ranges.
#[derive(Debug, Default)]
struct UnsentResponses {
    others: Vec<Response>,
    completed: Vec<u64>,
    completed_publishes: Vec<u64>,
}

impl UnsentResponses {
    fn push(&mut self, response: Response) {
        self.others.push(response);
    }

    fn clear(&mut self) {
        self.completed.clear();
        self.completed_publishes.clear();
        self.others.clear();
    }

    /// Removes and returns all responses. Without a lease, those to publishes are separate.
    fn take(&mut self, has_lease: bool) -> Vec<Response> {
        if has_lease {
            self.completed.append(&mut self.completed_publishes);
        }
        report_runs(&mut self.completed_publishes, Response::PublishesDone, &mut self.others);
        report_runs(&mut self.completed, Response::Done, &mut self.others);
        std::mem::take(&mut self.others)
    }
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
            report: Report::Awaited,
            are_consumers_recovered: false,
            batches: VecDeque::new(),
            has_more: false,
            link,
            dead_letters: SessionDeadLetters::new(),
            publishes: SessionPublishes::default(),
            shard_requests: Vec::new(),
            progress: SessionProgress::default(),
            consumers: SessionConsumers::default(),
            responses: UnsentResponses::default(),
            client_inputs: Vec::new(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.state != AttemptState::Closed
    }

    pub(super) fn consumed_queues(&self) -> BTreeSet<QueueId> {
        self.consumers.queues()
    }

    /// Starts a new session of the node from its logged progress.
    pub(super) fn reset(&mut self, id: SessionId, known: Option<&SessionRecord>) {
        self.close();
        self.id = id;
        self.attempt = 0;
        self.progress = SessionProgress::from_record(known.cloned().unwrap_or_default());
        self.publishes.forget();
        self.dead_letters.forget();
    }

    /// Ends the attempt.
    pub(super) fn close(&mut self) {
        self.state = AttemptState::Closed;
        self.report = Report::Awaited;
        self.are_consumers_recovered = false;
        self.batches.clear();
        self.responses.clear();
        self.consumers.end_attempt(self.shard_requests.drain(..));
    }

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

    /// Passes executable requests to the shard until the round's budget is used up. A batch is never split.
    pub(super) fn take_requests(
        &mut self,
        server: ServerStatus,
        budget_bytes: &mut usize,
        send: ToShard<'_>,
    ) {
        self.has_more = false;
        self.consumers.return_orphaned_gets(send);
        self.consumers.suspend_if_ended(send);
        if self.consumers.is_shutting_down() {
            if !self.consumers.can_continue_shutdown() {
                return;
            }
            self.drain_mailbox();
            self.consumers.finish_shutdown(send);
        }
        while *budget_bytes > 0
            && self.is_next_ready(server.metadata_index)
            && let Some(batch) = self.batches.pop_front()
        {
            *budget_bytes = budget_bytes.saturating_sub(batch.message_bytes());
            self.take_batch(batch, server, send);
        }
        self.has_more = self.is_next_ready(server.metadata_index);
    }

    fn is_next_ready(&self, metadata_index: u64) -> bool {
        self.batches.front().is_some_and(|batch| batch.metadata_index <= metadata_index)
    }

    fn take_batch(&mut self, batch: RequestBatch, server: ServerStatus, send: ToShard<'_>) {
        if self.state == AttemptState::New {
            if self.is_stateless() && self.progress.next_number() == 1 && batch.completed_below > 1 {
                // After a restart, a home node does not know the earlier requests.
                return self.request_resend();
            }
            self.state = AttemptState::Open;
            self.begin_report(batch.holds_since, server.recovers_deliveries);
            // Respond at once, so that the session knows that it has found the server.
            self.responses.push(Response::AcceptsMessages(server.accepts_messages));
        }
        self.progress.complete_below(batch.completed_below);
        if batch.first_number > self.progress.next_number() {
            return self.request_resend();
        }
        for (number, request) in (batch.first_number..).zip(batch.requests) {
            if self.progress.advance_to(number) {
                self.apply(number, request, server, send);
            } else {
                self.answer_repeated(number, &request, send);
            }
        }
        self.are_consumers_recovered |= batch.recovered_below <= self.progress.next_number();
    }

    fn is_stateless(&self) -> bool {
        matches!(self.home, QueueHome::Node(_))
    }

    fn request_resend(&mut self) {
        self.state = AttemptState::Incomplete;
        self.batches.clear();
        self.responses.push(Response::ResendFrom(self.progress.next_number()));
    }

    /// Handles a request that was executed before: sends the result again if it is known.
    fn answer_repeated(&mut self, number: u64, request: &ForwardedRequest, send: ToShard<'_>) {
        if !matches!(request.operation, QueueRequest::Noop) && self.is_pending(number) {
            return;
        }
        if let Some(batch) = request.operation.batch().filter(|_| request.operation.has_dead_letters()) {
            let positions = self.progress.take_rejected(number);
            if !positions.is_empty() {
                return self.resend_dead_letters(number, request, batch, &positions, send);
            }
        } else if let Some(positions) = self.progress.rejected(number) {
            self.responses.push(Response::Rejected(number, positions.clone()));
        }
        self.report_failure(number);
        let is_publish =
            matches!(request.operation, QueueRequest::Publish { .. } | QueueRequest::ChangeWaiting { .. });
        let completed =
            if is_publish { &mut self.responses.completed_publishes } else { &mut self.responses.completed };
        completed.push(number);
    }

    fn report_failure(&mut self, number: u64) {
        self.responses
            .others
            .extend(self.progress.failure(number).map(|failure| Response::Failed(number, failure)));
    }

    /// Sends dead letters again that a previous leader's queue had rejected, because their fate is unknown.
    fn resend_dead_letters(
        &mut self,
        number: u64,
        request: &ForwardedRequest,
        batch: &Batch,
        positions: &[(u32, u32)],
        send: ToShard<'_>,
    ) {
        let positions: Vec<_> =
            positions.iter().flat_map(|(first, count)| *first..first.saturating_add(*count)).collect();
        let batch = dead_letters::select(batch, &positions);
        let first = self.publishes.begin(number, batch.count);
        let is_at_least_once = request.operation.is_at_least_once();
        let reply_to = self.dead_letters.begin(number, first, positions.into_iter(), is_at_least_once);
        self.progress.request_mark();
        let source = Source::of_dead_letters(is_at_least_once);
        send(ShardInput::Request(request.queue, QueueRequest::publish(batch, source), reply_to));
    }

    fn is_pending(&self, number: u64) -> bool {
        self.progress.awaits_log(number)
            || self.publishes.is_open(number)
            || self.shard_requests.iter().any(|request| request.number == number)
    }

    /// Appends the progress since the last call.
    ///
    /// The refusal of a commit must be in the same entry as its number. The next leader would otherwise find that a
    /// repeated commit was executed, and report it as a success.
    pub(super) fn mark(&mut self, marks: &mut Vec<u8>) {
        self.drain_mailbox();
        for ShardRequest { number, request, response, .. } in &mut self.shard_requests {
            if request.effective_commit().is_some()
                && !matches!(response.get(), Some(QueueResponse::Commit(Ok(()))))
            {
                debug_assert!(response.get().is_some(), "a group answers a commit in the same round");
                self.progress.set_rejected(*number, vec![(0, 1)]);
            }
        }
        if let Some(record) =
            self.progress.take_mark(self.id, self.publishes.rejected(), self.dead_letters.rejected())
        {
            record.encode(self.node, marks);
        }
    }

    /// Sets the log index at which the requests since the last call are durable.
    pub(super) fn logged(&mut self, index: u64) {
        self.progress.logged(index);
    }

    /// Returns the responses that can be sent now. Without a lease, those to publishes are separate.
    pub(super) fn take_responses(&mut self, synced: u64, has_lease: bool) -> Option<NodeResponses> {
        // Replies are taken before the deliveries, but sent after them. A shard sends its deliveries before a reply, so
        // all that precede these replies are in the mailbox by now. In any other order, `cancel-ok` could pass the last
        // deliveries of its consumer, and the client would drop them.
        let replied = self.take_answered(false);
        self.drain_mailbox();
        self.responses.completed.extend(self.progress.take_durable(synced));
        for request in replied {
            self.reply(request);
        }
        if !self.is_open() {
            self.responses.clear();
            return None;
        }
        let responses = self.responses.take(has_lease);
        (!responses.is_empty()).then(|| self.response_batch(responses))
    }

    /// Removes the answered requests that start a consumer, or all other answered ones.
    fn take_answered(&mut self, starts_consumer: bool) -> Vec<ShardRequest> {
        let is_taken = |pending: &mut ShardRequest| {
            matches!(pending.request, QueueRequest::Consume(_)) == starts_consumer && pending.is_answered()
        };
        self.shard_requests.extract_if(.., is_taken).collect()
    }

    pub(super) fn response_batch(&self, responses: Vec<Response>) -> NodeResponses {
        (self.node, ResponseBatch { session: self.id, home: self.home, attempt: self.attempt, responses })
    }

    /// Handles the messages from the shard.
    fn drain_mailbox(&mut self) {
        let mut inputs = std::mem::take(&mut self.client_inputs);
        self.link.mailbox.take(&mut inputs);
        // The other node withholds the deliveries of a new consumer until this reply. If it came after them, later
        // messages for another consumer of the same channel would pass them.
        for request in self.take_answered(true) {
            self.reply(request);
        }
        for input in inputs.drain(..) {
            match input {
                ClientInput::Deliver(delivery) => {
                    if self.consumers.record_delivery(&delivery) {
                        self.responses.push(Response::Deliver(delivery));
                    }
                }
                ClientInput::StreamPosition(id, offset) => {
                    self.responses.push(Response::StreamPosition(id, offset));
                }
                ClientInput::Drained(id) => self.responses.push(Response::Drained(id)),
                ClientInput::Confirmed(confirm, accepted) => {
                    for (first, count) in confirm.ranges {
                        self.publishes.resolve(first, count, accepted);
                    }
                }
                // The shard reports this in the round that executes the request, so the same entry has both. The next
                // leader would otherwise confirm a repeated cancellation that has come too late.
                ClientInput::Failed(first, failure) => {
                    if let Some(number) = self.publishes.request_of(first) {
                        self.progress.set_failure(number, failure);
                    }
                }
                // The messages are logged as rejected. If this response is lost with its leader, their publisher gets a
                // nack.
                ClientInput::QueueGone(gone) => {
                    for (first, count) in gone.confirm.ranges {
                        self.responses
                            .others
                            .extend(self.publishes.request_of(first).map(Response::QueueGone));
                        self.publishes.resolve(first, count, false);
                    }
                }
                ClientInput::ConsumerCancelled(consumer) => {
                    self.consumers.remove(consumer);
                    self.responses.push(Response::ConsumerCancelled(consumer));
                }
                // Only for connections.
                ClientInput::Reply { .. }
                | ClientInput::MetadataSynced
                | ClientInput::UpToDate
                | ClientInput::ContinueLargeMessage
                | ClientInput::BodyWritten
                | ClientInput::AlarmsChanged
                | ClientInput::NextDue(_)
                | ClientInput::DeliveriesReturned(..)
                | ClientInput::MajorityMissing(_)
                | ClientInput::Dismiss(_)
                | ClientInput::CommitArrived(_)
                | ClientInput::Close(_)
                | ClientInput::TakeOver(_)
                | ClientInput::ClaimChanged
                | ClientInput::PrefetchHasRoom(_)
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
        for (number, mut positions) in self.publishes.take_finished() {
            if let Some(refused) = self.dead_letters.end(number) {
                // Dead letters that the queue has dead-lettered again must not be sent to it again.
                self.progress.revoke_rejections(number);
                positions = refused;
            }
            if !positions.is_empty() {
                self.responses.push(Response::Rejected(number, positions.clone()));
                self.progress.set_rejected(number, positions);
            }
            self.report_failure(number);
            self.responses.completed_publishes.push(number);
        }
    }

    fn reply(&mut self, request: ShardRequest) {
        let ShardRequest { number, queue, request, mut response } = request;
        self.responses.completed.push(number);
        let Some(mut response) = response.get() else {
            return debug_unreachable!("`take_answered` returns only answered requests");
        };
        match (request, &mut response) {
            (_, QueueResponse::Unavailable) => return,
            (QueueRequest::Consume(spec), QueueResponse::Consume(Err(_))) => {
                self.consumers.remove(spec.id);
            }
            (QueueRequest::Cancel(consumer) | QueueRequest::ConsumerLost(consumer), _) => {
                self.consumers.remove(consumer);
            }
            (
                QueueRequest::Get { no_ack: false },
                QueueResponse::Get(Some(GetReply::Message { consumer, seq, .. })),
            ) => {
                *consumer = self.consumers.record_get(queue, *seq, self.attempt);
            }
            _ => {}
        }
        self.responses.push(Response::Reply(number, response));
    }

    pub(super) fn wants_round(&mut self) -> bool {
        !self.link.mailbox.is_empty()
            || !self.dead_letters.mailbox.is_empty()
            || !self.responses.others.is_empty()
            || self.has_more
            || self.shard_requests.iter_mut().any(ShardRequest::is_answered)
            || self.consumers.wants_round()
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut is_ready = self.link.mailbox.poll_filled(cx).is_ready() | self.has_more;
        is_ready |= self.dead_letters.mailbox.poll_filled(cx).is_ready();
        for request in &mut self.shard_requests {
            is_ready |= request.response.poll(cx).is_ready();
        }
        is_ready |= self.consumers.poll(cx);
        if is_ready { Poll::Ready(()) } else { Poll::Pending }
    }
}
