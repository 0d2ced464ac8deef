//! Decides what a seed uses at all.
//!
//! Each seed turns most features, operations and faults off (swarm testing). With all of them on, they would hide each
//! other: purges keep queues short, crashes leave no time for a checkpoint, and the model must excuse more with each
//! feature. But if all were drawn independently, four features that meet in the same code would rarely meet in a seed.
//! So most seeds have a subject among the features and one among the faults, whose switches are likely and frequent.
//!
//! Every third seed is *strict*: it can have any fault, but nothing that would excuse a missing or a second copy.

use std::collections::BTreeMap;

use warren_platform::Random;

type Switches = &'static [&'static str];

/// With the numbers of nodes that suit them.
type FaultSubject = (Switches, &'static [usize]);

const NONE: FaultSubject = (&[], &[1, 1, 1, 3]);
const SLOW_TASKS: FaultSubject = (&["hold up"], &[1]);
const LATE_NODES: FaultSubject = (&["hold up"], &[3]);
const CRASHES: FaultSubject =
    (&["crash", "crash at a change", "trap", "crash after an answer"], &[1, 1, 1, 3]);
const GAPS: FaultSubject = (&["trap"], &[1]);
const CLUSTER_GAPS: FaultSubject = (&["trap"], &[3]);
const LOST_WRITES: FaultSubject = (&["lost writes"], &[1, 3]);
const CLUSTER_LOST_WRITES: FaultSubject = (&["lost writes", "classic queues"], &[3]);
const LOST_ANSWERS: FaultSubject = (&["lost answers"], &[3]);
const LAST_WORDS: FaultSubject = (&["crash after an answer"], &[1, 1, 3]);
const POWER: FaultSubject = (&["outage", "crash", "relaxed sync", "crash after an answer"], &[1]);
const DISKS: FaultSubject = (&["stall", "disk error", "full disk", "memory alarm", "weak disk"], &[1, 1, 3]);
const NETWORK: FaultSubject =
    (&["cut", "reset", "isolate", "firewall", "trap", "long faults"], &[3, 3, 3, 5]);
const LINKS: FaultSubject = (&["reset", "isolate"], &[3]);
const NEW_LEADERS: FaultSubject = (&["move leader"], &[3]);
const SLOW_LEADERS: FaultSubject = (&["move leader", "hold up", "purge"], &[3]);
const FAILOVERS: FaultSubject = (&["crash", "stop"], &[3]);
const RESTARTS: FaultSubject = (&["outage", "upgrade", "definitions file", "long faults"], &[1, 3, 3]);
const CHAOS: FaultSubject =
    (&["pause", "move leader", "cut", "stall", "crash", "overlapping faults"], &[3, 3, 5]);
const MEMBERS: FaultSubject = (
    &["weak disk", "replace disk", "crash", "definitions file", "long faults", "overlapping faults"],
    &[3, 5, 5],
);
const FAULT_SUBJECTS: [FaultSubject; 19] = [
    LOST_ANSWERS,
    LOST_WRITES,
    CLUSTER_LOST_WRITES,
    GAPS,
    CLUSTER_GAPS,
    LAST_WORDS,
    NONE,
    SLOW_TASKS,
    CRASHES,
    POWER,
    DISKS,
    NETWORK,
    LINKS,
    NEW_LEADERS,
    SLOW_LEADERS,
    FAILOVERS,
    RESTARTS,
    CHAOS,
    MEMBERS,
];

/// With the faults that their code has to handle. Half of the seeds take one of these, the others any. Requests are in an
/// order in which each gives the next one something to work on.
const FEATURE_SUBJECTS: [(Switches, &[FaultSubject]); 38] = [
    (
        &[
            "rates",
            "tenants",
            "tenant rates",
            "max unacked",
            "peak",
            "dialogues",
            "catch up",
            "many consumers",
            "requeue",
        ],
        &[NEW_LEADERS, FAILOVERS],
    ),
    (&["partitions", "workers", "cancel", "disconnect", "workers"], &[NONE, NEW_LEADERS]),
    (
        &["transient queues", "dead letters", "collect", "many consumers", "reject"],
        &[LINKS, FAILOVERS, NETWORK],
    ),
    (&["partitions", "streams", "collect", "workers"], &[NEW_LEADERS, FAILOVERS, CLUSTER_GAPS]),
    (&["collect", "many consumers"], &[CLUSTER_GAPS, CLUSTER_GAPS, LINKS]),
    (&["tenants", "many tenants", "quiet tenant", "crowds", "requeue"], &[NONE, NONE, CRASHES, FAILOVERS]),
    (&["groups", "tenants", "slow consumers", "many consumers", "crowds", "requeue"], &[NEW_LEADERS]),
    (
        &[
            "groups",
            "wide groups",
            "slow consumers",
            "many consumers",
            "crowds",
            "tenants later",
            "backlog",
            "many consumers",
            "crowds",
        ],
        &[FAILOVERS],
    ),
    (
        &["dead letters", "chain", "ttl", "no consumers", "jobs", "retry undeliverable"],
        &[LAST_WORDS, CLUSTER_GAPS, CLUSTER_LOST_WRITES],
    ),
    (&["dead letters", "at least once", "ttl", "many consumers", "reject"], &[CLUSTER_GAPS]),
    (
        &["delivery limit", "retry delay", "slow consumers", "poison", "many consumers", "requeue", "get"],
        &[LINKS, FAILOVERS, NEW_LEADERS],
    ),
    (
        &[
            "dead letters",
            "chain",
            "auto-delete",
            "mirrors",
            "little memory",
            "no consumers",
            "consumers leave",
        ],
        &[NONE],
    ),
    (&["deduplication", "little memory", "repeats", "lost writes"], &[GAPS, GAPS, FAILOVERS]),
    (&["backlog", "purge", "repeats"], &[SLOW_LEADERS]),
    (&["tx", "many consumers", "fanout", "length"], &[FAILOVERS, CLUSTER_GAPS, LINKS]),
    (&["delays", "half messages", "fanout", "tx"], &[RESTARTS, CLUSTER_GAPS]),
    (&["large bodies", "little memory", "catch up", "bursts", "crowds"], &[POWER, FAILOVERS]),
    (
        &["no consumers", "full queues", "job meets deletion", "jobs", "delete", "races"],
        &[SLOW_TASKS, LAST_WORDS],
    ),
    (&["inlets", "dead letters", "length", "edges", "policies", "jobs"], &[CRASHES, RESTARTS]),
    (&["bursts", "no_ack", "many consumers", "tx", "violations", "disconnect"], &[NONE, LINKS]),
    (
        &["streams", "full queues", "jobs", "shovels", "deduplication", "many consumers"],
        &[FAILOVERS, CRASHES],
    ),
    (
        &["deduplication", "sequences", "transient", "expiration", "tx", "repeats"],
        &[CRASHES, CLUSTER_GAPS, LOST_WRITES],
    ),
    (&["dead letters", "chain", "backlog", "many consumers", "reject", "reject"], &[NONE, NEW_LEADERS]),
    (&["full queues", "full target", "shovels", "no consumers"], &[NONE, LINKS]),
    (&["dead letters", "chain", "ttl", "expiration", "no consumers"], &[CLUSTER_LOST_WRITES]),
    (&["auto-delete", "mirrors", "catch up"], &[FAILOVERS, LINKS]),
    (&["tx", "commits", "consumers leave", "consumers leave"], &[NONE, SLOW_TASKS]),
    (&["only policies", "policies", "length", "ttl", "max unacked", "catch up", "get"], &[NONE, NEW_LEADERS]),
    (
        &["dialogues", "channels", "single active", "many consumers", "priorities"],
        &[NONE, NEW_LEADERS, FAILOVERS],
    ),
    (&["backups"], &[NEW_LEADERS, FAILOVERS, SLOW_TASKS, LATE_NODES]),
    (&["credit"], &[NEW_LEADERS, FAILOVERS]),
    (&["federation"], &[CRASHES, FAILOVERS, NETWORK, CHAOS]),
    (&["dialogues", "dialogues", "fanout", "late binding", "get"], &[NONE, LINKS]),
    (&["no consumers", "full queues", "jobs", "copies"], &[LAST_WORDS, FAILOVERS]),
    (&["no consumers", "full queues", "jobs", "crash after an answer"], &[LAST_WORDS]),
    (&["dead letters", "chain", "little memory", "no consumers", "consumers leave"], &[NONE]),
    (&["no consumers", "full queues", "full target", "crowds"], &[LOST_ANSWERS]),
    (&["transient queues", "late mirror", "crowds", "many consumers", "get", "requeue"], &[NONE, LINKS]),
];

/// The subjects of strict seeds.
const STRICT_SUBJECTS: [(Switches, &[FaultSubject]); 12] = [
    (&["no consumers", "delay queues"], &[CRASHES, POWER, LAST_WORDS]),
    (&["no consumers", "delay queues", "classic queues"], &[FAILOVERS, NETWORK, CHAOS]),
    (&["no consumers", "bursts", "crowds", "backlog", "little memory"], &[CRASHES, FAILOVERS]),
    (&["no consumers", "tx", "commits", "fanout"], &[FAILOVERS, NEW_LEADERS, LINKS]),
    (&["no consumers", "fanout", "commits", "large commits"], &[CRASHES, GAPS, GAPS]),
    (&["streams", "many consumers", "tx", "commits"], &[FAILOVERS, LINKS]),
    (&["partitions", "streams", "collect", "workers"], &[FAILOVERS, CLUSTER_GAPS]),
    (&["many consumers", "slow consumers", "channels", "groups", "max unacked"], &[FAILOVERS, NETWORK]),
    (&["large bodies", "catch up", "many consumers", "priorities"], &[CRASHES, FAILOVERS]),
    (&["fanout", "late binding", "single active", "many consumers"], &[NETWORK, CHAOS]),
    (&["collect", "abandoned commit"], &[CLUSTER_GAPS, LINKS]),
    (&["no consumers", "lost mark"], &[GAPS, SLOW_TASKS]),
];

/// The switches that may remove or repeat a message. A strict seed has none of them.
const LENIENT: Switches = &[
    "auto-delete",
    "chain",
    "consumers leave",
    "dead letters",
    "deduplication",
    "delays",
    "delete",
    "delivery limit",
    "expiration",
    "full target",
    "half messages",
    "jobs",
    "job meets deletion",
    "poison",
    "length",
    "no_ack",
    "peak",
    "purge",
    "reject",
    "relaxed sync",
    "retry undeliverable",
    "sequences",
    "shovels",
    "transient",
    "transient queues",
    "ttl",
];

pub(super) struct Swarm {
    random: Random,
    /// The switches of this seed's subjects.
    focus: Vec<&'static str>,
    /// Any other switch is on with this chance, in percent.
    others_percent: u64,
    switches: BTreeMap<&'static str, bool>,
    /// How often a request may still be made.
    budgets: BTreeMap<&'static str, u32>,
    nodes: usize,
}

impl Swarm {
    /// The seeds take the subjects in turns, so that a few hundred of them leave none out.
    pub(super) fn new(mut random: Random, seed: u64, is_strict: bool) -> Self {
        let subjects: &[_] = if is_strict { &STRICT_SUBJECTS } else { &FEATURE_SUBJECTS };
        let turn = if is_strict { seed / 3 } else { seed - seed / 3 };
        let (features, fitting) = if random.one_in(10) {
            (&[][..], &FAULT_SUBJECTS[..])
        } else {
            subjects[turn as usize % subjects.len()]
        };
        let forbidden = if is_strict { LENIENT } else { &[] };
        let choice = if random.one_in(2) { fitting } else { &FAULT_SUBJECTS };
        let (faults, nodes) = random.pick(choice);
        let others_percent = if features.is_empty() { 35 } else { random.pick(&[0, 0, 3, 8, 20]) };
        let needs_cluster = features.contains(&"transient queues") || features.contains(&"abandoned commit");
        let nodes = random.pick(nodes).max(if needs_cluster { 3 } else { 1 });
        Self {
            random,
            focus: features.iter().chain(faults).copied().filter(|name| !forbidden.contains(name)).collect(),
            others_percent,
            switches: forbidden.iter().map(|name| (*name, false)).collect(),
            budgets: BTreeMap::new(),
            nodes,
        }
    }

    /// Returns the switches of the subjects, in their order.
    pub(super) fn focus(&self) -> &[&'static str] {
        &self.focus
    }

    pub(super) fn has_subject(&self, name: &str) -> bool {
        self.focus.contains(&name)
    }

    pub(super) fn nodes(&self) -> usize {
        self.nodes
    }

    pub(super) fn is_on(&mut self, name: &'static str) -> bool {
        let percent = if self.focus.contains(&name) { 100 } else { self.others_percent };
        *self.switches.entry(name).or_insert_with(|| self.random.below(100) < percent)
    }

    /// Returns how often something is used, compared with others: 0 if it is off.
    pub(super) fn weight(&mut self, name: &'static str) -> u64 {
        match (self.is_on(name), self.focus.contains(&name)) {
            (false, _) => 0,
            (true, false) => 1,
            (true, true) => 3,
        }
    }

    /// Whether to use something this time: once in `one_in` times if it is on, and more often for a subject.
    pub(super) fn sometimes(&mut self, name: &'static str, one_in: u64) -> bool {
        let weight = self.weight(name);
        weight > 0 && self.random.below(one_in + weight - 1) < weight
    }

    /// Counts a request that excuses losses or duplicates, and turns it off when the seed has had enough of them.
    /// Otherwise each would hide the effects of the previous one.
    pub(super) fn spend(&mut self, name: &'static str) {
        let left = self.budgets.entry(name).or_insert_with(|| self.random.pick(&[1, 1, 3, u32::MAX]));
        *left = left.saturating_sub(1);
        if *left == 0 {
            self.exhaust(name);
        }
    }

    /// Turns a request off for the rest of the seed.
    pub(super) fn exhaust(&mut self, name: &'static str) {
        self.switches.insert(name, false);
    }

    /// Chooses one of the switches that are on, by their weights.
    pub(super) fn choose(&mut self, names: &[&'static str]) -> Option<&'static str> {
        let tickets: Vec<_> = names.iter().flat_map(|name| vec![*name; self.weight(name) as usize]).collect();
        (!tickets.is_empty()).then(|| self.random.pick(&tickets))
    }
}
