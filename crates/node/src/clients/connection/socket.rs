//! The transport of a connection: a plain TCP socket, or a buffered stream such as TLS. A plain socket
//! reports its readiness; a stream must be read or written to find out, so it needs buffers. Either may be inside the
//! driver of another protocol.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, Interest, ReadBuf};
use warren_platform::net::TcpStream;
use warren_protocol::connection::CloseReason;

use super::driver::Driver;

/// Bytes read ahead from a stream.
const READ_AHEAD_BYTES: usize = 16 * 1024;
/// Limit for bytes that wait to be written to a stream.
const UNWRITTEN_BYTES_MAX: usize = 64 * 1024;
/// Maximum time to shut a stream down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A byte stream that is not a plain socket.
pub trait ByteStream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> ByteStream for T {}

pub enum Socket {
    Plain(TcpStream),
    Buffered(Box<BufferedStream>),
    Translated(Box<Driver>),
}

pub struct BufferedStream {
    stream: Pin<Box<dyn ByteStream>>,
    /// Bytes read ahead; those from `read_position` on are not consumed.
    read: Vec<u8>,
    read_position: usize,
    /// The stream has ended.
    is_ended: bool,
    /// Output; bytes from `written` on are not written yet.
    write: Vec<u8>,
    written: usize,
    is_flushed: bool,
}

impl Socket {
    pub fn buffered(stream: impl ByteStream + 'static) -> Self {
        Self::Buffered(Box::new(BufferedStream {
            stream: Box::pin(stream),
            read: Vec::new(),
            read_position: 0,
            is_ended: false,
            write: Vec::new(),
            written: 0,
            is_flushed: true,
        }))
    }

    /// Asks the system, because the runtime may not have noticed the bytes yet. For streams, only those that were read
    /// ahead are known.
    pub(super) fn has_unread_bytes(&self) -> bool {
        match self {
            Self::Plain(socket) => warren_platform::net::has_unread_bytes(socket),
            Self::Buffered(stream) => stream.read_position < stream.read.len(),
            Self::Translated(driver) => driver.has_unread_bytes(),
        }
    }

    /// Reads available bytes once.
    pub(super) fn poll_read(&mut self, into: &mut Vec<u8>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => pin!(socket.read_buf(into)).poll(cx),
            Self::Buffered(stream) => stream.poll_read(into, cx),
            Self::Translated(driver) => driver.poll_read(into, cx),
        }
    }

    /// Like [`Self::poll_read`], but only [`Self::poll_read_ready`] makes sure that the task is woken.
    #[inline]
    pub(super) fn try_read(&mut self, into: &mut Vec<u8>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(socket) => match warren_platform::net::try_read(socket, into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
                result => Poll::Ready(result),
            },
            Self::Buffered(stream) => stream.poll_read(into, cx),
            Self::Translated(driver) => driver.poll_read(into, cx),
        }
    }

    pub(super) fn poll_read_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(socket) => socket.poll_read_ready(cx),
            Self::Buffered(stream) => stream.poll_read_ahead(cx),
            Self::Translated(driver) => driver.poll_read_ready(cx),
        }
    }

    pub(super) fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(socket) => socket.poll_write_ready(cx),
            Self::Translated(driver) => driver.poll_write_ready(cx),
            Self::Buffered(stream) if stream.has_write_capacity() => Poll::Ready(Ok(())),
            Self::Buffered(stream) => match stream.poll_drain(cx) {
                Poll::Pending if stream.has_write_capacity() => Poll::Ready(Ok(())),
                drained => drained,
            },
        }
    }

    /// Continues writing buffered output. Must be called before the task sleeps.
    pub(super) fn poll_drain(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let drained = match self {
            Self::Plain(_) => return Ok(()),
            Self::Buffered(stream) => stream.poll_drain(cx),
            Self::Translated(driver) => driver.poll_drain(cx),
        };
        if let Poll::Ready(result) = drained { result } else { Ok(()) }
    }

    #[inline]
    pub(super) fn driver(&self) -> Option<&Driver> {
        if let Self::Translated(driver) = self { Some(driver) } else { None }
    }

    /// Returns the memory in which a translator collects messages.
    #[inline]
    pub(super) fn incomplete_bytes(&self) -> usize {
        self.driver().map_or(0, Driver::incomplete_bytes)
    }

    pub(super) fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.try_write(bytes),
            Self::Buffered(stream) => stream.buffer_write(bytes),
            Self::Translated(driver) => driver.try_write(bytes),
        }
    }

    /// Whether the peer has closed its sending side, as far as that is visible without consuming input.
    pub(super) async fn is_half_closed(&mut self) -> bool {
        match self {
            Self::Translated(driver) => Box::pin(driver.socket().is_half_closed()).await,
            Self::Plain(socket) => {
                let mut ready = pin!(socket.ready(Interest::READABLE));
                let poll = poll_fn(|cx| Poll::Ready(ready.as_mut().poll(cx))).await;
                matches!(poll, Poll::Ready(Ok(ready)) if ready.is_read_closed())
                    || warren_platform::net::is_at_end(socket)
            }
            Self::Buffered(stream) => {
                poll_fn(|cx| {
                    stream.poll_read_more(cx);
                    Poll::Ready(stream.is_ended)
                })
                .await
            }
        }
    }

    /// Copies upcoming input without consuming it. Returns its length.
    pub(super) async fn peek(&mut self, into: &mut [u8]) -> usize {
        poll_fn(|cx| {
            let ahead = match self {
                Self::Plain(socket) => {
                    let mut into = ReadBuf::new(into);
                    let _ = socket.poll_peek(cx, &mut into);
                    return Poll::Ready(into.filled().len());
                }
                Self::Buffered(stream) => {
                    stream.poll_read_more(cx);
                    stream.ahead()
                }
                Self::Translated(driver) => driver.peek(cx),
            };
            let count = ahead.len().min(into.len());
            into[..count].copy_from_slice(&ahead[..count]);
            Poll::Ready(count)
        })
        .await
    }

    /// Discards input until the peer closes the connection.
    pub(super) async fn discard_until_closed(&mut self) {
        let mut discarded = Vec::new();
        loop {
            discarded.clear();
            let read = poll_fn(|cx| match self {
                Self::Plain(socket) => {
                    ready!(socket.poll_read_ready(cx))?;
                    discarded.reserve(READ_AHEAD_BYTES);
                    pin!(socket.read_buf(&mut discarded)).poll(cx)
                }
                Self::Buffered(stream) => stream.poll_read(&mut discarded, cx),
                Self::Translated(driver) => driver.socket().poll_read(&mut discarded, cx),
            });
            if !matches!(read.await, Ok(1..)) {
                return;
            }
        }
    }

    /// Flushes buffered output and shuts the stream down. A translator may pass the reason on.
    pub(super) async fn shut_down(&mut self, reason: &CloseReason) {
        let mut socket = self;
        if let Self::Translated(driver) = socket {
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, driver.finish(reason)).await;
            socket = driver.socket();
            // Some clients of other protocols wait for the end of the stream.
            if let Self::Plain(plain) = socket {
                let _ = poll_fn(|cx| Pin::new(&mut *plain).poll_shutdown(cx)).await;
            }
        }
        let Self::Buffered(stream) = socket else { return };
        let end = async {
            poll_fn(|cx| stream.poll_drain(cx)).await?;
            poll_fn(|cx| stream.stream.as_mut().poll_shutdown(cx)).await
        };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, end).await;
    }

    /// Frees empty buffers.
    pub(super) fn release_buffers(&mut self) {
        let stream = match self {
            Self::Plain(_) => return,
            Self::Buffered(stream) => stream,
            Self::Translated(driver) => return driver.release_buffers(),
        };
        if stream.ahead().is_empty() {
            (stream.read, stream.read_position) = (Vec::new(), 0);
        }
        if stream.unwritten().is_empty() {
            (stream.write, stream.written) = (Vec::new(), 0);
        }
    }
}

