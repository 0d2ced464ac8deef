//! Tests that all nodes compute the same metadata, even with repeated commands, restarts and snapshots.

use std::collections::BTreeMap;

use amq_protocol::types::{AMQPValue, FieldTable};
use proptest::prelude::*;
use warren_broker::ids::{Home, MailboxLayout, NodeId, QueueId, RunNumber, connection_id_base};
use warren_broker::policy::{PolicyScope, PolicySpec};
use warren_broker::topology::{Change, Command, Destination, Row, Topology};
use warren_node::base::cluster::members::MemberNode;
use warren_node::base::cluster::placement::Placement;

use super::*;
use crate::metadata::MetadataReply;
use crate::metadata_command::MetadataCommand;
use crate::metadata_command::{MetadataEntry, NodeRun};

const GROUPS: u16 = 3;

/// The state of one node and its stored rows.
struct Replica {
    layout: MailboxLayout,
    state: MetadataState,
    topology: Topology,
    stored: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Replica {
    fn new(node: NodeId) -> Self {
        let layout = MailboxLayout { node, shards: node + 1, groups: GROUPS };
        let mut topology = Topology::new(layout);
        topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
        let mut state = MetadataState::create(7, GROUPS, member("one"));
        for (number, name) in [(1, "two"), (2, "three")] {
            let entry = entry(1, number, add(name, None));
            let mut data = Vec::new();
            entry.encode(&mut data);
            state.apply(&mut topology, number, MetadataEntry::decode_all(&data).unwrap(), |_| Ok(()));
        }
        let mut replica = Self { layout, state, topology, stored: BTreeMap::new() };
        replica.store_all();
        replica
    }

    fn rows(&self) -> Vec<Row> {
        self.state.rows(&self.topology)
    }

    fn store_all(&mut self) {
        self.stored = self.rows().iter().map(|row| (row.key().0, row.value())).collect();
    }

    fn apply(&mut self, index: u64, data: &[u8]) -> Vec<(MetadataEntry, EntryEffects)> {
        let (steps, changes) =
            self.state.apply(&mut self.topology, index, MetadataEntry::decode_all(data).unwrap(), |_| Ok(()));
        self.topology.apply_policies();
        for change in changes {
            match change {
                Change::Put(row) => drop(self.stored.insert(row.key().0, row.value())),
                Change::Delete(key) => drop(self.stored.remove(&key.0)),
            }
        }
        steps
    }

    fn one(&mut self, entry: &MetadataEntry) -> EntryEffects {
        let mut data = Vec::new();
        entry.encode(&mut data);
        let index = self.state.applied_index() + 1;
        self.apply(index, &data).pop().unwrap().1
    }

    /// Restores the state from the stored rows.
    fn restart(&mut self) {
        let rows = self.stored.iter().map(|(key, value)| Row::decode(key, value).unwrap()).collect();
        (self.state, self.topology) = MetadataState::from_rows(self.layout, rows).unwrap();
    }

    fn install(&mut self, snapshot: &[u8]) {
        let rows = MetadataState::snapshot_rows(snapshot).unwrap();
        (self.state, self.topology) = MetadataState::from_rows(self.layout, rows).unwrap();
        self.store_all();
    }

    fn snapshot(&self) -> Vec<u8> {
        self.state.snapshot(&self.topology)
    }

    /// Returns the parts of the topology that must be equal on all nodes, which excludes mailboxes.
    fn queues(&self) -> Vec<(QueueId, Home, bool)> {
        self.topology.all_queues().iter().map(|queue| (queue.id, queue.home, queue.durable)).collect()
    }
}

fn member(name: &str) -> MemberNode {
    MemberNode { name: name.to_owned(), ..MemberNode::default() }
}

fn add(name: &str, replaces: Option<NodeId>) -> MetadataCommand {
    let (peer_address, client_address) = (format!("{name}:1"), format!("{name}:2"));
    let placement = Placement { zone: Some(name.to_owned()), replicas: 3 };
    MetadataCommand::AddMember { name: name.to_owned(), peer_address, client_address, placement, replaces }
}

fn of(node: NodeId, run: RunNumber, number: u64, command: MetadataCommand) -> MetadataEntry {
    MetadataEntry { node_run: NodeRun { node, run }, number, settled_below: 0, command }
}

fn entry(node: NodeId, number: u64, command: MetadataCommand) -> MetadataEntry {
    of(node, 1, number, command)
}

fn declare(name: &str, durable: bool, owner: Option<u64>) -> MetadataCommand {
    MetadataCommand::Topology(Command::DeclareQueue {
        vhost: "/".to_owned(),
        name: name.to_owned(),
        generated: false,
        passive: false,
        durable,
        exclusive: owner.is_some(),
        auto_delete: false,
        arguments: FieldTable::default(),
        owner: owner.unwrap_or_default(),
        restored_below: 0,
        is_relaxed: false,
    })
}

/// The event `vhost.updated` depends on the rows.
#[test]
fn the_outcome_contains_the_changed_rows_as_on_a_single_node() {
    let mut replica = Replica::new(1);
    let mut changed_rows = |number| {
        let protect = Command::ProtectVhost { name: "/".to_owned(), is_protected: true };
        let mut effects = replica.one(&entry(2, number, MetadataCommand::Topology(protect)));
        effects.outcomes.pop().unwrap().changes.len()
    };
    assert_eq!([changed_rows(1), changed_rows(2)], [1, 0]);
}

#[test]
fn a_repeated_command_is_executed_once_and_returns_the_same_result() {
    let mut replica = Replica::new(1);
    let first = replica.one(&entry(2, 5, declare("q", true, None)));
    let created = first.result.clone().unwrap().unwrap();
    assert!(created.created && first.outcomes.len() == 2, "the node is up and the queue exists");
    replica.one(&entry(
        2,
        6,
        MetadataCommand::Topology(Command::DeleteQueueById { id: created.queue.unwrap() }),
    ));
    let again = replica.one(&entry(2, 5, declare("q", true, None)));
    assert_eq!(again.result, first.result);
    assert!(again.outcomes.is_empty() && replica.topology.queue("/", "q").is_none());
    let rejected = replica.one(&entry(2, 7, MetadataCommand::RemoveMember { node: 99 }));
    let rejected_again = replica.one(&entry(2, 7, MetadataCommand::RemoveMember { node: 99 }));
    assert!(rejected.result.as_ref().unwrap().is_err());
    assert_eq!(rejected.result, rejected_again.result);
    assert!(replica.one(&entry(3, 5, declare("q", true, None))).result.unwrap().unwrap().created);
}

#[test]
fn commands_that_the_sender_gave_up_are_not_executed() {
    let mut replica = Replica::new(1);
    let later = MetadataEntry { settled_below: 10, ..entry(2, 12, declare("q", true, None)) };
    replica.one(&later);
    assert!(replica.one(&entry(2, 9, declare("late", true, None))).result.is_none());
    assert!(replica.topology.queue("/", "late").is_none());
    assert!(
        replica.one(&entry(2, 11, declare("r", true, None))).result.is_some(),
        "the sender still waits for it"
    );
}

#[test]
fn a_leaving_node_still_leaves_after_a_change_of_its_address() {
    let mut replica = Replica::new(1);
    let (peer_address, client_address) = ("elsewhere:1".to_owned(), "elsewhere:2".to_owned());
    replica.one(&entry(1, 5, MetadataCommand::SetLeaving { node: 2, is_leaving: true }));
    replica.one(&entry(1, 6, MetadataCommand::SetAddresses { node: 2, peer_address, client_address }));
    let member = &replica.state.members.nodes[&2];
    assert_eq!((member.is_leaving, member.peer_address.as_str()), (true, "elsewhere:1"));
}

#[test]
fn a_new_run_of_a_node_deletes_transient_objects_of_the_previous_one() {
    let mut replica = Replica::new(1);
    replica.one(&entry(2, 1, declare("durable", true, None)));
    replica.one(&entry(2, 2, declare("transient", false, None)));
    replica.one(&entry(2, 3, declare("exclusive", false, Some(connection_id_base(2, 1) + 1))));
    let effects = replica.one(&of(2, 2, 1, MetadataCommand::NodeUp { node: 2, run: 2 }));
    assert!(effects.members_changed);
    let deleted: Vec<_> = effects.outcomes.iter().flat_map(|outcome| &outcome.deleted_queues).collect();
    assert_eq!(deleted.len(), 2);
    assert!(replica.topology.queue("/", "durable").is_some());
    assert!(replica.one(&entry(2, 4, declare("late", false, None))).result.is_none(), "its run has ended");
    assert!(replica.topology.queue("/", "late").is_none());
    let effects = replica.one(&entry(1, 1000, MetadataCommand::NodeDown { node: 2, run: 1 }));
    assert!(
        effects.result.unwrap().is_ok() && replica.state.members.is_up(2),
        "an earlier run must not affect the current one"
    );
}

#[test]
fn a_node_that_sends_a_command_is_up() {
    let mut replica = Replica::new(1);
    replica.one(&entry(2, 1, declare("transient", false, None)));
    replica.one(&entry(1, 1000, MetadataCommand::NodeDown { node: 2, run: 1 }));
    assert!(!replica.state.members.is_up(2) && replica.topology.queue("/", "transient").is_none());
    replica.one(&entry(2, 2, declare("other", false, None)));
    assert!(replica.state.members.is_up(2) && replica.topology.queue("/", "other").is_some());
}

#[test]
fn two_commands_can_remove_the_same_node() {
    let mut replica = Replica::new(1);
    for number in [1000, 1001] {
        replica.one(&entry(1, number, MetadataCommand::RemoveMember { node: 3 })).result.unwrap().unwrap();
        assert_eq!(Vec::from_iter(replica.state.members.nodes.keys().copied()), [1, 2]);
    }
}

#[test]
fn a_replaced_node_leaves_no_objects_and_its_id_is_not_reused() {
    let mut replica = Replica::new(1);
    replica.one(&entry(3, 1, declare("theirs", true, None)));
    assert!(replica.one(&entry(1, 1000, add("three", None))).result.unwrap().is_err(), "the name is in use");
    let effects = replica.one(&entry(1, 1001, add("three", Some(3))));
    assert_eq!(effects.result.unwrap().unwrap().node, Some(4));
    assert!(replica.topology.queue("/", "theirs").is_none());
    assert!(replica.one(&entry(3, 2, declare("late", true, None))).result.is_none(), "the node was removed");
    for node in [4, 2] {
        replica
            .one(&entry(1, 1010 + u64::from(node), MetadataCommand::RemoveMember { node }))
            .result
            .unwrap()
            .unwrap();
    }
    assert!(replica.one(&entry(1, 1020, MetadataCommand::RemoveMember { node: 1 })).result.unwrap().is_err());
    assert_eq!(replica.one(&entry(1, 1021, add("four", None))).result.unwrap().unwrap().node, Some(5));
}

fn any_name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["a", "b", "c", "d"]).prop_map(str::to_owned)
}

