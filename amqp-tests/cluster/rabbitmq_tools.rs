//! RabbitMQ's tools and its metric for unreachable nodes, in a cluster.

use serde_json::json;

use super::metrics::sum;
use super::nodes::Nodes;
use crate::support::container::Container;
use crate::support::wire::eventually;

#[test]
fn another_node_is_not_mistaken_for_this_one_and_unavailable_queues_do_not_look_empty() {
    let mut nodes = Nodes::healthy(3);
    let mut tools = Container::new();
    tools.set("WARREN_NODE__DATA_DIR", &nodes.data_dir(0).display().to_string());
    nodes.connect(2).channel(1).queue_declare("far").durable().arg("x-queue-type", "classic").ok();
    assert_eq!(tools.run("rabbitmqctl -n node2 stop").code, 69);
    assert_eq!(tools.run("rabbitmqctl -s list_queues").out, "far\t0\n");

    nodes.kill(2);
    eventually("both others to miss the node", || {
        (sum(&nodes, "rabbitmq_unreachable_cluster_peers_count") > 1.5).then_some(())
    });
    let status = tools.run("rabbitmqctl cluster_status --formatter json").json();
    assert_eq!(status["running_nodes"], json!(["node1", "node2"]));
    assert_eq!(tools.run("rabbitmq-queues check_if_node_is_quorum_critical").code, 69);

    nodes.kill(1);
    eventually("the queue to be down", || {
        (tools.run("rabbitmqctl -s list_queues").out == "far\t\n").then_some(())
    });
}
