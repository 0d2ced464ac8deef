//! Imports policies, parameters and global parameters.

use serde_json::Value;
use warren_broker::policy::{PolicyScope, PolicySpec};
use warren_broker::shovel::{Component, ParameterSpec};
use warren_broker::topology::{Command, VhostLimits};
use warren_server::Control;

use super::fields::{Fields, limits};
use super::step::{Context, ImportStep};
use super::vhosts::LIMITS;
use crate::json::table_from_json;

const MIRRORING: &str = "ha-mode";
/// Settings of classic mirroring that have no effect in Warren.
const MIRRORING_DETAILS: [&str; 4] =
    ["ha-sync-mode", "ha-sync-batch-size", "ha-promote-on-shutdown", "ha-promote-on-failure"];

pub(super) fn policy(fields: &Fields<'_>, context: Context<'_>) -> Result<ImportStep, String> {
    let (vhost, name) = (fields.vhost(context)?, fields.required("name")?.to_owned());
    let step = ImportStep::new(Some(&vhost), &name);
    with_policy(step, vhost, name, PolicyScope::User, fields)
}

pub(super) fn parameter(fields: &Fields<'_>, context: Context<'_>) -> Result<ImportStep, String> {
    let (component, name) = (fields.required("component")?, fields.required("name")?.to_owned());
    let vhost = fields.vhost(context)?;
    let value = fields.get("value").ok_or("'value' is missing")?;
    let step = ImportStep::new(Some(&vhost), &format!("{component} {name}"));
    match component {
        "vhost-limits" if name != "limits" => Err(format!("the only parameter of {component} is 'limits'")),
        "vhost-limits" => {
            let [max_connections, max_queues, max_stored_bytes] = limits(value, LIMITS)?;
            let limits = VhostLimits { max_connections, max_queues, max_stored_bytes };
            Ok(step.with(Command::SetVhostLimits { name: vhost, limits }))
        }
        "operator_policy" => with_policy(step, vhost, name, PolicyScope::Operator, &Fields::new(value)?),
        "policy" => with_policy(step, vhost, name, PolicyScope::User, &Fields::new(value)?),
        other => {
            let component =
                Component::from_name(other).ok_or_else(|| format!("component {other} not found"))?;
            // The importing user is no default: administrators often have no permissions in the vhosts of the file.
            let owner = fields.text("owner")?.map(str::to_owned);
            let spec = Some(ParameterSpec { definition: value.to_string(), owner });
            Ok(step.with(Command::PutVhostParameter { component, vhost, name, spec, expected: None }))
        }
    }
}

pub(super) fn global_parameter(fields: &Fields<'_>, _: Context<'_>) -> Result<ImportStep, String> {
    let name = fields.required("name")?.to_owned();
    let value = fields.get("value").unwrap_or(&Value::Null).to_string();
    Ok(ImportStep::new(None, &name).with(Command::PutParameter { name, value: Some(value) }))
}

fn with_policy(
    step: ImportStep,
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
    Ok(ImportStep { notes: notes(&spec), ..step }.with(Command::SetPolicy { vhost, scope, name, spec }))
}

/// Adds to a policy with `ha-mode` what `warren set policy` would say about it.
pub(super) fn explain_mirroring(step: &mut ImportStep, control: &Control) {
    if let [Command::SetPolicy { vhost, scope, name, spec }] = &step.commands[..]
        && spec.definition.contains_key(MIRRORING)
        // The command itself reports the faults of a policy.
        && let Ok(preview) = control.preview_policy(vhost, *scope, name, spec.clone())
    {
        step.notes.extend(preview.warnings.iter().map(|text| text.trim_end_matches('.').to_owned()));
    }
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
            "{MIRRORING}: in a cluster, durable queues are replicated even without it{details}"
        ));
    }
    notes
}
