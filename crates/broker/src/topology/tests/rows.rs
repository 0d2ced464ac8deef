//! Tests of rows: encoding, and restoring durable objects.

use std::collections::BTreeMap;

use proptest::prelude::*;
use warren_protocol::translation::{Filter, Subscription};

use crate::codec::DecodeError;
use crate::exchange::ExchangeKind;
use crate::ids::{Home, QueueId};
use crate::rights::{PermissionSpec, TopicPermissionSpec};

use super::*;

/// The contents of a store after a number of changes.
#[derive(Default)]
struct RowStore(BTreeMap<Vec<u8>, Vec<u8>>);

impl RowStore {
    fn apply(&mut self, changes: &[Change]) {
        for change in changes {
            let mut bytes = Vec::new();
            change.encode(&mut bytes);
            bytes.push(0xff);
            let mut rest = &bytes[..];
            let read = Change::decode(&mut rest).unwrap();
            assert_eq!((&read, rest), (change, &[0xff][..]));
            match read {
                Change::Put(row) => self.0.insert(row.key().0, row.value()),
                Change::Delete(key) => Some(self.0.remove(&key.0).expect("only existing rows are deleted")),
            };
        }
    }

    fn restore(&self) -> Topology {
        let rows = self.0.iter().rev().map(|(key, value)| Row::decode(key, value).unwrap());
        Topology::restore(MailboxLayout::single_node(4), rows).unwrap()
    }
}

/// Describes all durable objects as text.
fn describe_durable(topology: &Topology) -> Vec<String> {
    let mut lines: Vec<String> = topology.users().iter().map(|user| format!("{user:?}")).collect();
    let is_of_mqtt = |row: &Row| {
        matches!(row, Row::FencingToken(_) | Row::MqttSession { .. } | Row::MqttSubscription { .. })
    };
    lines.extend(topology.rows().into_iter().filter(is_of_mqtt).map(|row| format!("{row:?}")));
    for vhost in topology.vhosts() {
        lines.push(format!("vhost {vhost}"));
        let exchanges = topology.exchanges(&vhost).into_iter();
        lines.extend(exchanges.map(|e| {
            format!(
                "{} {:?} {} {} {:?} {:?} {:?}",
                e.name, e.kind, e.auto_delete, e.internal, e.arguments, e.alternate, e.waiting_queue
            )
        }));
        let queues = topology.queues(&vhost).into_iter().filter(|queue| queue.durable);
        lines.extend(queues.map(|queue| format!("{queue:?}")));
        let bindings = topology.bindings(&vhost).into_iter().filter(|binding| match &binding.destination {
            Destination::Exchange(_) => true,
            Destination::Queue(name) => topology.queue(&vhost, name).is_some_and(|queue| queue.durable),
        });
        lines.extend(bindings.map(|binding| format!("{binding:?}")));
    }
    lines
}

#[test]
fn queue_ids_are_not_reused_after_a_restart() {
    let mut fixture = TestTopology::new();
    let mut store = RowStore::default();
    store.apply(&[Change::Put(Row::Vhost { name: "/".to_owned() })]);
    let mut last = QueueId(0);
    for n in 0..3000 {
        let outcome = fixture.apply(queue(&n.to_string()));
        store.apply(&outcome.changes);
        last = outcome.queue.unwrap().id;
    }
    assert_eq!(store.0.len(), 2, "one row for all ids");
    let mut restored = TestTopology { topology: store.restore() };
    assert!(restored.apply(queue("q")).queue.unwrap().id > last);
}

#[test]
fn damaged_rows_are_rejected() {
    let row = Row::Vhost { name: "/".to_owned() };
    let (key, value) = (row.key().0, row.value());
    let cases: [(&[u8], &[u8], DecodeError); 6] = [
        (&[], &value, DecodeError::Malformed),
        (&key[..3], &value, DecodeError::Malformed),
        (&key, &[], DecodeError::Malformed),
        (&key, &value[..2], DecodeError::Malformed),
        (&key, &[&value[..], &[0]].concat(), DecodeError::TrailingBytes),
        (&key, &[2], DecodeError::Version { found: 2, expected: 1 }),
    ];
    for (key, value, expected) in cases {
        assert_eq!(Row::decode(key, value), Err(expected));
    }
}

