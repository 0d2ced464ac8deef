//! Exclusive, single active and rate-limited consumers on several nodes, also while leaders are killed.

use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt, stream};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
    QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, Consumer};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::load::open;
use super::nodes::Nodes;
use super::{declarations, rounds};

/// One queue per group, so that a killed node leads some of them.
const QUEUES: usize = 4;

/// Time limit for each step.
const TIMEOUT: Duration = Duration::from_secs(30);

fn queue(number: usize) -> String {
    format!("queue-{number}")
}

async fn declare(channel: &Channel, single_active: bool) -> lapin::Result<()> {
    for number in 0..QUEUES {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(single_active));
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        channel.queue_declare(queue(number).as_str().into(), options, arguments).await?;
    }
    Ok(())
}

/// Connects to this node and declares the queues, and retries until the cluster is ready.
async fn connect_and_declare(address: &str, single_active: bool) -> (Connection, Channel) {
    let start_time = Instant::now();
    loop {
        if let Ok(Ok((connection, channel))) = timeout(TIMEOUT, open(address)).await
            && let Ok(Ok(())) = timeout(TIMEOUT, declare(&channel, single_active)).await
        {
            channel.confirm_select(ConfirmSelectOptions::default()).await.expect("confirms");
            return (connection, channel);
        }
        assert!(start_time.elapsed() < TIMEOUT * 2, "the cluster does not start");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn consume(channel: &Channel, number: usize, tag: &str, exclusive: bool) -> lapin::Result<Consumer> {
    let options = BasicConsumeOptions { exclusive, ..BasicConsumeOptions::default() };
    let (queue, tag) = (queue(number), format!("{tag}-{number}"));
    channel.basic_consume(queue.as_str().into(), tag.as_str().into(), options, FieldTable::default()).await
}

async fn publish(channel: &Channel, number: usize, body: &str) {
    let properties = BasicProperties::default().with_delivery_mode(2);
    let (queue, options) = (queue(number), BasicPublishOptions::default());
    let confirm =
        channel.basic_publish("".into(), queue.as_str().into(), options, body.as_bytes(), properties).await;
    let confirm = timeout(TIMEOUT, confirm.expect("the connection is there")).await;
    assert!(confirm.expect("it is confirmed in time").is_ok());
}

/// Waits for this message. Earlier ones may be delivered again before it.
async fn await_message(consumer: &mut Consumer, body: &str) {
    let waiting = async {
        loop {
            let delivery = consumer.next().await.expect("the consumer is active").expect("a delivery");
            delivery.ack(BasicAckOptions::default()).await.expect("it can be acknowledged");
            if delivery.data == body.as_bytes() {
                return;
            }
        }
    };
    timeout(TIMEOUT, waiting).await.expect("the message comes in time");
}

/// Tries to start an exclusive consumer; returns the error text, or another text if there was no error.
async fn try_exclusive_consumer(address: &str, number: usize) -> String {
    let trying = async {
        let (connection, channel) = open(address).await?;
        let consumer = consume(&channel, number, "other", true).await;
        let _ = connection.close(200, "bye".into()).await;
        consumer
    };
    match timeout(TIMEOUT, trying).await {
        Ok(Ok(_)) => "no error".to_owned(),
        Ok(Err(problem)) => problem.to_string(),
        Err(_) => "no answer".to_owned(),
    }
}

#[test]
fn an_exclusive_consumer_stays_exclusive_when_leaders_are_killed() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.addresses();
    let (_connection, channel) = runtime.block_on(connect_and_declare(&addresses[2], false));
    nodes.await_healthy();
    let mut consumers = Vec::new();
    for number in 0..QUEUES {
        consumers.push(runtime.block_on(consume(&channel, number, "own", true)).expect("the first consumer"));
    }
    for round in 0..rounds() * 2 {
        let (victim, other) = if round % 2 == 0 { (0, 1) } else { (1, 0) };
        nodes.kill(victim);
        runtime.block_on(async {
            // At the same time and as early as possible.
            let attempts = (0..QUEUES).map(|number| try_exclusive_consumer(&addresses[other], number));
            for result in futures_util::future::join_all(attempts).await {
                assert!(result.contains("ACCESS_REFUSED") || result.contains("exclusive"), "{result}");
            }
            for (number, consumer) in consumers.iter_mut().enumerate() {
                let body = format!("{round}-{number}");
                publish(&channel, number, &body).await;
                await_message(consumer, &body).await;
            }
        });
        nodes.start_node(victim);
        nodes.await_healthy();
    }
}

#[test]
fn the_single_active_consumer_stays_active_when_leaders_are_killed() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.addresses();
    let (_connection, channel) = runtime.block_on(connect_and_declare(&addresses[2], true));
    let (_waiting_connection, waiting) = runtime.block_on(connect_and_declare(&addresses[1], true));
    nodes.await_healthy();
    let (mut active, mut waiting_consumers) = (Vec::new(), Vec::new());
    runtime.block_on(async {
        waiting.basic_qos(10, BasicQosOptions::default()).await.expect("a prefetch");
        for number in 0..QUEUES {
            let mut consumer = consume(&channel, number, "active", false).await.expect("a consumer");
            publish(&channel, number, "first").await;
            await_message(&mut consumer, "first").await;
            active.push(consumer);
            waiting_consumers.push(consume(&waiting, number, "waiting", false).await.expect("a consumer"));
        }
    });
    for round in 0..rounds() {
        nodes.kill(0);
        runtime.block_on(async {
            for (number, consumer) in active.iter_mut().enumerate() {
                let body = format!("{round}-{number}");
                publish(&channel, number, &body).await;
                await_message(consumer, &body).await;
            }
            for consumer in &mut waiting_consumers {
                let unexpected = timeout(Duration::from_millis(100), consumer.next()).await;
                assert!(unexpected.is_err(), "two active consumers: {unexpected:?}");
            }
        });
        nodes.start_node(0);
        nodes.await_healthy();
    }
}

