//! Lets shovels with the same `connection-name` share connections, as the links of a migration do. So do the links of
//! federated queues with the same upstream.
//!
//! Each shovel gets a pipe, on which it uses channel 1 as if it had the connection to itself. Its frames pass with
//! another channel number. Sources and destinations never share a connection, because a broker with a resource alarm
//! stops reading from publishers and would not see the acknowledgements.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use warren_node::clients::connection::ByteStream;
use warren_platform::sync::lock;
use warren_platform::task;
use warren_protocol::server_frames::{RawFrame, close_ok_frame, closing_frame, is_channel_close};
use warren_protocol::uri::AmqpUri;

use super::client::{AmqpClient, CHANNEL, Handshake};
use super::end::Side;

const PIPE_BYTES: usize = 64 * 1024;
const READ_BYTES: usize = 16 * 1024;
/// Frames, or complete publishes, that wait between the pipes and the connection.
const BACKLOG_MAX: usize = 8;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const FAILURE_LIFETIME: Duration = Duration::from_millis(250);

/// Name, URI with the login, owner and side. Shovels share a connection only if all of them are equal.
pub(super) type SharingKey = (String, AmqpUri, Option<String>, Side);
type Slot = Arc<tokio::sync::Mutex<LastAttempt>>;
/// The receivers of frames by channel number; `None` after the connection has ended.
type Members = Arc<Mutex<Option<BTreeMap<u16, mpsc::Sender<BytesMut>>>>>;

/// The result of the last attempt to open a shared connection.
#[derive(Debug, Default)]
struct LastAttempt {
    connection: Weak<Connection>,
    /// The error, and until when it also answers other members. A thousand of them must not each try a wrong password.
    failure: Option<(String, Instant)>,
}

impl LastAttempt {
    fn recent_failure(&self) -> Option<&String> {
        self.failure.as_ref().filter(|(_, until)| Instant::now() < *until).map(|(error, _)| error)
    }
}

/// The shared connections of a node.
#[derive(Debug, Default)]
pub(super) struct SharedConnections(Mutex<Vec<(SharingKey, Slot)>>);

impl SharedConnections {
    /// Returns a client on a shared connection. Awaits `open` if there is none with a free channel number.
    pub(super) async fn join(
        &self,
        key: SharingKey,
        open: impl Future<Output = Result<AmqpClient, String>>,
    ) -> Result<AmqpClient, String> {
        let slot = self.slot(key);
        let mut current = slot.lock().await;
        if let Some(client) = current.connection.upgrade().and_then(Connection::add_member) {
            return Ok(client);
        }
        if let Some(error) = current.recent_failure() {
            return Err(error.clone());
        }
        let opened = open.await;
        current.failure =
            opened.as_ref().err().map(|error| (error.clone(), Instant::now() + FAILURE_LIFETIME));
        let connection = Connection::start(opened?);
        current.connection = Arc::downgrade(&connection);
        connection.add_member().ok_or_else(|| "the broker closed the connection".to_owned())
    }

    fn slot(&self, key: SharingKey) -> Slot {
        let mut slots = lock(&self.0);
        slots.retain(|(_, slot)| {
            Arc::strong_count(slot) > 1
                || slot
                    .try_lock()
                    .is_ok_and(|last| last.connection.strong_count() > 0 || last.recent_failure().is_some())
        });
        if let Some((_, slot)) = slots.iter().find(|(known, _)| *known == key) {
            return Arc::clone(slot);
        }
        let slot = Slot::default();
        slots.push((key, Arc::clone(&slot)));
        slot
    }
}

/// A connection, which is closed when its last member has left.
#[derive(Debug)]
struct Connection {
    output: mpsc::Sender<BytesMut>,
    members: Members,
    /// Numbers are not used again, because frames for a closed channel may still arrive.
    last_channel: Mutex<u16>,
    handshake: Handshake,
}

impl Connection {
    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    fn start(client: AmqpClient) -> Arc<Self> {
        let ((stream, handshake), (output, frames)) = (client.into_stream(), mpsc::channel(BACKLOG_MAX));
        let members = Arc::new(Mutex::new(Some(BTreeMap::new())));
        task::spawn(run_connection(stream, handshake.heartbeat_s, frames, Arc::clone(&members)));
        Arc::new(Self { output, members, last_channel: Mutex::new(0), handshake })
    }

    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    fn add_member(self: Arc<Self>) -> Option<AmqpClient> {
        let number = {
            let mut last = lock(&self.last_channel);
            *last = last.checked_add(1).filter(|number| *number <= self.handshake.channel_max)?;
            *last
        };
        let ((sender, frames), (near, far)) = (mpsc::channel(1), tokio::io::duplex(PIPE_BYTES));
        lock(&self.members).as_mut()?.insert(number, sender);
        let client = AmqpClient::on_shared_connection(Box::pin(near), self.handshake.clone());
        task::spawn(self.run_member(number, far, frames));
        Some(client)
    }

