//! A blocking connection to a broker.

use std::io::{self, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::Result;
use crate::clock::now_ns;
use crate::input::{Frame, Input};
use crate::method::*;
use crate::uri::Uri;
use crate::wire::{Decoder, Encoder, METHOD, PROTOCOL_HEADER, Table, Value};

/// Timeout of a socket operation, after which the run can check whether to stop.
const SOCKET_TIMEOUT: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a reply. It also applies after Ctrl-C, when temporary objects are deleted. Replies take longer
/// while the broker processes a backlog of publishes.
const REPLY_TIMEOUT_NS: u64 = 30_000_000_000;
const FRAME_MAX: u32 = 131_072;

/// A connection after the login.
pub(crate) struct Connection {
    stream: TcpStream,
    pub(crate) input: Input,
    /// Host and port, for errors.
    broker: String,
    /// The negotiated maximum frame size.
    pub(crate) frame_max: usize,
}

impl Connection {
    /// Connects and logs in without heartbeats.
    pub(crate) fn open(uri: &Uri) -> Result<Self> {
        let stream = connect(uri).map_err(|error| format!("{uri}: cannot connect: {error}"))?;
        let mut connection =
            Self { stream, input: Input::new(), broker: uri.to_string(), frame_max: FRAME_MAX as usize };
        connection.send(PROTOCOL_HEADER, || false)?;
        connection.wait_for("the protocol header", |method| method == CONNECTION_START)?;
        connection.log_in(uri)?;
        Ok(connection)
    }

    /// Like [`Self::open`], with channel 1 open.
    pub(crate) fn with_channel(uri: &Uri) -> Result<Self> {
        let mut connection = Self::open(uri)?;
        connection.open_channel(1)?;
        Ok(connection)
    }

    fn log_in(&mut self, uri: &Uri) -> Result<()> {
        let tune = self.call(CONNECTION_TUNE, "the login", |to| {
            to.method(0, CONNECTION_START_OK, |to| {
                to.table(&client_properties())
                    .short("PLAIN")
                    .long(&format!("\0{}\0{}", uri.user, uri.password))
                    .short("en_US")
            });
        })?;
        let mut tune = Decoder(&tune);
        let channel_max = tune.u16().unwrap_or(0);
        let offered = tune.u32().filter(|max| *max != 0).unwrap_or(FRAME_MAX);
        let frame_max = offered.min(FRAME_MAX);
        self.frame_max = frame_max as usize;
        self.call(CONNECTION_OPEN_OK, "connection.open", |to| {
            to.method(0, CONNECTION_TUNE_OK, |to| to.u16(channel_max).u32(frame_max).u16(0));
            to.method(0, CONNECTION_OPEN, |to| to.short(&uri.vhost).raw(&[0, 0]));
        })?;
        Ok(())
    }

    pub(crate) fn open_channel(&mut self, channel: u16) -> Result<()> {
        self.call(CHANNEL_OPEN_OK, "channel.open", |to| to.method(channel, CHANNEL_OPEN, |to| to.u8(0)))?;
        Ok(())
    }

    /// Sends the request that `write_request` writes and returns the arguments of the method `reply`. Ignores
    /// other methods before it.
    pub(crate) fn call(
        &mut self,
        reply: u32,
        request_name: &str,
        write_request: impl FnOnce(&mut Encoder),
    ) -> Result<Vec<u8>> {
        let mut request = Encoder::default();
        write_request(&mut request);
        self.send(&request.bytes, || false)?;
        self.wait_for(request_name, |method| method == reply)
    }

    /// Sends `count` requests at once and waits for as many replies.
    pub(crate) fn call_all(&mut self, requests: &Encoder, count: usize, request_name: &str) -> Result<()> {
        self.send(&requests.bytes, || false)?;
        for _ in 0..count {
            self.wait_for(request_name, |_| true)?;
        }
        Ok(())
    }

    fn wait_for(&mut self, request_name: &str, is_expected: impl Fn(u32) -> bool) -> Result<Vec<u8>> {
        let until_ns = now_ns() + REPLY_TIMEOUT_NS;
        loop {
            let broker = &self.broker;
            while let Some(frame) = self.input.next_frame().map_err(|reason| format!("{broker}: {reason}"))? {
                check_not_closed(&frame).map_err(|reason| format!("{broker}: {reason}"))?;
                if frame.kind == METHOD && frame.method().is_some_and(&is_expected) {
                    return Ok(frame.arguments().to_vec());
                }
            }
            if self.receive()? == 0 && now_ns() > until_ns {
                let seconds = REPLY_TIMEOUT_NS / 1_000_000_000;
                return Err(self.error(&format!("no reply to {request_name} within {seconds} s")));
            }
        }
    }

    /// Passes all complete frames to `handle`, and adds the name of the broker to its errors.
    pub(crate) fn handle_frames(&mut self, mut handle: impl FnMut(&Frame<'_>) -> Result<()>) -> Result<()> {
        let broker = &self.broker;
        while let Some(frame) = self.input.next_frame().map_err(|reason| format!("{broker}: {reason}"))? {
            handle(&frame).map_err(|reason| format!("{broker}: {reason}"))?;
        }
        Ok(())
    }

    /// Reads once; 0 if no data arrived within the timeout.
    pub(crate) fn receive(&mut self) -> Result<usize> {
        match self.input.fill(&mut self.stream) {
            Ok(0) => Err(self.error("connection closed without a reason (wrong password?)")),
            Ok(read) => Ok(read),
            Err(error) if is_timeout(&error) => Ok(0),
            Err(error) => Err(self.error(&format!("reading failed: {error}"))),
        }
    }

    /// Writes all of `bytes`. If the broker does not read, waits until `is_over` returns true.
    pub(crate) fn send(&mut self, bytes: &[u8], is_over: impl Fn() -> bool) -> Result<()> {
        let mut rest = bytes;
        let mut until_ns = None;
        while !rest.is_empty() {
            match self.stream.write(rest) {
                Ok(written) => (rest, until_ns) = (&rest[written..], None),
                Err(error) if is_timeout(&error) => {
                    let limit = *until_ns.get_or_insert_with(|| now_ns() + 4 * REPLY_TIMEOUT_NS);
                    if is_over() || now_ns() > limit {
                        return Err(self.error("the broker has stopped reading"));
                    }
                }
                Err(error) => return Err(self.closing_reason(&error)),
            }
        }
        Ok(())
    }

    /// Returns the reason that the broker sent before it closed the connection, if any.
    fn closing_reason(&mut self, error: &io::Error) -> String {
        for _ in 0..100 {
            while let Ok(Some(frame)) = self.input.next_frame() {
                if let Err(reason) = check_not_closed(&frame) {
                    return self.error(&reason);
                }
            }
            if !matches!(self.input.fill(&mut self.stream), Ok(1..)) {
                break;
            }
        }
        self.error(&format!("writing failed: {error}"))
    }

    /// Closes channel 1, which ensures that the broker has processed all messages, and then the connection.
    pub(crate) fn finish(mut self) -> Result<()> {
        self.call(CHANNEL_CLOSE_OK, "channel.close", |to| to.method(1, CHANNEL_CLOSE, close_arguments))?;
        self.close()
    }

    pub(crate) fn close(mut self) -> Result<()> {
        self.call(CONNECTION_CLOSE_OK, "connection.close", |to| {
            to.method(0, CONNECTION_CLOSE, close_arguments);
        })?;
        Ok(())
    }

    fn error(&self, reason: &str) -> String {
        format!("{}: {reason}", self.broker)
    }
}

/// Fails if the frame closes the channel or the connection, or cancels a consumer.
pub(crate) fn check_not_closed(frame: &Frame<'_>) -> Result<()> {
    if frame.kind != METHOD {
        return Ok(());
    }
    let scope = match frame.method() {
        Some(CONNECTION_CLOSE) => "connection",
        Some(CHANNEL_CLOSE) => "channel",
        Some(BASIC_CANCEL) => return Err("a consumer was cancelled because its queue was deleted".to_owned()),
        _ => return Ok(()),
    };
    let mut from = Decoder(frame.arguments());
    let code = from.u16().unwrap_or(0);
    let text = from.text().unwrap_or_default();
    Err(format!("{scope} closed by the broker: {code} {text}"))
}

fn connect(uri: &Uri) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
    for address in (uri.host.as_str(), uri.port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).and_then(configured) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn configured(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
    Ok(stream)
}

/// Returns whether the error means that the timeout of the socket has expired.
fn is_timeout(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), Interrupted | TimedOut | WouldBlock)
}

/// Writes the arguments of a normal close: reply code, text, and no method that caused it.
fn close_arguments(to: &mut Encoder) -> &mut Encoder {
    to.u16(200).short("done").u32(0)
}

fn client_properties() -> Table {
    let capabilities =
        ["publisher_confirms", "basic.nack", "consumer_cancel_notify", "authentication_failure_close"];
    let capabilities = capabilities.map(|name| (name.to_owned(), Value::Flag(true))).to_vec();
    vec![
        ("product".to_owned(), Value::Text("warren-perf".to_owned())),
        ("capabilities".to_owned(), Value::Table(capabilities)),
    ]
}
