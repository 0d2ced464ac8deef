//! Charges each queue to the quota of its vhost, and lets the quota limit new messages.
//!
//! `base/resources/quotas.rs` says what a quota contains.

use std::sync::Arc;

use warren_broker::arguments::Overflow;
use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_broker::queue::{Queue, QuotaStatus, Usage};
use warren_broker::role::QueueRole;
use warren_broker::source::{Source, Storage};

use super::Slot;
use super::core::Core;
use super::dead_letters::Transfers;
use crate::base::refused_publishes::RefusalReason;
use crate::base::resources::quotas::Quota;

/// A queue is measured again when its size or its length may have changed by one part in this number. So the work for
/// each message does not grow with the queue.
const MEASURED_PARTS: u64 = 16;

/// The part of one queue in the quota of its vhost. It ends when the queue is deleted or gets another leader.
pub(super) struct QuotaUsage {
    pub(super) quota: Arc<Quota>,
    /// The last measurement, and all records that have arrived since then.
    charged_bytes: u64,
    measured_bytes: u64,
    /// [`Queue::growth`] at the last measurement.
    measured_growth: (u64, u64),
}

impl QuotaUsage {
    pub(super) fn new(quota: Arc<Quota>) -> Self {
        Self { quota, charged_bytes: 0, measured_bytes: 0, measured_growth: (0, 0) }
    }

    #[inline]
    pub(super) fn update(&mut self, queue: &Queue) {
        if self.quota.limit_bytes().is_none() {
            return;
        }
        let ((count, appended_bytes), (count_then, appended_then)) = (queue.growth(), self.measured_growth);
        let added_bytes = appended_bytes.saturating_sub(appended_then);
        if added_bytes > self.measured_bytes / MEASURED_PARTS
            || count.abs_diff(count_then) > count_then / MEASURED_PARTS
        {
            self.measure(queue);
        } else {
            self.charge(self.measured_bytes + added_bytes);
        }
    }

    fn measure(&mut self, queue: &Queue) {
        self.measured_bytes = queue.stored_bytes();
        self.measured_growth = queue.growth();
        self.charge(self.measured_bytes);
    }

    fn charge(&mut self, bytes: u64) {
        self.quota.queue_changed(std::mem::replace(&mut self.charged_bytes, bytes), bytes);
    }
}

impl Drop for QuotaUsage {
    fn drop(&mut self) {
        self.charge(0);
    }
}

impl Slot {
    /// Returns the stored bytes. A queue that has stopped keeps its last size.
    pub(super) fn measure(&mut self) -> u64 {
        if !self.is_stopped {
            self.usage.measure(&self.queue);
        }
        self.usage.charged_bytes
    }

    /// Hands the waiting dead letters of a deleted queue to the shared ones. If that were left to the next count, each queue
    /// that a tenant declares until then would get a new allowance.
    pub(super) fn share_dead_letters(&self, steady_ms: u64) {
        if self.entry.settings.is_at_least_once {
            let own = self.usage.quota.waiting(Some(&self.entry.name));
            self.usage.quota.add_waiting(None, own, steady_ms);
        }
    }

    /// Whether waiting dead letters count against a limit of the queue.
    #[inline]
    fn limits_dead_letters(&self) -> bool {
        let settings = &self.entry.settings;
        settings.is_at_least_once && settings.max_length.or(settings.max_length_bytes).is_some()
    }
}

pub(super) fn replace(core: &mut Core, id: QueueId, quota: Option<QuotaStatus>) -> Option<QuotaStatus> {
    core.slots.get_mut(&id)?.queue.replace_quota(quota)
}

/// Returns `None` if no quota limits these messages.
#[inline(always)]
pub(super) fn of_queue(
    core: &Core,
    transfers: &Transfers,
    id: QueueId,
    source: Source,
) -> Option<QuotaStatus> {
    let slot = core.slots.get(&id).filter(|slot| slot.takes_commands())?;
    let quota = &slot.usage.quota;
    let room_bytes = match source.rules().storage {
        Storage::New if slot.entry.role == QueueRole::Retained => {
            // Retained messages cannot be spilled, so the vhost's share of the memory limits them too.
            quota
                .room_bytes()
                .min((core.shared.vhost_bytes_max() as u64).saturating_sub(slot.queue.stored_bytes()))
        }
        // A subscriber with QoS 0 that does not read may have only as much as it leaves free for the other queues.
        Storage::New if quota.limit_bytes().is_some() && slot.entry.target().is_best_effort => {
            quota.room_bytes().saturating_sub(slot.usage.charged_bytes)
        }
        Storage::New => quota.room_bytes(),
        Storage::Stored => u64::MAX,
        Storage::Copied | Storage::Moved | Storage::Admitted => return None,
    };
    if !slot.limits_dead_letters() {
        return (room_bytes != u64::MAX).then_some(QuotaStatus { room_bytes, dead_letters: None });
    }
    let waiting = quota.waiting(Some(&slot.entry.name));
    // With `drop-head`, each publish to a full queue causes a dead letter. That is no reason to refuse while they arrive.
    let is_failing = waiting.messages > 0 || transfers.is_blocked(id);
    let in_flight = if is_failing { slot.queue.dead_letters_in_flight() } else { Usage::default() };
    let is_used_up = quota.is_used_up(&slot.entry, waiting.combine(in_flight, u64::max));
    Some(QuotaStatus { room_bytes: if is_used_up { 0 } else { room_bytes }, dead_letters: Some(waiting) })
}

/// Counts and logs publishes that a queue has refused. `has_no_room` is the result of `Shard::with_quota`.
pub(super) fn count_rejected(core: &Core, id: QueueId, count: u64, has_no_room: bool) {
    let Some(slot) = core.slots.get(&id) else {
        return debug_unreachable!("only an existing queue refuses messages");
    };
    let (entry, quota) = (&slot.entry, &slot.usage.quota);
    let own = || quota.waiting(Some(&entry.name));
    let rejects = entry.settings.overflow != Overflow::DropHead;
    let has_waiting = slot.limits_dead_letters() && (has_no_room || rejects && own().messages > 0);
    let reason = if entry.role == QueueRole::Retained {
        RefusalReason::NotRetained
    } else if has_no_room && (quota.room_bytes() == 0 || !has_waiting) {
        RefusalReason::VhostFull
    } else if has_waiting {
        RefusalReason::DeadLettersWaiting
    } else if entry.role.serves_exchange() {
        RefusalReason::ExchangeRefused
    } else {
        RefusalReason::QueueFull
    };
    core.shared.failures.count_refused(reason, &entry.vhost, Some(&entry.name), count);
}

/// Whether the vhost of a queue has room for more than one copy of a message that leaves it.
pub(super) fn may_copy(core: &Core, id: QueueId) -> bool {
    core.slots.get(&id).is_none_or(|slot| slot.usage.quota.room_for_copies_bytes() > 0)
}
