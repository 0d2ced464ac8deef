//! Collects changes of states for a queue that chooses its messages one by one. Other queues pay one branch.

use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(in crate::queue) struct Watch(Option<Box<Watched>>);

#[derive(Debug, Default)]
struct Watched {
    /// Messages below the cursor of their lane that must be examined.
    candidates: BTreeSet<u64>,
    /// With message groups: messages whose state may have changed.
    changed: Option<Vec<u64>>,
}

impl Watch {
    /// Starts to collect candidates, or continues to do so.
    pub(in crate::queue) fn start(&mut self) {
        self.0.get_or_insert_default();
    }

    pub(in crate::queue) fn stop(&mut self) {
        self.0 = None;
    }

    /// Forgets the changed messages, and sets whether further ones are collected.
    pub(in crate::queue) fn reset_changed(&mut self, are_collected: bool) {
        if let Some(watched) = &mut self.0 {
            watched.changed = are_collected.then(Vec::new);
        }
    }

    /// Notes a message below the cursor that has become ready, or that the cursor has passed unexamined.
    #[inline]
    pub(in crate::queue) fn examine(&mut self, seq: u64) {
        if let Some(watched) = &mut self.0 {
            watched.candidates.insert(seq);
        }
    }

    #[inline]
    pub(in crate::queue) fn first_candidate(&self, seqs: impl std::ops::RangeBounds<u64>) -> Option<u64> {
        self.0.as_ref()?.candidates.range(seqs).next().copied()
    }

    #[inline]
    pub(in crate::queue) fn remove_candidate(&mut self, seq: u64) {
        if let Some(watched) = &mut self.0 {
            watched.candidates.remove(&seq);
        }
    }

    /// Notes that the current command may settle or withhold a message.
    #[inline]
    pub(in crate::queue) fn state_changed(&mut self, seq: u64) {
        if let Some(changed) = self.0.as_mut().and_then(|watched| watched.changed.as_mut()) {
            changed.push(seq);
        }
    }

    #[inline]
    pub(in crate::queue) fn pop_changed(&mut self) -> Option<u64> {
        self.0.as_mut()?.changed.as_mut()?.pop()
    }
}
