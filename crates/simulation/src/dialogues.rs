//! Clients that wait for each answer, and know which one to expect. They run beside the other operations and their faults.
//!
//! A dialogue uses objects of its own, so the ledger need not know it. A fault may interrupt or delay it, but never excuses a
//! wrong answer.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use warren_platform::net::TcpStream;

use crate::codec::{Decoder, Encoder, Table, table};
use crate::http::{self, Request};
use crate::machines::{Port, SLOWNESS, USER, address};
use crate::model::{MessageId, Rule, WORK_MS, now};
use crate::props::Props;
use crate::scenario::{NodeId, QueueSpec, QueueType, Subject};
use crate::wire::{self, CHECKS, FOUND};

/// The names of the queues and users of dialogues begin with this.
pub(crate) const PREFIX: &str = "dialogue";
/// docs/guides/clusters.md promises a failover "usually within a second". This leaves time for two more elections.
const FAILOVER_MS: u64 = 3_000 * SLOWNESS;
/// A new leader delivers nothing for a second while a silent node may still report its consumers. If the leaders are then
/// balanced, the next one waits again.
const REPORTS_MS: u64 = 2_000 * SLOWNESS;
/// The interval between the checks of a half message, and time for one of them.
const CHECK_MS: u64 = 30_000 + WORK_MS;
/// A host that has lost its power does not close connections, so each dialogue has this limit.
pub(crate) const DIALOGUE_MS: u64 = 15_000 * SLOWNESS;

type MethodId = (u16, u16);
const CHANNEL_CLOSE: MethodId = (20, 40);
const DELIVER: MethodId = (60, 60);
pub(crate) const ACK: MethodId = (60, 80);

#[derive(Debug)]
pub(crate) enum Failure {
    /// A fault can explain this.
    Interrupted(String),
    /// Like [`Self::Interrupted`], and so can the failover of a queue whose clients only have to wait.
    Late(String),
    Wrong(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Interrupted(error.to_string())
    }
}

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

/// `number` is unique in the run.
pub(crate) async fn hold(subject: Subject, [node, other]: [NodeId; 2], number: u64) -> Outcome {
    let name = &format!("{PREFIX}-{number}");
    within(DIALOGUE_MS, async {
        match subject {
            Subject::ExclusiveQueue => exclusive_queue(name, node, other).await,
            Subject::Permissions => permissions(name, node, other).await,
            Subject::GlobalPrefetch(kind) => global_prefetch(name, kind, node).await,
            Subject::Heartbeats => heartbeats(node).await,
            Subject::ConsumerTimeout => consumer_timeout(name, node).await,
            Subject::SlowRate => slow_rate(name, node).await,
            Subject::Credit(kind) => Box::pin(crate::credit::rounds(name, kind, node, other)).await,
            Subject::Federation(_) => unreachable!("the run keeps its sites"),
            Subject::Backup(handover) => Box::pin(crate::backups::ring(name, handover, node, other)).await,
        }
    })
    .await
}

/// Others can publish to an exclusive queue, but not read it. The end of the run checks that it has gone with its owner.
async fn exclusive_queue(name: &str, node: NodeId, other: NodeId) -> Outcome {
    let (mut owner, mut stranger) = (Client::open(node).await?, Client::open(other).await?);
    owner.declare(name, true, &Table::new()).await?;
    stranger.publish("", name, 1).await?;
    stranger.send(&wire::method(&get(name))).await?;
    let (answer, fields) = stranger.next_method().await?;
    Rule::ExclusiveQueue
        .require(answer.0 != 60, || "a stranger reads it".to_owned())
        .map_err(Failure::Wrong)?;
    expect_refusal(405, answer, &fields)?;
    owner.call(&get(name)).await?;
    // Time for a fault while the queue has an unacknowledged message.
    sleep(Duration::from_millis(500)).await;
    Ok(())
}