fn any_table() -> impl Strategy<Value = FieldTable> {
    prop::sample::select(vec![None, Some("quorum"), Some("classic")]).prop_map(|kind| {
        let mut table = FieldTable::default();
        if let Some(kind) = kind {
            table.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        }
        table
    })
}

fn any_topology_command() -> impl Strategy<Value = Command> {
    let vhost = || prop::sample::select(vec!["/", "/", "/", "v"]).prop_map(str::to_owned);
    let owner = || (1..4u16, 1..3u64).prop_map(|(node, run)| connection_id_base(node, run) + 1);
    let kind = prop::sample::select(vec!["fanout", "direct", "x-delayed-message"]);
    let binding = move || {
        (any_name(), any_name(), any::<bool>()).prop_map(|(source, to, queue)| {
            (source, if queue { Destination::Queue(to) } else { Destination::Exchange(to) })
        })
    };
    prop_oneof![
            1 => vhost().prop_map(|name| Command::CreateVhost { name }),
            1 => Just(Command::DeleteVhost { name: "v".to_owned() }),
            1 => any_name().prop_map(|name| Command::PutUser { name, password_hash: String::new(), tags: String::new() }),
            1 => any_name().prop_map(|name| Command::DeleteUser { name }),
            2 => (vhost(), any_name(), any::<bool>()).prop_map(|(vhost, name, ha)| {
                let mut definition = FieldTable::default();
                let (key, value) = if ha { ("ha-mode", AMQPValue::LongString("all".into())) }
                    else { ("max-length", AMQPValue::LongInt(5)) };
                definition.insert(key.into(), value);
                let spec = PolicySpec { pattern: name.clone(), definition, ..PolicySpec::default() };
                Command::SetPolicy { vhost, scope: PolicyScope::User, name, spec }
            }),
            1 => (vhost(), any_name()).prop_map(|(vhost, name)| Command::ClearPolicy { vhost, scope: PolicyScope::User, name }),
            5 => (vhost(), any_name(), kind, any::<[bool; 2]>()).prop_map(
                |(vhost, name, kind, [durable, auto_delete])| {
                    let mut arguments = FieldTable::default();
                    if kind == "x-delayed-message" {
                        arguments.insert("x-delayed-type".into(), AMQPValue::LongString("fanout".into()));
                    }
                    let kind = kind.to_owned();
                    Command::DeclareExchange {
                        vhost, name, kind, passive: false, durable, auto_delete, internal: false, arguments,
                    }
                }
            ),
            2 => (vhost(), any_name()).prop_map(|(vhost, name)| Command::DeleteExchange { vhost, name, if_unused: false }),
            10 => (vhost(), any_name(), any::<[bool; 3]>(), any_table(), owner()).prop_map(
                |(vhost, name, [durable, exclusive, auto_delete], arguments, owner)| Command::DeclareQueue {
                    vhost, name, generated: false, passive: false, durable, exclusive, auto_delete, arguments, owner,
                    restored_below: 0,
    is_relaxed: false,
                }
            ),
            8 => (vhost(), binding(), owner()).prop_map(|(vhost, (source, destination), owner)| Command::Bind {
                vhost, source, destination, routing_key: String::new(), arguments: FieldTable::default(), owner,
            }),
            2 => (vhost(), binding(), owner()).prop_map(|(vhost, (source, destination), owner)| Command::Unbind {
                vhost, source, destination, routing_key: String::new(), arguments: FieldTable::default(), owner,
            }),
            2 => owner().prop_map(|owner| Command::DeleteExclusiveQueues { owner }),
            3 => (1..30u64).prop_map(|id| Command::DeleteQueueById { id: QueueId(id) }),
            3 => (1..30u64).prop_map(|id| Command::StartMigration { id: QueueId(id) }),
            1 => (1..30u64).prop_map(|id| Command::CompleteMigration { id: QueueId(id) }),
            1 => Just(Command::RaiseClusterVersion { version: 2 }),
        ]
}

