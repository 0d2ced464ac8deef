//! The model: a ledger of what the clients have asked for and observed, and the rules that the documents give for it.
//! It uses no code of the broker, and does not predict what the broker will do. It only knows what is still possible.
//!
//! - `history`: what may have been true when: queues, bindings, policies, faults
//! - `routes`: the queues that a message may or must have reached
//! - `deliveries`: rules for each delivery: content, place, time, order, duplicates
//! - `sharing`: rates, the workers of partitions, and the turns of tenants
//! - `auto_delete`: a replicated queue ends with its consumers, also after a fault
//! - `transactions`: a commit takes effect as a whole
//! - `accounts`: each publish is stored, returned, or counted
//! - `conservation`: at the end, each confirmed message is consumed, or gone for a reason that the documents name
//!
//! Each exception quotes the sentence that allows it, and a test checks that the documents still contain it.

mod accounts;
mod auto_delete;
mod conservation;
mod deliveries;
mod history;
mod routes;
mod sharing;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use deliveries::Delivery;
pub(crate) use history::{ChangeId, Fact, Origin, WORK_MS, now};
use history::{History, Rejection};
use transactions::Commit;
pub(crate) use transactions::CommitId;

use crate::scenario::{Exchange, Feature, Publish, QueueId, QueueSpec, Settlement, Setup, Target};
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

/// The effect of a fault on a consumer that does not notice it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    None,
    /// It keeps its messages.
    LeadersMove,
    /// Its messages return to their queue.
    LinksBreak,
    /// Its connection ends, so that its deliveries may have failed.
    NodesEnd,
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
    connection: usize,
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
    last_delivered: Time,
    /// The time, the connection and the flag `redelivered` of the last delivery that no fault can have held up.
    last_timely: (Time, usize, bool),
    /// The connections whose consumers have had it.
    consumed_by: BTreeSet<usize>,
    /// When a consumer has last given it back.
    returned: Option<Time>,
    /// Number of times that a consumer has given it back.
    returns: usize,
    /// The connection that has not settled it.
    holder: Option<usize>,
    /// All connections that have had it.
    receivers: BTreeSet<usize>,
    /// When which connection has sent an acknowledgement.
    acknowledged: Option<(Time, usize)>,
    /// Even if the message is delivered again, the first acknowledgement may have removed it.
    first_acknowledged: Option<Time>,
    rejection: Option<Rejection>,
}

