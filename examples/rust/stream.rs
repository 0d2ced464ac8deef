//! Appends three events to a stream and reads two. The next run continues where this one stopped.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
    QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Connection, ConnectionProperties};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("AMQP_URL").unwrap_or_else(|_| "amqp://127.0.0.1:5672".to_owned());
    let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;

    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
    arguments.insert("x-max-age".into(), AMQPValue::LongString("7D".into()));
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("events".into(), durable, arguments).await?;
    for event in ["created", "paid", "shipped"] {
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        let confirm =
            channel.basic_publish("".into(), "events".into(), options, event.as_bytes(), properties).await?;
        if !confirm.await?.is_ack() {
            return Err("the event was not stored".into());
        }
    }

    // Streams need a prefetch count.
    channel.basic_qos(500, BasicQosOptions::default()).await?;
    // The broker stores the offset under the name. "first" applies only while none is stored. To start at a
    // time, pass `AMQPValue::Timestamp(unix_seconds)`.
    let mut arguments = FieldTable::default();
    arguments.insert("x-stream-consumer-name".into(), AMQPValue::LongString("billing".into()));
    arguments.insert("x-stream-offset".into(), AMQPValue::LongString("first".into()));
    let options = BasicConsumeOptions::default();
    let mut deliveries = channel.basic_consume("events".into(), "".into(), options, arguments).await?.take(2);
    while let Some(delivery) = deliveries.next().await.transpose()? {
        let headers = delivery.properties.headers().as_ref().ok_or("no headers")?.inner();
        let offset = headers["x-stream-offset"].as_long_long_int().ok_or("no offset")?;
        println!("offset {offset}: {}", String::from_utf8_lossy(&delivery.data));
        delivery.ack(BasicAckOptions::default()).await?;
    }
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    Ok(connection.close(200, "done".into()).await?)
}
