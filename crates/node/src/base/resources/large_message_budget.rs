//! Limits the memory for incomplete messages and open transactions over all connections, and for the messages of shovels.
//!
//! - Up to `memory.large_messages_bytes` in total, all connections are read from.
//! - Above that, a connection is read from without a delay if its user has no more than an equal share. The others
//!   take turns: one sends until its message is complete. A connection that sends too slowly loses its turn, so a
//!   client that stops in the middle of a message does not block others.
//! - Above the limit that the resource monitor sets, connections with small messages take turns too, and those with very
//!   large ones wait. If the total does not fall for a second, the user with most of it loses connections.
//!
//! The turns must continue above the limit. Thousands of publishers can together exceed it with half a message
//! each. If all of them waited for the total to fall, none could complete its message.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use warren_broker::ids::ConnectionId;
use warren_broker::maps::Map;
use warren_platform::sync::lock;
use warren_protocol::inbound::LARGE_BODY_BYTES;

use crate::base::inputs::{ClientInput, ClientLink};

/// A turn ends if no data arrives for this time,
const STALL_TIMEOUT_MS: u64 = 250;
/// or if the average rate of the turn falls below this one.
const BYTES_PER_MS_MIN: u64 = 4096;

/// While the total exceeds its limit, a connection gets turns until it uses this fraction of the limit.
const TURN_FRACTION_MAX: usize = 16;

/// Time for which the total may exceed its limit without falling, before connections are closed.
const EXCESS_TIMEOUT_MS: u64 = 1000;

/// Incomplete data is counted in these steps, so that publishers of small messages need not report it.
const STEP_BYTES: usize = 16 * 1024;

/// Memory of a connection, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Incomplete messages and open transactions.
    incomplete: usize,
    /// Large messages that wait for their shard.
    sent: usize,
}

impl Usage {
    pub fn new(incomplete: usize, sent: usize) -> Self {
        Self { incomplete: incomplete / STEP_BYTES * STEP_BYTES, sent }
    }

    /// Whether the budget must know this usage now. With most publishers it changes with each read, so the budget
    /// learns of small decreases later.
    pub(crate) fn differs_much_from(self, reported: Self) -> bool {
        self.sent != reported.sent
            || self.incomplete > reported.incomplete
            || self.incomplete + LARGE_BODY_BYTES <= reported.incomplete
    }

    pub fn is_empty(self) -> bool {
        self.total() == 0
    }

    fn total(self) -> usize {
        self.incomplete + self.sent
    }
}

/// The memory in use and the connection that may continue.
#[derive(Debug)]
pub struct LargeMessageBudget {
    /// Total above which connections take turns.
    shared_bytes: usize,
    /// The total is above that or above its limit. Until then, connections need no lock to continue.
    is_exceeded: AtomicBool,
    is_near_limit: AtomicBool,
    state: Mutex<BudgetState>,
}

#[derive(Debug, Default)]
struct BudgetState {
    bytes: usize,
    bytes_max: usize,
    /// Since when the total has exceeded its limit, and has not fallen below `lowest_excess_bytes`.
    excess_since_ms: Option<u64>,
    /// The lowest total since it has exceeded its limit.
    lowest_excess_bytes: Option<usize>,
    /// Connections and users that use memory.
    connections: Map<ConnectionId, ConnectionUsage>,
    users: Map<Arc<str>, usize>,
    turn: Option<Turn>,
    waiting: VecDeque<Arc<ClientLink>>,
}

#[derive(Debug)]
struct ConnectionUsage {
    link: Arc<ClientLink>,
    user: Arc<str>,
    usage: Usage,
}

/// Incomplete data of a user: the total, and the size for each connection.
#[derive(Default)]
struct UserUsage {
    incomplete: usize,
    connections: Vec<(usize, ConnectionId)>,
}

#[derive(Debug)]
struct Turn {
    connection: ConnectionId,
    started_at_ms: u64,
    /// Bytes that the connection had received when its turn began.
    start_bytes: usize,
    ends_at_ms: u64,
}

