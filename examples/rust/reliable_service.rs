//! An order service that loses no order when a node fails. Start it with the argument `work` or `publish`.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a program that is run by hand")]

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, BasicRejectOptions,
    ConfirmSelectOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::uri::AMQPUri;
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, ExchangeKind};
use tokio::time::{sleep, timeout};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const URLS: &str = "amqp://127.0.0.1:5672,amqp://127.0.0.1:5673,amqp://127.0.0.1:5674";
const ORDERS: u32 = 200;
const ATTEMPTS_MAX: i64 = 3;
const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<()> {
    match std::env::args().nth(1).as_deref() {
        Some("publish") => {
            let mut confirmed = 0;
            with_failover(async |channel| publish_orders(channel, &mut confirmed).await).await
        }
        Some("work") => {
            let mut ledger = Ledger::open()?;
            with_failover(async |channel| work(channel, &mut ledger).await).await
        }
        _ => Err("the argument must be work or publish".into()),
    }
}

/// Runs `task` until it succeeds. After each failure, runs it again on a connection to the next node.
async fn with_failover(mut task: impl AsyncFnMut(&Channel) -> Result<()>) -> Result<()> {
    let urls = std::env::var("AMQP_URLS").unwrap_or_else(|_| URLS.to_owned());
    for url in urls.split(',').cycle() {
        let mut uri: AMQPUri = url.parse()?;
        uri.query.heartbeat = Some(5); // notices a node that has stopped answering
        let node = format!("{}:{}", uri.authority.host, uri.authority.port);
        let attempt = async {
            // Without a timeout, lapin 4.12 waits without end if the socket closes while it connects.
            let connection =
                timeout(TIMEOUT, Connection::connect_uri(uri, ConnectionProperties::default())).await??;
            let channel = timeout(TIMEOUT, connection.create_channel()).await??;
            timeout(TIMEOUT, declare(&channel)).await??;
            println!("connected to {node}");
            let result = task(&channel).await;
            // Closing requeues the deliveries that were not acknowledged. If the node is gone, the cluster does that.
            let _ = timeout(TIMEOUT, connection.close(200, "done".into())).await;
            result
        };
        match attempt.await {
            Ok(()) => break,
            Err(error) => println!("failure on {node}, trying the next node: {error}"),
        }
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Turns confirms on, and creates the exchange and the queues unless they exist.
async fn declare(channel: &Channel) -> Result<()> {
    let dead_letter_to = |key: &str| {
        let mut arguments = FieldTable::default();
        arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("orders".into()));
        arguments.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString(key.into()));
        arguments
    };
    let mut delay = dead_letter_to("work");
    delay.insert("x-message-ttl".into(), AMQPValue::LongInt(2000));

    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let durable = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
    channel.exchange_declare("orders".into(), ExchangeKind::Direct, durable, FieldTable::default()).await?;
    for (key, arguments) in
        [("delay", delay), ("work", dead_letter_to("delay")), ("parked", FieldTable::default())]
    {
        let (queue, options) = (format!("orders.{key}"), QueueBindOptions::default());
        let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        channel.queue_declare(queue.as_str().into(), durable, arguments).await?;
        channel.queue_bind(queue.into(), "orders".into(), key.into(), options, FieldTable::default()).await?;
    }
    Ok(())
}

/// Returns when the broker has stored the order. A nack, a return and a timeout are errors.
async fn publish(channel: &Channel, key: &str, body: &[u8], properties: BasicProperties) -> Result<()> {
    let properties = properties.with_delivery_mode(2); // persistent
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirm =
        async { channel.basic_publish("orders".into(), key.into(), options, body, properties).await?.await };
    match timeout(TIMEOUT, confirm).await?? {
        Confirmation::Ack(None) => Ok(()),
        refused => Err(format!("the broker has not stored the order: {refused:?}").into()),
    }
}

/// Publishes the orders after the last confirmed one. After a failover, that repeats the order that had no confirm.
async fn publish_orders(channel: &Channel, confirmed: &mut u32) -> Result<()> {
    while *confirmed < ORDERS {
        let properties = BasicProperties::default().with_message_id((*confirmed + 1).to_string().into());
        publish(channel, "delay", b"one teapot", properties).await?;
        *confirmed += 1;
        if confirmed.is_multiple_of(50) {
            println!("{confirmed} orders confirmed");
        }
        sleep(Duration::from_millis(100)).await; // leaves you time to kill a node
    }
    Ok(())
}

async fn work(channel: &Channel, ledger: &mut Ledger) -> Result<()> {
    channel.basic_qos(10, BasicQosOptions::default()).await?;
    let options = BasicConsumeOptions::default();
    let mut orders =
        channel.basic_consume("orders.work".into(), "".into(), options, FieldTable::default()).await?;
    while let Some(order) = orders.next().await.transpose()? {
        let order_id = order.properties.message_id().as_ref().map_or("", |id| id.as_str());
        let attempt = count_rejections(&order).unwrap_or(0) + 1;
        if ledger.shipped.contains(order_id) {
            println!("order {order_id} is a duplicate, skipped");
        } else if let Err(error) = ship(order_id, attempt) {
            println!("order {order_id} failed in attempt {attempt}: {error}");
            if attempt < ATTEMPTS_MAX {
                order.reject(BasicRejectOptions { requeue: false }).await?; // dead-letters it to "orders.delay"
                continue;
            }
            publish(channel, "parked", &order.data, order.properties.clone()).await?;
            println!("order {order_id} is parked");
        } else {
            ledger.record(order_id)?;
        }
        // Last of all: until this acknowledgement, any failure makes the broker deliver the order again.
        order.ack(BasicAckOptions::default()).await?;
    }
    Err("the broker has cancelled the consumer".into())
}

/// Reads from the header `x-death` how often a worker has rejected the order.
fn count_rejections(order: &Delivery) -> Option<i64> {
    let deaths = order.properties.headers().as_ref()?.inner().get("x-death")?.as_array()?;
    let mut deaths = deaths.as_slice().iter().filter_map(AMQPValue::as_field_table).map(FieldTable::inner);
    let rejected = AMQPValue::LongString("rejected".into());
    deaths.find(|death| death.get("reason") == Some(&rejected))?.get("count")?.as_long_long_int()
}

/// Stands for the real work. Orders 50 and 150 fail once. Orders 100 and 200 always fail, as does an invalid ID.
fn ship(order_id: &str, attempt: i64) -> Result<()> {
    let number: u32 = order_id.parse()?;
    if number.is_multiple_of(100) || (number.is_multiple_of(50) && attempt == 1) {
        return Err("out of stock".into());
    }
    Ok(())
}

/// Stands for a database table with the order ID as its primary key. The file has a line for each shipped order.
struct Ledger {
    file: File,
    shipped: HashSet<String>,
}

impl Ledger {
    fn open() -> io::Result<Self> {
        let file = File::options().create(true).read(true).append(true).open("ledger.txt")?;
        let shipped = io::read_to_string(&file)?.lines().map(str::to_owned).collect();
        Ok(Self { file, shipped })
    }

    fn record(&mut self, order_id: &str) -> io::Result<()> {
        self.file.write_all(format!("{order_id}\n").as_bytes())?;
        self.file.sync_data()?;
        self.shipped.insert(order_id.to_owned());
        Ok(())
    }
}
