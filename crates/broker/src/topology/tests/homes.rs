//! Tests of the homes of queues, which must be the same on every node.

use amq_protocol::types::AMQPValue;

use crate::ids::{Home, QueueId, group_of};
use crate::role::QueueRole;

use super::*;

const GROUPS: u16 = 4;

fn topology_on(node: u16) -> Topology {
    let mut topology = Topology::new(MailboxLayout { node, shards: 2, groups: GROUPS });
    topology.apply(Command::RaiseClusterVersion { version: versions::NEWEST }).unwrap();
    topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
    topology
}

fn durable_queue(name: &str) -> Command {
    with_flag(queue(name), "durable")
}

fn quorum_queue(name: &str) -> Command {
    with_flag(queue_with(name, table(&[("x-queue-type", string("quorum"))])), "durable")
}

fn id_and_home(topology: &Topology, name: &str) -> (u64, Home) {
    let queue = topology.queue("/", name).unwrap();
    (queue.id.0, queue.home)
}

#[test]
fn a_transient_queue_is_on_the_declaring_node() {
    let mut topology = topology_on(2);
    topology.apply_from(3, queue("theirs")).unwrap();
    topology.apply(queue("ours")).unwrap();
    assert_eq!(id_and_home(&topology, "theirs").1, Home::Node(3));
    assert_eq!(id_and_home(&topology, "ours").1, Home::Node(2));
    topology.apply_from(1, queue("theirs")).unwrap();
    assert_eq!(
        id_and_home(&topology, "theirs").1,
        Home::Node(3),
        "redeclaring on another node does not move the queue"
    );
    let layout = MailboxLayout { node: 2, shards: 2, groups: GROUPS };
    let shard = |name| topology.queue("/", name).unwrap().shard;
    assert_eq!(shard("theirs"), layout.mailbox_of(Home::Node(3), QueueId(1)));
    assert!(shard("ours") < 2 && shard("theirs") >= 2 + GROUPS);
}

#[test]
fn a_later_policy_leaves_a_transient_queue_on_its_node() {
    let mut topology = topology_on(1);
    topology.apply(queue("q")).unwrap();
    let definition = table(&[("ha-mode", string("all"))]);
    let spec = PolicySpec { definition, ..PolicySpec::default() };
    let (vhost, scope) = ("/".to_owned(), PolicyScope::User);
    topology.apply(Command::SetPolicy { vhost, scope, name: "p".to_owned(), spec }).unwrap();
    let queue = topology.queue("/", "q").unwrap();
    assert_eq!(queue.home, Home::Node(1));
    assert!(queue.policy_problems(Some(1))[0].contains("was declared before the policy applied"));
}

#[test]
fn new_queues_avoid_unavailable_groups_unless_all_are() {
    let mut topology = topology_on(1);
    let mut declare =
        |unavailable: &[u16], name| topology.avoiding_groups(unavailable, |it| declare_in_group(it, name));
    assert_eq!(["a", "b", "c"].map(|name| declare(&[1, 2, 4], name)), [Home::Group(3); 3]);
    assert_ne!(declare(&[1, 2, 3, 4], "d"), Home::Group(3));
    assert_ne!(declare_in_group(&mut topology, "e"), Home::Group(3));
}

#[test]
fn replicated_queues_belong_to_a_group() {
    let mut topology = topology_on(1);
    topology.apply(quorum_queue("quorum")).unwrap();
    let definition = table(&[("ha-mode", string("all"))]);
    let spec = PolicySpec { pattern: "^ha".to_owned(), definition, ..PolicySpec::default() };
    let (vhost, scope) = ("/".to_owned(), PolicyScope::User);
    topology.apply(Command::SetPolicy { vhost, scope, name: "p".to_owned(), spec }).unwrap();
    topology.apply(durable_queue("durable")).unwrap();
    topology.apply(queue("ha.transient")).unwrap();
    topology.apply(with_flag(queue("ha.auto-delete"), "auto_delete")).unwrap();
    topology.apply(with_flag(durable_queue("ha.exclusive"), "exclusive")).unwrap();
    let delayed_exchange =
        exchange_with("x", "x-delayed-message", table(&[("x-delayed-type", string("fanout"))]));
    topology.apply(with_flag(delayed_exchange, "durable")).unwrap();
    for name in ["quorum", "durable", "ha.transient", "ha.auto-delete"] {
        let (id, home) = id_and_home(&topology, name);
        assert_eq!(home, Home::Group(1 + u16::try_from(id).unwrap() % GROUPS), "{name}");
    }
    assert_eq!(id_and_home(&topology, "ha.exclusive").1, Home::Node(1));
    let waiting_queue = topology.exchange("/", "x").unwrap().waiting_queue.clone().unwrap();
    assert!(matches!(waiting_queue.home, Home::Group(_)) && waiting_queue.shard >= 2);
}

