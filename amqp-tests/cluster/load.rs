//! Publishers with confirms and consumers with acknowledgements, based on lapin. They switch to another node
//! when theirs fails. At the end, all confirmed messages must have arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
    QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, Connection};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::nodes::Nodes;
use crate::support::lapin_client;

const PUBLISHERS: u64 = 3;
const CONSUMERS: u64 = 2;
const QUEUES: usize = 4;

/// Unconfirmed messages per publisher.
const IN_FLIGHT_MAX: u64 = 32;

/// Each publisher sends [`IN_FLIGHT_MAX`] messages in this time, or fewer. Without a limit, one load would keep all cores
/// busy, and the nodes of other tests would miss their heartbeats.
const ROUND_DURATION: Duration = Duration::from_millis(80);

/// A client switches to another node if it gets no response for this time.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for recovery after a fault, and for delivering the remaining messages at the end.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Publisher and message number.
type Id = (u64, u64);

/// Everything that the clients observed.
#[derive(Default)]
struct Observations {
    confirmed: BTreeSet<Id>,
    /// Number of deliveries, and number of those without the redelivered flag.
    delivered: BTreeMap<Id, (u64, u64)>,
    /// Messages whose first delivery came after that of a later message of their publisher and queue.
    overtaken: BTreeSet<Id>,
    /// Periods without confirms of a publisher: start and duration.
    gaps: Vec<(Instant, Duration)>,
}

struct Shared {
    addresses: Vec<String>,
    stop: AtomicBool,
    stop_consuming: AtomicBool,
    confirmed: AtomicU64,
    observations: Mutex<Observations>,
}

/// Publishers and consumers, and the faults injected so far.
pub(super) struct Load {
    runtime: Runtime,
    shared: Arc<Shared>,
    publishers: Vec<JoinHandle<()>>,
    consumers: Vec<JoinHandle<()>>,
    faults: Vec<(&'static str, Instant)>,
}

impl Load {
    /// Starts the clients and waits until the cluster is healthy.
    pub(super) fn on(nodes: &mut Nodes) -> Self {
        let load = Self::start(nodes.addresses());
        load.await_healthy(nodes);
        load
    }

    /// Declares replicated queues as soon as the cluster is ready, then starts the clients.
    fn start(addresses: Vec<String>) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        runtime.block_on(async {
            let start_time = Instant::now();
            for attempt in 0.. {
                let declared =
                    timeout(CLIENT_TIMEOUT * 5, declare(&addresses[attempt % addresses.len()])).await;
                match declared {
                    Ok(Ok(())) => return,
                    result => {
                        assert!(start_time.elapsed() < TIMEOUT, "the cluster does not start: {result:?}");
                    }
                }
                sleep(Duration::from_millis(100)).await;
            }
        });
        let shared = Arc::new(Shared {
            addresses,
            stop: AtomicBool::default(),
            stop_consuming: AtomicBool::default(),
            confirmed: AtomicU64::default(),
            observations: Mutex::default(),
        });
        let publishers = (0..PUBLISHERS).map(|id| runtime.spawn(publish(Arc::clone(&shared), id))).collect();
        let consumers = (0..CONSUMERS).map(|id| runtime.spawn(consume(Arc::clone(&shared), id))).collect();
        let load = Self { runtime, shared, publishers, consumers, faults: Vec::new() };
        load.await_progress();
        load
    }

    /// Records the start of a fault.
    pub(super) fn fault(&mut self, name: &'static str) {
        self.faults.push((name, Instant::now()));
    }

