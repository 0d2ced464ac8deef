//! Plays both the client and the broker. `amqp-tests/connections/mqtt.rs` has the tests that need a real one.

use amq_protocol::protocol::{AMQPClass, basic, connection};
use warren_protocol::connection::Limits;
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::{Inbound, Input};
use warren_protocol::negotiation::PROTOCOL_HEADER;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{
    BrokerOutput, Delivery, Fence, Filter, OpenedSession, RETAINED_TAG, Request, Response, Subscription,
    SubscriptionOptions, TopicMapping, Translator, Wires,
};

use crate::message::{filter, routing_key, topic};
use crate::{Connection, Settings};

const V3: &[u8] = b"\0\x04MQTT\x04\x02\0\0\0\x01c";
/// With a Receive Maximum of 1 and a Maximum Packet Size of 100.
const V5: &[u8] = b"\0\x04MQTT\x05\x02\0\0\x08\x21\0\x01\x27\0\0\0\x64\0\x01c";

struct Peers {
    translator: Connection,
    wires: Wires,
    received: Vec<u8>,
}

impl Peers {
    fn new() -> Self {
        let settings = Settings {
            limits: Limits::default(),
            spare_client_id: "spare".to_owned(),
            vhost: "/".to_owned(),
            exchange: "amq.topic".to_owned(),
            prefetch: 10,
            session_expiry_s_max: 60,
            topic_mapping: TopicMapping::Exact,
        };
        let mut peers =
            Self { translator: Connection::new(settings), wires: Wires::default(), received: Vec::new() };
        peers.of_connection(connection::AMQPMethod::Start(Default::default()));
        peers
    }

    fn open(connect: &[u8]) -> Self {
        Self::resume(connect, OpenedSession::default())
    }

    fn resume(connect: &[u8], session: OpenedSession) -> Self {
        let mut peers = Self::new();
        peers.write(0x10, connect);
        peers.of_connection(connection::AMQPMethod::Tune(connection::Tune {
            frame_max: 131_072,
            ..Default::default()
        }));
        peers.of_connection(connection::AMQPMethod::OpenOk(Default::default()));
        assert_eq!(peers.read(), b"", "the CONNACK waits for the session");
        let is_resumed = session.fence.is_resumed();
        peers.output(BrokerOutput::Response(Response::Session(Box::new(session))));
        assert_eq!(peers.read()[2..4], [is_resumed.into(), 0]);
        peers.inputs();
        peers
    }

    /// Subscribes a client of version 5 to `#`.
    fn subscribed(options: u8) -> Self {
        let mut peers = Self::open(V5);
        peers.write(0x82, &[0, 1, 0, 0, 1, b'#', options]);
        assert_eq!(peers.read(), b"", "the SUBACK waits for the binding");
        assert_eq!(peers.answer(vec![Ok(())]), [0x90, 4, 0, 1, 0, (options & 3).min(1)]);
        peers.inputs();
        peers
    }

