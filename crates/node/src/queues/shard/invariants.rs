//! The invariants of a shard. Checking them visits every queue, so only builds with debug assertions do.

use super::core::Core;
use super::totals::RunningTotals;

/// A queue that has changed without [`Self::update_slot`] would miss its timer, or never be spilled.
pub(super) fn check(core: &mut Core) {
    core.memory.queues.check_invariants(core.slots.values().map(|slot| &slot.queue));
    let timers = core.slots.iter().filter_map(|(id, slot)| Some((slot.tick_at_ms?, *id)));
    assert!(timers.clone().all(|timer| core.timers.contains(&timer)), "each queue must have its timer");
    assert_eq!(timers.count(), core.timers.len(), "a timer must belong to a queue");
    for slot in core.slots.values_mut().filter(|slot| slot.takes_commands() && !slot.queue.is_broken()) {
        RunningTotals::check_invariants(slot, &core.shared.clock);
        let Some(due_ms) = slot.queue.next_due_at_ms() else { continue };
        assert!(slot.tick_at_ms.is_some_and(|tick_ms| tick_ms <= due_ms), "a timer would fire late");
    }
}
