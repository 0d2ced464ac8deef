//! Tests a delay of 30 minutes without waiting for it.

use std::time::Duration;

use lapin::options::{BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Confirmation, Connection, ConnectionProperties};
use tokio::time::timeout;

/// Limits the waits that heartbeats cannot end: for a confirm, for a delivery, and for `connect`, which in lapin 4.12
/// never returns if the socket closes during the handshake.
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn an_unpaid_order_is_cancelled() -> Result<(), Box<dyn std::error::Error>> {
    let broker = warren_test::Broker::start()?;
    let connection =
        timeout(TIMEOUT, Connection::connect(broker.amqp_url(), ConnectionProperties::default())).await??;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let mut arguments = FieldTable::default();
    arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(30 * 60 * 1000));
    arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("".into()));
    arguments.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString("cancelled".into()));
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("unpaid".into(), durable, arguments).await?;
    channel.queue_declare("cancelled".into(), durable, FieldTable::default()).await?;

    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        channel.basic_publish("".into(), "unpaid".into(), options, b"7", BasicProperties::default()).await?;
    // The 30 minutes have begun when the broker has confirmed the message, and not returned it.
    assert_eq!(timeout(TIMEOUT, confirm).await??, Confirmation::Ack(None));
    broker.advance(Duration::from_secs(30 * 60))?;

    let message = channel.basic_get("cancelled".into(), BasicGetOptions { no_ack: true }).await?;
    assert_eq!(message.map(|message| message.delivery.data), Some(b"7".to_vec()));
    Ok(connection.close(200, "done".into()).await?)
}
