//! Checks a whole history for violated guarantees.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{History, MessageId, Observation, Position};
use crate::broker::ids::{GroupId, NodeId, QueueId};
use crate::broker::queue::ConsumerId;

/// Further problems are usually consequences of the first ones.
const PROBLEMS_MAX: usize = 12;

/// Returns all problems of a history.
pub(super) fn check(history: &History) -> Vec<String> {
    run_checks(history, true)
}

/// Returns the problems of an incomplete history: messages that were not delivered are not lost yet.
pub(super) fn check_so_far(history: &History) -> Vec<String> {
    run_checks(history, false)
}

fn run_checks(history: &History, is_whole: bool) -> Vec<String> {
    let mut checker = Checker {
        dead_letter_targets: history.dead_letter_targets.clone(),
        is_keyed: history.is_keyed,
        has_skewed_clocks: history.has_skewed_clocks,
        ..Checker::default()
    };
    for (at_us, observation) in &history.observations {
        checker.record(*at_us, observation);
    }
    if is_whole {
        checker.check_lost_messages();
    }
    checker.check_order();
    checker.problems.truncate(PROBLEMS_MAX);
    checker.problems
}

/// Messages from one connection in one queue: order of sending, sequence number in the queue, message.
type PublishedMessages = Vec<(usize, u64, MessageId)>;

#[derive(Default)]
struct Checker {
    problems: Vec<String>,
    is_keyed: bool,
    has_skewed_clocks: bool,
    sent: BTreeMap<MessageId, Sent>,
    confirmed: BTreeMap<MessageId, u64>,
    rejected: BTreeSet<MessageId>,
    /// Where each message was delivered from: its own queue, or a dead-letter queue.
    positions: BTreeMap<MessageId, Position>,
    dead_letters: BTreeMap<MessageId, BTreeSet<Position>>,
    dead_letter_targets: BTreeMap<QueueId, QueueId>,
    auto_acked: BTreeSet<MessageId>,
    messages: BTreeMap<Position, MessageId>,
    acked: BTreeSet<Position>,
    removed_us: BTreeMap<Position, u64>,
    /// Positions delivered without the redelivered flag.
    first_deliveries: BTreeSet<Position>,
    /// Expired messages whose dead letter was delivered without the redelivered flag.
    first_dead_letters: BTreeSet<MessageId>,
    /// The last position delivered for the first time, by consumer, queue and priority.
    last_delivered: BTreeMap<(ConsumerId, QueueId, u64), u64>,
    purges: BTreeMap<QueueId, Vec<(u64, Option<u64>)>>,
    leaders: BTreeMap<(GroupId, u64), NodeId>,
    last_emitters: BTreeMap<GroupId, (u64, NodeId)>,
}

struct Sent {
    queue: QueueId,
    connection: u64,
    at_us: u64,
    /// Number of messages sent before this one, by all publishers.
    send_order: usize,
}

impl Checker {
    fn record(&mut self, at_us: u64, observation: &Observation) {
        match *observation {
            Observation::Sent { message, queue, connection } => {
                let send_order = self.sent.len();
                self.sent.entry(message).or_insert(Sent { queue, connection, at_us, send_order });
            }
            Observation::Confirmed(message) => {
                self.confirmed.insert(message, at_us);
                self.require(!self.rejected.contains(&message), || {
                    format!("{message:?} was rejected and confirmed")
                });
            }
            Observation::Rejected(message) => {
                self.rejected.insert(message);
                let is_confirmed = self.confirmed.contains_key(&message);
                self.require(!is_confirmed, || format!("{message:?} was confirmed and rejected"));
            }
            Observation::Delivered { message, position, consumer, emitted_us, redelivered } => {
                self.record_delivery(emitted_us, message, position, consumer, redelivered);
                self.check_group(message);
            }
            Observation::AutoAcked(message) => drop(self.auto_acked.insert(message)),
            Observation::AckSent(position) => drop(self.acked.insert(position)),
            Observation::AckCommitted(position) => drop(self.removed_us.insert(position, at_us)),
            Observation::PurgeStarted(queue) => self.purges.entry(queue).or_default().push((at_us, None)),
            Observation::PurgeFinished(queue) => {
                let purges = self.purges.entry(queue).or_default();
                if let Some(purge) = purges.iter_mut().find(|(_, done_us)| done_us.is_none()) {
                    purge.1 = Some(at_us);
                }
            }
            Observation::Emitted { group, term, node } => self.record_emitted(at_us, group, term, node),
            Observation::BecameLeader { group, term, node } => {
                let leader = *self.leaders.entry((group, term)).or_insert(node);
                self.require(leader == node, || {
                    format!("group {group} has two leaders in term {term}: {leader} and {node}")
                });
            }
            Observation::FinalCounts { queue, ready, unacked } => {
                self.require((ready, unacked) == (0, 0), || {
                    format!("queue {} still has {ready} ready and {unacked} unacknowledged messages", queue.0)
                });
            }
        }
    }

    fn require(&mut self, holds: bool, problem: impl FnOnce() -> String) {
        if !holds {
            self.problems.push(problem());
        }
    }

