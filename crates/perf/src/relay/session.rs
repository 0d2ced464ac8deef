//! One connection of the relay and its thread: replies to methods and forwards messages.

use std::io::{self, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::input::{Frame, Input, parse_frame};
use crate::method::*;
use crate::relay::forward::Forwarder;
use crate::relay::topology::ConsumerEndpoint;
use crate::relay::{Shared, lock};
use crate::wire::{Decoder, Encoder, METHOD, PROTOCOL_HEADER};

/// Timeout after which a consumer that does not read is disconnected, together with its publisher.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

static CONNECTIONS: AtomicU64 = AtomicU64::new(0);

struct Session<'s> {
    shared: &'s Shared,
    number: u64,
    socket: Arc<Mutex<TcpStream>>,
    forward: Forwarder,
    replies: Encoder,
    confirms: bool,
    published: u64,
    confirmed: u64,
    is_closed: bool,
}

/// Serves a connection until it is closed.
pub(super) fn serve(shared: &Shared, mut socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    socket.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let number = CONNECTIONS.fetch_add(1, Relaxed);
    let mut session = Session {
        shared,
        number,
        socket: Arc::new(Mutex::new(socket.try_clone()?)),
        forward: Forwarder::default(),
        replies: Encoder::default(),
        confirms: false,
        published: 0,
        confirmed: 0,
        is_closed: false,
    };
    let result = session.run(&mut socket);
    shared.topology.remove_connection(number);
    result
}

impl Session<'_> {
    fn run(&mut self, socket: &mut TcpStream) -> io::Result<()> {
        let mut input = Input::new();
        while input.rest().len() < PROTOCOL_HEADER.len() {
            if input.fill(socket)? == 0 {
                return Ok(());
            }
        }
        input.consume(PROTOCOL_HEADER.len());
        self.replies.method(0, CONNECTION_START, |to| to.raw(&[0, 9]).table(&[]).long("PLAIN").long("en_US"));
        while !self.is_closed {
            self.handle_all(&mut input)?;
            self.flush()?;
            if !self.is_closed && input.fill(socket)? == 0 {
                return Ok(());
            }
            if self.published > 0 {
                input.enlarge();
            }
        }
        Ok(())
    }

    fn handle_all(&mut self, input: &mut Input) -> io::Result<()> {
        self.forward.refresh(self.shared);
        while !self.is_closed {
            let Some(length) = self.handle_next(input.rest())? else { break };
            input.consume(length);
        }
        Ok(())
    }

    /// Handles a method or a complete message and returns its length; `None` if more data is needed.
    fn handle_next(&mut self, bytes: &[u8]) -> io::Result<Option<usize>> {
        let Some((frame, length)) = parse(bytes)? else { return Ok(None) };
        if frame.kind != METHOD {
            return Ok(Some(length));
        }
        if frame.method() != Some(BASIC_PUBLISH) {
            self.method(&frame);
            return Ok(Some(length));
        }
        let content = &bytes[length..];
        let Some(content_length) = content_length(content)? else { return Ok(None) };
        // The publish contains class, method and a reserved field, then exchange and routing key, then one
        // byte of flags.
        let address = frame.payload.get(6..frame.payload.len() - 1).unwrap_or_default();
        self.published += 1;
        self.forward.message(self.shared, address, &content[..content_length]);
        Ok(Some(length + content_length))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.forward.flush()?;
        if self.confirms && self.confirmed < self.published {
            self.confirmed = self.published;
            let tag = self.published;
            self.replies.method(1, BASIC_ACK, |to| to.u64(tag).u8(1));
        }
        if !self.replies.bytes.is_empty() {
            lock(&self.socket).write_all(&self.replies.bytes)?;
            self.replies.bytes.clear();
        }
        Ok(())
    }

    /// Executes a method and replies to it.
    fn method(&mut self, frame: &Frame<'_>) {
        let (id, channel) = (frame.method().unwrap_or(0), frame.channel);
        let (topology, to) = (&self.shared.topology, &mut self.replies);
        // Methods for queues and exchanges start with a reserved field, followed by names.
        let mut names = Decoder(frame.arguments().get(2..).unwrap_or_default());
        let mut name = || names.text();
        match id {
            CONNECTION_START_OK => to.method(0, CONNECTION_TUNE, |to| to.u16(2047).u32(131_072).u16(0)),
            CONNECTION_OPEN => to.method(0, CONNECTION_OPEN_OK, |to| to.u8(0)),
            CONNECTION_CLOSE => {
                self.is_closed = true;
                to.method(0, CONNECTION_CLOSE_OK, |to| to);
            }
            CHANNEL_OPEN => to.method(channel, CHANNEL_OPEN_OK, |to| to.u32(0)),
            EXCHANGE_DECLARE => {
                if let (Some(exchange), Some(kind)) = (name(), name()) {
                    topology.declare_exchange(exchange, kind);
                }
            }
            EXCHANGE_DELETE => topology.delete_exchange(&name().unwrap_or_default()),
            QUEUE_DECLARE => {
                let queue = name().unwrap_or_default();
                to.method(channel, QUEUE_DECLARE_OK, |to| to.short(&queue).u64(0));
                topology.declare_queue(queue);
            }
            QUEUE_DELETE => {
                topology.delete_queue(&name().unwrap_or_default());
                to.method(channel, QUEUE_DELETE_OK, |to| to.u32(0));
            }
            QUEUE_BIND => {
                if let (Some(queue), Some(exchange), Some(key)) = (name(), name(), name()) {
                    topology.bind(queue, exchange, key);
                }
            }
            BASIC_CONSUME => {
                let endpoint = ConsumerEndpoint {
                    connection: self.number,
                    socket: Arc::clone(&self.socket),
                    channel,
                    name: format!("c{channel}"),
                    next_tag: AtomicU64::new(1),
                };
                to.method(channel, BASIC_CONSUME_OK, |to| to.short(&endpoint.name));
                topology.consume(name().unwrap_or_default(), endpoint);
            }
            CONFIRM_SELECT => self.confirms = true,
            _ => {}
        }
        // The replies to these methods have no arguments.
        if matches!(
            id,
            CHANNEL_CLOSE | EXCHANGE_DECLARE | EXCHANGE_DELETE | QUEUE_BIND | BASIC_QOS | CONFIRM_SELECT
        ) {
            to.method(channel, id + 1, |to| to);
        }
    }
}

fn parse(bytes: &[u8]) -> io::Result<Option<(Frame<'_>, usize)>> {
    parse_frame(bytes).map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))
}

/// Returns the length of a content header and its bodies; `None` if they are incomplete.
fn content_length(bytes: &[u8]) -> io::Result<Option<usize>> {
    let Some((header, mut length)) = parse(bytes)? else { return Ok(None) };
    let mut rest = header.body_size();
    while rest > 0 {
        let Some((body, body_length)) = parse(&bytes[length..])? else { return Ok(None) };
        rest = rest.saturating_sub(body.payload.len() as u64);
        length += body_length;
    }
    Ok(Some(length))
}