impl BufferedStream {
    fn ahead(&self) -> &[u8] {
        self.read.get(self.read_position..).unwrap_or_default()
    }

    fn unwritten(&self) -> &[u8] {
        self.write.get(self.written..).unwrap_or_default()
    }

    fn has_write_capacity(&self) -> bool {
        self.unwritten().len() < UNWRITTEN_BYTES_MAX
    }

    fn poll_read(&mut self, into: &mut Vec<u8>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        ready!(self.poll_read_ahead(cx))?;
        let capacity = (into.capacity() - into.len()).max(READ_AHEAD_BYTES);
        let count = self.ahead().len().min(capacity);
        into.extend_from_slice(self.ahead().get(..count).unwrap_or_default());
        self.read_position += count;
        if self.ahead().is_empty() {
            self.read.clear();
            self.read_position = 0;
        }
        Poll::Ready(Ok(count))
    }

    /// Ready when input is buffered or the stream has ended.
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.ahead().is_empty() || self.is_ended {
            return Poll::Ready(Ok(()));
        }
        self.read.reserve(READ_AHEAD_BYTES);
        self.read_once(cx)
    }

    /// Reads as much as the buffer allows, to see what follows.
    fn poll_read_more(&mut self, cx: &mut Context<'_>) {
        while !self.is_ended && self.ahead().len() < UNWRITTEN_BYTES_MAX {
            self.read.reserve(READ_AHEAD_BYTES);
            if self.read_once(cx).is_pending() {
                return;
            }
        }
    }

    fn read_once(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let read = ready!(pin!(self.stream.read_buf(&mut self.read)).poll(cx));
        self.is_ended = !matches!(read, Ok(1..));
        Poll::Ready(read.map(drop))
    }

    fn buffer_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.has_write_capacity() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if self.unwritten().is_empty() || self.written > UNWRITTEN_BYTES_MAX {
            self.write.drain(..self.written);
            self.written = 0;
        }
        let count = bytes.len().min(UNWRITTEN_BYTES_MAX - self.unwritten().len());
        self.write.extend_from_slice(bytes.get(..count).unwrap_or_default());
        self.is_flushed = false;
        Ok(count)
    }

    /// Ready when all output is written and flushed.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(unwritten) = self.write.get(self.written..).filter(|unwritten| !unwritten.is_empty()) {
            let count = ready!(self.stream.as_mut().poll_write(cx, unwritten))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += count;
        }
        if !self.is_flushed {
            ready!(self.stream.as_mut().poll_flush(cx))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }
}