/// A right that is revoked through one node ends on an open channel of another (behaviour 236).
async fn permissions(user: &str, node: NodeId, other: NodeId) -> Outcome {
    let hash = warren_server::rabbitmq_hash(USER).unwrap();
    put(other, format!("users/{user}"), json!({"password_hash": hash, "tags": ""})).await?;
    let allow = |write| {
        put(other, format!("permissions/%2F/{user}"), json!({"configure": "", "write": write, "read": ""}))
    };
    allow(".*").await?;
    let mut client = Client::log_in(node, user, 0).await?;
    client.publish("amq.fanout", "", 1).await?;
    allow("^$").await?;
    client.send(&wire::message("amq.fanout", "", false, &Props::default(), &[])).await?;
    let (answer, fields) = client.next_method().await?;
    Rule::RevokedPermission
        .require(answer != ACK, || "a publish is confirmed".to_owned())
        .map_err(Failure::Wrong)?;
    expect_refusal(403, answer, &fields)
}

/// Two consumers share the limit of their channel (behaviour 167), also if the leader of their queue is on another node.
async fn global_prefetch(name: &str, kind: QueueType, node: NodeId) -> Outcome {
    let mut client = Client::open(node).await?;
    let arguments = table([("x-queue-type", (&format!("{kind:?}").to_lowercase()).into())]);
    client.declare(name, kind == QueueType::Classic, &arguments).await?;
    client.publish("", name, 5).await?;
    client.call(&Encoder::method(60, 10).u32(0).u16(3).u8(1)).await?;
    for _ in 0..2 {
        client.consume(name, false).await?;
    }
    client.receive(3).await?;
    client.send(&wire::method(&Encoder::method(60, 80).u64(1).u8(0))).await?;
    client.receive(4).await?;
    let has_more = within(300, client.receive(5)).await.is_ok();
    Rule::GlobalPrefetch.require(!has_more, || "the limit is exceeded".to_owned()).map_err(Failure::Wrong)
}

/// A silent client gets heartbeats, and is disconnected after two intervals (behaviours 21 and 22).
async fn heartbeats(node: NodeId) -> Outcome {
    let (began, mut client, mut count) = (now(), Client::log_in(node, USER, 1).await?, 0);
    while let Ok((8, _)) = client.next_frame().await {
        count += 1;
    }
    let silent_ms = now() - began;
    let is_on_time = count > 0 && (2_000..2_000 + WORK_MS).contains(&silent_ms);
    Rule::Heartbeats
        .require(is_on_time, || format!("{count} heartbeats in {silent_ms} ms"))
        .map_err(Failure::Interrupted)
}

/// A consumer that does not acknowledge loses its channel, but not early (behaviour 162).
async fn consumer_timeout(name: &str, node: NodeId) -> Outcome {
    let mut client = Client::open(node).await?;
    client.declare(name, true, &table([("x-consumer-timeout", 1000.into())])).await?;
    client.publish("", name, 1).await?;
    let began = now();
    client.consume(name, false).await?;
    client.receive(1).await?;
    let (answer, fields) = within(1000 + WORK_MS, client.next_method()).await?;
    expect_refusal(406, answer, &fields)?;
    // The clocks count whole milliseconds.
    Rule::ConsumerTimeout
        .require(now() + 1 >= began + 1000, || "it ends early".to_owned())
        .map_err(Failure::Wrong)
}

/// A queue has its rate, even if its leader is moved more often than it gets a token.
async fn slow_rate(name: &str, node: NodeId) -> Outcome {
    let mut client = Client::open(node).await?;
    client
        .declare(name, false, &table([("x-queue-type", "quorum".into()), ("x-delivery-rate", 1.into())]))
        .await?;
    client.publish("", name, 4).await?;
    let asked = now();
    client.consume(name, false).await?;
    client.receive(1).await?;
    let began = now();
    client.receive(4).await?;
    let time_ms = now() - began;
    // The bucket holds a little more than one token, and the clocks of the leaders differ.
    Rule::RateIsKept
        .require(now() >= asked + 2_500, || "the rate is exceeded".to_owned())
        .map_err(Failure::Wrong)?;
    Rule::RateIsReached
        .require(time_ms < 3_000 + WORK_MS / 2, || format!("three tokens have taken {time_ms} ms"))
        .map_err(Failure::Late)
}

