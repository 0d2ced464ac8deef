//! Migration of existing queues, with messages and clients, when a policy replicates them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicNackOptions, BasicPublishOptions,
    BasicQosOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::declarations::open;
use super::nodes::Nodes;
use crate::support::wire::HttpApi;

const QUEUE: &str = "orders";
/// Messages in the queue before the policy is set.
const INITIAL_MESSAGES: u64 = 20_000;
/// Unconfirmed messages of the publisher.
const IN_FLIGHT_MAX: u64 = 50;
/// Time limit for each step, and for interruptions of the clients on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Everything that the clients observed.
#[derive(Default)]
struct Observations {
    confirmed: Mutex<BTreeSet<u64>>,
    /// In the order of the first delivery.
    delivered: Mutex<Vec<u64>>,
    /// The longest time without a confirm in milliseconds.
    pause_ms: AtomicU64,
    stop: AtomicBool,
    has_priorities: bool,
}

impl Observations {
    fn priority_of(&self, number: u64) -> Option<u8> {
        self.has_priorities.then(|| [0, 1, 126, 127][usize::try_from(number % 4).expect("a small number")])
    }

    fn confirmed(&self) -> usize {
        self.confirmed.lock().expect("no client has failed").len()
    }

    /// Waits until `more` messages have been confirmed.
    async fn await_confirms(&self, more: usize) {
        let (start_time, before) = (Instant::now(), self.confirmed());
        while self.confirmed() < before + more {
            assert!(start_time.elapsed() < TIMEOUT, "no more confirms");
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn missing(&self) -> Vec<u64> {
        let delivered: BTreeSet<_> =
            self.delivered.lock().expect("no client has failed").iter().copied().collect();
        self.confirmed.lock().expect("no client has failed").difference(&delivered).copied().collect()
    }

    /// Waits until all confirmed messages were delivered, and checks their order.
    ///
    /// Only a pause of the deliveries is limited, because the size of the backlog depends on how long the migration took.
    async fn check(&self) {
        let (mut count, mut progress_time) = (0, Instant::now());
        loop {
            sleep(Duration::from_millis(100)).await;
            let before =
                std::mem::replace(&mut count, self.delivered.lock().expect("no client has failed").len());
            if count > before {
                progress_time = Instant::now();
                continue;
            }
            let missing = self.missing();
            let Some(first) = missing.first() else { break };
            let left = missing.len();
            assert!(
                progress_time.elapsed() < TIMEOUT,
                "{left} confirmed messages are missing, such as {first}"
            );
        }
        let confirmed = self.confirmed.lock().expect("no client has failed");
        let delivered = self.delivered.lock().expect("no client has failed");
        let delivered = delivered.iter().filter(|number| confirmed.contains(*number));
        let mut delivered: Vec<_> = delivered.map(|number| (self.priority_of(*number), *number)).collect();
        let initial = delivered.iter().filter(|(_, number)| *number < INITIAL_MESSAGES);
        assert!(
            initial.rev().is_sorted_by_key(|(priority, _)| *priority),
            "higher priorities must come first"
        );
        // New messages wait for the end of the migration, whatever their priority.
        delivered.sort_by_key(|(priority, _)| *priority);
        let late = delivered.windows(2).find(|pair| pair[0] > pair[1]);
        assert!(late.is_none(), "out of order: {late:?}");
        eprintln!(
            "{} confirmed, longest time without a confirm {} ms",
            delivered.len(),
            self.pause_ms.load(Ordering::Relaxed)
        );
    }
}

fn table<const N: usize>(fields: [(&str, AMQPValue); N]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in fields {
        table.insert(name.into(), value);
    }
    table
}

async fn message_count(channel: &Channel) -> u32 {
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    channel
        .queue_declare(QUEUE.into(), options, FieldTable::default())
        .await
        .expect("a queue")
        .message_count()
}

async fn declare(channel: &Channel, arguments: FieldTable) {
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(QUEUE.into(), options, arguments).await.expect("a queue");
}

/// Publishes numbers from `next` up to `end`. Returns `None` if the connection breaks.
async fn publish(observations: &Observations, channel: &Channel, next: &mut u64, end: u64) -> Option<()> {
    let mut last_confirm = Instant::now();
    while *next < end && !observations.stop.load(Ordering::Relaxed) {
        let mut open = Vec::new();
        for _ in 0..IN_FLIGHT_MAX {
            let headers = table([("x-deduplication-header", AMQPValue::LongLongInt(next.cast_signed()))]);
            let mut properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
            if let Some(priority) = observations.priority_of(*next) {
                properties = properties.with_priority(priority);
            }
            let (options, body) = (BasicPublishOptions::default(), format!("{next} {:300}", ""));
            let sent = channel.basic_publish("".into(), QUEUE.into(), options, body.as_bytes(), properties);
            open.push((*next, sent.await.ok()?));
            *next += 1;
        }
        for (number, confirm) in open {
            if matches!(timeout(TIMEOUT, confirm).await.ok()?.ok()?, Confirmation::Ack(_)) {
                observations.confirmed.lock().expect("no client has failed").insert(number);
                let pause_ms = u64::try_from(last_confirm.elapsed().as_millis()).unwrap_or(u64::MAX);
                observations.pause_ms.fetch_max(pause_ms, Ordering::Relaxed);
                last_confirm = Instant::now();
            }
        }
    }
    Some(())
}

/// Publishes until `stop` is set, and reconnects if necessary.
async fn publish_until_stopped(observations: Arc<Observations>, address: String) {
    let mut next = INITIAL_MESSAGES;
    while !observations.stop.load(Ordering::Relaxed) {
        let (_connection, channel) = open(&address).await;
        if publish(&observations, &channel, &mut next, u64::MAX).await.is_none() {
            sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Consumes until the consumer is cancelled or the connection breaks.
async fn consume(observations: &Observations, address: &str) -> Option<()> {
    let (_connection, channel) = open(address).await;
    channel.basic_qos(100, BasicQosOptions::default()).await.ok()?;
    let options = BasicConsumeOptions::default();
    let mut consumer =
        channel.basic_consume(QUEUE.into(), "reader".into(), options, FieldTable::default()).await.ok()?;
    let mut known: BTreeSet<u64> =
        observations.delivered.lock().expect("no client has failed").iter().copied().collect();
    loop {
        let delivery = consumer.next().await?.ok()?;
        let text = String::from_utf8_lossy(&delivery.data);
        let number = text.split(' ').next().and_then(|number| number.parse().ok()).expect("a message number");
        if known.insert(number) {
            observations.delivered.lock().expect("no client has failed").push(number);
        } else {
            assert!(delivery.redelivered, "{number} was delivered twice without the redelivered flag");
        }
        delivery.ack(BasicAckOptions::default()).await.ok()?;
    }
}

/// Fills a queue on the last node.
async fn fill(nodes: &Nodes, observations: &Observations, arguments: FieldTable) {
    let (_connection, channel) = open(&nodes.addresses()[2]).await;
    declare(&channel, arguments).await;
    publish(observations, &channel, &mut 0, INITIAL_MESSAGES).await.expect("the node is there");
    assert_eq!(observations.confirmed(), usize::try_from(INITIAL_MESSAGES).expect("a small number"));
}

fn set_policy(nodes: &Nodes) {
    let address = format!("http://{}/api/policies/%2f/replicate", nodes.management()[0]);
    let policy = serde_json::json!({"pattern": "^orders$", "definition": {"ha-mode": "all"}});
    let response = ureq::put(address).header("authorization", "Basic Z3Vlc3Q6Z3Vlc3Q=").send_json(policy);
    assert!(response.expect("a response").status().is_success());
}

async fn await_replicas(nodes: &Nodes) {
    let start_time = Instant::now();
    while !nodes.log_of(2).contains("queue migrated to a replicated type") {
        assert!(start_time.elapsed() < TIMEOUT, "the queue is not replicated");
        sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_policy_replicates_an_existing_queue_with_its_messages() {
    let mut nodes = Nodes::healthy(3);
    let runtime = Runtime::new().expect("a runtime");
    let (observations, addresses) = (Arc::new(Observations::default()), nodes.addresses());
    runtime.block_on(fill(&nodes, &observations, FieldTable::default()));
    nodes.await_healthy();
    let publisher = runtime.spawn(publish_until_stopped(Arc::clone(&observations), addresses[1].clone()));
    let (consumer_observations, address) = (Arc::clone(&observations), addresses[0].clone());
    let consumer = runtime.spawn(async move { consume(&consumer_observations, &address).await });
    runtime.block_on(async {
        observations.await_confirms(500).await;
        set_policy(&nodes);
        await_replicas(&nodes).await;
        observations.await_confirms(500).await;
    });
    // This node had the queue before the migration.
    nodes.kill(2);
    runtime.block_on(async {
        observations.await_confirms(500).await;
        observations.stop.store(true, Ordering::Relaxed);
        publisher.await.expect("a publisher");
        observations.check().await;
    });
    assert!(!consumer.is_finished(), "the consumer must not notice the migration");
    assert!(
        observations.pause_ms.load(Ordering::Relaxed) < u64::try_from(PAUSE_MAX.as_millis()).expect("short")
    );
}

#[test]
#[ignore = "long"]
fn a_migration_keeps_messages_and_priorities_while_each_node_is_killed() {
    let mut nodes = Nodes::healthy(3);
    let runtime = Runtime::new().expect("a runtime");
    let arguments = table([("x-max-priority", AMQPValue::LongInt(127))]);
    let observations = Arc::new(Observations { has_priorities: true, ..Observations::default() });
    let addresses = nodes.addresses();
    runtime.block_on(fill(&nodes, &observations, arguments));
    nodes.await_healthy();
    let publisher = runtime.spawn(publish_until_stopped(Arc::clone(&observations), addresses[1].clone()));
    runtime.block_on(observations.await_confirms(500));
    set_policy(&nodes);
    for (node, pause_ms) in [(2, 500), (2, 1150), (0, 700), (1, 300)] {
        std::thread::sleep(Duration::from_millis(pause_ms));
        nodes.kill(node);
        nodes.start_node(node);
        runtime.block_on(open(&addresses[node]));
    }
    runtime.block_on(async {
        await_replicas(&nodes).await;
        observations.await_confirms(500).await;
        observations.stop.store(true, Ordering::Relaxed);
        publisher.await.expect("a publisher");
        tokio::select! {
            _ = consume(&observations, &addresses[0]) => panic!("the consumer has ended"),
            () = observations.check() => {}
        }
    });
}

#[test]
fn an_orderly_restart_during_a_migration_repeats_no_message() {
    let (mut nodes, runtime) = (Nodes::healthy(3), Runtime::new().expect("a runtime"));
    runtime.block_on(async {
        fill(&nodes, &Observations::default(), FieldTable::default()).await;
        let (_connection, channel) = open(&nodes.addresses()[0]).await;
        set_policy(&nodes);
        let start_time = Instant::now();
        // The count is that of the old queue at first, and then rises from 0 with each batch.
        while !(1..INITIAL_MESSAGES).contains(&message_count(&channel).await.into())
            && !nodes.log_of(2).contains("queue migrated")
        {
            assert!(start_time.elapsed() < TIMEOUT, "the migration does not begin");
        }
    });
    nodes.stop(2);
    nodes.start_node(2);
    runtime.block_on(async {
        await_replicas(&nodes).await;
        let (_connection, channel) = open(&nodes.addresses()[0]).await;
        assert_eq!(u64::from(message_count(&channel).await), INITIAL_MESSAGES);
    });
}

#[test]
fn a_queue_that_drops_duplicates_is_not_migrated() {
    let nodes = Nodes::healthy(3);
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = open(&nodes.addresses()[2]).await;
        declare(&channel, table([("x-message-deduplication", AMQPValue::Boolean(true))])).await;
        publish(&Observations::default(), &channel, &mut 0, IN_FLIGHT_MAX).await.expect("the node is there");
        set_policy(&nodes);
        let problem = "The queue is not replicated, because it drops duplicates, and its message IDs and \
                   sequence numbers cannot be migrated. Declare a new queue under the policy, and move \
                   the messages.";
        HttpApi::at(&nodes.management()[0])
            .await_queue(QUEUE, serde_json::json!({"policy_problem": problem}));
        nodes.await_log(2, problem);
        publish(&Observations::default(), &channel, &mut 0, IN_FLIGHT_MAX).await.expect("the node is there");
        assert_eq!(u64::from(message_count(&channel).await), IN_FLIGHT_MAX);
    });
}

#[test]
fn delivery_counts_continue_after_a_migration() {
    let nodes = Nodes::healthy(3);
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = open(&nodes.addresses()[2]).await;
        declare(&channel, table([("x-delivery-limit", AMQPValue::LongInt(2))])).await;
        publish(&Observations::default(), &channel, &mut 0, IN_FLIGHT_MAX).await.expect("the node is there");
        let fail_first = async || {
            let message = channel.basic_get(QUEUE.into(), BasicGetOptions::default()).await.expect("a reply");
            let options = BasicNackOptions { requeue: true, ..BasicNackOptions::default() };
            message.expect("a message").delivery.nack(options).await.expect("a channel");
            u64::from(message_count(&channel).await)
        };
        assert_eq!([fail_first().await, fail_first().await], [IN_FLIGHT_MAX; 2]);
        set_policy(&nodes);
        await_replicas(&nodes).await;
        assert_eq!(fail_first().await, IN_FLIGHT_MAX - 1, "the third failure exceeds the limit");
    });
}

#[test]
fn a_job_that_a_migration_cuts_short_says_so() {
    let nodes = Nodes::healthy(3);
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = open(&nodes.addresses()[2]).await;
        declare(&channel, FieldTable::default()).await;
        publish(&Observations::default(), &channel, &mut 0, 500).await.expect("the node is there");
    });
    let api = super::http_api::HttpApi::at(&nodes.management()[2]);
    let slowly = serde_json::json!({"filter": {}, "rate": 1});
    let (status, job) = api.request("POST", &format!("/queues/%2F/{QUEUE}/messages/delete"), &slowly);
    assert_eq!(status, 201, "{job}");
    set_policy(&nodes);
    let job = super::message_jobs::await_job(&api, &job);
    assert_eq!(job["state"], "failed", "{job}");
    assert!(job["reason"].as_str().is_some_and(|reason| reason.contains("start it again")), "{job}");
}

/// Pauses or resumes the queue.
fn set_queue_state(nodes: &Nodes, action: &str) {
    let address = format!("http://{}/api/queues/%2f/{QUEUE}/{action}", nodes.management()[0]);
    let response = ureq::put(address).header("authorization", "Basic Z3Vlc3Q6Z3Vlc3Q=").send_empty();
    assert!(response.expect("a response").status().is_success());
}

#[test]
fn a_resumed_queue_keeps_its_messages() {
    let nodes = Nodes::healthy(3);
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = open(&nodes.addresses()[2]).await;
        declare(&channel, FieldTable::default()).await;
        publish(&Observations::default(), &channel, &mut 0, IN_FLIGHT_MAX).await.expect("the node is there");
        set_queue_state(&nodes, "pause");
        set_queue_state(&nodes, "resume");
        assert_eq!(u64::from(message_count(&channel).await), IN_FLIGHT_MAX);
    });
}
