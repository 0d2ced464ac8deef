//! A client of AMQP 1.0 with one session, which sends single frames.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

pub(crate) use warren_test_support::amqp10::Term::{Binary, Bool, Long, Map, Null, Raw, Uint, Ulong};
pub(crate) use warren_test_support::amqp10::*;

pub(crate) struct Peer {
    socket: TcpStream,
    received: Vec<u8>,
    next_id: u32,
}

impl Peer {
    /// Sends the handshake, and reads nothing.
    pub(crate) fn dial(address: &str, user: &str, password: &str, open: &Term) -> Self {
        let mut socket = TcpStream::connect(address).expect("the broker listens");
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .and_then(|()| socket.set_nodelay(true))
            .expect("options");
        socket
            .write_all(&[handshake(user, password, open), begin().frame(&[])].concat())
            .expect("the socket is open");
        Self { socket, received: Vec::new(), next_id: 0 }
    }

    pub(crate) fn open(address: &str) -> Self {
        let mut peer = Self::dial(address, "guest", "guest", &open());
        peer.skip_to(BEGIN);
        peer
    }

    pub(crate) fn send(&mut self, performative: &Term) {
        self.socket.write_all(&performative.frame(&[])).expect("the socket is open");
    }

    /// Returns the next performative and its payload.
    pub(crate) fn next(&mut self) -> (Term, Vec<u8>) {
        let mut buffer = [0; 16 << 10];
        loop {
            if let Some(frame) = take_frame(&mut self.received) {
                return frame;
            }
            let count = self.socket.read(&mut buffer).expect("a frame");
            assert!(count > 0, "the broker has closed the socket");
            self.received.extend(&buffer[..count]);
        }
    }

    pub(crate) fn skip_to(&mut self, code: u64) -> Term {
        std::iter::repeat_with(|| self.next().0)
            .find(|frame| frame.code() == code)
            .expect("frames have no end")
    }

    /// Only flows may come before.
    pub(crate) fn expect(&mut self, code: u64) -> (Term, Vec<u8>) {
        let found =
            std::iter::repeat_with(|| self.next()).find(|(frame, _)| frame.code() != FLOW || code == FLOW);
        let (frame, payload) = found.expect("frames have no end");
        assert_eq!(frame.code(), code, "{frame:?}");
        (frame, payload)
    }

    /// Returns the answer.
    pub(crate) fn attach(&mut self, attach: &Term) -> Term {
        self.send(attach);
        self.expect(ATTACH).0
    }

    /// Answers the broker's `detach`, and returns its condition.
    pub(crate) fn detached(&mut self) -> String {
        let (frame, _) = self.expect(DETACH);
        self.send(&detach(frame.at(0).uint()));
        frame.at(2).at(0).str().to_owned()
    }

    pub(crate) fn transfer(&mut self, handle: u32, message: &[u8]) {
        let mut parts = message.chunks(100_000);
        while let Some(part) = parts.next() {
            let frame = transfer(handle, self.next_id).with(5, Bool(parts.len() > 0)).frame(part);
            self.socket.write_all(&frame).expect("the socket is open");
        }
        self.next_id += 1;
    }

    /// Returns the code of the outcome.
    pub(crate) fn publish(&mut self, handle: u32, message: &[u8]) -> u64 {
        self.transfer(handle, message);
        self.expect(DISPOSITION).0.at(4).code()
    }

    /// Settles the next message, and returns it.
    pub(crate) fn receive(&mut self, outcome: Term) -> Vec<u8> {
        let mut message = Vec::new();
        loop {
            let (frame, payload) = self.expect(TRANSFER);
            message.extend(payload);
            if *frame.at(5) != Bool(true) {
                self.send(&settle(frame.at(1).uint(), outcome));
                return message;
            }
        }
    }

    pub(crate) fn accept(&mut self) -> Vec<u8> {
        self.receive(composite(ACCEPTED, []))
    }

    /// Attaches a receiver with ample credit, and returns the answer.
    pub(crate) fn subscribe(&mut self, attach: &Term) -> Term {
        let answer = self.attach(attach);
        self.send(&flow(attach.at(1).uint(), 0, 1000, false));
        answer
    }
}
