//! Tests of the queues that only cluster version 1 has, and of their conversion.

use warren_protocol::reply_code::ReplyCode;

use crate::ids::{Home, QueueId};

use super::*;

const GROUPS: u16 = 4;

fn topology_on(node: u16) -> Topology {
    Topology::new(MailboxLayout { node, shards: 2, groups: GROUPS })
}

fn mirror_policy(pattern: &str) -> Command {
    let definition = table(&[("ha-mode", string("all"))]);
    let spec = PolicySpec { pattern: pattern.to_owned(), definition, ..PolicySpec::default() };
    Command::SetPolicy { vhost: "/".to_owned(), scope: PolicyScope::User, name: "ha".to_owned(), spec }
}

/// Commands of a cluster in which a policy applies to an existing queue on node 2.
fn migration_commands() -> Vec<Command> {
    vec![
        Command::CreateVhost { name: "/".to_owned() },
        with_flag(queue("q"), "durable"),
        bind("amq.direct", to_queue("q"), "k"),
        mirror_policy("^q"),
        Command::StartMigration { id: QueueId(1) },
    ]
}

fn migrated_topology(node: u16) -> Topology {
    let mut topology = topology_on(node);
    for command in migration_commands() {
        topology.apply_from(2, command).unwrap();
        topology.apply_policies();
    }
    topology
}

/// Returns the ID, the node and the future group of each unreplicated queue, and whether it is a predecessor.
fn unreplicated(topology: &Topology) -> Vec<(u64, u16, u16, bool)> {
    let queues = topology.unreplicated_queues().into_iter();
    let mut queues: Vec<_> = queues.map(|it| (it.entry.id.0, it.node, it.group, it.is_predecessor)).collect();
    queues.sort_unstable();
    queues
}

#[test]
fn the_next_version_moves_durable_queues_to_their_groups_with_their_ids_and_bindings() {
    let mut topology = migrated_topology(1);
    for command in
        [with_flag(queue("plain"), "durable"), bind("amq.fanout", to_queue("plain"), ""), queue("t")]
    {
        topology.apply_from(3, command).unwrap();
    }
    assert_eq!(unreplicated(&topology), [(1, 2, 3, true), (3, 3, 4, false)]);
    let (version, mut rows) = (topology.version(), BTreeMap::new());
    rows.extend(topology.rows().into_iter().map(|row| (row.key(), row)));
    let outcome = topology.apply(Command::RaiseClusterVersion { version: 2 }).unwrap();
    let changed: Vec<_> = outcome.changed_queues.iter().map(|it| (it.id.0, it.home, it.migration)).collect();
    assert_eq!(changed, [(2, Home::Group(3), None), (3, Home::Group(4), None)]);
    assert_eq!(topology.queue("/", "t").unwrap().home, Home::Node(3));
    assert!(unreplicated(&topology).is_empty() && !topology.is_unchanged_since("/", version));
    let mut targets = Vec::new();
    let query = RouteQuery { vhost: "/", exchange: "amq.fanout", keys: &[""], ..RouteQuery::default() };
    topology.route(&query, &mut targets).unwrap();
    assert_eq!(targets, [topology.queue("/", "plain").unwrap().target()]);
    for change in outcome.changes {
        let Change::Put(row) = change else { panic!("{change:?}") };
        rows.insert(row.key(), row);
    }
    let restored =
        Topology::restore(MailboxLayout { node: 1, shards: 2, groups: GROUPS }, rows.into_values());
    assert_eq!(restored.unwrap().all_queues(), topology.all_queues());
}

#[test]
fn a_leaving_node_rejects_new_unreplicated_durable_queues() {
    let (mut topology, leaving) = (migrated_topology(1), RequestingNode { node: 2, is_leaving: true });
    let next = topology.next_queue_id();
    let refusal = topology.apply_from(leaving, with_flag(queue("after"), "durable")).unwrap_err();
    assert_eq!((refusal.code, topology.next_queue_id()), (ReplyCode::PreconditionFailed, next));
    topology.apply(Command::RaiseClusterVersion { version: 2 }).unwrap();
    topology.apply_from(leaving, with_flag(queue("after"), "durable")).unwrap();
}

