//! Recipients of the results of commands.

use tokio::sync::oneshot;
use warren_core::broker::topology::Outcome;
use warren_core::protocol::error::AmqpError;

use crate::base::events::topology::{INTERNAL_USER, publish_deletions};
use crate::base::inputs::AppliedCommand;
use crate::base::shared::Shared;
use crate::cluster::metadata_command::MetadataReply;

#[derive(Debug)]
pub(super) enum CommandReplyTo {
    /// A command of the node itself.
    None,
    Applied(oneshot::Sender<Result<AppliedCommand, AmqpError>>),
    /// A deletion, with the number of ready messages the queue contained.
    Deleted(u64, oneshot::Sender<Result<(u64, AppliedCommand), AmqpError>>),
    Answer(oneshot::Sender<Result<MetadataReply, AmqpError>>),
}

impl CommandReplyTo {
    /// Publishes the events of a command without a requester. Otherwise, the requester publishes them.
    pub(super) fn publish_events(&self, shared: &Shared, outcome: &Outcome) {
        if matches!(self, Self::None) {
            publish_deletions(shared, INTERNAL_USER, outcome);
        }
    }

    /// The caller may have disappeared.
    pub(super) fn send(self, answer: Result<MetadataReply, AmqpError>, applied: AppliedCommand) {
        match self {
            Self::None => {}
            Self::Applied(reply) => drop(reply.send(answer.map(|_| applied))),
            Self::Deleted(ready, reply) => drop(reply.send(answer.map(|_| (ready, applied)))),
            Self::Answer(reply) => drop(reply.send(answer)),
        }
    }

    pub(super) fn fail(self, error: AmqpError) {
        self.send(Err(error), AppliedCommand::default());
    }
}
