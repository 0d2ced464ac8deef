//! Imports definitions. An object that fails is reported, and the import continues.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Map, Value};
use tokio::task::JoinSet;
use warren_broker::ids::MailboxLayout;
use warren_broker::topology::{Command, Topology};
use warren_platform::task;
use warren_protocol::error::Cause;
use warren_server::{Control, ControlError};

use super::at_start::StartImport;
use super::boundary::{Boundary, BoundaryCheck};
use super::report::{ImportOutcome, ImportReport, ReportedObject};
use super::section::{BINDING, QUEUE, SECTIONS, Section, unknown_keys};
use super::settings::explain_mirroring;
use super::step::{Context, ImportStep};
use super::updates::Update;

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

/// Imports a file. With `only`, it can change nothing but that virtual host.
///
/// # Errors
/// If the file contains no definitions or the virtual host does not exist. Nothing has been changed then.
pub async fn import(
    control: &Control,
    file: &Value,
    only: Option<Boundary<'_>>,
    mode: Mode,
    update: Option<Update<'_>>,
) -> Result<ImportReport, String> {
    if mode == Mode::Import {
        return import_to(Target::Node(control.clone()), file, only, update, Some(control)).await;
    }
    let copy = Topology::restore(MailboxLayout::single_node(1), control.topology().rows().into_iter());
    import_to(Target::Copy(&mut copy.map_err(|error| error.to_string())?), file, only, update, Some(control))
        .await
}

/// Like [`import`], but changes only a topology that no node uses. It never has to wait.
///
/// # Errors
/// Like [`import`].
pub async fn dry_run(
    copy: &mut Topology,
    file: &Value,
    only: Option<Boundary<'_>>,
) -> Result<ImportReport, String> {
    import_to(Target::Copy(copy), file, only, None, None).await
}

/// `running` is the node whose queues and members the notes describe, even in a dry run.
pub(super) async fn import_to(
    mut target: Target<'_>,
    file: &Value,
    only: Option<Boundary<'_>>,
    update: Option<Update<'_>>,
    running: Option<&Control>,
) -> Result<ImportReport, String> {
    let file = sections(file)?;
    let check = only.map(|boundary| target.read(|topology| BoundaryCheck::new(boundary, topology)));
    let target_vhost = if let Some(Boundary::Into(vhost)) = only { Some(vhost) } else { None };
    if let Some(vhost) = target_vhost.filter(|vhost| !target.read(|topology| topology.has_vhost(vhost))) {
        return Err(format!("vhost '{vhost}' does not exist"));
    }
    let mut report = ImportReport { dry_run: matches!(target, Target::Copy(_)), ..ImportReport::default() };
    let version = ["rabbitmq_version", "rabbit_version"].iter().find_map(|key| file.get(*key)?.as_str());
    let version = version.unwrap_or_default();
    let mut updates = Vec::new();
    for section in SECTIONS {
        let Some(objects) = file.get(section.key).and_then(Value::as_array) else { continue };
        if target_vhost.is_some() && !section.is_per_vhost {
            // Like RabbitMQ, the import continues with the other sections.
            if !objects.is_empty() {
                let reason = "this section does not apply to an import into a single vhost";
                report.add(report_section(section.key, ImportOutcome::Skipped, reason));
            }
            continue;
        }
        let typed_vhosts = target.vhosts_with_default_type();
        let context = Context { target_vhost, version, typed_vhosts: &typed_vhosts };
        for objects in objects.chunks(BATCH_SIZE) {
            let mut steps = section.steps(objects, context);
            steps.iter_mut().for_each(|step| step.review(check.as_ref()));
            if let Some(control) = running {
                steps.iter_mut().for_each(|step| explain_mirroring(step, control));
            }
            target.read(|topology| match update {
                Some(_) => updates.extend(steps.extract_if(.., |step| step.difference(topology).is_some())),
                None => steps.iter_mut().for_each(|step| step.skip_if_different(topology)),
            });
            for reported in target.apply(steps, section.kind).await {
                report.add(reported);
            }
        }
    }
    // Queues are altered last, because their dead letters may need the exchanges and bindings of the same file.
    if let Some(update) = update {
        for mut step in updates {
            step.prepare_update(update, &target.read(Topology::clone)).await;
            target.apply(vec![step], QUEUE).await.into_iter().for_each(|reported| report.add(reported));
        }
    }
    for key in unknown_keys(file) {
        report.add(report_section(key, ImportOutcome::Failed, "unknown section"));
    }
    Ok(report)
}

