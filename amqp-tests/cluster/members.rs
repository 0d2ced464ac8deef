//! Nodes that create, join and return to a cluster.

use tokio::runtime::Runtime;

use super::declarations::{declare, is_confirmed, open};
use super::http_api::eventually;
use super::load::Load;
use super::nodes::Nodes;

#[test]
fn one_cluster_is_created_whatever_the_order_of_the_seeds() {
    // Each node lists the seeds in another order.
    let mut nodes = Nodes::not_started(3);
    nodes.start_node(0);
    nodes.await_log(0, "waiting for other nodes before creating a cluster");
    nodes.start_node(2);
    nodes.await_log(2, "if none exists, this seed creates it");
    nodes.start_node(1);
    Load::on(&mut nodes).finish();
    let created = (0..3).filter(|index| nodes.log_of(*index).contains("created a cluster")).count();
    assert_eq!(created, 1);
}

/// Publishes to a replicated queue. Returns the number of earlier messages.
async fn publish(address: &str) -> u32 {
    let (_connection, channel) = open(address).await;
    let messages = declare(&channel, "kept").await;
    assert!(is_confirmed(&channel, "kept").await);
    messages
}

#[test]
fn nodes_find_each_other_after_all_have_moved() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let runtime = Runtime::new().expect("a runtime");
    assert_eq!(runtime.block_on(publish(&nodes.addresses()[0])), 0);
    (0..3).for_each(|index| nodes.kill(index));
    nodes.change_addresses();
    (0..3).for_each(|index| nodes.start_node(index));
    assert_eq!(runtime.block_on(publish(&nodes.addresses()[1])), 1);
    nodes.await_healthy();
}

#[test]
fn the_last_node_continues_alone_by_command() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let runtime = Runtime::new().expect("a runtime");
    assert_eq!(runtime.block_on(publish(&nodes.addresses()[2])), 0);
    nodes.kill(0);
    let refused = nodes.command(2, &["continue-alone"]).expect_err("two of three nodes are up");
    assert!(refused.contains("a majority of the nodes is up"), "{refused}");
    nodes.kill(1);
    // The control socket also opens without a majority.
    nodes.kill(2);
    nodes.start_node(2);
    eventually("the control socket", || nodes.command(2, &["status"]).ok());
    let text = nodes.command(2, &["continue-alone"]).expect("no other node is up");
    assert!(text.contains("node3 continues alone"), "{text}");
    assert_eq!(runtime.block_on(publish(&nodes.addresses()[2])), 1);
    // A lost node cannot return with its old data, but can join again.
    nodes.start_node(0);
    assert!(!nodes.await_end(0).success(), "the node must end with an error");
    nodes.kill(2);
    nodes.start_node(2);
    // The first seed creates a new cluster if it has no data and no member answers.
    eventually("the last node", || nodes.command(2, &["status"]).ok());
    for index in [0, 1] {
        nodes.wipe(index);
        nodes.start_node(index);
    }
    nodes.await_healthy();
    assert_eq!(runtime.block_on(publish(&nodes.addresses()[0])), 2);
}