    fn answer(&mut self, results: Vec<Result<(), AmqpError>>) -> Vec<u8> {
        self.output(BrokerOutput::Response(Response::Subscriptions(results)));
        self.output(BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(Default::default()))));
        self.read()
    }

    /// Sends a packet byte by byte.
    fn write(&mut self, first: u8, content: &[u8]) {
        for byte in crate::codec::packet(first, content, None, &[]) {
            self.received.push(byte);
            let consumed = self.translator.receive(&self.received, &mut self.wires, &mut || true);
            self.received.drain(..consumed);
        }
    }

    fn read(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.wires.client)
    }

    fn output(&mut self, output: BrokerOutput<'_>) {
        self.translator.handle(1, output, &mut self.wires);
    }

    fn of_connection(&mut self, method: connection::AMQPMethod) {
        self.output(BrokerOutput::Method(AMQPClass::Connection(method)));
    }

    fn confirm(&mut self, last: u64, is_ack: bool) -> Vec<u8> {
        self.output(BrokerOutput::Confirm { last, is_ack });
        self.read()
    }

    fn deliver(&mut self, tag: u64, key: &str, header: &[u8], body: &[u8]) -> Vec<u8> {
        let (consumer_tag, routing_key) = (b"qos1", key.as_bytes());
        self.output(BrokerOutput::Deliver(Delivery {
            consumer_tag,
            tag,
            header,
            body,
            routing_key,
            ..Delivery::default()
        }));
        self.read()
    }

    /// Returns all that the client reads until the end of its connection.
    fn last_words(&mut self) -> Vec<u8> {
        assert_eq!(self.inputs().last().unwrap(), "close");
        self.of_connection(connection::AMQPMethod::CloseOk(Default::default()));
        self.read()
    }

    fn take_inputs(&mut self) -> Vec<Input<'static>> {
        let bytes = [&PROTOCOL_HEADER, &std::mem::take(&mut self.wires.broker.buf)[..]].concat();
        let mut inbound = Inbound::for_translator(&Limits::default());
        inbound.set_frame_max(1 << 20);
        let mut rest = &bytes[..];
        let steps = std::iter::from_fn(|| {
            let step = (!rest.is_empty()).then(|| inbound.next(rest).unwrap())?;
            rest = &rest[step.consumed..];
            Some(step.input.map(Input::into_owned))
        });
        steps.flatten().collect()
    }

    /// Describes the publishes, the settlements and the close that the broker has got.
    fn inputs(&mut self) -> Vec<String> {
        let describe = |input: &Input<'_>| match input {
            Input::Ack { tag, .. } => Some(format!("ack {tag}")),
            Input::Nack { tag, requeue: false, .. } => Some(format!("reject {tag}")),
            Input::Request { request, .. } => match &**request {
                Request::CommitOnce(marker) => Some(format!("commit {}", marker.packet_id)),
                Request::RemoveMarker(packet_id) => Some(format!("remove {packet_id}")),
                Request::Subscribe(all) => Some(format!("subscribe {}", all.len())),
                Request::Report { is_about_message: true, .. } => Some("report".to_owned()),
                _ => None,
            },
            _ if input.method_id() == (60, 30) => Some("cancel".to_owned()),
            _ if input.method_id() == (10, 50) => Some("close".to_owned()),
            _ => input.publish().map(|it| format!("publish {}", it.routing_key.escape_ascii())),
        };
        self.take_inputs().iter().filter_map(describe).collect()
    }

    /// Publishes, and returns the content header that the broker gets.
    fn header_of(&mut self, first: u8, content: &[u8]) -> Vec<u8> {
        self.write(first, content);
        self.take_inputs().iter().find_map(|it| Some(it.publish()?.header.to_vec())).unwrap()
    }
}

fn persistent(body_bytes: u64) -> Vec<u8> {
    encode_header(body_bytes, &Properties { delivery_mode: Some(2), ..Properties::default() })
}

#[test]
fn a_puback_follows_its_confirm_and_a_nack_ends_version_3() {
    let mut peers = Peers::open(V3);
    peers.write(0x30, b"\0\x03a/b");
    [(0x32, 7), (0x34, 8), (0x32, 9), (0x32, 10)]
        .into_iter()
        .for_each(|(first, id)| peers.write(first, &[0, 1, b't', 0, id]));
    assert_eq!((peers.inputs()[0].as_str(), peers.confirm(1, true)), ("publish a.b", Vec::new()));
    assert_eq!(peers.confirm(3, true), [0x40, 2, 0, 7, 0x50, 2, 0, 8]);
    peers.write(0x62, &[0, 8]);
    assert_eq!(peers.confirm(4, false), [0x70, 2, 0, 8]);
    assert_eq!((peers.confirm(5, true), peers.last_words()), (Vec::new(), Vec::new()));
}

#[test]
fn version_5_learns_of_refused_and_unroutable_messages() {
    let mut peers = Peers::open(V5);
    (1..=3).for_each(|id| peers.write(0x32, &[0, 1, b't', 0, id, 0]));
    assert_eq!(peers.confirm(1, false), [0x40, 3, 0, 1, 0x83]);
    peers.output(BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::Return(Default::default()))));
    assert_eq!(peers.confirm(3, true), [0x40, 3, 0, 2, 0x10, 0x40, 2, 0, 3]);
}