fn declare_in_group(topology: &mut Topology, name: &str) -> Home {
    topology.apply(quorum_queue(name)).unwrap();
    let (id, home) = id_and_home(topology, name);
    assert_eq!(Some(home), group_of(QueueId(id), GROUPS).map(Home::Group));
    home
}

#[test]
fn a_new_queue_goes_to_the_group_with_the_fewest_queues() {
    let mut topology = topology_on(1);
    let mut homes = Vec::new();
    // Each application declares as many queues as there are groups, of which only one is replicated.
    for application in 0..2 * GROUPS {
        homes.push(declare_in_group(&mut topology, &format!("work{application}")));
        for reply in 1..GROUPS {
            topology.apply(queue(&format!("reply{application}.{reply}"))).unwrap();
        }
    }
    for group in 1..=GROUPS {
        assert_eq!(homes.iter().filter(|home| **home == Home::Group(group)).count(), 2, "{homes:?}");
    }
    let (id, freed) = id_and_home(&topology, "work2");
    topology.apply(Command::DeleteQueueById { id: QueueId(id) }).unwrap();
    let layout = MailboxLayout { node: 2, shards: 2, groups: GROUPS };
    let mut restored = Topology::restore(layout, topology.rows().into_iter()).unwrap();
    assert_eq!(declare_in_group(&mut topology, "new"), freed);
    assert_eq!(declare_in_group(&mut restored, "new"), freed);
}

#[test]
fn the_first_queues_of_equal_applications_are_in_different_groups() {
    let mut topology = topology_on(1);
    let homes: Vec<_> =
        (0..32 * GROUPS).map(|at| declare_in_group(&mut topology, &format!("q{at}"))).collect();
    for group in 1..=GROUPS {
        let first_queues = homes.iter().step_by(GROUPS.into()).filter(|home| **home == Home::Group(group));
        assert!((1..16).contains(&first_queues.count()), "{homes:?}");
    }
}

#[test]
fn a_group_needs_the_most_replicas_that_an_argument_or_a_policy_asks_for() {
    let mut topology = topology_on(1);
    let arguments =
        table(&[("x-queue-type", string("quorum")), ("x-quorum-initial-group-size", AMQPValue::LongInt(5))]);
    let queue = topology.apply(with_flag(queue_with("q", arguments), "durable")).unwrap().queue.unwrap();
    let group = group_of(queue.id, GROUPS).unwrap();
    assert_eq!([group, group + 1].map(|group| topology.requested_replicas(group)), [5, 0]);
    for (size, expected) in [(7, 7), (3, 5)] {
        let definition = table(&[("target-group-size", AMQPValue::LongInt(size))]);
        let spec = PolicySpec { pattern: "q".to_owned(), definition, ..PolicySpec::default() };
        let (vhost, scope) = ("/".to_owned(), PolicyScope::User);
        topology.apply(Command::SetPolicy { vhost, scope, name: "p".to_owned(), spec }).unwrap();
        assert_eq!(topology.requested_replicas(group), expected);
    }
    topology.apply(Command::DeleteQueueById { id: queue.id }).unwrap();
    assert_eq!(topology.requested_replicas(group), 0);
}

#[test]
fn without_groups_all_queues_are_local() {
    let mut fixture = TestTopology::new();
    fixture.apply(quorum_queue("q"));
    assert_eq!(id_and_home(&fixture.topology, "q"), (1, Home::Node(1)));
    assert_eq!(fixture.topology.queue("/", "q").unwrap().shard, 1);
}

