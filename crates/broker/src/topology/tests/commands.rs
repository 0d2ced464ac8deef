//! Tests of the encoding of commands.

use proptest::prelude::*;
use warren_protocol::table::DEPTH_MAX;

use crate::codec::{DecodeError, decode, encode};
use crate::ids::QueueId;
use crate::shovel::{Component, ParameterSpec};

use super::rows::{any_destination, any_permissions, any_table, any_topic_permissions};
use super::*;

fn text() -> impl Strategy<Value = String> {
    ".{0,8}"
}

fn any_limits() -> impl Strategy<Value = [Option<u64>; 2]> {
    // The highest number represents no limit.
    any::<[Option<u32>; 2]>().prop_map(|limits| limits.map(|limit| limit.map(u64::from)))
}

fn any_scope() -> impl Strategy<Value = PolicyScope> {
    any::<bool>().prop_map(|user| if user { PolicyScope::User } else { PolicyScope::Operator })
}

fn any_spec() -> impl Strategy<Value = PolicySpec> {
    (text(), text(), any::<i64>(), any_table()).prop_map(|(pattern, apply_to, priority, definition)| {
        PolicySpec { pattern, apply_to, priority, definition }
    })
}

fn any_settings_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        text().prop_map(|name| Command::CreateVhost { name }),
        text().prop_map(|name| Command::DeleteVhost { name }),
        text().prop_map(|name| Command::DeleteUser { name }),
        (text(), text(), text()).prop_map(|(name, password_hash, tags)| Command::PutUser {
            name,
            password_hash,
            tags
        }),
        (text(), text(), text(), prop::option::of(text())).prop_map(
            |(name, description, tags, default_queue_type)| Command::UpdateVhostMetadata {
                name,
                description,
                tags,
                default_queue_type
            }
        ),
        (text(), text(), any_permissions()).prop_map(|(user, vhost, spec)| Command::SetPermissions {
            user,
            vhost,
            spec
        }),
        (text(), text()).prop_map(|(user, vhost)| Command::ClearPermissions { user, vhost }),
        (text(), text(), text(), any_topic_permissions()).prop_map(|(user, vhost, exchange, spec)| {
            Command::SetTopicPermissions { user, vhost, exchange, spec }
        }),
        (text(), text(), prop::option::of(text()))
            .prop_map(|(user, vhost, exchange)| { Command::ClearTopicPermissions { user, vhost, exchange } }),
        (text(), any::<bool>()).prop_map(|(name, is_protected)| Command::ProtectVhost { name, is_protected }),
        (text(), any_limits()).prop_map(|(name, [max_connections, max_queues])| Command::SetVhostLimits {
            name,
            limits: VhostLimits {
                max_connections,
                max_queues,
                max_stored_bytes: max_queues.map(|max| max << 20)
            }
        }),
        (text(), any_limits()).prop_map(|(name, [max_connections, max_channels])| Command::SetUserLimits {
            name,
            limits: UserLimits { max_connections, max_channels }
        }),
        (text(), prop::option::of(text())).prop_map(|(name, value)| Command::PutParameter { name, value }),
        (text(), text(), any_shovel(), any_shovel()).prop_map(|(vhost, name, spec, expected)| {
            Command::PutVhostParameter { component: Component::Shovel, vhost, name, spec, expected }
        }),
        (text(), any_scope(), text(), any_spec()).prop_map(|(vhost, scope, name, spec)| Command::SetPolicy {
            vhost,
            scope,
            name,
            spec
        }),
        (text(), any_scope(), text()).prop_map(|(vhost, scope, name)| Command::ClearPolicy {
            vhost,
            scope,
            name
        }),
    ]
}

