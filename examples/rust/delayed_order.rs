//! Publishes an order with a confirm, delays it by two seconds, and acknowledges it.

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

    // An order waits in "checkout.delay" until its TTL ends. The dead-letter exchange then routes it to "checkout.due".
    let mut delay = FieldTable::default();
    delay.insert("x-message-ttl".into(), AMQPValue::LongInt(2000));
    delay.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("checkout".into()));
    delay.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString("due".into()));
    let durable = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
    channel.exchange_declare("checkout".into(), ExchangeKind::Direct, durable, FieldTable::default()).await?;
    for (queue, key, arguments) in
        [("checkout.delay", "new", delay), ("checkout.due", "due", FieldTable::default())]
    {
        let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        channel.queue_declare(queue.into(), durable, arguments).await?;
        let options = QueueBindOptions::default();
        channel
            .queue_bind(queue.into(), "checkout".into(), key.into(), options, FieldTable::default())
            .await?;
    }

    let start = Instant::now();
    publish(&channel, "order 42").await?;
    println!("confirmed order 42");

    let options = BasicConsumeOptions::default();
    let mut consumer =
        channel.basic_consume("checkout.due".into(), "".into(), options, FieldTable::default()).await?;
    let delivery =
        timeout(TIMEOUT, consumer.next()).await?.ok_or("the broker has cancelled the consumer")??;
    println!(
        "received {} after {:.0} seconds",
        String::from_utf8_lossy(&delivery.data),
        start.elapsed().as_secs_f64()
    );
    delivery.ack(BasicAckOptions::default()).await?;
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    Ok(connection.close(200, "done".into()).await?)
}

/// Returns when the broker has stored the message.
async fn publish(channel: &Channel, body: &str) -> Result<()> {
    let properties = BasicProperties::default().with_delivery_mode(2); // persistent
    // Mandatory: if no queue takes the message, the broker returns it instead of dropping it.
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        channel.basic_publish("checkout".into(), "new".into(), options, body.as_bytes(), properties).await?;
    // A nack and a return are `Ok` too, so the confirmation must be checked.
    match timeout(TIMEOUT, confirm).await?? {
        Confirmation::Ack(None) => Ok(()),
        refused => Err(format!("the broker has not stored {body}: {refused:?}").into()),
    }
}
