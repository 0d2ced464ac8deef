//! The commands for an object of a definitions file.

use std::collections::BTreeSet;

use serde_json::Value;
use warren_broker::topology::Command;

use super::boundary::BoundaryCheck;
use super::details;
use super::report::ImportOutcome;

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
    /// How an existing queue is changed to match the file.
    pub(super) update: Option<String>,
    /// Why the object is not imported. It has no commands then.
    pub(super) refusal: Option<(ImportOutcome, String)>,
    /// The access that the object gives.
    pub(super) details: Option<String>,
}

impl ImportStep {
    /// Returns a step without commands.
    pub(super) fn new(vhost: Option<&str>, name: &str) -> Self {
        Self { vhost: vhost.map(str::to_owned), name: name.to_owned(), ..Self::default() }
    }

    /// Like [`Self::new`], for an object that is left unchanged if it exists.
    pub(super) fn declaration(vhost: Option<&str>, name: &str) -> Self {
        Self { is_declaration: true, ..Self::new(vhost, name) }
    }

    pub(super) fn invalid(object: &Value, reason: String) -> Self {
        let text = |field: &str| object.get(field).and_then(Value::as_str);
        let name = text("name").or_else(|| text("source")).or_else(|| text("user"));
        let name = name.map_or_else(|| object.to_string().chars().take(80).collect(), str::to_owned);
        Self { name, refusal: Some((ImportOutcome::Failed, reason)), ..Self::default() }
    }

    /// Describes the commands for the report, and drops all of them if one crosses the boundary.
    pub(super) fn review(&mut self, boundary: Option<&BoundaryCheck<'_>>) {
        self.details = self.commands.iter().find_map(details::describe);
        if let Some(refusal) = self.commands.iter().find_map(|command| boundary?.refusal(command)) {
            (self.refusal, self.commands, self.password) = (Some(refusal), Vec::new(), None);
        }
    }

    pub(super) fn with(mut self, command: Command) -> Self {
        self.commands.push(command);
        self
    }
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