    /// Waits until more messages have been confirmed.
    pub(super) fn await_progress(&self) {
        let (start_time, before) = (Instant::now(), self.confirmed());
        while self.confirmed() < before + 10 * IN_FLIGHT_MAX {
            assert!(start_time.elapsed() < TIMEOUT, "no more confirms after {:?}", self.faults.last());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub(super) fn confirmed(&self) -> u64 {
        self.shared.confirmed.load(Ordering::Relaxed)
    }

    /// Publishes a message through each node and waits for the confirms.
    fn check_each_node(&self) {
        for (index, address) in self.shared.addresses.iter().enumerate() {
            let start_time = Instant::now();
            while !self.runtime.block_on(probe(address)) {
                assert!(start_time.elapsed() < TIMEOUT, "node {} does not serve clients", index + 1);
            }
        }
    }

    /// Waits until every node serves clients and has all replicas, so that any single node may fail.
    pub(super) fn await_healthy(&self, nodes: &mut Nodes) {
        self.check_each_node();
        nodes.await_healthy();
    }

    /// Kills a node, waits until the others confirm messages, and restarts it.
    pub(super) fn kill_and_restart(&mut self, nodes: &mut Nodes, index: usize) {
        self.fault("kill");
        nodes.kill(index);
        self.await_progress();
        nodes.start_node(index);
        self.await_healthy(nodes);
    }

    /// Stops the publishers. Checks that all confirmed messages arrived in order and that duplicates had the
    /// redelivered flag. Returns the longest time without a confirm for each fault.
    pub(super) fn finish(mut self) -> Vec<(&'static str, Duration)> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let publishers = std::mem::take(&mut self.publishers);
        self.runtime.block_on(async {
            for publisher in publishers {
                publisher.await.expect("a publisher");
            }
        });
        // The consumers need the lock for each delivery. A search through all confirmed messages in each step would hold
        // it most of the time on a busy machine, so each step ends at the first one that is missing.
        let (start_time, mut awaited) = (Instant::now(), self.missing());
        while !awaited.is_empty() && start_time.elapsed() < TIMEOUT {
            std::thread::sleep(Duration::from_millis(100));
            let observations = self.shared.observations.lock().expect("no client has failed");
            while awaited.pop_if(|id| observations.delivered.contains_key(id)).is_some() {}
        }
        self.shared.stop_consuming.store(true, Ordering::Relaxed);
        let consumers = std::mem::take(&mut self.consumers);
        self.runtime.block_on(async {
            for consumer in consumers {
                consumer.await.expect("a consumer");
            }
        });
        let missing = self.missing();
        if !missing.is_empty() {
            self.show_missing(&missing);
        }
        let observations = self.shared.observations.lock().expect("no client has failed");
        eprintln!(
            "{} confirmed, {} delivered, {} missing",
            observations.confirmed.len(),
            observations.delivered.len(),
            missing.len()
        );
        assert!(
            missing.is_empty(),
            "{} confirmed messages are lost, such as {:?}",
            missing.len(),
            &missing[..missing.len().min(9)]
        );
        let twice: Vec<_> = observations
            .delivered
            .iter()
            .filter(|(_, (_, not_redelivered))| *not_redelivered > 1)
            .take(9)
            .collect();
        assert!(twice.is_empty(), "delivered twice without the redelivered flag: {twice:?}");
        // An unconfirmed message may arrive after those that its publisher sent through the next node.
        let overtaken: Vec<_> =
            observations.overtaken.intersection(&observations.confirmed).take(9).collect();
        assert!(overtaken.is_empty(), "delivered out of order: {overtaken:?}");
        let gaps = gaps(&self.faults, &observations.gaps);
        for (name, gap) in &gaps {
            eprintln!("{name}: no confirms for up to {} ms", gap.as_millis());
        }
        gaps
    }

    /// Prints the missing messages and the counts of their queues, which shows whether they are lost or only
    /// stuck.
    fn show_missing(&self, missing: &[Id]) {
        for number in 0..QUEUES {
            let of_queue = |id: &&Id| usize::try_from(id.1).is_ok_and(|id| id % QUEUES == number);
            let ids: Vec<_> = missing.iter().filter(of_queue).collect();
            let request = counts(&self.shared.addresses, number);
            let counts = self.runtime.block_on(async { timeout(CLIENT_TIMEOUT * 2, request).await });
            eprintln!("{}: {} missing ({ids:?}); ready, consumers: {counts:?}", queue(number), ids.len());
        }
    }

    fn missing(&self) -> Vec<Id> {
        let observations = self.shared.observations.lock().expect("no client has failed");
        observations.confirmed.iter().filter(|id| !observations.delivered.contains_key(id)).copied().collect()
    }
}

/// Returns the longest period without confirms for each fault, up to the next one.
fn gaps(faults: &[(&'static str, Instant)], gaps: &[(Instant, Duration)]) -> Vec<(&'static str, Duration)> {
    let ends = faults.iter().skip(1).map(|(_, start)| Some(*start)).chain([None]);
    let with_ends = faults.iter().zip(ends);
    with_ends
        .map(|((name, start), end)| {
            let own = gaps
                .iter()
                .filter(|(from, length)| *from + *length > *start && end.is_none_or(|end| *from < end));
            (*name, own.map(|(_, length)| *length).max().unwrap_or_default())
        })
        .collect()
}

fn queue(number: usize) -> String {
    format!("replicated-{}", number % QUEUES)
}

pub(super) async fn open(address: &str) -> lapin::Result<(Connection, Channel)> {
    let uri = format!("amqp://guest:guest@{address}/%2f");
    let connection = lapin_client::connect(&uri).await?;
    let channel = connection.create_channel().await?;
    Ok((connection, channel))
}

async fn declare(address: &str) -> lapin::Result<()> {
    let (connection, channel) = open(address).await?;
    for number in 0..QUEUES {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        channel.queue_declare(queue(number).as_str().into(), options, arguments).await?;
    }
    connection.close(200, "bye".into()).await
}

/// Returns the numbers of ready messages and consumers of a queue, as reported by each node.
async fn counts(addresses: &[String], number: usize) -> Vec<lapin::Result<(u32, u32)>> {
    let mut all = Vec::new();
    for address in addresses {
        let request = async {
            let (connection, channel) = open(address).await?;
            let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
            let declared =
                channel.queue_declare(queue(number).as_str().into(), options, FieldTable::default()).await?;
            connection.close(200, "bye".into()).await?;
            Ok((declared.message_count(), declared.consumer_count()))
        };
        all.push(request.await);
    }
    all
}

/// Returns whether messages published through this node are confirmed in time.
async fn probe(address: &str) -> bool {
    let probing = async {
        let (connection, channel) = open(address).await.ok()?;
        channel.confirm_select(ConfirmSelectOptions::default()).await.ok()?;
        for number in 0..QUEUES {
            let confirm = send(&channel, &queue(number), "probe").await.ok()?;
            if !matches!(confirm.await, Ok(Confirmation::Ack(_))) {
                return None;
            }
        }
        let _ = connection.close(200, "bye".into()).await;
        Some(())
    };
    let confirmed = timeout(CLIENT_TIMEOUT, probing).await.is_ok_and(|done| done.is_some());
    if !confirmed {
        sleep(Duration::from_millis(50)).await;
    }
    confirmed
}

async fn send(
    channel: &Channel,
    queue: &str,
    body: &str,
) -> lapin::Result<impl Future<Output = lapin::Result<Confirmation>> + use<>> {
    let properties = BasicProperties::default().with_delivery_mode(2);
    channel
        .basic_publish("".into(), queue.into(), BasicPublishOptions::default(), body.as_bytes(), properties)
        .await
}

/// Closes a connection without waiting. A close on a broken connection may wait for a response that never
/// arrives.
fn close_in_background(connection: Connection) {
    tokio::spawn(async move { timeout(CLIENT_TIMEOUT, connection.close(200, "bye".into())).await });
}

async fn publish(shared: Arc<Shared>, id: u64) {
    let mut next = 0;
    let mut last_confirm = Instant::now();
    for attempt in usize::try_from(id).expect("few publishers").. {
        if shared.stop.load(Ordering::Relaxed) {
            return;
        }
        let address = &shared.addresses[attempt % shared.addresses.len()];
        if let Ok(Ok((connection, channel))) = timeout(CLIENT_TIMEOUT, open(address)).await {
            // Errors do not matter: unconfirmed messages may be lost.
            let _ = publish_through(&shared, &channel, id, (&mut next, &mut last_confirm)).await;
            close_in_background(connection);
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn publish_through(
    shared: &Shared,
    channel: &Channel,
    id: u64,
    (next, last_confirm): (&mut u64, &mut Instant),
) -> Option<()> {
    timeout(CLIENT_TIMEOUT, channel.confirm_select(ConfirmSelectOptions::default())).await.ok()?.ok()?;
    while !shared.stop.load(Ordering::Relaxed) {
        let (round_end, mut open) = (sleep(ROUND_DURATION), Vec::new());
        for _ in 0..IN_FLIGHT_MAX {
            let number = *next;
            *next += 1;
            let (queue, body) = (queue(usize::try_from(number).ok()?), format!("{id} {number} {:200}", ""));
            open.push((number, timeout(CLIENT_TIMEOUT, send(channel, &queue, &body)).await.ok()?.ok()?));
        }
        for (number, confirm) in open {
            let confirm = timeout(CLIENT_TIMEOUT, confirm).await.ok()?.ok()?;
            if matches!(confirm, Confirmation::Ack(_)) {
                shared.confirmed.fetch_add(1, Ordering::Relaxed);
                let mut observations = shared.observations.lock().expect("no client has failed");
                observations.confirmed.insert((id, number));
                if last_confirm.elapsed() > 2 * ROUND_DURATION {
                    observations.gaps.push((*last_confirm, last_confirm.elapsed()));
                }
                *last_confirm = Instant::now();
            }
        }
        round_end.await;
    }
    Some(())
}

async fn consume(shared: Arc<Shared>, id: u64) {
    // Start on another node than the publisher with the same ID.
    for attempt in usize::try_from(id).expect("few consumers") + 1.. {
        if shared.stop_consuming.load(Ordering::Relaxed) {
            return;
        }
        let address = &shared.addresses[attempt % shared.addresses.len()];
        if let Ok(Ok((connection, channel))) = timeout(CLIENT_TIMEOUT, open(address)).await {
            // lapin 4.12 can deadlock if a channel is dropped while deliveries arrive and its connection closes. Its
            // own copy of a consumer then has the last reference to the channel. It drops that copy with the list of
            // consumers locked, and needs the channel's state, which its reader thread holds while it waits for the
            // list. A channel that is never dropped prevents this, also when the runtime cancels this task.
            let channel = std::mem::ManuallyDrop::new(channel);
            let _ = consume_through(&shared, &channel).await;
            close_in_background(connection);
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn consume_through(shared: &Shared, channel: &Channel) -> Option<()> {
    let starting = async {
        channel.basic_qos(100, BasicQosOptions::default()).await.ok()?;
        let mut consumers = Vec::new();
        for number in 0..QUEUES {
            let options = BasicConsumeOptions::default();
            let tag = format!("reader-{number}");
            let consumer = channel.basic_consume(
                queue(number).as_str().into(),
                tag.as_str().into(),
                options,
                FieldTable::default(),
            );
            consumers.push(consumer.await.ok()?);
        }
        Some(futures_util::stream::select_all(consumers))
    };
    let mut deliveries = timeout(CLIENT_TIMEOUT * 2, starting).await.ok()??;
    let mut latest = BTreeMap::new();
    while !shared.stop_consuming.load(Ordering::Relaxed) {
        let delivery = timeout(CLIENT_TIMEOUT, deliveries.next()).await.ok()??.ok()?;
        let text = String::from_utf8_lossy(&delivery.data);
        let mut words = text.split(' ').map_while(|word| word.parse().ok());
        if let (Some(publisher), Some(number)) = (words.next(), words.next()) {
            let mut observations = shared.observations.lock().expect("no client has failed");
            let (times, not_redelivered) = observations.delivered.entry((publisher, number)).or_default();
            *times += 1;
            *not_redelivered += u64::from(!delivery.redelivered);
            let latest = latest.entry((publisher, delivery.routing_key.to_string())).or_insert(0);
            if !delivery.redelivered && std::mem::replace(latest, number) > number {
                observations.overtaken.insert((publisher, number));
            }
        }
        timeout(CLIENT_TIMEOUT, delivery.ack(BasicAckOptions::default())).await.ok()?.ok()?;
    }
    Some(())
}
