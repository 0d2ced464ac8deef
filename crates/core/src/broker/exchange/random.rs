//! Exchanges of types `x-random` and `x-local-random`: choose a random destination for each message. See
//! <https://github.com/rabbitmq/rabbitmq-server/tree/main/deps/rabbitmq_random_exchange> and
//! <https://www.rabbitmq.com/docs/local-random-exchange>. All queues of a node are local.

use crate::broker::arguments::QueueType;
use crate::protocol::error::{AmqpError, precondition_failed};

use super::destinations::Destinations;
use super::hash::{SplitMix64, hash, pick_index};
use super::{BindingRef, HopSet};

#[derive(Debug)]
pub(crate) struct Random {
    destinations: Destinations,
    /// Seeded with the exchange name, so that exchanges choose independently.
    numbers: SplitMix64,
}

/// Checks a binding from a local random exchange. `queue` is `None` if the destination is an exchange.
///
/// # Errors
/// 406 if the key is not empty or the destination is not a classic queue.
pub(crate) fn validate_local_binding(key: &str, queue: Option<QueueType>) -> Result<(), AmqpError> {
    let text = match queue {
        _ if !key.is_empty() => format!("Non empty binding '{key}' key not permitted"),
        None => "Destination not found".to_owned(),
        Some(QueueType::Classic) => return Ok(()),
        Some(other) => format!("Queue type rabbit_{}_queue not valid for this exchange type", other.name()),
    };
    Err(precondition_failed(text))
}

impl Random {
    pub(crate) fn new(name: &str) -> Self {
        Self { destinations: Destinations::default(), numbers: SplitMix64::new(hash(name.as_bytes())) }
    }

    pub(crate) fn add(&mut self, binding: BindingRef<'_>, name: &str) {
        self.destinations.add(binding, name, 1);
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        self.destinations.remove(binding, 1);
    }

    /// Returns the destination of the next message.
    pub(crate) fn matching(&self) -> Option<&HopSet> {
        let index = pick_index(self.numbers.next(), self.destinations.len())?;
        self.destinations.get(index).map(|destination| &destination.hops)
    }

    pub(crate) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        self.destinations.iter().map(|destination| &destination.hops)
    }
}
