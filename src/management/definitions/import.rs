//! Imports definitions. An object that fails is reported, and the import continues.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Map, Value};
use tokio::task::JoinSet;

use super::report::{ImportOutcome, ImportReport, ReportedObject};
use super::section::{BINDING, SECTIONS, Section, unknown_keys};
use super::step::{Context, ImportStep, parse_object};
use crate::broker::ids::MailboxLayout;
use crate::broker::topology::{Command, Topology};
use crate::node::{Control, ControlError};

/// Number of objects that are imported concurrently, so that one log sync serves many of them.
const BATCH_SIZE: usize = 256;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Whether an import changes the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Changes the node.
    Import,
    /// Changes a temporary copy of the topology.
    DryRun,
}

/// Parses a file. Some editors start it with a byte order mark, which is not valid JSON.
pub(super) fn parse(file: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(file.strip_prefix(BYTE_ORDER_MARK).unwrap_or(file))
}

/// Imports a file, into a single virtual host if `only` is set.
///
/// # Errors
/// If the file contains no definitions or the virtual host does not exist. Nothing has been changed then.
pub async fn import(
    control: &Control,
    file: &Value,
    only: Option<&str>,
    mode: Mode,
) -> Result<ImportReport, String> {
    let file = sections(file)?;
    if let Some(vhost) = only.filter(|vhost| !control.topology().has_vhost(vhost)) {
        return Err(format!("vhost '{vhost}' does not exist"));
    }
    let mut target = match mode {
        Mode::Import => Target::Node(control.clone()),
        Mode::DryRun => {
            let rows = control.topology().rows();
            let copy = Topology::restore(MailboxLayout::single_node(1), rows.into_iter());
            Target::Copy(Box::new(copy.map_err(|error| error.to_string())?))
        }
    };
    let mut report = ImportReport { dry_run: mode == Mode::DryRun, ..ImportReport::default() };
    for (section, name, kind) in SECTIONS {
        let Some(objects) = file.get(name).and_then(Value::as_array) else { continue };
        if only.is_some() && !section.is_per_vhost() {
            if !objects.is_empty() {
                report.add(skipped_section(name));
            }
            continue;
        }
        import_section(&mut target, file, (section, kind), objects, only, &mut report).await;
    }
    for key in unknown_keys(file) {
        report.add(failed("section", key.to_owned(), "unknown section".to_owned()));
    }
    Ok(report)
}

fn sections(file: &Value) -> Result<&Map<String, Value>, String> {
    let file = file.as_object().ok_or("definitions must be a JSON object")?;
    for (_, name, _) in SECTIONS {
        if file.get(name).is_some_and(|section| !section.is_array() && !section.is_null()) {
            return Err(format!("section '{name}' of the definitions is not a list"));
        }
    }
    Ok(file)
}

/// Reports a section that cannot be imported into a single virtual host. Like RabbitMQ, the import continues
/// with the others.
fn skipped_section(section: &str) -> ReportedObject {
    let reason = "not imported into a single vhost".to_owned();
    ReportedObject { outcome: ImportOutcome::Skipped, ..failed("section", section.to_owned(), reason) }
}

/// Reads a local file for [`import`].
///
/// # Errors
/// If the file cannot be read or contains no definitions.
pub fn read(path: &Path) -> Result<Value, String> {
    let failed = |reason: String| format!("definitions in {}: {reason}", path.display());
    let bytes = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
    let file = parse(&bytes).map_err(|error| failed(error.to_string()))?;
    sections(&file).map_err(failed)?;
    Ok(file)
}

