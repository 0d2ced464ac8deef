//! Transactions: publishes and settlements that take effect at the commit, all or none (AMQP 0-9-1, class
//! tx).

use amq_protocol::protocol::{AMQPClass, tx};
use warren_broker::batch;
use warren_broker::channel::ChannelId;
use warren_broker::channel::transaction::QueuePublishes;
use warren_broker::debug_unreachable;
use warren_broker::ids::TargetQueue;
use warren_broker::maps::Map;
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::reply_code::ReplyCode;

use super::routing::RouteParts;
use super::unverified::verify_transaction;
use super::{Publisher, RoutedPublish, publish_request, publisher_id};
use crate::base::commit::CommitRefusal;
use crate::base::connections::replies::ReplyRoute;
use crate::base::refused_publishes::RefusalReason;
use crate::clients::connection::context::{Context, channel_not_open};
use crate::clients::connection::declare::unimplemented;
use crate::clients::connection::pending_commit::PendingCommit;
use crate::clients::connection::settle::resume_consumers;
use crate::queues::commit::commit;

const LARGE_TRANSACTION_BYTES: usize = 8 << 20;

/// Encoded reply and its receiver.
type PendingReply = (Vec<u8>, ReplyRoute);

/// Direct replies that are sent at the commit, and the size of all open transactions.
#[derive(Default)]
pub(super) struct OpenTransactions {
    /// Total size over all channels, in bytes.
    bytes: usize,
    /// Replies by channel.
    replies: Map<u16, Vec<PendingReply>>,
    /// By channel: the topology version with which messages were routed while this node was not up to date.
    unverified_versions: Map<u16, u64>,
}

impl OpenTransactions {
    /// Accepts the routes of open transactions as soon as this node is up to date again. A check only at the commit
    /// would take any later declaration for one that the node had missed, and refuse the transaction.
    pub(super) fn verify(&mut self, context: &Context) {
        if !self.unverified_versions.is_empty() && context.shared.is_up_to_date(context.now_ms) {
            let (topology, vhost) = (context.shared.topology(), context.access.vhost());
            self.unverified_versions.retain(|_, version| !topology.is_unchanged_since(vhost, *version));
        }
    }

    /// Returns the total size over all channels.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Publisher {
    pub(in crate::clients::connection) async fn on_tx(
        &mut self,
        context: &mut Context,
        number: u16,
        method: tx::AMQPMethod,
    ) -> Result<(), AmqpError> {
        use tx::AMQPMethod as Tx;
        let ok = match method {
            Tx::Select(_) => {
                begin_transactions(context, number)?;
                Tx::SelectOk(tx::SelectOk {})
            }
            Tx::Commit(_) => {
                self.commit(context, number).await?;
                if self.pending_commit.is_some() {
                    return Ok(());
                }
                Tx::CommitOk(tx::CommitOk {})
            }
            Tx::Rollback(_) => {
                self.rollback(context, number)?;
                Tx::RollbackOk(tx::RollbackOk {})
            }
            Tx::SelectOk(_) | Tx::CommitOk(_) | Tx::RollbackOk(_) => {
                return Err(unimplemented(&AMQPClass::Tx(method)));
            }
        };
        context.reply(number, false, AMQPClass::Tx(ok));
        Ok(())
    }

