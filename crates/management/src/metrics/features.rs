//! Metrics of Warren's own features. Only objects that use a feature have samples, so they are also in `/metrics`.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::exit::MessageFlow;
use warren_broker::queue::{FeatureStats, Operation, OperationResult, TenantInfo};
use warren_broker::topology::{QueueEntry, Topology};
use warren_server::{Control, MessageSource, QueueName, ShovelState, ShovelStatus};

use super::text::{Kind, Text, to_f64};
use super::{ObjectQuery, fetch_queues};
use crate::api::link_status_name;

const PREFIX: &str = "warren_";
/// Number of tenants of a queue that get samples: those with most ready messages.
const TENANTS_MAX: usize = 200;

/// Name, kind, description and value.
type Family<T> = (&'static str, Kind, &'static str, fn(&T) -> Option<f64>);

#[rustfmt::skip]
const OF_QUEUES: &[Family<FeatureStats>] = &[
    ("stream_missed_messages_total", Kind::Counter, "Messages deleted before a named consumer received them",
        |stats| Some(to_f64(stats.stream.as_ref()?.missed_messages))),
    ("queue_message_groups_blocked", Kind::Gauge, "Message groups blocked by an earlier message",
        |stats| Some(to_f64(stats.groups.as_ref()?.blocked))),
    ("queue_message_groups_parked", Kind::Gauge, "Messages parked until their group is unblocked",
        |stats| Some(to_f64(stats.groups.as_ref()?.parked))),
    ("queue_message_groups_stalled", Kind::Gauge, "1 if the queue cannot park any more messages",
        |stats| Some(stats.groups.as_ref()?.stalled.into())),
    ("queue_tenants", Kind::Gauge, "Tenants with messages",
        |stats| Some(to_f64(stats.tenants.as_ref()?.count))),
    ("queue_tenant_wait_seconds_max", Kind::Gauge, "Age of the oldest ready message of any tenant",
        |stats| Some(to_f64(stats.tenants.as_ref()?.wait_ms_max) / 1000.0)),
    ("queue_sequence_missing", Kind::Gauge, "Sequence numbers that have not arrived",
        |stats| Some(to_f64(stats.producers.as_ref()?.missing))),
    ("queue_sequence_duplicates_total", Kind::Counter, "Messages dropped as duplicates of a sequence number",
        |stats| Some(to_f64(stats.producers.as_ref()?.duplicates))),
    ("queue_sequence_invalid_total", Kind::Counter, "Messages with incomplete or invalid sequence headers",
        |stats| Some(to_f64(stats.producers.as_ref()?.invalid))),
];

#[rustfmt::skip]
const OF_TENANTS: &[Family<TenantInfo>] = &[
    ("queue_tenant_messages_ready", Kind::Gauge, "Ready messages of a tenant",
        |tenant| Some(to_f64(tenant.ready))),
    ("queue_tenant_messages_unacked", Kind::Gauge, "Unacknowledged messages of a tenant",
        |tenant| Some(to_f64(tenant.unacked))),
    ("queue_tenant_wait_seconds", Kind::Gauge, "Age of the oldest ready message of a tenant",
        |tenant| Some(to_f64(tenant.oldest_age_ms) / 1000.0)),
];

#[rustfmt::skip]
const OF_SHOVELS: &[Family<ShovelStatus>] = &[
    ("shovel_stalled", Kind::Gauge, "1 if a shovel is not connected, or cannot forward some messages",
        |status| Some((status.state != ShovelState::Running || status.problem.is_some()).into())),
    ("shovel_refused_messages", Kind::Gauge, "Messages that a shovel's destination refuses",
        |status| Some(to_f64(status.refused))),
    ("shovel_forwarded_total", Kind::Counter, "Messages that a shovel has moved",
        |status| Some(to_f64(status.forwarded))),
];

fn write_shovels(text: &mut Text, prefix: &str, control: &Control, query: &ObjectQuery) {
    let mut shovels = control.statistics().own_shovels();
    shovels.retain(|status| query.has_vhost(&status.id.vhost));
    let links: Vec<_> = shovels.extract_if(.., |status| status.id.is_link).collect();
    text.family(prefix, "federation_links", Kind::Gauge, "Number of federation links");
    for state in [ShovelState::Starting, ShovelState::Running, ShovelState::Terminated]
        .into_iter()
        .filter(|_| !links.is_empty())
    {
        let count = links.iter().filter(|status| status.state == state).count();
        text.sample(&[("status", link_status_name(state))], to_f64(count as u64));
    }
    for (family, kind, help, value) in OF_SHOVELS {
        text.family(PREFIX, family, *kind, help);
        for status in &shovels {
            let labels = [("vhost", status.id.vhost.as_str()), ("shovel", &status.id.name)];
            text.sample(&labels, value(status).unwrap_or_default());
        }
    }
}

