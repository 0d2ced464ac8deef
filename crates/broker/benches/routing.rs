//! Cost of routing a message when the channel has no cached route.

#![expect(clippy::unwrap_used, reason = "a benchmark may panic")]

use amq_protocol::types::FieldTable;
use divan::counter::ItemsCount;
use divan::{Bencher, black_box};
use warren_broker::ids::MailboxLayout;
use warren_broker::topology::{Command, Destination, RouteQuery, Topology};

const VHOST: &str = "/";
const BINDINGS: usize = 1_000;

fn main() {
    divan::main();
}

#[divan::bench]
fn direct(bencher: Bencher<'_, '_>) {
    let topology = bound_topology("amq.direct", BINDINGS, |index| format!("device.{index}.up"));
    route(bencher, &topology, "amq.direct", 1);
}

#[divan::bench]
fn topic(bencher: Bencher<'_, '_>) {
    let pattern = |index| match index % 4 {
        0 => format!("device.{index}.up"),
        1 => format!("device.{index}.*"),
        2 => format!("*.{index}.up"),
        _ => format!("device.{index}.#"),
    };
    let topology = bound_topology("amq.topic", BINDINGS, pattern);
    route(bencher, &topology, "amq.topic", 1);
}

#[divan::bench(args = [1, 10, 100])]
fn fanout(bencher: Bencher<'_, '_>, queues: usize) {
    let topology = bound_topology("amq.fanout", queues, |_| String::new());
    route(bencher, &topology, "amq.fanout", queues);
}

/// Routes one message for each of `BINDINGS` devices; each must reach `targets` queues.
fn route(bencher: Bencher<'_, '_>, topology: &Topology, exchange: &str, targets: usize) {
    let keys: Vec<_> = (0..BINDINGS).map(|index| format!("device.{index}.up")).collect();
    let mut out = Vec::new();
    bencher.counter(ItemsCount::new(keys.len())).bench_local(|| {
        for key in &keys {
            out.clear();
            let query = RouteQuery { vhost: VHOST, exchange, keys: &[key], ..RouteQuery::default() };
            topology.route(black_box(&query), &mut out).unwrap();
            assert_eq!(black_box(&out).len(), targets);
        }
    });
}

/// Creates a topology with this number of queues, each bound with its own key.
fn bound_topology(exchange: &str, queues: usize, key: impl Fn(usize) -> String) -> Topology {
    let mut topology = Topology::new(MailboxLayout::single_node(2));
    topology.apply(Command::CreateVhost { name: VHOST.to_owned() }).unwrap();
    for index in 0..queues {
        let name = format!("queue-{index}");
        topology.apply(declare(&name)).unwrap();
        topology.apply(bind(exchange, name, key(index))).unwrap();
    }
    topology
}

fn declare(name: &str) -> Command {
    Command::DeclareQueue {
        vhost: VHOST.to_owned(),
        name: name.to_owned(),
        generated: false,
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: FieldTable::default(),
        owner: 1,
        restored_below: 0,
        is_relaxed: false,
    }
}

fn bind(exchange: &str, queue: String, routing_key: String) -> Command {
    Command::Bind {
        vhost: VHOST.to_owned(),
        source: exchange.to_owned(),
        destination: Destination::Queue(queue),
        routing_key,
        arguments: FieldTable::default(),
        owner: 1,
    }
}
