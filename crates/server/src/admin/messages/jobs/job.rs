//! Runs a message job.
//!
//! Messages to move are claimed in their queue and copied. They are settled only when every target has logged
//! its copy. A crash therefore leaves a message in its queue, in its targets, or in both, but never in
//! neither. The order is kept. `crates/node/src/queues/routed_transfers.rs` says what happens if only some targets take
//! a message.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use warren_broker::batch;
use warren_broker::exit::Exit;
use warren_broker::queue::{
    BrowseRequest, LOOP_REQUEUES_MIN, MessageState, Operation, OperationResult, POISON_REQUEUES_MIN,
    is_before_ends,
};
use warren_broker::source::Source;
use warren_node::base::barrier::Held;
use warren_node::base::requests::{OperatorRequest, ReplyTo};
use warren_node::base::shared::Shared;
use warren_node::queues::routed_transfers::{Arrived, RoutedTransfers};
use warren_platform::sometimes;

use super::handover::follow_leader;
use super::retry::Retries;
use super::transfers::prepare_transfer;
use crate::admin::Admin;
use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::jobs::registry::MessageJob;
use crate::admin::messages::pages::{FIRST_PAGE, MessagePages, PageMessage};
use crate::admin::messages::permissions::Permissions;
use crate::admin::messages::queue_access::{AccessError, QueueAccess};
use crate::admin::messages::requests::{
    JobAction, JobPosition, JobSpec, JobState, JobStatus, TransferDestination,
};
use crate::admin::messages::{Yielding, read_message};

/// The job is aborted after this number of messages that could not be moved.
const FAILED_MAX: u64 = 1000;

/// A job makes sure of its removals when it has made this number of them.
const REMOVED_MAX: usize = 8 * 1024;

/// A rate limit is applied in steps of this frequency.
const RATE_STEPS_PER_SECOND: u64 = 20;
/// How long an interrupted job waits for its targets. A message without their response may be in both queues.
pub(super) const CONFIRM_GRACE_PERIOD: Duration = Duration::from_secs(3);

pub(super) const TARGET_FULL: &str = "a target queue is full or cannot be reached";

/// Runs the job and records its result.
pub(in crate::admin::messages) async fn run(
    admin: &Arc<Admin>,
    queue: QueueAccess,
    job: &MessageJob,
    position: JobPosition,
) {
    let shared = &admin.shared;
    let JobStatus { id, spec, handovers, .. } = job.status().clone();
    tracing::info!(
        job = id,
        user = spec.user,
        vhost = spec.name.vhost,
        queue = spec.name.queue,
        action = spec.action.name(),
        dry_run = spec.dry_run,
        handovers,
        "message job started"
    );
    let mut job_run = JobRun { shared, queue, job, spec: &spec, position };
    let result = loop {
        match job_run.run().await {
            Ok(()) => break Ok(()),
            Err(Interruption::Failed(reason)) => break Err(reason),
            Err(Interruption::LeaderMoved) => {}
        }
        match follow_leader(admin, &job_run.queue.entry, job, &job_run.position).await {
            Ok(Some(leader)) if leader == shared.queues.own_node() => {}
            Ok(Some(leader)) => {
                tracing::info!(
                    job = id,
                    node = shared.node_name(leader),
                    "message job handed over to the new leader"
                );
                return;
            }
            result => break result.map(drop),
        }
    };
    let state = match result {
        Ok(()) if job.is_cancelled() => JobState::Cancelled,
        Ok(()) => JobState::Finished,
        Err(reason) => {
            job.status().reason = Some(reason);
            JobState::Failed
        }
    };
    job.end(state, shared.clock.now_ms());
    let progress = job.status().clone();
    tracing::info!(
        job = id,
        user = spec.user,
        vhost = spec.name.vhost,
        queue = spec.name.queue,
        action = spec.action.name(),
        dry_run = spec.dry_run,
        ?state,
        matched = progress.matched,
        done = progress.done,
        failed = progress.failed,
        reason = progress.explanation(),
        "message job ended"
    );
}

