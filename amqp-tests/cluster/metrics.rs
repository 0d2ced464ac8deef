//! Prometheus metrics of several nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::declarations::{declare, open};
use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use crate::support::wire;

/// Time limit until all nodes have updated their metrics.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the sum of a metric over all nodes.
pub(super) fn sum(nodes: &Nodes, name: &str) -> f64 {
    let of_node = |address: String| {
        let scrape = ureq::get(format!("http://{address}/metrics")).call().ok()?;
        let text = scrape.into_body().read_to_string().ok()?;
        let is_of = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let values =
            text.lines().filter(is_of).filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        Some(values.sum::<f64>())
    };
    nodes.metrics().into_iter().filter_map(of_node).sum()
}

/// Tools rely on the same node names in all responses.
#[test]
fn node_names_are_the_same_in_all_responses() {
    let nodes = Nodes::on_loopback(3);
    let names = |list: &Value| -> BTreeSet<String> {
        let rows = list.as_array().into_iter().flatten();
        rows.filter_map(|row| row["name"].as_str().map(str::to_owned)).collect()
    };
    for (index, address) in nodes.management().iter().enumerate() {
        let api = HttpApi::at(address);
        let members = eventually("the same three names", || {
            let members = names(&api.get("/cluster").1["nodes"]);
            (members.len() == 3 && names(&api.get("/nodes").1) == members).then_some(members)
        });
        let (_, overview) = api.get("/overview");
        assert_eq!(overview["node"].as_str(), members.iter().nth(index).map(String::as_str));
        assert_eq!(
            overview["cluster_name"],
            HttpApi::at(&nodes.management()[0]).get("/cluster-name").1["name"]
        );
    }
}

// behaviour 260
#[test]
fn metrics_of_all_nodes_add_up() {
    let nodes = Nodes::on_loopback(3);
    Runtime::new().expect("a runtime").block_on(async {
        let mut open_connections = Vec::new();
        for (index, address) in nodes.addresses().iter().enumerate() {
            let (connection, channel) = open(address).await;
            for number in 0..4 {
                declare(&channel, &format!("counted-{number}")).await;
            }
            for number in 0..=index {
                let (queue, options) = (format!("counted-{number}"), BasicPublishOptions::default());
                let properties = BasicProperties::default().with_delivery_mode(2);
                let published =
                    channel.basic_publish("".into(), queue.into(), options, b"m", properties).await;
                published.expect("it can be published").await.expect("it is confirmed");
            }
            open_connections.push((connection, channel));
        }
        let expected = [
            ("rabbitmq_queues", 4.0),
            ("rabbitmq_queue_messages_ready", 6.0),
            ("rabbitmq_connections", 3.0),
            ("rabbitmq_global_messages_received_total", 6.0),
            ("rabbitmq_global_messages_confirmed_total", 6.0),
        ];
        let until = Instant::now() + TIMEOUT;
        loop {
            let response = expected.map(|(name, _)| sum(&nodes, name));
            if response.iter().zip(&expected).all(|(response, (_, value))| (response - value).abs() < 1e-9) {
                return;
            }
            assert!(Instant::now() < until, "{expected:?}: {response:?}");
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    });
}

/// After the loss of a majority, operators compare this metric to find the node with the latest data. A restarted node
/// learns what is committed only from a leader, so the metric must not depend on that.
#[test]
fn the_last_written_index_does_not_fall_when_a_node_restarts_without_a_majority() {
    let mut nodes = Nodes::healthy(3);
    let client = nodes.connect(0);
    let channel = client.channel(1);
    for number in 0..100 {
        channel.queue_declare(format!("q{number}")).durable().ok();
    }
    let written = |nodes: &Nodes| sum(nodes, "rabbitmq_raft_last_written_index");
    (1..3).for_each(|index| nodes.kill(index));
    let before = wire::eventually("the metric", || Some(written(&nodes)).filter(|it| *it > 100.0));
    nodes.kill(0);
    nodes.start_node(0);
    wire::eventually("the same index", || (written(&nodes) >= before).then_some(()));
}
