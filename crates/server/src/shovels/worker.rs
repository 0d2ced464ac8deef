//! The task of one shovel: its status, the steps that open its connections, and its deletion at the end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, confirm, exchange, queue};
use tokio::sync::{Notify, SetOnce, watch};
use tokio::time::{sleep, timeout};
use warren_broker::shovel::federation::{Link, LinkKind};
use warren_broker::shovel::{Component, DeleteAfter, Shovel, ShovelEnd};
use warren_broker::topology::Command;
use warren_node::base::clock::Clock;
use warren_node::base::events::topology::INTERNAL_USER;
use warren_node::base::shared::Shared;
use warren_node::clients::Clients;
use warren_platform::sync::lock;
use warren_protocol::uri::AmqpUri;

use super::budget::Sockets;
use super::client::AmqpClient;
use super::end::Side;
use super::forwarder::Forwarder;
use super::sharing::SharedConnections;
use super::status::{ShovelState, ShovelStatus};
use super::{federation, transport};

/// Time for each of these: connecting to one URI, the declarations at one end, closing a connection.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time to complete the messages in transfer when a shovel stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const RATE_INTERVAL: Duration = Duration::from_secs(2);

/// The results of a federation link's other work, for the part that moves its messages.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct LinkState {
    /// False while a federated queue has no consumer that waits.
    pub(super) wants_messages: bool,
    /// False until the upstream has the bindings. Users who see the state `running` rely on them.
    pub(super) is_bound: bool,
    /// Describes bindings that the upstream refuses.
    pub(super) problem: Option<String>,
}

/// A shovel on this node.
#[derive(Debug)]
pub(super) struct Worker {
    clients: Arc<Clients>,
    connections: Arc<SharedConnections>,
    sockets: Arc<Sockets>,
    shovel: Arc<Shovel>,
    status: Mutex<ShovelStatus>,
    /// Never changes for a shovel that is no link.
    link_state: watch::Sender<LinkState>,
    source_opened: Notify,
    /// Whether the supervisor has last found this link in the topology, for whichever node.
    has_link: watch::Sender<bool>,
    /// Set when the link has stalled with a full window, and so has stopped reading.
    needs_own_source: AtomicBool,
    must_stop: SetOnce<()>,
}

impl Worker {
    pub(super) fn new(
        clients: Arc<Clients>,
        connections: Arc<SharedConnections>,
        sockets: Arc<Sockets>,
        shovel: Arc<Shovel>,
    ) -> Self {
        let shared = &clients.shared;
        let status = ShovelStatus {
            id: shovel.id().clone(),
            link: shovel.link().map(Link::name),
            node: shared.config.node.name.clone(),
            since_ms: shared.clock.now_unix_ms(),
            remaining: match shovel.settings().delete_after {
                DeleteAfter::Count(count) => Some(count),
                _ => None,
            },
            ..ShovelStatus::default()
        };
        let kind = shovel.link().map(Link::kind);
        let link_state = LinkState {
            wants_messages: kind != Some(LinkKind::Queue),
            is_bound: kind != Some(LinkKind::Exchange),
            problem: None,
        };
        let (link_state, status) = (watch::Sender::new(link_state), Mutex::new(status));
        let (source_opened, has_link, needs_own_source, must_stop) = Default::default();
        Self {
            clients,
            connections,
            sockets,
            shovel,
            status,
            link_state,
            source_opened,
            has_link,
            needs_own_source,
            must_stop,
        }
    }

    /// Returns a worker that is not run, and only connects to the brokers of another shovel.
    pub(super) fn for_shovel(&self, shovel: Shovel) -> Self {
        Self::new(
            Arc::clone(&self.clients),
            Arc::clone(&self.connections),
            Arc::clone(&self.sockets),
            Arc::new(shovel),
        )
    }

    pub(super) fn link_state(&self) -> watch::Receiver<LinkState> {
        self.link_state.subscribe()
    }

    pub(super) fn change_link_state(&self, change: impl FnOnce(&mut LinkState)) {
        self.link_state.send_if_modified(|state| {
            let before = state.clone();
            change(state);
            *state != before
        });
    }

    /// Waits until the source has been opened since the last call. Its queue exists then.
    pub(super) async fn source_opened(&self) {
        self.source_opened.notified().await;
    }

    /// Returns whether this is a link that the topology no longer has.
    pub(super) fn is_removed_link(&self) -> bool {
        self.shovel().id().is_link && !*self.has_link.borrow()
    }

    pub(super) fn set_has_link(&self, has_link: bool) {
        self.has_link.send_replace(has_link);
    }

    pub(super) async fn link_exists(&self) {
        // The sender lives as long as this worker.
        let _ = self.has_link.subscribe().wait_for(|has_link| *has_link).await;
    }

