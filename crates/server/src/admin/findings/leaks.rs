//! Findings about applications that accumulate something: they open it, and forget to close it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use warren_broker::advised_command::AdvisedCommand;
use warren_broker::readable::count;
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::statistics::Statistics;
use warren_node::base::statistics::model::{ChannelStats, client_name};

use super::FindingKind::{self, LeakedChannels, LeakedConnections, LeakedQueues, OpenTransaction};
use super::ObjectType;
use super::queues::SAMPLES;
use super::report::{Advice, Report, client_subject};

/// A channel without consumers counts as unused after this time.
const UNUSED_MS: u64 = 10_000;
/// Fewer things are never reported.
const COUNT_MIN: u64 = 30;
/// More unused channels on one connection are no pool. Their number stops growing only at a limit.
const POOLED_CHANNELS_MAX: u64 = 500;

/// By kind, vhost, user and host.
pub(super) type Hoards = BTreeMap<(FindingKind, Arc<str>, Arc<str>, IpAddr), Hoard>;

#[derive(Clone, Debug, Default)]
pub(super) struct Hoard {
    /// The number of connections, or else of the things on the connection with the most.
    count: u64,
    /// The counts at the last samples, the oldest first.
    samples: Vec<u64>,
    client_name: Option<String>,
}

/// Counts what the clients of this node keep without using it.
pub(super) fn survey(
    clock: &Clock,
    current_topology: &CurrentTopology,
    statistics: &Statistics,
    before: &Hoards,
    is_sample_due: bool,
) -> Hoards {
    let (mut hoards, topology, now_ms) = (Hoards::new(), current_topology.snapshot(), clock.now_unix_ms());
    // Each connection of MQTT is a device of its own, which may be idle for hours.
    for client in statistics.connection_records().into_iter().filter(|client| !client.protocol.is_mqtt()) {
        let queues = topology.exclusive_queue_count(client.id) as u64;
        let counts = client.with_stats(|stats| {
            let sum = |of: &dyn Fn(&ChannelStats) -> u64| stats.channels.iter().map(of).sum::<u64>();
            let unused = sum(&|it| (it.consumer_count == 0 && it.active_ms + UNUSED_MS <= now_ms).into());
            [
                (LeakedChannels, unused),
                (LeakedConnections, (unused == stats.channels.len() as u64).into()),
                (LeakedQueues, queues.saturating_sub(sum(&|it| it.consumer_count))),
                (OpenTransaction, sum(&|it| it.uncommitted)),
            ]
        });
        for (kind, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            let hoard = hoards
                .entry((kind, (*client.vhost).into(), (*client.user).into(), client.peer.ip()))
                .or_default();
            let count = if kind == LeakedConnections { hoard.count + 1 } else { count };
            if count > hoard.count {
                (hoard.count, hoard.client_name) =
                    (count, client_name(&client.client_properties).map(str::to_owned));
            }
        }
    }
    for (key, Hoard { count, samples, .. }) in &mut hoards {
        samples.extend(
            before.get(key).into_iter().flat_map(|it| &it.samples).chain(is_sample_due.then_some(&*count)),
        );
        samples.drain(..samples.len().saturating_sub(SAMPLES));
    }
    hoards
}

pub(super) fn examine(hoards: &Hoards, report: &mut Report) {
    for ((kind, vhost, user, host), hoard) in hoards.iter().filter(|(_, hoard)| hoard.count >= COUNT_MIN) {
        // A pool that is being filled grows only once.
        let steps = hoard.samples.windows(2).filter(|pair| pair[0] < pair[1]).count();
        let grows = steps >= 2 && hoard.samples.iter().chain([&hoard.count]).is_sorted();
        let (habit, thing, remedy) = match kind {
            LeakedChannels => (
                "opens channels and does not close them",
                "unused channel",
                "Reuse one channel per thread, or close each channel after use.",
            ),
            _ if !grows => continue,
            LeakedConnections => (
                "opens connections and does not close them",
                "unused connection",
                "Reuse one connection, or close each connection after use.",
            ),
            LeakedQueues => (
                "declares exclusive queues and does not delete them",
                "unused queue",
                "Use one queue for all replies, or delete each queue after use.",
            ),
            _ => (
                "publishes in a transaction and does not commit it",
                "uncommitted message",
                "Commit the transaction. Its messages are lost if the channel closes first.",
            ),
        };
        let (needs_action, host) = (grows || hoard.count > POOLED_CHANNELS_MAX, &host.to_string());
        report.add_or_note(needs_action, *kind, (ObjectType::Client, Some(vhost), user), host, || Advice {
            summary: format!("{} at {host} {habit}.", client_subject(hoard.client_name.as_deref())),
            evidence: format!(
                "It has {}{}.",
                count(hoard.count, thing),
                if grows { ", and the number is growing" } else { "" }
            ),
            remedy: remedy.to_owned(),
            command: AdvisedCommand::ListConnections { host }.line(),
            since_ms: None,
        });
    }
}

#[cfg(test)]
mod tests {
    use warren_broker::ids::MailboxLayout;
    use warren_broker::topology::Topology;

    use super::*;

    #[test]
    fn growth_is_a_leak_and_a_pool_is_not() {
        for (kind, samples, expected) in [
            (LeakedChannels, [10, 20, 30, 40], Some("warning")),
            (LeakedChannels, [2047; 4], Some("warning")),
            (LeakedChannels, [1, 50, 50, 50], Some("note")),
            (LeakedConnections, [2047; 4], None),
            (OpenTransaction, [10, 20, 30, 40], Some("warning")),
            (OpenTransaction, [50, 90, 30, 70], None),
        ] {
            let mut report = Report::new(&Topology::new(MailboxLayout::single_node(1)));
            let hoard = Hoard { count: samples[3], samples: samples.into(), client_name: None };
            examine(&[((kind, "/".into(), "ann".into(), [10, 0, 0, 7].into()), hoard)].into(), &mut report);
            assert_eq!(
                report.into_findings(0).pop().map(|it| it.severity.name()),
                expected,
                "{kind:?} {samples:?}"
            );
        }
    }
}
