//! The shop of `warren demo`: six ordinary AMQP clients that give the web UI something to show.
//!
//! ```text
//! checkout --order.placed--> payments --order.paid--> shipping --after 30 s, by shop.later--> mails
//!                             |    ^         |                                                 ^
//!                             retries        +--> invoices.waiting --after 15 s, by its TTL----+
//!                             |
//!                             +--> payments.failed          all order events --> the stream order-events
//! ```
//!
//! Orders come in waves that are faster than shipping for a while, so that a backlog grows and shrinks. Refunds are
//! transactional messages. `docs/guides/testing.md` describes the demo.

use std::convert::Infallible;
use std::future::poll_fn;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};
use warren_node::clients::auth::Identity;
use warren_platform::net::TcpStream;
use warren_platform::{random, task};
use warren_protocol::properties::{self, Properties};
use warren_protocol::server_frames::{FRAME_MAX, ReceivedMessage, ServerInput};
use warren_protocol::table::from_field_table;
use warren_protocol::uri::AmqpUri;

use super::shovels::client::{AmqpClient, CHANNEL, describe_unexpected};
use crate::admin::control::Control;
use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::requests::{JobAction, JobSpec, MessageSource, QueueName};

/// The exchanges, queues and bindings of the shop, as a definitions file.
pub const DEMO_DEFINITIONS: &str = include_str!("definitions.json");

const FIRST_ORDER: u64 = 1001;
const WAVE_S: f64 = 45.0;
const ORDERS_PER_S: f64 = 24.0;
const SHIPPING_TIME: Duration = Duration::from_millis(34);
const REVIEW_DELAY_MS: i64 = 30_000;
const REFUND_TIME: Duration = Duration::from_secs(3);
/// During an incident, the warehouse hangs at this order.
const FATAL_ORDER: u64 = FIRST_ORDER + 50;
const PREFETCH: u16 = 20;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Service {
    Checkout,
    Payment,
    Warehouse,
    Mailer,
    Analytics,
    Refunds,
}

/// Starts the clients of the shop. They run until the runtime ends, and connect again if an operator closes them.
///
/// # Errors
/// If `url` is not an AMQP URL.
#[expect(clippy::disallowed_methods, reason = "tasks are started here")]
pub fn start_demo_traffic(control: Control, url: &str, has_incident: bool) -> Result<(), String> {
    use Service::{Analytics, Checkout, Mailer, Payment, Refunds, Warehouse};
    task::spawn(release_some_reviews(control));
    for service in [Checkout, Payment, Warehouse, Mailer, Analytics, Refunds] {
        let uri: AmqpUri = match (service, url.rsplit_once('@')) {
            (Mailer, Some((_, address))) if has_incident => {
                format!("amqp://mailer:outdated@{address}").parse()?
            }
            _ => url.parse()?,
        };
        task::spawn(async move {
            loop {
                let Err(reason) = service.run(&uri, has_incident).await;
                tracing::info!(service = service.name(), reason, "a demo client is reconnecting");
                sleep(RECONNECT_DELAY).await;
            }
        });
    }
    Ok(())
}

/// Acts as an operator, so that the list of jobs has an entry.
async fn release_some_reviews(control: Control) {
    sleep(Duration::from_secs(1)).await;
    let job = JobSpec {
        name: QueueName {
            vhost: "/".to_owned(),
            queue: "shop.later".to_owned(),
            source: MessageSource::Delayed,
        },
        action: JobAction::Release,
        filter: MessageFilter::default(),
        limit: Some(5),
        rate: None,
        dry_run: false,
        user: "guest".to_owned(),
    };
    if let Err(error) = control.as_user(&Identity::named("guest")).messages().start_job(job).await {
        tracing::info!(%error, "cannot start the job of the demo");
    }
}

impl Service {
    fn name(self) -> &'static str {
        match self {
            Self::Checkout => "checkout",
            Self::Payment => "payment-service",
            Self::Warehouse => "warehouse",
            Self::Mailer => "mailer",
            Self::Analytics => "analytics",
            Self::Refunds => "refund-service",
        }
    }

    async fn run(self, uri: &AmqpUri, has_incident: bool) -> Result<Infallible, String> {
        let address = uri.address().ok_or("the URL has no address")?;
        let socket = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        socket.set_nodelay(true).map_err(|error| error.to_string())?;
        let mut client = AmqpClient::open(Box::pin(socket), uri, self.name()).await?;
        client.accept_messages(FRAME_MAX as usize);
        client.open_channel().await?;
        let queue = match self {
            Self::Checkout => return take_orders(&mut client).await,
            Self::Refunds => return refund(&mut client, has_incident).await,
            Self::Payment => "payments",
            Self::Warehouse => "shipping",
            Self::Mailer => "mails",
            Self::Analytics => "order-events",
        };
        let qos = basic::Qos { prefetch_count: PREFETCH, global: false };
        client.call(AMQPClass::Basic(basic::AMQPMethod::Qos(qos))).await?;
        let consume =
            basic::Consume { queue: queue.into(), consumer_tag: self.name().into(), ..Default::default() };
        client.call(AMQPClass::Basic(basic::AMQPMethod::Consume(consume))).await?;
        loop {
            let message = next_delivery(&mut client).await?;
            if self.handle(&mut client, &message, has_incident).await? {
                client.output().ack(CHANNEL, message.tag, false);
            } else {
                let reject = basic::Reject { delivery_tag: message.tag, requeue: true };
                client.send(&AMQPClass::Basic(basic::AMQPMethod::Reject(reject)));
            }
        }
    }

    /// Does the work for a message. Returns whether that has succeeded.
    async fn handle(
        self,
        client: &mut AmqpClient,
        message: &ReceivedMessage,
        has_incident: bool,
    ) -> Result<bool, String> {
        // Visitors may publish anything in the web UI.
        let order: Value = serde_json::from_slice(&message.body).unwrap_or_default();
        let number = order["order"].as_u64().unwrap_or(FIRST_ORDER);
        match self {
            // Some cards are always declined, the first one early. Other payments succeed at their second attempt.
            Self::Payment if number % 100 == 3 || number.is_multiple_of(7) && !message.redelivered => {
                return Ok(false);
            }
            Self::Payment => publish(client, "shop", "order.paid", &order, &[])?,
            Self::Warehouse if has_incident && number == FATAL_ORDER && !message.redelivered => loop {
                next_delivery(client).await?;
            },
            Self::Warehouse => {
                publish(client, "shop", "order.shipped", &order, &[])?;
                publish(client, "shop.later", "mail.review", &order, &[delay(REVIEW_DELAY_MS)])?;
                pause(client, SHIPPING_TIME).await?;
            }
            Self::Checkout | Self::Mailer | Self::Analytics | Self::Refunds => {}
        }
        Ok(true)
    }
}