    /// Adds a checked and routed publish to the transaction.
    pub(super) fn add_to_transaction(
        &mut self,
        context: &mut Context,
        RoutedPublish { publish, message, delayed, route }: RoutedPublish<'_>,
    ) -> Result<(), AmqpError> {
        let channel = context.channels.get_mut(publish.channel).ok_or_else(channel_not_open)?;
        let Some(transaction) = channel.transaction.as_deref_mut() else {
            debug_unreachable!("`send` has just found the transaction");
            return Err(AmqpError::connection(
                ReplyCode::InternalError,
                "the channel has lost its transaction",
            ));
        };
        let RouteParts { targets, replies, waiting_queues, is_unroutable } = route.parts(&channel.routes);
        // A queue that was deleted after the routing, a moment ago, counts as if it had not matched.
        let shared = &context.shared;
        let [queues, delays] = [targets, waiting_queues].map(|targets| {
            let name =
                |target: &TargetQueue| shared.topology().queue_by_id(target.id).map(|it| it.object_name());
            targets.iter().filter(|target| transaction.add_target(**target, || name(target))).count()
        });
        let deleted = targets.len() + waiting_queues.len() - queues - delays;
        shared.failures.count_refused(RefusalReason::QueueDeleted, "", None, deleted as u64);
        let is_returned = (is_unroutable || queues + delays + replies.len() == 0) && publish.mandatory;
        let copies = queues + replies.len() + usize::from(is_returned);
        let bytes = message.length().saturating_mul(copies);
        let bytes = bytes.saturating_add(delayed.length().saturating_mul(delays));
        let bytes_max = context.shared.config.limits.transaction_bytes_max;
        if bytes > bytes_max.saturating_sub(self.transactions.bytes) {
            return Err(transaction_too_large(bytes_max));
        }
        self.transactions.bytes += bytes;
        if let Some(version) = self.unverified.version() {
            // A later version cannot make an earlier route right.
            self.transactions.unverified_versions.entry(publish.channel).or_insert(version);
        }
        let encode = |records: &mut Vec<u8>| message.encode(records);
        for target in waiting_queues {
            transaction.append(*target, delayed.persistent, |records| delayed.encode(records));
        }
        for target in targets {
            transaction.append(*target, message.persistent, encode);
        }
        if is_returned {
            transaction.append_unroutable(encode);
        }
        for route in replies {
            let mut record = Vec::new();
            encode(&mut record);
            let pending = self.transactions.replies.entry(publish.channel).or_default();
            pending.push((record, route.clone()));
        }
        Ok(())
    }

    /// Commits the transaction. On success it is durable, and visible unless it is pending; [`commit`] describes the errors.
    async fn commit(&mut self, context: &mut Context, number: u16) -> Result<(), AmqpError> {
        if let Some(version) = self.transactions.unverified_versions.get(&number) {
            verify_transaction(context, *version).await?;
        }
        if let Some(queue) = context.channel(number)?.unacked.returned_queue() {
            return Err(CommitRefusal::Returned(queue).into_error(&context.shared.topology()));
        }
        let now_ms = context.shared.clock.now_ms();
        let replies = self.end_transaction(context, number)?;
        let channel = context.channel(number)?;
        let content = channel.transaction.as_deref_mut().map(|transaction| {
            // Joining its buffers must not hold up the other tasks of this thread, which send heartbeats.
            match transaction.bytes() >= LARGE_TRANSACTION_BYTES {
                true => warren_platform::task::block_in_place(|| transaction.finish(now_ms)),
                false => transaction.finish(now_ms),
            }
        });
        let (mut content, settled) = (content.unwrap_or_default(), channel.unacked.commit());
        let best_effort: Vec<_> = content.publishes.extract_if(.., |it| it.target.is_best_effort).collect();
        content.publishes.iter_mut().for_each(|publishes| publishes.batch.publisher = publisher_id(context));
        let served: Vec<_> = settled.iter().map(|settled| settled.source.consumer).collect();
        let targets: Vec<_> = content.publishes.iter().map(|publishes| publishes.target).collect();
        let id = ChannelId { number, epoch: context.channel(number)?.epoch };
        let count = content.publishes.iter().map(|publishes| u64::from(publishes.batch.count)).sum();
        let count_refused = |_: &AmqpError| context.count_refused(RefusalReason::NotCommitted, count);
        if (!targets.is_empty() || !settled.is_empty())
            && let Some(arrival) = commit(&context.shared, context.access.vhost(), content.publishes, settled)
                .await
                .inspect_err(count_refused)?
        {
            self.pending_commit = Some(Box::new(PendingCommit::start(context, id, arrival)));
        }
        best_effort.into_iter().for_each(|it| self.send_taken(context, it));
        for (message, _) in content.unroutable.iter().filter_map(|record| batch::read(record)) {
            context.return_unroutable(number, None, &message);
        }
        for (record, route) in replies {
            let encode = |out: &mut Vec<u8>| out.extend_from_slice(&record);
            self.send_replies(
                &context.shared.failures,
                context.shared.cluster.as_deref(),
                context.access.vhost(),
                &[route],
                now_ms,
                encode,
            );
        }
        targets.iter().for_each(|target| {
            self.full_receivers.add_if_full(
                &context.shared.clock,
                &context.shared.queues,
                &context.shared.resources,
                *target,
            );
        });
        if !served.is_empty()
            && let Some(channel) = context.channels.get_mut(number)
        {
            served.into_iter().for_each(|consumer| channel.consumers.record_turn(consumer));
            channel.shared_prefetch.release(channel.unacked.take_freed_places());
            resume_consumers(channel, &context.shared.queues);
        }
        Ok(())
    }

