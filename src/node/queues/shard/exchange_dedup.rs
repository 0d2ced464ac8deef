//! Exchange deduplication: the shard of the exchange's internal queue lets each message ID pass once.
//!
//! An ID is pending until all target queues have stored its message. A duplicate that arrives in that time
//! shares the outcome. Then the ID is recorded, and the publishers receive their confirms when this record is
//! synced. A crash in between may leave a stored message whose ID is unknown. Its publisher has received no
//! confirm. In a cluster, the publisher's node repeats the message and marks it as a possible duplicate.

use super::Shard;
use crate::broker::batch::{self, Batch};
use crate::broker::deduplication::Id;
use crate::broker::ids::{QueueId, TargetQueue};
use crate::broker::maps::Map;
use crate::broker::named::Failure;
use crate::broker::queue::QueueCommand;
use crate::node::queues::requests::{DedupRequest, PublishSource, ReplyTo};
use crate::node::queues::transfer::{Origin, Ticket, TransferOutcome};

/// Messages that have passed the check and are being transferred.
#[derive(Default)]
pub(super) struct ExchangeDedup {
    last_number: u64,
    messages: Map<u64, PassedMessage>,
    /// For each of their IDs in an internal queue: the publishers of duplicates.
    duplicates: Map<(QueueId, Id), Vec<ReplyTo>>,
}

struct PassedMessage {
    key: Option<(QueueId, Id)>,
    id_expires_at_ms: u64,
    is_id_durable: bool,
    publisher: ReplyTo,
}

impl Shard {
    /// Transfers a message to its targets unless the internal queue has seen its ID.
    pub(super) fn deduplicate(
        &mut self,
        queue: QueueId,
        batch: &Batch,
        check: DedupRequest,
        mut publisher: ReplyTo,
        now_ms: u64,
    ) {
        let key = check.id.map(|id| (queue, Id::from(id)));
        if let Some(key) = &key {
            if self.slots.get(&queue).is_some_and(|slot| slot.queue.has_seen_id(&key.1, now_ms)) {
                return self.log.confirm_at(self.log.last_index(), publisher);
            }
            if let Some(publishers) = self.exchange_dedup.duplicates.get_mut(key) {
                return publishers.push(publisher);
            }
        }
        if check.is_returned {
            self.log.reject(publisher.split_off(Failure::RESULTS, &[(Failure::NotFound as u32, 1)]));
        }
        let targets: Vec<Vec<TargetQueue>> = {
            let topology = self.shared.topology();
            let existing = |id: &QueueId| Some(topology.queue_by_id(*id)?.target());
            check.targets.iter().map(|ids| ids.iter().filter_map(existing).collect()).collect()
        };
        let forms = batch::messages(&batch.records).zip(&targets);
        let target_count = forms.clone().map(|(_, targets)| targets.len()).sum();
        if target_count == 0 {
            // The ID is not recorded, so that the message can be sent again when a queue is bound.
            return self.log.confirm_at(0, publisher);
        }
        let dedup = &mut self.exchange_dedup;
        dedup.last_number += 1;
        let ticket = Ticket::new(&self.mailbox, Origin::Deduplication(dedup.last_number));
        ticket.split_target(target_count);
        // A single node forgets an ID together with its message. The next leader of a group must know all of them.
        let mut is_id_durable = self.log.is_group();
        for (message, targets) in forms {
            is_id_durable |= message.persistent && targets.iter().any(|target| target.durable);
            self.transfers.batches.add(PublishSource::Publisher, targets, &message, 0, Some(&ticket));
        }
        dedup.duplicates.extend(key.clone().map(|key| (key, Vec::new())));
        let message =
            PassedMessage { key, id_expires_at_ms: check.id_expires_at_ms, is_id_durable, publisher };
        dedup.messages.insert(dedup.last_number, message);
    }

    pub(super) fn finish_deduplication(&mut self, number: u64, outcome: TransferOutcome, now_ms: u64) {
        let Some(message) = self.exchange_dedup.messages.remove(&number) else { return };
        let duplicates = message.key.as_ref().and_then(|key| self.exchange_dedup.duplicates.remove(key));
        let publishers = std::iter::once(message.publisher).chain(duplicates.into_iter().flatten());
        if outcome != TransferOutcome::Stored {
            return publishers.for_each(|publisher| self.log.reject(publisher));
        }
        let recorded = message.key.and_then(|(queue, id)| {
            self.apply(
                queue,
                QueueCommand::RecordId(id, message.id_expires_at_ms, message.is_id_durable),
                now_ms,
            )
        });
        let index = recorded.unwrap_or_default().log_index;
        publishers.for_each(|publisher| self.log.confirm_at(index, publisher));
    }
}
