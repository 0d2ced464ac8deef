//! Sends three messages with different delays, the longest first, and prints them as they arrive.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::time::Instant;

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, ExchangeDeclareOptions, QueueBindOptions,
    QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Connection, ConnectionProperties, ExchangeKind};

#[tokio::main]
async fn main() -> lapin::Result<()> {
    let url = std::env::var("AMQP_URL").unwrap_or_else(|_| "amqp://127.0.0.1:5672".to_owned());
    let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;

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
        let mut headers = FieldTable::default();
        headers.insert("x-delay".into(), AMQPValue::LongInt(delay_ms));
        let properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
        let options = BasicPublishOptions::default();
        channel.basic_publish("kettle".into(), "".into(), options, tea.as_bytes(), properties).await?;
    }

    let options = BasicConsumeOptions::default();
    let consumer = channel.basic_consume("tea".into(), "".into(), options, FieldTable::default()).await?;
    let mut deliveries = consumer.take(3);
    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery?;
        println!("{:.1} s: {}", start.elapsed().as_secs_f64(), String::from_utf8_lossy(&delivery.data));
        delivery.ack(BasicAckOptions::default()).await?;
    }
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    connection.close(200, "done".into()).await
}
