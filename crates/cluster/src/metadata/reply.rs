//! Recipients of the results of commands.

use tokio::sync::oneshot;
use warren_node::base::inputs::AppliedCommand;
use warren_protocol::error::AmqpError;

use crate::metadata_command::MetadataReply;

#[derive(Debug)]
pub(super) enum CommandReplyTo {
    /// A command of the node itself. The metadata task publishes its events, which is otherwise up to the requester.
    None,
    Applied(oneshot::Sender<Result<AppliedCommand, AmqpError>>),
    /// A deletion, with the number of ready messages the queue contained.
    Deleted(u64, oneshot::Sender<Result<(u64, AppliedCommand), AmqpError>>),
    Answer(oneshot::Sender<Result<MetadataReply, AmqpError>>),
}

impl CommandReplyTo {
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
