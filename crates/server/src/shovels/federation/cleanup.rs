//! Deletes the queue upstream when the link of an exchange is removed.
//!
//! A link also stops when it is changed, moves to another node, or its node stops, and the messages in that queue must then
//! wait for it. So the reason for the stop does not decide, but only a topology that is up to date and no longer has the link.

use std::time::Duration;

use amq_protocol::protocol::queue::AMQPMethod as Queue;
use amq_protocol::protocol::{AMQPClass, queue};
use amq_protocol::types::ShortString;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use warren_broker::shovel::federation::Link;
use warren_broker::shovel::{Component, Definition, VhostParameter};
use warren_node::base::shared::Shared;
use warren_protocol::uri::AmqpUri;

use crate::shovels::client::{AmqpClient, describe_unexpected, is_not_found};
use crate::shovels::end::{ReconnectDelays, Side};
use crate::shovels::worker::{Worker, in_time};

/// Time for which the deletion is tried while the upstream cannot be reached.
const ATTEMPTS_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time for the attempt that is running when the worker must end, and for the upstream to forget the link's consumer.
const END_TIMEOUT: Duration = Duration::from_secs(2);

/// Does nothing unless the shovel is a link that was removed. Repeated attempts need a permit, because a user can remove any
/// number of links whose upstream does not exist. They last until `must_end`: the node stops, or the link is back
/// and waits for this worker.
pub(in crate::shovels) async fn clean_up(
    worker: &Worker,
    shared: &Shared,
    permits: &Semaphore,
    must_end: impl Future<Output = ()>,
) {
    let (link, queue) = (worker.shovel().link(), &worker.shovel().settings().source.queue);
    let (Some(link), Some(queue)) = (link.filter(|link| link.cleans_up()), queue) else { return };
    let (permit, mut delays) = (permits.try_acquire(), ReconnectDelays::new(worker.shovel()));
    let attempts = async {
        loop {
            match delete(worker, shared, link, queue).await {
                Ok(is_settled) => return is_settled,
                Err(error) => worker.record_failure(
                    &shared.clock,
                    format!(
                        "the link was removed, but its queue on the upstream broker has not been deleted \
                         yet: {error}"
                    ),
                ),
            }
            if permit.is_err() {
                return false;
            }
            sleep(delays.take_next()).await;
        }
    };
    let is_settled = tokio::select! {
        biased;
        result = timeout(ATTEMPTS_TIMEOUT, attempts) => result == Ok(true),
        () = async { must_end.await; sleep(END_TIMEOUT).await } => possible_successors(shared, link, queue).is_none(),
    };
    if !is_settled {
        tracing::warn!(
            vhost = link.vhost(),
            upstream = link.upstream().name(),
            queue = queue.as_str(),
            "the queue of a removed federation link remains on the upstream broker: unless another link \
             uses it, delete it there"
        );
    }
}

/// Returns `None` if the queue must stay. Otherwise returns the links that would have it if their upstream were the same
/// cluster, as when an upstream is replaced by one with another name and address.
fn possible_successors(shared: &Shared, removed: &Link, queue: &ShortString) -> Option<Vec<Link>> {
    let (topology, cluster_name) = (shared.topology(), shared.cluster_name());
    // The stopped link may be older than a change of `resource-cleanup-mode`.
    let upstream = topology.vhost_parameter(Component::Upstream, removed.vhost(), removed.upstream().name());
    if matches!(upstream.map(VhostParameter::definition), Some(Definition::Upstream(now)) if now.keeps_queues())
    {
        return None;
    }
    let mut links = topology.links_of_exchange(removed.vhost(), removed.object());
    // After the cluster has been renamed, a link that returns has another queue.
    let is_renamed = removed.source_queue(&cluster_name) != *queue;
    links.retain(|link| !is_renamed && link.upstream_object() == removed.upstream_object());
    let is_same_site = |uri: &AmqpUri| {
        removed.upstream().uris().iter().any(|it| (it.address(), it.vhost()) == (uri.address(), uri.vhost()))
    };
    let is_successor = |link: &Link| {
        link.upstream().name() == removed.upstream().name() || link.upstream().uris().iter().any(is_same_site)
    };
    (!links.iter().any(is_successor)).then_some(links)
}

/// Returns whether one of these links leads to the worker's vhost in the cluster of that name. Only their upstreams can tell.
async fn has_successor(
    worker: &Worker,
    shared: &Shared,
    cluster_name: &str,
    links: &[Link],
) -> Result<bool, String> {
    let vhost = worker.uris_in_use()[0].vhost();
    for link in links {
        if link.upstream().uris().iter().all(|uri| uri.vhost() != vhost) {
            continue;
        }
        let other = worker.for_shovel(link.clone().into_shovel(&shared.cluster_name(), None));
        let unknown =
            |error| format!("upstream '{}' may be the same cluster: {error}", link.upstream().name());
        if other.dial(Side::Source, true).await.map_err(unknown)?.cluster_name() == cluster_name {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns `None` if the queue does not exist.
async fn probe(client: &mut AmqpClient, queue: &ShortString) -> Result<Option<queue::DeclareOk>, String> {
    client.probe_queue(queue);
    match in_time(client.next_reply()).await? {
        Ok(AMQPClass::Queue(Queue::DeclareOk(found))) => Ok(Some(found)),
        Ok(other) => Err(describe_unexpected(&other)),
        // RabbitMQ and Warren also answer 404 while the node of a queue is down.
        Err(close) if is_not_found(&close) && close.reply_text.as_str().contains("no queue") => Ok(None),
        Err(close) => Err(close.reply_text.to_string()),
    }
}

/// Returns false if the queue stays for a consumer that is not known here. The collecting exchanges end with the queue, and
/// their bindings with them.
async fn delete(worker: &Worker, shared: &Shared, link: &Link, queue: &ShortString) -> Result<bool, String> {
    let Some(successors) = possible_successors(shared, link, queue) else { return Ok(true) };
    let mut client = worker.dial(Side::Source, true).await?;
    let upstream_cluster = client.cluster_name().to_owned();
    if has_successor(worker, shared, &upstream_cluster, &successors).await? {
        return Ok(true);
    }
    // RabbitMQ's quorum queues do not support `if-unused`. A consumer that stays ends the attempts, because a later one could
    // come just while it reconnects.
    let until = Instant::now() + END_TIMEOUT;
    let found = loop {
        match probe(&mut client, queue).await? {
            None => return Ok(true),
            Some(found) if found.consumer_count == 0 => break found,
            Some(_) if Instant::now() >= until => return Ok(false),
            Some(_) => sleep(END_TIMEOUT / 10).await,
        }
    };
    if !shared.is_up_to_date(shared.clock.now_ms())
        || possible_successors(shared, link, queue) != Some(successors)
    {
        return Err("the link may have been recreated without this node's knowledge".to_owned());
    }
    let delete = queue::Delete { queue: queue.clone(), ..queue::Delete::default() };
    in_time(client.call(AMQPClass::Queue(Queue::Delete(delete)))).await?;
    let (vhost, upstream, queue, messages) =
        (link.vhost(), link.upstream().name(), queue.as_str(), found.message_count);
    if messages > 0 {
        tracing::warn!(
            vhost,
            upstream,
            queue,
            messages,
            "the queue of a removed federation link was deleted upstream, with its messages"
        );
    } else {
        tracing::info!(
            vhost,
            upstream,
            queue,
            "the empty queue of a removed federation link was deleted upstream"
        );
    }
    Ok(true)
}
