//! Queues declared on one node and used on another.

use std::time::Duration;

use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, Connection};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::nodes::Nodes;
use super::partitions::nodes_on_network;
use crate::support::lapin_client;

/// Time limit for each step.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn open(address: &str) -> (Connection, Channel) {
    let uri = format!("amqp://guest:guest@{address}/%2f");
    // Separately, so that a timeout says whether the node does not listen or does not answer.
    let listening = async {
        while tokio::net::TcpStream::connect(address).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, listening).await.expect("the node listens");
    let opening = async {
        loop {
            if let Ok(connection) = lapin_client::connect(&uri).await {
                let channel = connection.create_channel().await.expect("a channel");
                channel.confirm_select(ConfirmSelectOptions::default()).await.expect("confirms");
                return (connection, channel);
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, opening).await.expect("the node accepts clients")
}

/// Declares a replicated queue; returns its message count.
pub(super) async fn declare(channel: &Channel, name: &str) -> u32 {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let declared = timeout(TIMEOUT, channel.queue_declare(name.into(), options, arguments)).await;
    declared.expect("an answer in time").expect("a queue").message_count()
}

/// Publishes a message; returns whether it was confirmed.
pub(super) async fn is_confirmed(channel: &Channel, queue: &str) -> bool {
    let options = BasicPublishOptions::default();
    let properties = BasicProperties::default().with_delivery_mode(2);
    let published = channel.basic_publish("".into(), queue.into(), options, b"kept", properties).await;
    let confirm = timeout(TIMEOUT, published.expect("it can be published")).await;
    matches!(confirm.expect("an answer in time"), Ok(Confirmation::Ack(_)))
}

#[test]
fn a_declared_queue_is_known_on_all_nodes() {
    // Clients connect while the nodes are still forming the cluster.
    let nodes = Nodes::on_loopback(3);
    Runtime::new().expect("a runtime").block_on(async {
        let (_one, declaring) = open(&nodes.addresses()[0]).await;
        for round in 0..100 {
            let name = format!("fresh-{round}");
            assert_eq!(declare(&declaring, &name).await, 0);
            let (_other, publishing) = open(&nodes.addresses()[1 + round % 2]).await;
            assert!(is_confirmed(&publishing, &name).await);
            assert_eq!(declare(&declaring, &name).await, 1, "{name} must have the confirmed message");
        }
    });
}

#[test]
fn an_isolated_node_does_not_confirm_messages_to_unknown_queues() {
    let Some(mut nodes) = nodes_on_network(3) else { return };
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.addresses();
    let (_cut_off, publishing) = runtime.block_on(open(&addresses[2]));
    let (_majority, declaring) = runtime.block_on(open(&addresses[0]));
    runtime.block_on(declare(&declaring, "before"));
    nodes.await_healthy();
    nodes.network().cut(&[2], &[0, 1]);
    runtime.block_on(async {
        declare(&declaring, "after").await;
        assert!(!is_confirmed(&publishing, "after").await, "no queue has the message");
    });
    nodes.network().heal().expect("the cuts are removed");
    nodes.await_healthy();
    runtime.block_on(async {
        assert!(is_confirmed(&publishing, "after").await);
        assert_eq!(declare(&declaring, "after").await, 1);
        // The node knows now that this queue does not exist, so it confirms the unroutable message, as
        // RabbitMQ does.
        assert!(is_confirmed(&publishing, "nowhere").await);
    });
}

/// Binds a new queue while a node is paused, then publishes through that node. Returns the number of confirmed
/// messages.
async fn publish_through_paused_node(
    nodes: &Nodes,
    (paused, pause): (usize, Duration),
    (declaring, publishing): (&Channel, &Channel),
    queue: &str,
) -> u32 {
    declare(declaring, queue).await;
    nodes.signal(paused, "STOP");
    let continued = async {
        sleep(pause).await;
        nodes.signal(paused, "CONT");
    };
    let published = async {
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        let binding = declaring.queue_bind(queue.into(), "amq.fanout".into(), "".into(), options, arguments);
        timeout(TIMEOUT, binding).await.expect("an answer in time").expect("a binding");
        let mut confirms = Vec::new();
        for _ in 0..10 {
            let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
            let published =
                publishing.basic_publish("amq.fanout".into(), "".into(), options, b"kept", properties);
            confirms.push(published.await.expect("it can be published"));
        }
        let mut confirmed = 0;
        for confirm in confirms {
            let confirm = timeout(TIMEOUT, confirm).await.expect("an answer in time");
            confirmed += u32::from(matches!(confirm, Ok(Confirmation::Ack(_))));
        }
        confirmed
    };
    tokio::join!(continued, published).1
}

#[test]
fn a_node_confirms_no_message_that_a_new_binding_has_missed() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.addresses();
    let (_one, declaring) = runtime.block_on(open(&addresses[0]));
    let (_other, publishing) = runtime.block_on(open(&addresses[2]));
    for (round, pause_ms) in [2500, 300, 2500, 300, 5000].into_iter().enumerate() {
        nodes.await_healthy();
        let (queue, pause) = (format!("new-{round}"), Duration::from_millis(pause_ms));
        runtime.block_on(async {
            let channels = (&declaring, &publishing);
            let confirmed = publish_through_paused_node(&nodes, (2, pause), channels, &queue).await;
            let stored = declare(&declaring, &queue).await;
            assert!(stored >= confirmed, "{confirmed} messages confirmed, {stored} in the queue: {queue}");
        });
    }
}

#[test]
fn a_node_commits_no_message_that_a_new_binding_has_missed() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.addresses();
    let (_one, declaring) = runtime.block_on(open(&addresses[0]));
    nodes.await_healthy();
    runtime.block_on(async {
        let (other, _) = open(&addresses[2]).await;
        let publishing = other.create_channel().await.expect("a channel");
        publishing.tx_select().await.expect("transactions");
        declare(&declaring, "new").await;
        nodes.signal(2, "STOP");
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        let binding = declaring.queue_bind("new".into(), "amq.fanout".into(), "".into(), options, arguments);
        timeout(TIMEOUT, binding).await.expect("an answer in time").expect("a binding");
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        let published =
            publishing.basic_publish("amq.fanout".into(), "".into(), options, b"kept", properties);
        published.await.expect("it can be published");
        let committed = publishing.tx_commit();
        nodes.signal(2, "CONT");
        let committed = timeout(TIMEOUT, committed).await.expect("an answer in time");
        let stored = declare(&declaring, "new").await;
        assert_eq!(stored, u32::from(committed.is_ok()), "{committed:?}");
    });
}

#[test]
fn declarations_wait_for_nodes_that_only_reach_a_third_one() {
    let Some(mut nodes) = nodes_on_network(3) else { return };
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.addresses();
    let (_one, declaring) = runtime.block_on(open(&addresses[0]));
    let (_other, publishing) = runtime.block_on(open(&addresses[2]));
    runtime.block_on(declare(&declaring, "before"));
    nodes.await_healthy();
    nodes.network().cut(&[0], &[2]);
    // Until the second node leads everything.
    std::thread::sleep(Duration::from_secs(6));
    for round in 0..5 {
        let queue = format!("new-{round}");
        runtime.block_on(async {
            let channels = (&declaring, &publishing);
            let pause = (2, Duration::from_millis(300));
            let confirmed = publish_through_paused_node(&nodes, pause, channels, &queue).await;
            let stored = declare(&declaring, &queue).await;
            assert!(stored >= confirmed, "{confirmed} messages confirmed, {stored} in the queue: {queue}");
            assert!(confirmed > 0, "the node is up to date again soon");
        });
    }
}