async fn take_orders(client: &mut AmqpClient) -> Result<Infallible, String> {
    const CUSTOMERS: [&str; 5] = ["Ada", "Grace", "Linus", "Margaret", "Ken"];
    const ITEMS: [(&str, u32); 4] =
        [("teapot", 2490), ("green tea", 690), ("two cups", 1580), ("honey", 850)];
    let (started, mut number) = (Instant::now(), FIRST_ORDER);
    loop {
        for (customer, (item, cents)) in CUSTOMERS.iter().flat_map(|name| ITEMS.map(|item| (name, item))) {
            if let Some(ServerInput::Method(method)) = client.next_input()? {
                return Err(describe_unexpected(&method));
            }
            // During an alarm, further orders would only fill the memory.
            if !client.is_blocked() {
                let order = json!({"order": number, "customer": customer, "item": item, "cents": cents});
                publish(client, "shop", "order.placed", &order, &[])?;
                number += 1;
            }
            let wave = (started.elapsed().as_secs_f64() / WAVE_S * std::f64::consts::TAU).sin();
            pause(client, Duration::from_secs_f64(1.0 / (ORDERS_PER_S * (1.0 + 0.7 * wave)))).await?;
        }
    }
}

async fn refund(client: &mut AmqpClient, has_incident: bool) -> Result<Infallible, String> {
    let order = json!({"order": FIRST_ORDER});
    // Two single mistakes: the first is a client failure, and the second message becomes undeliverable.
    publish(client, "shop", "mail.refund", &order, &[delay(100)])?;
    publish(client, "shop.later", "sms.refund", &order, &[delay(100)])?;
    loop {
        let id = format!("refund-{:x}", random::u64().map_err(|error| error.to_string())?);
        for (action, time) in [("prepare", REFUND_TIME), ("commit", Duration::ZERO)] {
            let headers = [("x-transaction-id", &*id), ("x-transaction-action", action)];
            publish(
                client,
                "shop",
                "mail.refund",
                &order,
                &headers.map(|(name, text)| (name, AMQPValue::LongString(text.into()))),
            )?;
            pause(client, time).await?;
        }
        if has_incident {
            publish(client, "shop", "mial.voucher", &order, &[])?;
        }
        if let Some(ServerInput::Method(method)) = client.next_input()? {
            return Err(describe_unexpected(&method));
        }
    }
}

fn delay(ms: i64) -> (&'static str, AMQPValue) {
    ("x-delay", AMQPValue::LongLongInt(ms))
}

fn publish(
    client: &mut AmqpClient,
    exchange: &str,
    key: &str,
    order: &Value,
    headers: &[(&str, AMQPValue)],
) -> Result<(), String> {
    let mut table = FieldTable::default();
    for (name, value) in headers {
        table.insert((*name).into(), value.clone());
    }
    let table = from_field_table(&table);
    let (body, id) = (order.to_string(), format!("{key}-{}", order["order"]));
    let properties = Properties {
        content_type: Some(b"application/json"),
        delivery_mode: Some(2),
        headers: (!headers.is_empty()).then_some(&table),
        message_id: Some(id.as_bytes()).filter(|id| id.len() <= usize::from(u8::MAX)),
        ..Properties::default()
    };
    let header = properties::encode_header(body.len() as u64, &properties);
    client.output().publish(CHANNEL, exchange.as_bytes(), key.as_bytes(), false, &header, body.as_bytes());
    Ok(())
}

async fn next_delivery(client: &mut AmqpClient) -> Result<ReceivedMessage, String> {
    loop {
        match client.next_input()? {
            Some(ServerInput::Delivery(message)) => return Ok(message),
            Some(ServerInput::Method(method)) => return Err(describe_unexpected(&method)),
            Some(ServerInput::Returned(_) | ServerInput::TooLarge(_)) => {}
            None => poll_fn(|cx| client.poll_io(cx, true)).await.map_err(|error| error.to_string())?,
        }
    }
}

/// Waits, and keeps reading and writing meanwhile.
async fn pause(client: &mut AmqpClient, duration: Duration) -> Result<(), String> {
    let until = Instant::now() + duration;
    while let Ok(result) = timeout_at(until, poll_fn(|cx| client.poll_io(cx, true))).await {
        result.map_err(|error| error.to_string())?;
    }
    Ok(())
}
