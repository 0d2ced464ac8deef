//! Describes the objects of a file that give access or change restrictions, so that a dry run can list them.

use serde_json::Value;
use warren_broker::policy::PolicyScope;
use warren_broker::shovel::{Definition, ShovelEnd, ShovelSettings};
use warren_broker::topology::Command;
use warren_protocol::uri::AmqpUri;

use crate::api::limits_object;
use crate::json::table_to_json;

/// Returns `None` for commands that any tenant may have, such as declarations. The text contains no password.
pub(super) fn describe(command: &Command) -> Option<String> {
    Some(match command {
        Command::PutUser { tags, .. } => format!("sets the password and the tags '{tags}'"),
        Command::SetPermissions { spec, .. } => {
            format!("configure '{}', write '{}', read '{}'", spec.configure, spec.write, spec.read)
        }
        Command::SetTopicPermissions { spec, .. } => format!("write '{}', read '{}'", spec.write, spec.read),
        Command::SetVhostLimits { limits, .. } => {
            format!("limits {}", Value::from(limits_object(limits.named())))
        }
        Command::SetPolicy { scope: PolicyScope::Operator, spec, .. } => {
            format!("{} for '{}', priority {}", table_to_json(&spec.definition), spec.pattern, spec.priority)
        }
        Command::PutParameter { .. } => "for the whole broker".to_owned(),
        Command::PutVhostParameter { component, vhost, name, spec: Some(spec), .. } => {
            let definition = Definition::parse(*component, vhost, name, spec).ok()?;
            let rights = spec
                .owner
                .as_ref()
                .map_or_else(|| "all permissions".to_owned(), |user| format!("the permissions of '{user}'"));
            let trust = if definition.trusts_user_id() { ", trusting its user IDs" } else { "" };
            match &definition {
                Definition::Shovel(shovel) => {
                    let ShovelSettings { source, destination, .. } = shovel.settings();
                    format!("from {} to {}, with {rights}", describe_end(source), describe_end(destination))
                }
                Definition::Upstream(upstream) => {
                    format!("from {}, with {rights}{trust}", describe_uris(upstream.uris()))
                }
                Definition::UpstreamSet(_) => format!("a set of upstreams{trust}"),
            }
        }
        _ => return None,
    })
}

fn describe_uris(uris: &[AmqpUri]) -> String {
    uris.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ")
}

fn describe_end(end: &ShovelEnd) -> String {
    end.names().fold(describe_uris(&end.uris), |text, (key, name)| format!("{text} {key} '{name}'"))
}
