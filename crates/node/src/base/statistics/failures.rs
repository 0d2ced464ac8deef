//! The record of what goes wrong for clients: refused logins, closed channels and connections, refused publishes.
//!
//! Failures with the same reason, object and client share one entry:
//!
//! ```text
//! not_found   exchange 'ordrs'   'checkout' of user shop at 10.0.0.7   159 times, last 2 s ago
//! ```
//!
//! The task that notices a failure adds it here. Operators read the entries of all nodes, and the rules in
//! `crates/server/src/admin/findings/failures.rs` report those that recur. The record is only in memory.
//!
//! Anyone can cause failures with ever new names, so each entry has an `Owner`, and an owner with too many entries loses
//! one of its own. Otherwise a port scan would erase the evidence of an incident.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Statistics;
use super::episodes::Episode;
use crate::base::clock::Clock;
use crate::base::current_topology::CurrentTopology;

const ENTRIES_PER_OWNER_MAX: usize = 100;
/// Number of entries for one address, or for the logins as one user, after which clients without a vhost share entries.
const CLAIMS_MAX: usize = 50;
const ENTRIES_MAX: usize = 5000;
/// Longer names and texts are cut. An entry therefore has at most about 3 KiB.
const TEXT_BYTES_MAX: usize = 512;
/// An entry is removed this long after its last failure.
const MEMORY_MS: u64 = 24 * 60 * 60 * 1000;
/// Failures with longer gaps do not count as recurring.
pub const EPISODE_GAP_MS_MAX: u64 = 10 * 60 * 1000;

macro_rules! reasons {
    ($($reason:ident $name:literal $hint:literal,)+) => {
        /// The kinds of failures. `docs/reference/client-failures.md` describes them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum FailureReason {
            $(#[serde(rename = $name)] $reason,)+
        }

        impl FailureReason {
            const ALL: &[Self] = &[$(Self::$reason),+];

            /// Returns the name in the HTTP API and in metrics.
            pub fn name(self) -> &'static str {
                [$($name),+][self as usize]
            }

            /// Returns the remedy that fits all failures with this reason.
            pub fn hint(self) -> &'static str {
                [$($hint),+][self as usize]
            }
        }
    };
}

reasons! {
    OtherProtocol "other_protocol"
        "check that the client uses the right protocol and TLS setting for this port",
    HandshakeFailed "handshake_failed"
        "check that the client's TLS settings, login mechanism and connection tuning match the listener",
    LoginRefused "login_refused"
        "check that the user exists and that the client has its current password, token or certificate",
    ConnectionRefused "connection_refused"
        "check the vhost name, the user's permissions in that vhost, and the connection limits",
    AccessRefused "access_refused"
        "grant the user the missing permission, or correct the queue or exchange name in the client",
    NotFound "not_found" "correct the name in the client, or declare the object before the client uses it",
    PreconditionFailed "precondition_failed" "correct the request in the client",
    Locked "locked"
        "another connection uses the queue exclusively: wait until it closes, or use another queue",
    InvalidMessage "invalid_message" "fix the publisher so that it sends valid messages",
    LimitReached "limit_reached" "close the channels that are no longer needed, or raise the limit",
    ProtocolError "protocol_error"
        "fix the client; in AMQP, a common cause is sharing one channel between threads",
    Unavailable "unavailable"
        "the request was valid, but the broker could not serve it: the client should retry",
    ClosedByBroker "closed_by_broker" "the client should reconnect",
    MissedHeartbeats "missed_heartbeats"
        "move long-running work off the connection's I/O thread, or raise the heartbeat timeout; also check \
         the network",
    NotReading "not_reading"
        "make sure that the client keeps reading from its socket, and set a prefetch count for its \
         consumers",
    ConnectionLost "connection_lost"
        "check the client's log for a crash, and the idle timeouts of proxies and load balancers",
    AckTimeout "ack_timeout" "acknowledge each message, or raise the consumer timeout for long jobs",
    ConsumerCancelled "consumer_cancelled" "declare the queue again, and start a new consumer",
    PublishRefused "publish_refused"
        "enable publisher confirms, and republish the messages that the broker nacks",
    DelayIgnored "delay_ignored" "publish to an exchange of the type x-delayed-message",
    RejectedAgain "rejected_again"
        "limit the retries: have the consumer check the count in the x-death header, and park the message \
         after a few attempts",
    TakenOver "taken_over" "if two devices share this MQTT client ID, give each device a unique ID",
}

