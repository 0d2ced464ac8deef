//! The network between the hosts. Like TCP, it delays bytes and splits them anywhere, but never loses or reorders
//! them. Across a partition they wait until it is healed or the connection ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::task::Waker;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::sleep;

use super::control::Crash;
use super::net::TcpStream;
use super::{Process, World, locked};

#[derive(Default)]
pub(super) struct Network {
    pub(super) state: Mutex<NetworkState>,
    /// A partition is healed, or a host is back.
    pub(super) changed: Notify,
}

#[derive(Default)]
pub(super) struct NetworkState {
    pub(super) listeners: BTreeMap<SocketAddr, UnboundedSender<TcpStream>>,
    pub(super) ends: Vec<Weak<End>>,
    /// Senders and receivers between which nothing arrives.
    pub(super) cuts: BTreeSet<(IpAddr, IpAddr)>,
    /// Hosts between which a firewall refuses connections.
    pub(super) refusals: BTreeSet<(IpAddr, IpAddr)>,
    /// Hosts without power. They do not even refuse connections.
    pub(super) silent: BTreeSet<IpAddr>,
    pub(super) last_port: u16,
}

/// One end of a connection.
pub(super) struct End {
    pub(super) address: SocketAddr,
    pub(super) peer_address: SocketAddr,
    pub(super) state: Mutex<EndState>,
    /// There may be something to carry to the peer.
    pub(super) sendable: Arc<Notify>,
    peer_sendable: Arc<Notify>,
}

#[derive(Default)]
pub(super) struct EndState {
    pub(super) outgoing: VecDeque<u8>,
    pub(super) incoming: VecDeque<u8>,
    /// This end sends nothing after `outgoing`.
    pub(super) is_shut_down: bool,
    /// The peer sends nothing after `incoming`.
    pub(super) is_peer_shut_down: bool,
    /// This end reads no more, and answers bytes with a reset.
    pub(super) is_closed: bool,
    pub(super) is_reset: bool,
    pub(super) user_timeout: Option<Duration>,
    pub(super) wakers: Vec<Waker>,
}

impl End {
    pub(super) fn change(&self, change: impl FnOnce(&mut EndState)) {
        let mut state = locked(&self.state);
        change(&mut state);
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Must be called when `incoming` has become shorter.
    pub(super) fn offer_room(&self) {
        self.peer_sendable.notify_one();
    }

    pub(super) fn close(&self) {
        self.change(|state| {
            (state.is_shut_down, state.is_closed) = (true, true);
            state.incoming.clear();
        });
        self.sendable.notify_one();
        self.offer_room();
    }

    pub(super) fn reset(&self) {
        self.change(|state| {
            state.is_reset = true;
            state.outgoing.clear();
        });
        self.sendable.notify_one();
    }
}

impl Network {
    /// Creates both ends of a connection.
    #[expect(clippy::disallowed_methods, reason = "each direction is a task")]
    pub(super) fn connect(world: &Arc<World>, from: SocketAddr, to: SocketAddr) -> [Arc<End>; 2] {
        let (first, second) = (Arc::<Notify>::default(), Arc::<Notify>::default());
        let ends = [(from, to, &first, &second), (to, from, &second, &first)].map(
            |(address, peer_address, own, peer)| {
                let (sendable, peer_sendable) = (Arc::clone(own), Arc::clone(peer));
                Arc::new(End { address, peer_address, state: Mutex::default(), sendable, peer_sendable })
            },
        );
        let mut state = locked(&world.network.state);
        state.ends.retain(|end| end.strong_count() > 0);
        state.ends.extend(ends.iter().map(Arc::downgrade));
        for (from, to) in [(0, 1), (1, 0)] {
            tokio::spawn(carry(Arc::clone(world), Arc::clone(&ends[from]), Arc::clone(&ends[to])));
        }
        ends
    }

    /// Waits for as long as a packet needs.
    pub(super) async fn travel(world: &World, from: IpAddr, to: IpAddr) {
        match world.below(world.conditions.latency_ms_max + 1) {
            0 => {}
            latency_ms => sleep(Duration::from_millis(latency_ms)).await,
        }
        let is_blocked = || {
            let state = locked(&world.network.state);
            state.cuts.contains(&(from, to)) || state.silent.contains(&to) || state.silent.contains(&from)
        };
        while is_blocked() {
            world.network.changed.notified().await;
        }
    }

    pub(super) fn ends_at(&self, host: IpAddr) -> Vec<Arc<End>> {
        let state = locked(&self.state);
        state.ends.iter().filter_map(Weak::upgrade).filter(|end| end.address.ip() == host).collect()
    }

    /// Closes the sockets of a process that has crashed. After a power failure, its peers find out only when they send
    /// something and the host is back.
    pub(super) fn close_all(&self, process: &Process, crash: Crash) {
        let host = process.host.address;
        for end in self.ends_at(host) {
            if crash == Crash::PowerFailure {
                end.reset();
            }
            end.close();
        }
        let mut state = locked(&self.state);
        state.listeners.retain(|address, _| address.ip() != host);
        state.silent.extend((crash == Crash::PowerFailure).then_some(host));
    }
}

/// Moves the bytes of one direction until it ends.
async fn carry(world: Arc<World>, from: Arc<End>, to: Arc<End>) {
    let buffer_bytes = world.conditions.socket_buffer_bytes;
    loop {
        let (sent, is_shut_down, is_reset, user_timeout) = {
            let state = locked(&from.state);
            (state.outgoing.len(), state.is_shut_down, state.is_reset, state.user_timeout)
        };
        let room = buffer_bytes.saturating_sub(locked(&to.state).incoming.len());
        if is_reset {
            return;
        }
        if sent.min(room) == 0 && !(sent == 0 && is_shut_down) {
            from.sendable.notified().await;
            continue;
        }
        let travel = Network::travel(&world, from.address.ip(), to.address.ip());
        if tokio::time::timeout(user_timeout.unwrap_or(Duration::MAX), travel).await.is_err() {
            return from.reset();
        }
        if locked(&from.state).is_reset {
            return;
        }
        if sent == 0 {
            return to.change(|state| state.is_peer_shut_down = true);
        }
        let is_refused = {
            let state = locked(&to.state);
            state.is_closed || state.is_reset
        };
        if is_refused {
            Network::travel(&world, to.address.ip(), from.address.ip()).await;
            // The reset does not overtake bytes that were sent before it. Those that had no room were never sent.
            let earlier =
                Some(locked(&to.state)).filter(|closed| !closed.is_reset).map(|it| it.outgoing.clone());
            from.change(|state| {
                let room = buffer_bytes.saturating_sub(state.incoming.len());
                state.incoming.extend(earlier.into_iter().flatten().take(room));
            });
            return from.reset();
        }
        let mut count = sent.min(room);
        if world.below(8) == 0 {
            count = 1 + world.below(count as u64) as usize;
        }
        from.change(|sender| {
            to.change(|receiver| receiver.incoming.extend(&sender.outgoing.make_contiguous()[..count]));
            sender.outgoing.drain(..count);
        });
    }
}
