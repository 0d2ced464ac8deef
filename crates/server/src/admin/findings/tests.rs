//! The rules for incidents that are hard to stage. `amqp-tests/python/test_findings.py` stages the others.

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_broker::ids::MailboxLayout;
use warren_broker::topology::{Claim, Command, SessionAction, SessionCommand};
use warren_cluster::manager::cluster_status::{ClusterStatus, GroupMember, GroupOverview, NodeStatus};
use warren_node::base::statistics::episodes::Episode;
use warren_node::base::statistics::queues::UnconsumedQueue;
use warren_node::base::statistics::{FailingClient, Failure, FailureEntry, FailureReason, StoppedPart};
use warren_node::base::tls::ExpiringCertificate;

use super::*;

const NOW_MS: u64 = 10_000_000;

fn diagnose_within(survey: &Survey, topology: &Topology, budgets: &Budgets) -> Vec<Finding> {
    examine_survey(examine_declarations(topology, budgets), survey, topology, budgets)
}

fn diagnose(survey: &Survey, topology: &Topology) -> Vec<Finding> {
    diagnose_within(survey, topology, &Budgets::new(topology))
}

fn found(survey: &Survey) -> Vec<(FindingKind, String)> {
    let findings = diagnose(survey, &Topology::new(MailboxLayout::single_node(1)));
    findings.into_iter().map(|finding| (finding.kind, finding.object.name)).collect()
}

#[test]
fn a_node_reports_its_own_troubles_in_the_order_of_their_severity() {
    let mut survey = Survey::default();
    assert_eq!(found(&survey), []);
    (survey.node.resources.disk_alarm, survey.node.storage.damaged_places) = (true, 1);
    survey.node.stopped.push(StoppedPart::default());
    let [subject, file, expires_on] = [const { String::new() }; 3];
    survey.certificates.push(ExpiringCertificate { subject, file, expires_on, seconds_left: -5 });
    let kinds: Vec<_> = found(&survey).into_iter().map(|(kind, _)| kind.name()).collect();
    assert_eq!(kinds, ["resource_alarm", "damaged_storage", "stopped_part", "expiring_certificate"]);
}

#[test]
fn a_slow_or_missing_replica_gives_one_finding() {
    let after = |change: fn(&mut ClusterStatus)| {
        let node =
            |node| NodeStatus { node, name: format!("node{node}"), is_up: true, ..NodeStatus::default() };
        let member = |node| GroupMember { node, is_voter: true, is_in_sync: true, ..GroupMember::default() };
        let group = GroupOverview {
            group: 1,
            leader: 1,
            members: (1..=3).map(member).collect(),
            ..Default::default()
        };
        let mut status = ClusterStatus {
            replicas: 3,
            nodes: (1..=3).map(node).collect(),
            groups: vec![group],
            ..Default::default()
        };
        change(&mut status);
        found(&Survey { cluster: Some(status), ..Survey::default() })
    };
    let only = |kind, name: &str| vec![(kind, name.to_owned())];
    assert_eq!(after(|_| {}), []);
    assert_eq!(after(|status| status.nodes[1].has_slow_disk = true), only(FindingKind::SlowReplica, "node2"));
    assert_eq!(
        after(|status| status.groups[0].members[2].is_in_sync = false),
        only(FindingKind::SlowReplica, "node3")
    );
    assert_eq!(after(|status| status.nodes[2].is_up = false), only(FindingKind::NodeDown, "node3"));
    assert_eq!(
        after(|status| status.nodes[1].foreign_peer = Some("other".to_owned())),
        only(FindingKind::SecondCluster, "node2")
    );
    assert_eq!(
        after(|status| status.groups[0].members.truncate(2)),
        only(FindingKind::MissingReplicas, "node1")
    );
}