/// Runs a job of the broker itself. It is not logged, and ends if its queue gets another leader.
pub(in crate::admin::messages) async fn run_quietly(shared: &Arc<Shared>, queue: QueueAccess, spec: JobSpec) {
    let job = MessageJob::new(String::new(), spec.clone(), shared.clock.now_ms());
    let position = JobPosition::start_of(queue.entry.id);
    let mut job_run = JobRun { shared, queue, job: &job, spec: &spec, position };
    // The messages that are left wait for the next run.
    let _ = job_run.run().await;
}

struct JobRun<'a> {
    shared: &'a Arc<Shared>,
    queue: QueueAccess,
    job: &'a MessageJob,
    spec: &'a JobSpec,
    position: JobPosition,
}

/// Why a job cannot continue on this node.
enum Interruption {
    LeaderMoved,
    Failed(String),
}

impl From<AccessError> for Interruption {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::Moved => Self::LeaderMoved,
            AccessError::Deleted => Self::Failed(error.into()),
        }
    }
}

impl Drop for JobRun<'_> {
    /// A job that panics must not be listed as running.
    fn drop(&mut self) {
        self.job.end(JobState::Failed, self.shared.clock.now_ms());
    }
}

impl JobRun<'_> {
    /// Runs the job from its position on.
    async fn run(&mut self) -> Result<(), Interruption> {
        if self.position.end_seqs.is_none() {
            let counts = self.queue.counts().await?;
            self.job.status().total = counts.ready + counts.unacked + counts.delayed;
        } else {
            self.complete_removals().await?;
        }
        let request =
            BrowseRequest { from: self.position.next_seq, messages_max: self.page_messages(), ..FIRST_PAGE };
        let mut pages =
            MessagePages::new(self.queue.clone(), request).with_end_seqs(self.position.end_seqs.clone());
        let requester = self.spec.filter.requester.clone().filter(|_| self.spec.reads_messages());
        pages
            .narrow(
                &MessageFilter { requester, ..self.spec.filter.clone() },
                &self.shared.clock,
                &self.shared.current_topology,
            )
            .await?;
        let mut refusal = None;
        let (started, processed_before) = (Instant::now(), self.processed());
        while self.remaining() > 0
            && self.may_continue().await
            && let Some(page) = pages.next(self.spec.filter.ids.as_deref()).await?
        {
            refusal = self.check_permissions().err();
            if refusal.is_some() {
                break;
            }
            self.position.end_seqs.get_or_insert_with(|| pages.end_seqs().to_vec());
            self.process_page(page, &mut pages).await?;
            self.position.next_seq = pages.position();
            if self.position.removed.len() >= REMOVED_MAX {
                self.complete_removals().await?;
            }
            if self.remaining() > 0 {
                self.limit_rate(started, processed_before).await;
            }
            tokio::task::consume_budget().await;
        }
        // A failure must not bring back the messages that a finished job has removed.
        let (job, shared) = (self.job, self.shared);
        tokio::select! {
            biased;
            () = job.cancelled() => Ok(()),
            () = shared.shutdown.begun() => Err(Interruption::Failed("the node has stopped; start the job again".to_owned())),
            result = self.complete_removals() => result.and_then(|()| refusal.map_or(Ok(()), Err)),
        }
    }

    /// A job with a low rate runs for days. It must not keep copying messages for a user who has lost the permission.
    fn check_permissions(&self) -> Result<(), Interruption> {
        let Some(requester) = &self.spec.filter.requester else { return Ok(()) };
        let checked = Permissions::of(&requester.identity(), &self.shared.topology()).check_job(self.spec);
        checked.map_err(|error| Interruption::Failed(format!("the user has lost a permission: {error}")))
    }

    async fn process_page(
        &mut self,
        page: Vec<PageMessage>,
        pages: &mut MessagePages,
    ) -> Result<(), Interruption> {
        let before = {
            let status = self.job.status();
            (status.scanned, status.matched)
        };
        let selected = self.choose(page, pages).await;
        if selected.is_empty() || self.spec.dry_run {
            return Ok(());
        }
        self.shared.barrier.pass(Held::Commits).await;
        let result = self.process(selected).await;
        if matches!(result, Err(Interruption::LeaderMoved)) {
            // The next leader reads this page again.
            let mut status = self.job.status();
            (status.scanned, status.matched) = before;
        }
        result
    }

    /// Waits until the removals so far are durable. A change of the leader releases all claims and may undo the latest
    /// removals. Their messages are ready again although their targets have them, so they are removed once more.
    async fn complete_removals(&mut self) -> Result<(), Interruption> {
        if !self.position.removed.is_empty() {
            let exit = if self.spec.action == JobAction::Delete { Exit::Purged } else { Exit::Moved };
            self.claim(self.position.removed.clone()).await?.settle(exit);
        }
        self.queue.sync().await?;
        self.position.removed.clear();
        Ok(())
    }

    /// Whether the job should continue. Jobs that publish wait for resource alarms like publishers; deleting
    /// frees resources and does not wait.
    async fn may_continue(&self) -> bool {
        let publishes = self.spec.action.publishes() && !self.spec.dry_run;
        if publishes {
            tokio::select! {
                biased;
                () = self.shared.resources.alarms.cleared() => {}
                () = self.interrupted() => {}
            }
        }
        !self.job.is_cancelled() && !self.shared.shutdown.has_begun()
    }

    /// Waits until the job is cancelled or the node stops.
    async fn interrupted(&self) {
        tokio::select! {
            biased;
            () = self.job.cancelled() => {}
            () = self.shared.shutdown.begun() => {}
        }
    }

    /// Page size; small steps keep to the rate limit.
    fn page_messages(&self) -> usize {
        let step = self.spec.rate.map_or(u64::MAX, |rate| (rate / RATE_STEPS_PER_SECOND).max(1));
        usize::try_from(step).unwrap_or(usize::MAX).min(FIRST_PAGE.messages_max)
    }

    /// Selects matching messages of a page, up to the job's limit. Returns the rest to the next page, because
    /// a consumer may take some of the selected ones first.
    async fn choose(&self, page: Vec<PageMessage>, pages: &mut MessagePages) -> Vec<PageMessage> {
        let limit = self.remaining();
        let ends_retries = self.spec.action == JobAction::Release && !self.queue.entry.role.serves_exchange();
        let state = if ends_retries { MessageState::Delayed } else { MessageState::Ready };
        // Two restarts of a worker return its healthy messages twice as well, and a job that takes all must leave them alone.
        let requeues_min =
            if self.spec.filter.ids.is_some() { POISON_REQUEUES_MIN } else { LOOP_REQUEUES_MIN };
        let mut yielding = Yielding::new(&self.shared.clock);
        let (mut page, mut selected) = (page.into_iter(), Vec::new());
        while (selected.len() as u64) < limit
            && let Some(message) = page.next()
        {
            self.job.status().scanned += 1;
            let is_poison = !ends_retries
                && message.requeues >= requeues_min
                && message.state != MessageState::DeadLettering;
            let is_available = message.state == state || is_poison;
            if !is_available && (ends_retries || message.state != MessageState::Unacked)
                || !is_before_ends(message.seq, pages.end_seqs())
            {
                continue;
            }
            yielding.yield_if_due(message.record.len()).await;
            let content = read_message(&self.shared.clock, &message.record);
            if !content.is_some_and(|content| self.spec.filter.matches(message.seq, &content)) {
                continue;
            }
            if is_available {
                self.job.status().matched += 1;
                selected.push(message);
            } else {
                self.job.status().in_delivery += 1;
            }
        }
        pages.rewind_to(page.map(|message| message.seq));
        selected
    }

    /// Messages left until the job's limit.
    fn remaining(&self) -> u64 {
        self.spec.limit.map_or(u64::MAX, |limit| limit.saturating_sub(self.processed()))
    }

    /// Processed messages, without those that consumers took first.
    fn processed(&self) -> u64 {
        let progress = self.job.status();
        if self.spec.dry_run { progress.matched } else { progress.done + progress.failed }
    }

    /// `processed_before` is the number of messages that were processed when this run `started`.
    async fn limit_rate(&self, started: Instant, processed_before: u64) {
        let Some(rate) = self.spec.rate.filter(|rate| *rate > 0) else { return };
        let next_at = started
            + Duration::from_millis(
                self.processed().saturating_sub(processed_before).saturating_mul(1000) / rate,
            );
        let _ = timeout_at(next_at, self.interrupted()).await;
    }

    async fn process(&mut self, mut selected: Vec<PageMessage>) -> Result<(), Interruption> {
        // The targets may have these messages from an earlier job, which has crashed or has got no answer from them.
        if !matches!(self.spec.action, JobAction::Delete | JobAction::Copy(_)) {
            for message in selected.iter_mut().filter(|message| message.may_have_left) {
                message.record = batch::mark_as_duplicates(&message.record);
            }
        }
        match &self.spec.action {
            JobAction::Delete => self.delete(&selected).await,
            JobAction::Release => match self.queue.entry.exchange() {
                // As a move, because a job must not push other messages out of its only target.
                Some(exchange) => {
                    self.move_to(selected, &TransferDestination::DelayOver(exchange.into())).await
                }
                None => self.release_retries(&selected).await,
            },
            JobAction::Move(to) => self.move_to(selected, to).await,
            JobAction::Copy(to) => self.copy_to(&selected, to).await,
            JobAction::Retry | JobAction::AutomaticRetry => self.retry(&selected).await,
        }
    }

    async fn delete(&mut self, selected: &[PageMessage]) -> Result<(), Interruption> {
        let claimed = self.claim(selected.iter().map(|message| message.seq).collect()).await?;
        self.job.status().done += claimed.seqs.len() as u64;
        self.position.removed.extend(&claimed.seqs);
        claimed.settle(Exit::Purged);
        Ok(())
    }

    async fn release_retries(&self, selected: &[PageMessage]) -> Result<(), Interruption> {
        let operation = Operation::ReleaseRetries(selected.iter().map(|message| message.seq).collect());
        if let OperationResult::Done(count) = self.queue.operate(operation, Vec::new()).await? {
            self.job.status().done += count;
        }
        Ok(())
    }

    async fn copy_to(&self, selected: &[PageMessage], to: &TransferDestination) -> Result<(), Interruption> {
        let (seqs, transfers) = self.transfers(selected, to)?;
        let stored = self.send(&seqs, transfers).await.len();
        self.count(stored, seqs.len() - stored)
    }

    async fn move_to(
        &mut self,
        selected: Vec<PageMessage>,
        to: &TransferDestination,
    ) -> Result<(), Interruption> {
        let mut claimed = self.claim(selected.iter().map(|message| message.seq).collect()).await?;
        let is_claimed = |message: &PageMessage| claimed.seqs.binary_search(&message.seq).is_ok();
        let selected: Vec<_> = selected.into_iter().filter(is_claimed).collect();
        if self.queue.entry.role.serves_exchange() {
            // Without this record, a crash after the transfer would let a client cancel a message that its target has.
            self.queue.operate(Operation::PrepareMove(claimed.seqs.clone()), Vec::new()).await?;
        }
        // `claimed` releases all messages that are not settled.
        let (seqs, transfers) = self.transfers(&selected, to)?;
        let stored = self.send(&seqs, transfers).await;
        sometimes!("moved messages are in both queues");
        self.position.removed.extend(&stored);
        claimed.settle_some(&stored);
        self.count(stored.len(), seqs.len() - stored.len())
    }

    /// Failures are expected here and never end the job: messages behind them may have a way by now.
    async fn retry(&mut self, selected: &[PageMessage]) -> Result<(), Interruption> {
        let mut retries = Retries::plan(self.shared, self.spec, selected).await;
        let seqs = retries.seqs();
        let (mut done, mut failed) = (0, selected.len() - seqs.len());
        // Messages without a way are not claimed, so that automatic retries do not hide them from other jobs.
        if !seqs.is_empty() {
            let mut claimed = self.claim(seqs).await?;
            let sent = retries.send(&claimed.seqs, self.queue.entry.role, || self.interrupted()).await;
            (done, failed) = (sent.delivered, failed + claimed.seqs.len() - sent.delivered);
            self.position.removed.extend(&sent.removable);
            claimed.settle_some(&sent.removable);
            self.mark_as_sent(sent.in_doubt);
        }
        let mut progress = self.job.status();
        progress.done += done as u64;
        progress.failed += failed as u64;
        progress.reason = retries.into_failure().or_else(|| progress.reason.take());
        Ok(())
    }

    /// Sends the messages with these numbers. Returns those that their source need not keep.
    async fn send(&self, seqs: &[u64], transfers: RoutedTransfers) -> Vec<u64> {
        let arrived = transfers.store(self.shared, || self.interrupted(), CONFIRM_GRACE_PERIOD).await;
        if arrived.contains(&Arrived::Partly) {
            self.job.status().has_missed_targets = true;
        }
        let those = |fits: fn(Arrived) -> bool| -> Vec<u64> {
            seqs.iter().zip(&arrived).filter(|(_, arrived)| fits(**arrived)).map(|(seq, _)| *seq).collect()
        };
        self.mark_as_sent(those(|arrived| arrived == Arrived::InDoubt));
        those(Arrived::has_left)
    }

    /// Must precede the release of the claims. Otherwise another job could move the messages again without a mark.
    fn mark_as_sent(&self, seqs: Vec<u64>) {
        if !seqs.is_empty() {
            self.queue.send(OperatorRequest::MarkAsSent(seqs), ReplyTo::None);
        }
    }

    /// Prepares copies of the messages that can be transferred. Returns them with their sequence numbers.
    fn transfers(
        &self,
        selected: &[PageMessage],
        to: &TransferDestination,
    ) -> Result<(Vec<u64>, RoutedTransfers), Interruption> {
        let (source, now_ms) = (&self.queue.entry, self.shared.clock.now_ms());
        let is_copy = matches!(self.spec.action, JobAction::Copy(_));
        let arrival = if is_copy { Source::Copy } else { Source::of_move(source.role) };
        let (mut seqs, mut transfers) = (Vec::new(), RoutedTransfers::new(arrival, None));
        let mut failure_reason = None;
        for message in selected {
            let Some((content, _)) = batch::read(&message.record) else { continue };
            let origin =
                message.undeliverable.as_ref().map_or_else(|| source.object_name(), |it| it.source_name());
            match prepare_transfer(self.shared, source, &origin, to, &content, now_ms, &mut transfers) {
                Ok(()) => seqs.push(message.seq),
                Err(reason) => failure_reason = Some(reason),
            }
        }
        if let Some(reason) = failure_reason.or_else(|| transfers.refusal()) {
            self.job.status().reason = Some(reason);
            self.count(0, selected.len() - seqs.len())?;
        }
        Ok((seqs, transfers))
    }

    fn count(&self, done: usize, failed: usize) -> Result<(), Interruption> {
        let mut progress = self.job.status();
        progress.done += done as u64;
        progress.failed += failed as u64;
        if failed > 0 && progress.reason.is_none() {
            progress.reason = Some(TARGET_FULL.to_owned());
        }
        if progress.failed > FAILED_MAX {
            let reason = progress.reason.clone().unwrap_or_default();
            return Err(Interruption::Failed(format!(
                "more than {FAILED_MAX} messages could not be transferred: {reason}"
            )));
        }
        Ok(())
    }

    async fn claim(&self, seqs: Vec<u64>) -> Result<ClaimedMessages, Interruption> {
        let mut seqs = self.queue.claim(seqs).await?;
        seqs.sort_unstable();
        Ok(ClaimedMessages { queue: self.queue.clone(), seqs })
    }
}

/// Claimed messages. Dropping the value releases those that were not settled.
struct ClaimedMessages {
    queue: QueueAccess,
    seqs: Vec<u64>,
}

impl ClaimedMessages {
    fn settle(mut self, exit: Exit) {
        let seqs = std::mem::take(&mut self.seqs);
        self.queue.send(OperatorRequest::SettleClaimed(seqs, exit), ReplyTo::None);
    }

    fn settle_some(&mut self, seqs: &[u64]) {
        self.seqs.retain(|seq| !seqs.contains(seq));
        self.queue.send(OperatorRequest::SettleClaimed(seqs.to_vec(), Exit::Moved), ReplyTo::None);
    }
}

impl Drop for ClaimedMessages {
    fn drop(&mut self) {
        if !self.seqs.is_empty() {
            let seqs = std::mem::take(&mut self.seqs);
            self.queue.send(OperatorRequest::ReleaseClaims(seqs), ReplyTo::None);
        }
    }
}
