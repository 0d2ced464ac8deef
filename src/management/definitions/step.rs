//! Converts an object of a definitions file to commands.

use std::collections::BTreeSet;

use serde_json::Value;

use super::section::Section;
use super::{fields::Fields, objects, settings, users, vhosts};
use crate::broker::topology::Command;

/// The commands that create one object of a file.
#[derive(Debug, Default)]
pub(super) struct ImportStep {
    /// The virtual host of the object.
    pub(super) vhost: Option<String>,
    /// The name of the object.
    pub(super) name: String,
    /// The commands in order.
    pub(super) commands: Vec<Command>,
    /// A password whose hash must be set in the first command.
    pub(super) password: Option<String>,
    /// Whether an existing object is left unchanged.
    pub(super) is_declaration: bool,
    /// How the new object will differ from the file.
    pub(super) notes: Vec<String>,
}

/// Information that all objects of a file need.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context<'a> {
    /// The target virtual host, which overrides the one in each object.
    pub(super) target_vhost: Option<&'a str>,
    /// The version of the broker that wrote the file.
    pub(super) version: &'a str,
    /// The virtual hosts whose default queue type is not classic.
    pub(super) typed_vhosts: &'a BTreeSet<String>,
}

/// Converts an object to commands.
///
/// # Errors
/// The name of the object and the reason why it is invalid.
pub(super) fn parse_object(
    section: Section,
    object: &Value,
    context: Context<'_>,
) -> Result<ImportStep, (String, String)> {
    let with_name = |reason| (name_of(object), reason);
    let fields = Fields::new(object).map_err(with_name)?;
    let step = match section {
        Section::Vhosts => vhosts::vhost(&fields),
        Section::Users => users::user(&fields, context.version),
        Section::Permissions => users::permissions(&fields),
        Section::TopicPermissions => users::topic_permissions(&fields),
        Section::Parameters | Section::Shovels => settings::parameter(&fields, context.target_vhost),
        Section::GlobalParameters => settings::global_parameter(&fields),
        Section::Policies => settings::policy(&fields, context.target_vhost),
        Section::Exchanges => objects::exchange(&fields, context.target_vhost),
        Section::Queues => objects::queue(&fields, context),
        Section::Bindings => objects::binding(&fields, context.target_vhost),
    };
    step.map_err(with_name)
}

/// Returns a name for an invalid object.
fn name_of(object: &Value) -> String {
    let text = |field: &str| object.get(field).and_then(Value::as_str);
    let name = text("name").or_else(|| text("source")).or_else(|| text("user"));
    name.map_or_else(|| object.to_string().chars().take(80).collect(), str::to_owned)
}
