//! The model: a ledger of what the clients have asked for and observed, and the rules that the documents give for it.
//! It uses no code of the broker, and does not predict what the broker will do. It only knows what is still possible.
//!
//! The ledger says what may be true:
//!
//! - `history`: queues, bindings and policies over time; `disturbances`: the faults, with their nodes and times
//! - `homes`: which queues are replicated, and which end with their node
//! - `channels`: whether a delivery or a settlement may have been undone
//! - `routes`: the queues that a message may or must have reached
//!
//! The rules say what must be true. `tally` has their names, and those of the excuses.
//!
//! - for each delivery: `deliveries` (content, place, time), `delays`, `repetitions`, `order`, `limits`, and `sharing` (rates, active
//!   consumers, turns of tenants)
//! - for each answer: `refusals`, and `accounts` (each publish is stored, returned, or counted)
//! - at the end: `progress`, `auto_delete`, `transactions`, and `conservation` (no confirmed message is lost)
//!
//! Each excuse quotes the sentence that allows it, and a test checks that the documents still contain it.

mod accounts;
mod auto_delete;
mod channels;
mod conservation;
mod delays;
mod deliveries;
mod disturbances;
mod history;
mod homes;
mod limits;
mod order;
mod progress;
mod refusals;
mod repetitions;
mod routes;
mod sharing;
mod tally;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};

use channels::{Channel, Settled};
pub(crate) use channels::{ChannelId, Request};
pub(crate) use deliveries::Delivery;
use disturbances::Disturbances;
pub(crate) use disturbances::{CLUSTER_RECOVERY_MS, Harm, Nodes};
pub(crate) use history::{ChangeId, Fact, Origin, WORK_MS, now};
use history::{History, Rejection};
pub(crate) use progress::Demand;
pub(crate) use tally::Rule;
use tally::{Excuse, Verdict};
use transactions::Commit;
pub(crate) use transactions::CommitId;

use crate::scenario::{
    Exchange, Feature, NodeId, Publish, QueueId, QueueSpec, QueueType, Settlement, Setup, Target,
};
use crate::wire;

/// Index into the list of all published messages.
pub(crate) type MessageId = usize;
/// Milliseconds since the start of the run.
type Time = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    Queue(QueueId),
    Undeliverable,
}

/// Something that the broker confirms.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sent {
    Message(MessageId),
    Commit(MessageId),
    /// The rollback of a half message, or the cancellation of a delayed one.
    Withdrawal(MessageId),
}

#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) spec: Publish,
    pub(crate) is_mandatory: bool,
    /// It has got a nack, or was rolled back.
    is_refused: bool,
    channel: usize,
    sent: Time,
    /// Since when it may be routed: not before the commit of its transaction or half message was sent.
    released: Option<Time>,
    /// For a half message, the confirm of the half message itself.
    stored: Option<Time>,
    confirmed: Option<Time>,
    withdrawal: Withdrawal,
    /// The first message of its transaction.
    transaction: Option<MessageId>,
    copies: BTreeMap<Place, Copy>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Withdrawal {
    None,
    Sent,
    TooLate,
    Confirmed,
}

/// The observations of a message in one place.
#[derive(Debug, Default)]
struct Copy {
    deliveries: u32,
    /// One of them had no flag `redelivered`.
    was_unmarked: bool,
    /// One of them was the answer to `basic.get`.
    was_fetched: bool,
    /// One of them had no `x-death`.
    had_no_death: bool,
    /// The names of the queues in their `x-death`.
    died_in: BTreeSet<String>,
    first_delivered: Time,
    last_delivered: Time,
    /// The time, the channel and the flag `redelivered` of the last delivery that no fault can have held up.
    last_timely: (Time, usize, bool),
    /// The channels whose consumers have had it.
    consumed_by: BTreeSet<usize>,
    /// Each time that a consumer has given it back.
    returns: Vec<Settled>,
    /// The channel that has not settled it.
    holder: Option<usize>,
    /// When the holder has got it. `last_delivered` is later if a channel that is leaving has got it since.
    held_since: Time,
    /// All channels that have had it.
    receivers: BTreeSet<usize>,
    /// The last acknowledgement or rejection.
    finished: Option<Settled>,
    /// Even if the message is delivered again, any of them may have removed it.
    acknowledgements: Vec<Settled>,
    rejection: Option<Rejection>,
    /// Its first offset in a stream.
    offset: Option<i64>,
}

