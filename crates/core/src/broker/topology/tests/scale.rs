//! Tests with many queues and bindings. Quadratic cost would take minutes here.

use crate::broker::ids::QueueId;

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