/// Returns the topology of a single node after it has created a cluster.
fn grown_from(commands: impl IntoIterator<Item = Command>) -> Topology {
    let mut alone = TestTopology::new();
    let mut changes = Vec::new();
    for command in commands {
        changes.extend(alone.apply(command).changes);
    }
    let rows = changes.into_iter().filter_map(|change| match change {
        Change::Put(row) => Some(row),
        Change::Delete(_) => None,
    });
    let rows = rows.chain([Row::Vhost { name: "/".to_owned() }, Row::ClusterVersion(versions::NEWEST)]);
    Topology::restore(MailboxLayout { node: 1, shards: 2, groups: GROUPS }, rows).unwrap()
}

#[test]
fn queues_of_a_single_node_get_homes_when_it_joins_a_cluster() {
    let grown = grown_from([quorum_queue("quorum"), durable_queue("classic")]);
    assert_eq!(id_and_home(&grown, "quorum"), (1, Home::Group(2)));
    assert_eq!(id_and_home(&grown, "classic"), (2, Home::Group(3)));
}

#[test]
fn transient_queues_are_deleted_with_their_node() {
    let mut topology = topology_on(1);
    let exclusive = |name: &str, owner| match with_flag(queue(name), "exclusive") {
        Command::DeclareQueue { vhost, name, arguments, .. } => Command::DeclareQueue {
            vhost,
            name,
            generated: false,
            passive: false,
            durable: false,
            exclusive: true,
            auto_delete: false,
            arguments,
            owner,
            restored_below: 0,
            is_relaxed: false,
        },
        other => other,
    };
    topology.apply_from(2, durable_queue("durable")).unwrap();
    topology.apply_from(2, queue("transient")).unwrap();
    topology.apply_from(2, exclusive("exclusive", crate::ids::connection_id_base(2, 1) + 1)).unwrap();
    topology.apply_from(2, quorum_queue("quorum")).unwrap();
    topology.apply_from(1, queue("ours")).unwrap();
    topology.apply_from(2, bind("amq.fanout", to_queue("transient"), "")).unwrap();
    let outcome = topology.apply_from(1, Command::DeleteTransientQueues { node: 2 }).unwrap();
    let gone: Vec<_> = outcome.deleted_queues.iter().map(|queue| queue.name.to_string()).collect();
    assert_eq!(gone, ["transient", "exclusive"]);
    assert!(topology.bindings("/").is_empty());
    for name in ["durable", "quorum", "ours"] {
        assert!(topology.queue("/", name).is_some(), "{name}");
    }
    let outcome = topology.apply_from(1, Command::ForgetNode { node: 2 }).unwrap();
    assert!(outcome.deleted_queues.is_empty());
}

#[test]
fn the_delayed_messages_of_an_auto_delete_exchange_outlive_a_forgotten_node() {
    let mut topology = topology_on(1);
    let delayed = Command::DeclareExchange {
        vhost: "/".to_owned(),
        name: "later".to_owned(),
        kind: "x-delayed-message".to_owned(),
        passive: false,
        durable: false,
        auto_delete: true,
        internal: false,
        arguments: table(&[("x-delayed-type", string("fanout"))]),
    };
    for command in [delayed, queue("q"), bind("later", to_queue("q"), "")] {
        topology.apply_from(2, command).unwrap();
    }
    topology.apply_from(1, Command::ForgetNode { node: 2 }).unwrap();
    let left: Vec<_> = topology.all_queues().iter().map(|queue| (queue.role, queue.home)).collect();
    assert!(matches!(left[..], [(QueueRole::Orphan, Home::Group(_))]), "{left:?}");
}

#[test]
fn the_internal_queues_of_exchanges_are_replicated() {
    let delayed = |name| {
        let arguments =
            table(&[("x-delayed-type", string("fanout")), ("x-transaction-check-queue", string("checks"))]);
        exchange_with(name, "x-delayed-message", arguments)
    };
    let mut topology = grown_from([with_flag(delayed("grown"), "durable")]);
    topology.apply_from(2, delayed("new")).unwrap();
    let homes: Vec<_> = topology.all_queues().iter().map(|queue| queue.home).collect();
    assert!(homes.len() == 4 && homes.iter().all(|home| matches!(home, Home::Group(_))), "{homes:?}");
}
