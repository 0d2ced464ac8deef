//! Appends three events to a stream and reads two. The next run continues where this one stopped.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
    QueueDeclareOptions,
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
    let connection = timeout(TIMEOUT, Connection::connect(&url, ConnectionProperties::default())).await??;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;

    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
    arguments.insert("x-max-age".into(), AMQPValue::LongString("7D".into()));
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("events".into(), durable, arguments).await?;
    for event in ["created", "paid", "shipped"] {
        publish(&channel, event).await?;
    }

    // Streams need a prefetch count.
    channel.basic_qos(500, BasicQosOptions::default()).await?;
    // The broker stores the offset under the name. "first" applies only while none is stored. To start at a
    // time, pass `AMQPValue::Timestamp(unix_seconds)`.
    let mut arguments = FieldTable::default();
    arguments.insert("x-stream-consumer-name".into(), AMQPValue::LongString("billing".into()));
    arguments.insert("x-stream-offset".into(), AMQPValue::LongString("first".into()));
    let options = BasicConsumeOptions::default();
    let mut deliveries = channel.basic_consume("events".into(), "".into(), options, arguments).await?;
    for _ in 0..2 {
        let delivery =
            timeout(TIMEOUT, deliveries.next()).await?.ok_or("the broker has cancelled the consumer")??;
        let headers = delivery.properties.headers().as_ref().ok_or("no headers")?.inner();
        let offset = headers["x-stream-offset"].as_long_long_int().ok_or("no offset")?;
        println!("offset {offset}: {}", String::from_utf8_lossy(&delivery.data));
        delivery.ack(BasicAckOptions::default()).await?;
    }
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    Ok(connection.close(200, "done".into()).await?)
}

/// Returns when the broker has stored the message.
async fn publish(channel: &Channel, body: &str) -> Result<()> {
    let properties = BasicProperties::default();
    // Mandatory: if no queue takes the message, the broker returns it instead of dropping it.
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        channel.basic_publish("".into(), "events".into(), options, body.as_bytes(), properties).await?;
    // A nack and a return are `Ok` too, so the confirmation must be checked.
    match timeout(TIMEOUT, confirm).await?? {
        Confirmation::Ack(None) => Ok(()),
        refused => Err(format!("the broker has not stored {body}: {refused:?}").into()),
    }
}