/// A connection that must be closed to release memory.
#[derive(Debug)]
pub struct ExcessUsage {
    pub link: Arc<ClientLink>,
    pub user: Arc<str>,
    /// Size of its incomplete messages and open transactions.
    pub bytes: usize,
}

impl LargeMessageBudget {
    pub(crate) fn new(shared_bytes: usize) -> Self {
        let state = BudgetState { bytes_max: usize::MAX, ..BudgetState::default() };
        Self {
            shared_bytes,
            is_exceeded: AtomicBool::new(false),
            is_near_limit: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    /// Whether connections must ask before they continue.
    pub fn is_exceeded(&self) -> bool {
        self.is_exceeded.load(Ordering::Relaxed)
    }

    /// Whether more than half of the limit is used, so that connections may soon be closed.
    pub fn is_near_limit(&self) -> bool {
        self.is_near_limit.load(Ordering::Relaxed)
    }

    pub fn bytes(&self) -> usize {
        lock(&self.state).bytes
    }

    /// Sets the memory used by a connection.
    pub fn set_usage(&self, link: &Arc<ClientLink>, user: &Arc<str>, usage: Usage) {
        let mut state = lock(&self.state);
        let is_over_limit = state.bytes > state.bytes_max;
        let (before, after) = (state.remove(link.id), usage.total());
        // Above the limit, a turn is for one message.
        if after == 0 || is_over_limit && after < before {
            state.end_turn(link.id);
        }
        if after > 0 {
            state.bytes += after;
            *state.users.entry(Arc::clone(user)).or_default() += after;
            state
                .connections
                .insert(link.id, ConnectionUsage { link: Arc::clone(link), user: Arc::clone(user), usage });
        }
        state.note_progress();
        self.update_exceeded(&mut state);
    }

    /// Ends all turns if the total is low enough.
    fn update_exceeded(&self, state: &mut BudgetState) {
        let is_exceeded = state.bytes > self.shared_bytes.min(state.bytes_max);
        self.is_exceeded.store(is_exceeded, Ordering::Relaxed);
        self.is_near_limit.store(state.bytes > state.bytes_max / 2, Ordering::Relaxed);
        if !is_exceeded {
            state.turn = None;
            state.waiting.drain(..).for_each(|link| link.mailbox.push(ClientInput::ContinueLargeMessage));
        }
    }

    /// Returns whether a connection may continue reading.
    ///
    /// # Errors
    /// If it must wait for [`ClientInput::ContinueLargeMessage`], at most until the returned time in Unix
    /// milliseconds.
    pub fn try_continue(&self, link: &Arc<ClientLink>, now_ms: u64) -> Result<(), u64> {
        let mut state = lock(&self.state);
        let state = &mut *state;
        let Some(ConnectionUsage { user, usage, .. }) = state.connections.get(&link.id) else {
            return Ok(());
        };
        let (bytes, shared_bytes) = (usage.total(), self.shared_bytes.min(state.bytes_max));
        if state.bytes <= shared_bytes || state.bytes_of(user) <= shared_bytes / state.users.len().max(1) {
            return Ok(());
        }
        let is_over_limit = state.bytes > state.bytes_max;
        if is_over_limit && bytes > state.bytes_max / TURN_FRACTION_MAX {
            return Err(now_ms + STALL_TIMEOUT_MS);
        }
        if !is_over_limit && bytes < LARGE_BODY_BYTES {
            return Ok(());
        }
        if state.turn.as_ref().is_none_or(|turn| turn.ends_at_ms <= now_ms) {
            let next = state.take_next().unwrap_or_else(|| Arc::clone(link));
            if next.id != link.id {
                next.mailbox.push(ClientInput::ContinueLargeMessage);
            }
            state.turn = Some(Turn::new(next.id, now_ms));
        }
        match &mut state.turn {
            Some(turn) if turn.connection == link.id => {
                turn.extend(bytes, now_ms);
                Ok(())
            }
            turn => {
                if !state.waiting.iter().any(|waiting| waiting.id == link.id) {
                    state.waiting.push_back(Arc::clone(link));
                }
                let until_ms = turn.as_ref().map_or(now_ms, |turn| turn.ends_at_ms);
                Err(until_ms.min(now_ms + STALL_TIMEOUT_MS))
            }
        }
    }

    /// Keeps the turn of a connection while its message waits for the shard.
    pub(crate) fn keep_turn(&self, link: &ClientLink) {
        if let Some(turn) = lock(&self.state).turn.as_mut().filter(|turn| turn.connection == link.id) {
            turn.ends_at_ms = u64::MAX;
        }
    }

    /// The connection has no data to read. It stops waiting for a turn, and loses its own if this continues.
    pub(crate) fn yield_turn(&self, link: &ClientLink, now_ms: u64) {
        let mut state = lock(&self.state);
        state.waiting.retain(|waiting| waiting.id != link.id);
        if let Some(turn) = state.turn.as_mut().filter(|turn| turn.connection == link.id) {
            // The connection may have waited for its shard until now.
            turn.ends_at_ms = turn.ends_at_ms.min(now_ms + STALL_TIMEOUT_MS);
        }
    }

    /// Sets the limit for the total. Returns the connections to close if it has been exceeded for too long: those
    /// with most incomplete data, each time of the user who then has most. Users with no more than an equal share
    /// lose none.
    pub fn enforce_limit(&self, bytes_max: usize, now_ms: u64) -> Vec<ExcessUsage> {
        let mut state = lock(&self.state);
        state.bytes_max = bytes_max;
        self.update_exceeded(&mut state);
        let mut excess = state.bytes.saturating_sub(bytes_max);
        state.note_progress();
        if excess == 0 || now_ms < *state.excess_since_ms.get_or_insert(now_ms) + EXCESS_TIMEOUT_MS {
            return Vec::new();
        }
        // Closed connections need some time to release their memory.
        state.excess_since_ms = Some(now_ms);
        let mut users: Map<&Arc<str>, UserUsage> = Map::default();
        for (id, ConnectionUsage { user, usage, .. }) in &state.connections {
            let of_user = users.entry(user).or_default();
            of_user.incomplete += usage.incomplete;
            of_user.connections.push((usage.incomplete, *id));
        }
        users.values_mut().for_each(|of_user| of_user.connections.sort_unstable());
        let equal_share = bytes_max / users.len().max(1);
        let mut closed = Vec::new();
        while excess > 0
            && let Some((user, of_user)) = users.iter_mut().max_by_key(|(_, of_user)| of_user.incomplete)
            && of_user.incomplete > equal_share
            && let Some((bytes, connection)) = of_user.connections.pop()
        {
            of_user.incomplete -= bytes;
            excess = excess.saturating_sub(bytes);
            closed.push(ExcessUsage {
                link: Arc::clone(&state.connections[&connection].link),
                user: Arc::clone(user),
                bytes,
            });
        }
        closed
    }
}

impl BudgetState {
    /// Starts the time until connections are closed again if the total is within its limit, or lower than before.
    fn note_progress(&mut self) {
        let is_over_limit = self.bytes > self.bytes_max;
        if !is_over_limit || self.lowest_excess_bytes.is_none_or(|lowest| self.bytes < lowest) {
            self.lowest_excess_bytes = is_over_limit.then_some(self.bytes);
            self.excess_since_ms = None;
        }
    }

    /// Removes the memory of a connection from all sums, and returns it.
    fn remove(&mut self, id: ConnectionId) -> usize {
        let Some(ConnectionUsage { user, usage, .. }) = self.connections.remove(&id) else { return 0 };
        let bytes = usage.total();
        self.bytes -= bytes;
        if let Some(of_user) = self.users.get_mut(&user) {
            *of_user -= bytes;
            if *of_user == 0 {
                self.users.remove(&user);
            }
        }
        bytes
    }

    fn bytes_of(&self, user: &Arc<str>) -> usize {
        self.users.get(user).copied().unwrap_or(0)
    }

    /// Removes the connection whose turn is next: the one that has waited longest, of the user with least memory.
    fn take_next(&mut self) -> Option<Arc<ClientLink>> {
        let bytes_of_user = |link: &ClientLink| {
            self.connections.get(&link.id).map_or(0, |connection| self.bytes_of(&connection.user))
        };
        let (next, _) = self.waiting.iter().enumerate().min_by_key(|(_, link)| bytes_of_user(link))?;
        self.waiting.remove(next)
    }

    /// Removes a connection from the turns.
    fn end_turn(&mut self, id: ConnectionId) {
        self.waiting.retain(|waiting| waiting.id != id);
        if self.turn.take_if(|turn| turn.connection == id).is_some() {
            // The first connection that asks starts a turn for itself or for the next one.
            if let Some(next) = self.waiting.front() {
                next.mailbox.push(ClientInput::ContinueLargeMessage);
            }
        }
    }
}

impl Turn {
    fn new(connection: ConnectionId, now_ms: u64) -> Self {
        Self {
            connection,
            started_at_ms: now_ms,
            start_bytes: usize::MAX,
            ends_at_ms: now_ms + STALL_TIMEOUT_MS,
        }
    }

    fn extend(&mut self, bytes: usize, now_ms: u64) {
        if self.ends_at_ms == u64::MAX || self.start_bytes == usize::MAX {
            // The turn has just started, or the connection has waited for its shard.
            (self.started_at_ms, self.start_bytes) = (now_ms, bytes);
        }
        let received = (bytes.saturating_sub(self.start_bytes)) as u64;
        let allowed_until_ms = self.started_at_ms + STALL_TIMEOUT_MS + received / BYTES_PER_MS_MIN;
        self.ends_at_ms = allowed_until_ms.min(now_ms + STALL_TIMEOUT_MS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::mailbox::Mailbox;

    const MIB: usize = 1 << 20;

    struct Peer {
        link: Arc<ClientLink>,
        user: Arc<str>,
        bytes: usize,
    }

    impl Peer {
        /// A connection of the user `u` with this size of incomplete messages.
        fn of(id: u64, bytes: usize, budget: &LargeMessageBudget) -> Self {
            Self::of_user("u", id, bytes, budget)
        }

        fn of_user(user: &str, id: u64, bytes: usize, budget: &LargeMessageBudget) -> Self {
            let link = Arc::new(ClientLink { id, mailbox: Mailbox::new(usize::MAX) });
            let mut peer = Self { link, user: user.into(), bytes: 0 };
            peer.set(budget, bytes);
            peer
        }

        fn set(&mut self, budget: &LargeMessageBudget, bytes: usize) {
            self.bytes = bytes;
            budget.set_usage(&self.link, &self.user, Usage { incomplete: bytes, sent: 0 });
        }

        fn try_continue(&self, budget: &LargeMessageBudget, now_ms: u64) -> Result<(), u64> {
            budget.try_continue(&self.link, now_ms)
        }

        fn was_notified(&self) -> bool {
            let mut inputs = Vec::new();
            self.link.mailbox.take(&mut inputs);
            !inputs.is_empty()
        }
    }

    #[test]
    fn above_the_limit_only_one_connection_continues() {
        let budget = LargeMessageBudget::new(10 * MIB);
        let mut peers: Vec<_> = (1..4).map(|id| Peer::of(id, 3 * MIB, &budget)).collect();
        assert!(peers.iter().all(|peer| peer.try_continue(&budget, 0).is_ok()));
        peers[0].set(&budget, 5 * MIB);
        assert_eq!(peers[1].try_continue(&budget, 0), Ok(()));
        assert_eq!([0, 2, 0].map(|at| peers[at].try_continue(&budget, 1)), [Err(STALL_TIMEOUT_MS); 3]);
        peers[1].set(&budget, 8 * MIB);
        assert_eq!(
            peers[1].try_continue(&budget, STALL_TIMEOUT_MS - 10),
            Ok(()),
            "received data must extend the turn"
        );
        // Its message is complete, so the connection that has waited longest is next.
        peers[2].set(&budget, 6 * MIB);
        peers[1].set(&budget, 0);
        assert_eq!([0, 1, 2].map(|at| peers[at].was_notified()), [true, false, false]);
        assert_eq!(
            [2, 0].map(|at| peers[at].try_continue(&budget, STALL_TIMEOUT_MS - 9)),
            [Err(2 * STALL_TIMEOUT_MS - 9), Ok(())]
        );
        peers[0].set(&budget, 0);
        assert_eq!(
            [0, 1, 2].map(|at| peers[at].was_notified()),
            [true, false, true],
            "all connections may continue"
        );
        assert!(peers.iter().all(|peer| peer.try_continue(&budget, 902).is_ok()));
    }

    #[test]
    fn a_stalled_or_slow_connection_loses_its_turn() {
        let budget = LargeMessageBudget::new(MIB);
        let (mut slow, other) = (Peer::of(1, 2 * MIB, &budget), Peer::of(2, 2 * MIB, &budget));
        assert_eq!(
            (slow.try_continue(&budget, 0), other.try_continue(&budget, 10)),
            (Ok(()), Err(STALL_TIMEOUT_MS))
        );
        for now_ms in (25..STALL_TIMEOUT_MS).step_by(25) {
            let bytes = slow.bytes + 1;
            slow.set(&budget, bytes);
            assert_eq!(slow.try_continue(&budget, now_ms), Ok(()));
        }
        assert_eq!(
            (slow.try_continue(&budget, STALL_TIMEOUT_MS), other.was_notified()),
            (Err(2 * STALL_TIMEOUT_MS), true)
        );
        assert_eq!(other.try_continue(&budget, STALL_TIMEOUT_MS + 1), Ok(()));
        assert_eq!(
            slow.try_continue(&budget, 2 * STALL_TIMEOUT_MS + 50),
            Ok(()),
            "the other connection has stalled"
        );
        // A connection without data must not block the others.
        assert_eq!(other.try_continue(&budget, 2 * STALL_TIMEOUT_MS + 60), Err(3 * STALL_TIMEOUT_MS + 50));
        budget.yield_turn(&other.link, 2 * STALL_TIMEOUT_MS + 60);
        assert_eq!(slow.try_continue(&budget, 9 * STALL_TIMEOUT_MS), Ok(()));
    }

    #[test]
    fn a_user_with_little_data_does_not_wait_for_others() {
        let budget = LargeMessageBudget::new(10 * MIB);
        let heavy = [1, 2].map(|id| Peer::of_user("heavy", id, 8 * MIB, &budget));
        let mut light = Peer::of_user("light", 3, 5 * MIB, &budget);
        let continues = |peer: &Peer| peer.try_continue(&budget, 0).is_ok();
        assert_eq!([&heavy[0], &heavy[1], &light].map(continues), [true, false, true]);
        // Even if there is no memory for turns.
        assert!(budget.enforce_limit(20 * MIB, 0).is_empty());
        assert_eq!([&heavy[0], &heavy[1], &light].map(continues), [false, false, true]);
        // More than half of the 10 MiB.
        light.set(&budget, 6 * MIB);
        assert!(!continues(&light));
    }

    #[test]
    fn the_next_turn_is_for_the_user_with_least_data() {
        let budget = LargeMessageBudget::new(MIB);
        let mut heavy = [1, 2, 3].map(|id| Peer::of_user("heavy", id, 2 * MIB, &budget));
        let light = Peer::of_user("light", 4, 2 * MIB, &budget);
        assert!(heavy[0].try_continue(&budget, 0).is_ok());
        assert!([&heavy[1], &heavy[2], &light].iter().all(|peer| peer.try_continue(&budget, 0).is_err()));
        heavy[0].set(&budget, 0);
        assert!(heavy[1].try_continue(&budget, 1).is_err());
        assert!(light.was_notified() && light.try_continue(&budget, 1).is_ok());
    }

    #[test]
    fn the_user_with_most_data_loses_connections_if_the_limit_is_exceeded_for_a_second() {
        let budget = LargeMessageBudget::new(MIB);
        let _one = Peer::of_user("one", 1, 8 * MIB, &budget);
        let mut many = [2, 3, 4].map(|id| Peer::of_user("many", id, 3 * MIB, &budget));
        let closed = |bytes_max: usize, now_ms: u64| -> Vec<_> {
            let closed = budget.enforce_limit(bytes_max, now_ms);
            closed.iter().map(|excess| (excess.link.id, &*excess.user == "many", excess.bytes)).collect()
        };
        assert_eq!(closed(17 * MIB, 0), []);
        assert_eq!(closed(16 * MIB, 100), []);
        assert_eq!(closed(16 * MIB, 99 + EXCESS_TIMEOUT_MS), []);
        assert_eq!(closed(16 * MIB, 100 + EXCESS_TIMEOUT_MS), [(4, true, 3 * MIB)]);
        assert_eq!(closed(16 * MIB, 101 + EXCESS_TIMEOUT_MS), [], "the connection is being closed");
        many[2].set(&budget, 0);
        assert_eq!(closed(13 * MIB, 200 + EXCESS_TIMEOUT_MS), []);
        // The time starts again when memory was released.
        many[1].set(&budget, 0);
        many[1].set(&budget, 3 * MIB);
        assert_eq!(closed(13 * MIB, 199 + 2 * EXCESS_TIMEOUT_MS), []);
        assert_eq!(closed(5 * MIB, 199 + 3 * EXCESS_TIMEOUT_MS), [(1, false, 8 * MIB), (3, true, 3 * MIB)]);
    }

    #[test]
    fn many_half_messages_above_the_limit_are_completed_one_after_the_other() {
        let budget = LargeMessageBudget::new(MIB);
        let mut peers = Vec::from_iter((1..=100).map(|id| Peer::of_user("one", id, 100_000, &budget)));
        for now_ms in (0..).step_by(200).take(50) {
            assert!(budget.enforce_limit(4 * MIB, now_ms).is_empty(), "at {now_ms}");
            let continues = peers.iter().map(|peer| peer.try_continue(&budget, now_ms).is_ok());
            let allowed =
                Vec::from_iter(continues.zip(0..).filter_map(|(continues, at)| continues.then_some(at)));
            let [at] = allowed[..] else { panic!("{allowed:?} at {now_ms}") };
            let mut peer = peers.remove(at);
            peer.set(&budget, 200_000);
            peer.set(&budget, 0);
        }
    }

    #[test]
    fn a_connection_that_waits_for_its_shard_keeps_its_turn() {
        let budget = LargeMessageBudget::new(MIB);
        let (mut holder, other) = (Peer::of(1, 2 * MIB, &budget), Peer::of(2, 2 * MIB, &budget));
        assert_eq!(
            (holder.try_continue(&budget, 0), other.try_continue(&budget, 0)),
            (Ok(()), Err(STALL_TIMEOUT_MS))
        );
        budget.keep_turn(&holder.link);
        assert_eq!(other.try_continue(&budget, 60_000), Err(60_000 + STALL_TIMEOUT_MS));
        assert_eq!(holder.try_continue(&budget, 60_001), Ok(()));
        budget.keep_turn(&holder.link);
        holder.set(&budget, 0);
        assert!(other.was_notified());
        assert_eq!(other.try_continue(&budget, 60_002), Ok(()));
    }

    #[test]
    fn a_connection_that_stalls_after_waiting_for_its_shard_loses_its_turn() {
        let budget = LargeMessageBudget::new(MIB);
        let (holder, other) = (Peer::of(1, 2 * MIB, &budget), Peer::of(2, 2 * MIB, &budget));
        assert_eq!(
            (holder.try_continue(&budget, 0), other.try_continue(&budget, 0)),
            (Ok(()), Err(STALL_TIMEOUT_MS))
        );
        budget.keep_turn(&holder.link);
        // The shard accepts messages again, and the next message is partly received.
        budget.yield_turn(&holder.link, 1000);
        assert_eq!(other.try_continue(&budget, 1001), Err(1000 + STALL_TIMEOUT_MS));
        budget.yield_turn(&holder.link, 1100);
        assert_eq!(other.try_continue(&budget, 1000 + STALL_TIMEOUT_MS), Ok(()));
    }
}
