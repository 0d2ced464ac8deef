//! The task of one shovel: connects to both ends, forwards messages, and reconnects after errors.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic, confirm, queue};
use amq_protocol::types::ShortString;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use super::client::AmqpClient;
use super::forwarder::{Forwarder, ShovelConnections, at_destination, at_source};
use super::status::{ShovelState, ShovelStatus};
use super::transport;
use crate::broker::shovel::{DeleteAfter, HeaderEditor, Shovel, ShovelEnd};
use crate::broker::topology::Command;
use crate::node::admin::events::topology::INTERNAL_USER;
use crate::node::lock;
use crate::node::shared::Shared;
use crate::protocol::uri::AmqpUri;

/// Time for each of these: connecting to one URI, the declarations at one end, closing a connection.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time to complete the messages in transfer when a shovel stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay doubles up to this limit, unless the definition has a longer one.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(30);
const RATE_INTERVAL: Duration = Duration::from_secs(2);

/// Positions in [`ShovelStatus::uri_indexes`].
const SOURCE: usize = 0;
const DESTINATION: usize = 1;

/// A shovel on this node.
#[derive(Debug)]
pub(super) struct Worker {
    shovel: Arc<Shovel>,
    status: Mutex<ShovelStatus>,
    must_stop: SetOnce<()>,
}

impl Worker {
    pub(super) fn new(shared: &Shared, shovel: Arc<Shovel>) -> Self {
        let status = ShovelStatus {
            vhost: shovel.vhost().to_owned(),
            name: shovel.name().to_owned(),
            node: shared.config.node.name.clone(),
            since_ms: shared.clock.now_unix_ms(),
            remaining: match shovel.settings().delete_after {
                DeleteAfter::Count(count) => Some(count),
                _ => None,
            },
            ..ShovelStatus::default()
        };
        Self { shovel, status: Mutex::new(status), must_stop: SetOnce::new() }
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
        let first_delay = self.shovel.settings().reconnect_delay;
        let mut delay = first_delay;
        loop {
            let forwarded_before = self.status().forwarded;
            let Err(error) = self.forward(shared).await else { return };
            let last = self.record_failure(shared, error);
            let uptime = Duration::from_millis(shared.clock.now_unix_ms().saturating_sub(last.since_ms));
            let was_stable = last.state == ShovelState::Running && uptime > delay;
            if was_stable || last.forwarded > forwarded_before {
                delay = first_delay;
            }
            if delay.is_zero() || self.unless_stopped(sleep(with_jitter(delay))).await.is_none() {
                return;
            }
            delay = delay.saturating_mul(2).min(RECONNECT_DELAY_MAX).max(first_delay);
        }
    }

    /// Returns the status before the failure.
    fn record_failure(&self, shared: &Shared, error: String) -> ShovelStatus {
        let mut status = self.status();
        let before = status.clone();
        if before.state != ShovelState::Terminated || before.last_error.as_ref() != Some(&error) {
            tracing::warn!(vhost = before.vhost, name = before.name, error, "shovel failed");
            (status.state, status.since_ms) = (ShovelState::Terminated, shared.clock.now_unix_ms());
        }
        (status.pending, status.is_blocked, status.last_error) = (0, false, Some(error));
        before
    }

    /// Connects once, and forwards until the shovel is complete or must stop.
    async fn forward(&self, shared: &Arc<Shared>) -> Result<(), String> {
        let (vhost, name) = (self.shovel.vhost().to_owned(), self.shovel.name().to_owned());
        if self.status().remaining != Some(0) {
            let Some(ends) = self.unless_stopped(Box::pin(self.connect(shared))).await.transpose()? else {
                return Ok(());
            };
            tracing::info!(vhost, name, "shovel connected");
            let ends = Forwarder::new(self, &shared.clock, ends).run().await?;
            let closed = tokio::join!(in_time(ends.source.close()), in_time(ends.destination.close()));
            closed.0.map_err(at_source)?;
            closed.1.map_err(at_destination)?;
        }
        if self.status().remaining == Some(0) {
            tracing::info!(vhost, name, "shovel has forwarded all messages: deleting it");
            let delete =
                Command::PutShovel { vhost, name, spec: None, expected: Some(self.shovel.spec().clone()) };
            shared.apply(INTERNAL_USER, delete).await.map_err(|error| error.text)?;
        }
        Ok(())
    }

