//! Results of recent commands. A node that gets no reply sends its command again and receives the stored
//! result.

use std::collections::BTreeMap;

use warren_broker::ids::{NodeId, RunNumber};
use warren_protocol::error::AmqpError;

use crate::metadata_command::{MetadataReply, NodeRun};

pub(crate) type CommandResult = Result<MetadataReply, AmqpError>;

/// Results that their senders may not have received yet, by node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RecentReplies(pub(super) BTreeMap<NodeId, NodeReplies>);

/// Results for one run of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeReplies {
    pub(super) run: RunNumber,
    /// Commands below this number must not be executed any more.
    pub(super) settled_below: u64,
    pub(super) replies: BTreeMap<u64, CommandResult>,
}

/// Whether a command must be executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CommandStatus {
    /// Execute the command.
    New,
    /// The command was executed before, with this result.
    Repeated(CommandResult),
    /// The sender no longer waits for the command: do not execute it.
    Expired,
}

impl RecentReplies {
    /// Checks the number of a command. Also returns the commands whose results were deleted.
    pub(super) fn check(
        &mut self,
        node_run: NodeRun,
        number: u64,
        settled_below: u64,
    ) -> (CommandStatus, Vec<(NodeRun, u64)>) {
        let mut deleted = Vec::new();
        let node_replies = self.0.entry(node_run.node).or_default();
        if node_replies.run != node_run.run {
            if node_run.run < node_replies.run {
                return (CommandStatus::Expired, deleted);
            }
            let previous_run = NodeRun { node: node_run.node, run: node_replies.run };
            deleted.extend(node_replies.replies.keys().map(|number| (previous_run, *number)));
            *node_replies = NodeReplies { run: node_run.run, ..NodeReplies::default() };
        }
        if settled_below > node_replies.settled_below {
            node_replies.settled_below = settled_below;
            let remaining = node_replies.replies.split_off(&settled_below);
            let removed = std::mem::replace(&mut node_replies.replies, remaining);
            deleted.extend(removed.into_keys().map(|number| (node_run, number)));
        }
        let status = match node_replies.replies.get(&number) {
            Some(result) => CommandStatus::Repeated(result.clone()),
            None if number < node_replies.settled_below => CommandStatus::Expired,
            None => CommandStatus::New,
        };
        (status, deleted)
    }

    /// Stores a result. Returns false if the sender's run has ended.
    pub(super) fn record(&mut self, node_run: NodeRun, number: u64, result: CommandResult) -> bool {
        let node_replies =
            self.0.get_mut(&node_run.node).filter(|node_replies| node_replies.run == node_run.run);
        node_replies.map(|node_replies| node_replies.replies.insert(number, result)).is_some()
    }

    pub(super) fn reply(&self, node_run: NodeRun, number: u64) -> Option<&CommandResult> {
        self.0
            .get(&node_run.node)
            .filter(|node_replies| node_replies.run == node_run.run)?
            .replies
            .get(&number)
    }
}