pub(crate) struct Model {
    setup: Setup,
    history: History,
    messages: Vec<Message>,
    commits: Vec<Commit>,
    /// Messages of open transactions whose own channel has then deleted their queue, with that deletion.
    deleted_targets: Vec<(MessageId, QueueId, ChangeId)>,
    /// Earlier messages are not published again.
    repeated_below: MessageId,
    deliveries: deliveries::Seen,
    shares: BTreeMap<QueueId, sharing::Shares>,
    order: order::Seen,
    limits: limits::Seen,
    channels: Vec<Channel>,
    /// When a channel has first asked for messages of a queue.
    readers: BTreeMap<(Place, usize), Time>,
    /// When the observer has begun to read all queues, and each stream from its beginning.
    drain_began: Time,
    problem: Option<String>,
}

impl Place {
    pub(crate) fn name(self) -> String {
        match self {
            Self::Queue(queue) => wire::queue_name(queue),
            Self::Undeliverable => wire::FOUND.to_owned(),
        }
    }
}

impl Copy {
    fn first_acknowledged(&self) -> Option<Time> {
        self.acknowledgements.first().map(|settled| settled.sent)
    }
}

impl Message {
    fn is_half(&self) -> bool {
        self.spec.to == Target::Exchange(Exchange::Transactional)
    }

    fn is_routed_at_once(&self) -> bool {
        !self.is_half() && self.delay_ms() == 0
    }

    fn delay_ms(&self) -> u64 {
        if self.spec.to == Target::Exchange(Exchange::Delayed) { self.spec.delay_ms } else { 0 }
    }
}

impl Model {
    pub(crate) fn new(setup: &Setup) -> Self {
        let (messages, deliveries, order, limits, readers, problem) = Default::default();
        Self {
            setup: setup.clone(),
            history: History::new(setup.nodes > 1),
            messages,
            deliveries,
            order,
            limits,
            readers,
            shares: BTreeMap::new(),
            channels: Vec::new(),
            commits: Vec::new(),
            deleted_targets: Vec::new(),
            repeated_below: 0,
            drain_began: Time::MAX,
            problem,
        }
    }

    pub(crate) fn spec_of(&self, place: Place) -> QueueSpec {
        if let Place::Queue(queue) = place { self.setup.queues[queue].clone() } else { QueueSpec::default() }
    }

    pub(crate) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Only the first problem is kept, because it may cause the others.
    pub(crate) fn fail(&mut self, problem: String) {
        self.problem.get_or_insert(problem);
    }

    pub(crate) fn check(&mut self, holds: bool, problem: impl FnOnce() -> String) {
        if !holds {
            self.fail(problem());
        }
    }

    /// Like [`Self::check`], for a rule that does not apply in every run.
    pub(crate) fn require(&mut self, rule: Rule, holds: bool, problem: impl FnOnce() -> String) {
        self.check(!rule.is_broken(!holds), problem);
    }

    /// Returns what a campaign adds up: the rules and excuses that have applied, and the sensitivity. Ends the run.
    pub(crate) fn into_tally(mut self) -> Vec<(String, u64)> {
        let mut counts = tally::take();
        if self.problem.is_none() && self.drain_began < Time::MAX {
            let (erased, missed) = self.measure_sensitivity();
            counts.extend([("messages erased".to_owned(), erased), ("messages missed".to_owned(), missed)]);
            tally::take();
        }
        counts
    }