#[test]
fn a_successor_takes_over_name_and_bindings_and_the_predecessor_stays_on_its_node() {
    let topology = migrated_topology(1);
    let successor = topology.queue("/", "q").unwrap().clone();
    assert_eq!((successor.id, successor.home), (QueueId(2), Home::Group(1 + 2 % GROUPS)));
    assert_eq!(
        successor.migration,
        Some(MigrationState { predecessor: Some((QueueId(1), 2)), is_complete: false })
    );
    assert_eq!(unreplicated(&topology), [(1, 2, 1 + 2 % GROUPS, true)]);
    let mut targets = Vec::new();
    let query = RouteQuery { vhost: "/", exchange: "amq.direct", keys: &["k"], ..RouteQuery::default() };
    topology.route(&query, &mut targets).unwrap();
    assert_eq!(targets, [successor.target()]);
    assert_eq!(topology.queues("/").len(), 1);
}

#[test]
fn no_exchange_keeps_a_route_to_the_predecessor() {
    let kinds = ["x-consistent-hash", "x-modulus-hash", "x-random", "direct", "fanout", "topic", "headers"];
    let mut topology = topology_on(1);
    topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
    topology.apply(with_flag(queue("q"), "durable")).unwrap();
    for kind in kinds {
        for command in [exchange(kind, kind), bind(kind, to_queue("q"), "1"), bind(kind, to_queue("q"), "2")]
        {
            topology.apply(command).unwrap();
        }
    }
    let check_routes = |topology: &Topology, expected: &[_]| {
        for exchange in kinds {
            let mut targets = Vec::new();
            let query = RouteQuery { vhost: "/", exchange, keys: &["1"], ..RouteQuery::default() };
            topology.route(&query, &mut targets).unwrap();
            assert_eq!(targets, expected, "{exchange}");
        }
    };
    topology.apply(mirror_policy("^q")).unwrap();
    topology.apply(Command::StartMigration { id: QueueId(1) }).unwrap();
    let successor = topology.queue("/", "q").unwrap().target();
    assert_ne!(successor.id, QueueId(1));
    check_routes(&topology, &[successor]);
    topology.apply(Command::DeleteQueueById { id: successor.id }).unwrap();
    check_routes(&topology, &[]);
}

#[test]
fn only_eligible_queues_are_migrated_and_only_once() {
    let mut topology = topology_on(1);
    let with = |name: &str, key: &str, value: AMQPValue| {
        with_flag(queue_with(name, table(&[(key, value)])), "durable")
    };
    for command in [
        Command::CreateVhost { name: "/".to_owned() },
        queue("transient"),
        with_flag(queue("exclusive"), "exclusive"),
        with("priorities", "x-max-priority", AMQPValue::LongInt(127)),
        with("many priorities", "x-max-priority", AMQPValue::LongInt(128)),
        with("ids", "x-message-deduplication", AMQPValue::Boolean(true)),
        with_flag(queue("plain"), "durable"),
        with_flag(queue("other"), "durable"),
        mirror_policy("^[^o]"),
        with_flag(queue("new"), "durable"),
    ] {
        topology.apply(command).unwrap();
    }
    let eligible = ["transient", "priorities", "plain"];
    for queue in topology.all_queues() {
        let outcome = topology.apply(Command::StartMigration { id: queue.id }).unwrap();
        assert_eq!(outcome.created, eligible.contains(&&*queue.name), "{}", queue.name);
        assert!(!topology.apply(Command::StartMigration { id: queue.id }).unwrap().created, "only once");
    }
}

#[test]
fn successor_and_predecessor_are_restored_from_rows() {
    let topology = migrated_topology(1);
    let again =
        Topology::restore(MailboxLayout { node: 1, shards: 2, groups: GROUPS }, topology.rows().into_iter());
    let again = again.unwrap();
    assert_eq!(again.all_queues(), topology.all_queues());
    assert_eq!(unreplicated(&again), unreplicated(&topology));
    assert_eq!(again.rows(), topology.rows());
}