    async fn run_member(
        self: Arc<Self>,
        number: u16,
        pipe: DuplexStream,
        mut frames: mpsc::Receiver<BytesMut>,
    ) {
        let (mut reader, mut writer) = tokio::io::split(pipe);
        let is_closed_by_broker = &AtomicBool::new(false);
        let to_shovel = async move {
            while let Some(frame) = frames.recv().await {
                is_closed_by_broker.store(is_channel_close(&frame), Ordering::Relaxed);
                writer.write_all(&frame).await?;
            }
            writer.shutdown().await
        };
        let to_broker = async {
            let (mut received, mut complete) = (BytesMut::new(), BytesMut::new());
            let (mut missing_bytes, mut is_open) = (0, false);
            // Only complete publishes pass. If a shovel ended within one, the broker would close the connection.
            while let Some(frame) = read_frame(&mut reader, &mut received, usize::MAX).await {
                is_open = frame.leaves_channel_open();
                missing_bytes = frame.content_bytes_after(missing_bytes);
                complete.extend_from_slice(&frame.on_channel(number));
                if missing_bytes == 0 && self.output.send(std::mem::take(&mut complete)).await.is_err() {
                    break;
                }
            }
            if is_open {
                // RabbitMQ keeps a channel that it has closed until the client confirms that.
                let is_reply = is_closed_by_broker.load(Ordering::Relaxed);
                let _ = self
                    .output
                    .send(if is_reply { close_ok_frame(number) } else { closing_frame(number) })
                    .await;
            }
            if let Some(members) = lock(&self.members).as_mut() {
                members.remove(&number);
            }
        };
        let _ = tokio::join!(to_shovel, to_broker);
    }
}

async fn run_connection(
    stream: Pin<Box<dyn ByteStream>>,
    heartbeat_s: u16,
    mut frames: mpsc::Receiver<BytesMut>,
    members: Members,
) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let heartbeat = Duration::from_secs(if heartbeat_s == 0 { u32::MAX } else { heartbeat_s.into() }.into());
    let write = async {
        loop {
            let bytes = match timeout(heartbeat / 2, frames.recv()).await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => break,
                Err(_) => RawFrame::heartbeat(),
            };
            writer.write_all(&bytes).await?;
            writer.flush().await?;
        }
        writer.write_all(&closing_frame(0)).await?;
        writer.flush().await?;
        tokio::time::sleep(CLOSE_TIMEOUT).await;
        std::io::Result::Ok(())
    };
    let read = async {
        let mut received = BytesMut::new();
        // Large frames pass in pieces, so that they only pile up in a shovel, which counts their memory.
        while let Ok(Some(frame)) =
            timeout(heartbeat * 2, read_frame(&mut reader, &mut received, READ_BYTES)).await
        {
            if frame.is_heartbeat() && frame.missing_bytes() == 0 {
                continue;
            }
            // Methods of the connection, such as `connection.blocked`, concern all members.
            let (channel, is_last) = (frame.channel(), frame.ends_connection());
            let numbers = if channel == 0 { 1..=u16::MAX } else { channel..=channel };
            let receivers: Vec<_> = lock(&members)
                .iter()
                .flat_map(|all| all.range(numbers.clone()))
                .map(|it| it.1.clone())
                .collect();
            let (mut missing_bytes, mut piece) =
                (frame.missing_bytes(), frame.on_channel(channel.min(CHANNEL)));
            loop {
                for receiver in &receivers {
                    // Fails if the member has left.
                    let _ = receiver.send(piece.clone()).await;
                }
                if missing_bytes == 0 {
                    break;
                }
                let Ok(Some(())) = timeout(heartbeat * 2, read_more(&mut reader, &mut received)).await else {
                    return;
                };
                piece = received.split_to(missing_bytes.min(received.len()));
                missing_bytes -= piece.len();
            }
            if is_last {
                break;
            }
        }
    };
    tokio::select! {
        biased;
        _ = write => {}
        () = read => {}
    }
    *lock(&members) = None;
}

/// Returns the next frame, or its first `piece_bytes` or more.
async fn read_frame(
    reader: &mut (impl AsyncRead + Unpin),
    received: &mut BytesMut,
    piece_bytes: usize,
) -> Option<RawFrame> {
    loop {
        if let Some(frame) = RawFrame::take(received, piece_bytes) {
            return Some(frame);
        }
        read_more(reader, received).await?;
    }
}

/// Returns `None` at the end of the stream, and after any error.
async fn read_more(reader: &mut (impl AsyncRead + Unpin), received: &mut BytesMut) -> Option<()> {
    received.reserve(READ_BYTES);
    reader.read_buf(received).await.ok().filter(|count| *count > 0).map(drop)
}
