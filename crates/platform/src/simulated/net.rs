//! The calls of `tokio::net` that the broker uses, on the simulated network. There are no host names.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::network::{End, EndState, Network};
use super::{Process, World, current, locked};

/// The ports of clients begin here.
const FIRST_FREE_PORT: u16 = 32_768;

pub struct TcpStream {
    world: Arc<World>,
    end: Arc<End>,
}

pub struct TcpListener {
    process: Arc<Process>,
    address: SocketAddr,
    connections: tokio::sync::Mutex<UnboundedReceiver<TcpStream>>,
}

#[derive(Debug, Default)]
pub struct TcpSocket(std::sync::OnceLock<SocketAddr>);

pub async fn lookup_host(address: &str) -> io::Result<std::iter::Once<SocketAddr>> {
    address.parse().map(std::iter::once).map_err(|_| ErrorKind::NotFound.into())
}

pub fn has_unread_bytes(socket: &TcpStream) -> bool {
    !locked(&socket.end.state).incoming.is_empty()
}

pub fn is_at_end(socket: &TcpStream) -> bool {
    let state = locked(&socket.end.state);
    state.incoming.is_empty() && (state.is_peer_shut_down || state.is_reset)
}

pub fn try_read(socket: &mut TcpStream, into: &mut Vec<u8>) -> io::Result<usize> {
    let read = std::pin::pin!(tokio::io::AsyncReadExt::read_buf(socket, into));
    match read.poll(&mut Context::from_waker(std::task::Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => Err(ErrorKind::WouldBlock.into()),
    }
}

pub fn set_user_timeout(socket: &TcpStream, timeout_ms: u32) -> io::Result<()> {
    locked(&socket.end.state).user_timeout = Some(Duration::from_millis(timeout_ms.into()));
    Ok(())
}

impl TcpSocket {
    pub fn new_v4() -> io::Result<Self> {
        Ok(Self::default())
    }

    pub fn new_v6() -> io::Result<Self> {
        Ok(Self::default())
    }

    pub fn set_reuseaddr(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    pub fn bind(&self, address: SocketAddr) -> io::Result<()> {
        if address.ip() != current().host.address {
            return Err(ErrorKind::AddrNotAvailable.into());
        }
        self.0.set(address).map_err(|_| ErrorKind::InvalidInput.into())
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.get().copied().ok_or_else(|| ErrorKind::InvalidInput.into())
    }

    pub fn listen(self, _backlog: u32) -> io::Result<TcpListener> {
        let (process, address) = (current(), self.local_addr()?);
        let (sender, connections) = unbounded_channel();
        let mut network = locked(&process.host.world.network.state);
        if process.is_dead() || network.listeners.contains_key(&address) {
            return Err(ErrorKind::AddrInUse.into());
        }
        network.listeners.insert(address, sender);
        drop(network);
        Ok(TcpListener { process, address, connections: connections.into() })
    }
}

impl TcpListener {
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = TcpSocket::default();
        socket.bind(address)?;
        socket.listen(0)
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let socket = self.connections.lock().await.recv().await.ok_or(ErrorKind::NotConnected)?;
        let peer = socket.end.peer_address;
        Ok((socket, peer))
    }
}

impl Drop for TcpListener {
    fn drop(&mut self) {
        // The address of a dead process may belong to its successor.
        if !self.process.is_dead() {
            locked(&self.process.host.world.network.state).listeners.remove(&self.address);
        }
    }
}

impl TcpStream {
    pub async fn connect(address: impl std::net::ToSocketAddrs) -> io::Result<Self> {
        let to = address.to_socket_addrs()?.next().ok_or(ErrorKind::NotFound)?;
        let process = current();
        let (world, host) = (&process.host.world, process.host.address);
        Network::travel(world, host, to.ip()).await;
        Network::travel(world, to.ip(), host).await;
        let mut network = locked(&world.network.state);
        let listener = network.listeners.get(&to).filter(|_| !process.is_dead());
        let listener = listener.filter(|_| !network.refusals.contains(&(host, to.ip())));
        let listener = listener.cloned().ok_or(ErrorKind::ConnectionRefused)?;
        network.last_port = network.last_port.wrapping_add(1).max(FIRST_FREE_PORT);
        let from = SocketAddr::new(host, network.last_port);
        drop(network);
        let [near, far] = Network::connect(world, from, to).map(|end| Self { world: Arc::clone(world), end });
        listener.send(far).map_err(|_| ErrorKind::ConnectionRefused)?;
        Ok(near)
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.end.peer_address)
    }

    pub fn set_nodelay(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.end.address)
    }

    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_until(context, |state| !state.incoming.is_empty() || state.is_peer_shut_down).map(Ok)
    }

    pub fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_until(context, |state| self.room(state) > 0).map(Ok)
    }

    /// Supports only [`Interest::READABLE`].
    pub async fn ready(&self, _: Interest) -> io::Result<Ready> {
        poll_fn(|context| self.poll_read_ready(context)).await?;
        let state = locked(&self.end.state);
        let is_closed = state.is_peer_shut_down || state.is_reset;
        Ok(if is_closed { Ready::READABLE | Ready::READ_CLOSED } else { Ready::READABLE })
    }

    pub fn poll_peek(&self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        ready!(self.poll_read_ready(context))?;
        let mut state = locked(&self.end.state);
        if state.incoming.is_empty() && state.is_reset {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        let count = state.incoming.len().min(into.remaining());
        into.put_slice(&state.incoming.make_contiguous()[..count]);
        Poll::Ready(Ok(count))
    }

    pub async fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| self.poll_peek(context, &mut ReadBuf::new(into))).await
    }

    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = locked(&self.end.state);
        if state.is_reset || state.is_shut_down {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let taken = &bytes[..bytes.len().min(self.room(&state))];
        if taken.is_empty() && !bytes.is_empty() {
            return Err(ErrorKind::WouldBlock.into());
        }
        state.outgoing.extend(taken);
        self.world.add_to_fingerprint(taken);
        self.end.sendable.notify_one();
        Ok(taken.len())
    }

    fn room(&self, state: &EndState) -> usize {
        self.world.conditions.socket_buffer_bytes.saturating_sub(state.outgoing.len())
    }

    fn poll_until(&self, context: &Context<'_>, is_ready: impl Fn(&EndState) -> bool) -> Poll<()> {
        let mut state = locked(&self.end.state);
        if state.is_reset || is_ready(&state) {
            return Poll::Ready(());
        }
        // Not `will_wake`, which also compares the addresses of vtables. A clone may have another copy of its vtable,
        // so each poll of an idle socket would make the list longer.
        if !state.wakers.iter().any(|known| known.data() == context.waker().data()) {
            state.wakers.push(context.waker().clone());
        }
        Poll::Pending
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = ready!(self.poll_peek(context, into))?;
        locked(&self.end.state).incoming.drain(..count);
        self.end.offer_room();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_ready(context))?;
        Poll::Ready(self.try_write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        locked(&self.end.state).is_shut_down = true;
        self.end.sendable.notify_one();
        Poll::Ready(Ok(()))
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        self.end.close();
    }
}

impl std::fmt::Debug for TcpListener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.address.fmt(f)
    }
}

impl std::fmt::Debug for TcpStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.end.address.fmt(f)
    }
}
