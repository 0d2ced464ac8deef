//! Applies committed entries of the metadata group.
//!
//! A job executes the commands on copies of the state and the topology (`worker.rs`). The task then takes these copies
//! over, logs their rows and runs their effects. Until then, it continues with the state before the entries.

use std::sync::Arc;

use bytes::Bytes;
use warren_broker::ids::METADATA_GROUP;
use warren_broker::topology::{Command, Outcome, QueueEntry, SessionAction, SessionCommand, Topology};
use warren_node::base::containment::contain;
use warren_node::base::events::members::publish_member_changes;
use warren_node::base::events::topology::{INTERNAL_USER, has_many_deletions, publish_deletions};

use super::draft::{self, refusal};
use super::group::MetadataGroup;
use super::refusals::CommandPlace;
use super::reply::CommandReplyTo;
use super::row_log::EncodedChanges;
use super::worker::Job;
use crate::metadata::replicated_state::{EntryEffects, MetadataState};
use crate::metadata_command::{MetadataCommand, MetadataEntry};
use crate::upgrade;

/// Maximum number of entries in one job. Each has its own copy of the state.
const JOB_ENTRIES_MAX: usize = 64;
/// After this time, a job begins no further entry. It also stops the timeouts of proposals, which wait for it and not
/// for a majority.
const LONG_JOB_MS: u64 = 500;
/// After this time, nothing waits for a job any longer, and this node stops being up to date. The deletion of a vhost
/// with some gigabytes of bindings can take minutes.
const JOB_MS_MAX: u64 = if cfg!(test) { 40_000 } else { 600_000 };

/// The job that executes the next entries. Only its last result can be a panic.
pub(super) struct Execution {
    job: Job<Vec<Result<ExecutedEntry, PanickedEntry>>>,
    started_ms: u64,
}

impl Execution {
    /// Returns until when the timeouts of proposals are stopped, if they are now.
    pub(super) fn stops_timeouts_until_ms(&self, now_ms: u64) -> Option<u64> {
        (now_ms >= self.started_ms + LONG_JOB_MS && !self.is_overdue(now_ms))
            .then_some(self.started_ms + JOB_MS_MAX)
    }

    pub(super) fn is_overdue(&self, now_ms: u64) -> bool {
        now_ms >= self.started_ms + JOB_MS_MAX
    }
}

/// The copies after an entry, and what it has changed.
struct ExecutedEntry {
    state: MetadataState,
    topology: Topology,
    steps: Vec<(MetadataEntry, EntryEffects)>,
    rows: EncodedChanges,
    by_policies: Vec<Arc<QueueEntry>>,
}

struct PanickedEntry {
    place: CommandPlace,
    reason: String,
}

/// Executes the entry `index`, except for the commands at the `refused` positions.
fn execute(
    mut state: MetadataState,
    mut topology: Topology,
    (index, data, refused): (u64, Bytes, Vec<usize>),
) -> Result<ExecutedEntry, PanickedEntry> {
    tracing::debug!(index, "applying an entry of group 0");
    let mut position = 0;
    let executed = contain(|| {
        // A malformed entry takes the way of a panic. When it is refused, it has no commands.
        let entries = MetadataEntry::decode_all(&data).or_else(|error| match refused.as_slice() {
            [] => Err(format!("the entry is malformed: {error}")),
            _ => Ok(Vec::new()),
        })?;
        let (steps, changes) = state.apply(&mut topology, index, entries, |next| {
            position = next;
            if refused.contains(&next) { Err(refusal()) } else { Ok(()) }
        });
        let changes_policies = |step: &EntryEffects| step.outcomes.iter().any(|it| it.affects_policies);
        position = steps.iter().rposition(|(_, step)| changes_policies(step)).unwrap_or(position);
        let outcomes: Vec<_> = steps.iter().flat_map(|(_, step)| &step.outcomes).collect();
        let by_policies = draft::apply_policies(&mut topology, &outcomes);
        Ok(ExecutedEntry { state, topology, steps, rows: EncodedChanges::new(&changes), by_policies })
    });
    executed
        .and_then(|executed| executed)
        .map_err(|reason| PanickedEntry { place: (index, position), reason })
}

