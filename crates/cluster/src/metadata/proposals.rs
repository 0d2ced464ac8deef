//! Proposals of this node that have not been applied yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_broker::arguments::describe_object;
use warren_broker::topology::Command;
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;

use super::reply::CommandReplyTo;
use crate::metadata_command::{MetadataCommand, MetadataEntry, NodeRun};

/// Time after which a request fails if no majority has agreed.
pub(super) const PROPOSAL_TIMEOUT_MS: u64 = 10_000;
/// Time without any answer after which all proposals are sent again.
const RETRY_DELAY_MS: u64 = 1_000;
/// Maximum size of a message with several commands.
const BATCH_BYTES: usize = 256 * 1024;

#[derive(Debug)]
struct PendingProposal {
    command: MetadataCommand,
    reply: CommandReplyTo,
    /// Whether the proposal is repeated until it is applied, even after its request has timed out.
    retries_until_applied: bool,
}

/// Pending proposals by number.
#[derive(Debug)]
pub(super) struct Proposals {
    own_run: NodeRun,
    next_number: u64,
    pending: BTreeMap<u64, PendingProposal>,
    unsent: BTreeSet<u64>,
    /// Request deadlines and proposal numbers, in ascending order.
    deadlines: VecDeque<(u64, u64)>,
    /// Time at which all proposals are sent again.
    retry_at_ms: u64,
}

impl Proposals {
    pub(super) fn new(own_run: NodeRun) -> Self {
        let (pending, unsent, deadlines) = Default::default();
        Self { own_run, next_number: 1, pending, unsent, deadlines, retry_at_ms: 0 }
    }

    pub(super) fn add(
        &mut self,
        command: MetadataCommand,
        reply: CommandReplyTo,
        retries_until_applied: bool,
        now_ms: u64,
    ) {
        let number = self.next_number;
        self.next_number += 1;
        if !retries_until_applied || !matches!(reply, CommandReplyTo::None) {
            self.deadlines.push_back((now_ms + PROPOSAL_TIMEOUT_MS, number));
        }
        self.pending.insert(number, PendingProposal { command, reply, retries_until_applied });
        self.unsent.insert(number);
    }

    /// Returns whether the same command is already pending.
    pub(super) fn contains(&self, command: &MetadataCommand) -> bool {
        self.pending.values().any(|proposal| proposal.command == *command)
    }

    /// Withdraws a command, unless a request waits for it. Proposals already sent may still be applied.
    pub(super) fn withdraw(&mut self, command: &MetadataCommand) {
        let is_withdrawn = |proposal: &PendingProposal| {
            matches!(proposal.reply, CommandReplyTo::None) && proposal.command == *command
        };
        self.pending.retain(|_, proposal| !is_withdrawn(proposal));
        self.unsent.retain(|number| self.pending.contains_key(number));
    }

    /// Completes an applied or rejected proposal. Returns its recipient, or `None` if the proposal is
    /// unknown.
    pub(super) fn complete(&mut self, number: u64, now_ms: u64) -> Option<CommandReplyTo> {
        self.retry_at_ms = now_ms + RETRY_DELAY_MS;
        self.unsent.remove(&number);
        self.pending.remove(&number).map(|proposal| proposal.reply)
    }

