//! The invariants of a shard. Checking them visits every queue, so only builds with debug assertions do.

use super::Shard;
use super::totals::RunningTotals;

impl Shard {
    /// A queue that has changed without [`Self::update_slot`] would miss its timer, or never be spilled.
    pub(super) fn check_invariants(&mut self) {
        self.memory.queues.check_invariants(self.slots.values().map(|slot| &slot.queue));
        let timers = self.slots.iter().filter_map(|(id, slot)| Some((slot.tick_at_ms?, *id)));
        assert!(timers.clone().all(|timer| self.timers.contains(&timer)), "each queue must have its timer");
        assert_eq!(timers.count(), self.timers.len(), "a timer must belong to a queue");
        for slot in self.slots.values_mut().filter(|slot| slot.takes_commands() && !slot.queue.is_broken()) {
            RunningTotals::check_invariants(slot, &self.shared.clock);
            let Some(due_ms) = slot.queue.next_due_at_ms() else { continue };
            assert!(slot.tick_at_ms.is_some_and(|tick_ms| tick_ms <= due_ms), "a timer would fire late");
        }
    }
}