fn any_command() -> impl Strategy<Value = MetadataCommand> {
    let node = || 1..6u16;
    prop_oneof![
        30 => any_topology_command().prop_map(MetadataCommand::Topology),
        3 => (any_topology_command(), prop::collection::vec(1..5u16, 1..3)).prop_map(|(command, unavailable_groups)| {
            MetadataCommand::TopologyInOutage { command, unavailable_groups }
        }),
        2 => (any_name(), prop::option::of(node())).prop_map(|(name, replaces)| add(&name, replaces)),
        1 => (node(), any_name()).prop_map(|(node, address)| MetadataCommand::SetAddresses {
            node, peer_address: address.clone(), client_address: address,
        }),
        1 => (node(), any::<bool>()).prop_map(|(node, is_leaving)| MetadataCommand::SetLeaving { node, is_leaving }),
        1 => (node(), prop::option::of(any_name()), 1..6u16).prop_map(|(node, zone, replicas)| {
            MetadataCommand::SetPlacement { node, placement: Placement { zone, replicas } }
        }),
        1 => (node(), any::<bool>()).prop_map(|(node, is_slow)| MetadataCommand::SetSlowDisk { node, is_slow }),
        1 => node().prop_map(|node| MetadataCommand::RemoveMember { node }),
        2 => (node(), 1..4u64).prop_map(|(node, run)| MetadataCommand::NodeUp { node, run }),
        2 => (node(), 1..4u64).prop_map(|(node, run)| MetadataCommand::NodeDown { node, run }),
    ]
}

