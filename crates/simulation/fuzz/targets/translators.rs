//! Clients of other protocols, with a stand-in for the broker behind their translator.
//!
//! The stand-in has the real parser and the real state machine of a connection, and neither may find a fault in what the
//! translator sends. It agrees to everything except names with `!`, and delivers each message to the last consumer.

use amq_protocol::protocol::{AMQPClass, basic, exchange, queue};
use warren_broker::arguments::queue_argument_from_text;
use warren_protocol::connection::{Connection, Event, Limits};
use warren_protocol::error::not_found;
use warren_protocol::inbound::{Inbound, Input};
use warren_protocol::negotiation::{PROTOCOL_HEADER, server_properties};
use warren_protocol::outbound::Outbound;
use warren_protocol::properties::Properties;
use warren_protocol::translation::{
    Fence, OpenedSession, OutputParser, QueueInfo, Request, Response, Translator, Wires,
};
use warren_test_support::amqp10::{self, Term};

use super::network::{answer, reads};

/// The first byte chooses how far the client has come, and whether the others are frames or one message.
pub(super) fn amqp10(input: &[u8]) {
    let [stage, read_bytes, rest @ ..] = input else { return };
    let mut run = Run::new(warren_amqp10::Connection::new(Limits::default(), "node".to_owned()));
    if stage % 4 > 0 {
        let paired = |attach: Term| {
            attach
                .with(0, amqp10::text("pair"))
                .with(13, Term::Map(vec![amqp10::symbol("paired"), Term::Bool(true)]))
        };
        let senders =
            [amqp10::sender(0, "q"), paired(amqp10::sender(1, "/management")), amqp10::sender(2, "")];
        let receivers = [amqp10::receiver(3, "q"), paired(amqp10::receiver(4, "/management"))];
        run.receive(&amqp10::handshake("user", "secret", &amqp10::open()));
        let frames = [amqp10::begin()]
            .into_iter()
            .chain(senders)
            .chain(receivers)
            .chain([3, 4].map(|it| amqp10::flow(it, 0, 9, false)));
        run.receive(&frames.flat_map(|frame| frame.frame(&[])).collect::<Vec<_>>());
    }
    match stage % 4 {
        0 | 1 => reads(&input[1..]).for_each(|read| run.receive(read)),
        2 => run.receive(&amqp10::transfer(u32::from(read_bytes % 3), 0).frame(rest)),
        _ => run.deliver_header(rest),
    }
    // The sums of memory must return to zero with the last session.
    for session in 0..64 {
        let mut end = amqp10::composite(amqp10::END, []).frame(&[]);
        end[7] = session;
        run.translator.receive(&end, &mut run.wires, &mut || true);
    }
    assert_eq!((run.translator.incomplete_bytes(), run.translator.withheld_bytes()), (0, 0));
}

/// The first byte chooses whether the client has logged in and subscribed, and whether the others are frames or one message.
pub(super) fn stomp(input: &[u8]) {
    let [stage, _, rest @ ..] = input else { return };
    let mut run = Run::new(warren_stomp::Connection::new(warren_stomp::Settings {
        limits: Limits::default(),
        session: "S".to_owned(),
        default_vhost: "/".to_owned(),
        frame_bytes_max: 900,
        transaction_bytes_max: 1500,
        queue_argument: queue_argument_from_text,
    }));
    if stage % 3 > 0 {
        run.receive(
            b"STOMP\naccept-version:1.2\nlogin:u\n\n\0SUBSCRIBE\nid:a\nack:client\ndestination:q\n\n\0",
        );
    }
    if stage % 3 < 2 {
        reads(&input[1..]).for_each(|read| run.receive(read));
    } else {
        run.deliver_header(rest);
    }
    // A WebSocket must be able to divide the output into its frames.
    let mut output = &run.wires.client[..];
    while !output.is_empty() {
        let frame;
        (frame, output) = output.split_at(warren_stomp::output_length(output).unwrap());
        assert!(frame == b"\n" || frame.ends_with(b"\0\n"));
    }
}

/// The first byte chooses the version, whether the client has connected and subscribed, and whether the others are packets or
/// one message.
pub(super) fn mqtt(input: &[u8]) {
    let [stage, _, rest @ ..] = input else { return };
    let mut run = Run::new(warren_mqtt::Connection::new(warren_mqtt::Settings {
        limits: Limits::default(),
        spare_client_id: "S".to_owned(),
        vhost: "/".to_owned(),
        exchange: "x".to_owned(),
        prefetch: 2,
        session_expiry_s_max: 9,
        topic_mapping: Default::default(),
    }));
    match stage % 4 {
        0 => {}
        1 => run.receive(b"\x10\x0d\0\x04MQTT\x04\0\0\0\0\x01c\x82\x06\0\x01\0\x01#\x01"),
        _ => run.receive(b"\x10\x0e\0\x04MQTT\x05\0\0\0\0\0\x01c\x82\x07\0\x01\0\0\x01#\x09"),
    }
    if stage % 4 < 3 {
        reads(&input[1..]).for_each(|read| run.receive(read));
    } else {
        run.deliver_header(rest);
    }
}

struct Run<T> {
    translator: T,
    wires: Wires,
    received: Vec<u8>,
    inbound: Inbound,
    broker: Broker,
}

struct Broker {
    connection: Connection,
    out: Outbound,
    /// Its channel and its tag.
    consumer: (u16, String),
    publishes: u64,
}

impl<T: Translator> Run<T> {
    fn new(translator: T) -> Self {
        let (limits, mut wires) = (Limits::default(), Wires::default());
        wires.broker.buf.extend(PROTOCOL_HEADER);
        let mut connection = Connection::new(limits, server_properties("node"), 0);
        connection.set_translated();
        let broker =
            Broker { connection, out: Wires::default().broker, consumer: Default::default(), publishes: 0 };
        Self { translator, wires, received: Vec::new(), inbound: Inbound::for_translator(&limits), broker }
    }

