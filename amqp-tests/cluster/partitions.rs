//! Cut and slow connections between nodes.

use std::time::Duration;

use super::load::Load;
use super::network::Network;
use super::nodes::Nodes;
use super::rounds;

/// Longer than all timeouts between nodes.
const FAULT_DURATION: Duration = Duration::from_secs(4);

/// Starts nodes on a virtual network. Returns `None` and prints a note if that is not possible.
pub(super) fn nodes_on_network(count: usize) -> Option<Nodes> {
    let network = Network::new(count);
    if let Err(reason) = &network {
        crate::support::skip::skip(&format!("it needs network namespaces ({reason})"));
    }
    network.ok().map(Nodes::on_network)
}

/// Name of a fault, and the function that injects it.
type Fault<'a> = (&'static str, &'a dyn Fn(&Network));

/// Runs clients while the faults are injected one after another. Each ends before the next one starts.
fn run_with_faults(nodes: &mut Nodes, faults: &[Fault<'_>]) {
    let mut load = Load::on(nodes);
    for (name, fault) in std::iter::repeat_n(faults, rounds()).flatten() {
        load.fault(name);
        fault(nodes.network());
        load.await_progress();
        std::thread::sleep(FAULT_DURATION);
        nodes.network().heal().expect("the cuts are removed");
        load.await_progress();
        load.await_healthy(nodes);
    }
    load.finish();
}

#[test]
fn confirmed_messages_survive_isolated_nodes() {
    let Some(mut nodes) = nodes_on_network(3) else { return };
    run_with_faults(
        &mut nodes,
        &[
            ("node 1 is unplugged", &|network| network.unplug(0)),
            ("node 2 is unplugged", &|network| network.unplug(1)),
            // Clients still reach this node.
            ("node 3 is cut off from the others", &|network| network.cut(&[2], &[0, 1])),
            ("node 1 is cut off from the others", &|network| network.cut(&[0], &[1, 2])),
        ],
    );
}

#[test]
fn confirmed_messages_survive_cuts_between_two_nodes() {
    let Some(mut nodes) = nodes_on_network(3) else { return };
    let one_way = |network: &Network, from, to: &[usize]| {
        to.iter().for_each(|to| network.cut_one_way(from, *to).expect("a cut"));
    };
    run_with_faults(
        &mut nodes,
        &[
            ("nodes 1 and 2 do not reach each other", &|network| network.cut(&[0], &[1])),
            ("nodes 2 and 3 do not reach each other", &|network| network.cut(&[1], &[2])),
            ("packets from node 1 are lost", &|network| one_way(network, 0, &[1, 2])),
            ("packets to node 2 are lost", &|network| {
                one_way(network, 0, &[1]);
                one_way(network, 2, &[1]);
            }),
            ("packets from node 3 to node 1 are lost", &|network| one_way(network, 2, &[0])),
        ],
    );
}

#[test]
#[ignore = "long"]
fn confirmed_messages_survive_a_flapping_connection() {
    let Some(mut nodes) = nodes_on_network(3) else { return };
    let flap = |network: &Network, index: usize| {
        let others: Vec<_> = (0..3).filter(|other| *other != index).collect();
        for times in 1..12 {
            network.cut(&[index], &others);
            std::thread::sleep(Duration::from_millis(150 * times % 900));
            network.heal().expect("the cuts are removed");
            std::thread::sleep(Duration::from_millis(250 * times % 700));
        }
    };
    run_with_faults(
        &mut nodes,
        &[
            ("the connection of node 1 flaps", &|network| flap(network, 0)),
            ("the connection of node 3 flaps", &|network| flap(network, 2)),
        ],
    );
}

#[test]
#[ignore = "long"]
fn confirmed_messages_survive_slow_connections() {
    let Some(mut nodes) = nodes_on_network(3) else { return };
    run_with_faults(
        &mut nodes,
        &[
            ("the connection of node 1 is slow", &|network| network.slow(0)),
            ("the connection of node 2 is slow", &|network| network.slow(1)),
            ("all connections are slow", &|network| (0..3).for_each(|index| network.slow(index))),
        ],
    );
}

#[test]
#[ignore = "long"]
fn confirmed_messages_survive_a_partition_of_five_nodes() {
    let Some(mut nodes) = nodes_on_network(5) else { return };
    run_with_faults(
        &mut nodes,
        &[
            ("nodes 1 and 2 are separated", &|network| network.cut(&[0, 1], &[2, 3, 4])),
            ("nodes 4 and 5 are separated", &|network| network.cut(&[3, 4], &[0, 1, 2])),
        ],
    );
}
