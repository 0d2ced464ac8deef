//! Handles requests of this node's clients and shards before they are proposed.

use tokio::sync::oneshot;
use warren_broker::ids::Home;
use warren_broker::topology::{Command, SessionAction};
use warren_node::base::cluster::placement::check_requested_replicas;
use warren_node::base::containment::contain;
use warren_node::base::inputs::AppliedCommand;
use warren_platform::sync::lock;
use warren_protocol::error::AmqpError;

use super::deletion::{DeleteCheck, DeleteRequester};
use super::draft;
use super::group::MetadataGroup;
use super::reply::CommandReplyTo;
use crate::metadata_command::MetadataCommand;

impl MetadataGroup {
    /// Handles a client's command. Commands that change nothing are answered from local metadata.
    pub(super) fn handle_command(
        &mut self,
        command: Command,
        reply: oneshot::Sender<Result<AppliedCommand, AmqpError>>,
    ) {
        let is_read_only = matches!(
            command,
            Command::CheckQueue { .. }
                | Command::DeclareQueue { passive: true, .. }
                | Command::DeclareExchange { passive: true, .. }
        );
        let refusal = check_requested_replicas(&command, &self.shared.topology(), &self.state.members).err();
        if let Some(error) = self.unreachable_error(&command).or(refusal) {
            drop(reply.send(Err(error)));
        } else if is_read_only {
            let outcome =
                contain(|| self.shared.current_topology.draft().apply(command)).unwrap_or_else(|reason| {
                    tracing::error!(reason, "a passive declaration has failed because of an internal error");
                    Err(draft::refusal())
                });
            drop(reply.send(outcome.map(|outcome| AppliedCommand { outcome, log_index: None })));
        } else if let Command::DeleteExclusiveQueues { owner } = command
            && !self.shared.topology().has_exclusive_queues(owner)
        {
            // Most connections have no exclusive queues.
            drop(reply.send(Ok(AppliedCommand::default())));
        } else {
            // Must succeed eventually, because the connection's exclusive queues and its client ID have to be freed.
            let retries_until_applied = match &command {
                Command::MqttSession(command) => matches!(command.action, SessionAction::Release { .. }),
                command => matches!(command, Command::DeleteExclusiveQueues { .. }),
            };
            let unavailable_groups = lock(&self.cluster.groups_without_majority).clone();
            let command = if unavailable_groups.is_empty() || !command.may_create_queue() {
                MetadataCommand::Topology(command)
            } else {
                MetadataCommand::TopologyInOutage { command, unavailable_groups }
            };
            self.proposals.add(command, CommandReplyTo::Applied(reply), retries_until_applied, self.now_ms);
        }
    }

    /// Returns an error if the command refers to a queue whose node is unreachable. Such a queue must not be
    /// declared again elsewhere.
    fn unreachable_error(&self, command: &Command) -> Option<AmqpError> {
        let (Command::DeclareQueue { vhost, name, .. } | Command::CheckQueue { vhost, name, .. }) = command
        else {
            return None;
        };
        let queue = self.shared.topology().queue(vhost, name).cloned()?;
        let Home::Node(node) = queue.home else { return None };
        let is_reachable = node == self.own_run.node || self.cluster.peers.is_up(node);
        // The node has restarted, and its first entry in the log will delete the queue.
        let run = self.state.members.nodes.get(&node).map_or(0, |member| member.run);
        let is_of_earlier_run = self.cluster.peers.known_run(node) > run;
        (!is_reachable || is_of_earlier_run).then(|| self.shared.queues.unavailable_error(&queue))
    }

    /// Handles answers of queues.
    pub(super) fn process_queue_checks(&mut self) {
        for check in self.queue_checks.take_answered_deletes() {
            self.propose_delete(check);
        }
        while let Some((id, idle_since_ms)) = self.queue_checks.next_drop_retry(self.now_ms) {
            self.queue_checks.add_delete(DeleteCheck::for_shard(
                &self.shared.current_topology,
                &self.shared.queues,
                id,
                idle_since_ms,
            ));
        }
    }

    fn propose_delete(&mut self, mut check: DeleteCheck) {
        let command = MetadataCommand::Topology(check.command());
        if let DeleteRequester::Shard(idle_since_ms) = check.requester {
            if matches!(check.result(), Some(Err(_))) {
                return;
            }
            // The queue may not have answered, and a proposal is given up if no majority agrees in time.
            self.queue_checks.retry_drop(check.queue.id, idle_since_ms, self.now_ms);
            if self.proposals.contains(&command) {
                return;
            }
        }
        if let Some(reply) = check.finish(&self.shared.queues) {
            self.proposals.add(command, reply, false, self.now_ms);
        }
    }
}