    /// A publisher of AMQP 0-9-1, or the file of a backup, may give a message any content header.
    fn deliver_header(&mut self, properties: &[u8]) {
        let header = [&[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], properties].concat();
        let (channel, tag) = &self.broker.consumer;
        self.broker.out.deliver(*channel, tag.as_bytes(), 1, true, b"", b"q", &header, &[]);
        self.receive(&[]);
    }

    fn receive(&mut self, bytes: &[u8]) {
        let Self { translator, wires, received, inbound, broker } = self;
        received.extend(bytes);
        loop {
            received.drain(..translator.receive(received, wires, &mut || true));
            let requests = take_all(&mut wires.broker);
            let mut rest = &requests[..];
            while !rest.is_empty() {
                let step = inbound.next(rest).unwrap();
                rest = &rest[step.consumed..];
                if step.input.is_some_and(|input| broker.handle(input)) {
                    inbound.set_frame_max(broker.connection.tuning().frame_max);
                }
            }
            let (outputs, mut parser, mut at) = (take_all(&mut broker.out), OutputParser::default(), 0);
            if outputs.is_empty() {
                return;
            }
            while at < outputs.len() {
                at += parser
                    .next(&outputs[at..], |channel, output| translator.handle(channel, output, wires))
                    .unwrap();
            }
        }
    }
}

fn take_all(frames: &mut Outbound) -> Vec<u8> {
    let mut bytes = Vec::new();
    while frames.has_parts() {
        bytes.extend(frames.next_part());
        frames.finish_part();
    }
    bytes.append(&mut frames.buf);
    bytes
}

impl Broker {
    /// Returns whether the tuning has changed.
    fn handle(&mut self, input: Input<'_>) -> bool {
        if matches!(input, Input::Request { channel: 0, .. }) {
            return false;
        }
        let was_running = self.connection.is_running();
        match self.connection.handle(input, &mut self.out, 0) {
            Some(Event::Channel(channel, input)) => self.on_channel(channel, &input),
            Some(event) => return answer(event, &mut self.connection, &mut self.out),
            None => assert_eq!(self.connection.failure().filter(|_| was_running), None),
        }
        false
    }

    fn on_channel(&mut self, channel: u16, input: &Input<'_>) {
        let out = &mut self.out;
        match input {
            Input::Publish(it) => {
                Properties::parse(it.header).unwrap();
                self.publishes += 1;
                out.ack(channel, self.publishes, true);
                out.deliver(
                    self.consumer.0,
                    self.consumer.1.as_bytes(),
                    self.publishes,
                    false,
                    it.exchange,
                    it.routing_key,
                    it.header,
                    it.body,
                );
            }
            _ if format!("{input:?}").contains('!') => {
                self.connection.fail_channel(channel, &not_found("no"), (0, 0), out);
            }
            Input::Request { request, .. } => {
                let response = match &**request {
                    Request::SetCredit(credit) if credit.drains => Response::Drained,
                    Request::CheckTarget { .. } => Response::TargetExists,
                    Request::DescribeQueue(kind) => Response::Queue(Some(Box::new(QueueInfo {
                        kind: kind.clone(),
                        ..Default::default()
                    }))),
                    Request::ListBindings(_) => Response::Bindings(vec![Vec::new(), b"\x01aV".to_vec()]),
                    Request::ReplyName => Response::ReplyName("reply".to_owned()),
                    Request::OpenSession => {
                        let fence = Fence { token: 2, session: 1, expiry_s: 1 };
                        Response::Session(Box::new(OpenedSession { fence, ..Default::default() }))
                    }
                    Request::Subscribe(all) => Response::Subscriptions(vec![Ok(()); all.len()]),
                    Request::Unsubscribe(all) => Response::Subscriptions(vec![Ok(()); all.len()]),
                    Request::RemoveMarker(packet_id) => Response::MarkerRemoved(*packet_id),
                    Request::ReadRetained(_) => Response::Retained { next: None },
                    _ => return,
                };
                out.respond(channel, &response);
            }
            Input::Method { method, .. } => {
                let reply = match &**method {
                    AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)) => {
                        let consumer_tag = cancel.consumer_tag.clone();
                        AMQPClass::Basic(basic::AMQPMethod::CancelOk(basic::CancelOk { consumer_tag }))
                    }
                    AMQPClass::Queue(
                        queue::AMQPMethod::Declare(queue::Declare { nowait: true, .. })
                        | queue::AMQPMethod::Bind(queue::Bind { nowait: true, .. }),
                    ) => return,
                    AMQPClass::Basic(basic::AMQPMethod::Consume(consume)) => {
                        self.consumer = (channel, consume.consumer_tag.to_string());
                        AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(Default::default()))
                    }
                    AMQPClass::Queue(queue::AMQPMethod::Declare(_)) => {
                        AMQPClass::Queue(queue::AMQPMethod::DeclareOk(Default::default()))
                    }
                    AMQPClass::Queue(queue::AMQPMethod::Bind(_) | queue::AMQPMethod::Unbind(_)) => {
                        AMQPClass::Queue(queue::AMQPMethod::BindOk(Default::default()))
                    }
                    AMQPClass::Queue(_) => AMQPClass::Queue(queue::AMQPMethod::DeleteOk(Default::default())),
                    AMQPClass::Exchange(_) => {
                        AMQPClass::Exchange(exchange::AMQPMethod::DeclareOk(Default::default()))
                    }
                    _ => return,
                };
                out.method(channel, &reply);
            }
            _ => {}
        }
    }
}