impl FailureReason {
    /// Whether the text may quote a part of a message. That includes all input that the broker could not understand: a STOMP body
    /// with a NUL in it is taken for the next frame, and a will is parsed before the login.
    pub fn may_quote_messages(self) -> bool {
        matches!(self, Self::InvalidMessage | Self::ProtocolError | Self::HandshakeFailed)
    }

    /// Whether the broker has given up on a client that was too slow.
    pub fn is_timeout(self) -> bool {
        matches!(self, Self::MissedHeartbeats | Self::NotReading | Self::AckTimeout)
    }
}

/// The queue or exchange of a failure. It need not exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", content = "name", rename_all = "snake_case")]
pub enum FailureObject {
    Queue(String),
    Exchange(String),
}

/// An application, as far as it is known. Its connections come and go, so their ports are not part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingClient {
    /// `None` until a vhost is open.
    pub vhost: Option<String>,
    /// For a refused login, the name that the client has claimed.
    pub user: Option<String>,
    /// `None` for failures that a queue notices, because messages do not name their publishers, and for an entry that many
    /// addresses share.
    pub host: Option<IpAddr>,
    /// The name that the client has chosen for its connection.
    pub name: Option<String>,
}

/// One thing that has gone wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub reason: FailureReason,
    /// Tells apart failures with one reason: the method that has failed, or the reason of a refused publish.
    pub detail: String,
    pub object: Option<FailureObject>,
    /// The error as the client got it, or else a description.
    pub text: String,
    pub hint: String,
}

impl Failure {
    pub fn new(reason: FailureReason, text: impl Into<String>) -> Self {
        Self {
            reason,
            detail: String::new(),
            object: None,
            text: text.into(),
            hint: reason.hint().to_owned(),
        }
    }

    pub(crate) fn of_queue(self, name: Option<&str>) -> Self {
        Self { object: name.map(|name| FailureObject::Queue(name.to_owned())), ..self }
    }
}

/// Failures of one kind. Times are Unix milliseconds; within a node, those of its own clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureEntry {
    pub client: FailingClient,
    /// The last one. Earlier ones may have had other numbers in their texts.
    pub failure: Failure,
    pub count: u64,
    pub first_ms: u64,
    pub last_ms: u64,
    /// Known on the entry's node only.
    #[serde(skip)]
    pub episode: Episode,
}

/// The party whose share of the record an entry uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    /// A user in a vhost, or the queues of that vhost.
    Tenant(String, Option<String>),
    /// A user that has logged in, but has no vhost.
    User(String),
    /// Clients that claim to be this existing user.
    Claimant(String),
    Strangers,
}

impl Owner {
    fn of(client: &FailingClient, reason: FailureReason, is_user: impl Fn(&str) -> bool) -> Self {
        match (client.vhost.clone(), client.user.clone()) {
            (Some(vhost), user) => Self::Tenant(vhost, user),
            (None, Some(user)) if reason != FailureReason::LoginRefused => Self::User(user),
            (None, Some(user)) if is_user(&user) => Self::Claimant(user),
            (None, _) => Self::Strangers,
        }
    }

    fn vhost(&self) -> Option<&str> {
        if let Self::Tenant(vhost, _) = self { Some(vhost) } else { None }
    }
}

/// The record of one node.
#[derive(Debug, Default)]
pub struct Failures {
    by_owner: BTreeMap<Owner, Vec<FailureEntry>>,
    entries: usize,
    /// All failures since the start, by reason.
    totals: [u64; FailureReason::ALL.len()],
}

