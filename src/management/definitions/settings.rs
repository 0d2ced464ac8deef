//! Imports policies, parameters and global parameters.

use serde_json::Value;

use super::fields::{Fields, limits};
use super::step::ImportStep;
use super::vhosts::LIMITS;
use crate::broker::policy::{PolicyScope, PolicySpec};
use crate::broker::shovel::{self, ShovelSpec};
use crate::broker::topology::{Command, VhostLimits};
use crate::management::json::table_from_json;

const MIRRORING: &str = "ha-mode";
/// Settings of classic mirroring that have no effect in Warren.
const MIRRORING_DETAILS: [&str; 5] =
    ["ha-params", "ha-sync-mode", "ha-sync-batch-size", "ha-promote-on-shutdown", "ha-promote-on-failure"];

pub(super) fn policy(fields: &Fields<'_>, only: Option<&str>) -> Result<ImportStep, String> {
    let (vhost, name) = (fields.vhost(only)?, fields.required("name")?.to_owned());
    policy_step(vhost, name, PolicyScope::User, fields)
}

pub(super) fn parameter(fields: &Fields<'_>, only: Option<&str>) -> Result<ImportStep, String> {
    let (component, name) = (fields.required("component")?, fields.required("name")?.to_owned());
    let vhost = fields.vhost(only)?;
    let value = fields.get("value").ok_or("'value' is missing")?;
    let scope = match component {
        "vhost-limits" => {
            let [max_connections, max_queues] = limits(value, LIMITS)?;
            let limits = VhostLimits { max_connections, max_queues };
            let commands = vec![Command::SetVhostLimits { name: vhost.clone(), limits }];
            let name = format!("{component} {name}");
            return Ok(ImportStep { vhost: Some(vhost), name, commands, ..ImportStep::default() });
        }
        "operator_policy" => PolicyScope::Operator,
        "policy" => PolicyScope::User,
        shovel::COMPONENT => {
            // Only administrators import, and they often have no permissions in the vhosts of the file.
            let spec = Some(ShovelSpec { definition: value.to_string(), owner: None });
            let commands =
                vec![Command::PutShovel { vhost: vhost.clone(), name: name.clone(), spec, expected: None }];
            let name = format!("{component} {name}");
            return Ok(ImportStep { vhost: Some(vhost), name, commands, ..ImportStep::default() });
        }
        "federation-upstream" | "federation-upstream-set" => {
            return Err(format!("component {component} not found: federation is not supported"));
        }
        other => return Err(format!("component {other} not found")),
    };
    let mut step = policy_step(vhost, name, scope, &Fields::new(value)?)?;
    step.name = format!("{component} {}", step.name);
    Ok(step)
}

pub(super) fn global_parameter(fields: &Fields<'_>) -> Result<ImportStep, String> {
    let name = fields.required("name")?.to_owned();
    let value = fields.get("value").unwrap_or(&Value::Null).to_string();
    let commands = vec![Command::PutParameter { name: name.clone(), value: Some(value) }];
    Ok(ImportStep { name, commands, ..ImportStep::default() })
}

fn policy_step(
    vhost: String,
    name: String,
    scope: PolicyScope,
    fields: &Fields<'_>,
) -> Result<ImportStep, String> {
    let definition = fields.get("definition").ok_or("'definition' is missing")?;
    let spec = PolicySpec {
        pattern: fields.required("pattern")?.to_owned(),
        apply_to: fields.text("apply-to")?.unwrap_or_default().to_owned(),
        priority: fields.integer("priority")?.unwrap_or(0),
        definition: table_from_json(definition)?,
    };
    let notes = notes(&spec);
    let command = Command::SetPolicy { vhost: vhost.clone(), scope, name: name.clone(), spec };
    Ok(ImportStep { vhost: Some(vhost), name, commands: vec![command], notes, ..ImportStep::default() })
}

/// Returns notes on settings that behave differently in Warren.
fn notes(spec: &PolicySpec) -> Vec<String> {
    let keys = || spec.definition.inner().keys().map(|key| key.as_str());
    let mut notes = Vec::new();
    if keys().any(|key| key == MIRRORING) {
        let details: Vec<_> = keys().filter(|key| MIRRORING_DETAILS.contains(key)).collect();
        let details = match details.as_slice() {
            [] => String::new(),
            settings => format!("; {} have no effect", settings.join(", ")),
        };
        notes.push(format!(
            "{MIRRORING}: in a cluster, durable queues are replicated like quorum queues{details}"
        ));
    }
    let federation: Vec<_> = keys().filter(|key| key.starts_with("federation-")).collect();
    if !federation.is_empty() {
        notes.push(format!("{} have no effect, because federation is not supported", federation.join(", ")));
    }
    notes
}
