//! The queues of a backup, and their order in its file.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_broker::policy::Pattern;
use warren_broker::role::QueueRole;
use warren_broker::topology::{QueueEntry, Topology};
use warren_config::Config;

use super::BackupSource;
use crate::admin::messages::requests::{MessageSource, QueueName};

/// The part of the broker that a backup saves; by default all of it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct BackupSelection {
    pub vhost: Option<String>,
    /// A pattern for [`QueueName::object_name`].
    pub queues: Option<String>,
}

impl BackupSelection {
    /// Returns the queues in the order in which a restore must fill them.
    ///
    /// Overdue and expired messages leave as soon as they are restored. They would take the offsets of a stream that comes
    /// later, or the room of a queue with a length limit. So streams come first, and the sources of such messages last.
    ///
    /// # Errors
    /// If the pattern is invalid.
    pub(crate) fn entries(&self, topology: &Topology) -> Result<Vec<Arc<QueueEntry>>, String> {
        let pattern = self.queues.clone().map(Pattern::new).transpose();
        let pattern = pattern.map_err(|reason| format!("the pattern for queues is invalid: {reason}"))?;
        let mut all = Vec::new();
        for vhost in
            topology.vhosts().iter().filter(|it| self.vhost.as_deref().is_none_or(|only| *only == ***it))
        {
            let mut named = topology.queues(vhost);
            named.retain(|queue| queue.durable && queue.exclusive.is_none());
            named.sort_by_key(|queue| {
                let settings = &queue.settings;
                (
                    !settings.is_stream(),
                    settings.dead_letter_exchange.as_ref().map(|_| settings.message_ttl_ms.is_some()),
                )
            });
            all.append(&mut named);
            for exchange in topology.exchanges(vhost) {
                all.extend(exchange.waiting_queue.iter().chain(&exchange.half_queue).cloned());
            }
            for purpose in [QueueRole::Retained, QueueRole::AtLeastOnce, QueueRole::Undeliverable] {
                all.extend(topology.vhost_queue(vhost, purpose).cloned());
            }
        }
        all.retain(|queue| {
            pattern.as_ref().is_none_or(|pattern| pattern.matches(name_of(queue).object_name()))
        });
        Ok(all)
    }
}

pub(crate) fn name_of(queue: &QueueEntry) -> QueueName {
    match queue.role {
        QueueRole::Undeliverable => QueueName::of_vhost(&queue.vhost, MessageSource::Undeliverable),
        QueueRole::AtLeastOnce => QueueName::of_vhost(&queue.vhost, MessageSource::AtLeastOnce),
        QueueRole::Retained => QueueName::of_vhost(&queue.vhost, MessageSource::Retained),
        _ => QueueName::of(queue),
    }
}

/// Returns the source as if it were new: without the offsets of its consumers, and at its initial offset.
pub(super) fn source_of(config: &Config, queue: &QueueEntry) -> BackupSource {
    let (name, stream) = (name_of(queue), queue.settings.features().stream);
    let ttl_ms = match name.source {
        MessageSource::Undeliverable => Some(config.undeliverable.age_max_s * 1000),
        MessageSource::AtLeastOnce => None,
        _ => stream.map_or(queue.settings.message_ttl_ms, |stream| stream.age_max_ms),
    };
    BackupSource {
        name,
        is_stream: stream.is_some(),
        is_paused: queue.paused,
        ttl_ms,
        offsets: Default::default(),
        next_offset: stream.map_or(0, |stream| stream.initial_offset),
    }
}
