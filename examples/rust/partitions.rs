//! Three workers subscribe to all six partitions of a topic, and get two each.
//!
//! Declare the topic first: `warren declare partitions parcels --count 6`.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt;
use futures_util::stream::SelectAll;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Connection, ConnectionProperties};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("AMQP_URL").unwrap_or_else(|_| "amqp://127.0.0.1:5672".to_owned());
    let (mut workers, mut deliveries) = (Vec::new(), SelectAll::new());
    // Each worker would be a process of its own.
    for worker in ['A', 'B', 'C'] {
        let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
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
    for parcel in 0..100 {
        let (options, properties) =
            (BasicPublishOptions::default(), BasicProperties::default().with_delivery_mode(2));
        publisher
            .basic_publish(
                "parcels".into(),
                format!("parcel-{parcel}").into(),
                options,
                b"scanned",
                properties,
            )
            .await?;
    }

    let mut served = BTreeMap::<_, BTreeSet<_>>::new();
    for _ in 0..100 {
        let (worker, index, delivery) = deliveries.next().await.ok_or("the consumers have ended")?;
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
