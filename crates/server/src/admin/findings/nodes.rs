//! Findings about nodes, their replicas and their certificates.

use warren_broker::advised_command::AdvisedCommand;
use warren_broker::readable::{bytes, count, duration};
use warren_cluster::manager::cluster_status::{ClusterStatus, NodeStatus};
use warren_node::base::statistics::NodeStats;

use super::report::{Advice, Object, Report};
use super::survey::Survey;
use super::{FindingKind, ObjectType};

fn node(name: &str) -> Object<'_> {
    (ObjectType::Node, None, name)
}

fn advice(summary: &str, evidence: String, remedy: &str, command: AdvisedCommand<'_>) -> Advice {
    Advice {
        summary: summary.to_owned(),
        evidence,
        remedy: remedy.to_owned(),
        command: command.line(),
        since_ms: None,
    }
}

pub(super) fn examine(survey: &Survey, report: &mut Report) {
    let own = &survey.node;
    alarms(own, report);
    if survey.rescued_files > 0 {
        report.add(FindingKind::DamagedStorage, node(&own.name), "rescued", || {
            let evidence = "This node has saved its copies of the messages in the folder `rescued` of its \
                            data directory."
                .to_owned();
            let remedy = "Follow \"Older copies of a disk\" in the cluster guide: restore the files with \
                          `warren restore --append`, and empty the folder. Do not use `continue-alone` on \
                          this node.";
            let summary = "The other nodes have lost confirmed data, probably because a volume was reset.";
            advice(summary, evidence, remedy, AdvisedCommand::ClusterStatus)
        });
    }
    let damaged_places = own.storage.damaged_places.saturating_sub(survey.rescued_files);
    if damaged_places > 0 {
        report.add(FindingKind::DamagedStorage, node(&own.name), "", || {
            let evidence = format!("The node has detected damage in {}.", count(damaged_places, "place"));
            let remedy = "Check the disk. The node's log names each damaged place and its remedy. \
                          Replicated data is repaired if another replica is intact. Otherwise, follow \
                          docs/guides/disasters.md, which uses `warren check` on the stopped node.";
            advice("Stored data is damaged.", evidence, remedy, AdvisedCommand::CheckStorage)
        });
    }
    for stopped in &own.stopped {
        report.add(FindingKind::StoppedPart, node(&own.name), &stopped.part, || {
            let remedy =
                "Its messages are kept. Find the cause in the node's log, fix it, and restart the node.";
            advice(
                &format!("The {} has stopped.", stopped.part),
                format!("Reason: {}.", stopped.reason),
                remedy,
                AdvisedCommand::Status,
            )
        });
    }
    for certificate in &survey.certificates {
        report.add(FindingKind::ExpiringCertificate, node(&own.name), &certificate.subject, || {
            let left = duration(certificate.seconds_left.unsigned_abs() * 1000);
            let when = if certificate.seconds_left < 0 {
                format!("expired {left} ago")
            } else {
                format!("expires in {left}")
            };
            let evidence = format!(
                "'{}' in {} is valid until {}.",
                certificate.subject, certificate.file, certificate.expires_on
            );
            let remedy = "Replace the file. The node loads it within seconds, without a restart.";
            advice(&format!("A certificate {when}."), evidence, remedy, AdvisedCommand::CheckCertificates)
        });
    }
    if let Some(cluster) = &survey.cluster {
        second_cluster(cluster, report);
        let is_unserved = cluster.nodes.iter().all(|it| it.is_draining || !it.is_up);
        for drained in cluster.nodes.iter().filter(|it| it.is_draining && it.is_up) {
            report.add_or_note(is_unserved, FindingKind::DrainedNode, node(&drained.name), "", || {
                let evidence = if is_unserved {
                    "No other node accepts clients either."
                } else {
                    "Other nodes still accept clients."
                };
                let remedy = "After the maintenance, run `warren cluster drain --end` for this node.";
                advice(
                    "The node is drained, and accepts no clients.",
                    evidence.to_owned(),
                    remedy,
                    AdvisedCommand::ClusterStatus,
                )
            });
        }
        let troubled = cluster.nodes.iter().filter(|member| replica(cluster, member, report)).count();
        // Without a node to blame, the finding belongs to the same one in the lists of all nodes.
        if let Some(first) = cluster.nodes.first().filter(|_| troubled == 0 && !cluster.is_complete()) {
            report.add(FindingKind::MissingReplicas, node(&first.name), "", || {
                let leaderless = cluster.groups.iter().filter(|group| !group.has_leader()).count();
                let evidence = format!(
                    "All nodes respond, but some Raft groups have too few replicas, or too many in one \
                     zone. Groups without a leader: {leaderless}."
                );
                let remedy = match leaderless {
                    0 => "Wait for the cluster to finish moving replicas. If nothing changes, add a node.",
                    _ => {
                        "If a group stays without a leader, too many of its replicas are damaged. Follow \
                          docs/guides/disasters.md."
                    }
                };
                advice(
                    "Queues have fewer replicas than they should.",
                    evidence,
                    remedy,
                    AdvisedCommand::ClusterStatus,
                )
            });
        }
    }
}