#[test]
fn a_retained_message_shares_the_window_and_is_not_overtaken() {
    let mut peers = Peers::subscribed(2);
    for routing_key in [&b"$SYS"[..], b"t"] {
        let (consumer_tag, header) = (RETAINED_TAG, &persistent(1));
        peers.output(BrokerOutput::Deliver(Delivery {
            consumer_tag,
            routing_key,
            header,
            body: b"1",
            ..Delivery::default()
        }));
    }
    peers.output(BrokerOutput::Response(Response::Retained { next: None }));
    assert_eq!(peers.deliver(5, "t", &persistent(1), b"2"), b"\x33\x07\0\x01t\0\x01\x001");
    peers.write(0x40, &[0, 1]);
    assert_eq!((peers.read(), peers.inputs()), (b"\x32\x07\0\x01t\0\x02\x002".to_vec(), Vec::new()));
    peers.write(0x40, &[0, 2]);
    assert_eq!(peers.inputs(), ["ack 5"]);
}

#[test]
fn messages_that_a_client_cannot_or_must_not_get_are_settled() {
    let mut peers = Peers::subscribed(0x25);
    let own = peers.header_of(0x32, b"\0\x01t\0\x01\0");
    assert_eq!(peers.deliver(1, "t", &own, b""), b"");
    assert_eq!(peers.deliver(2, "$SYS", &persistent(0), b""), b"");
    assert_eq!(peers.deliver(3, "t", &persistent(100), &[0; 100]), b"");
    for (tag, key) in [(4, "a.*"), (5, "a\n"), (6, "")] {
        assert_eq!(peers.deliver(tag, key, &persistent(0), b""), b"");
    }
    let rejected = (3..=6).flat_map(|tag| ["report".to_owned(), format!("reject {tag}")]);
    assert_eq!(
        peers.inputs(),
        ["ack 1", "ack 2"].map(str::to_owned).into_iter().chain(rejected).collect::<Vec<_>>()
    );
}

#[test]
fn properties_keep_their_order_and_the_expiry_counts_down() {
    let mut peers = Peers::subscribed(0x29);
    peers.wires.now_ms = 1000;
    let properties =
        |seconds| [&[19, 2, 0, 0, 0, seconds], &b"\x26\0\x01k\0\x012\x26\0\x01k\0\x011"[..]].concat();
    let header = peers.header_of(0x31, &[b"\0\x01t", &properties(10)[..]].concat());
    assert_eq!(Properties::parse(&header).unwrap().expiration, Some(&b"10000"[..]));
    peers.wires.now_ms = 4000;
    assert_eq!(peers.deliver(1, "t", &header, b""), [b"\x31\x17\0\x01t", &properties(7)[..]].concat());
}

#[test]
fn an_alias_stands_for_its_topic() {
    let mut peers = Peers::open(V5);
    peers.write(0x30, b"\0\x01t\x03\x23\0\x01");
    peers.write(0x30, b"\0\0\x03\x23\0\x01");
    assert_eq!(peers.inputs(), ["publish t", "publish t"]);
}

#[test]
fn mistakes_get_their_reason_codes() {
    let cases: [(u8, &[u8], u8); 15] = [
        (0x30, b"\0\x05t", 0x81),
        (0x32, b"\0\x01t\0\0\0", 0x81),
        (0x10, V5, 0x82),
        (0x30, b"\0\0\x03\x23\0\x01", 0x82),
        (0x82, b"\0\x01\0\0\x02a#\0", 0x81),
        (0x30, b"\0\x01+\0", 0x90),
        (0x30, b"\0\x01t\x03\x23\0\x11", 0x94),
        (0x30, b"\0\x02t\n\0", 0x81),
        (0x30, b"\0\x01t\x06\x03\0\x03\xef\xbf\xbe", 0x81),
        (0x38, b"\0\x01t\0", 0x81),
        (0x30, b"\0\x01t\x02\x01\x02", 0x82),
        (0x30, b"\0\x01t\x02\x0b\x01", 0x82),
        (0x30, b"\0\x01t\x04\x08\0\x01#", 0x82),
        (0x82, b"\0\x01\x02\x0b\0\0\x01t\0", 0x82),
        (0x82, b"\0\x01\0\0\x0a$share/g/t\x04", 0x82),
    ];
    for (first, content, code) in cases {
        let mut peers = Peers::open(V5);
        peers.write(first, content);
        let packet = peers.last_words();
        assert_eq!([packet[0], packet[2]], [0xe0, code], "{}", packet.escape_ascii());
    }
}

