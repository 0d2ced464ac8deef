//! Imports users and permissions.

use warren_broker::rights::{PermissionSpec, TopicPermissionSpec};
use warren_broker::topology::{Command, UserLimits};

use super::fields::Fields;
use super::hashes;
use super::step::{Context, ImportStep};

const LIMITS: [&str; 2] = ["max-connections", "max-channels"];

pub(super) fn user(fields: &Fields<'_>, context: Context<'_>) -> Result<ImportStep, String> {
    let name = fields.required("name")?.to_owned();
    let mut step = ImportStep::new(None, &name);
    let algorithm = fields.text("hashing_algorithm")?;
    let password_hash = match (fields.text("password_hash")?, fields.text("password")?) {
        (Some(hash), _) => hashes::to_stored(hash, algorithm, context.version)?,
        (None, None | Some("")) => String::new(),
        (None, Some(password)) => {
            step.password = Some(password.to_owned());
            String::new()
        }
    };
    if password_hash.is_empty() && step.password.is_none() {
        step.notes.push(
            "the user has no password and cannot use password authentication until one is set".to_owned(),
        );
    }
    let tags = fields.tags("tags")?;
    step.commands.push(Command::PutUser { name: name.clone(), password_hash, tags });
    if let Some([max_connections, max_channels]) = fields.limits("limits", LIMITS)? {
        let limits = UserLimits { max_connections, max_channels };
        step.commands.push(Command::SetUserLimits { name, limits });
    }
    Ok(step)
}

pub(super) fn permissions(fields: &Fields<'_>, _: Context<'_>) -> Result<ImportStep, String> {
    let (user, vhost) = (fields.required("user")?.to_owned(), fields.required("vhost")?.to_owned());
    let pattern = |field: &str| fields.required(field).map(str::to_owned);
    let spec =
        PermissionSpec { configure: pattern("configure")?, write: pattern("write")?, read: pattern("read")? };
    Ok(ImportStep::new(Some(&vhost), &user).with(Command::SetPermissions { user, vhost, spec }))
}

pub(super) fn topic_permissions(fields: &Fields<'_>, _: Context<'_>) -> Result<ImportStep, String> {
    let (user, vhost) = (fields.required("user")?.to_owned(), fields.required("vhost")?.to_owned());
    let exchange = fields.required("exchange")?.to_owned();
    let pattern = |field: &str| fields.required(field).map(str::to_owned);
    let spec = TopicPermissionSpec { write: pattern("write")?, read: pattern("read")? };
    let step = ImportStep::new(Some(&vhost), &format!("{user} on {exchange}"));
    Ok(step.with(Command::SetTopicPermissions { user, vhost, exchange, spec }))
}