fn second_cluster(cluster: &ClusterStatus, report: &mut Report) {
    for member in &cluster.nodes {
        let Some(peer) = &member.foreign_peer else { continue };
        report.add(FindingKind::SecondCluster, node(&member.name), "", || {
            let evidence = format!(
                "Nodes '{}' and '{peer}' are configured as peers, but belong to different clusters. Their \
                 clients see different queues.",
                member.name
            );
            let remedy = "Choose the cluster to keep. Move the messages out of the other cluster, then \
                          start its nodes with empty data directories. If two clusters are intended, \
                          correct cluster.seeds and give each cluster its own secret.";
            advice("The nodes form two separate clusters.", evidence, remedy, AdvisedCommand::ClusterStatus)
        });
    }
}

fn alarms(own: &NodeStats, report: &mut Report) {
    let resources = &own.resources;
    let mut add = |topic, evidence, remedy, command| {
        let advice =
            || advice(&format!("Publishers are blocked by the {topic} alarm."), evidence, remedy, command);
        report.add(FindingKind::ResourceAlarm, node(&own.name), topic, advice);
    };
    if resources.memory_alarm {
        let evidence = format!(
            "The node uses {} of memory, and its limit is {}.",
            bytes(resources.memory_bytes),
            bytes(resources.memory_limit_bytes)
        );
        add(
            "memory",
            evidence,
            "Consume messages, or raise memory.limit_bytes.",
            AdvisedCommand::ListQueuesByMemory,
        );
    }
    if resources.disk_alarm {
        let (free, limit) = (bytes(resources.disk_free_bytes), bytes(resources.disk_free_limit_bytes));
        add(
            "disk",
            format!("Free disk space is {free}, and the required minimum is {limit}."),
            "Free up disk space, or consume messages.",
            AdvisedCommand::ListQueuesByBytes,
        );
    }
    if resources.majority_alarm {
        let evidence = "The node cannot reach a majority of the replicas of some queues.".to_owned();
        add(
            "majority",
            evidence,
            "Start the other nodes, or repair the network.",
            AdvisedCommand::ClusterStatus,
        );
    }
}

/// Reports a member that is down or slow, and returns whether it is.
fn replica(cluster: &ClusterStatus, member: &NodeStatus, report: &mut Report) -> bool {
    let replicas = cluster.groups.iter().flat_map(|group| &group.members).filter(|it| it.node == member.node);
    let behind: Vec<_> = replicas.clone().filter(|replica| !replica.is_in_sync).collect();
    if !member.is_up {
        report.add(FindingKind::NodeDown, node(&member.name), "", || {
            let leaderless = cluster.groups.iter().filter(|group| !group.has_leader()).count() as u64;
            let evidence = match leaderless {
                0 => format!("Its replicas are offline in {}.", count(replicas.count() as u64, "group")),
                groups => {
                    format!("There is no leader in {}, whose queues are unavailable.", count(groups, "group"))
                }
            };
            let has_majority = 2 * cluster.nodes.iter().filter(|it| it.is_up).count() > cluster.nodes.len();
            // `forget` needs a majority of the nodes, and of each group.
            let remedy = if has_majority && leaderless == 0 {
                "Start the node, or repair the network. If the node is permanently lost, use \
                 `warren cluster forget`."
            } else {
                "Start the missing nodes, or repair the network. Only if their disks are permanently lost, \
                 follow the steps for `warren cluster continue-alone` in docs/guides/disasters.md. That \
                 command can lose confirmed messages."
            };
            advice("The node does not respond.", evidence, remedy, AdvisedCommand::ClusterStatus)
        });
    } else if member.has_slow_disk || !behind.is_empty() {
        report.add(FindingKind::SlowReplica, node(&member.name), "", || {
            let evidence = format!(
                "The node lags in {}, by a total of {}. A write to its disk takes {}.",
                count(behind.len() as u64, "group"),
                bytes(behind.iter().map(|replica| replica.lag_bytes).sum()),
                duration(member.disk_delay_ms)
            );
            let remedy =
                "Check the node's disk and network. Do not stop another node until this one has caught up.";
            advice(
                "The replicas on this node are not keeping up.",
                evidence,
                remedy,
                AdvisedCommand::ClusterStatus,
            )
        });
    } else {
        return false;
    }
    true
}