#[test]
fn inconsistent_rows_are_rejected() {
    let row = Row::Queue {
        id: QueueId(1),
        vhost: "gone".to_owned(),
        name: "q".to_owned(),
        durable: true,
        exclusive: None,
        auto_delete: false,
        arguments: FieldTable::default(),
        home: None,
        paused: false,
        restored_below: 0,
        previous_arguments: None,
        migration: None,
    };
    let error = Topology::restore(MailboxLayout::single_node(1), std::iter::once(row)).unwrap_err();
    assert!(error.text.starts_with("queue 'q' cannot be restored: "), "{error}");
}

fn any_name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["a", "b", "c", "amq.topic", "amq.direct", "é"]).prop_map(str::to_owned)
}

pub(super) fn any_table() -> impl Strategy<Value = FieldTable> {
    let value = prop_oneof![
        any::<i32>().prop_map(AMQPValue::LongInt),
        any::<bool>().prop_map(AMQPValue::Boolean),
        "[a-z]{0,4}".prop_map(|text| string(&text)),
        Just(AMQPValue::Void),
    ];
    prop::collection::btree_map("[a-c]", value, 0..3).prop_map(|pairs| {
        let pairs: Vec<(&str, AMQPValue)> =
            pairs.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
        table(&pairs)
    })
}

pub(super) fn any_destination() -> impl Strategy<Value = Destination> {
    (any::<bool>(), any_name()).prop_map(|(is_queue, name)| match is_queue {
        true => Destination::Queue(name),
        false => Destination::Exchange(name),
    })
}

fn any_kind() -> impl Strategy<Value = ExchangeKind> {
    prop::sample::select(vec![
        ExchangeKind::Direct,
        ExchangeKind::Fanout,
        ExchangeKind::Topic,
        ExchangeKind::Headers,
        ExchangeKind::ConsistentHash,
        ExchangeKind::ModulusHash,
        ExchangeKind::Random,
        ExchangeKind::LocalRandom,
    ])
}

fn any_home() -> impl Strategy<Value = Option<Home>> {
    prop_oneof![
        Just(None),
        any::<u16>().prop_map(|node| Some(Home::Node(node))),
        any::<u16>().prop_map(|group| Some(Home::Group(group))),
    ]
}

fn any_migration() -> impl Strategy<Value = Option<MigrationState>> {
    any::<Option<(Option<(u64, u16)>, bool)>>().prop_map(|migration| {
        let (from, is_complete) = migration?;
        Some(MigrationState { predecessor: from.map(|(id, node)| (QueueId(id), node)), is_complete })
    })
}

/// Valid and invalid patterns.
fn any_pattern() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["", ".*", "^a", "b|c", "{username}", "("]).prop_map(str::to_owned)
}

pub(super) fn any_permissions() -> impl Strategy<Value = PermissionSpec> {
    (any_pattern(), any_pattern(), any_pattern()).prop_map(|(configure, write, read)| PermissionSpec {
        configure,
        write,
        read,
    })
}

pub(super) fn any_topic_permissions() -> impl Strategy<Value = TopicPermissionSpec> {
    (any_pattern(), any_pattern()).prop_map(|(write, read)| TopicPermissionSpec { write, read })
}

