//! Imports virtual hosts and their settings.

use warren_broker::arguments::QueueType;
use warren_broker::topology::{Command, VhostLimits};

use super::fields::Fields;
use super::step::{Context, ImportStep};

pub(super) const LIMITS: [&str; 3] = ["max-connections", "max-queues", "max-stored-bytes"];

pub(super) fn vhost(fields: &Fields<'_>, _: Context<'_>) -> Result<ImportStep, String> {
    let name = fields.required("name")?.to_owned();
    let mut step = ImportStep::declaration(None, &name).with(Command::CreateVhost { name: name.clone() });
    // Since 3.8, RabbitMQ also writes some settings into `metadata`.
    let metadata = fields.get("metadata").map(Fields::new).transpose()?;
    let sources = || [Some(fields), metadata.as_ref()].into_iter().flatten();
    let text = |field: &str| -> Result<Option<&str>, String> {
        let texts: Vec<_> = sources().map(|fields| fields.text(field)).collect::<Result<_, _>>()?;
        Ok(texts.into_iter().flatten().next())
    };
    let description = text("description")?.unwrap_or_default().to_owned();
    let tags: Vec<String> = sources().map(|fields| fields.tags("tags")).collect::<Result<_, _>>()?;
    let tags = tags.into_iter().find(|tags| !tags.is_empty()).unwrap_or_default();
    let queue_type = text("default_queue_type")?.filter(|name| *name != "undefined");
    let default_queue_type =
        queue_type.filter(|name| QueueType::from_name(name).is_some()).map(str::to_owned);
    if let Some(name) = queue_type.filter(|name| QueueType::from_name(name).is_none()) {
        step.notes.push(format!("queue type '{name}' is not supported, the default remains classic"));
    }
    let is_protected = sources().any(|fields| fields.boolean("protected_from_deletion").unwrap_or(false));
    if fields.boolean("tracing").unwrap_or(false) {
        step.notes.push("an import does not enable tracing".to_owned());
    }
    if !description.is_empty() || !tags.is_empty() || default_queue_type.is_some() {
        step.commands.push(Command::UpdateVhostMetadata {
            name: name.clone(),
            description,
            tags,
            default_queue_type,
        });
    }
    if is_protected {
        step.commands.push(Command::ProtectVhost { name: name.clone(), is_protected });
    }
    if let Some([max_connections, max_queues, max_stored_bytes]) = fields.limits("limits", LIMITS)? {
        let limits = VhostLimits { max_connections, max_queues, max_stored_bytes };
        if limits != VhostLimits::default() {
            step.commands.push(Command::SetVhostLimits { name, limits });
        }
    }
    Ok(step)
}