fn any_object_command() -> impl Strategy<Value = Command> {
    let binding = || (text(), text(), any_destination(), text(), any_table(), any::<u64>());
    prop_oneof![
        (text(), text(), text(), any::<[bool; 4]>(), any_table()).prop_map(
            |(vhost, name, kind, [passive, durable, auto_delete, internal], arguments)| {
                Command::DeclareExchange {
                    vhost,
                    name,
                    kind,
                    passive,
                    durable,
                    auto_delete,
                    internal,
                    arguments,
                }
            }
        ),
        (text(), text(), any::<bool>()).prop_map(|(vhost, name, if_unused)| Command::DeleteExchange {
            vhost,
            name,
            if_unused
        }),
        (text(), text(), any::<[bool; 5]>(), any_table(), any::<u64>()).prop_map(
            |(vhost, name, [generated, passive, durable, exclusive, auto_delete], arguments, owner)| {
                Command::DeclareQueue {
                    vhost,
                    name,
                    generated,
                    passive,
                    durable,
                    exclusive,
                    auto_delete,
                    arguments,
                    owner,
                    restored_below: 0,
                    is_relaxed: false,
                }
            }
        ),
        (text(), text(), any_table(), any_table(), any::<bool>()).prop_map(
            |(vhost, name, expected, arguments, forgets_previous)| Command::AlterQueue {
                vhost,
                name,
                expected,
                arguments,
                forgets_previous
            }
        ),
        (text(), text(), any::<bool>()).prop_map(|(vhost, name, paused)| Command::PauseQueue {
            vhost,
            name,
            paused
        }),
        (text(), text(), any::<u64>()).prop_map(|(vhost, name, owner)| Command::CheckQueue {
            vhost,
            name,
            owner
        }),
        binding().prop_map(|(vhost, source, destination, routing_key, arguments, owner)| Command::Bind {
            vhost,
            source,
            destination,
            routing_key,
            arguments,
            owner,
        }),
        binding().prop_map(|(vhost, source, destination, routing_key, arguments, owner)| Command::Unbind {
            vhost,
            source,
            destination,
            routing_key,
            arguments,
            owner,
        }),
    ]
}

fn any_shovel() -> impl Strategy<Value = Option<ParameterSpec>> {
    prop::option::of(
        (text(), prop::option::of(text()))
            .prop_map(|(definition, owner)| ParameterSpec { definition, owner }),
    )
}

fn any_id_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        any::<u64>().prop_map(|owner| Command::DeleteExclusiveQueues { owner }),
        any::<u64>().prop_map(|id| Command::DeleteQueueById { id: QueueId(id) }),
        any::<u16>().prop_map(|node| Command::DeleteTransientQueues { node }),
        any::<u16>().prop_map(|node| Command::ForgetNode { node }),
        any::<u16>().prop_map(|version| Command::RaiseClusterVersion { version }),
        any::<u64>().prop_map(|id| Command::StartMigration { id: QueueId(id) }),
        any::<u64>().prop_map(|id| Command::CompleteMigration { id: QueueId(id) }),
    ]
}

proptest! {
    #[test]
    fn commands_survive_encoding(
        command in prop_oneof![any_settings_command(), any_object_command(), any_id_command()],
        cut in any::<prop::sample::Index>(),
    ) {
        let bytes = encode(1, &command);
        prop_assert_eq!(decode(1, &bytes), Ok(command));
        prop_assert!(decode::<Command>(1, &bytes[..cut.index(bytes.len())]).is_err());
        let longer = [&bytes[..], &[0]].concat();
        prop_assert_eq!(decode::<Command>(1, &longer), Err(DecodeError::TrailingBytes));
    }

    #[test]
    fn arbitrary_bytes_are_decoded_or_rejected(mut bytes in prop::collection::vec(any::<u8>(), 0..64), kind in 0u8..32) {
        bytes.splice(0..0, [1, kind]);
        if let Ok(command) = decode::<Command>(1, &bytes) {
            prop_assert_eq!(decode(1, &encode(1, &command)), Ok(command));
        }
    }
}

#[test]
fn deeply_nested_arguments_are_rejected() {
    let nested = |depth| {
        (0..depth).fold(FieldTable::default(), |inner, _| table(&[("t", AMQPValue::FieldTable(inner))]))
    };
    let decodes = |depth| {
        let definition = PolicySpec { definition: nested(depth), ..PolicySpec::default() };
        decode::<PolicySpec>(1, &encode(1, &definition)).is_ok()
    };
    assert!(decodes(DEPTH_MAX - 1) && !decodes(DEPTH_MAX));
}

#[test]
fn the_format_is_unchanged() {
    let commands = prop_oneof![any_settings_command(), any_object_command(), any_id_command()];
    warren_test_support::golden::check(
        "topology-command",
        versions::supported(),
        commands,
        |command| encode(1, command),
        |bytes| decode(1, bytes).ok(),
    );
}