#[test]
fn a_migration_is_completed_once() {
    let mut topology = migrated_topology(1);
    let outcome = topology.apply(Command::CompleteMigration { id: QueueId(2) }).unwrap();
    assert_eq!((outcome.changed_queues.len(), outcome.changes.len()), (1, 1));
    assert!(topology.queue("/", "q").unwrap().migration.is_some_and(|migration| migration.is_complete));
    assert_eq!(unreplicated(&topology).len(), 1, "messages may have been published to its ID since");
    for id in [1, 2, 9] {
        let outcome = topology.apply(Command::CompleteMigration { id: QueueId(id) }).unwrap();
        assert!(outcome.changes.is_empty(), "{id}");
    }
}

#[test]
fn a_deletion_that_a_migration_has_overtaken_leaves_the_successor() {
    let mut topology = migrated_topology(1);
    topology.apply(Command::DeleteQueueById { id: QueueId(1) }).unwrap();
    assert!(unreplicated(&topology).is_empty());
    assert!(topology.queue("/", "q").unwrap().migration.is_some_and(|migration| migration.is_complete));
}

#[test]
fn a_predecessor_is_deleted_with_its_successor() {
    for command in
        [Command::DeleteQueueById { id: QueueId(2) }, Command::DeleteVhost { name: "/".to_owned() }]
    {
        let mut topology = migrated_topology(1);
        topology.apply(command).unwrap();
        assert!(topology.all_queues().is_empty() && unreplicated(&topology).is_empty());
    }
}

#[test]
fn a_migration_ends_when_the_old_node_is_forgotten() {
    let mut topology = migrated_topology(1);
    topology.apply(Command::ForgetNode { node: 2 }).unwrap();
    let successor = topology.queue("/", "q").unwrap();
    assert_eq!(successor.migration, Some(MigrationState { predecessor: None, is_complete: true }));
    assert!(matches!(successor.home, Home::Group(_)));
    assert_eq!(topology.all_queues().len(), 1);
}

#[test]
fn a_predecessor_that_all_members_have_copied_outlasts_its_node() {
    let mut topology = migrated_topology(1);
    assert_eq!(topology.apply(Command::KeepPredecessors).unwrap().changes.len(), 1);
    assert!(topology.apply(Command::KeepPredecessors).unwrap().changes.is_empty());
    topology.apply(Command::ForgetNode { node: 2 }).unwrap();
    assert_eq!(unreplicated(&topology), [(1, 0, 3, true)]);
}

#[test]
fn a_stopped_node_takes_only_its_transient_predecessors_along() {
    let mut topology = migrated_topology(1);
    for command in [queue("t"), exchange("x", "fanout"), bind("x", to_queue("t"), "")] {
        topology.apply_from(2, command).unwrap();
    }
    let predecessor = topology.queue("/", "t").unwrap().id;
    topology.apply(mirror_policy("")).unwrap();
    topology.apply(Command::StartMigration { id: predecessor }).unwrap();
    topology.apply(Command::DeleteTransientQueues { node: 2 }).unwrap();
    assert!(topology.queue("/", "q").unwrap().migration.is_some_and(|migration| !migration.is_complete));

    let layout = MailboxLayout { node: 1, shards: 2, groups: GROUPS };
    let mut restored = Topology::restore(layout, topology.rows().into_iter()).unwrap();
    assert_eq!(restored.all_queues(), topology.all_queues());
    let successor = restored.apply(queue("t")).unwrap().queue.unwrap();
    assert_eq!(successor.migration, Some(MigrationState { predecessor: None, is_complete: true }));
    assert!(!successor.durable && successor.target().durable);
    let mut targets = Vec::new();
    let query = RouteQuery { vhost: "/", exchange: "x", keys: &[""], ..RouteQuery::default() };
    restored.route(&query, &mut targets).unwrap();
    assert_eq!(targets, [successor.target()]);
}