/// Imports the objects of a section concurrently; they do not depend on each other.
async fn import_section(
    target: &mut Target,
    file: &Map<String, Value>,
    (section, kind): (Section, &'static str),
    objects: &[Value],
    target_vhost: Option<&str>,
    report: &mut ImportReport,
) {
    let version = ["rabbitmq_version", "rabbit_version"].iter().find_map(|key| file.get(*key)?.as_str());
    let typed_vhosts = target.vhosts_with_default_type();
    let context = Context { target_vhost, version: version.unwrap_or_default(), typed_vhosts: &typed_vhosts };
    for objects in objects.chunks(BATCH_SIZE) {
        let objects = objects.iter().filter(|object| section.includes(object));
        let steps: Vec<_> = objects.map(|object| parse_object(section, object, context)).collect();
        for reported in target.apply(steps, kind).await {
            report.add(reported);
        }
    }
}

/// The target of an import.
enum Target {
    Node(Control),
    Copy(Box<Topology>),
}

type ParsedStep = Result<ImportStep, (String, String)>;

impl Target {
    /// Returns the virtual hosts whose default queue type is not classic.
    fn vhosts_with_default_type(&self) -> BTreeSet<String> {
        let with_default_type = |topology: &Topology| {
            let vhosts = topology.vhosts().into_iter();
            let has_default = |name: &str| {
                let default = topology.vhost_settings(name)?.default_queue_type.as_deref()?;
                Some(default != "classic")
            };
            vhosts.filter(|name| has_default(name).unwrap_or(false)).map(|name| name.to_string()).collect()
        };
        match self {
            Self::Node(control) => with_default_type(&control.topology()),
            Self::Copy(topology) => with_default_type(topology),
        }
    }

    async fn apply(&mut self, steps: Vec<ParsedStep>, kind: &'static str) -> Vec<ReportedObject> {
        match self {
            Self::Copy(topology) => {
                steps.into_iter().map(|step| apply_on_copy(topology, step, kind)).collect()
            }
            Self::Node(control) => {
                let mut running = JoinSet::new();
                for (index, step) in steps.into_iter().enumerate() {
                    let control = control.clone();
                    running.spawn(async move { (index, apply_on_node(&control, step, kind).await) });
                }
                let mut reported = running.join_all().await;
                reported.sort_unstable_by_key(|(index, _)| *index);
                reported.into_iter().map(|(_, reported)| reported).collect()
            }
        }
    }
}

async fn apply_on_node(control: &Control, step: ParsedStep, kind: &'static str) -> ReportedObject {
    let mut step = match step {
        Ok(step) => step,
        Err((name, reason)) => return failed(kind, name, reason),
    };
    if let Some(password) = step.password.take() {
        match control.hash_password(password).await {
            Ok(hash) => step.commands.iter_mut().for_each(|command| set_hash(command, &hash)),
            Err(error) => return report_step(kind, step, Err(error)),
        }
    }
    let mut is_new = false;
    for command in std::mem::take(&mut step.commands) {
        match control.apply(command).await {
            Ok(created) => is_new |= created,
            Err(error) => return report_step(kind, step, Err(error)),
        }
    }
    report_step(kind, step, Ok(is_new))
}

fn apply_on_copy(topology: &mut Topology, step: ParsedStep, kind: &'static str) -> ReportedObject {
    let mut step = match step {
        Ok(step) => step,
        Err((name, reason)) => return failed(kind, name, reason),
    };
    let mut is_new = false;
    for command in std::mem::take(&mut step.commands) {
        // Only the node knows its limit for the memory.
        match topology.check_request(&command, usize::MAX).and_then(|()| topology.apply(command)) {
            Ok(outcome) => is_new |= outcome.created,
            Err(error) => return report_step(kind, step, Err(error.into())),
        }
    }
    report_step(kind, step, Ok(is_new))
}

fn set_hash(command: &mut Command, hash: &str) {
    if let Command::PutUser { password_hash, .. } = command {
        hash.clone_into(password_hash);
    }
}

fn failed(kind: &'static str, name: String, reason: String) -> ReportedObject {
    ReportedObject { kind, vhost: None, name, outcome: ImportOutcome::Failed, reason: Some(reason) }
}

fn report_step(kind: &'static str, step: ImportStep, result: Result<bool, ControlError>) -> ReportedObject {
    let notes = (!step.notes.is_empty()).then(|| step.notes.join("; "));
    let (outcome, reason) = match result {
        Err(ControlError::Invalid(reason))
            if step.is_declaration && reason.starts_with("inequivalent arg") =>
        {
            (ImportOutcome::Skipped, Some(reason))
        }
        // Like RabbitMQ, the import continues without the binding.
        Err(ControlError::NotFound(reason)) if kind == BINDING => (ImportOutcome::Skipped, Some(reason)),
        Err(error) => (ImportOutcome::Failed, Some(error.to_string())),
        Ok(_) if notes.is_some() => (ImportOutcome::Adapted, notes),
        Ok(is_new) if step.is_declaration && !is_new => (ImportOutcome::Unchanged, None),
        Ok(_) => (ImportOutcome::Imported, None),
    };
    ReportedObject { kind, vhost: step.vhost, name: step.name, outcome, reason }
}