fn any_entry() -> impl Strategy<Value = MetadataEntry> {
    (1..4u16, 1..3u64, 1..40u64, 0..30u64, any_command()).prop_map(
        |(node, run, number, settled_below, command)| {
            let settled_below = settled_below.min(number);
            MetadataEntry { node_run: NodeRun { node, run }, number, settled_below, command }
        },
    )
}

fn results_of(
    steps: &[(MetadataEntry, EntryEffects)],
) -> Vec<(MetadataEntry, Option<Result<MetadataReply, warren_protocol::error::AmqpError>>)> {
    steps.iter().map(|(entry, effects)| (entry.clone(), effects.result.clone())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn replicas_are_equal_after_restarts_and_snapshots(
        entries in prop::collection::vec(prop::collection::vec(any_entry(), 0..5), 1..60),
        (snapshot_at, restart_at) in (0..60usize, 0..60usize),
    ) {
        let [mut plain, mut restarted, mut installed] = [1, 2, 3].map(Replica::new);
        for (place, batch) in entries.iter().enumerate() {
            let mut data = Vec::new();
            batch.iter().for_each(|entry| entry.encode(&mut data));
            let index = 3 + place as u64;
            let results = results_of(&plain.apply(index, &data));
            prop_assert_eq!(&results_of(&restarted.apply(index, &data)), &results);
            if place <= snapshot_at {
                // This replica lags behind until it receives a snapshot.
                if place == snapshot_at {
                    installed.install(&plain.snapshot());
                }
            } else {
                prop_assert_eq!(&results_of(&installed.apply(index, &data)), &results);
            }
            if place % 7 == restart_at % 7 {
                restarted.restart();
            }
        }
        if snapshot_at >= entries.len() {
            installed.install(&plain.snapshot());
        }
        for other in [&restarted, &installed] {
            prop_assert_eq!(other.rows(), plain.rows());
            prop_assert_eq!(&other.state, &plain.state);
            prop_assert_eq!(other.queues(), plain.queues());
            prop_assert_eq!(other.topology.next_queue_id(), plain.topology.next_queue_id());
            prop_assert_eq!(other.snapshot(), plain.snapshot());
        }
        let stored: Vec<_> = plain.stored.iter().map(|(key, value)| Row::decode(key, value).unwrap()).collect();
        let mut rows = plain.rows();
        rows.sort_by_cached_key(Row::key);
        prop_assert_eq!(stored, rows, "the incrementally stored rows must equal the whole state");
    }

    #[test]
    fn encoded_entries_decode_to_the_same_value(entries in prop::collection::vec(any_entry(), 0..5), cut in any::<prop::sample::Index>()) {
        let mut data = Vec::new();
        entries.iter().for_each(|entry| entry.encode(&mut data));
        if !data.is_empty() {
            let cut = cut.index(data.len());
            prop_assert!(MetadataEntry::decode_all(&data[..cut]).is_ok_and(|read| read.len() < entries.len()) || MetadataEntry::decode_all(&data[..cut]).is_err());
        }
        prop_assert_eq!(MetadataEntry::decode_all(&data), Ok(entries));
    }

    #[test]
    fn any_bytes_are_decoded_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        let _ = MetadataEntry::decode_all(&bytes);
        let _ = MetadataState::snapshot_rows(&bytes);
        let (key, value) = bytes.split_at(bytes.len() / 2);
        let row = Row::Cluster { key: key.to_vec(), value: value.to_vec() };
        let _ = MetadataState::restore([row].iter());
    }
}

#[test]
fn the_format_is_unchanged() {
    let encode = |entry: &MetadataEntry| {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        bytes
    };
    warren_test_support::golden::check(
        "metadata-entry",
        warren_broker::versions::supported(),
        any_entry(),
        encode,
        |bytes| MetadataEntry::decode_all(bytes).ok()?.pop(),
    );
}

/// The response waits for all nodes only after a change.
#[test]
fn a_new_password_counts_as_a_change_and_a_repeated_declaration_does_not() {
    let mut replica = Replica::new(1);
    let user = |password_hash: &str| {
        let (name, password_hash) = ("user".to_owned(), password_hash.to_owned());
        MetadataCommand::Topology(Command::PutUser { name, password_hash, tags: String::new() })
    };
    let commands = [user("old"), user("new"), declare("q", true, None), declare("q", true, None)];
    let changed =
        (3..).zip(commands).map(|(number, command)| replica.one(&entry(1, number, command)).topology_changed);
    assert_eq!(changed.collect::<Vec<_>>(), [true, true, true, false]);
}
