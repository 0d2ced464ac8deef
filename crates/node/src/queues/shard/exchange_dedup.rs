//! Exchange deduplication: the shard of the exchange's internal queue lets each message ID pass once.
//!
//! An ID is pending until all target queues have stored its message. A duplicate that arrives in that time
//! shares the outcome. Then the ID is recorded, and the publishers receive their confirms when this record is
//! synced. A crash in between may leave a stored message whose ID is unknown. Its publisher has received no
//! confirm. In a cluster, the publisher's node repeats the message and marks it as a possible duplicate.

use std::sync::Arc;

use warren_core::broker::batch::{self, Batch, Message};
use warren_core::broker::deduplication::{Id, transient_id};
use warren_core::broker::ids::{QueueId, TargetQueue};
use warren_core::broker::maps::Map;
use warren_core::broker::named::{self, Failure};
use warren_core::broker::queue::QueueCommand;
use warren_core::broker::topology::Topology;

use super::log::ShardLog;
use crate::base::inputs::ShardInput;
use crate::base::mailbox::Mailbox;
use crate::base::requests::{DedupRequest, PublishSource, ReplyTo};
use crate::base::ticket::{Origin, Ticket};
use crate::queues::transfer::TransferBatches;

/// Messages that have passed the check and are being transferred.
#[derive(Default)]
pub(super) struct ExchangeDedup {
    last_number: u64,
    messages: Map<u64, PassedMessage>,
    /// For each of their IDs in an internal queue: the duplicates that share the outcome.
    duplicates: Map<(QueueId, Id), Duplicates>,
}

#[derive(Default)]
pub(super) struct Duplicates {
    pub(super) publishers: Vec<ReplyTo>,
    /// The number of copies that their target queues would have stored.
    pub(super) copies: u64,
}

pub(super) enum Verdict {
    Passed(PassedMessage),
    /// An earlier message with this ID has been stored.
    Duplicate,
    /// The message was rejected, or waits for the outcome of an earlier message with this ID.
    Handled,
}

pub(super) struct PassedMessage {
    key: Option<(QueueId, Id)>,
    id_expires_at_ms: u64,
    is_id_durable: bool,
    publisher: ReplyTo,
}

/// A message whose targets have responded.
pub(super) struct FinishedMessage {
    /// The command that records the message's ID in the internal queue.
    pub(super) record_id: Option<(QueueId, QueueCommand)>,
    pub(super) publisher: ReplyTo,
    pub(super) duplicates: Duplicates,
}

/// One form of a message, as published or as it waits in delay queues, and its targets.
type Form<'a> = (Message<'a>, Vec<TargetQueue>);

/// Returns the forms of a message with those of their targets that still exist.
pub(super) fn forms<'a>(topology: &Topology, batch: &'a Batch, request: &DedupRequest) -> Vec<Form<'a>> {
    let existing = |id: &QueueId| Some(topology.queue_by_id(*id)?.target());
    let targets = request.targets.iter().map(|ids| ids.iter().filter_map(existing).collect());
    batch::messages(&batch.records).zip(targets).collect()
}

/// Returns the number of copies that the targets of a message would store.
pub(super) fn count_copies(forms: &[Form<'_>]) -> usize {
    forms.iter().map(|(_, targets)| targets.len()).sum()
}

/// Whether all queues of a message were deleted since it was routed.
fn is_orphaned(request: &DedupRequest, forms: &[Form<'_>]) -> bool {
    request.cancellation.is_none()
        && request.targets.iter().any(|ids| !ids.is_empty())
        && forms.iter().all(|(_, targets)| targets.is_empty())
}

impl ExchangeDedup {
    /// Decides whether a message may pass. `has_seen` asks the internal queue.
    pub(super) fn check(
        &mut self,
        queue: QueueId,
        request: &DedupRequest,
        forms: &[Form<'_>],
        has_seen: impl Fn(&Id) -> bool,
        publisher: ReplyTo,
        log: &mut ShardLog,
    ) -> Verdict {
        // Delayed messages are always persistent, and so is their cancellation.
        let is_durable = request.cancellation.is_some()
            || forms
                .iter()
                .any(|(message, targets)| message.persistent && targets.iter().any(|target| target.durable));
        let durable_key = request.id.as_deref().map(|id| (queue, Id::from(id)));
        let transient_key = request.id.as_deref().filter(|_| !is_durable).map(|id| (queue, transient_id(id)));
        for key in durable_key.iter().chain(&transient_key) {
            if has_seen(&key.1) {
                log.confirm_at(Some(log.last_index()), publisher);
                return Verdict::Duplicate;
            }
            if let Some(duplicates) = self.duplicates.get_mut(key) {
                duplicates.publishers.push(publisher);
                duplicates.copies += count_copies(forms) as u64;
                return Verdict::Handled;
            }
        }
        if !request.is_returned && is_orphaned(request, forms) {
            // The message was routable, so its publisher does not expect it to be dropped, and it cannot be returned.
            log.reject(publisher);
            return Verdict::Handled;
        }
        if request.is_returned {
            publisher.report_failure(Failure::Unroutable);
        }
        // A single node forgets an ID together with its message. The next leader of a group must know all of them.
        let (key, is_id_durable) = (transient_key.or(durable_key), is_durable || log.is_group());
        Verdict::Passed(PassedMessage {
            key,
            id_expires_at_ms: request.id_expires_at_ms,
            is_id_durable,
            publisher,
        })
    }

    /// Transfers a message to its targets. They report to `shard`.
    pub(super) fn transfer(
        &mut self,
        passed: PassedMessage,
        forms: &[Form<'_>],
        cancellation: Option<(TargetQueue, named::Request)>,
        shard: &Arc<Mailbox<ShardInput>>,
        log: &mut ShardLog,
        batches: &mut TransferBatches,
    ) {
        let target_count = count_copies(forms) + usize::from(cancellation.is_some());
        if target_count == 0 {
            // The ID is not recorded, so that the message can be sent again when a queue is bound.
            return log.confirm_at(None, passed.publisher);
        }
        self.last_number += 1;
        let ticket = Ticket::new(shard, Origin::Deduplication(self.last_number));
        ticket.split_target(target_count);
        if let Some((target, request)) = cancellation {
            batches.add_request(target, request, &ticket);
        }
        for (message, targets) in forms {
            batches.add(PublishSource::Publisher, targets, message, 0, Some(&ticket));
        }
        self.duplicates.extend(passed.key.clone().map(|key| (key, Duplicates::default())));
        self.messages.insert(self.last_number, passed);
    }

    /// Ends a transfer.
    pub(super) fn finish(&mut self, number: u64) -> Option<FinishedMessage> {
        let PassedMessage { key, id_expires_at_ms, is_id_durable, publisher } =
            self.messages.remove(&number)?;
        let duplicates = key.as_ref().and_then(|key| self.duplicates.remove(key)).unwrap_or_default();
        let record_id =
            key.map(|(queue, id)| (queue, QueueCommand::RecordId(id, id_expires_at_ms, is_id_durable)));
        Some(FinishedMessage { record_id, publisher, duplicates })
    }
}