#[test]
fn a_vhost_that_is_too_complex_says_so_and_costs_the_others_nothing() {
    let mut topology = Topology::new(MailboxLayout::single_node(1));
    let exchange = |vhost: &str, name: String, kind: &str, alternate: String| {
        let mut arguments = FieldTable::default();
        arguments.insert("alternate-exchange".into(), AMQPValue::LongString(alternate.into()));
        let (vhost, kind) = (vhost.to_owned(), kind.to_owned());
        let [passive, durable, auto_delete, internal] = [false; 4];
        Command::DeclareExchange { vhost, name, kind, passive, durable, auto_delete, internal, arguments }
    };
    let mut commands =
        ["hostile", "other"].map(|name| Command::CreateVhost { name: name.to_owned() }).to_vec();
    // Each of these exchanges is the start of a search through all that follow it.
    commands
        .extend((0..200).map(|at| exchange("hostile", format!("x{at}"), "fanout", format!("x{}", at + 1))));
    commands.push(exchange("other", "orders".to_owned(), "topic", "missing".to_owned()));
    commands.into_iter().for_each(|command| drop(topology.apply(command).unwrap()));
    let budgets = Budgets::with_steps(&topology, 10_000, 1000);
    let findings = diagnose_within(&Survey::default(), &topology, &budgets);
    let has = |kind, name: &str| findings.iter().any(|it| it.kind == kind && it.object.name == name);
    assert!(has(FindingKind::UnexaminedVhost, "hostile") && !has(FindingKind::UnexaminedVhost, "other"));
    assert!(has(FindingKind::DeadEnd, "orders"), "{findings:?}");
}

/// Returns the record of a device whose failure has happened `count` times, `gap_ms` apart, until `NOW_MS`.
fn device_failure(id: &str, reason: FailureReason, count: u64, gap_ms: u64) -> FailureEntry {
    let (vhost, user, name) = (Some("/".to_owned()), Some("fleet".to_owned()), Some(id.to_owned()));
    let episode = Episode { since_ms: NOW_MS - (count - 1) * gap_ms, last_ms: NOW_MS, count };
    let (client, failure) = (FailingClient { vhost, user, host: None, name }, Failure::new(reason, ""));
    FailureEntry { client, failure, count, first_ms: episode.since_ms, last_ms: NOW_MS, episode }
}

#[test]
fn only_frequent_takeovers_of_one_client_id_mean_that_devices_share_it() {
    let takeovers = |id: &str, count, gap_ms| device_failure(id, FailureReason::TakenOver, count, gap_ms);
    let mut failures: Vec<_> = (0..20).map(|id| takeovers(&id.to_string(), 3, 10_000)).collect();
    failures.extend([takeovers("roaming", 50, 60_000), takeovers("gateway", 10, 2000)]);
    let survey = Survey { now_ms: NOW_MS, failures, ..Survey::default() };
    let findings = diagnose(&survey, &Topology::new(MailboxLayout::single_node(1)));
    assert_eq!(Vec::from_iter(findings.iter().map(|it| it.kind)), [FindingKind::SharedClientId]);
    assert!(findings[0].summary.contains("'gateway' shares its MQTT client ID"));
}

#[test]
fn sleeping_devices_are_one_note() {
    let (mut topology, mut survey) =
        (Topology::new(MailboxLayout::single_node(1)), Survey { now_ms: NOW_MS, ..Survey::default() });
    topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
    for number in 0..300 {
        let action = SessionAction::Claim(Claim { expiry_s: 60, ..Claim::default() });
        let (vhost, client_id, exchange) = ("/".to_owned(), number.to_string(), String::new());
        let claim = SessionCommand { vhost, client_id, connection: 1, exchange, action };
        topology.apply(Command::MqttSession(Box::new(claim))).unwrap();
        let name = format!("mqtt-subscription-{number}qos1");
        topology.apply(Command::declare_queue("/", &name, true)).unwrap();
        let id = topology.queue("/", &name).unwrap().id;
        survey.unconsumed.push(UnconsumedQueue {
            id,
            waiting: 2,
            ready_bytes: 9,
            oldest_ms: None,
            had_consumer: true,
        });
        let reason = [FailureReason::ConnectionLost, FailureReason::MissedHeartbeats][number % 2];
        survey.failures.push(device_failure(&number.to_string(), reason, 5, 60_000));
    }
    let findings = diagnose(&survey, &topology);
    let found = findings.iter().map(|it| (it.kind, it.severity, &*it.evidence));
    assert_eq!(
        Vec::from_iter(found),
        [(
            FindingKind::SleepingDevices,
            Severity::Note,
            "Disconnected devices have 600 messages waiting in 300 sessions."
        )]
    );
}
