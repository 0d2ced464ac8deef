//! Tests with many queues and bindings. Quadratic cost would take minutes here, as it has if a change copies more
//! than its own part of the topology.

use crate::exchange::Steps;
use crate::ids::QueueId;

use super::*;

const MANY: usize = 20_000;

#[test]
fn many_queues_on_one_exchange_are_bound_and_deleted() {
    for (source, key) in [("amq.fanout", ""), ("amq.direct", "same"), ("amq.topic", "#"), ("amq.headers", "")]
    {
        let mut fixture = TestTopology::new();
        for n in 0..MANY {
            fixture.apply(queue(&n.to_string()));
            fixture.apply(bind(source, to_queue(&n.to_string()), key));
        }
        assert_eq!(fixture.targets(source, "same").len(), MANY);
        for n in (0..MANY).rev().step_by(2) {
            fixture.apply(unbind(source, to_queue(&n.to_string()), key));
        }
        for n in 0..MANY {
            fixture.delete_queue(&n.to_string());
        }
        assert!(fixture.targets(source, "same").is_empty());
    }
}

#[test]
fn many_bindings_of_one_queue_are_added_and_deleted() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(with_flag(exchange("e", "topic"), "auto_delete"));
    for n in 0..MANY {
        fixture.apply(bind("e", to_queue("q"), &format!("device.{n}.*")));
    }
    assert_eq!(fixture.targets("e", "device.77.up"), ["q"]);
    for n in 0..MANY / 2 {
        fixture.apply(unbind("e", to_queue("q"), &format!("device.{n}.*")));
    }
    assert!(fixture.targets("e", "device.77.up").is_empty());
    fixture.apply(Command::DeleteQueueById { id: QueueId(1) });
    assert!(!fixture.has_exchange("e"));
}

#[test]
fn a_snapshot_keeps_its_objects_and_routes_while_the_topology_changes() {
    let mut fixture = TestTopology::new();
    let sources = ["amq.fanout", "amq.direct", "amq.topic", "amq.headers", "hash"];
    fixture.apply(exchange("hash", "x-consistent-hash"));
    for name in (0..100).map(|n| n.to_string()) {
        fixture.apply(queue(&name));
        sources.iter().for_each(|source| drop(fixture.apply(bind(source, to_queue(&name), "1"))));
    }
    let state = |fixture: &TestTopology| {
        (fixture.topology.rows(), sources.map(|source| fixture.targets(source, "1")))
    };
    let (before, snapshot) = (state(&fixture), TestTopology { topology: fixture.topology.clone() });
    (0..90).for_each(|n| drop(fixture.delete_queue(&n.to_string())));
    fixture.apply(delete_exchange("hash", false));
    assert_eq!(fixture.targets("amq.topic", "1").len(), 10);
    assert_eq!(state(&snapshot), before);
}

#[test]
fn searches_stop_when_their_steps_are_used_up_and_say_so() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    let long = "a.".repeat(61);
    (0..200).for_each(|n| drop(fixture.apply(bind("amq.topic", to_queue("q"), &format!("{long}{n}")))));
    let (topology, key) = (&fixture.topology, format!("a.{}c", "b.".repeat(61)));
    let query = RouteQuery { vhost: "/", exchange: "amq.topic", keys: &[&key], ..RouteQuery::default() };
    let path = topology.explain_route(&query, &Steps::new(1000), &Steps::new(100_000)).unwrap();
    assert!(path.is_complete && path.steps[0].note.as_ref().unwrap().contains("was stopped"), "{path:?}");
    assert!(!topology.explain_route(&query, &Steps::new(2), &Steps::new(0)).unwrap().is_complete);
    assert_eq!(topology.reachable_queues("/", "amq.topic", None, &Steps::new(1000)).unwrap().len(), 1);
    assert_eq!(topology.reachable_queues("/", "amq.topic", None, &Steps::new(100)), None);
}
