//! Delays the automatic deletion of a queue until its dead letters, and the transactions that it has decided, have arrived.
//!
//! Dead letters that arise later are not awaited. Otherwise a queue with a TTL or a length limit would stay for as
//! long as it has publishers.

use super::Effect;
use super::states::MessageStates;

#[derive(Debug)]
pub(super) struct PendingDeletion {
    /// Requests the deletion.
    pub(super) effect: Effect,
    /// Numbers of the awaited dead letters; `None` until they are known.
    awaited: Option<Vec<u64>>,
}

impl PendingDeletion {
    pub(super) fn new(effect: Effect) -> Self {
        Self { effect, awaited: None }
    }

    /// Whether the awaited dead letters are known.
    pub(super) fn has_started(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns whether the dead letters that the queue had at the first call have arrived.
    pub(super) fn advance(&mut self, states: &MessageStates) -> bool {
        let awaited = self.awaited.get_or_insert_with(|| states.dead_letters().collect());
        while awaited.pop_if(|seq| !states.withheld().contains(seq)).is_some() {}
        awaited.is_empty() && states.store.tables().forward_numbers().is_none()
    }
}