    fn record_delivery(
        &mut self,
        at_us: u64,
        message: MessageId,
        position: Position,
        consumer: ConsumerId,
        redelivered: bool,
    ) {
        let queue = self.sent.get(&message).map(|sent| sent.queue);
        if queue != Some(position.0)
            && queue.and_then(|queue| self.dead_letter_targets.get(&queue)) == Some(&position.0)
        {
            // Dead letters may be duplicated: the sender may crash before it receives the confirm.
            let positions = self.dead_letters.entry(message).or_default();
            positions.insert(position);
            let is_first_copy = positions.first() == Some(&position);
            // A delivered message may be rejected before a crash and expire after it: these are different dead letters.
            if !redelivered && !self.has_skewed_clocks && !self.positions.contains_key(&message) {
                let is_first = self.first_dead_letters.insert(message);
                self.require(is_first, || format!("{message:?} expired twice without the redelivered flag"));
                self.require(is_first_copy, || {
                    format!("{message:?} lacks the redelivered flag at {position:?}, after another copy")
                });
            }
        } else {
            self.require(queue == Some(position.0), || {
                format!("{message:?} was published to {queue:?} but delivered from {position:?}")
            });
            let known = *self.positions.entry(message).or_insert(position);
            self.require(known == position, || {
                format!("{message:?} is stored twice: at {known:?} and {position:?}")
            });
        }
        let before = *self.messages.entry(position).or_insert(message);
        self.require(before == message, || format!("{position:?} first held {before:?}, then {message:?}"));
        if let Some(removed_us) =
            self.removed_us.get(&position).copied().filter(|removed_us| *removed_us < at_us)
        {
            self.require(false, || {
                format!("{message:?} at {position:?} was delivered at {at_us} us, after its acknowledgement was committed at {removed_us} us")
            });
        }
        if !redelivered {
            let is_first = self.first_deliveries.insert(position);
            self.require(is_first, || {
                format!("{message:?} at {position:?} was delivered twice without the redelivered flag")
            });
            let last = self.last_delivered.insert((consumer, position.0, priority_of(position)), position.1);
            self.require(self.is_keyed || last.is_none_or(|last| last < position.1), || {
                format!("consumer {consumer} received {position:?} for the first time after {last:?}")
            });
        }
    }

    /// Checks that the previous message of the group was acknowledged before this delivery.
    fn check_group(&mut self, message: MessageId) {
        let Some(number) = message.number.checked_sub(MessageId::GROUPS).filter(|_| self.is_keyed) else {
            return;
        };
        let previous = MessageId { number, ..message };
        let is_acked = self.positions.get(&previous).is_some_and(|position| self.acked.contains(position));
        self.require(is_acked || self.auto_acked.contains(&previous), || {
            format!("{message:?} was delivered before {previous:?} of its group was acknowledged")
        });
    }

    fn record_emitted(&mut self, at_us: u64, group: GroupId, term: u64, node: NodeId) {
        let last = self.last_emitters.entry(group).or_insert((term, node));
        let (last_term, last_node) = *last;
        *last = (last_term.max(term), node);
        self.require(term >= last_term, || {
            format!(
                "node {node} delivered messages of group {group} as leader of term {term} at {at_us} us, \
                 after node {last_node} did in term {last_term}"
            )
        });
    }

    fn check_lost_messages(&mut self) {
        let mut lost = Vec::new();
        for (message, confirmed_us) in &self.confirmed {
            let mut positions = self
                .positions
                .get(message)
                .into_iter()
                .chain(self.dead_letters.get(message).into_iter().flatten());
            let is_consumed =
                self.auto_acked.contains(message) || positions.any(|position| self.acked.contains(position));
            let Some(sent) = self.sent.get(message).filter(|_| !is_consumed) else { continue };
            let queues = std::iter::once(&sent.queue).chain(self.dead_letter_targets.get(&sent.queue));
            let purges = queues.filter_map(|queue| self.purges.get(queue)).flatten();
            let is_purged =
                purges.clone().any(|(_, done_us)| done_us.is_none_or(|done_us| sent.at_us < done_us));
            if !is_purged {
                lost.push((confirmed_us, message, sent.queue, self.positions.get(message)));
            }
        }
        lost.sort();
        let problems = lost.iter().map(|(confirmed_us, message, queue, position)| {
            let how = position
                .map_or("never delivered".to_owned(), |position| format!("delivered from {position:?}"));
            format!("{message:?}, confirmed at {confirmed_us} us, is lost from queue {}: {how}", queue.0)
        });
        let problems: Vec<_> = problems.collect();
        self.problems.extend(problems);
    }

    /// Checks that messages from one connection are stored in the order in which they were sent.
    fn check_order(&mut self) {
        let mut by_connection: BTreeMap<(u32, u64, QueueId, u64), PublishedMessages> = BTreeMap::new();
        for (message, position) in &self.positions {
            let Some(sent) = self.sent.get(message) else { continue };
            let messages =
                by_connection.entry((message.publisher, sent.connection, position.0, priority_of(*position)));
            let messages = messages.or_default();
            messages.push((sent.send_order, position.1, *message));
        }
        for messages in by_connection.values_mut() {
            messages.sort_unstable();
            for pair in messages.windows(2) {
                let [(_, first, one), (_, second, other)] = pair else { continue };
                if first > second {
                    self.problems.push(format!("{one:?} was sent before {other:?} but is stored after it"));
                }
            }
        }
    }
}

/// Returns the part of a sequence number that identifies the priority.
fn priority_of(position: Position) -> u64 {
    position.1 >> 56
}
