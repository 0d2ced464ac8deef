//! Transfers of jobs, retries and shovels. Their source can keep a message, but only for all its targets together.
//!
//! A message is moved to an exchange with the queues `work` and `audit`, and `audit` is full. If it stayed in its source,
//! each further attempt would give `work` another copy. So it takes the way of a dead letter:
//!
//! | Targets that have stored it | The source | Undeliverable messages |
//! |---|---|---|
//! | all | settles it | none |
//! | some | settles it when those are stored | one for each other target, with its name |
//! | none | keeps it | none |
//! | not known, because a link broke | keeps it, and marks it as redelivered for the next attempt | none |
//!
//! The source would have kept the message, so these undeliverable messages are never dropped either, and the broker
//! retries them by itself. Only those for exclusive and auto-delete queues expire, because these seldom return.
//!
//! Once one target has a message, the copies for the others must be stored somewhere. So the storage quota of the vhost
//! is asked before anything is sent, and a message that it refuses stays in its source.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use warren_broker::batch::{self, Message};
use warren_broker::ids::TargetQueue;
use warren_broker::role::QueueRole;
use warren_broker::source::{Source, Storage};
use warren_broker::topology::{QueueEntry, Topology};
use warren_broker::undeliverable::{ObjectName, Reason};

use super::transfer::TaskTransfers;
use crate::base::current_topology::CurrentTopology;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::refused_publishes::RefusalReason;
use crate::base::resources::Resources;
use crate::base::shared::Shared;
use crate::base::ticket::{MissingCopy, TransferOutcome};

/// Targets, and the message as they get it. A message has a second form if it also waits in waiting queues.
pub(crate) type Form<'a> = (&'a [TargetQueue], Message<'a>);

/// The rows of the table in the module's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrived {
    Everywhere,
    Partly,
    Nowhere,
    /// Also if some targets have it, but the undeliverable messages for the others could not be stored.
    InDoubt,
}

impl Arrived {
    /// Whether the source may settle the message.
    pub fn has_left(self) -> bool {
        matches!(self, Self::Everywhere | Self::Partly)
    }
}

enum Added {
    OneTarget,
    SeveralTargets(Copies),
    /// The quota of the vhost has refused the message.
    Refused,
}

pub struct RoutedTransfers {
    transfers: TaskTransfers,
    messages: Vec<Added>,
    source: Source,
    /// The size by which the messages will let their vhost grow.
    added_bytes: u64,
    /// Why the quota has refused a message.
    refusal: Option<RefusalReason>,
    /// The queue for undeliverable messages that the messages come from. Their missing copies return there.
    own_queue: Option<QueueRole>,
}

/// The copies of a message with several targets.
struct Copies {
    /// `None` for a message that comes straight from its publisher.
    origin: Option<ObjectName>,
    /// Targets and records, in the order of their outcomes.
    sent: Vec<(Arc<QueueEntry>, Bytes)>,
}

impl RoutedTransfers {
    pub fn new(source: Source, own_queue: Option<QueueRole>) -> Self {
        let transfers = TaskTransfers::new(source);
        Self { transfers, messages: Vec::new(), source, added_bytes: 0, refusal: None, own_queue }
    }

    /// Returns the reason and the remedy if the quota of the vhost has refused a message.
    pub fn refusal(&self) -> Option<String> {
        self.refusal.and_then(RefusalReason::remedy).map(str::to_owned)
    }

    /// Asks the quota of the vhost whether a message of this size may be sent to these queues.
    fn admit(
        &mut self,
        resources: &Resources,
        queues: &[&Arc<QueueEntry>],
        bytes: u64,
    ) -> Result<(), RefusalReason> {
        // A message without targets needs no room.
        let Some(first) = queues.first() else { return Ok(()) };
        let (quota, count) = (resources.storage.of(&first.vhost), queues.len() as u64);
        let (copies, room_bytes) = if self.source.rules().storage == Storage::Moved {
            (count - 1, quota.room_for_copies_bytes())
        } else {
            (count, quota.room_bytes())
        };
        if copies > 0 && room_bytes <= self.added_bytes {
            return Err(RefusalReason::VhostFull);
        }
        // The message could add to the waiting ones: as a missing copy, or as a dead letter of its target.
        let is_used_up = |queue: &&Arc<QueueEntry>| {
            (count > 1 || queue.settings.is_at_least_once)
                && quota.is_used_up(queue, quota.waiting(Some(&queue.name)))
        };
        if self.source != Source::Relief && queues.iter().any(is_used_up) {
            return Err(RefusalReason::DeadLettersWaiting);
        }
        self.added_bytes += copies * bytes;
        Ok(())
    }

