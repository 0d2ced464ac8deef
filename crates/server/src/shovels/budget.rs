//! The shares of shovels in the budgets that also limit clients: sockets, and memory for messages that are not stored yet.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use warren_platform::net::TcpStream;

use warren_node::base::connections::slots::ConnectionSlot;
use warren_node::base::inputs::{ClientInput, ClientLink};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::resources::large_message_budget::Usage;
use warren_node::base::shared::Shared;
use warren_node::clients::Clients;
use warren_platform::sync::lock;

/// The number of sockets that the shovels of each vhost have open.
#[derive(Debug, Default)]
pub(super) struct Sockets(Mutex<BTreeMap<String, usize>>);

/// The permission for one socket.
pub(super) struct SocketPermit {
    sockets: Arc<Sockets>,
    vhost: String,
    _slot: ConnectionSlot,
}

impl Sockets {
    /// Takes the slot of a client. Shovels leave half of them to clients, because they return after each restart of the node,
    /// and any user who may declare federated exchanges can add more.
    pub(super) fn take(self: &Arc<Self>, clients: &Clients, vhost: &str) -> Result<SocketPermit, String> {
        let (shared, mut counts) = (&clients.shared, lock(&self.0));
        let vhost_max = shared.topology().vhost_settings(vhost).and_then(|it| it.limits.max_connections);
        if let Some(most) = vhost_max.filter(|most| counts.get(vhost).map_or(0, |it| *it as u64) >= *most) {
            return Err(format!(
                "the shovels and links of vhost '{vhost}' already use {most} sockets: delete some, or \
                 raise the vhost's max-connections limit"
            ));
        }
        let has_room = counts.values().sum::<usize>() < shared.config.listener.connections_max.div_ceil(2);
        let slot = has_room.then(|| clients.slots.take()).flatten().ok_or(
            "the node has no socket left for shovels and links: delete some, or raise listener.connections_max and the limit of \
             open files",
        )?;
        slot.protect();
        *counts.entry(vhost.to_owned()).or_default() += 1;
        Ok(SocketPermit { sockets: Arc::clone(self), vhost: vhost.to_owned(), _slot: slot })
    }
}

impl Drop for SocketPermit {
    fn drop(&mut self) {
        let mut counts = lock(&self.sockets.0);
        if *counts.entry(self.vhost.clone()).and_modify(|count| *count -= 1).or_default() == 0 {
            counts.remove(&self.vhost);
        }
    }
}

/// A socket that keeps its permit for as long as it is open.
pub(super) struct CountedSocket(
    pub(super) TcpStream,
    #[expect(dead_code, reason = "dropped")] pub(super) SocketPermit,
);

impl AsyncRead for CountedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl AsyncWrite for CountedSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// The messages of one shovel in the [budget](warren_node::base::resources::large_message_budget) for incomplete
/// messages and open transactions. All shovels of a vhost count as one user there.
pub(super) struct MemoryShare<'a> {
    shared: &'a Shared,
    link: Arc<ClientLink>,
    user: Arc<str>,
    usage: Usage,
}

impl<'a> MemoryShare<'a> {
    pub(super) fn new(shared: &'a Shared, vhost: &str) -> Self {
        let link = Arc::new(ClientLink { id: shared.next_id(), mailbox: Mailbox::new(usize::MAX) });
        Self {
            shared,
            link,
            user: format!("shovels and links of vhost '{vhost}'").into(),
            usage: Usage::default(),
        }
    }

    pub(super) fn report(&mut self, bytes: usize) {
        let usage = Usage::new(bytes, 0);
        if std::mem::replace(&mut self.usage, usage) != usage {
            self.shared.resources.large_message_budget.set_usage(&self.link, &self.user, usage);
        }
    }

    /// Whether memory is so short that a shovel must get by with few messages.
    pub(super) fn is_short(&self) -> bool {
        self.shared.resources.large_message_budget.is_near_limit()
    }

    /// Returns the time of the next attempt if the shovel must not read now.
    pub(super) fn wait_until_ms(&self) -> Option<u64> {
        let clock = &self.shared.clock;
        let budget = Some(&self.shared.resources.large_message_budget).filter(|it| it.is_exceeded())?;
        Some(budget.try_continue(&self.link, clock.steady_ms()).err()? + clock.advanced_ms())
    }

    /// Is ready when the budget has something to say.
    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        self.link.mailbox.poll_filled(cx)
    }

    /// Returns the reason if the shovel must give up all its messages.
    pub(super) fn take_eviction(&self) -> Option<String> {
        let mut inputs = Vec::new();
        if !self.link.mailbox.is_empty() {
            self.link.mailbox.take(&mut inputs);
        }
        inputs
            .into_iter()
            .find_map(|input| if let ClientInput::Close(error) = input { Some(error.text) } else { None })
    }
}

impl Drop for MemoryShare<'_> {
    fn drop(&mut self) {
        self.report(0);
    }
}
