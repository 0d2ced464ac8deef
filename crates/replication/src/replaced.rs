//! Lets the host save the end of the log before another leader replaces it.
//!
//! Only a later entry records that an entry is committed, so a member cannot know this of its last ones. If the leader lacks
//! them, they were usually never committed. But they look the same if the others have lost them with a volume that was reset,
//! and then this member has the only copy. So it ignores the leader's entries and snapshots until the host has saved its own.
//! The leader repeats them.

use bytes::Bytes;

use super::group::Group;
use super::record::EntryKind;
use super::term_leaders::Position;
use super::work::Work;

/// The entries from `first` to the end of the log.
#[derive(Debug)]
pub(super) struct Replaced {
    first: u64,
    log_end: Position,
    stage: Stage,
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Found,
    Saving,
    Saved,
}

impl Group {
    /// Returns whether the entries from `first` on may be dropped. If not, the host is asked to save them.
    pub(super) fn may_replace(&mut self, first: u64) -> bool {
        let log_end = self.log_end();
        if !self.options.saves_replaced_entries || first > log_end.1 {
            return true;
        }
        match &self.repair.replaced {
            Some(known) if known.stage == Stage::Saving => false,
            Some(known) if known.log_end == log_end && known.first <= first => known.stage == Stage::Saved,
            _ => {
                self.repair.replaced = Some(Replaced { first, log_end, stage: Stage::Found });
                false
            }
        }
    }

    /// Fills [`Work::replaced`]. All new entries must have been appended.
    pub(super) fn report_replaced(&mut self, out: &mut Work) {
        let Some(replaced) = self.repair.replaced.as_mut().filter(|it| it.stage == Stage::Found) else {
            return;
        };
        let entries = &self.raw.store().entries;
        let first = replaced.first.max(entries.base().0 + 1);
        let read = entries.read(first, entries.last_index(), &mut |index, data: Bytes| {
            if !data.is_empty() && entries.kind(index) == EntryKind::Normal {
                out.replaced.push(data);
            }
        });
        replaced.stage = if out.replaced.is_empty() { Stage::Saved } else { Stage::Saving };
        if let Err(failure) = read {
            self.read_failed(failure, out);
        }
    }

    /// Records that the host has durably saved the entries of [`Work::replaced`].
    pub fn replaced_entries_saved(&mut self) {
        if let Some(replaced) = self.repair.replaced.as_mut().filter(|it| it.stage == Stage::Saving) {
            replaced.stage = Stage::Saved;
        }
    }
}