    /// A fault begins. It may continue for `aftermath_ms` after its repair.
    pub(crate) fn suffers(&mut self, harm: Harm, nodes: Nodes, aftermath_ms: u64) {
        self.history.faults.begin(harm, nodes, aftermath_ms);
        if harm >= Harm::Separation {
            self.may_lose_transient_queues(nodes);
        }
    }

    /// The link between two nodes breaks, and returns long before either node counts as down.
    pub(crate) fn suffers_reset(&mut self, nodes: Nodes) {
        self.history.faults.begin(Harm::Separation, nodes, 0);
    }

    /// All faults have ended, and all nodes are starting.
    pub(crate) fn healed(&mut self) {
        self.history.faults.repair();
    }

    /// The nodes have had their time for the first start, which excuses nothing from now on.
    pub(crate) fn has_started(&mut self) {
        self.history.faults = Disturbances::new(self.setup.nodes > 1);
    }

    pub(crate) fn is_calm(&self) -> bool {
        !self.history.is_disturbed(now(), now())
    }

    pub(crate) fn asks(&mut self, fact: Fact, is_true: bool) -> ChangeId {
        self.history.begin(fact, is_true, Origin::Other)
    }

    pub(crate) fn deletes(&mut self, queue: QueueId, origin: Origin) -> ChangeId {
        let change = self.history.begin(Fact::Exists(queue), false, origin);
        self.note_deleted_target(queue, origin, change);
        change
    }

    /// A shovel may be the last consumer of its source. If the queue goes with it, a later publish is unroutable, not lost.
    ///
    /// docs/internals/behaviours.md: "Auto-delete queue => deleted when its last consumer ends, for any reason."
    pub(crate) fn starts_shovel(&mut self, from: QueueId, to: QueueId) {
        self.asks(Fact::Shovel(from, to), true);
        if self.setup.queues[from].has(Feature::AutoDelete) {
            self.deletes(from, Origin::Shovel(from, to));
        }
    }

    /// The power has failed, with a relaxed sync. Nothing that was confirmed shortly before or during the current faults
    /// is certain any more.
    ///
    /// docs/guides/operating.md: "a power failure can lose the latest confirmed"
    pub(crate) fn forget_unsynced(&mut self) {
        let since = self.history.forget_unsynced();
        for message in &mut self.messages {
            message.stored.take_if(|at| *at >= since);
            message.confirmed.take_if(|at| *at >= since);
            if message.withdrawal == Withdrawal::Confirmed {
                message.withdrawal = Withdrawal::Sent;
            }
        }
    }

    /// A node with a sound disk logs nothing alarming.
    ///
    /// docs/internals/testing.md: "a stalled disk, and a `STATE` file that is missing after a crash of a new log, may be logged"
    pub(crate) fn logged(&mut self, node: NodeId, line: &str, has_bad_disk: bool) {
        let is_error = line.starts_with("ERROR") && !line.contains("disk stalled");
        // docs/reference/differences.md: "Warren postpones the deletion until these dead letters have been stored"
        // In a cluster, further messages can become dead letters while the request for the deletion is in flight.
        let may_race = self.setup.nodes > 1 || self.history.has_requested_deletion();
        let is_expected = line.contains("queue deleted before")
            && (may_race || Excuse::LateDeadLetters.covers(self.may_have_late_dead_letters(line)))
            // A new log has its first segment before its state is synced.
            || line.contains("STATE' was missing") && self.history.faults.may_have_ended(node, 0, now());
        let is_alarming = is_error || ["be lost", "damaged"].iter().any(|word| line.contains(word));
        self.require(
            Rule::QuietLog,
            !is_alarming || is_expected || Excuse::BadDisk.covers(has_bad_disk),
            || format!("a node with a sound disk has logged: {line} (n{node})"),
        );
    }

