//! Schedules two reminders, cancels one and replaces the other.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::time::Duration;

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

    let kind = ExchangeKind::Custom("x-delayed-message".into());
    let mut arguments = FieldTable::default();
    arguments.insert("x-delayed-type".into(), AMQPValue::LongString("fanout".into()));
    let durable = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
    channel.exchange_declare("later".into(), kind, durable, arguments).await?;
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("reminders".into(), durable, FieldTable::default()).await?;
    let options = QueueBindOptions::default();
    channel.queue_bind("reminders".into(), "later".into(), "".into(), options, FieldTable::default()).await?;

    remind(&channel, "order-7", 600_000, "order 7 is unpaid").await?;
    remind(&channel, "order-8", 600_000, "order 8 is unpaid").await?;
    cancel(&channel, "order-7").await?;
    remind(&channel, "order-8", 500, "order 8 is urgent").await?;

    let options = BasicConsumeOptions::default();
    let mut consumer =
        channel.basic_consume("reminders".into(), "".into(), options, FieldTable::default()).await?;
    let delivery =
        timeout(TIMEOUT, consumer.next()).await?.ok_or("the broker has cancelled the consumer")??;
    println!("received: {}", String::from_utf8_lossy(&delivery.data));
    delivery.ack(BasicAckOptions::default()).await?;
    cancel(&channel, "order-8").await?;
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    Ok(connection.close(200, "done".into()).await?)
}

async fn remind(channel: &Channel, order: &str, delay_ms: i32, text: &str) -> Result<()> {
    let mut headers = FieldTable::default();
    headers.insert("x-delay".into(), AMQPValue::LongInt(delay_ms));
    headers.insert("x-delay-replace".into(), AMQPValue::Boolean(true));
    if publish(channel, order, headers, text).await? { Ok(()) } else { Err("no queue is bound".into()) }
}

async fn cancel(channel: &Channel, order: &str) -> Result<()> {
    let mut headers = FieldTable::default();
    headers.insert("x-delay-cancel".into(), AMQPValue::Boolean(true));
    let is_cancelled = publish(channel, order, headers, "").await?;
    println!("{order}: {}", if is_cancelled { "cancelled" } else { "too late to cancel" });
    Ok(())
}

/// Returns false if the broker returns the publish.
async fn publish(channel: &Channel, id: &str, mut headers: FieldTable, text: &str) -> Result<bool> {
    headers.insert("x-delay-id".into(), AMQPValue::LongString(id.into()));
    let properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        channel.basic_publish("later".into(), "".into(), options, text.as_bytes(), properties).await?;
    match timeout(TIMEOUT, confirm).await?? {
        Confirmation::Ack(returned) => Ok(returned.is_none()),
        _ => Err("the publish was not confirmed: repeat it".into()),
    }
}