fn any_row() -> impl Strategy<Value = Row> {
    let text = || ".{0,8}";
    prop_oneof![
        any::<u64>().prop_map(|next_queue| Row::Counter { next_queue }),
        (text(), text(), text()).prop_map(|(name, password_hash, tags)| Row::User {
            name,
            password_hash,
            tags
        }),
        (text(), text(), any_permissions()).prop_map(|(user, vhost, spec)| Row::Permission {
            user,
            vhost,
            spec
        }),
        (text(), text(), text(), any_topic_permissions()).prop_map(|(user, vhost, exchange, spec)| {
            Row::TopicPermission { user, vhost, exchange, spec }
        }),
        text().prop_map(|name| Row::Vhost { name }),
        (text(), text(), any_kind(), any::<(bool, bool, bool, Option<u64>)>(), any_home(), any_table())
            .prop_map(
                |(vhost, name, kind, (durable, auto_delete, internal, waiting_queue), home, arguments)| {
                    let waiting_queue = waiting_queue.map(|id| (QueueId(id), home));
                    Row::Exchange {
                        vhost,
                        name,
                        kind,
                        durable,
                        auto_delete,
                        ends_without_bindings: auto_delete && durable,
                        internal,
                        waiting_queue,
                        arguments,
                    }
                }
            ),
        (any::<(u64, [bool; 3], Option<u64>)>(), text(), text(), any_home(), any_migration(), any_table())
            .prop_map(|((id, flags, exclusive), vhost, name, home, migration, arguments)| {
                let (id, [durable, auto_delete, paused]) = (QueueId(id), flags);
                Row::Queue {
                    id,
                    vhost,
                    name,
                    durable,
                    exclusive,
                    auto_delete,
                    arguments,
                    home,
                    paused,
                    restored_below: 0,
                    previous_arguments: None,
                    migration,
                }
            }),
        any::<(Vec<u8>, Vec<u8>)>().prop_map(|(key, value)| Row::Cluster { key, value }),
        (text(), text(), any_destination(), text(), any_table()).prop_map(
            |(vhost, source, destination, routing_key, arguments)| {
                Row::Binding { vhost, source, destination, routing_key, arguments }
            }
        ),
    ]
}

fn any_command() -> impl Strategy<Value = Command> {
    let vhost = || prop::sample::select(vec!["/", "v"]).prop_map(str::to_owned);
    let key = || prop::sample::select(vec!["", "k", "a.*", "#", "2"]).prop_map(str::to_owned);
    let binding = move || (vhost(), any_name(), any_destination(), key(), any_table());
    let user = |name: String| Command::PutUser { password_hash: name.clone(), tags: String::new(), name };
    prop_oneof![
            1 => vhost().prop_map(|name| Command::CreateVhost { name }),
            1 => Just(Command::DeleteVhost { name: "v".to_owned() }),
            1 => any_name().prop_map(user),
            1 => any_name().prop_map(|name| Command::DeleteUser { name }),
            1 => (any_name(), vhost(), any_permissions())
                .prop_map(|(user, vhost, spec)| Command::SetPermissions { user, vhost, spec }),
            1 => (any_name(), vhost()).prop_map(|(user, vhost)| Command::ClearPermissions { user, vhost }),
            1 => (any_name(), vhost(), any_name(), any_topic_permissions()).prop_map(|(user, vhost, exchange, spec)| {
                Command::SetTopicPermissions { user, vhost, exchange, spec }
            }),
            1 => (any_name(), vhost(), prop::option::of(any_name())).prop_map(|(user, vhost, exchange)| {
                Command::ClearTopicPermissions { user, vhost, exchange }
            }),
            8 => (vhost(), any_name(), any_kind(), any::<(bool, bool, bool)>(), any_table()).prop_map(
                |(vhost, name, kind, (durable, auto_delete, internal), arguments)| Command::DeclareExchange {
                    vhost, name, kind: kind.name().to_owned(), passive: false, durable, auto_delete, internal, arguments,
                }
            ),
            3 => (vhost(), any_name(), any_kind(), any::<(bool, bool)>()).prop_map(
                |(vhost, name, kind, (durable, auto_delete))| Command::DeclareExchange {
                    vhost, name, kind: "x-delayed-message".to_owned(), passive: false, durable, auto_delete,
                    internal: false, arguments: table(&[("x-delayed-type", string(kind.name()))]),
                }
            ),
            2 => (vhost(), any_name(), any::<bool>())
                .prop_map(|(vhost, name, if_unused)| Command::DeleteExchange { vhost, name, if_unused }),
            8 => (vhost(), any_name(), any::<(bool, bool, bool)>(), 0..3u64, any_table()).prop_map(
                |(vhost, name, (durable, exclusive, auto_delete), owner, arguments)| Command::DeclareQueue {
                    vhost, name, generated: true, passive: false, durable, exclusive, auto_delete, arguments, owner,
                    restored_below: 0,
    is_relaxed: false,
                }
            ),
            2 => (vhost(), any_name(), any::<bool>())
                .prop_map(|(vhost, name, paused)| Command::PauseQueue { vhost, name, paused }),
            1 => any::<bool>()
                .prop_map(|is_protected| Command::ProtectVhost { name: "v".to_owned(), is_protected }),
            16 => binding().prop_map(|(vhost, source, destination, routing_key, arguments)| Command::Bind {
                vhost, source, destination, routing_key, arguments, owner: 0,
            }),
            6 => binding().prop_map(|(vhost, source, destination, routing_key, arguments)| Command::Unbind {
                vhost, source, destination, routing_key, arguments, owner: 0,
            }),
            1 => (vhost(), any::<bool>())
                .prop_map(|(vhost, is_at_least_once)| Command::CreateUndeliverableQueue { vhost, is_at_least_once }),
            1 => vhost().prop_map(|vhost| Command::CreateRetainedQueue { vhost }),
            12 => mqtt_sessions::any_command(),
            1 => (0..3u64).prop_map(|owner| Command::DeleteExclusiveQueues { owner }),
            3 => (0..20u64).prop_map(|id| Command::DeleteQueueById { id: QueueId(id) }),
        ]
}

