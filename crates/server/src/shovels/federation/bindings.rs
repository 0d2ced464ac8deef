//! Keeps the bindings of a federated exchange upstream, on a channel of their own, so that a refusal stops no message.
//!
//! AMQP cannot list bindings, so a link that connects does not know which ones an earlier connection has left. Deleting the
//! exchange that has them would remove the stale ones, but messages would be lost until the others are back. So the link
//! uses two exchanges, both of which lead to its queue:
//!
//! 1. It adds all bindings to an interim exchange, which may be left from an interrupted attempt.
//! 2. It deletes `B`, declares it again, and adds all bindings there.
//! 3. It deletes the interim exchange, and from then on changes single bindings of `B`.
//!
//! Wherever this is interrupted, one of the two has each binding that is still wanted, and nothing needs to be stored here. A
//! message that matches in both reaches the queue once.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use amq_protocol::protocol::exchange::AMQPMethod as Exchange;
use amq_protocol::protocol::{AMQPClass, channel, exchange, queue};
use amq_protocol::types::ShortString;
use tokio::time::{Instant, sleep, sleep_until};
use warren_broker::shovel::federation::{CollectingExchange, Link, UpstreamBinding};
use warren_node::base::shared::Shared;
use warren_protocol::reply_code::ReplyCode;

use crate::shovels::client::{AmqpClient, describe_unexpected, is_not_found};
use crate::shovels::end::{ReconnectDelays, Side};
use crate::shovels::worker::{Worker, in_time};

/// Requests that are sent before their replies are awaited. One at a time, each would take a round trip between the sites.
const BATCH_REQUESTS: usize = 100;
/// A comparison looks at all bindings of the exchange, and clients may change them thousands of times per second.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// No broker tells a client that its bindings have ended with an exchange, so some are repeated in this interval.
const REPEAT_INTERVAL: Duration = Duration::from_secs(15);
const REPEATED_BINDINGS_MAX: usize = 500;
/// The size of `exchange.bind` with the longest names, without its key and arguments.
const BIND_BYTES: usize = 600;

/// Replaces the bindings whenever the link has connected, and follows their changes in between.
pub(super) async fn keep(worker: &Worker, shared: &Shared, link: &Link) -> Infallible {
    let (mut delays, mut lacks_plugin) = (ReconnectDelays::new(worker.shovel()), false);
    worker.source_opened().await;
    loop {
        let work = async {
            let Err(error) = replace_and_follow(worker, shared, link, &mut delays, lacks_plugin).await;
            // RabbitMQ 3 closes the connection for an unknown type, and RabbitMQ 4 the channel.
            if !lacks_plugin && error.contains("exchange type 'x-federation-upstream'") {
                lacks_plugin = true;
                return;
            }
            worker.change_link_state(|state| state.is_bound = false);
            worker.record_failure(&shared.clock, format!("upstream: {error}"));
            sleep(delays.take_next()).await;
        };
        tokio::select! {
            biased;
            () = worker.source_opened() => {}
            () = work => {}
        }
    }
}

