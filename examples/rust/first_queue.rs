//! Sends three messages to the queue "hello" and receives them.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use tokio::time::timeout;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Limits the waits that heartbeats cannot end: for a confirm, for a delivery, and for `connect`, which in lapin 4.12
/// never returns if the socket closes during the handshake.
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("AMQP_URL").unwrap_or_else(|_| "amqp://127.0.0.1:5672".to_owned());
    let connection = timeout(TIMEOUT, Connection::connect(&url, ConnectionProperties::default())).await??;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;

    // Creates the queue unless it exists. Durable: it is still there after a restart of the broker.
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("hello".into(), durable, FieldTable::default()).await?;

    for number in 1..=3 {
        let body = format!("message {number}");
        publish(&channel, "hello", &body).await?;
        println!("sent {body}");
    }

    let options = BasicConsumeOptions::default();
    let mut consumer =
        channel.basic_consume("hello".into(), "".into(), options, FieldTable::default()).await?;
    for _ in 0..3 {
        let delivery =
            timeout(TIMEOUT, consumer.next()).await?.ok_or("the broker has cancelled the consumer")??;
        println!("received {}", String::from_utf8_lossy(&delivery.data));
        delivery.ack(BasicAckOptions::default()).await?; // done: the broker deletes the message
    }
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    Ok(connection.close(200, "done".into()).await?)
}

/// Returns when the broker has stored the message.
async fn publish(channel: &Channel, queue: &str, body: &str) -> Result<()> {
    let properties = BasicProperties::default().with_delivery_mode(2); // persistent
    // Mandatory: if no queue takes the message, the broker returns it instead of dropping it.
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        channel.basic_publish("".into(), queue.into(), options, body.as_bytes(), properties).await?;
    // A nack and a return are `Ok` too, so the confirmation must be checked.
    match timeout(TIMEOUT, confirm).await?? {
        Confirmation::Ack(None) => Ok(()),
        refused => Err(format!("the broker has not stored {body}: {refused:?}").into()),
    }
}
