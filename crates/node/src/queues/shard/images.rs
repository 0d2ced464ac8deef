//! The shard's part of a backup: images of its queues.

use std::sync::Arc;

use warren_broker::queue::QueueImage;
use warren_broker::topology::QueueEntry;
use warren_storage::SnapshotScope;

use super::core::Core;
use crate::base::barrier::{ImageRequest, KeptChunks, ShardImage};
use crate::base::containment::QueueStop;
use crate::queues::cold::ColdLink;

pub(super) fn send(core: &Core, ImageRequest { excluded, reply }: ImageRequest, term: Option<u64>) {
    // After a panic the queue's memory may lack messages that only a restart finds again.
    let is_intact = |id| core.shared.stopped_parts.queue(id) != Some(QueueStop::Broken);
    let wanted = core.slots.values().filter(|slot| {
        !excluded.contains(&slot.entry.id) && !slot.queue.is_broken() && is_intact(slot.entry.id)
    });
    let queues: Vec<_> = wanted.map(|slot| (Arc::clone(&slot.entry), slot.queue.image())).collect();
    let chunks = core.cold.keep_chunks(&queues);
    // The backup may have stopped waiting.
    let _ = reply.send(ShardImage { term, queues, chunks });
}

impl ColdLink {
    /// Keeps the chunks of these images readable. Returns `None` if all their messages are in memory.
    pub fn keep_chunks(&self, queues: &[(Arc<QueueEntry>, QueueImage)]) -> Option<Arc<dyn KeptChunks>> {
        let cold = queues.iter().filter(|(_, image)| image.segments.iter().any(|it| it.chunk().is_some()));
        let scope =
            SnapshotScope { queues: cold.map(|(entry, _)| entry.id.0).collect(), ..SnapshotScope::default() };
        // The snapshot precedes all later writes of this link, so none of them takes a chunk from the image.
        (!scope.queues.is_empty()).then(|| Arc::new(self.snapshot(scope, drop)) as Arc<dyn KeptChunks>)
    }
}