async fn replace_and_follow(
    worker: &Worker,
    shared: &Shared,
    link: &Link,
    delays: &mut ReconnectDelays,
    lacks_plugin: bool,
) -> Result<Infallible, String> {
    worker.await_authority().await;
    let client = worker.dial(Side::Source, true).await?;
    let (own_name, upstream_name) = (shared.cluster_name(), client.cluster_name().to_owned());
    let [of_rabbitmq, interim, lasting] =
        CollectingExchange::all(link, &own_name, (&upstream_name, worker.uris_in_use()[0].vhost()));
    let mut upstream = UpstreamBindings {
        client,
        shared,
        link,
        bound: BTreeSet::new(),
        refused: BTreeMap::new(),
        may_lack_room: false,
    };
    upstream.ensure_exchange(upstream.source_declaration()?).await?;
    upstream.fill(&interim, lacks_plugin).await?;
    // An upstream without room for the second copies has the bindings only in `B`. Stale ones are the smaller evil then.
    if !upstream.may_lack_room {
        upstream.delete(&lasting).await?;
    }
    let mut version = shared.topology_version();
    upstream.fill(&lasting, lacks_plugin).await?;
    upstream.delete(&interim).await?;
    upstream.delete(&of_rabbitmq).await?;
    delays.reset();
    let (mut repeat_at, mut repeated) = (Instant::now() + REPEAT_INTERVAL, 0);
    loop {
        let problem = upstream.problem();
        worker.change_link_state(|state| (state.is_bound, state.problem) = (true, problem));
        let changed = async {
            sleep(PAUSE_MIN).await;
            shared.await_topology(|topology| !topology.is_unchanged_since(link.vhost(), version)).await;
        };
        tokio::select! {
            biased;
            method = upstream.client.next_method() => return Err(describe_unexpected(&method?)),
            () = sleep_until(repeat_at) => {
                let all = upstream.bound.iter().chain(upstream.refused.keys());
                let some: Vec<_> = all.skip(repeated).take(REPEATED_BINDINGS_MAX).cloned().collect();
                repeated = if some.len() < REPEATED_BINDINGS_MAX { 0 } else { repeated + some.len() };
                upstream.send(&lasting, some, true).await?;
                repeat_at = Instant::now() + REPEAT_INTERVAL;
            }
            () = changed => {
                version = shared.topology_version();
                upstream.update(&lasting).await?;
            }
        }
    }
}

/// The bindings that this channel has made to one collecting exchange.
struct UpstreamBindings<'a> {
    client: AmqpClient,
    shared: &'a Shared,
    link: &'a Link,
    bound: BTreeSet<UpstreamBinding>,
    /// Wanted bindings that are missing, each with the reason.
    refused: BTreeMap<UpstreamBinding, String>,
    /// A binding was refused for another reason than permissions.
    may_lack_room: bool,
}