    async fn connect(&self, shared: &Arc<Shared>) -> Result<ShovelConnections<'_>, String> {
        let settings = self.shovel.settings();
        let (mut source, from) = self.dial(shared, &settings.source, SOURCE).await.map_err(at_source)?;
        let (mut destination, to) =
            self.dial(shared, &settings.destination, DESTINATION).await.map_err(at_destination)?;
        in_time(self.prepare_destination(&mut destination)).await.map_err(at_destination)?;
        let source_queue = in_time(self.prepare_source(&mut source)).await.map_err(at_source)?;
        let editor = HeaderEditor::new(&self.shovel, &shared.cluster_name(), from, to);
        let mut status = self.status();
        (status.state, status.since_ms) = (ShovelState::Running, shared.clock.now_unix_ms());
        Ok(ShovelConnections { source, source_queue, destination, editor })
    }

    /// Tries the URIs of an end in turn, beginning with the one that worked last.
    async fn dial<'a>(
        &self,
        shared: &Arc<Shared>,
        end: &'a ShovelEnd,
        position: usize,
    ) -> Result<(AmqpClient, &'a AmqpUri), String> {
        let (name, owner) = (format!("Shovel {}", self.shovel.name()), self.shovel.spec().owner.as_deref());
        let first = self.status().uri_indexes[position];
        let mut errors = Vec::new();
        for (index, uri) in end.uris.iter().enumerate().cycle().skip(first).take(end.uris.len()) {
            let open = async {
                let stream = transport::open(shared, uri, owner).await.map_err(|error| error.to_string())?;
                AmqpClient::open(stream, uri, &name).await
            };
            match in_time(open).await {
                Ok(client) => {
                    self.status().uri_indexes[position] = index;
                    return Ok((client, uri));
                }
                Err(error) => errors.push(format!("cannot connect to {uri}: {error}")),
            }
        }
        Err(errors.join("; "))
    }

    async fn prepare_destination(&self, client: &mut AmqpClient) -> Result<(), String> {
        let settings = self.shovel.settings();
        if let Some(name) = &settings.destination.queue {
            client.ensure_queue(&settings.destination, name).await?;
        }
        if settings.uses_confirms {
            client.call(AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default()))).await?;
        }
        Ok(())
    }

    /// Returns the queue to consume from.
    async fn prepare_source(&self, client: &mut AmqpClient) -> Result<ShortString, String> {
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
            self.status().remaining = Some(declared.message_count.into());
        }
        // Messages that the shovel receives but does not forward would be marked as redelivered.
        let remaining = self.status().remaining.and_then(|count| u16::try_from(count).ok());
        let qos = basic::Qos {
            prefetch_count: match settings.prefetch {
                0 => remaining.unwrap_or(0),
                prefetch => prefetch.min(remaining.unwrap_or(u16::MAX)),
            },
            global: false,
        };
        client.call(AMQPClass::Basic(basic::AMQPMethod::Qos(qos))).await?;
        Ok(declared.queue)
    }
}

async fn in_time<T>(step: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(STEP_TIMEOUT, step).await.map_err(|_| format!("no response within {STEP_TIMEOUT:?}"))?
}

/// Shortens a delay by up to a quarter, so that the shovels to a failed broker do not all reconnect at once.
fn with_jitter(delay: Duration) -> Duration {
    delay - delay / 1000 * (getrandom::u32().unwrap_or(0) % 250)
}
