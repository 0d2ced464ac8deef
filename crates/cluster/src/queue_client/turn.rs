//! A remote consumer's share of the prefetch limit of its channel.
//!
//! The server cannot see the other queues of a channel, so it may deliver a message for which the channel has no place. That
//! message goes back at once: other workers may be idle, and a purge, a TTL or a length limit must still find it. The consumer
//! then gets credit only for places that it has reserved. Without the reservation, the queue with the nearest server would win
//! every free place. When the queue is empty, the consumer needs no credit again, and the next message costs no round trip.

use std::sync::Arc;

use warren_broker::queue::{ConsumerSpec, SharedPrefetch};
use warren_node::base::inputs::{ClientInput, ClientLink};

#[derive(Debug)]
pub(super) enum Turn {
    /// The server delivers as it likes, and each message must find a free place.
    Free,
    /// The server has a credit that drains. Until it has answered, only the reserved places take messages.
    Draining(Reservation),
    /// The server has no credit, and probably has messages.
    Waiting,
}

/// Places that count as used in the limit of a channel.
#[derive(Debug)]
pub(super) struct Reservation {
    places: u64,
    shared: Arc<SharedPrefetch>,
    client: Arc<ClientLink>,
    channel: Option<u16>,
}

impl Reservation {
    pub(super) fn empty(spec: &ConsumerSpec, client: &Arc<ClientLink>) -> Self {
        let (shared, channel) = (Arc::clone(&spec.shared), spec.channel.map(|(_, number)| number));
        Self { places: 0, shared, client: Arc::clone(client), channel }
    }

    /// Reserves all free places, if there are any.
    pub(super) fn of_free_places(spec: &ConsumerSpec, client: &Arc<ClientLink>) -> Option<Self> {
        let places = (0..spec.shared.limit()).take_while(|_| spec.shared.try_take()).count() as u64;
        (places > 0).then(|| {
            let mut reservation = Self::empty(spec, client);
            reservation.places = places;
            reservation
        })
    }

    pub(super) fn places(&self) -> u64 {
        self.places
    }

    /// Gives places to up to `count` messages, and returns their number.
    pub(super) fn occupy(&mut self, count: u64) -> u64 {
        let count = count.min(self.places);
        self.places -= count;
        count
    }
}

/// The channel offers free places only after a settlement. Its consumers may have missed that offer during this reservation.
impl Drop for Reservation {
    fn drop(&mut self) {
        self.shared.release(self.places);
        if let Some(channel) = self.channel.filter(|_| self.shared.has_capacity()) {
            self.client.mailbox.push(ClientInput::PrefetchHasRoom(channel));
        }
    }
}