proptest! {
    #[test]
    fn rows_survive_encoding(row in any_row()) {
        prop_assert_eq!(Row::decode(&row.key().0, &row.value()), Ok(row));
    }

    #[test]
    fn arbitrary_bytes_are_decoded_or_rejected(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        let (key, value) = bytes.split_at(bytes.len() / 2);
        let _ = Row::decode(key, value);
        let _ = Change::decode(&mut &bytes[..]);
    }

    #[test]
    fn rows_restore_durable_objects(commands in prop::collection::vec(any_command(), 0..80)) {
        let mut topology = Topology::new(MailboxLayout::single_node(4));
        let mut store = RowStore::default();
        let vhosts = ["/", "v"].map(|name| Command::CreateVhost { name: name.to_owned() });
        for command in vhosts.into_iter().chain(commands) {
            match topology.apply(command) {
                Ok(outcome) => store.apply(&outcome.changes),
                Err(_) => continue,
            }
        }
        let restored = store.restore();
        prop_assert_eq!(describe_durable(&restored), describe_durable(&topology));
        let internal_queues = |vhost: &str| {
            let exchanges = restored.exchanges(vhost).into_iter();
            exchanges.filter(|x| x.waiting_queue.is_some()).count()
        };
        let count = |vhost: &str| restored.queues(vhost).len() + internal_queues(vhost);
        let listed: usize = restored.vhosts().iter().map(|vhost| count(vhost)).sum();
        let of_vhosts = |topology: &Topology| -> Vec<_> {
            topology.all_queues().into_iter().filter(|queue| queue.role.belongs_to_vhost()).collect()
        };
        prop_assert_eq!(of_vhosts(&restored), of_vhosts(&topology));
        prop_assert_eq!(restored.all_queues().len(), listed + of_vhosts(&restored).len());
    }

    #[test]
    fn routes_equal_a_search_through_all_bindings(
        commands in prop::collection::vec(any_command(), 0..80),
        key in prop::sample::select(vec!["", "k", "a.b"]),
    ) {
        let mut fixture = TestTopology::new();
        for command in commands {
            if !is_plugin_exchange(&command) {
                let _ = fixture.topology.apply(command);
            }
        }
        for source in ["a", "b", "c", "amq.direct", "amq.topic"] {
            if fixture.topology.exchange("/", source).is_none_or(|exchange| exchange.internal) {
                continue;
            }
            let expected = search_all_bindings(&fixture.topology, source, key);
            prop_assert_eq!(fixture.targets(source, key), expected);
        }
    }
}

