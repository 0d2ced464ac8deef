//! The result of an import for each object.

use std::fmt;

use serde::Serialize;

/// The result for one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ImportOutcome {
    /// The object now matches the file.
    Imported,
    /// The object already matched the file.
    Unchanged,
    /// Nothing was changed: the object exists with other properties, a binding's exchange or queue does not
    /// exist, or an import into a single virtual host cannot change it.
    Skipped,
    /// The object was imported with differences.
    Adapted,
    /// The object was not imported.
    Failed,
}

/// An object of the file and its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReportedObject {
    /// The type of the object, such as `queue`.
    pub kind: &'static str,
    /// The virtual host, if the object belongs to one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<String>,
    /// The name of the object.
    pub name: String,
    /// The result.
    pub outcome: ImportOutcome,
    /// The reason if the object differs from the file, or the changes of an existing queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// For users, permissions, shovels and the like: the access that they give, or the restriction that they set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<String>,
}

impl fmt::Display for ReportedObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{}'", self.kind, self.name)?;
        if let Some(vhost) = &self.vhost {
            write!(f, " in vhost '{vhost}'")?;
        }
        let text = match self.outcome {
            ImportOutcome::Imported => "imported",
            ImportOutcome::Unchanged => "unchanged",
            ImportOutcome::Skipped => "skipped",
            ImportOutcome::Adapted => "imported with changes",
            ImportOutcome::Failed => "failed",
        };
        write!(f, " {text}")?;
        self.reason.iter().try_for_each(|reason| write!(f, ": {reason}"))
    }
}

/// Number of objects per result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ImportCounts {
    /// Objects that now match the file.
    pub imported: usize,
    /// Objects that already matched the file.
    pub unchanged: usize,
    /// Skipped objects and sections.
    pub skipped: usize,
    /// Objects that were imported with differences.
    pub adapted: usize,
    /// Objects that were not imported.
    pub failed: usize,
}

/// The result of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ImportReport {
    /// Whether nothing was changed, because this was a dry run.
    pub dry_run: bool,
    /// Number of objects per result.
    pub counts: ImportCounts,
    /// All objects in import order.
    pub objects: Vec<ReportedObject>,
}

impl ImportReport {
    pub(super) fn add(&mut self, object: ReportedObject) {
        let count = match object.outcome {
            ImportOutcome::Imported => &mut self.counts.imported,
            ImportOutcome::Unchanged => &mut self.counts.unchanged,
            ImportOutcome::Skipped => &mut self.counts.skipped,
            ImportOutcome::Adapted => &mut self.counts.adapted,
            ImportOutcome::Failed => &mut self.counts.failed,
        };
        *count += 1;
        self.objects.push(object);
    }

    /// Returns the objects that were not imported.
    pub fn failed(&self) -> impl Iterator<Item = &ReportedObject> {
        self.objects.iter().filter(|object| object.outcome == ImportOutcome::Failed)
    }
}
