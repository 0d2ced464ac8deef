//! Returns and refusals of messages for queues on other nodes.

use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use crate::publishers::returns::expect_lapin_to_pair_returns;
use crate::support::wire::*;
use crate::topology::deletion::race_publishes_with_deletions;

// behaviours 406, 409, 412
#[test]
fn a_publish_to_another_node_is_stored_returned_or_counted() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let addresses = nodes.addresses();
    let connect = |index: usize| Dial::to(&addresses[index]).open();
    for kind in ["classic", "quorum"] {
        connect(0).channel(1).queue_declare(kind).durable().arg("x-queue-type", kind).ok();
        expect_lapin_to_pair_returns(&addresses[1], kind, 2);
        race_publishes_with_deletions(&connect(0), &connect(1), kind);
    }

    connect(0).channel(1).queue_declare("transient").ok();
    expect_lapin_to_pair_returns(&addresses[1], "transient", 1);

    let conn = connect(1);
    let ch = conn.channel(1);
    // The queue of a killed node would be deleted at once. That of a paused node is unavailable for ten seconds.
    nodes.signal(0, "STOP");
    (0..5).for_each(|_| ch.put("transient", "m"));
    let api = HttpApi::at(&nodes.management()[1]);
    let refused = || api.get("/nodes/node2").1["publishes_refused"]["queue_unavailable"].as_u64();
    eventually("the count of the refusals", || refused().filter(|count| *count == 5));
    nodes.await_log(1, "queue=\"transient\" reason=\"queue_unavailable\"");
}