impl Failures {
    fn add(&mut self, owner: Owner, mut client: FailingClient, failure: Failure, count: u64, now_ms: u64) {
        self.totals[failure.reason as usize] += count;
        let (is_stranger, is_claimant) = (owner == Owner::Strangers, matches!(owner, Owner::Claimant(_)));
        let own = self.by_owner.entry(owner).or_default();
        let is_same = |entry: &FailureEntry, client: &FailingClient| {
            let Failure { reason, detail, object, .. } = &entry.failure;
            (reason, detail, object, &entry.client)
                == (&failure.reason, &failure.detail, &failure.object, client)
        };
        // Before its login, a client can invent any number of names, and may have many addresses. Its entries would replace
        // those of honest clients. So the further names of one address share an entry, and so do the further addresses
        // that claim to be one user.
        if client.vhost.is_none() && !own.iter().any(|entry| is_same(entry, &client)) {
            if is_claimant && own.len() >= CLAIMS_MAX {
                (client.host, client.name) = (None, None);
            } else if own.iter().filter(|entry| entry.client.host == client.host).count() >= CLAIMS_MAX {
                client.name = None;
                client.user.take_if(|_| is_stranger);
            }
        }
        if let Some(entry) = own.iter_mut().find(|entry| is_same(entry, &client)) {
            (entry.failure, entry.count, entry.last_ms) = (failure, entry.count + count, now_ms);
            return entry.episode.add(count, EPISODE_GAP_MS_MAX, now_ms);
        }
        if own.len() < ENTRIES_PER_OWNER_MAX {
            self.entries += 1;
        } else {
            remove_least_useful(own, now_ms);
        }
        let episode = Episode { since_ms: now_ms, last_ms: now_ms, count };
        own.push(FailureEntry { client, failure, count, first_ms: now_ms, last_ms: now_ms, episode });
        if self.entries > ENTRIES_MAX {
            self.shrink_largest_vhost(now_ms);
        }
    }

    /// With tokens, one tenant can have any number of users. All clients without a vhost count as one tenant here.
    fn shrink_largest_vhost(&mut self, now_ms: u64) {
        let owners: Vec<_> = self.by_owner.iter().map(|(owner, entries)| (owner, entries.len())).collect();
        let vhosts = owners.chunk_by(|one, other| one.0.vhost() == other.0.vhost());
        let vhost = vhosts.max_by_key(|owners| owners.iter().map(|(_, entries)| entries).sum::<usize>());
        let largest = vhost.into_iter().flatten().max_by_key(|(_, entries)| *entries);
        let largest = largest.map(|(owner, _)| Owner::clone(owner));
        if let Some((owner, mut entries)) = largest.and_then(|owner| self.by_owner.remove_entry(&owner)) {
            remove_least_useful(&mut entries, now_ms);
            self.by_owner.extend((!entries.is_empty()).then_some((owner, entries)));
            self.entries -= 1;
        }
    }

    /// Removes old entries, and those of deleted vhosts except the closes that the deletion has caused.
    pub fn retain(&mut self, has_vhost: impl Fn(&str) -> bool, now_ms: u64) {
        self.by_owner.retain(|owner, entries| {
            entries.retain(|entry| now_ms < entry.last_ms + MEMORY_MS);
            if !owner.vhost().is_none_or(&has_vhost) {
                entries.retain(|entry| entry.failure.reason == FailureReason::ClosedByBroker);
            }
            !entries.is_empty()
        });
        self.entries = self.by_owner.values().map(Vec::len).sum();
    }

    /// Returns the entries, with those of strangers last.
    pub fn entries(&self) -> impl Iterator<Item = &FailureEntry> {
        self.by_owner.values().flatten()
    }

    /// Returns the counts by the names of their reasons, also those that are 0.
    pub fn totals(&self) -> BTreeMap<String, u64> {
        FailureReason::ALL.iter().map(|reason| reason.name().to_owned()).zip(self.totals).collect()
    }
}

/// Removes an entry of the host that has the most. Failures that still recur stay longest.
fn remove_least_useful(entries: &mut Vec<FailureEntry>, now_ms: u64) {
    let mut by_host = BTreeMap::new();
    entries.iter().for_each(|entry| *by_host.entry(entry.client.host).or_insert(0_usize) += 1);
    let usefulness = |entry: &FailureEntry| {
        let recurs = entry.count > 1 && !entry.episode.is_over(EPISODE_GAP_MS_MAX, now_ms);
        (Reverse(by_host[&entry.client.host]), recurs, entry.last_ms)
    };
    if let Some(at) = (0..entries.len()).min_by_key(|at| usefulness(&entries[*at])) {
        entries.remove(at);
    }
}

/// Adds to the record of this node. [`crate::base::refused_publishes`] has further methods.
#[derive(Debug)]
pub struct FailureRecorder {
    pub(in crate::base) clock: Clock,
    pub(in crate::base) current_topology: Arc<CurrentTopology>,
    pub(in crate::base) statistics: Arc<Statistics>,
}

