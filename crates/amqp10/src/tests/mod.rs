//! Plays both the client and the broker. `amqp-tests/connections/amqp10.rs` has the tests that need a real one.

mod errors;
mod links;
mod messages;

use amq_protocol::protocol::{AMQPClass, basic, channel, connection};
use warren_protocol::connection::Limits;
use warren_protocol::inbound::{Inbound, Input};
use warren_protocol::negotiation::PROTOCOL_HEADER;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::translation::{BrokerOutput, Delivery, Request, Response, Translator, Wires};
use warren_test_support::amqp10::{self, Term};

use crate::Connection;

/// The handles of the two links. Their channels are one higher.
const SENDER: u32 = 0;
const RECEIVER: u32 = 1;

struct Peers {
    translator: Connection,
    wires: Wires,
    received: Vec<u8>,
}

impl Peers {
    fn new() -> Self {
        let translator =
            Connection::new(Limits { body_max: 200_000, ..Limits::default() }, "node".to_owned());
        let mut peers = Self { translator, wires: Wires::default(), received: Vec::new() };
        peers.of_connection(connection::AMQPMethod::Start(Default::default()));
        peers
    }

    /// Returns a connection with the smallest frames, and one link in each direction.
    fn attached() -> Self {
        let mut peers = Self::new();
        peers.write(&amqp10::handshake("user", "secret", &amqp10::open().with(2, Term::Uint(512))));
        peers.of_connection(connection::AMQPMethod::Tune(Default::default()));
        peers.of_connection(connection::AMQPMethod::OpenOk(Default::default()));
        [amqp10::begin(), amqp10::sender(SENDER, "/exchanges/x/k"), amqp10::receiver(RECEIVER, "q")]
            .iter()
            .for_each(|it| peers.send(it));
        peers.output(1, BrokerOutput::Response(Response::TargetExists));
        peers.output(
            2,
            BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(Default::default()))),
        );
        assert_eq!(peers.frames().last().unwrap().code(), amqp10::ATTACH);
        peers.inputs();
        peers
    }

    fn write(&mut self, bytes: &[u8]) {
        self.received.extend(bytes);
        let consumed = self.translator.receive(&self.received, &mut self.wires, &mut || true);
        self.received.drain(..consumed);
    }

    fn send(&mut self, performative: &Term) {
        self.write(&performative.frame(&[]));
    }

    fn publish(&mut self, id: u32) {
        self.write(&amqp10::transfer(SENDER, id).frame(&amqp10::durable(b"m")));
    }

    fn output(&mut self, channel: u16, output: BrokerOutput<'_>) {
        self.translator.handle(channel, output, &mut self.wires);
        self.write(&[]);
    }

    fn of_connection(&mut self, method: connection::AMQPMethod) {
        self.output(0, BrokerOutput::Method(AMQPClass::Connection(method)));
    }

    fn close_ok(&mut self, number: u16) {
        self.output(
            number,
            BrokerOutput::Method(AMQPClass::Channel(channel::AMQPMethod::CloseOk(Default::default()))),
        );
    }

    fn deliver(&mut self, tag: u64, body: &[u8]) {
        let (header, mut pieces) =
            (encode_header(body.len() as u64, &Properties::default()), body.chunks(1024));
        self.output(
            2,
            BrokerOutput::Deliver(Delivery {
                tag,
                header: &header,
                body: pieces.next().unwrap(),
                ..Delivery::default()
            }),
        );
        pieces.for_each(|piece| self.output(2, BrokerOutput::Body(piece)));
    }

    /// Takes the performatives that the client has got.
    fn frames(&mut self) -> Vec<Term> {
        std::iter::from_fn(|| amqp10::take_frame(&mut self.wires.client)).map(|(frame, _)| frame).collect()
    }

    fn codes(&mut self) -> Vec<u64> {
        self.frames().iter().map(Term::code).collect()
    }

    /// Takes the inputs that the broker has got.
    fn inputs(&mut self) -> Vec<Input<'static>> {
        let (broker, mut bytes, mut inputs) = (&mut self.wires.broker, PROTOCOL_HEADER.to_vec(), Vec::new());
        while broker.has_parts() {
            bytes.extend(broker.next_part());
            broker.finish_part();
        }
        bytes.append(&mut broker.buf);
        let (mut inbound, mut at) = (Inbound::for_translator(&Limits::default()), 0);
        inbound.set_frame_max(1 << 20);
        while at < bytes.len() {
            let step = inbound.next(&bytes[at..]).unwrap();
            at += step.consumed;
            inputs.extend(step.input.map(Input::into_owned));
        }
        inputs.split_off(1)
    }

    fn requests(&mut self) -> Vec<Request> {
        self.inputs()
            .into_iter()
            .filter_map(|it| if let Input::Request { request, .. } = it { Some(*request) } else { None })
            .collect()
    }
}