pub(crate) struct Model {
    setup: Setup,
    history: History,
    messages: Vec<Message>,
    commits: Vec<Commit>,
    /// Messages of open transactions whose own connection has then deleted their queue, with that deletion.
    deleted_targets: Vec<(MessageId, QueueId, ChangeId)>,
    /// Earlier messages are not published again.
    repeated_below: MessageId,
    deliveries: deliveries::Seen,
    shares: BTreeMap<QueueId, sharing::Shares>,
    /// Whether connections have ended in order, so that the broker has read all that they have sent.
    ended: BTreeMap<usize, bool>,
    /// When a connection has first asked for messages of a queue.
    readers: BTreeMap<(Place, usize), Time>,
    /// Connections that have ended or are ending.
    leaving: BTreeSet<usize>,
    /// Connections that the broker has closed for a reason of its own, so that their deliveries have not failed.
    excused: BTreeSet<usize>,
    /// Connections that await the answer to a request, and whether it is a commit.
    asking: BTreeMap<usize, bool>,
    /// Since when the settlements of such a connection wait behind its request. A refusal means that they are never sent.
    unsent_since: BTreeMap<usize, Time>,
    /// When the observer has begun to read all queues, and each stream from its beginning.
    drain_began: Time,
    /// The worst fault so far.
    severity: Severity,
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
        let (messages, deliveries, ended, readers, leaving, problem) = Default::default();
        Self {
            setup: setup.clone(),
            history: History::new(setup.nodes > 1),
            messages,
            deliveries,
            ended,
            readers,
            leaving,
            shares: BTreeMap::new(),
            excused: BTreeSet::new(),
            asking: BTreeMap::new(),
            unsent_since: BTreeMap::new(),
            commits: Vec::new(),
            deleted_targets: Vec::new(),
            repeated_below: 0,
            drain_began: Time::MAX,
            severity: Severity::None,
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

    /// Fails unless there is a fault, or one has just ended.
    pub(crate) fn expect_fault(&mut self, problem: impl FnOnce() -> String) {
        self.expect_fault_since(now(), problem);
    }

    /// For the end of a connection, which a client may notice long after its cause.
    pub(crate) fn expect_fault_since(&mut self, since: Time, problem: impl FnOnce() -> String) {
        self.check(self.history.is_disturbed(since, now()), || problem() + ", without a fault");
    }

    pub(crate) fn fault_begins(&mut self) {
        self.history.disturb();
    }

    /// For a stalled disk: a sync that has begun does not return when the faults end.
    pub(crate) fn fault_lasts(&mut self, ms: u64) {
        self.history.disturb_for(ms);
    }

    /// All faults have ended, and all nodes are starting.
    pub(crate) fn healed(&mut self) {
        self.history.heal();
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
    /// docs/reference/behaviours.md: "Auto-delete queue => deleted when its last consumer ends, for any reason."
    pub(crate) fn starts_shovel(&mut self, from: QueueId, to: QueueId) {
        self.asks(Fact::Shovel(from, to), true);
        if self.setup.queues[from].has(Feature::AutoDelete) {
            self.deletes(from, Origin::Shovel(from, to));
        }
    }

    pub(crate) fn reads(&mut self, place: Place, connection: usize) {
        self.readers.entry((place, connection)).or_insert_with(now);
    }

    /// Like [`Self::fault_begins`], for a new fault.
    pub(crate) fn suffers(&mut self, severity: Severity) {
        if severity > Severity::None {
            self.fault_begins();
        }
        self.severity = self.severity.max(severity);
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
    pub(crate) fn logged(&mut self, line: &str, has_bad_disk: bool) {
        let is_error = line.starts_with("ERROR") && !line.contains("disk stalled");
        // docs/reference/differences.md: "only after the dead letters that it has at that moment have arrived"
        // In a cluster, further messages can become dead letters while the request for the deletion is in flight.
        let may_race = self.setup.nodes > 1 || self.history.has_requested_deletion();
        let is_expected = line.contains("queue deleted before") && may_race
            // A new log has its first segment before its state is synced.
            || line.contains("STATE' was missing") && self.severity == Severity::NodesEnd;
        let is_alarming = is_error || ["be lost", "damaged"].iter().any(|word| line.contains(word));
        self.check(has_bad_disk || is_expected || !is_alarming, || {
            format!("a node with a sound disk has logged: {line}")
        });
    }

    /// Takes the groups without a leader before and after the cluster has forgotten a node.
    ///
    /// docs/guides/clusters.md: "A node is neither replaced nor forgotten while a group has no leader"
    pub(crate) fn check_forgotten_node(&mut self, before: &[u64], after: &[u64]) {
        let group = before.iter().find(|group| after.contains(group));
        self.check(group.is_none(), || {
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

    /// A request was refused, or a consumer with `no_ack` has read everything that was sent to it.
    pub(crate) fn withdraw(&mut self, change: ChangeId) {
        self.history.withdraw(change);
    }

    pub(crate) fn drain_begins(&mut self) {
        self.drain_began = now();
    }

    /// Whether a shovel must empty its source once no client holds messages.
    pub(crate) fn must_shovel(&self, from: QueueId, to: QueueId) -> bool {
        let facts = [Fact::ShovelIsOn(from, to), Fact::Exists(from), Fact::Exists(to)];
        // docs/reference/shovels.md: "So the shovel keeps its deliveries"
        // That also holds for another shovel from this source, whose destination is missing or full.
        let is_stalled = |other: QueueId| {
            self.history.is_possible(Fact::ShovelIsOn(from, other), now())
                && (self.may_refuse(other) || !self.history.is_certain(Fact::Exists(other), now(), now()))
        };
        // Dead letters could return to the source, so that it never becomes empty.
        facts.into_iter().all(|fact| self.history.is_certain(fact, now(), now()))
            && !(0..self.setup.queues.len()).any(is_stalled)
            && !self.setup.queues[from].has(Feature::AutoDelete)
            && !self.gets_dead_letters(from)
    }

    /// Takes the list `policies` of the exported definitions.
    pub(crate) fn check_policies(&mut self, policies: &[serde_json::Value]) {
        for queue in 0..self.setup.queues.len() {
            let Some(features) = self.history.certain_policy(queue) else { continue };
            let wanted = (!features.is_empty()).then(|| wire::policy(queue, features)["definition"].take());
            let found = policies.iter().find(|policy| policy["name"] == format!("p{queue}"));
            let found = found.map(|policy| policy["definition"].clone());
            self.check(found == wanted, || format!("a policy is {found:?} instead of {wanted:?}"));
        }
    }

    pub(crate) fn consumes_without_ack(&mut self, place: Place) -> ChangeId {
        let Place::Queue(queue) = place else { unreachable!("undeliverable messages are acknowledged") };
        self.asks(Fact::Removal(queue), true)
    }

    /// The broker has closed a channel or connection. If that answers a commit, `commit` has its messages.
    pub(crate) fn refused(&mut self, code: u16, text: &str, commit: Option<&[MessageId]>) {
        if !self.may_refuse_with(code, commit.is_some()) {
            // No fault deletes a queue, and a missing leader or an outdated node is no reason for a final error.
            let is_true = code != 404 || ["home node", "has stopped"].iter().any(|part| text.contains(part));
            self.check(is_true, || format!("a passing state was answered with {code} {text}"));
            // A transaction is routed when it publishes, but learns only at its commit that the node was behind then.
            // docs/internals/cluster.md: "Then it rejects messages that a new binding may have missed."
            let first = commit.and_then(<[_]>::first).filter(|_| text.contains("missed declarations"));
            let since = first.map_or_else(now, |id| self.messages[*id].sent);
            self.expect_fault_since(since, || format!("the broker has refused a request with {code} {text}"));
        }
    }

    fn may_refuse_with(&self, code: u16, is_commit: bool) -> bool {
        // docs/reference/clusters.md: "A commit is refused with 406 if it settles a message that was returned to its queue"
        let may_return = self.setup.nodes > 1 && self.severity > Severity::LeadersMove;
        // docs/reference/clusters.md: "must acknowledge in order"
        let may_fail = may_return || self.setup.queues.iter().any(QueueSpec::has_named_consumers);
        (0..self.setup.queues.len()).any(|queue| match code {
            404 => !self.history.is_certain(Fact::Exists(queue), 0, Time::MAX),
            406 => is_commit && (may_fail || self.may_refuse(queue) || self.is_migrated(queue)),
            _ => false,
        })
    }

    /// Notes whether a connection awaits an answer, and if so, whether to a commit.
    pub(crate) fn awaits(&mut self, connection: usize, is_commit: Option<bool>) {
        self.asking.remove(&connection);
        self.asking.extend(is_commit.map(|is_commit| (connection, is_commit)));
        if is_commit.is_none() {
            self.unsent_since.remove(&connection);
        }
    }

    pub(crate) fn settles_behind_request(&mut self, connection: usize) {
        self.unsent_since.entry(connection).or_insert_with(now);
    }

    /// The broker requeues the messages of a channel before it closes it, so others may get them first.
    fn may_be_leaving(&self, connection: usize) -> bool {
        let may_be_refused =
            |is_commit: &bool| [404, 406].iter().any(|code| self.may_refuse_with(*code, *is_commit));
        self.leaving.contains(&connection) || self.asking.get(&connection).is_some_and(may_be_refused)
    }

    pub(crate) fn publishes(&mut self, spec: Publish, connection: usize) -> (MessageId, &Message) {
        let sent = now();
        let mut message = Message {
            spec,
            is_mandatory: false,
            is_refused: false,
            connection,
            sent,
            released: None,
            stored: None,
            confirmed: None,
            withdrawal: Withdrawal::None,
            transaction: None,
            copies: BTreeMap::new(),
        };
        message.released =
            (!message.is_half() && !self.setup.clients[spec.client].is_transactional).then_some(sent);
        // RabbitMQ does not keep the order of returns and confirms that the model expects.
        message.is_mandatory = spec.client.is_multiple_of(2)
            && message.released.is_some()
            && message.is_routed_at_once()
            && spec.to != Target::Exchange(Exchange::Deduplicating)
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
                && self.ended.contains_key(&message.connection)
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
        connection: usize,
        consuming_since: Option<Time>,
    ) {
        let Some(copy) = self.messages.get_mut(id).and_then(|message| message.copies.get_mut(&place)) else {
            return;
        };
        copy.holder = None;
        match how {
            Settlement::Ack => {
                copy.acknowledged = Some((now(), connection));
                copy.first_acknowledged.get_or_insert_with(now);
            }
            Settlement::Return | Settlement::Fail => {
                (copy.returns, copy.returned) = (copy.returns + 1, Some(now()));
            }
            Settlement::Reject => {
                let next_change = self.history.next_change();
                let was_consuming = consuming_since.is_some_and(|since| since < copy.last_delivered);
                copy.rejection = Some(Rejection { sent: now(), connection, next_change, was_consuming });
            }
        }
    }

    /// A connection is about to end, so its messages may go to others.
    pub(crate) fn releases(&mut self, connection: usize) {
        self.leaving.insert(connection);
        self.shares.values_mut().for_each(|shares| shares.remove_workers(connection));
        let copies = self.messages.iter_mut().flat_map(|message| message.copies.values_mut());
        copies.filter(|copy| copy.holder == Some(connection)).for_each(|copy| copy.holder = None);
    }

    pub(crate) fn disconnected(&mut self, connection: usize, is_orderly: bool) {
        self.releases(connection);
        self.ended.insert(connection, is_orderly);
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

    fn may_refuse(&self, queue: QueueId) -> bool {
        let spec = &self.setup.queues[queue];
        (spec.has(Feature::RejectPublish) || spec.has(Feature::RejectPublishDlx))
            && self.features(queue, 0).any(|feature| matches!(feature, Feature::MaxLength(_)))
    }

    fn may_be_refused(&self, id: MessageId) -> bool {
        let sent = self.messages[id].sent;
        let is_deleted = |queue| !self.history.is_certain(Fact::Exists(queue), sent, Time::MAX);
        self.first_queues(id).into_iter().any(|queue| self.may_refuse(queue) || is_deleted(queue))
    }

    /// docs/reference/clusters.md: "Messages that a consumer had before do not count towards its prefetch."
    pub(crate) fn keeps_prefetch(&self, place: Place) -> bool {
        !matches!(place, Place::Queue(queue) if self.is_migrated(queue))
    }

    /// docs/reference/clusters.md: "A queue that drops duplicates is not migrated"
    fn is_migrated(&self, queue: QueueId) -> bool {
        !self.setup.queues[queue].drops_duplicates()
            && self.features(queue, 0).any(|feature| feature == Feature::Replicated)
    }
}
