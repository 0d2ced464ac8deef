//! The sessions of MQTT clients, and their queues.

use proptest::prelude::*;
use warren_protocol::error::Cause;
use warren_protocol::translation::{Filter, Subscription, SubscriptionOptions};

use super::*;

const THIRD: ConnectionId = 3;

fn command(client_id: &str, connection: ConnectionId, action: SessionAction) -> Command {
    let (vhost, client_id, exchange) = ("/".to_owned(), client_id.to_owned(), "amq.topic".to_owned());
    Command::MqttSession(Box::new(SessionCommand { vhost, client_id, connection, exchange, action }))
}

fn claim(is_clean: bool, expiry_s: u32) -> SessionAction {
    SessionAction::Claim(Claim { seen_token: u64::MAX, is_clean, expiry_s, ..Claim::default() })
}

fn filter(group: Option<&str>) -> Filter {
    Filter { group: group.map(str::to_owned), key: "k".to_owned() }
}

fn release(ended_ms: u64) -> SessionAction {
    SessionAction::Release { ended_ms, lacks_retained: None }
}

fn subscribe(group: Option<&str>, qos: u8) -> SessionAction {
    SessionAction::Subscribe(vec![Subscription {
        filter: filter(group),
        options: SubscriptionOptions { qos, ..Default::default() },
    }])
}

fn end_due(now_ms: u64) -> Command {
    Command::EndMqttSessions { vhost: "/".to_owned(), now_ms }
}

pub(super) fn any_command() -> impl Strategy<Value = Command> {
    let group = || prop::option::of(Just("g"));
    let action = prop_oneof![
        2 => (any::<bool>(), 0..2u32).prop_map(|(is_clean, expiry_s)| claim(is_clean, expiry_s)),
        4 => (group(), 0..2u8).prop_map(|(group, qos)| subscribe(group, qos)),
        1 => group().prop_map(|group| SessionAction::Unsubscribe(vec![filter(group)])),
        1 => (0..2u32).prop_map(SessionAction::SetExpiry),
        1 => Just(release(0)),
    ];
    let of_session = (prop::sample::select(vec!["a", "b"]), 0..2u64, action);
    prop_oneof![9 => of_session.prop_map(|(id, connection, action)| command(id, connection, action)), 1 => Just(end_due(1000))]
}

impl TestTopology {
    fn run(
        &mut self,
        client_id: &str,
        connection: ConnectionId,
        actions: impl IntoIterator<Item = SessionAction>,
    ) {
        actions.into_iter().for_each(|action| _ = self.apply(command(client_id, connection, action)));
    }

    fn subscribers(&self) -> Vec<String> {
        self.targets("amq.topic", "k")
    }

    fn is_resumed(&self) -> bool {
        self.topology.mqtt_session("/", "c").unwrap().fence.is_resumed()
    }
}

#[test]
fn an_older_connection_changes_nothing() {
    let mut fixture = TestTopology::new();
    fixture.run("c", ME, [claim(true, 60)]);
    let seen_token = fixture.topology.mqtt_session("/", "c").unwrap().fence.token;
    assert_eq!(fixture.apply(command("c", OTHER, claim(false, 60))).fenced_connections, [ME]);
    fixture.run("c", OTHER, [subscribe(None, 1)]);
    let rows = fixture.topology.rows();
    for action in
        [SessionAction::SetExpiry(0), SessionAction::Unsubscribe(vec![filter(None)]), subscribe(None, 0)]
    {
        assert_eq!(fixture.topology.apply(command("c", ME, action)).unwrap_err().cause, Cause::TakenOver);
    }
    fixture.run("c", ME, [release(0)]);
    let delayed = SessionAction::Claim(Claim { seen_token, is_clean: true, ..Claim::default() });
    assert!(fixture.topology.apply(command("c", THIRD, delayed)).unwrap_err().is_temporary);
    assert_eq!(fixture.topology.rows(), rows);
}

