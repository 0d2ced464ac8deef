//! Sends three messages with different delays, the longest first, and prints them as they arrive.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::time::{Duration, Instant};

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions,
    QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, ExchangeKind};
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

    // This exchange keeps each message for the time in its header x-delay, then routes it like a fanout
    // exchange.
    let kind = ExchangeKind::Custom("x-delayed-message".into());
    let durable = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
    let mut arguments = FieldTable::default();
    arguments.insert("x-delayed-type".into(), AMQPValue::LongString("fanout".into()));
    channel.exchange_declare("kettle".into(), kind, durable, arguments).await?;
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("tea".into(), durable, FieldTable::default()).await?;
    let options = QueueBindOptions::default();
    channel.queue_bind("tea".into(), "kettle".into(), "".into(), options, FieldTable::default()).await?;

    let start = Instant::now();
    for (tea, delay_ms) in [("black", 3000), ("green", 1000), ("white", 2000)] {
        publish(&channel, tea, delay_ms).await?;
    }

    let options = BasicConsumeOptions::default();
    let mut consumer = channel.basic_consume("tea".into(), "".into(), options, FieldTable::default()).await?;
    for _ in 0..3 {
        let delivery =
            timeout(TIMEOUT, consumer.next()).await?.ok_or("the broker has cancelled the consumer")??;
        println!("{:.1} s: {}", start.elapsed().as_secs_f64(), String::from_utf8_lossy(&delivery.data));
        delivery.ack(BasicAckOptions::default()).await?;
    }
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    Ok(connection.close(200, "done".into()).await?)
}

/// Returns when the broker has stored the message.
async fn publish(channel: &Channel, body: &str, delay_ms: i32) -> Result<()> {
    let mut headers = FieldTable::default();
    headers.insert("x-delay".into(), AMQPValue::LongInt(delay_ms));
    let properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
    // Mandatory: if no queue takes the message, the broker returns it instead of dropping it.
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        channel.basic_publish("kettle".into(), "".into(), options, body.as_bytes(), properties).await?;
    // A nack and a return are `Ok` too, so the confirmation must be checked.
    match timeout(TIMEOUT, confirm).await?? {
        Confirmation::Ack(None) => Ok(()),
        refused => Err(format!("the broker has not stored {body}: {refused:?}").into()),
    }
}
