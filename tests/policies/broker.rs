//! A node in this process, and a client of it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lapin::options::{
    BasicAckOptions, BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use warren::broker::policy::{EffectivePolicy, PolicyScope, PolicySpec};
use warren::broker::rights::PermissionSpec;
use warren::broker::topology::Command;
use warren::config::Config;
use warren::node::{Control, FileLimits, Node};

/// Time limit for everything that a test waits for.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct TestBroker {
    node: RunningNode,
    pub(crate) control: Control,
    pub(crate) address: SocketAddr,
    /// Deleted when the test ends.
    pub(crate) dir: TempDir,
}

/// Stops the node when it is dropped. RocksDB aborts a process that exits while a thread still writes.
struct RunningNode(Option<Node>);

impl Drop for RunningNode {
    fn drop(&mut self) {
        let Some(node) = self.0.take() else { return };
        let stopped = block_in_place(|| Handle::current().block_on(node.stop()));
        assert!(stopped.is_ok() || std::thread::panicking(), "{stopped:?}");
    }
}

impl TestBroker {
    pub(crate) async fn new() -> Self {
        Self::start(tempfile::tempdir().unwrap()).await
    }

    /// Starts a node with this data directory.
    pub(crate) async fn start(dir: TempDir) -> Self {
        Self::start_with(dir, Config::load(None).unwrap()).await
    }

    /// Starts a node whose time can be advanced.
    pub(crate) async fn temporary() -> Self {
        let mut config = Config::load(None).unwrap();
        (config.node.is_temporary, config.node.shards) = (true, 1);
        Self::start_with(tempfile::tempdir().unwrap(), config).await
    }

    pub(crate) async fn advance(&self, by_ms: u64) {
        self.control.testing().unwrap().advance(by_ms).await.unwrap();
    }

    async fn start_with(dir: TempDir, mut config: Config) -> Self {
        config.node.data_dir = dir.path().to_owned();
        config.listener.bind = "127.0.0.1:0".parse().unwrap();
        let mut node = Node::start(config, false, None, FileLimits::acquire(), false).await.unwrap();
        node.accept_clients().unwrap();
        Self { control: node.control(), address: node.addresses()[0].0, node: RunningNode(Some(node)), dir }
    }

    /// Stops the node and starts it again.
    pub(crate) async fn restart(self) -> Self {
        drop(self.node);
        Self::start(self.dir).await
    }

    pub(crate) async fn connect(&self) -> Connection {
        self.try_connect("guest", "guest", "%2f").await.unwrap()
    }

    pub(crate) async fn try_connect(
        &self,
        user: &str,
        password: &str,
        vhost: &str,
    ) -> lapin::Result<Connection> {
        let uri = format!("amqp://{user}:{password}@{}/{vhost}", self.address);
        Connection::connect(&uri, ConnectionProperties::default()).await
    }

    /// Opens a connection with a channel in confirm mode.
    pub(crate) async fn client(&self) -> Client {
        let connection = self.connect().await;
        let channel = connection.create_channel().await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        Client { channel, _connection: connection }
    }

    pub(crate) async fn set_policy(&self, name: &str, pattern: &str, pairs: &[(&str, AMQPValue)]) {
        let scope = PolicyScope::User;
        self.control.apply(set_policy("/", scope, name, spec(pattern, "all", 0, pairs))).await.unwrap();
    }

    pub(crate) async fn set_operator_policy(&self, name: &str, pattern: &str, pairs: &[(&str, AMQPValue)]) {
        let scope = PolicyScope::Operator;
        self.control.apply(set_policy("/", scope, name, spec(pattern, "all", 0, pairs))).await.unwrap();
    }

    pub(crate) async fn clear_policy(&self, name: &str) {
        self.control.apply(clear_policy(PolicyScope::User, name)).await.unwrap();
    }

    pub(crate) async fn allow_all(&self, user: &str, vhost: &str) {
        let (user, vhost, spec) = (user.to_owned(), vhost.to_owned(), PermissionSpec::all());
        self.control.apply(Command::SetPermissions { user, vhost, spec }).await.unwrap();
    }