/// Each of these half messages gets a check.
pub(crate) async fn checks(ids: Vec<MessageId>) -> Outcome {
    let (mut client, mut open) = (Client::open(0).await?, BTreeSet::from_iter(ids));
    client.consume(CHECKS, true).await?;
    let read = async {
        while !open.is_empty() {
            if let (2, header) = client.next_frame().await? {
                open.remove(&Props::decode(&header).1.message_id.unwrap().parse().unwrap());
            }
        }
        Ok(())
    };
    let has_all = within(CHECK_MS, read).await.is_ok();
    Rule::HalfMessagesAreChecked.require(has_all, || format!("no check for {open:?}")).map_err(Failure::Wrong)
}

/// Returns a consumer of a replicated queue, for [`failover`].
pub(crate) async fn before_failover(node: NodeId) -> Outcome<Client> {
    within(DIALOGUE_MS, async {
        let mut client = Client::open(node).await?;
        client.consume(FOUND, false).await.map(|()| client)
    })
    .await
}

/// The leader of the client's queue has just failed. Its next message is confirmed and delivered in time.
pub(crate) async fn failover(mut client: Client) -> Outcome {
    let confirm = within(FAILOVER_MS, client.publish("", FOUND, 1)).await;
    let outcome = confirm.and(within(REPORTS_MS + WORK_MS / 4, client.receive(1)).await);
    Rule::FailoverIsQuick.require(outcome.is_ok(), || format!("{outcome:?}")).map_err(Failure::Wrong)
}

pub(crate) async fn within<T>(ms: u64, steps: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let late = |_| Failure::Interrupted(format!("no answer within {ms} ms"));
    timeout(Duration::from_millis(ms), steps).await.map_err(late)?
}

pub(crate) async fn put(node: NodeId, path: String, body: Value) -> Outcome {
    match http::send(Request { node, method: "PUT", path, body }).await {
        Some((200..300, _)) => Ok(()),
        response => Err(Failure::Interrupted(format!("{response:?}"))),
    }
}

fn get(queue: &str) -> Encoder {
    Encoder::method(60, 70).u16(0).short(queue).u8(0)
}

fn expect_refusal(code: u16, answer: MethodId, fields: &[u8]) -> Outcome {
    if answer == CHANNEL_CLOSE && Decoder(fields).u16() == code {
        Ok(())
    } else {
        Err(unexpected(answer, fields))
    }
}

fn unexpected(answer: MethodId, fields: &[u8]) -> Failure {
    Failure::Interrupted(format!("the answer is {answer:?} {}", fields.escape_ascii()))
}

/// A connection with one channel in confirm mode.
pub(crate) struct Client {
    socket: TcpStream,
    deliveries: usize,
}

impl Client {
    pub(crate) async fn open(node: NodeId) -> Outcome<Self> {
        Self::log_in(node, USER, 0).await
    }

    pub(crate) async fn open_in(node: NodeId, vhost: &str) -> Outcome<Self> {
        let mut client = Self::connect_to(node, vhost, USER, 0).await?;
        client.call(&Encoder::method(85, 10).u8(0)).await.map(|()| client)
    }

    async fn log_in(node: NodeId, user: &str, heartbeat_s: u16) -> Outcome<Self> {
        let mut client = Self::connect(node, user, heartbeat_s).await?;
        client.call(&Encoder::method(85, 10).u8(0)).await.map(|()| client)
    }

    /// Opens the channel without selecting confirms.
    pub(crate) async fn connect(node: NodeId, user: &str, heartbeat_s: u16) -> Outcome<Self> {
        Self::connect_to(node, "/", user, heartbeat_s).await
    }