/// Returns the queues with features that this node leads.
async fn fetch(control: &Control, query: &ObjectQuery) -> Vec<(QueueName, Box<FeatureStats>)> {
    let mut entries = control.statistics().declared_queues(|entry| entry.settings.features.is_some());
    entries.extend(exchange_queues(&control.topology()));
    let queues = fetch_queues(control, entries, query).await.into_iter();
    queues.filter_map(|(entry, stats)| Some((QueueName::of(&entry), stats.features?))).collect()
}

/// Returns the internal queues with the delayed messages and half messages of all exchanges.
fn exchange_queues(topology: &Topology) -> Vec<Arc<QueueEntry>> {
    let exchanges = topology.vhosts().into_iter().flat_map(|vhost| topology.exchanges(&vhost));
    exchanges
        .flat_map(|exchange| exchange.half_queue.iter().chain(&exchange.waiting_queue))
        .cloned()
        .collect()
}

/// `prefix` is that of RabbitMQ's names on this path. Without it, a server that scrapes two paths would count streams twice.
pub(super) async fn write(text: &mut Text, prefix: &str, control: &Control, query: &ObjectQuery) {
    write_shovels(text, prefix, control, query);
    let queues = fetch(control, query).await;
    for (family, kind, help, value) in OF_QUEUES {
        text.family(PREFIX, family, *kind, help);
        for (name, stats) in &queues {
            let Some(value) = value(stats) else { continue };
            text.sample(&[("vhost", name.vhost.as_str()), ("queue", &name.queue)], value);
        }
    }
    let streams = queues.iter().filter_map(|(_, stats)| stats.stream.as_ref());
    let segments = to_f64(streams.map(|stream| stream.segments).sum());
    text.one(prefix, "stream_segments", Kind::Gauge, "Segments of all streams", segments);
    let exchanges = |source| {
        queues.iter().filter(move |(name, _)| name.source == source).filter_map(|(name, stats)| {
            Some(([("vhost", name.vhost.as_str()), ("exchange", &name.queue)], stats.waiting.as_ref()?))
        })
    };
    text.family(PREFIX, "delayed_messages", Kind::Gauge, "Messages waiting in a delayed exchange");
    exchanges(MessageSource::Delayed).for_each(|(labels, stats)| text.sample(&labels, to_f64(stats.pending)));
    text.family(PREFIX, "half_messages", Kind::Gauge, "Transactional messages without a commit or rollback");
    for ([vhost, exchange], stats) in exchanges(MessageSource::Transactions) {
        text.sample(&[vhost, exchange, ("state", "pending")], to_f64(stats.pending));
        text.sample(&[vhost, exchange, ("state", "in_doubt")], to_f64(stats.in_doubt));
    }
    text.family(
        PREFIX,
        "failed_resolutions_total",
        Kind::Counter,
        "Commits and rollbacks that had no effect",
    );
    exchanges(MessageSource::Transactions)
        .for_each(|(labels, stats)| text.sample(&labels, to_f64(stats.failed_resolutions)));
    // An exchange may have both delayed messages and half messages.
    let mut flows = BTreeMap::<_, MessageFlow>::new();
    for ([(_, vhost), (_, exchange)], stats) in
        exchanges(MessageSource::Delayed).chain(exchanges(MessageSource::Transactions))
    {
        flows.entry((vhost, exchange)).or_default().add(&stats.flow);
    }
    let flows: Vec<_> = flows.into_iter().map(|((vhost, exchange), flow)| (vhost, exchange, flow)).collect();
    super::queues::write_flows(text, "exchange", &flows);
}

/// Writes metrics with the names of tenants as labels, for the queues that the user of `control` may read.
pub(super) async fn write_tenants(text: &mut Text, control: &Control, query: &ObjectQuery) {
    let mut queues = Vec::new();
    for (name, stats) in fetch(control, query).await {
        if stats.tenants.is_some()
            && let Ok(OperationResult::Tenants(tenants)) =
                control.messages().operate(name.clone(), Operation::Tenants(TENANTS_MAX)).await
        {
            queues.push((name, tenants));
        }
    }
    for (family, kind, help, value) in OF_TENANTS {
        text.family(PREFIX, family, *kind, help);
        for (name, tenants) in &queues {
            for tenant in tenants {
                let labels =
                    [("vhost", name.vhost.as_str()), ("queue", &name.queue), ("tenant", &tenant.tenant)];
                text.sample(&labels, value(tenant).unwrap_or_default());
            }
        }
    }
}