    /// Adds a message. `origin` is the queue or exchange that has it, and `copies` is [`batch::copies`].
    /// `is_late_copy` says that the other targets of the message have got it earlier.
    pub fn add(
        &mut self,
        shared: &Shared,
        origin: Option<&ObjectName>,
        forms: &[Form<'_>],
        copies: u32,
        is_late_copy: bool,
    ) {
        let found: Vec<_> =
            forms.iter().map(|(targets, _)| existing_queues(&shared.topology(), targets)).collect();
        let queues: Vec<_> = found.iter().flatten().collect();
        let bytes = forms.first().map_or(0, |(_, message)| message.length() as u64);
        if let Err(reason) = self.admit(&shared.resources, &queues, bytes) {
            if self.source.is_client() {
                queues.iter().for_each(|queue| {
                    shared.failures.count_refused(reason, &queue.vhost, Some(&queue.name), 1);
                });
            }
            self.refusal = Some(reason);
            return self.messages.push(Added::Refused);
        }
        let is_fan_out = self.source.is_operator() && (is_late_copy || queues.len() > 1);
        self.transfers.set_source(if is_fan_out { Source::FanOut } else { self.source });
        if forms.iter().map(|(targets, _)| targets.len()).sum::<usize>() == 1 {
            forms.iter().for_each(|(targets, message)| self.transfers.add(targets, message, copies));
            return self.messages.push(Added::OneTarget);
        }
        let mut all = Copies { origin: origin.cloned(), sent: Vec::new() };
        for (queues, (_, message)) in found.into_iter().zip(forms).filter(|(queues, _)| !queues.is_empty()) {
            let mut record = Vec::new();
            message.encode(&mut record);
            let (record, mut targets) = (Bytes::from(record), Vec::new());
            for queue in queues {
                targets.push(queue.target());
                all.sent.push((queue, record.clone()));
            }
            self.transfers.add(&targets, message, copies);
        }
        self.messages.push(Added::SeveralTargets(all));
    }

    /// See [`TaskTransfers::send_now`].
    pub(crate) fn send_now(&mut self, queues: &QueueMailboxes) {
        self.transfers.send_now(queues);
    }

    /// Sends the messages, and returns for each where it has arrived. The arguments are those of
    /// [`TaskTransfers::outcomes`].
    pub async fn store<F: Future<Output = ()>>(
        self,
        shared: &Shared,
        interrupted: impl Fn() -> F,
        grace_period: Duration,
    ) -> Vec<Arrived> {
        let Self { transfers, messages, source, own_queue, .. } = self;
        // The source of a copy job still has its messages, so no missing copy is the last one.
        let is_dropped = source == Source::Copy && !shared.live_config.load().undeliverable.is_kept;
        let own_queue = if is_dropped { Some(QueueRole::Undeliverable) } else { own_queue };
        let mut outcomes = transfers.outcomes(&shared.queues, interrupted(), grace_period).await.into_iter();
        let (mut rest, mut missing) = (TaskTransfers::new(Source::Move), Vec::new());
        for message in messages {
            missing.push(match message {
                Added::Refused => Err(Arrived::Nowhere),
                Added::SeveralTargets(copies) => {
                    copies.add_rest(&shared.current_topology, &mut outcomes, own_queue, &mut rest)
                }
                Added::OneTarget => match outcomes.next() {
                    Some(TransferOutcome::Stored) => Ok(0..0),
                    Some(TransferOutcome::Refused) => Err(Arrived::Nowhere),
                    Some(TransferOutcome::InDoubt) | None => Err(Arrived::InDoubt),
                },
            });
        }
        let stored = rest.store(&shared.queues, interrupted(), grace_period).await;
        let arrived = |missing: Result<Range<usize>, Arrived>| match missing.map(|range| stored.get(range)) {
            Ok(Some([])) => Arrived::Everywhere,
            Ok(Some(kept)) if !kept.contains(&false) => Arrived::Partly,
            Ok(_) => Arrived::InDoubt,
            Err(arrived) => arrived,
        };
        missing.into_iter().map(arrived).collect()
    }
}

impl Copies {
    /// Takes the outcomes of the message, and adds the copies that must follow to `rest`. Returns the positions of the
    /// missing copies there, or the result for the message if no queue is known to have stored it.
    fn add_rest(
        self,
        current_topology: &CurrentTopology,
        outcomes: &mut impl Iterator<Item = TransferOutcome>,
        own_queue: Option<QueueRole>,
        rest: &mut TaskTransfers,
    ) -> Result<Range<usize>, Arrived> {
        let (stored, lacking): (Vec<_>, Vec<_>) =
            std::iter::zip(self.sent, outcomes).partition(|(_, outcome)| *outcome == TransferOutcome::Stored);
        if stored.is_empty() {
            let is_in_doubt = lacking.iter().any(|(_, outcome)| *outcome == TransferOutcome::InDoubt);
            return Err(if is_in_doubt { Arrived::InDoubt } else { Arrived::Nowhere });
        }
        let first = rest.next_position();
        for ((queue, record), outcome) in lacking {
            let exists = current_topology.snapshot().queue_by_id(queue.id).is_some();
            let is_lasting = queue.exclusive.is_none() && !queue.auto_delete;
            rest.add_missing(MissingCopy {
                vhost: Arc::clone(&queue.vhost),
                source: self.origin.clone().unwrap_or_else(|| queue.object_name()),
                target: queue.id,
                target_name: queue.object_name(),
                reason: if exists { Reason::TargetFull } else { Reason::TargetDeleted },
                is_at_least_once: own_queue.map_or(is_lasting, |own| own == QueueRole::AtLeastOnce),
                record: if outcome == TransferOutcome::InDoubt {
                    batch::mark_as_duplicates(&record)
                } else {
                    record
                },
            });
        }
        Ok(first..rest.next_position())
    }
}

/// A queue that was deleted after the routing, a moment ago, counts as if it had not matched.
fn existing_queues(topology: &Topology, targets: &[TargetQueue]) -> Vec<Arc<QueueEntry>> {
    targets.iter().filter_map(|target| topology.queue_by_id(target.id).cloned()).collect()
}