    pub(super) fn numbers(&self) -> Vec<u64> {
        self.pending.keys().copied().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Marks all proposals to be sent again, because the leader has changed or rejected them.
    pub(super) fn resend_all(&mut self) {
        self.unsent = self.pending.keys().copied().collect();
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Returns the next commands to send, as concatenated entries.
    pub(super) fn next_batch(&mut self, now_ms: u64) -> Option<Vec<u8>> {
        let settled_below = self.pending.keys().next().copied().unwrap_or(self.next_number);
        let mut out = Vec::new();
        while out.len() < BATCH_BYTES
            && let Some(number) = self.unsent.pop_first()
        {
            if let Some(proposal) = self.pending.get(&number) {
                let command = proposal.command.clone();
                MetadataEntry { node_run: self.own_run, number, settled_below, command }.encode(&mut out);
            }
        }
        self.retry_at_ms = now_ms + RETRY_DELAY_MS;
        (!out.is_empty()).then_some(out)
    }

    /// Gives all requests their whole time again.
    pub(super) fn restart_timeouts(&mut self, now_ms: u64) {
        self.deadlines.retain_mut(|(at_ms, number)| {
            *at_ms = now_ms + PROPOSAL_TIMEOUT_MS;
            self.pending.contains_key(number)
        });
    }

    /// Fails requests that have timed out, and schedules lost proposals to be sent again.
    pub(super) fn check_timeouts(&mut self, node_name: &str, now_ms: u64) {
        while self.deadlines.front().is_some_and(|(at_ms, _)| *at_ms <= now_ms)
            && let Some((_, number)) = self.deadlines.pop_front()
        {
            // A proposal that was completed or withdrawn leaves its deadline behind.
            let Some(proposal) = self.pending.get_mut(&number) else { continue };
            let reply = std::mem::replace(&mut proposal.reply, CommandReplyTo::None);
            let error = no_majority_error(&proposal.command, node_name);
            if !proposal.retries_until_applied {
                self.pending.remove(&number);
                self.unsent.remove(&number);
            }
            reply.fail(error);
        }
        if !self.pending.is_empty() && now_ms >= self.retry_at_ms {
            self.retry_at_ms = now_ms + RETRY_DELAY_MS;
            self.resend_all();
        }
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let deadline_ms = self.deadlines.front().map(|(at_ms, _)| *at_ms);
        deadline_ms.into_iter().chain((!self.pending.is_empty()).then_some(self.retry_at_ms)).min()
    }
}

/// The text or hint of the error for a change of the topology that the cluster could not decide. It may still take effect.
pub(super) const NO_MAJORITY: &str =
    "no majority of the cluster's nodes has agreed within 10 seconds; try another node, or try again later";

/// Closes the connection, as RabbitMQ does when its metadata store times out. Clients then try another node.
fn no_majority_error(command: &MetadataCommand, node_name: &str) -> AmqpError {
    let plain = AmqpError::connection(ReplyCode::InternalError, NO_MAJORITY);
    let Some(command) = command.topology() else { return plain };
    let Some(text) = rabbitmq_timeout_text(command, node_name) else { return plain };
    let error = AmqpError::connection(ReplyCode::InternalError, text).with_hint(NO_MAJORITY);
    match command {
        Command::DeclareQueue { name, .. } => error.about_queue(name),
        Command::DeclareExchange { name, .. } | Command::DeleteExchange { name, .. } => {
            error.about_exchange(name)
        }
        _ => error,
    }
}

fn rabbitmq_timeout_text(command: &Command, node_name: &str) -> Option<String> {
    Some(match command {
        Command::DeclareQueue { vhost, name, arguments, .. } => {
            let kind = arguments.inner().get("x-queue-type").and_then(|kind| kind.as_long_string());
            let is_quorum = kind.is_some_and(|kind| kind.as_bytes() == b"quorum");
            let queue = describe_object(if is_quorum { "quorum queue" } else { "queue" }, name, vhost);
            format!(
                "Could not declare {queue} on node '{node_name}' because the metadata store operation timed out"
            )
        }
        Command::DeleteQueueById { .. } => {
            "The operation to delete the queue from the metadata store timed out".to_owned()
        }
        Command::DeclareExchange { vhost, name, .. } => {
            let exchange = describe_object("exchange", name, vhost);
            format!("failed to declare {exchange} because the operation timed out")
        }
        Command::DeleteExchange { vhost, name, .. } => {
            format!("failed to delete {} due to a timeout", describe_object("exchange", name, vhost))
        }
        Command::Bind { .. } => "Could not add binding due to timeout".to_owned(),
        Command::Unbind { .. } => "Could not remove binding due to timeout".to_owned(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    const OWN_RUN: NodeRun = NodeRun { node: 2, run: 3 };

    fn command(owner: u64) -> MetadataCommand {
        MetadataCommand::Topology(Command::DeleteExclusiveQueues { owner })
    }

    fn sent(proposals: &mut Proposals, now_ms: u64) -> Vec<(u64, u64)> {
        let batch = proposals.next_batch(now_ms).unwrap_or_default();
        let entries = MetadataEntry::decode_all(&batch).unwrap();
        entries.into_iter().map(|entry| (entry.number, entry.settled_below)).collect()
    }

    #[test]
    fn unanswered_proposals_are_sent_again() {
        let mut proposals = Proposals::new(OWN_RUN);
        (0..3).for_each(|owner| proposals.add(command(owner), CommandReplyTo::None, true, 0));
        assert_eq!(sent(&mut proposals, 0), [(1, 1), (2, 1), (3, 1)]);
        assert!(sent(&mut proposals, 500).is_empty());
        assert!(proposals.complete(1, 500).is_some() && proposals.complete(1, 500).is_none());
        proposals.check_timeouts("node", 1400);
        assert!(!proposals.has_unsent(), "there was an answer in the meantime");
        proposals.check_timeouts("node", 1500);
        assert_eq!(sent(&mut proposals, 1500), [(2, 2), (3, 2)]);
        proposals.resend_all();
        assert_eq!(sent(&mut proposals, 1501), [(2, 2), (3, 2)]);
    }

    #[test]
    fn withdrawn_proposals_are_not_sent_unless_a_request_waits_for_them() {
        let mut proposals = Proposals::new(OWN_RUN);
        let (reply, _answer) = oneshot::channel();
        proposals.add(command(1), CommandReplyTo::None, false, 0);
        proposals.add(command(1), CommandReplyTo::Applied(reply), false, 0);
        proposals.add(command(2), CommandReplyTo::None, false, 0);
        proposals.withdraw(&command(1));
        proposals.withdraw(&command(2));
        assert_eq!(sent(&mut proposals, 0), [(2, 2)]);
        assert!(!proposals.contains(&command(2)) && !proposals.has_unsent());
    }

    #[test]
    fn requests_time_out_but_persistent_proposals_continue() {
        let mut proposals = Proposals::new(OWN_RUN);
        let (reply, mut answer) = oneshot::channel();
        let (persistent, mut persistent_answer) = oneshot::channel();
        proposals.add(command(1), CommandReplyTo::Applied(reply), false, 0);
        proposals.add(command(2), CommandReplyTo::Applied(persistent), true, 0);
        proposals.check_timeouts("node", 9_999);
        assert!(answer.try_recv().is_err());
        proposals.check_timeouts("node", 10_000);
        assert_eq!(answer.try_recv().unwrap().unwrap_err().text, NO_MAJORITY);
        assert!(persistent_answer.try_recv().unwrap().is_err());
        assert_eq!(sent(&mut proposals, 10_000), [(2, 2)], "the first proposal is withdrawn");
    }
}