    /// Takes the groups without a leader before and after the cluster has forgotten a node.
    ///
    /// docs/guides/clusters.md: "Warren does not replace or forget a node while a Raft group has no leader"
    pub(crate) fn check_forgotten_node(&mut self, before: &[u64], after: &[u64]) {
        let group = before.iter().find(|group| after.contains(group));
        self.require(Rule::ForgettingNeedsLeaders, group.is_none(), || {
            format!("a node was forgotten although a group has no leader: {group:?}")
        });
    }

    /// A purge, a deletion or a job has reported its number of messages.
    pub(crate) fn removed(&mut self, change: ChangeId, count: u32) {
        self.answered(change);
        self.history.count_removed(change, count);
    }

    pub(crate) fn answered(&mut self, change: ChangeId) {
        self.history.end(change, true);
    }

    pub(crate) fn unanswered(&mut self, change: ChangeId) {
        self.history.end(change, false);
    }

    /// A request was refused. During a fault, it may have had an effect all the same.
    pub(crate) fn withdraw(&mut self, change: ChangeId) {
        if !self.history.is_disturbed(self.history.sent(change), now()) {
            self.history.withdraw(change);
        }
    }

    pub(crate) fn drain_begins(&mut self) {
        self.drain_began = now();
    }

    /// Takes the lists `policies` and `queues` of the exported definitions.
    pub(crate) fn check_policies(&mut self, policies: &[serde_json::Value], queues: &[serde_json::Value]) {
        for queue in 0..self.setup.queues.len() {
            let Some(features) = self.history.certain_policy(queue, now()) else { continue };
            if self.setup.altered_queues.contains(&queue) {
                let found =
                    queues.iter().find(|it| it["name"] == wire::queue_name(queue)).map(|it| &it["arguments"]);
                let has_all = wire::keys(features, "x-")
                    .iter()
                    .all(|(key, value)| found.is_some_and(|it| it[key] == *value));
                let problem = format!("a queue has the arguments {found:?}, without {features:?}");
                self.require(Rule::AlterationIsStored, has_all, || problem);
                continue;
            }
            let wanted = (!features.is_empty()).then(|| wire::policy(queue, features)["definition"].take());
            let found = policies.iter().find(|policy| policy["name"] == format!("p{queue}"));
            let found = found.map(|policy| policy["definition"].clone());
            self.require(Rule::PolicyIsStored, found == wanted, || {
                format!("a policy is {found:?} instead of {wanted:?}")
            });
        }
    }

    pub(crate) fn publishes(&mut self, spec: Publish, channel: usize) -> (MessageId, &Message) {
        let sent = now();
        let mut message = Message {
            spec,
            is_mandatory: false,
            is_refused: false,
            channel,
            sent,
            released: None,
            stored: None,
            confirmed: None,
            withdrawal: Withdrawal::None,
            transaction: None,
            copies: BTreeMap::new(),
        };
        message.released =
            (!message.is_half() && !self.channels[channel].spec.is_transactional).then_some(sent);
        // RabbitMQ does not keep the order of returns and confirms that the model expects.
        message.is_mandatory = spec.client.is_multiple_of(2)
            && message.released.is_some()
            && message.is_routed_at_once()
            && !self.setup.is_rabbitmq;
        self.messages.push(message);
        (self.messages.len() - 1, self.messages.last().unwrap())
    }

    /// Chooses half messages to resolve, and notes the resolutions as sent. One without a confirm is repeated.
    pub(crate) fn resolves(&mut self, count: usize, commits: bool) -> Vec<MessageId> {
        let is_open = |message: &Message| {
            let is_undecided =
                message.withdrawal == Withdrawal::None && (commits || message.released.is_none());
            message.is_half() && message.stored.is_some() && message.confirmed.is_none() && is_undecided
        };
        let ids: Vec<_> =
            (0..self.messages.len()).filter(|id| is_open(&self.messages[*id])).take(count).collect();
        for id in &ids {
            match commits {
                true => _ = self.messages[*id].released.get_or_insert_with(now),
                false => self.messages[*id].withdrawal = Withdrawal::Sent,
            }
        }
        ids
    }

