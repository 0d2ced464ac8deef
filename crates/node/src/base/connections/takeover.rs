//! What a node needs to hand an MQTT client ID from one connection to the next.
//!
//! The topology says which connection holds an ID (`crates/broker/src/topology/mqtt_sessions.rs`). Before a new connection claims
//! the ID, it asks that one to [end](TakeOver), so that the old will is published before the device is told that it is connected.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use warren_broker::ids::ConnectionId;

use crate::base::concurrent_map::ConcurrentMap;
use crate::base::inputs::ClientInput;
use crate::base::mailbox::Mailbox;
use crate::base::node_requests::Request;
use crate::base::shared::Shared;
use crate::base::signal::Signal;

/// A `CONNECT` that may have waited for this time cannot replace a later one, and a node that is silent for it has stalled.
pub const WAIT_MS_MAX: u64 = 1250;

/// Asks the node of a connection to end it, or to decide about its waiting will.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TakeOver {
    pub(crate) connection: ConnectionId,
    /// The new user may close the connection. A will that only waits gives way to anyone, or it would lock its device out.
    pub(crate) may_close: bool,
    /// The session continues, which cancels a delayed will.
    pub(crate) resumes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeOverAnswer {
    /// The connection will release the client ID soon.
    Ending,
    Unknown,
    Refused,
}

impl Request for TakeOver {
    const NAME: &'static str = "mqtt.take_over";
    type Response = TakeOverAnswer;
    type Responder = Shared;

    async fn answer(self, shared: &Arc<Shared>) -> Self::Response {
        // The link comes first: a connection lists its will before it removes its link.
        let link = shared.connections.links.get(&self.connection).map(|link| Arc::clone(&link));
        let will = shared.connections.wills.waiting.get(&self.connection).map(|will| Arc::clone(&will));
        let mailbox = match (&will, &link) {
            (Some(will), _) => &**will,
            (None, Some(link)) if self.may_close => &link.mailbox,
            (None, Some(_)) => return TakeOverAnswer::Refused,
            (None, None) => return TakeOverAnswer::Unknown,
        };
        // After a pause, this request may be old and its device online. A sender that still waits asks again.
        if shared.is_up_to_date(shared.clock.now_ms()) {
            mailbox.push(ClientInput::TakeOver(self.resumes));
        }
        TakeOverAnswer::Ending
    }
}

/// The wills that wait for their delay, for the end of an alarm, or for a majority.
#[derive(Debug, Default)]
pub struct Wills {
    /// By the connection that each has outlasted.
    waiting: ConcurrentMap<ConnectionId, Arc<Mailbox<ClientInput>>>,
    /// Their memory, by vhost.
    bytes: ConcurrentMap<String, u64>,
    removed: Signal,
}

impl Wills {
    /// Lists a will until the result is dropped. Returns `None` if it does not fit into `bytes_max`, which is for all vhosts. One
    /// vhost may have only as much as it leaves free, so that it cannot take the room of the others.
    pub(crate) fn add(
        self: &Arc<Self>,
        vhost: &str,
        connection: ConnectionId,
        bytes: u64,
        bytes_max: u64,
    ) -> Option<ListedWill> {
        let total: u64 = self.bytes.iter().map(|entry| *entry.value()).sum();
        let own = self.bytes.get(vhost).map_or(0, |bytes| *bytes);
        if own + bytes > bytes_max.saturating_sub(total + bytes) {
            return None;
        }
        *self.bytes.entry(vhost.to_owned()).or_default() += bytes;
        let mailbox = Arc::new(Mailbox::new(usize::MAX));
        self.waiting.insert(connection, Arc::clone(&mailbox));
        Some(ListedWill { wills: Arc::clone(self), vhost: vhost.to_owned(), connection, bytes, mailbox })
    }

    /// Waits until no will is left.
    pub(super) async fn all_ended(&self) {
        self.removed.until(|| self.waiting.is_empty()).await;
    }
}

#[derive(Debug)]
pub(crate) struct ListedWill {
    wills: Arc<Wills>,
    vhost: String,
    connection: ConnectionId,
    bytes: u64,
    /// Gets [`ClientInput::TakeOver`].
    pub(crate) mailbox: Arc<Mailbox<ClientInput>>,
}

impl Drop for ListedWill {
    fn drop(&mut self) {
        self.wills.waiting.remove(&self.connection);
        self.wills.bytes.remove_if_mut(&self.vhost, |_, bytes| {
            *bytes -= self.bytes;
            *bytes == 0
        });
        self.wills.removed.raise();
    }
}

/// Notices that the process was paused. The system accepts sockets meanwhile, so a `CONNECT` that the node reads just after a
/// pause may be as old as that pause, and its device may have connected to another node long ago. Times are steady milliseconds.
#[derive(Debug, Default)]
pub struct Stalls {
    ticked_ms: AtomicU64,
    /// The beginning and the end of the last stall.
    began_ms: AtomicU64,
    ended_ms: AtomicU64,
}

impl Stalls {
    /// Must be called several times in [`WAIT_MS_MAX`].
    pub fn tick(&self, now_ms: u64) {
        let before_ms = self.ticked_ms.load(Ordering::SeqCst);
        if before_ms > 0 && before_ms + WAIT_MS_MAX < now_ms {
            self.began_ms.store(before_ms, Ordering::SeqCst);
            self.ended_ms.store(now_ms, Ordering::SeqCst);
        }
        self.ticked_ms.fetch_max(now_ms, Ordering::SeqCst);
    }

    /// Returns the earliest time at which bytes may have arrived that the node reads now.
    pub(crate) fn earliest_arrival_ms(&self, now_ms: u64) -> u64 {
        self.tick(now_ms);
        let has_backlog = now_ms < self.ended_ms.load(Ordering::SeqCst) + WAIT_MS_MAX;
        if has_backlog { self.began_ms.load(Ordering::SeqCst) } else { now_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wills_of_one_vhost_leave_room_for_those_of_others() {
        let wills = Arc::<Wills>::default();
        let first: Vec<_> = (0..10).filter_map(|connection| wills.add("a", connection, 10, 100)).collect();
        assert!(first.len() == 5 && wills.add("b", 10, 10, 100).is_some());
        drop(first);
        assert!(wills.bytes.is_empty() && wills.waiting.is_empty());
    }

    #[test]
    fn bytes_that_are_read_just_after_a_stall_may_be_as_old_as_the_stall() {
        let stalls = Stalls::default();
        let arrivals =
            [10_000, 11_000, 20_000, 21_000, 22_000].map(|now_ms| stalls.earliest_arrival_ms(now_ms));
        assert_eq!(arrivals, [10_000, 11_000, 11_000, 11_000, 22_000]);
    }
}