    /// Gives the source a connection of its own from now on.
    pub(super) fn stop_sharing_source(&self) {
        self.needs_own_source.store(true, Ordering::Relaxed);
    }

    pub(super) fn shovel(&self) -> &Arc<Shovel> {
        &self.shovel
    }

    pub(super) fn status(&self) -> MutexGuard<'_, ShovelStatus> {
        lock(&self.status)
    }

    pub(super) fn request_stop(&self) {
        // Fails if a stop was requested before.
        let _ = self.must_stop.set(());
    }

    pub(super) async fn stop_requested(&self) {
        self.must_stop.wait().await;
    }

    /// Runs the shovel until a stop is requested.
    pub(super) async fn run(&self, shared: &Arc<Shared>) {
        let deadline = async {
            self.unless_stopped(self.measure_rate()).await;
            sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            // First, so that a link sees the end of the demand before the confirms of the messages that have ended it.
            never = Box::pin(federation::accompany(self, shared)) => match never {},
            // A shovel that has ended keeps its status and must not be started again.
            () = self.forward_with_retries(shared) => {
                self.status().rate = 0.0;
                self.stop_requested().await;
            }
            () = deadline => tracing::warn!("shovel did not stop in time: messages in transfer may be duplicated"),
        }
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.stop_requested() => None,
            result = work => Some(result),
        }
    }

    async fn measure_rate(&self) {
        loop {
            let before = self.status().forwarded;
            sleep(RATE_INTERVAL).await;
            let mut status = self.status();
            status.rate = (status.forwarded - before) as f64 / RATE_INTERVAL.as_secs_f64();
        }
    }

    async fn forward_with_retries(&self, shared: &Arc<Shared>) {
        let delay = self.shovel.settings().reconnect_delay;
        while let Err(error) = self.forward(shared).await {
            self.record_failure(&shared.clock, error);
            if delay.is_zero() || self.unless_stopped(sleep(delay)).await.is_none() {
                break;
            }
        }
        let mut status = self.status();
        (status.pending, status.refused, status.problem) = (0, 0, None);
    }

    pub(super) fn record_failure(&self, clock: &Clock, error: String) {
        let mut status = self.status();
        if status.state != ShovelState::Terminated || status.last_error.as_ref() != Some(&error) {
            let (kind, name) = status.label();
            tracing::warn!(vhost = status.id.vhost, name, error, "{kind} failed");
            (status.state, status.since_ms) = (ShovelState::Terminated, clock.now_unix_ms());
        }
        status.last_error = Some(error);
    }

    /// Updates the status. The counts are the pending and the refused messages.
    pub(super) fn report(
        &self,
        clock: &Clock,
        is_connected: bool,
        problem: Option<String>,
        counts: [u64; 2],
    ) {
        let mut status = self.status();
        if is_connected && status.state != ShovelState::Running {
            let (kind, name) = status.label();
            tracing::info!(vhost = status.id.vhost, name, "{kind} connected");
            (status.state, status.since_ms) = (ShovelState::Running, clock.now_unix_ms());
        }
        let [pending, refused] = counts;
        if refused > 0 && status.refused == 0 {
            let (kind, name) = status.label();
            tracing::warn!(vhost = status.id.vhost, name, problem, "{kind} cannot forward some messages");
        }
        (status.pending, status.refused, status.problem) = (pending, refused, problem);
    }

    /// Returns the URIs of the source and the destination that worked last.
    pub(super) fn uris_in_use(&self) -> [&AmqpUri; 2] {
        let (settings, [from, to]) = (self.shovel.settings(), self.status().uri_indexes);
        [&settings.source.uris[from], &settings.destination.uris[to]]
    }

    /// Forwards until the shovel is complete or must stop.
    async fn forward(&self, shared: &Arc<Shared>) -> Result<(), String> {
        let (vhost, name) = (self.shovel.vhost().to_owned(), self.shovel.name().to_owned());
        if self.status().remaining != Some(0) {
            let result = Box::pin(Forwarder::new(self, shared).run()).await;
            if result.is_err() && self.shovel.settings().delete_after == DeleteAfter::QueueLength {
                // The last acknowledgements may not have arrived, so the queue must be counted again.
                self.status().remaining = None;
            }
            result?;
        }
        if self.status().remaining == Some(0) {
            tracing::info!(vhost, name, "shovel has forwarded all messages: deleting it");
            let delete = Command::PutVhostParameter {
                component: Component::Shovel,
                vhost,
                name,
                spec: None,
                expected: self.shovel.spec().cloned(),
            };
            shared.apply(INTERNAL_USER, delete).await.map_err(|error| error.text)?;
        }
        Ok(())
    }

    /// Waits until this node is up to date, and then forever if the shovel was deleted or changed.
    pub(super) async fn await_authority(&self) {
        let shared = &self.clients.shared;
        if let Some(cluster) = &shared.cluster {
            cluster.up_to_date(&shared.clock).await;
        }
        shared.current_topology.until(|topology| topology.has_shovel(&self.shovel)).await;
    }

    /// Opens one end after a delay. For the source, also returns the queue to consume from.
    pub(super) async fn connect(
        &self,
        side: Side,
        delay: Duration,
    ) -> Result<(AmqpClient, queue::DeclareOk), String> {
        sleep(delay).await;
        // Otherwise a deleted shovel could declare its queues again.
        self.await_authority().await;
        let is_shared = self.shovel.shares_connections();
        if side == Side::Source {
            let mut client =
                self.dial(side, is_shared && !self.needs_own_source.load(Ordering::Relaxed)).await?;
            let queue = in_time(self.prepare_source(&mut client)).await?;
            // A queue that had to be declared again has no bindings.
            if self.shovel.link().is_some_and(|link| link.kind() == LinkKind::Exchange) {
                self.change_link_state(|state| state.is_bound = false);
                self.source_opened.notify_one();
            }
            return Ok((client, queue));
        }
        let mut client = self.dial(side, is_shared).await?;
        in_time(self.prepare_destination(&mut client)).await?;
        Ok((client, queue::DeclareOk::default()))
    }

    /// Tries the URIs of an end in turn, beginning with the one that worked last.
    pub(super) async fn dial(&self, side: Side, is_shared: bool) -> Result<AmqpClient, String> {
        let settings = self.shovel.settings();
        let end = if side == Side::Source { &settings.source } else { &settings.destination };
        let first = self.status().uri_indexes[side as usize];
        let mut errors = Vec::new();
        for (index, uri) in end.uris.iter().enumerate().cycle().skip(first).take(end.uris.len()) {
            match in_time(Box::pin(self.open_channel(end, uri, side, is_shared))).await {
                Ok(client) => {
                    self.status().uri_indexes[side as usize] = index;
                    return Ok(client);
                }
                Err(error) => errors.push(format!("cannot connect to {uri}: {error}")),
            }
        }
        Err(errors.join("; "))
    }

    async fn open_channel(
        &self,
        end: &ShovelEnd,
        uri: &AmqpUri,
        side: Side,
        is_shared: bool,
    ) -> Result<AmqpClient, String> {
        let (name, owner) = (self.shovel.connection_name(is_shared), &end.owner);
        let open = async {
            let take_permit = || self.sockets.take(&self.clients, self.shovel.vhost());
            let stream = transport::open(&self.clients, uri, owner.as_deref(), take_permit)
                .await
                .map_err(|error| error.to_string())?;
            AmqpClient::open(stream, uri, &name).await
        };
        let mut client = if is_shared {
            self.connections.join((name.clone(), uri.clone(), owner.clone(), side), open).await?
        } else {
            open.await?
        };
        client.open_channel().await?;
        Ok(client)
    }

    async fn prepare_destination(&self, client: &mut AmqpClient) -> Result<(), String> {
        let settings = self.shovel.settings();
        if self.shovel.keeps_originals() {
            client.output().keep_originals();
        }
        if let Some(name) = &settings.destination.queue {
            client.ensure_queue(&settings.destination, name).await?;
        }
        // A missing exchange is found before any message is taken from the source.
        if let Some(exchange) = settings.destination.exchange.clone().filter(|name| !name.as_str().is_empty())
        {
            let declare = exchange::Declare { exchange, passive: true, ..exchange::Declare::default() };
            client.call(AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare))).await?;
        }
        client.call(AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default()))).await
    }

    /// Returns the queue to consume from.
    async fn prepare_source(&self, client: &mut AmqpClient) -> Result<queue::DeclareOk, String> {
        let settings = self.shovel.settings();
        let end = &settings.source;
        let declared = match &end.queue {
            Some(name) => client.ensure_queue(end, name).await?,
            None => client.declare_queue(queue::Declare { exclusive: true, ..Default::default() }).await?,
        };
        if let Some(exchange) = end.exchange.clone() {
            let (queue, routing_key) = (declared.queue.clone(), end.exchange_key.clone().unwrap_or_default());
            let bind = queue::Bind { queue, exchange, routing_key, ..queue::Bind::default() };
            client.call(AMQPClass::Queue(queue::AMQPMethod::Bind(bind))).await?;
        }
        if settings.delete_after == DeleteAfter::QueueLength {
            // After a reconnect, the source may not have requeued the deliveries of the previous connection yet.
            let mut status = self.status();
            status.remaining = status.remaining.max(Some(declared.message_count.into()));
        }
        Ok(declared)
    }
}

pub(super) async fn in_time<T>(step: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(STEP_TIMEOUT, step).await.map_err(|_| format!("no response within {STEP_TIMEOUT:?}"))?
}
