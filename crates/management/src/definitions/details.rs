//! Describes the objects of a file that give access or change restrictions, so that a dry run can list them.

use serde_json::Value;
use warren_core::broker::policy::PolicyScope;
use warren_core::broker::shovel::{ShovelEnd, ShovelSettings};
use warren_core::broker::topology::Command;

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
        Command::PutShovel { spec: Some(spec), .. } => {
            let settings = ShovelSettings::parse(&serde_json::from_str(&spec.definition).ok()?).ok()?;
            let rights = spec
                .owner
                .as_ref()
                .map_or_else(|| "all permissions".to_owned(), |user| format!("the permissions of '{user}'"));
            format!(
                "from {} to {}, with {rights}",
                describe_end(&settings.source),
                describe_end(&settings.destination)
            )
        }
        _ => return None,
    })
}

fn describe_end(end: &ShovelEnd) -> String {
    let uris: Vec<_> = end.uris.iter().map(ToString::to_string).collect();
    end.names().fold(uris.join(" or "), |text, (key, name)| format!("{text} {key} '{name}'"))
}