#[test]
fn a_bad_connect_is_refused_before_the_login() {
    let cases: [(&[u8], &[u8]); 4] = [
        (b"\0\x04MQTT\x06\x02\0\0\0\x01c", &[0x20, 2, 0, 1]),
        (b"\0\x04MQTT\x04\0\0\0\0\0", &[0x20, 2, 0, 2]),
        (b"\0\x04MQTT\x04\x03\0\0\0\x01c", &[]),
        (&[0; 20_000], &[]),
    ];
    for (connect, answer) in cases {
        let mut peers = Peers::new();
        peers.write(0x10, connect);
        assert_eq!((&peers.read()[..], peers.translator.has_failed()), (answer, true));
    }
}

#[test]
fn each_topic_has_a_key_of_its_own_unless_the_mapping_is_that_of_rabbitmq() {
    let (exact, rabbitmq) = (TopicMapping::Exact, TopicMapping::RabbitMq);
    assert_eq!([exact, rabbitmq].map(|it| routing_key("/v1.0/*", it).unwrap()), [".v1/0.+", ".v1.0.*"]);
    assert_eq!([exact, rabbitmq].map(|it| filter("+/*/#", it).unwrap().unwrap().key), ["*.+.#", "*.*.#"]);
    assert_eq!(topic(b".v1/0.+", exact).unwrap(), "/v1.0/*");
    for text in ["", "a/#/b", "a+", "a.#", "$share/g", "$share//#", "$share/+/t"] {
        assert!(filter(text, exact).is_err(), "{text}");
    }
    assert_eq!(filter(&"a".repeat(256), exact), Ok(None));
}

#[test]
fn a_repeated_publish_with_qos_2_is_passed_on_once() {
    let mut peers = Peers::open(V5);
    let publish = |peers: &mut Peers, body| peers.write(0x34, &[0, 1, b't', 0, 7, 0, body]);
    [1, 1].into_iter().for_each(|body| publish(&mut peers, body));
    assert_eq!(peers.confirm(1, true), [0x50, 2, 0, 7]);
    publish(&mut peers, 1);
    peers.write(0x62, &[0, 7, 0, 0]);
    assert_eq!(
        (peers.read(), peers.inputs()),
        (vec![0x50, 2, 0, 7, 0x70, 2, 0, 7], vec!["publish t".to_owned()])
    );
    // After a PUBCOMP or a refusal, the packet ID is free.
    publish(&mut peers, 1);
    assert_eq!(peers.confirm(2, false), [0x50, 3, 0, 7, 0x83]);
    publish(&mut peers, 1);
    assert_eq!(peers.inputs(), ["publish t", "publish t"]);
}

#[test]
fn a_lasting_session_leaves_its_markers_to_the_broker() {
    let fence = Fence { token: 2, session: 1, expiry_s: 0 };
    let mut peers = Peers::resume(V3, OpenedSession { fence, ..OpenedSession::default() });
    peers.write(0x34, b"\0\x01t\0\x07");
    peers.write(0x62, &[0, 3]);
    assert_eq!(
        (peers.read(), peers.inputs()),
        (Vec::new(), ["publish t", "commit 7", "remove 3"].map(str::to_owned).into())
    );
    peers.output(BrokerOutput::Response(Response::MarkerRemoved(3)));
    assert_eq!(peers.read(), [0x70, 2, 0, 3]);
}