impl MetadataGroup {
    /// Applies the committed entries, as far as this node may (`refusals.rs`).
    pub(super) fn apply_committed(&mut self) {
        self.finish_execution();
        while self.execution.is_none()
            && !self.raft.has_failed()
            && !self.raft.group.is_restoring()
            && let Some((index, data)) = self.refusals.next_entry(self.state.members.nodes.len())
        {
            self.shared.stopped_parts.remove_group(METADATA_GROUP);
            if data.is_empty() {
                self.state.skip(index);
                self.refusals.entry_applied();
            } else {
                self.start_execution();
            }
        }
        if let Some((index, position)) = self.refusals.reported_by(self.own_run.node) {
            self.proposals.withdraw(&MetadataCommand::Panicked { index, position });
        }
    }

    fn start_execution(&mut self) {
        let waiting = self.refusals.waiting().take(JOB_ENTRIES_MAX).take_while(|(_, data)| !data.is_empty());
        let entries: Vec<_> =
            waiting.map(|(index, data)| (*index, data.clone(), self.refusals.refused_in(*index))).collect();
        let (shared, state) = (Arc::clone(&self.shared), self.state.clone());
        let mut before = Some((state, self.shared.current_topology.draft()));
        let job = self.worker.start(move || {
            let (until_ms, mut entries, mut results) =
                (shared.clock.now_ms() + LONG_JOB_MS, entries.into_iter(), Vec::new());
            while let Some(((state, topology), entry)) = before.take().zip(entries.next()) {
                let result = execute(state, topology, entry);
                let continues = entries.len() > 0 && shared.clock.now_ms() < until_ms;
                before = result
                    .as_ref()
                    .ok()
                    .filter(|_| continues)
                    .map(|it| (it.state.clone(), it.topology.clone()));
                results.push(result);
            }
            results
        });
        self.execution = Some(Execution { job, started_ms: self.now_ms });
    }

    fn finish_execution(&mut self) {
        let Some(execution) = &self.execution else { return };
        let Some(results) = execution.job.take() else { return };
        if execution.stops_timeouts_until_ms(self.now_ms).is_some() {
            self.proposals.restart_timeouts(self.now_ms);
        }
        self.execution = None;
        for result in results {
            match result {
                _ if self.raft.has_failed() || self.refusals.has_diverged() => break,
                Ok(executed) => self.finish_entry(executed),
                Err(panicked) => self.report_panic(panicked),
            }
        }
    }

    /// Asks the other nodes whether they have panicked too.
    fn report_panic(&mut self, PanickedEntry { place, reason }: PanickedEntry) {
        let (index, position) = place;
        let reason = format!(
            "{reason}, at entry 0:{index}, which was rolled back; the command will be refused once it has \
             failed on a majority of the nodes"
        );
        self.shared.stopped_parts.add_group(METADATA_GROUP, &reason);
        self.refusals.wait_for_majority(place);
        self.proposals.add(
            MetadataCommand::Panicked { index, position },
            CommandReplyTo::None,
            true,
            self.now_ms,
        );
    }

    /// Logs a transient queue that was deleted with its node. The number of its messages is unknown.
    fn log_lost(queue: &QueueEntry) {
        tracing::info!(
            vhost = &*queue.vhost,
            queue = &*queue.name,
            "an exclusive or transient queue and its messages were deleted, because its node went down or restarted: \
             to keep such messages, declare a durable queue"
        );
    }

    /// Takes over the copies after an entry, logs its rows and runs its effects.
    fn finish_entry(&mut self, executed: ExecutedEntry) {
        let ExecutedEntry { state, topology, mut steps, rows, by_policies } = executed;
        if let Err(error) = upgrade::record_version(&self.shared, topology.cluster_version()) {
            return self.raft.fail(&error);
        }
        let (index, previous) = (state.applied_index(), self.shared.topology());
        if !self.refusals.refused_in(index).is_empty() {
            tracing::warn!(
                index,
                "a majority of the nodes refused the command that caused a panic; the metadata group (group \
                 0) continues"
            );
        }
        self.state = state;
        self.refusals.entry_applied();
        self.row_log.append_encoded(rows);
        self.index_in_rows = index;
        if topology.version() != previous.version()
            || steps.iter().any(|(_, step)| step.members_changed || step.topology_changed)
        {
            self.propagation.set_last_change(index);
        }
        let mut outcomes: Vec<_> = steps.iter_mut().flat_map(|(_, step)| &mut step.outcomes).collect();
        self.effects.run(topology, &mut outcomes, &by_policies, Some(index));
        for (entry, step) in &mut steps {
            self.command_applied(entry, step);
        }
        if previous.has_been_large() {
            // Freeing the deleted objects takes long too.
            self.worker.run(move || drop((previous, steps)));
        }
    }

