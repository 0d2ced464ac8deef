//! Sends three messages to the queue "hello" and receives them.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Connection, ConnectionProperties};

#[tokio::main]
async fn main() -> lapin::Result<()> {
    let url = std::env::var("AMQP_URL").unwrap_or_else(|_| "amqp://127.0.0.1:5672".to_owned());
    let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;

    // Creates the queue unless it exists. Durable: it is still there after a restart of the broker.
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("hello".into(), durable, FieldTable::default()).await?;

    for number in 1..=3 {
        let body = format!("message {number}");
        let persistent = BasicProperties::default().with_delivery_mode(2);
        let options = BasicPublishOptions::default();
        let confirm =
            channel.basic_publish("".into(), "hello".into(), options, body.as_bytes(), persistent).await?;
        confirm.await?; // the broker has stored the message
        println!("sent {body}");
    }

    let options = BasicConsumeOptions::default();
    let consumer = channel.basic_consume("hello".into(), "".into(), options, FieldTable::default()).await?;
    let mut deliveries = consumer.take(3);
    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery?;
        println!("received {}", String::from_utf8_lossy(&delivery.data));
        delivery.ack(BasicAckOptions::default()).await?; // done: the broker deletes the message
    }
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    connection.close(200, "done".into()).await
}