fn sections(file: &Value) -> Result<&Map<String, Value>, String> {
    let file = file.as_object().ok_or("definitions must be a JSON object")?;
    for Section { key, .. } in SECTIONS {
        if file.get(*key).is_some_and(|section| !section.is_array() && !section.is_null()) {
            return Err(format!("section '{key}' of the definitions is not a list"));
        }
    }
    Ok(file)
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

/// The target of an import.
pub(super) enum Target<'t> {
    Node(Control),
    Start(&'t mut StartImport),
    Copy(&'t mut Topology),
}

impl Target<'_> {
    fn read<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        match self {
            Self::Node(control) => read(&control.topology()),
            Self::Start(import) => read(&import.control().topology()),
            Self::Copy(topology) => read(topology),
        }
    }

    /// Returns the virtual hosts whose default queue type is not classic.
    fn vhosts_with_default_type(&self) -> BTreeSet<String> {
        self.read(|topology| {
            let vhosts = topology.vhosts().into_iter();
            let has_default = |name: &str| {
                let default = topology.vhost_settings(name)?.default_queue_type.as_deref()?;
                Some(default != "classic")
            };
            vhosts.filter(|name| has_default(name).unwrap_or(false)).map(|name| name.to_string()).collect()
        })
    }

    /// Applies the steps of one section. They do not depend on each other, so a node applies them concurrently.
    async fn apply(&mut self, steps: Vec<ImportStep>, kind: &'static str) -> Vec<ReportedObject> {
        match self {
            Self::Copy(topology) => {
                let apply =
                    |mut step: ImportStep| report_step(kind, apply_on_copy(topology, &mut step), step);
                steps.into_iter().map(apply).collect()
            }
            Self::Node(control) => {
                let apply = |mut step| {
                    let control = control.clone();
                    async move { report_step(kind, apply_on_node(&control, &mut step).await, step) }
                };
                apply_concurrently(steps, apply).await
            }
            Self::Start(import) => import.apply(steps, kind).await,
        }
    }
}

/// Returns the results in the order of the steps.
pub(super) async fn apply_concurrently<F>(
    steps: Vec<ImportStep>,
    apply: impl Fn(ImportStep) -> F,
) -> Vec<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut running = JoinSet::new();
    for (index, applying) in steps.into_iter().map(apply).enumerate() {
        running.spawn(task::adopt(async move { (index, applying.await) }));
    }
    let mut results = running.join_all().await;
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Returns whether the step has created an object. After an error, the step keeps the commands that are left.
pub(super) async fn apply_on_node(control: &Control, step: &mut ImportStep) -> Result<bool, ControlError> {
    if let Some(password) = step.password.take() {
        let hash = control.hash_password(password).await?;
        step.commands.iter_mut().for_each(|command| set_hash(command, &hash));
    }
    let mut is_new = false;
    while let Some(command) = step.commands.first() {
        is_new |= control.apply(command.clone()).await?;
        step.commands.remove(0);
    }
    Ok(is_new)
}

fn apply_on_copy(topology: &mut Topology, step: &mut ImportStep) -> Result<bool, ControlError> {
    let mut is_new = false;
    for command in std::mem::take(&mut step.commands) {
        // Only the node knows its limit for the memory.
        topology.check_request(&command, usize::MAX)?;
        is_new |= topology.apply(command)?.created;
    }
    Ok(is_new)
}

fn set_hash(command: &mut Command, hash: &str) {
    if let Command::PutUser { password_hash, .. } = command {
        hash.clone_into(password_hash);
    }
}

fn report_section(key: &str, outcome: ImportOutcome, reason: &str) -> ReportedObject {
    let (name, reason) = (key.to_owned(), Some(reason.to_owned()));
    ReportedObject { kind: "section", vhost: None, name, outcome, reason, details: None }
}

pub(super) fn report_step(
    kind: &'static str,
    result: Result<bool, ControlError>,
    step: ImportStep,
) -> ReportedObject {
    let notes = (!step.notes.is_empty()).then(|| step.notes.join("; "));
    let (refused, refusal) = step.refusal.unzip();
    let (outcome, reason) = match result {
        _ if refusal.is_some() => (refused.unwrap_or(ImportOutcome::Failed), refusal),
        Err(ControlError::InvalidWithHint { text, cause: Cause::Inequivalent, .. })
            if step.is_declaration =>
        {
            (ImportOutcome::Skipped, Some(text))
        }
        // Like RabbitMQ, the import continues without the binding.
        Err(ControlError::NotFound(reason)) if kind == BINDING => (ImportOutcome::Skipped, Some(reason)),
        Err(error) => (ImportOutcome::Failed, Some(error.to_string())),
        Ok(_) if step.update.is_some() => (ImportOutcome::Imported, step.update),
        Ok(_) if notes.is_some() => (ImportOutcome::Adapted, notes),
        Ok(is_new) if step.is_declaration && !is_new => (ImportOutcome::Unchanged, None),
        Ok(_) => (ImportOutcome::Imported, None),
    };
    ReportedObject { kind, vhost: step.vhost, name: step.name, outcome, reason, details: step.details }
}