#[test]
fn a_session_without_subscriptions_is_present_until_it_expires() {
    let mut fixture = TestTopology::new();
    fixture.run("c", ME, [claim(false, 60), release(1000)]);
    fixture.apply(end_due(60_999));
    fixture.run("c", OTHER, [claim(false, 60)]);
    assert!(fixture.is_resumed());
    // The time begins at the first check after the loss of the node.
    assert_eq!(fixture.apply(Command::DeleteTransientQueues { node: 1 }).fenced_connections, [OTHER]);
    for (now_ms, exists) in [(100_000, true), (159_999, true), (160_000, false)] {
        fixture.apply(end_due(now_ms));
        assert_eq!(fixture.topology.mqtt_session("/", "c").is_some(), exists);
    }
    fixture.run("c", THIRD, [claim(false, 60)]);
    assert!(!fixture.is_resumed());
}

#[test]
fn a_sleeping_session_collects_only_messages_for_qos_1() {
    let mut fixture = TestTopology::new();
    fixture.run("c", ME, [claim(false, 60), subscribe(None, 1), subscribe(None, 0)]);
    assert_eq!(fixture.subscribers(), ["mqtt-subscription-cqos0"]);
    fixture.run("c", ME, [release(0)]);
    fixture.run("d", OTHER, [claim(false, 60), subscribe(None, 1), release(0)]);
    assert_eq!(fixture.subscribers(), ["mqtt-subscription-dqos1"]);
    assert!(fixture.topology.queue("/", "mqtt-subscription-dqos1").unwrap().asks_for_replicas());
    assert!(matches!(fixture.topology.mqtt_subscriptions("/", "c", "amq.topic")[..], [(_, false)]));
}

#[test]
fn a_shared_subscription_ends_with_its_last_member() {
    let mut fixture = TestTopology::new();
    fixture.run("c", ME, [claim(false, 60), subscribe(Some("g"), 1), subscribe(Some("g"), 0), release(0)]);
    fixture.run(
        "d",
        OTHER,
        [claim(true, 0), subscribe(Some("g"), 1), SessionAction::Unsubscribe(vec![filter(Some("g"))])],
    );
    assert_eq!(fixture.subscribers(), ["mqtt-share-g/k"]);
    fixture.apply(end_due(60_000));
    assert_eq!(fixture.topology.queue_count("/"), 0);
}

#[test]
fn a_queue_from_a_backup_is_adopted_with_its_bindings() {
    let mut fixture = TestTopology::new();
    fixture.run("c", ME, [claim(false, 60), subscribe(None, 1)]);
    let rows = fixture.topology.rows().into_iter();
    let rows = rows.filter(|row| !matches!(row, Row::MqttSession { .. } | Row::MqttSubscription { .. }));
    fixture.topology = Topology::restore(MailboxLayout::single_node(4), rows).unwrap();
    fixture.run("c", OTHER, [claim(false, 60)]);
    // The client must subscribe again, because its subscriptions with QoS 0 are lost.
    assert!(!fixture.is_resumed());
    assert!(matches!(fixture.topology.mqtt_subscriptions("/", "c", "amq.topic")[..], [(_, true)]));
}

#[test]
fn too_many_sessions_stop_only_new_persistent_ones() {
    let mut fixture = TestTopology::new();
    fixture.run("c", ME, [claim(false, 60)]);
    let requests = [
        command("d", OTHER, claim(false, 60)),
        command("d", OTHER, claim(true, 0)),
        command("c", OTHER, claim(false, 60)),
        queue("q"),
    ];
    assert_eq!(
        requests.map(|it| fixture.topology.check_request(&it, 100).is_ok()),
        [false, true, true, true]
    );
}

proptest! {
    #[test]
    fn nothing_is_left_when_all_sessions_have_ended(commands in prop::collection::vec(any_command(), 0..40)) {
        let mut fixture = TestTopology::new();
        commands.into_iter().for_each(|command| _ = fixture.topology.apply(command));
        for command in [Command::DeleteTransientQueues { node: 1 }, end_due(1000), end_due(2000)] {
            fixture.apply(command);
        }
        let vhost = fixture.topology.vhost("/").unwrap();
        prop_assert_eq!((vhost.object_bytes, vhost.sessions.bytes()), (0, 0));
    }
}
