//! Requests that a session has passed to a shard and whose replies are pending.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{self, Receiver};

use crate::broker::arguments::StreamConsumer;
use crate::broker::ids::QueueId;
use crate::broker::queue::{ConsumerId, ConsumerSpec, GetReply, QueueCommand, QueueCounts, SeqRange};
use crate::node::cluster::queue_requests::{Operation, OperationReply, RemoteConsumer, SettleKind};
use crate::node::inputs::{ConsumeError, DeleteError, ShardInput};

/// Sends an input to the shard of its queue.
pub(super) type ToShard<'a> = &'a mut dyn FnMut(ShardInput);

/// A request whose reply has not been sent yet.
#[derive(Debug)]
pub(super) struct ShardRequest {
    pub(super) number: u64,
    pub(super) queue: QueueId,
    receiver: ReplyReceiver,
    /// Set when the result is known. The inner `None` means that there will be no reply.
    reply: Option<Option<OperationReply>>,
}

#[derive(Debug)]
pub(super) enum ReplyReceiver {
    Counts(Receiver<Option<QueueCounts>>),
    Consume(Receiver<Result<(), ConsumeError>>, ConsumerId),
    Suspend(Receiver<()>),
    Cancel(Receiver<()>, ConsumerId),
    Get(Receiver<Option<GetReply>>, bool),
    Purge(Receiver<Option<u64>>),
    Delete(Receiver<Result<u64, DeleteError>>),
}

impl ShardRequest {
    pub(super) fn new(number: u64, queue: QueueId, receiver: ReplyReceiver) -> Self {
        Self { number, queue, receiver, reply: None }
    }

    /// Returns whether the reply may contain a message that must be settled.
    pub(super) fn receives_message(&self) -> bool {
        matches!(self.receiver, ReplyReceiver::Get(_, false))
    }

    /// Checks for the reply without blocking.
    pub(super) fn is_answered(&mut self) -> bool {
        if self.reply.is_none() {
            self.reply = match self.poll_reply(None) {
                Poll::Ready(answer) => Some(answer),
                Poll::Pending => None,
            };
        }
        self.reply.is_some()
    }

    /// Becomes ready when the reply has arrived, and wakes the task then.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.reply.is_none() {
            match self.poll_reply(Some(cx)) {
                Poll::Ready(answer) => self.reply = Some(answer),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(())
    }

    /// Returns the reply; call it after [`Self::is_answered`].
    pub(super) fn take(self) -> (ReplyReceiver, Option<OperationReply>) {
        (self.receiver, self.reply.flatten())
    }

    fn poll_reply(&mut self, cx: Option<&mut Context<'_>>) -> Poll<Option<OperationReply>> {
        match &mut self.receiver {
            ReplyReceiver::Counts(answer) => poll_receiver(answer, cx, OperationReply::Counts),
            ReplyReceiver::Consume(answer, _) => poll_receiver(answer, cx, OperationReply::Consume),
            ReplyReceiver::Suspend(answer) | ReplyReceiver::Cancel(answer, _) => {
                poll_receiver(answer, cx, |()| OperationReply::Done)
            }
            ReplyReceiver::Get(answer, _) => poll_receiver(answer, cx, OperationReply::Get),
            ReplyReceiver::Purge(answer) => poll_receiver(answer, cx, OperationReply::Purge),
            ReplyReceiver::Delete(answer) => poll_receiver(answer, cx, OperationReply::Delete),
        }
    }
}

/// Sends an operation to the shard that only needs a reply. Returns `None` for other operations.
pub(super) fn request_from_shard(
    queue: QueueId,
    operation: Operation,
    send: ToShard<'_>,
) -> Option<ReplyReceiver> {
    let (input, receiver) = match operation {
        Operation::Suspend(consumer) => {
            let (reply, answer) = oneshot::channel();
            (ShardInput::Suspend(queue, consumer, reply), ReplyReceiver::Suspend(answer))
        }
        Operation::Cancel(consumer) => {
            let (reply, answer) = oneshot::channel();
            (ShardInput::Cancel(queue, consumer, reply), ReplyReceiver::Cancel(answer, consumer))
        }
        Operation::Get { no_ack } => {
            let (reply, answer) = oneshot::channel();
            (ShardInput::Get(queue, no_ack, reply), ReplyReceiver::Get(answer, no_ack))
        }
        Operation::Purge => {
            let (reply, answer) = oneshot::channel();
            (ShardInput::Purge(queue, reply), ReplyReceiver::Purge(answer))
        }
        Operation::Delete(condition) => {
            let (reply, answer) = oneshot::channel();
            (ShardInput::Delete(queue, condition, reply), ReplyReceiver::Delete(answer))
        }
        Operation::Counts => {
            let (reply, answer) = oneshot::channel();
            (ShardInput::Counts(queue, reply), ReplyReceiver::Counts(answer))
        }
        _ => return None,
    };
    send(input);
    Some(receiver)
}

fn poll_receiver<T>(
    answer: &mut Receiver<T>,
    cx: Option<&mut Context<'_>>,
    reply: impl FnOnce(T) -> OperationReply,
) -> Poll<Option<OperationReply>> {
    if let Some(cx) = cx {
        return Pin::new(answer).poll(cx).map(|answer| answer.ok().map(reply));
    }
    match answer.try_recv() {
        Ok(answer) => Poll::Ready(Some(reply(answer))),
        Err(TryRecvError::Empty) => Poll::Pending,
        Err(TryRecvError::Closed) => Poll::Ready(None),
    }
}

/// Converts a settlement to the command for the queue.
pub(super) fn settle_command(consumer: ConsumerId, how: SettleKind, ranges: Vec<SeqRange>) -> QueueCommand {
    match how {
        SettleKind::Ack => QueueCommand::Ack(consumer, ranges),
        SettleKind::Requeue => QueueCommand::Requeue(consumer, ranges),
        SettleKind::Fail => QueueCommand::Fail(consumer, ranges),
        SettleKind::Reject => QueueCommand::Reject(consumer, ranges),
    }
}

/// Converts a consumer to its specification for the queue.
pub(super) fn consumer_spec(consumer: &RemoteConsumer, stream: Option<Box<StreamConsumer>>) -> ConsumerSpec {
    ConsumerSpec {
        id: consumer.id,
        no_ack: consumer.no_ack,
        exclusive: consumer.exclusive,
        prefetch: consumer.prefetch,
        priority: consumer.priority,
        window_bytes: consumer.window_bytes,
        shared: Arc::default(),
        is_recovered: consumer.is_recovered,
        was_active: consumer.was_active,
        stream,
    }
}