impl FailureRecorder {
    pub(in crate::base) fn new(
        clock: &Clock,
        current_topology: &Arc<CurrentTopology>,
        statistics: &Arc<Statistics>,
    ) -> Self {
        Self {
            clock: clock.clone(),
            current_topology: Arc::clone(current_topology),
            statistics: Arc::clone(statistics),
        }
    }

    /// Adds a failure that has happened `count` times to the record.
    pub fn record(&self, mut client: FailingClient, mut failure: Failure, count: u64) {
        for text in
            [&mut failure.text, &mut failure.hint].into_iter().chain(&mut client.name).chain(&mut client.user)
        {
            if text.len() > TEXT_BYTES_MAX {
                // The dots tell the redaction that a quotation may have no end.
                *text = format!("{}...", warren_protocol::wire::truncate(text, TEXT_BYTES_MAX));
            }
        }
        let owner =
            Owner::of(&client, failure.reason, |name| self.current_topology.snapshot().user(name).is_some());
        self.statistics.failures().add(owner, client, failure, count, self.clock.now_ms());
    }

    /// Records the failure of a client of which only the address is known.
    pub(crate) fn record_at(&self, host: IpAddr, failure: Failure) {
        self.record(FailingClient { host: Some(host), ..FailingClient::default() }, failure, 1);
    }

    /// Records a failure that a queue has noticed.
    pub(crate) fn record_in(&self, vhost: &str, failure: Failure, count: u64) {
        let client = FailingClient { vhost: Some(vhost.to_owned()), ..FailingClient::default() };
        self.record(client, failure, count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(record: &mut Failures, vhost: Option<&str>, user: &str, host: u8, name: usize, now_ms: u64) {
        let reason = if vhost.is_some() { FailureReason::NotFound } else { FailureReason::LoginRefused };
        let client = FailingClient {
            vhost: vhost.map(str::to_owned),
            user: Some(user.to_owned()),
            host: Some([10, 0, 0, host].into()),
            name: Some(name.to_string()),
        };
        let owner = Owner::of(&client, reason, |name| name == "ann");
        record.add(owner, client, Failure::new(reason, now_ms.to_string()), 1, now_ms);
    }

    #[test]
    fn repetitions_share_an_entry_until_it_expires() {
        let mut record = Failures::default();
        [5, 7, 9].into_iter().for_each(|now_ms| add(&mut record, Some("/"), "ann", 1, 0, now_ms));
        let entries = record.entries().map(|it| (it.count, it.first_ms, it.last_ms, &*it.failure.text));
        assert_eq!(entries.collect::<Vec<_>>(), [(3, 5, 9, "9")]);
        record.retain(|_| true, 9 + MEMORY_MS);
        assert_eq!((record.entries().count(), record.totals()["not_found"]), (0, 3));
    }

    #[test]
    fn floods_remove_no_entry_of_others() {
        let mut record = Failures::default();
        for (vhost, user) in [(Some("shop"), "ann"), (None, "ann"), (None, "deleted")] {
            (0..10).for_each(|name| add(&mut record, vhost, user, 1, name, 0));
        }
        for name in 0..ENTRIES_MAX {
            let many = name.to_string();
            for (vhost, user) in
                [(Some("shop"), "bob"), (Some("other"), &*many), (None, "ann"), (None, &many)]
            {
                add(&mut record, vhost, user, 2, name, 1);
            }
        }
        assert_eq!(record.entries().count(), ENTRIES_MAX);
        assert_eq!(record.entries().filter(|entry| entry.first_ms == 0).count(), 30);
    }

    #[test]
    fn strangers_replace_no_login_of_a_user_or_of_their_own_address() {
        let mut record = Failures::default();
        ["ann", "deleted"].into_iter().for_each(|user| add(&mut record, None, user, 1, 0, 0));
        for name in (1..1000).flat_map(|name| [name, name]) {
            add(&mut record, None, "ann", u8::try_from(name % 200).unwrap(), name, 1);
            add(&mut record, None, &name.to_string(), 1, name, 1);
        }
        assert_eq!(record.entries().filter(|entry| entry.first_ms == 0).count(), 2);
        assert_eq!(record.entries().map(|entry| entry.count).sum::<u64>(), record.totals()["login_refused"]);
    }
}
