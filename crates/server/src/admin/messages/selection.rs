//! Leaves out the stored messages that the user of a search or a job may not read.

use std::sync::Arc;

use bytes::Bytes;
use warren_broker::batch;
use warren_broker::topology::QueueEntry;
use warren_broker::undeliverable::Undeliverable;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::clients::auth::{Identity, Place, Reader, Requester};

use super::filter::MessageFilter;
use super::undeliverable::is_queue_for_them;

/// The messages of one queue that a request asks for and may read.
pub(super) struct Selection {
    topology: Arc<CurrentTopology>,
    queue: Arc<QueueEntry>,
    filter: MessageFilter,
    /// `None` for the broker itself.
    identity: Option<Identity>,
}

impl Selection {
    /// Returns `None` for an ordinary queue, whose messages all have the same readers.
    pub(super) fn of(
        topology: &Arc<CurrentTopology>,
        queue: &Arc<QueueEntry>,
        filter: &MessageFilter,
    ) -> Option<Self> {
        (is_queue_for_them(queue) || queue.role.serves_exchange()).then(|| Self {
            topology: Arc::clone(topology),
            queue: Arc::clone(queue),
            filter: filter.clone(),
            identity: filter.requester.as_ref().map(Requester::identity),
        })
    }

    /// Returns a selected message, with its description if it is undeliverable.
    pub(super) fn open(&self, record: Bytes) -> Option<(Option<Box<Undeliverable>>, Bytes)> {
        if let Some(exchange) = self.queue.exchange() {
            let key = String::from_utf8_lossy(batch::read(&record)?.0.routing_key).into_owned();
            return self.may_read(Place::Exchange(exchange, Some(&key))).then_some((None, record));
        }
        let (description, record) = Undeliverable::open(&record)?;
        let Undeliverable { source_kind, source, original_routing_key, .. } = &description;
        let is_selected = self.filter.matches_description(&description)
            && self.may_read(Place::Undeliverable(*source_kind, source, Some(original_routing_key)));
        is_selected.then(|| (Some(Box::new(description)), record))
    }

    fn may_read(&self, place: Place<'_>) -> bool {
        self.identity.as_ref().is_none_or(|identity| {
            Reader::operator(identity).check(&self.topology.snapshot(), &self.queue.vhost, place).is_ok()
        })
    }
}