    fn command_applied(&mut self, entry: &MetadataEntry, step: &mut EntryEffects) {
        if step.members_changed {
            self.members_changed();
        }
        if let Some(index) = self.refusals.check_divergence(entry, self.state.members.nodes.len()) {
            let reason = format!(
                "this node has executed a command of entry {index} that the majority has refused after a panic; do not \
                 restart it, but replace its disk"
            );
            self.shared.stopped_parts.add_group(METADATA_GROUP, &reason);
        }
        let has_own_outcome = !step.outcomes.is_empty()
            && step.result.as_ref().is_some_and(Result::is_ok)
            && entry.command.topology().is_some();
        if self.raft.group.is_leader() {
            // These deletions are consequences of a node's removal.
            for outcome in step.outcomes.drain(..step.outcomes.len() - usize::from(has_own_outcome)) {
                let lost = outcome.deleted_queues.iter().filter(|it| !it.durable);
                lost.for_each(|queue| Self::log_lost(queue));
                self.publish_unrequested(outcome);
            }
        }
        let Some(answer) = step.result.take().filter(|_| entry.node_run == self.own_run) else { return };
        let outcome = step.outcomes.pop_if(|_| has_own_outcome).unwrap_or_default();
        let is_new = outcome.created;
        if !self.complete_proposal(entry.number, answer, outcome) {
            self.release_for_ended_connection(&entry.command, is_new);
        }
    }

    /// Publishes the events of deletions that no user has requested. If they are many, another thread does that, and the
    /// events of later entries may overtake them.
    pub(super) fn publish_unrequested(&self, outcome: Outcome) {
        if has_many_deletions(&outcome) {
            let shared = Arc::clone(&self.shared);
            self.worker.run(move || publish_deletions(&shared.events, INTERNAL_USER, &outcome));
        } else {
            publish_deletions(&self.shared.events, INTERNAL_USER, &outcome);
        }
    }

    /// Frees an exclusive queue or an MQTT client ID whose connection ended before its command was applied.
    fn release_for_ended_connection(&mut self, command: &MetadataCommand, is_new: bool) {
        let (connection, release) = match command.topology() {
            Some(Command::DeclareQueue { exclusive: true, owner, .. }) if is_new => {
                (*owner, Command::DeleteExclusiveQueues { owner: *owner })
            }
            Some(Command::MqttSession(claim)) if matches!(claim.action, SessionAction::Claim(_)) => {
                let release = SessionCommand {
                    action: SessionAction::Release { ended_ms: self.now_ms, lacks_retained: None },
                    ..(**claim).clone()
                };
                (claim.connection, Command::MqttSession(Box::new(release)))
            }
            _ => return,
        };
        if !self.shared.connections.links.contains_key(&connection) {
            self.proposals.add(MetadataCommand::Topology(release), CommandReplyTo::None, true, self.now_ms);
        }
    }

    /// Declares this run of the node up.
    pub(super) fn announce_up(&mut self) {
        let command = MetadataCommand::NodeUp { node: self.own_run.node, run: self.own_run.run };
        if !self.proposals.contains(&command) {
            self.proposals.add(command, CommandReplyTo::None, true, self.now_ms);
        }
    }

    pub(super) fn members_changed(&mut self) {
        let own = self.state.members.nodes.get(&self.own_run.node);
        let is_declared_down = own.is_some_and(|own| own.run == self.own_run.run && !own.is_up);
        if self.raft.group.is_leader() {
            publish_member_changes(&self.shared.events, &self.cluster.state.members(), &self.state.members);
        }
        self.cluster.state.set_members(self.state.members.clone());
        if is_declared_down {
            tracing::warn!(
                "the cluster declared this node down and deleted its transient and exclusive queues"
            );
            self.announce_up();
        }
    }
}