#[test]
fn version_5_keeps_its_connection_after_a_denied_publish_or_subscription() {
    let (mut peers, denied) = (Peers::open(V5), AmqpError::channel(ReplyCode::AccessRefused, "no"));
    peers.write(0x32, b"\0\x01t\0\x01\0");
    peers.write(0x32, b"\0\x01t\0\x02\x02\x01\x01\xff");
    peers.write(0x32, b"\0\x06$SYS/x\0\x03\0");
    peers.output(BrokerOutput::Response(Response::Refused(1, denied.clone())));
    assert_eq!(peers.confirm(1, false), [0x40, 3, 0, 1, 0x87, 0x40, 3, 0, 2, 0x99, 0x40, 3, 0, 3, 0x87]);
    peers.write(0x82, b"\0\x04\0\0\x01a\x21\0\x01b\x21");
    assert_eq!(peers.answer(vec![Err(denied), Ok(())]), [0x90, 5, 0, 4, 0, 0x87, 1]);
    assert_eq!(peers.inputs(), ["publish t", "report", "report", "subscribe 2"]);
}

#[test]
fn a_large_subscribe_becomes_several_requests_and_has_one_answer() {
    let mut peers = Peers::open(V3);
    let filters = (0..300).flat_map(|number| [&[0, 250], format!("{number:250}").as_bytes(), &[0]].concat());
    peers.write(0x82, &[0, 1].into_iter().chain(filters).collect::<Vec<_>>());
    assert_eq!(peers.inputs(), ["subscribe 256", "subscribe 44"]);
    assert_eq!([256, 44].map(|count| peers.answer(vec![Ok(()); count]).len()), [0, 305]);
}

#[test]
fn a_message_has_the_identifiers_of_its_permitted_subscriptions() {
    let subscription = |key: &str, id, is_permitted| {
        let options = SubscriptionOptions { qos: 1, id, ..SubscriptionOptions::default() };
        (Subscription { filter: Filter { group: None, key: key.to_owned() }, options }, is_permitted)
    };
    let subscriptions = vec![
        subscription("t", Some(7), true),
        subscription("t.#", Some(300), true),
        subscription("#", Some(1), false),
    ];
    let mut peers = Peers::resume(V5, OpenedSession { subscriptions, ..OpenedSession::default() });
    assert_eq!(peers.deliver(1, "t", &persistent(0), b""), b"\x32\x0b\0\x01t\0\x01\x05\x0b\x07\x0b\xac\x02");
    assert_eq!(
        (peers.deliver(2, "secret", &persistent(0), b""), peers.inputs()),
        (Vec::new(), vec!["report".to_owned(), "reject 2".to_owned()])
    );
}

#[test]
fn a_member_of_a_shared_subscription_cancels_its_consumer_before_it_leaves() {
    let mut peers = Peers::open(V3);
    peers.write(0x82, b"\0\x01\0\x0a$share/g/t\0");
    peers.answer(vec![Ok(())]);
    let (consumer_tag, header) = (b"mqtt-share-g/t", &persistent(0));
    peers.output(BrokerOutput::Deliver(Delivery {
        consumer_tag,
        tag: 1,
        header,
        routing_key: b"t",
        ..Delivery::default()
    }));
    peers.write(0xa2, b"\0\x02\0\x0a$share/g/t");
    assert_eq!(
        (peers.read(), peers.inputs()),
        (b"\x30\x03\0\x01t".to_vec(), ["subscribe 1", "ack 1", "cancel"].map(str::to_owned).into())
    );
}

#[test]
fn a_bridge_does_not_get_its_own_messages() {
    let mut peers = Peers::open(b"\0\x04MQTT\x84\x02\0\0\0\x01c");
    peers.write(0x82, b"\0\x01\0\x01#\x01");
    peers.answer(vec![Ok(())]);
    let header = peers.header_of(0x32, b"\0\x01t\0\x02");
    assert_eq!((peers.deliver(1, "t", &header, b""), peers.inputs()), (Vec::new(), vec!["ack 1".to_owned()]));
}

#[test]
fn a_user_property_named_cc_reaches_subscribers_and_routes_nothing() {
    let mut peers = Peers::subscribed(0x20);
    let content = b"\0\x01t\x08\x26\0\x02CC\0\x01x";
    let header = peers.header_of(0x30, content);
    assert_eq!(Properties::parse(&header).unwrap().headers, None);
    assert_eq!(peers.deliver(1, "t", &header, b"")[2..], *content);
}
