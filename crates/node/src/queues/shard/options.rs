//! The options of a queue that follow from its declaration.

use std::sync::Arc;

use warren_broker::arguments::QueueType;
use warren_broker::queue::{Options, Priorities};
use warren_broker::topology::QueueEntry;

pub fn queue_options(entry: &QueueEntry) -> Options {
    let mut settings = entry.settings.clone();
    if let Some(stream) = settings.features.as_mut().and_then(|features| features.stream.as_mut()) {
        stream.restored_below = entry.restored_below;
    }
    Options {
        name: Arc::clone(&entry.name),
        role: entry.role,
        settings,
        durable: entry.survives_restart(),
        replicated: entry.is_replicated(),
        logs_high_water_marks: (entry.is_replicated() || entry.asks_for_replicas())
            && entry.survives_restart()
            && !entry.settings.is_stream(),
        auto_delete: entry.auto_delete,
        has_grace_period: entry.auto_delete && entry.is_replicated() && !entry.durable,
        dead_letters: entry.settings.dead_letter_exchange.is_some() || entry.role.serves_exchange(),
        priorities: match entry.settings.queue_type {
            QueueType::Quorum => Some(Priorities::QUORUM),
            _ => entry.settings.max_priority.map(Priorities::up_to),
        },
        paused: entry.paused,
    }
}