impl UpstreamBindings<'_> {
    /// A missing exchange upstream is declared like the federated one.
    fn source_declaration(&self) -> Result<exchange::Declare, String> {
        let topology = self.shared.topology();
        let own = topology
            .exchange(self.link.vhost(), self.link.object())
            .ok_or("the federated exchange was deleted")?;
        Ok(exchange::Declare {
            exchange: self.link.upstream_object().into(),
            kind: own.type_name().into(),
            durable: own.durable,
            auto_delete: own.auto_delete,
            arguments: own.arguments.clone(),
            ..exchange::Declare::default()
        })
    }

    /// Declares an exchange unless it exists, in which case its arguments do not matter.
    async fn ensure_exchange(&mut self, declare: exchange::Declare) -> Result<(), String> {
        let probe =
            exchange::Declare { exchange: declare.exchange.clone(), passive: true, ..Default::default() };
        self.client.send(&AMQPClass::Exchange(Exchange::Declare(probe)));
        match in_time(self.client.next_reply()).await? {
            Ok(_) => Ok(()),
            Err(close) if is_not_found(&close) => {
                self.call(AMQPClass::Exchange(Exchange::Declare(declare))).await
            }
            Err(close) => Err(close.reply_text.to_string()),
        }
    }

    async fn call(&mut self, request: AMQPClass) -> Result<(), String> {
        in_time(self.client.call(request)).await
    }

    async fn delete(&mut self, collecting: &CollectingExchange<'_>) -> Result<(), String> {
        let delete = exchange::Delete { exchange: collecting.name(), ..exchange::Delete::default() };
        self.call(AMQPClass::Exchange(Exchange::Delete(delete))).await
    }

    /// Makes a collecting exchange pass all wanted messages to the link's queue.
    async fn fill(&mut self, collecting: &CollectingExchange<'_>, is_plain: bool) -> Result<(), String> {
        self.ensure_exchange(collecting.declaration(is_plain)).await?;
        let bind =
            queue::Bind { queue: collecting.queue(), exchange: collecting.name(), ..queue::Bind::default() };
        self.call(AMQPClass::Queue(queue::AMQPMethod::Bind(bind))).await?;
        (self.bound, self.refused) = Default::default();
        self.update(collecting).await
    }

    /// New bindings come first, because one may replace another. That happens whenever a link of the next site reconnects.
    async fn update(&mut self, collecting: &CollectingExchange<'_>) -> Result<(), String> {
        let compare = async {
            let mut wanted = BTreeSet::new();
            self.shared.topology().visit_bindings_from(
                self.link.vhost(),
                self.link.object(),
                |key, arguments| {
                    wanted.extend(collecting.copy_of(key, arguments));
                },
            );
            self.refused.retain(|binding, _| wanted.contains(binding));
            let new = wanted.difference(&self.bound).filter(|binding| !self.refused.contains_key(binding));
            (new.cloned().collect(), self.bound.difference(&wanted).cloned().collect())
        };
        let (new, stale) = self.shared.current_topology.run_aside(compare).await;
        self.send(collecting, new, true).await?;
        self.send(collecting, stale, false).await
    }

    /// Binds, or unbinds if `binds` is false.
    async fn send(
        &mut self,
        collecting: &CollectingExchange<'_>,
        mut bindings: Vec<UpstreamBinding>,
        binds: bool,
    ) -> Result<(), String> {
        let is_too_large = |it: &mut UpstreamBinding| {
            !self.client.fits_one_frame(BIND_BYTES + it.bytes()) || it.arguments().is_none()
        };
        let reason = "its arguments are too large, or nested too deeply";
        self.refused
            .extend(bindings.extract_if(.., is_too_large).map(|binding| (binding, reason.to_owned())));
        let (mut rest, destination) = (&bindings[..], collecting.name());
        while !rest.is_empty() {
            let batch = &rest[..rest.len().min(BATCH_REQUESTS)];
            batch
                .iter()
                .for_each(|binding| self.client.send(&request(self.link, &destination, binding, binds)));
            for binding in batch {
                rest = &rest[1..];
                let refusal = in_time(self.client.next_reply()).await?.err();
                self.record(binding, binds, refusal.as_ref())?;
                // The broker has discarded the other requests of the batch.
                if refusal.is_some() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Fails if only a new beginning can help: an exchange is missing, or a stale binding stays.
    fn record(
        &mut self,
        binding: &UpstreamBinding,
        binds: bool,
        refusal: Option<&channel::Close>,
    ) -> Result<(), String> {
        match refusal {
            Some(close) if is_not_found(close) || !binds => return Err(close.reply_text.to_string()),
            // A refused repetition leaves the binding as it is.
            Some(_) if self.bound.contains(binding) => {}
            Some(close) => {
                self.may_lack_room |= close.reply_code != ReplyCode::AccessRefused.id();
                self.refused.insert(binding.clone(), close.reply_text.to_string());
            }
            None if binds => {
                self.refused.remove(binding);
                self.bound.insert(binding.clone());
            }
            None => _ = self.bound.remove(binding),
        }
        Ok(())
    }

    fn problem(&self) -> Option<String> {
        let ((binding, reason), count) = (self.refused.first_key_value()?, self.refused.len());
        Some(format!(
            "the upstream refuses {count} of the bindings, such as the one with the key '{}': {reason}",
            binding.key()
        ))
    }
}

fn request(link: &Link, destination: &ShortString, binding: &UpstreamBinding, binds: bool) -> AMQPClass {
    let (source, destination, routing_key) =
        (link.upstream_object().into(), destination.clone(), binding.key().into());
    let (arguments, nowait) = (binding.arguments().unwrap_or_default(), false);
    AMQPClass::Exchange(match binds {
        true => Exchange::Bind(exchange::Bind { destination, source, routing_key, nowait, arguments }),
        false => Exchange::Unbind(exchange::Unbind { destination, source, routing_key, nowait, arguments }),
    })
}