/// Returns whether the command declares an exchange that `search_all_bindings` does not support.
fn is_plugin_exchange(command: &Command) -> bool {
    matches!(command, Command::DeclareExchange { kind, .. } if kind.starts_with("x-"))
}

/// Returns the queues for a message without headers, found by following every binding in the list.
fn search_all_bindings(topology: &Topology, source: &str, key: &str) -> Vec<String> {
    let bindings = topology.bindings("/");
    let mut queues = BTreeSet::new();
    let mut reached = vec![source.to_owned()];
    let mut next = 0;
    while let Some(name) = reached.get(next).cloned() {
        next += 1;
        let Some(kind) = topology.exchange("/", &name).map(|exchange| exchange.kind) else { continue };
        for binding in bindings.iter().filter(|binding| *binding.source == *name) {
            let fits = match (kind, binding.routing_key.as_str()) {
                (ExchangeKind::Headers, _) => binding.arguments == FieldTable::default(),
                (ExchangeKind::Fanout, _) | (ExchangeKind::Topic, "#") => true,
                (ExchangeKind::Topic, "a.*") => key == "a.b",
                (_, bound) => bound == key,
            };
            match &binding.destination {
                _ if !fits => {}
                Destination::Queue(name) => drop(queues.insert(name.clone())),
                Destination::Exchange(name) if reached.contains(name) => {}
                Destination::Exchange(name) => reached.push(name.clone()),
            }
        }
    }
    queues.into_iter().collect()
}

#[test]
fn the_format_is_unchanged() {
    let spec = crate::shovel::ParameterSpec { definition: "{}".to_owned(), owner: Some("u".to_owned()) };
    let shovel = Row::VhostParameter {
        component: crate::shovel::Component::Shovel,
        vhost: "/".to_owned(),
        name: "s".to_owned(),
        spec,
    };
    let half_queue =
        Row::HalfQueue { vhost: "/".to_owned(), exchange: "x".to_owned(), id: QueueId(7), home: None };
    let (vhost, client_id) = ("/".to_owned(), "c".to_owned());
    let state = SessionState { presence: Presence::EndsAt(8), connected_ms: 7, ..SessionState::default() };
    let subscription = Subscription {
        filter: Filter { group: Some("g".to_owned()), key: "k".to_owned() },
        options: Default::default(),
    };
    let of_mqtt = vec![
        Row::FencingToken(9),
        Row::MqttSession { vhost: vhost.clone(), client_id: client_id.clone(), state },
        Row::MqttSubscription { vhost, client_id, subscription },
    ];
    let rows = prop_oneof![9 => any_row(), 3 => prop::sample::select(of_mqtt), 1 => Just(half_queue), 1 => Just(shovel), 1 => Just(Row::ClusterVersion(2)), 1 => Just(Row::DefaultClusterName("c".to_owned()))];
    // The deletion contains the key of the row.
    let encode = |row: &Row| {
        let mut bytes = Vec::new();
        Change::Put(row.clone()).encode(&mut bytes);
        Change::delete(row.clone()).encode(&mut bytes);
        bytes
    };
    warren_test_support::golden::check("topology-row", versions::supported(), rows, encode, |mut bytes| {
        match Change::decode(&mut bytes).ok()? {
            Change::Put(row) => Some(row),
            Change::Delete(_) => None,
        }
    });
}