    async fn connect_to(node: NodeId, vhost: &str, user: &str, heartbeat_s: u16) -> Outcome<Self> {
        let mut client = Self { socket: TcpStream::connect(address(node, Port::Amqp)).await?, deliveries: 0 };
        for (frames, answer) in wire::handshake(vhost, user, heartbeat_s).into_iter().zip([10, 30, 41]) {
            client.send(&frames).await?;
            client.expect((10, answer)).await?;
        }
        client.call(&Encoder::method(20, 10).short("")).await?;
        Ok(client)
    }

    pub(crate) async fn send(&mut self, frames: &[u8]) -> Outcome {
        Ok(self.socket.write_all(frames).await?)
    }

    /// Returns the type and the payload.
    async fn next_frame(&mut self) -> Outcome<(u8, Vec<u8>)> {
        let mut head = [0; 7];
        self.socket.read_exact(&mut head).await?;
        let mut payload = vec![0; Decoder(&head[3..]).u32() as usize + 1];
        self.socket.read_exact(&mut payload).await?;
        payload.pop();
        Ok((head[0], payload))
    }

    /// Skips contents, heartbeats and the notices of alarms.
    async fn next_method(&mut self) -> Outcome<(MethodId, Vec<u8>)> {
        loop {
            let (1, payload) = self.next_frame().await? else { continue };
            let mut fields = Decoder(&payload);
            let method = (fields.u16(), fields.u16());
            self.deliveries += usize::from(method == DELIVER);
            if !matches!(method, (10, 60 | 61)) {
                return Ok((method, fields.0.to_vec()));
            }
        }
    }

    /// Deliveries may come in between.
    pub(crate) async fn expect(&mut self, wanted: MethodId) -> Outcome {
        loop {
            match self.next_method().await? {
                (answer, _) if answer == wanted => return Ok(()),
                (DELIVER, _) => {}
                (answer, fields) => return Err(unexpected(answer, &fields)),
            }
        }
    }

    /// Sends a request whose answer is the next method of its class.
    pub(crate) async fn call(&mut self, method: &Encoder) -> Outcome {
        self.send(&wire::method(method)).await?;
        let mut fields = Decoder(&method.0);
        self.expect((fields.u16(), fields.u16() + 1)).await
    }

    /// A queue that is not exclusive is durable.
    pub(crate) async fn declare(&mut self, name: &str, is_exclusive: bool, arguments: &Table) -> Outcome {
        let flags = if is_exclusive { 0b100 } else { 0b10 };
        self.call(&Encoder::method(50, 10).u16(0).short(name).u8(flags).table(arguments)).await
    }

    /// Returns the body of the next message, which must have one frame.
    pub(crate) async fn get(&mut self, queue: &str) -> Outcome<Option<Vec<u8>>> {
        self.send(&wire::method(&get(queue))).await?;
        match self.next_method().await? {
            ((60, 71), _) => drop(self.next_frame().await?),
            ((60, 72), _) => return Ok(None),
            (answer, fields) => return Err(unexpected(answer, &fields)),
        }
        Ok(Some(self.next_frame().await?.1))
    }

    /// Returns the tag and the body of the next delivery, which must have one frame.
    pub(crate) async fn next_delivery(&mut self) -> Outcome<(u64, Vec<u8>)> {
        let (method, fields) = self.next_method().await?;
        if method != DELIVER {
            return Err(unexpected(method, &fields));
        }
        self.next_frame().await?;
        Ok((Decoder(&fields[1 + usize::from(fields[0])..]).u64(), self.next_frame().await?.1))
    }

    pub(crate) async fn consume(&mut self, queue: &str, no_ack: bool) -> Outcome {
        self.call(&wire::consume(queue, "", &QueueSpec::default(), no_ack)).await
    }

    async fn publish(&mut self, exchange: &str, key: &str, count: usize) -> Outcome {
        for _ in 0..count {
            self.send(&wire::message(exchange, key, false, &Props::default(), &[])).await?;
            self.expect(ACK).await?;
        }
        Ok(())
    }

    /// Waits until the client has got this number of deliveries in all.
    async fn receive(&mut self, total: usize) -> Outcome {
        while self.deliveries < total {
            self.expect(DELIVER).await?;
        }
        Ok(())
    }
}
