//! Messages that wait in an exchange: executes cancellations, commits and rollbacks, confirms commits when the target queues
//! have their messages, and sends checks.

use warren_broker::batch::{Message, Role};
use warren_broker::ids::{QueueId, TargetQueue};
use warren_broker::maps::Map;
use warren_broker::{batch, named};

use super::blockers::Blocker;
use super::dead_letters::Transfers;
use super::{ShardLog, Slot};
use crate::base::events::emit::text;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::requests::ReplyTo;
use crate::base::resources::Resources;
use crate::base::shared::Shared;

/// Confirms that wait until committed messages have left their exchange, with the log indexes of their outcomes.
#[derive(Default)]
pub(super) struct CommitConfirms(Vec<(QueueId, Vec<u64>, Option<u64>, ReplyTo)>);

impl CommitConfirms {
    pub(super) fn hold(
        &mut self,
        id: QueueId,
        committed: Vec<u64>,
        log_index: Option<u64>,
        reply_to: ReplyTo,
    ) {
        if !matches!(reply_to, ReplyTo::None) {
            self.0.push((id, committed, log_index, reply_to));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Rejects the commits of a queue that has stopped, and so transfers nothing.
    pub(super) fn reject(&mut self, stopped: QueueId, log: &mut ShardLog) {
        self.0.extract_if(.., |(id, ..)| *id == stopped).for_each(|(.., reply_to)| log.reject(reply_to));
    }

    /// Confirms the commits whose messages have been transferred. Their removal need not be synced, because the
    /// targets recognise a message that is sent again. A message that was deleted with its exchange may not have arrived,
    /// so its commit is rejected.
    pub(super) fn release(&mut self, slots: &Map<QueueId, Box<Slot>>, log: &mut ShardLog) {
        let deleted = self.0.extract_if(.., |(id, ..)| !slots.contains_key(id));
        deleted.for_each(|(.., reply_to)| log.reject(reply_to));
        let transferred = self.0.extract_if(.., |(id, seqs, ..)| {
            let queue = slots.get(id).map(|slot| &slot.queue);
            while seqs.pop_if(|seq| queue.is_some_and(|queue| !queue.contains(*seq))).is_some() {}
            seqs.is_empty()
        });
        transferred.for_each(|(.., log_index, reply_to)| log.confirm_at(log_index, reply_to));
    }
}

impl Slot {
    /// Publishes a check through the default exchange. It is not repeated if it is lost, because the next one follows.
    /// `has_capacity` is about the shard; `record` is the half message and `count` the number of its check.
    pub(super) fn send_check(
        &mut self,
        shared: &Shared,
        transfers: &mut Transfers,
        has_capacity: bool,
        record: &[u8],
        count: u32,
        now_ms: u64,
    ) -> Option<()> {
        let settings = self.entry.settings.features().transactions.as_ref()?;
        let (vhost, exchange, name) =
            (&*self.entry.vhost, &*self.entry.name, settings.check_queue.as_deref()?);
        let target = shared.topology().queue(vhost, name).map(|queue| queue.target());
        if target.is_none() && self.warnings.is_due(now_ms) {
            tracing::warn!(
                vhost,
                exchange,
                queue = name,
                "transaction checks are dropped, because the check queue does not exist: declare it"
            );
            shared.events.emit("transaction.check_queue.missing", || {
                vec![("vhost", text(vhost)), ("exchange", text(exchange)), ("queue", text(name))]
            });
        }
        // Each check copies its message to the log and to the check queue, and no publisher sets the pace.
        let blocker = match has_capacity {
            true => self.blocker_of_checks(&shared.queues, &shared.resources, target),
            false => Some(Blocker::OwnMailbox),
        };
        if transfers.blockers.note(blocker) {
            self.queue.set_checks_paused(true);
            transfers.paused_checks.insert(self.entry.id, target);
        }
        let (half, _) = batch::read(record)?;
        let check = Message {
            exchange: b"",
            routing_key: name.as_bytes(),
            header: &named::check_header(half.header, count)?,
            enqueued_ms: now_ms,
            due_at_ms: Some(now_ms.saturating_add(settings.check_interval_ms)),
            persistent: false,
            role: Role::Message,
            ..half
        };
        transfers.add(&[target?], &check, 0, None);
        Some(())
    }

    /// Returns why further checks must wait. No alarm stops them, because their answers free space. So they wait for room like
    /// dead letters; otherwise they would copy all half messages to a disk or a vhost that is full.
    pub(super) fn blocker_of_checks(
        &self,
        queues: &QueueMailboxes,
        resources: &Resources,
        check_queue: Option<TargetQueue>,
    ) -> Option<Blocker> {
        if !resources.disk_budget.has_room_for(1) || self.usage.quota.room_for_copies_bytes() == 0 {
            return Some(Blocker::Space);
        }
        let target = check_queue?;
        if queues.is_local(target) {
            Blocker::of_mailbox(queues, target)
        } else {
            Blocker::of_backlog(queues, target)
        }
    }
}