    pub(crate) fn queue_policy(&self, vhost: &str, name: &str) -> Option<String> {
        policy_name(self.control.topology().queue(vhost, name).unwrap().effective_policy.as_deref())
    }

    pub(crate) fn exchange_policy(&self, name: &str) -> Option<String> {
        policy_name(self.control.topology().exchange("/", name).unwrap().effective_policy.as_deref())
    }
}

fn policy_name(effective: Option<&EffectivePolicy>) -> Option<String> {
    Some(effective?.policy.as_ref()?.name.to_string())
}

pub(crate) fn set_policy(vhost: &str, scope: PolicyScope, name: &str, spec: PolicySpec) -> Command {
    Command::SetPolicy { vhost: vhost.into(), scope, name: name.into(), spec }
}

pub(crate) fn clear_policy(scope: PolicyScope, name: &str) -> Command {
    Command::ClearPolicy { vhost: "/".into(), scope, name: name.into() }
}

pub(crate) fn vhost_metadata(name: &str, description: &str, tags: &str, queue_type: Option<&str>) -> Command {
    let [name, description, tags] = [name, description, tags].map(str::to_owned);
    Command::UpdateVhostMetadata { name, description, tags, default_queue_type: queue_type.map(Into::into) }
}

pub(crate) fn spec(pattern: &str, apply_to: &str, priority: i64, pairs: &[(&str, AMQPValue)]) -> PolicySpec {
    PolicySpec {
        pattern: pattern.to_owned(),
        apply_to: apply_to.to_owned(),
        priority,
        definition: table(pairs),
    }
}

pub(crate) fn int(number: i64) -> AMQPValue {
    AMQPValue::LongLongInt(number)
}

pub(crate) fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

pub(crate) fn table(pairs: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in pairs {
        table.insert((*name).into(), value.clone());
    }
    table
}

/// A channel in confirm mode and its connection.
pub(crate) struct Client {
    pub(crate) channel: Channel,
    _connection: Connection,
}

impl Client {
    pub(crate) async fn declare(&self, name: &str, pairs: &[(&str, AMQPValue)]) {
        self.try_declare(name, pairs).await.unwrap();
    }

    pub(crate) async fn try_declare(&self, name: &str, pairs: &[(&str, AMQPValue)]) -> lapin::Result<()> {
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        self.channel.queue_declare(name.into(), options, table(pairs)).await.map(drop)
    }

    /// Publishes to a queue; returns whether the message was confirmed and not rejected.
    pub(crate) async fn publish(&self, queue: &str, body: &str) -> bool {
        self.publish_to("", queue, body).await
    }

    pub(crate) async fn publish_to(&self, exchange: &str, key: &str, body: &str) -> bool {
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        let confirm = self
            .channel
            .basic_publish(exchange.into(), key.into(), options, body.as_bytes(), properties)
            .await;
        matches!(confirm.unwrap().await.unwrap(), Confirmation::Ack(_))
    }

    pub(crate) async fn count(&self, queue: &str) -> u32 {
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let found = self.channel.queue_declare(queue.into(), passive, FieldTable::default()).await;
        found.unwrap().message_count()
    }

    /// Waits until a queue has `expected` messages.
    pub(crate) async fn wait_for_count(&self, queue: &str, expected: u32) {
        let start = Instant::now();
        loop {
            let count = self.count(queue).await;
            if count == expected {
                return;
            }
            assert!(start.elapsed() < TIMEOUT, "{queue} holds {count} messages, not {expected}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Gets and acknowledges the oldest message; returns its body.
    pub(crate) async fn get(&self, queue: &str) -> Option<String> {
        let message = self.channel.basic_get(queue.into(), BasicGetOptions::default()).await.unwrap()?;
        message.delivery.acker.ack(BasicAckOptions::default()).await.unwrap();
        Some(String::from_utf8(message.delivery.data).unwrap())
    }

    /// Returns whether the queue exists. Uses a separate connection, because a missing queue closes the
    /// channel.
    pub(crate) async fn queue_exists(&self, broker: &TestBroker, queue: &str) -> bool {
        let connection = broker.connect().await;
        let channel = connection.create_channel().await.unwrap();
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        channel.queue_declare(queue.into(), passive, FieldTable::default()).await.is_ok()
    }
}
