//! A raw client of MQTT 5.0.

use std::collections::VecDeque;
use std::io::{BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

pub(crate) const QOS_1: u8 = 0x02;
pub(crate) const RETAIN: u8 = 0x01;
pub(crate) const DUP: u8 = 0x08;

#[derive(Clone, Copy)]
pub(crate) struct Connect<'a> {
    pub(crate) id: &'a str,
    /// Also the password, without a vhost and a colon before it.
    pub(crate) user: &'a str,
    pub(crate) is_clean: bool,
    pub(crate) expiry_s: u32,
    pub(crate) keep_alive_s: u16,
    /// The topic and the delay in seconds of a retained will with QoS 1, whose body is `gone`.
    pub(crate) will: Option<(&'a str, u32)>,
}

impl<'a> Connect<'a> {
    pub(crate) fn clean(id: &'a str) -> Self {
        Self { id, user: "guest", is_clean: true, expiry_s: 0, keep_alive_s: 0, will: None }
    }

    pub(crate) fn lasting(id: &'a str) -> Self {
        Self { is_clean: false, expiry_s: 3600, ..Self::clean(id) }
    }

    /// Returns the reason code if the broker refuses the client.
    pub(crate) fn dial(self, address: &str) -> Result<Mqtt, u8> {
        self.send(address).connack()
    }

    /// Sends the `CONNECT`, and does not wait for its answer.
    pub(crate) fn send(self, address: &str) -> Mqtt {
        let socket = TcpStream::connect(address).expect("the broker listens");
        socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket option");
        socket.set_nodelay(true).expect("a socket option");
        let mut client = Mqtt { socket: BufReader::new(socket), early: VecDeque::new(), has_session: false };
        let flags = 0xc0 | u8::from(self.is_clean) << 1 | self.will.map_or(0, |_| 0x2c);
        let will = self.will.map(|(topic, delay_s)| {
            [&[5, 0x18], &delay_s.to_be_bytes()[..], &text(topic), &text("gone")].concat()
        });
        let (start, expiry, user) = (
            [&text("MQTT")[..], &[5, flags], &self.keep_alive_s.to_be_bytes()].concat(),
            self.expiry_s.to_be_bytes(),
            text(self.user),
        );
        client.send(
            0x10,
            &[
                &start,
                &[5, 0x11],
                &expiry,
                &text(self.id),
                &will.unwrap_or_default(),
                &user,
                &text(self.user.rsplit(':').next().unwrap_or_default()),
            ],
        );
        client
    }

    pub(crate) fn open(self, address: &str) -> Mqtt {
        self.dial(address).unwrap_or_else(|code| panic!("refused with {code:#x}"))
    }
}

#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) flags: u8,
    pub(crate) topic: String,
    id: Vec<u8>,
    pub(crate) properties: Vec<u8>,
    pub(crate) body: Vec<u8>,
}

pub(crate) struct Mqtt {
    socket: BufReader<TcpStream>,
    /// Messages that have arrived before an awaited answer.
    early: VecDeque<(u8, Vec<u8>)>,
    pub(crate) has_session: bool,
}

pub(crate) fn text(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).expect("a short text").to_be_bytes(), text.as_bytes()].concat()
}

pub(crate) fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    [&[first], &length(content.len())[..], &content].concat()
}

fn length(mut value: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value > 127 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
    bytes
}

fn read_sized(input: &mut impl Read) -> Vec<u8> {
    let (mut count, mut shift, mut byte) = (0, 0, [0x80]);
    while byte[0] >= 0x80 {
        input.read_exact(&mut byte).expect("a length");
        count |= usize::from(byte[0] & 0x7f) << shift;
        shift += 7;
    }
    let mut bytes = vec![0; count];
    input.read_exact(&mut bytes).expect("the announced bytes");
    bytes
}

impl Mqtt {
    /// Returns the reason code if the broker refuses the client.
    pub(crate) fn connack(mut self) -> Result<Self, u8> {
        let answer = self.answer(0x20).expect("a CONNACK");
        self.has_session = answer[0] == 1;
        if answer[1] == 0 { Ok(self) } else { Err(answer[1]) }
    }

    /// A failure is noticed by the next read.
    pub(crate) fn send(&mut self, first: u8, parts: &[&[u8]]) {
        let _ = self.socket.get_mut().write_all(&packet(first, parts));
    }

    fn next(&mut self) -> Option<(u8, Vec<u8>)> {
        let mut first = [0];
        match self.socket.read_exact(&mut first) {
            Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
                return None;
            }
            result => result.expect("the broker answers in time"),
        }
        Some((first[0], read_sized(&mut self.socket)))
    }

    /// Returns `None` if the connection ends first.
    fn answer(&mut self, expected: u8) -> Option<Vec<u8>> {
        loop {
            match self.next()? {
                (first, content) if first == expected => return Some(content),
                (0xe0, _) => return None,
                packet => self.early.push_back(packet),
            }
        }
    }

    /// Returns the reason code.
    pub(crate) fn subscribe(&mut self, filter: &str, qos: u8) -> u8 {
        self.send(0x82, &[&[0, 1, 0], &text(filter), &[qos]]);
        self.answer(0x90).expect("a SUBACK")[3]
    }

    /// Publishes with QoS 1. Returns the reason code, or `None` if the connection ends.
    pub(crate) fn publish(&mut self, flags: u8, topic: &str, properties: &[u8], body: &[u8]) -> Option<u8> {
        self.send(
            0x30 | QOS_1 | flags,
            &[&text(topic), &[0, 1], &length(properties.len()), properties, body],
        );
        Some(self.answer(0x40)?.get(2).copied().unwrap_or(0))
    }

    /// Publishes with QoS 2 and the packet ID 1. Returns the reason code of the `PUBREC`, or `None` if the connection ends.
    pub(crate) fn publish_once(&mut self, topic: &str, body: &[u8]) -> Option<u8> {
        self.send(0x34, &[&text(topic), &[0, 1, 0], body]);
        Some(self.answer(0x50)?.get(2).copied().unwrap_or(0))
    }

    /// Sends the `PUBREL` for [`Self::publish_once`]. Returns whether its `PUBCOMP` arrives.
    pub(crate) fn release(&mut self) -> bool {
        self.send(0x62, &[&[0, 1]]);
        self.answer(0x70).is_some()
    }

    /// Returns the next message without acknowledging it.
    pub(crate) fn peek(&mut self) -> Received {
        let (first, content) = self.early.pop_front().or_else(|| self.next()).expect("a message");
        assert_eq!(first & 0xf0, 0x30, "{}", content.escape_ascii());
        let (topic, rest) = content[2..].split_at(content[1].into());
        let (id, mut rest) = rest.split_at((first & QOS_1).into());
        let (topic, properties) = (String::from_utf8_lossy(topic).into_owned(), read_sized(&mut rest));
        Received { flags: first & 0x0f, topic, id: id.to_vec(), properties, body: rest.to_vec() }
    }

    pub(crate) fn receive(&mut self) -> Received {
        let message = self.peek();
        if !message.id.is_empty() {
            self.send(0x40, &[&message.id]);
        }
        message
    }

    pub(crate) fn disconnect(mut self) {
        self.send(0xe0, &[]);
        while self.next().is_some() {}
    }

    /// Expects a `DISCONNECT` and the end of the connection. Returns the reason code.
    pub(crate) fn last_error(mut self) -> u8 {
        let code = self.answer(0xe0).expect("a DISCONNECT")[0];
        assert_eq!(self.next(), None);
        code
    }
}