#[test]
fn a_rolling_restart_redelivers_nothing_to_connected_consumers() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.addresses();
    let (_connection, channel) = runtime.block_on(connect_and_declare(&addresses[2], false));
    nodes.await_healthy();
    let mut consumers = Vec::new();
    let mut jobs = Vec::new();
    runtime.block_on(async {
        channel.basic_qos(1, BasicQosOptions::default()).await.expect("a prefetch");
        for number in 0..QUEUES {
            for body in ["first", "second"] {
                publish(&channel, number, body).await;
            }
            let mut consumer = consume(&channel, number, "own", false).await.expect("a consumer");
            jobs.push(
                timeout(TIMEOUT, consumer.next()).await.expect("in time").expect("active").expect("a job"),
            );
            consumers.push(consumer);
        }
    });
    for index in [0, 1] {
        nodes.stop(index);
        nodes.start_node(index);
        nodes.await_healthy();
    }
    runtime.block_on(async {
        let mut all = stream::select_all(consumers);
        let unexpected = timeout(Duration::from_secs(1), all.next()).await;
        assert!(unexpected.is_err(), "the consumers already have one message each: {unexpected:?}");
        for job in jobs {
            job.ack(BasicAckOptions::default()).await.expect("it can be acknowledged");
        }
        for delivery in take_all(&mut all, QUEUES).await {
            assert_eq!((&delivery.data[..], delivery.redelivered), (&b"second"[..], false));
        }
    });
}

/// Sets a prefetch limit for all consumers of the channel together.
async fn set_shared_prefetch(channel: &Channel, limit: u16) {
    channel.basic_qos(limit, BasicQosOptions { global: true }).await.expect("a limit");
}

/// Receives `count` messages and checks that no more arrive.
async fn take_all(
    consumers: &mut (impl Stream<Item = lapin::Result<Delivery>> + Unpin),
    count: usize,
) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    while deliveries.len() < count {
        let next = timeout(TIMEOUT, consumers.next()).await.expect("a message in time");
        deliveries.push(next.expect("the consumers are active").expect("a delivery"));
    }
    let unexpected = timeout(Duration::from_millis(200), consumers.next()).await;
    assert!(unexpected.is_err(), "more than {count} messages: {unexpected:?}");
    deliveries
}

// behaviours 167, 169, 172
#[test]
fn the_channel_prefetch_applies_to_queues_on_other_nodes() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let addresses = nodes.addresses();
    let check = async |index: usize, durable: bool, kind: &str| {
        let (_publisher_connection, publisher) = declarations::open(&addresses[0]).await;
        let (_consumer_connection, channel) = declarations::open(&addresses[1]).await;
        let options = QueueDeclareOptions { durable, ..QueueDeclareOptions::default() };
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        publisher.queue_declare(queue(index).as_str().into(), options, arguments).await.expect("a queue");
        for number in 0..20 {
            publish(&publisher, index, &number.to_string()).await;
        }
        set_shared_prefetch(&channel, 5).await;
        let one = consume(&channel, index, "one", false).await.expect("a consumer");
        let other = consume(&channel, index, "other", false).await.expect("a consumer");
        let mut both = stream::select(one, other);
        let deliveries = take_all(&mut both, 5).await;
        set_shared_prefetch(&channel, 8).await;
        take_all(&mut both, 3).await;
        for delivery in &deliveries[..2] {
            delivery.ack(BasicAckOptions::default()).await.expect("it can be acknowledged");
        }
        take_all(&mut both, 2).await;
        channel.close(200, "done".into()).await.expect("it closes");
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let left =
            publisher.queue_declare(queue(index).as_str().into(), passive, FieldTable::default()).await;
        assert_eq!(left.expect("a delivery").message_count(), 18, "all other messages were requeued");
    };
    Runtime::new().expect("a runtime").block_on(async {
        check(0, false, "classic").await;
        check(1, true, "classic").await;
        check(2, true, "quorum").await;
    });
}
