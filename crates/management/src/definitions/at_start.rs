//! The import of `management.load_definitions`. Nothing would repeat it before the next start, so it waits for whatever
//! an object lacks: a majority, or room on the disk.
//!
//! A disk can stay full for hours, and only consumers may be able to free it. So only *additions* wait for it, in the
//! background: exchanges, queues, bindings and shovels that do not exist yet. If the rest of the files waited behind
//! them, no user could log in to a new node, and the import would later restore a user that an operator has deleted since.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use warren_broker::topology::Command;
use warren_config::Config;
use warren_platform::task;
use warren_server::{Control, ControlError};

use super::import::{Target, apply_concurrently, apply_on_node, import_to, report_step};
use super::report::{ImportReport, ReportedObject};
use super::step::ImportStep;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The global parameter with the hash of the files of the last complete import. RabbitMQ uses the same name.
const HASH_PARAMETER: &str = "imported_definition_hash";

/// Imports the files and logs the results. Returns as soon as the node may accept clients, with the task of the import
/// unless that has ended. A node of a cluster may start long before the others, and accepts clients at once.
#[expect(clippy::disallowed_methods, reason = "the import may wait while the node serves clients")]
pub async fn import_at_start(control: Control, files: Vec<Value>, config: &Config) -> Option<JoinHandle<()>> {
    let hash = config.skips_unchanged_definitions.then(|| hash_of(&files));
    let report = ImportReport::default();
    let mut import = StartImport { control, hash, has_failed: false, postponed: Vec::new(), report };
    if config.cluster.is_some() {
        return Some(task::spawn(async move {
            if !import.may_skip().await {
                import.import_files(files).await;
                import.finish().await;
            }
        }));
    }
    if import.may_skip().await {
        return None;
    }
    import.import_files(files).await;
    if import.postponed.is_empty() {
        import.finish().await;
        return None;
    }
    Some(task::spawn(import.finish()))
}

/// Returns the value of [`HASH_PARAMETER`] for these files, which is a string in JSON.
fn hash_of(files: &[Value]) -> String {
    json!(BASE64_STANDARD.encode(digest(&SHA256, json!(files).to_string().as_bytes()))).to_string()
}

pub(super) struct StartImport {
    control: Control,
    /// The hash to store at the end, so that the next start can skip these files.
    hash: Option<String>,
    /// A whole file could not be imported.
    has_failed: bool,
    /// Batches of additions in the order of the files, each with its kind of objects.
    postponed: Vec<(&'static str, Vec<ImportStep>)>,
    report: ImportReport,
}

impl StartImport {
    pub(super) fn control(&self) -> &Control {
        &self.control
    }

    async fn may_skip(&self) -> bool {
        let Some(hash) = self.hash.as_deref() else { return false };
        self.control.cluster().wait_for_majority().await;
        let is_unchanged = self.control.topology().parameter(HASH_PARAMETER) == Some(hash);
        if is_unchanged {
            tracing::info!(
                "skipping management.load_definitions: the files have not changed since their last import"
            );
        }
        is_unchanged
    }

    async fn import_files(&mut self, files: Vec<Value>) {
        tracing::info!("importing the definitions of management.load_definitions");
        for file in files {
            self.control.cluster().wait_for_majority().await;
            match import_to(Target::Start(self), &file, None, None, None).await {
                Ok(report) => report.objects.into_iter().for_each(|object| self.record(object)),
                Err(error) => {
                    self.has_failed = true;
                    tracing::error!(error, "importing the definitions failed");
                }
            }
        }
    }

    /// Applies steps of one section, and returns the results of those that are not postponed.
    ///
    /// After one postponed addition, all later ones wait too. A binding would otherwise be skipped for lack of its queue,
    /// and a shovel would declare that queue with other arguments.
    pub(super) async fn apply(&mut self, steps: Vec<ImportStep>, kind: &'static str) -> Vec<ReportedObject> {
        let must_wait = |step: &ImportStep| !self.postponed.is_empty() && is_addition(&self.control, step);
        let (mut later, now): (Vec<_>, _) = steps.into_iter().partition(must_wait);
        let mut reported = Vec::new();
        let apply = |step| repeat(self.control.clone(), step, is_addition);
        for (result, step) in apply_concurrently(now, apply).await {
            let Err(ControlError::Unavailable(reason)) = result else {
                reported.push(report_step(kind, result, step));
                continue;
            };
            if self.postponed.is_empty() && later.is_empty() {
                tracing::warn!(
                    vhost = step.vhost,
                    reason,
                    "the import of {kind} '{}' and of further new objects has to wait, and will resume \
                     automatically",
                    step.name
                );
            }
            later.push(step);
        }
        self.postponed.extend((!later.is_empty()).then_some((kind, later)));
        reported
    }

    async fn finish(mut self) {
        for (kind, steps) in std::mem::take(&mut self.postponed) {
            let apply = |step| repeat(self.control.clone(), step, |_, _| false);
            for (result, step) in apply_concurrently(steps, apply).await {
                self.record(report_step(kind, result, step));
            }
        }
        if self.hash.is_some() {
            // A failure removes the previous hash, or a return to the previous files would be skipped.
            let value = self.hash.filter(|_| !self.has_failed && self.report.counts.failed == 0);
            let command = Command::PutParameter { name: HASH_PARAMETER.to_owned(), value };
            // Without the hash, the next start only repeats the import.
            let _ =
                repeat(self.control, ImportStep::new(None, HASH_PARAMETER).with(command), |_, _| false).await;
        }
        tracing::info!(counts = %json!(self.report.counts), "definitions imported");
    }

    fn record(&mut self, object: ReportedObject) {
        if object.reason.is_some() {
            tracing::warn!("{object}");
        }
        self.report.add(object);
    }
}

fn is_addition(control: &Control, step: &ImportStep) -> bool {
    step.commands.iter().any(|command| control.is_addition(command))
}

/// Repeats a step for as long as its error is temporary, unless it may be postponed.
async fn repeat(
    control: Control,
    mut step: ImportStep,
    may_postpone: fn(&Control, &ImportStep) -> bool,
) -> (Result<bool, ControlError>, ImportStep) {
    while !control.is_stopping() {
        let result = apply_on_node(&control, &mut step).await;
        if !matches!(result, Err(ControlError::Unavailable(_))) || may_postpone(&control, &step) {
            return (result, step);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        control.cluster().wait_for_majority().await;
    }
    (Err(ControlError::Stopping), step)
}
