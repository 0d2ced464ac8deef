//! Imports definitions. An object that fails is reported, and the import continues.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use warren_core::broker::ids::MailboxLayout;
use warren_core::broker::topology::{Command, Topology};
use warren_machine::task;
use warren_node::{Control, ControlError};

use super::boundary::{Boundary, BoundaryCheck};
use super::report::{ImportOutcome, ImportReport, ReportedObject};
use super::section::{BINDING, SECTIONS, Section, unknown_keys};
use super::step::{Context, ImportStep};

/// Number of objects that are imported concurrently, so that one log sync serves many of them.
const BATCH_SIZE: usize = 256;

/// The import at the start repeats a command after this time if the node could not apply it yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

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
) -> Result<ImportReport, String> {
    if mode == Mode::Import {
        return import_to(Target::Node(control.clone(), None), file, only).await;
    }
    let copy = Topology::restore(MailboxLayout::single_node(1), control.topology().rows().into_iter());
    dry_run(&mut copy.map_err(|error| error.to_string())?, file, only).await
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
    import_to(Target::Copy(copy), file, only).await
}

async fn import_to(
    mut target: Target<'_>,
    file: &Value,
    only: Option<Boundary<'_>>,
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
    for section in SECTIONS {
        let Some(objects) = file.get(section.key).and_then(Value::as_array) else { continue };
        if target_vhost.is_some() && !section.is_per_vhost {
            // Like RabbitMQ, the import continues with the other sections.
            if !objects.is_empty() {
                let reason = "not imported into a single vhost";
                report.add(report_section(section.key, ImportOutcome::Skipped, reason));
            }
            continue;
        }
        let typed_vhosts = target.vhosts_with_default_type();
        let context = Context { target_vhost, version, typed_vhosts: &typed_vhosts };
        for objects in objects.chunks(BATCH_SIZE) {
            let mut steps = section.steps(objects, context);
            steps.iter_mut().for_each(|step| step.review(check.as_ref()));
            for reported in target.apply(steps, section.kind).await {
                report.add(reported);
            }
        }
    }
    for key in unknown_keys(file) {
        report.add(report_section(key, ImportOutcome::Failed, "unknown section"));
    }
    Ok(report)
}

/// Starts the import of the files of `management.load_definitions`, which logs its results. Returns as soon as the node
/// may accept clients, with the task of the import unless that has ended.
///
/// Nothing would repeat this import before the next start, so it waits for whatever an object lacks: a majority, or room
/// on the disk. A single node accepts clients when the import has finished or has to wait, because only consumers may be
/// able to free the disk. A node of a cluster may start long before the others, and accepts clients at once.
pub async fn import_at_start(
    control: Control,
    files: Vec<Value>,
    is_cluster: bool,
) -> Option<JoinHandle<()>> {
    tracing::info!("importing the definitions of management.load_definitions");
    let (has_waited, mut first_wait) = watch::channel(false);
    let retries = Retries { has_waited };
    #[expect(clippy::disallowed_methods, reason = "the import may wait while the node serves clients")]
    let import = task::spawn(async move {
        for file in &files {
            control.cluster().wait_for_majority().await;
            match import_to(Target::Node(control.clone(), Some(retries.clone())), file, None).await {
                Ok(report) => {
                    report.with_reason().for_each(|object| tracing::warn!("{object}"));
                    tracing::info!(counts = ?report.counts, "definitions imported");
                }
                Err(error) => tracing::error!(error, "importing the definitions failed"),
            }
        }
    });
    // The end of the import drops the sender.
    (is_cluster || first_wait.changed().await.is_ok()).then_some(import)
}

/// Repeats single commands. Repeating the whole file would undo what operators have changed in the meantime, and would
/// write its users and policies again and again to a disk that is full.
#[derive(Clone)]
struct Retries {
    has_waited: watch::Sender<bool>,
}

impl Retries {
    async fn apply(&self, control: &Control, command: Command) -> Result<bool, ControlError> {
        while !control.is_stopping() {
            let result = control.apply(command.clone()).await;
            let Err(ControlError::Unavailable(reason)) = &result else { return result };
            if !self.has_waited.send_replace(true) {
                tracing::warn!(
                    reason,
                    "the import of the definitions has to wait, and will continue by itself"
                );
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            control.cluster().wait_for_majority().await;
        }
        Err(ControlError::Stopping)
    }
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
enum Target<'t> {
    Node(Control, Option<Retries>),
    Copy(&'t mut Topology),
}

impl Target<'_> {
    fn read<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        match self {
            Self::Node(control, _) => read(&control.topology()),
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
            Self::Node(control, retries) => {
                let mut running = JoinSet::new();
                for (index, mut step) in steps.into_iter().enumerate() {
                    let (control, retries) = (control.clone(), retries.clone());
                    running.spawn(task::adopt(async move {
                        (index, report_step(kind, apply_on_node(&control, retries, &mut step).await, step))
                    }));
                }
                let mut reported = running.join_all().await;
                reported.sort_unstable_by_key(|(index, _)| *index);
                reported.into_iter().map(|(_, reported)| reported).collect()
            }
        }
    }
}

/// Returns whether the step has created an object.
async fn apply_on_node(
    control: &Control,
    retries: Option<Retries>,
    step: &mut ImportStep,
) -> Result<bool, ControlError> {
    if let Some(password) = step.password.take() {
        let hash = control.hash_password(password).await?;
        step.commands.iter_mut().for_each(|command| set_hash(command, &hash));
    }
    let mut is_new = false;
    for command in std::mem::take(&mut step.commands) {
        is_new |= match &retries {
            Some(retries) => retries.apply(control, command).await?,
            None => control.apply(command).await?,
        };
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

fn report_step(kind: &'static str, result: Result<bool, ControlError>, step: ImportStep) -> ReportedObject {
    let notes = (!step.notes.is_empty()).then(|| step.notes.join("; "));
    let (refused, refusal) = step.refusal.unzip();
    let (outcome, reason) = match result {
        _ if refusal.is_some() => (refused.unwrap_or(ImportOutcome::Failed), refusal),
        Err(ControlError::InvalidWithHint(reason, _))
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
    ReportedObject { kind, vhost: step.vhost, name: step.name, outcome, reason, details: step.details }
}
