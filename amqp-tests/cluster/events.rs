//! Events about nodes, and about queues that are deleted by the broker, from every node.

use std::time::Duration;

use lapin::Channel;
use lapin::options::{BasicGetOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use tokio::runtime::Runtime;

use super::declarations::{declare, open};
use super::nodes::Nodes;

/// Reads events until `event` arrives with this header value; returns the number of other events with that
/// value.
async fn await_event(channel: &Channel, event: &str, (header, value): (&str, &str)) -> usize {
    let mut other_events = 0;
    for _ in 0..3000 {
        let options = BasicGetOptions { no_ack: true };
        let Some(got) = channel.basic_get("events".into(), options).await.expect("an answer") else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let headers = got.properties.headers().as_ref().map(|headers| headers.inner().get(header).cloned());
        let is_expected = headers.flatten() == Some(AMQPValue::LongString(value.into()));
        if is_expected && got.routing_key.as_str() == event {
            return other_events;
        }
        other_events += usize::from(is_expected);
    }
    panic!("no event {event} for {value}");
}

#[test]
fn events_report_stopped_nodes_and_expired_queues() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let (_connection, channel) = runtime.block_on(open(&nodes.addresses()[0]));
    nodes.await_healthy();
    runtime.block_on(async {
        declare(&channel, "events").await;
        let (exchange, arguments) = ("amq.rabbitmq.event", FieldTable::default());
        for key in ["queue.deleted", "node.#"] {
            let bound = channel.queue_bind(
                "events".into(),
                exchange.into(),
                key.into(),
                QueueBindOptions::default(),
                arguments.clone(),
            );
            bound.await.expect("a binding");
        }
        for (index, kind) in [(1, "classic"), (2, "quorum")] {
            let (_other, declaring) = open(&nodes.addresses()[index]).await;
            let mut arguments = FieldTable::default();
            arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
            arguments.insert("x-expires".into(), AMQPValue::LongInt(200));
            let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
            declaring.queue_declare(kind.into(), options, arguments).await.expect("a queue");
            assert_eq!(await_event(&channel, "queue.deleted", ("name", kind)).await, 0);
        }
    });
    nodes.kill(2);
    runtime.block_on(await_event(&channel, "node.down", ("node", "node3")));
    nodes.start_node(2);
    runtime.block_on(await_event(&channel, "node.up", ("node", "node3")));
}
