//! The options of a queue that follow from its declaration.

use std::sync::Arc;

use warren_core::broker::arguments::QueueType;
use warren_core::broker::ids::Home;
use warren_core::broker::queue::{Options, Priorities};
use warren_core::broker::topology::{QueueEntry, VhostQueue};

pub(crate) fn queue_options(entry: &QueueEntry) -> Options {
    let mut settings = entry.settings.clone();
    let features = &mut settings.features;
    if let Some(exchange) = &entry.delay_queue_of {
        features.get_or_insert_default().exchange = Some(Arc::clone(exchange));
    }
    if entry.vhost_queue == Some(VhostQueue::Retained) {
        features.get_or_insert_default().keeps_retained = true;
    }
    if entry.drops_duplicates() {
        features.get_or_insert_default().queue_name = Some(Arc::clone(&entry.name));
    }
    if let Some(stream) = features.as_mut().and_then(|features| features.stream.as_mut()) {
        stream.restored_below = entry.restored_below;
    }
    Options {
        settings,
        durable: entry.survives_restart(),
        replicated: matches!(entry.home, Home::Group(_)),
        logs_high_water_marks: entry.is_replicated()
            && entry.survives_restart()
            && !entry.settings.is_stream(),
        auto_delete: entry.auto_delete,
        dead_letters: entry.settings.dead_letter_exchange.is_some() || entry.delay_queue_of.is_some(),
        priorities: match entry.settings.queue_type {
            QueueType::Quorum => Some(Priorities::QUORUM),
            _ => entry.settings.max_priority.map(Priorities::up_to),
        },
        paused: entry.paused,
        migration: entry.migration_state(),
    }
}
