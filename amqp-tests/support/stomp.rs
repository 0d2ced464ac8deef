//! A raw client of STOMP 1.2.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) command: String,
    /// As on the wire, with their escapes.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

impl Frame {
    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.body).expect("a body with text")
    }
}

pub(crate) struct Stomp(BufReader<TcpStream>);

impl Stomp {
    /// Sends `CONNECT` with these further headers.
    pub(crate) fn dial(address: &str, headers: &str) -> Self {
        let socket = TcpStream::connect(address).expect("the broker listens");
        socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket option");
        let mut client = Self(BufReader::new(socket));
        client.send(&format!("CONNECT accept-version:1.2 {headers}"), b"");
        client
    }

    pub(crate) fn open(address: &str) -> Self {
        let mut client = Self::dial(address, "login:guest passcode:guest");
        client.expect("CONNECTED");
        client
    }

    /// `head` has the command and the headers, with spaces between them.
    pub(crate) fn send(&mut self, head: &str, body: &[u8]) {
        let head = format!("{}\ncontent-length:{}\n\n", head.trim().replace(' ', "\n"), body.len());
        self.0.get_mut().write_all(&[head.as_bytes(), body, b"\0"].concat()).expect("the socket is open");
    }

    /// Sends a frame and waits for its receipt.
    pub(crate) fn call(&mut self, head: &str, body: &[u8]) {
        self.send(&format!("{head} receipt:r"), body);
        self.expect("RECEIPT");
    }

    /// Returns the next line; `None` at the end of the connection.
    pub(crate) fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let count = self.0.read_line(&mut line).expect("the broker answers in time");
        (count > 0).then(|| line.trim_end_matches('\n').to_owned())
    }

    pub(crate) fn expect(&mut self, command: &str) -> Frame {
        let found = std::iter::from_fn(|| self.line()).find(|line| !line.is_empty()).expect("a frame");
        let lines = std::iter::from_fn(|| self.line())
            .map_while(|line| line.split_once(':').map(|(name, value)| (name.to_owned(), value.to_owned())));
        let headers: BTreeMap<_, _> = lines.collect();
        let mut body =
            vec![0; headers.get("content-length").map_or(0, |text| text.parse().expect("a length")) + 2];
        self.0.read_exact(&mut body).expect("a body");
        assert_eq!(body.split_off(body.len() - 2), b"\0\n");
        let frame = Frame { command: found, headers, body };
        assert_eq!(frame.command, command, "{:?} {}", frame.headers, frame.body.escape_ascii());
        frame
    }

    /// Expects an `ERROR` and the end of the connection. Returns the header `message` and the body.
    pub(crate) fn last_error(&mut self) -> String {
        let error = self.expect("ERROR");
        assert_eq!(self.line(), None);
        format!("{}: {}", error.headers["message"], error.text())
    }
}
