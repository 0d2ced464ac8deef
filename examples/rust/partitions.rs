//! Three workers subscribe to all six partitions of a topic, and get two each.
//!
//! Declare the topic first: `warren declare partitions parcels --count 6`.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::SelectAll;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use tokio::time::timeout;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Limits the waits that heartbeats cannot end: for a confirm, for a delivery, and for `connect`, which in lapin 4.12
/// never returns if the socket closes during the handshake.
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("AMQP_URL").unwrap_or_else(|_| "amqp://127.0.0.1:5672".to_owned());
    let (mut workers, mut deliveries) = (Vec::new(), SelectAll::new());
    // Each worker would be a process of its own.
    for worker in ['A', 'B', 'C'] {
        let connection =
            timeout(TIMEOUT, Connection::connect(&url, ConnectionProperties::default())).await??;
        let channel = connection.create_channel().await?;
        channel.basic_qos(10, BasicQosOptions::default()).await?;
        for index in 0..6 {
            let mut arguments = FieldTable::default();
            arguments.insert("x-partition-index".into(), AMQPValue::LongInt(index));
            let (queue, options) = (format!("parcels-{index}"), BasicConsumeOptions::default());
            let consumer = channel.basic_consume(queue.into(), "".into(), options, arguments).await?;
            deliveries.push(consumer.map(move |delivery| (worker, index, delivery)));
        }
        workers.push((connection, channel));
    }

    // All messages with one routing key go to the same partition, and stay in order.
    let (_, publisher) = &workers[0];
    publisher.confirm_select(ConfirmSelectOptions::default()).await?;
    for parcel in 0..100 {
        publish(publisher, &format!("parcel-{parcel}"), "scanned").await?;
    }

    let mut served = BTreeMap::<_, BTreeSet<_>>::new();
    for _ in 0..100 {
        let (worker, index, delivery) =
            timeout(TIMEOUT, deliveries.next()).await?.ok_or("the consumers have ended")?;
        served.entry(worker).or_default().insert(index);
        delivery?.ack(BasicAckOptions::default()).await?;
    }
    for (worker, partitions) in served {
        println!("worker {worker} has the partitions {:?}", Vec::from_iter(partitions));
    }
    for (connection, _) in &workers {
        connection.close(200, "done".into()).await?;
    }
    Ok(())
}

/// Returns when the broker has stored the message.
async fn publish(channel: &Channel, key: &str, body: &str) -> Result<()> {
    let properties = BasicProperties::default().with_delivery_mode(2); // persistent
    // Mandatory: if no queue takes the message, the broker returns it instead of dropping it.
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        channel.basic_publish("parcels".into(), key.into(), options, body.as_bytes(), properties).await?;
    // A nack and a return are `Ok` too, so the confirmation must be checked.
    match timeout(TIMEOUT, confirm).await?? {
        Confirmation::Ack(None) => Ok(()),
        refused => Err(format!("the broker has not stored {body}: {refused:?}").into()),
    }
}
