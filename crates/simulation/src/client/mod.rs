//! The AMQP clients of a scenario. They never wait: operations are queued, and sent when their turn has come.
//!
//! - this file: a connection, which passes frames between its socket and its channels
//! - `channel`: the operations of one client, and what the model learns from them

mod channel;

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use warren_platform::net::TcpStream;

use crate::codec::{Decoder, Encoder};
use crate::machines::{Port, address};
use crate::model::{ChannelId, Model, now};
use crate::scenario::{ClientSpec, NodeId};
use crate::wire;
pub(crate) use channel::Channel;

enum Socket {
    Connecting(Pin<Box<dyn Future<Output = io::Result<TcpStream>>>>),
    Open(TcpStream),
    Closed,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    /// Only the first channel may send, because it makes the handshake.
    Handshake,
    Open,
    /// The broker has sent `connection.close`. The socket is read to its end, because nothing may follow.
    Refused,
}

pub(crate) struct Connection {
    /// The client of its first channel.
    spec: ClientSpec,
    opened_ms: u64,
    socket: Socket,
    stage: Stage,
    output: VecDeque<u8>,
    input: Vec<u8>,
    /// On the wire, they have the numbers from 1 on.
    channels: Vec<Channel>,
    /// A channel has sent something for which the broker must close the connection.
    is_violated: bool,
}

impl Connection {
    pub(crate) fn open(spec: ClientSpec) -> Self {
        let socket = Socket::Connecting(Box::pin(TcpStream::connect(address(spec.node, Port::Amqp))));
        let (output, input, channels, is_violated) = Default::default();
        Self { spec, opened_ms: now(), socket, stage: Stage::Handshake, output, input, channels, is_violated }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.spec.node
    }

    pub(crate) fn has_room_for(&self, spec: ClientSpec) -> bool {
        spec.shares_connection
            && (self.spec.shares_connection, self.spec.node) == (true, spec.node)
            && self.channels.iter().any(Channel::is_usable)
    }

    pub(crate) fn open_channel(&mut self, spec: ClientSpec, model: &mut Model) -> ChannelId {
        let id = model.opens(spec, self.opened_ms);
        self.channels.push(Channel::open(id, spec, self.channels.is_empty()));
        id
    }

    pub(crate) fn channels(&self) -> &[Channel] {
        &self.channels
    }

    pub(crate) fn channels_mut(&mut self) -> &mut [Channel] {
        &mut self.channels
    }

    /// Notes a violation that ends all channels.
    pub(crate) fn expect_refusal(&mut self, model: &mut Model) {
        self.is_violated = true;
        self.channels.iter_mut().for_each(|channel| channel.expect_end(model));
    }

    pub(crate) fn send_heartbeat(&mut self) {
        if matches!(self.socket, Socket::Open(_)) {
            self.output.extend(wire::frame(8, 0, &[]));
        }
    }

    /// Closes the socket.
    pub(crate) fn abort(&mut self, model: &mut Model) {
        self.socket = Socket::Closed;
        self.channels.iter_mut().for_each(|channel| channel.end(false, model));
    }

    /// Sends and receives as much as is possible now.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>, model: &mut Model) {
        if matches!(self.socket, Socket::Closed) {
            return;
        }
        if let Err(reason) = self.read(context, model).and_then(|()| self.write(context)) {
            if !self.is_violated && self.stage != Stage::Refused {
                model.connection_broke(self.node(), self.opened_ms, &reason);
            }
            return self.abort(model);
        }
        let is_busy = !self.output.is_empty() || self.channels.iter().any(Channel::is_waiting);
        self.channels.iter().for_each(|channel| channel.report(is_busy, model));
    }

    fn write(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Socket::Open(socket) = &mut self.socket else { return Ok(()) };
        let senders = match self.stage {
            Stage::Handshake => 1,
            Stage::Open => usize::MAX,
            Stage::Refused => 0,
        };
        for (number, channel) in (1..).zip(&mut self.channels).take(senders) {
            while let Some(frames) = channel.next_frames() {
                self.output.extend(&wire::on_channel(number, frames));
            }
        }
        while !self.output.is_empty()
            && let Poll::Ready(written) =
                Pin::new(&mut *socket).poll_write(context, self.output.as_slices().0)
        {
            self.output.drain(..written?);
        }
        Ok(())
    }

    fn read(&mut self, context: &mut Context<'_>, model: &mut Model) -> io::Result<()> {
        if let Socket::Connecting(connecting) = &mut self.socket
            && let Poll::Ready(socket) = connecting.as_mut().poll(context)
        {
            self.socket = Socket::Open(socket?);
        }
        let mut buffer = [std::mem::MaybeUninit::uninit(); 16 << 10];
        loop {
            let (Socket::Open(socket), mut read) = (&mut self.socket, ReadBuf::uninit(&mut buffer)) else {
                return Ok(());
            };
            if Pin::new(socket).poll_read(context, &mut read)?.is_pending() {
                return Ok(());
            }
            if read.filled().is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut input = std::mem::take(&mut self.input);
            input.extend(read.filled());
            let mut rest = input.as_slice();
            while let Some(&[kind, high, low, a, b, c, d]) = rest.first_chunk()
                && let Some((frame, after)) =
                    rest.split_at_checked(8 + u32::from_be_bytes([a, b, c, d]) as usize)
            {
                model.check(frame.last() == Some(&0xce), || "a frame has a wrong end".to_owned());
                if kind != 8 && !matches!(self.socket, Socket::Closed) {
                    self.on_frame(kind, u16::from_be_bytes([high, low]), &frame[7..frame.len() - 1], model);
                }
                rest = after;
            }
            let used = input.len() - rest.len();
            input.drain(..used);
            self.input = input;
        }
    }

    fn on_frame(&mut self, kind: u8, number: u16, payload: &[u8], model: &mut Model) {
        match (kind, payload) {
            // Both sides may have sent `connection.close`.
            (1, [0, 10, 0, 51]) if self.stage == Stage::Refused => return,
            _ if self.stage == Stage::Refused => {
                return model
                    .fail(format!("a frame follows connection.close: {:?}", payload.first_chunk::<4>()));
            }
            (1, [0, 10, 0, 50, fields @ ..]) => {
                self.stage = Stage::Refused;
                self.output.extend(wire::method(&Encoder::method(10, 51)));
                return Channel::on_refusal(&mut self.channels, Decoder(fields), self.is_violated, model);
            }
            (1, [0, 10, 0, 41, ..]) => self.stage = Stage::Open,
            (1, [0, 20, 0, 40, ..]) => self.output.extend(wire::frame(1, number, &Encoder::method(20, 41).0)),
            _ => {}
        }
        self.channels[usize::from(number.max(1)) - 1].on_frame(kind, payload, model);
        if self.channels.iter().all(Channel::has_ended) {
            self.socket = Socket::Closed;
        }
    }
}