    /// Returns the messages that a publisher would send again. Each is returned once.
    pub(crate) fn take_unconfirmed(&mut self) -> Vec<Publish> {
        let is_in_doubt = |message: &&Message| {
            message.confirmed.is_none()
                && message.spec.identity.is_some()
                && self.channels[message.channel].has_ended()
        };
        let new = &self.messages[std::mem::replace(&mut self.repeated_below, self.messages.len())..];
        new.iter().filter(is_in_doubt).map(|message| message.spec).take(200).collect()
    }

    /// Chooses delayed messages to cancel, and notes the cancellations as sent.
    pub(crate) fn cancels(&mut self, count: usize) -> Vec<MessageId> {
        let waits = |message: &Message| {
            message.delay_ms() > 0 && message.confirmed.is_some() && message.withdrawal == Withdrawal::None
        };
        let ids: Vec<_> =
            (0..self.messages.len()).rev().filter(|id| waits(&self.messages[*id])).take(count).collect();
        ids.iter().for_each(|id| self.messages[*id].withdrawal = Withdrawal::Sent);
        ids
    }

    pub(crate) fn settled(
        &mut self,
        id: MessageId,
        place: Place,
        how: Settlement,
        channel: usize,
        delivered: Time,
        consuming_since: Option<Time>,
    ) {
        let Some(copy) = self.messages.get_mut(id).and_then(|message| message.copies.get_mut(&place)) else {
            return;
        };
        copy.holder = None;
        let settled = Settled { channel, delivered, sent: now() };
        match how {
            Settlement::Ack => {
                copy.finished = Some(settled);
                copy.acknowledgements.push(settled);
            }
            Settlement::Return | Settlement::Fail => copy.returns.push(settled),
            Settlement::Reject => {
                copy.finished = Some(settled);
                let next_change = self.history.next_change();
                let was_consuming = consuming_since.is_some_and(|since| since < copy.last_delivered);
                copy.rejection = Some(Rejection { sent: now(), channel, next_change, was_consuming });
            }
        }
    }

    /// Returns the time until the last delay ends.
    pub(crate) fn longest_wait_ms(&self) -> u64 {
        let due =
            |message: &Message| message.confirmed.or(message.released).unwrap_or(0) + message.delay_ms();
        self.messages.iter().map(due).max().unwrap_or(0).saturating_sub(now())
    }

    /// Returns the numbers of confirmed messages and of deliveries.
    pub(crate) fn counts(&self) -> (usize, u64) {
        (self.messages.iter().filter(|message| message.confirmed.is_some()).count(), self.deliveries.count())
    }

    pub(crate) fn late_ms(&self) -> u64 {
        self.deliveries.late_ms()
    }

    /// Returns the features that a queue may have had since a time, through its arguments or a policy.
    fn features(&self, queue: QueueId, since: Time) -> impl Iterator<Item = Feature> {
        self.setup.queues[queue].features.iter().copied().chain(self.history.policy_features(queue, since))
    }

    /// Returns the features that a queue has certainly had since a time. Of two limits, the lower one applies.
    ///
    /// docs/reference/queues-and-exchanges.md: "applies at once, to existing queues too"
    /// docs/guides/policies.md: "A policy does not match a queue at all if one of its keys is for another queue type."
    fn certain_features(&self, queue: QueueId, since: Time) -> impl Iterator<Item = Feature> {
        let spec = &self.setup.queues[queue];
        let fits = |feature: &Feature| match feature {
            Feature::DeliveryLimit(_) => spec.kind == QueueType::Quorum,
            _ => spec.kind != QueueType::Stream,
        };
        // A node that is separated learns of a policy later than its answer says.
        let is_known = self.setup.nodes == 1 || !self.history.faults.any(Harm::Refusals, since, since);
        let policy = self.history.certain_policy(queue, since).filter(|it| is_known && it.iter().all(fits));
        spec.features.iter().chain(policy.unwrap_or_default()).copied()
    }
}