    /// Ends the transaction that holds an MQTT publish with QoS 2, and returns the channel to confirm mode.
    pub(in crate::clients::connection) fn take_transaction(
        &mut self,
        context: &mut Context,
        number: u16,
    ) -> Result<Vec<QueuePublishes>, AmqpError> {
        self.end_transaction(context, number)?;
        let now_ms = context.shared.clock.now_ms();
        Ok(context
            .channel(number)?
            .transaction
            .take()
            .map(|mut it| it.finish(now_ms).publishes)
            .unwrap_or_default())
    }

    /// Sends messages that were taken from a transaction, without a confirm.
    pub(in crate::clients::connection) fn send_taken(
        &mut self,
        context: &Context,
        publishes: QueuePublishes,
    ) {
        let request = publish_request(context, publishes.batch);
        self.order.send_request(context, &mut self.full_receivers, publishes.target, request, None);
    }

    fn rollback(&mut self, context: &mut Context, number: u16) -> Result<(), AmqpError> {
        self.end_transaction(context, number)?;
        let channel = context.channel(number)?;
        let dropped = channel
            .transaction
            .replace(Box::default())
            .map_or(0, |transaction| transaction.queued_messages());
        channel.unacked.rollback();
        context.count_refused(RefusalReason::NotCommitted, dropped);
        Ok(())
    }

    /// Drops the transaction of a closing channel, if it has one.
    pub(in crate::clients::connection) fn drop_transaction(&mut self, context: &mut Context, number: u16) {
        // An error means that there is no transaction.
        let _ = self.end_transaction(context, number);
        let transaction = context.channels.get(number).and_then(|channel| channel.transaction.as_deref());
        context.count_refused(
            RefusalReason::NotCommitted,
            transaction.map_or(0, |transaction| transaction.queued_messages()),
        );
    }

    /// Ends a transaction and releases its memory. Returns its direct replies.
    fn end_transaction(
        &mut self,
        context: &mut Context,
        number: u16,
    ) -> Result<Vec<PendingReply>, AmqpError> {
        let transaction = context.channel(number)?.transaction.as_deref();
        let published = transaction
            .ok_or_else(|| {
                precondition_failed("channel is not transactional").with_hint("send tx.select first")
            })?
            .bytes();
        self.transactions.unverified_versions.remove(&number);
        let replies = self.transactions.replies.remove(&number).unwrap_or_default();
        let replied: usize = replies.iter().map(|(record, _)| record.len()).sum();
        self.transactions.bytes -= published + replied;
        Ok(replies)
    }
}

fn transaction_too_large(bytes_max: usize) -> AmqpError {
    let text = format!(
        "the open transactions of the connection exceed {bytes_max} bytes (limits.transaction_bytes_max)"
    );
    precondition_failed(text)
}

fn begin_transactions(context: &mut Context, number: u16) -> Result<(), AmqpError> {
    let channel = context.channel(number)?;
    if channel.confirms.is_some() {
        return Err(
            precondition_failed("cannot switch from confirm to tx mode").with_hint("use a second channel")
        );
    }
    channel.transaction.get_or_insert_default();
    Ok(())
}
