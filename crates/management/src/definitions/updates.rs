//! Existing queues whose arguments differ from the file. They are reported, or with `--update` altered.

use warren_broker::readable::count;
use warren_broker::topology::{QueueDifference, Topology};
use warren_protocol::error::Cause;
use warren_server::{AlterationPreview, Control};

use super::report::ImportOutcome;
use super::step::ImportStep;

/// Lets an import alter queues.
#[derive(Clone, Copy)]
pub struct Update<'a> {
    /// Counts the messages that a change would remove, also for a dry run.
    pub control: &'a Control,
    pub is_loss_confirmed: bool,
}

impl ImportStep {
    pub(super) fn difference(&self, topology: &Topology) -> Option<QueueDifference> {
        QueueDifference::find(topology, self.commands.first()?)
    }

    fn refuse(&mut self, outcome: ImportOutcome, reason: String) {
        (self.refusal, self.commands) = (Some((outcome, reason)), Vec::new());
    }

    /// Skips a queue that differs. Its declaration would not notice that if the file has the queue's previous arguments.
    pub(super) fn skip_if_different(&mut self, topology: &Topology) {
        let refusal = self.difference(topology).and_then(|difference| difference.refusal);
        if let Some(error) = refusal.filter(|error| error.cause == Cause::Inequivalent) {
            self.refuse(ImportOutcome::Skipped, error.text);
        }
    }

    /// Lets the step alter its queue first, unless that would discard messages without a confirmation.
    pub(super) async fn prepare_update(&mut self, update: Update<'_>, topology: &Topology) {
        let alteration = match self.difference(topology).map(|difference| difference.alteration) {
            None => return,
            Some(Err(error)) => return self.refuse(ImportOutcome::Failed, error.text),
            Some(Ok(alteration)) => alteration,
        };
        let preview = AlterationPreview::new(update.control, topology, &alteration).await;
        if let Err(error) = preview.check_loss(update.is_loss_confirmed) {
            return self.refuse(ImportOutcome::Failed, error.to_string());
        }
        let changes: Vec<_> = preview.changes.iter().map(ToString::to_string).collect();
        let leaving = preview.messages_expired.unwrap_or(0) + preview.messages_dropped.unwrap_or(0);
        let leaving = (leaving > 0)
            .then(|| format!("This immediately removes {} from the queue.", count(leaving, "message")));
        let sentences =
            [format!("changes {}.", changes.join(", "))].into_iter().chain(leaving).chain(preview.notes);
        self.update = Some(sentences.collect::<Vec<_>>().join(" "));
        self.commands.insert(0, alteration.command(false));
    }
}
