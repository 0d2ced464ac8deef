//! Publishes a message if, and only if, its order is in the database, although the producer fails twice.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::collections::HashMap;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions,
    ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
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

    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    for queue in ["shop.checks", "shipping"] {
        channel.queue_declare(queue.into(), durable, FieldTable::default()).await?;
    }
    let mut arguments = FieldTable::default();
    arguments.insert("x-transaction-check-queue".into(), AMQPValue::LongString("shop.checks".into()));
    arguments.insert("x-transaction-timeout".into(), AMQPValue::LongInt(1000));
    let durable = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
    channel.exchange_declare("shop".into(), ExchangeKind::Fanout, durable, arguments).await?;
    let options = QueueBindOptions::default();
    channel.queue_bind("shipping".into(), "shop".into(), "".into(), options, FieldTable::default()).await?;

    // Stands for a database table with the transaction ID as its primary key. The first row wins, so a
    // producer that is only slow cannot commit after a check has rolled back.
    let mut outcomes = HashMap::new();
    for (order, fails_after) in [("order 1", ""), ("order 2", "database"), ("order 3", "prepare")] {
        let transaction = format!("{order} at {}", UNIX_EPOCH.elapsed()?.as_micros());
        send(&channel, "prepare", &transaction, order).await?;
        if fails_after == "prepare" {
            continue;
        }
        // The application writes this row and the order in one database transaction.
        let action = *outcomes.entry(transaction.clone()).or_insert("commit");
        if fails_after != "database" {
            send(&channel, action, &transaction, "").await?;
        }
    }

    // In an application, every instance consumes checks all the time.
    let options = BasicConsumeOptions::default();
    let mut checks =
        channel.basic_consume("shop.checks".into(), "".into(), options, FieldTable::default()).await?;
    loop {
        let check =
            timeout(TIMEOUT, checks.next()).await?.ok_or("the broker has cancelled the consumer")??;
        let headers = check.properties.headers().as_ref().ok_or("no headers")?.inner();
        let transaction = headers["x-transaction-id"].as_long_string().ok_or("no ID")?.to_string();
        let action = *outcomes.entry(transaction.clone()).or_insert("rollback");
        send(&channel, action, &transaction, "").await?;
        check.ack(BasicAckOptions::default()).await?;
        println!("check of {}: {action}", String::from_utf8_lossy(&check.data));
        if check.data == b"order 3" {
            break;
        }
    }

    while let Some(message) = channel.basic_get("shipping".into(), BasicGetOptions { no_ack: true }).await? {
        println!("shipping {}", String::from_utf8_lossy(&message.data));
    }
    // Keep `channel` until the connection is closed. If it is dropped while deliveries arrive, lapin can deadlock.
    Ok(connection.close(200, "done".into()).await?)
}

async fn send(channel: &Channel, action: &str, transaction: &str, text: &str) -> Result<()> {
    let mut headers = FieldTable::default();
    headers.insert("x-transaction-id".into(), AMQPValue::LongString(transaction.into()));
    headers.insert("x-transaction-action".into(), AMQPValue::LongString(action.into()));
    let properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        channel.basic_publish("shop".into(), "".into(), options, text.as_bytes(), properties).await?;
    match timeout(TIMEOUT, confirm).await?? {
        Confirmation::Ack(None) => Ok(()),
        refused => Err(format!("{action} of {transaction} has failed: {refused:?}").into()),
    }
}
