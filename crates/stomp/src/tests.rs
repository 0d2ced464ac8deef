//! Plays both the client and the broker. `amqp-tests/connections/stomp.rs` has the tests that need a real one.

use amq_protocol::protocol::{AMQPClass, basic, connection, queue};
use amq_protocol::types::AMQPValue;
use warren_protocol::connection::Limits;
use warren_protocol::error::not_found;
use warren_protocol::inbound::{Inbound, Input};
use warren_protocol::negotiation::PROTOCOL_HEADER;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::table;
use warren_protocol::translation::{BrokerOutput, Delivery, Response, Translator, Wires};

use crate::declarations::subscription_queue;
use crate::destination::{self, Destination};
use crate::{Connection, Settings};

struct Peers {
    translator: Connection,
    wires: Wires,
    received: Vec<u8>,
}

impl Peers {
    fn new() -> Self {
        let settings = Settings {
            limits: Limits::default(),
            session: "S".to_owned(),
            default_vhost: "/".to_owned(),
            frame_bytes_max: 200_000,
            transaction_bytes_max: 10_000,
            queue_argument: |_, _| None,
        };
        let mut peers =
            Self { translator: Connection::new(settings), wires: Wires::default(), received: Vec::new() };
        peers.of_connection(connection::AMQPMethod::Start(Default::default()));
        peers
    }

    /// Returns a connection with the subscriptions `a` and `b`, whose acknowledgements are cumulative.
    fn open() -> Self {
        let mut peers = Self::new();
        peers.write("CONNECT\naccept-version:1.1,1.2\nheart-beat:0,1500\n\n\0");
        peers.of_connection(connection::AMQPMethod::Tune(connection::Tune {
            frame_max: 131_072,
            ..Default::default()
        }));
        peers.of_connection(connection::AMQPMethod::OpenOk(Default::default()));
        assert!(peers.read().ends_with("heart-beat:1000,0\nversion:1.2\n\n\0\n"));
        for id in ["a", "b"] {
            peers.write(&format!("SUBSCRIBE\nid:{id}\nack:client\ndestination:/amq/queue/{id}\n\n\0"));
            peers.of_basic(basic::AMQPMethod::ConsumeOk(Default::default()));
        }
        peers.inputs();
        peers
    }

    fn write(&mut self, text: &str) {
        self.received.extend(text.as_bytes());
        let consumed = self.translator.receive(&self.received, &mut self.wires, &mut || true);
        self.received.drain(..consumed);
    }

    fn read(&mut self) -> String {
        String::from_utf8(std::mem::take(&mut self.wires.client)).unwrap()
    }

    fn output(&mut self, output: BrokerOutput<'_>) {
        self.translator.handle(1, output, &mut self.wires);
        self.write("");
    }

    fn of_connection(&mut self, method: connection::AMQPMethod) {
        self.output(BrokerOutput::Method(AMQPClass::Connection(method)));
    }

    fn of_basic(&mut self, method: basic::AMQPMethod) {
        self.output(BrokerOutput::Method(AMQPClass::Basic(method)));
    }

    fn confirm(&mut self, last: u64, is_ack: bool) {
        self.output(BrokerOutput::Confirm { last, is_ack });
    }

    /// Returns all that the client reads until the end of its connection.
    fn last_words(&mut self) -> String {
        assert_eq!(self.inputs().last().unwrap(), "close");
        self.of_connection(connection::AMQPMethod::CloseOk(Default::default()));
        self.read()
    }

    fn deliver(&mut self, consumer_tag: &str, tag: u64, properties: &Properties<'_>) -> String {
        let (consumer_tag, header) = (consumer_tag.as_bytes(), &encode_header(0, properties));
        self.output(BrokerOutput::Deliver(Delivery {
            consumer_tag,
            tag,
            header,
            routing_key: b"q",
            ..Delivery::default()
        }));
        self.read()
    }

    fn take_inputs(&mut self) -> Vec<Input<'static>> {
        let bytes = [&PROTOCOL_HEADER, &std::mem::take(&mut self.wires.broker.buf)[..]].concat();
        let (mut inbound, mut at, mut inputs) = (Inbound::for_translator(&Limits::default()), 0, Vec::new());
        inbound.set_frame_max(1 << 20);
        while at < bytes.len() {
            let step = inbound.next(&bytes[at..]).unwrap();
            at += step.consumed;
            inputs.extend(step.input.map(Input::into_owned));
        }
        inputs
    }

    /// Describes the publishes, the settlements and the close that the broker has got.
    fn inputs(&mut self) -> Vec<String> {
        let describe = |input: &Input<'_>| match input {
            Input::Ack { tag, multiple: false, .. } => Some(format!("ack {tag}")),
            Input::Nack { tag, multiple: false, requeue, .. } => Some(format!("nack {tag} {requeue}")),
            _ if input.method_id() == (10, 50) => Some("close".to_owned()),
            _ => input.publish().map(|it| format!("publish {}", it.body.escape_ascii())),
        };
        self.take_inputs().iter().filter_map(describe).collect()
    }
}

fn receipt(id: &str) -> String {
    format!("RECEIPT\nreceipt-id:{id}\n\n\0\n")
}

#[test]
fn frames_arrive_however_they_are_divided() {
    let frames = "\n\r\nSEND\r\ndestination:/topic/t\r\n\r\none\0\nSEND\ndestination:/topic/t\ncontent-length:3\n\n\0\n\0\0";
    for size in 1..frames.len() {
        let mut peers = Peers::open();
        frames.as_bytes().chunks(size).for_each(|part| peers.write(str::from_utf8(part).unwrap()));
        assert_eq!(peers.inputs(), ["publish one", r"publish \x00\n\x00"]);
        assert!(peers.received.is_empty());
    }
}

#[test]
fn malformed_and_oversized_frames_end_the_connection() {
    let cases = [
        ("SEND\nno colon\n\n\0".to_owned(), "no colon"),
        ("SEND\na:\\t\n\n\0".to_owned(), "backslash"),
        ("SEND\na:\0\n\n\0".to_owned(), "without NUL"),
        ("SEND\ncontent-length:1\n\nab\0".to_owned(), "no NUL follows"),
        ("SEND\ncontent-length:-1\n\n".to_owned(), "must be an integer"),
        (format!("SEND\ncontent-length:{}\n\n", usize::MAX), "more than 200000 bytes"),
        (format!("SEND\n\n{}", "x".repeat(200_000)), "more than 200000 bytes"),
        (format!("SEND\na:{}", "x".repeat(65_536)), "more than 65536 bytes"),
        (format!("SEND\n{}\n\0", "a:b\n".repeat(101)), "more than 100 headers"),
    ];
    for (frame, text) in cases {
        let mut peers = Peers::open();
        peers.write(&frame);
        assert!(peers.last_words().contains(text) && peers.received.is_empty(), "{text}");
    }
    for (frame, text) in
        [("SEND\n\n\0".to_owned(), "using CONNECT"), ("C".repeat(8192), "more than 8192 bytes")]
    {
        let mut peers = Peers::new();
        peers.write(&frame);
        assert!(peers.read().contains(text) && peers.translator.has_failed(), "{text}");
    }
}

#[test]
fn a_receipt_follows_its_confirm_and_all_earlier_receipts() {
    let mut peers = Peers::open();
    peers.write("SEND\ndestination:/topic/t\n\n\0SEND\ndestination:/topic/t\nreceipt:1\n\n\0BEGIN\ntransaction:t\nreceipt:2\n\n\0");
    peers.confirm(1, true);
    assert_eq!(peers.read(), "");
    peers.confirm(2, true);
    assert_eq!(peers.read(), receipt("1") + &receipt("2"));
}

#[test]
fn a_refused_message_gets_no_receipt() {
    let mut peers = Peers::open();
    peers.write("SEND\ndestination:/topic/t\nreceipt:1\n\n\0SEND\ndestination:/topic/t\nreceipt:2\n\n\0");
    peers.confirm(1, false);
    peers.confirm(2, true);
    let words = peers.last_words();
    assert!(
        words.starts_with("ERROR\nmessage:Message refused")
            && words.contains("receipt-id:1")
            && !words.contains("RECEIPT")
    );
}

#[test]
fn the_receipt_of_a_disconnect_stands_for_all_messages() {
    for (is_ack, command) in [(true, "RECEIPT"), (false, "ERROR")] {
        let mut peers = Peers::open();
        peers.write("SEND\ndestination:/topic/t\n\n\0DISCONNECT\nreceipt:bye\n\n\0");
        assert!(peers.inputs() == ["publish "] && !peers.translator.wants_input());
        peers.confirm(1, is_ack);
        assert!(peers.last_words().starts_with(command));
    }
}

#[test]
fn an_error_of_the_broker_replaces_all_receipts() {
    let mut peers = Peers::open();
    peers.write("SEND\ndestination:/exchange/x\n\n\0DISCONNECT\nreceipt:bye\n\n\0");
    peers.output(BrokerOutput::Response(Response::ChannelClosed(not_found("no exchange"))));
    let words = peers.last_words();
    assert!(
        words.starts_with("ERROR\nmessage:not_found\n") && words.ends_with("\n\nNOT_FOUND - no exchange\0\n")
    );
}

#[test]
fn cumulative_settlements_stay_within_their_subscription() {
    let mut peers = Peers::open();
    for (tag, consumer) in (1..).zip(["T_a", "T_b", "T_a", "T_a", "T_b"]) {
        peers.deliver(consumer, tag, &Properties::default());
    }
    peers
        .write("ACK\nid:T_a@@S@@3\n\n\0NACK\nid:T_b@@S@@2\nrequeue:false\n\n\0ACK\nid:T_b@@earlier@@5\n\n\0");
    assert_eq!(peers.inputs(), ["ack 1", "ack 3", "nack 2 false"]);
    assert!(peers.read().contains("Subscription not found"));
    peers.write("UNSUBSCRIBE\nid:a\n\n\0");
    peers.of_basic(basic::AMQPMethod::CancelOk(basic::CancelOk { consumer_tag: "T_a".into() }));
    assert_eq!(peers.inputs(), ["nack 4 true"]);
}

#[test]
fn an_ack_waits_for_the_confirms_of_earlier_sends() {
    let (send, ack) = ("SEND\ndestination:/topic/t\n\n\0", "ACK\nid:T_a@@S@@1\n\n\0");
    // The client's `ACK` may be read before or after the broker's answer.
    for (before, after) in [(ack, ""), ("", ack)] {
        for (is_ack, input) in [(true, "ack 1"), (false, "close")] {
            let mut peers = Peers::open();
            peers.deliver("T_a", 1, &Properties::default());
            peers.write(&format!("{send}{before}"));
            assert_eq!(peers.inputs(), ["publish "]);
            peers.confirm(1, is_ack);
            peers.write(after);
            assert_eq!(peers.inputs(), [input]);
        }
    }
}

const JOB: &str = "BEGIN\ntransaction:t\n\n\0ACK\nid:T_a@@S@@1\ntransaction:t\n\n\0SEND\ndestination:/topic/t\ntransaction:t\n\nresult\0";

#[test]
fn a_transaction_acknowledges_only_after_its_confirms() {
    for (is_ack, last_input) in [(true, "ack 1"), (false, "close")] {
        let mut peers = Peers::open();
        peers.deliver("T_a", 1, &Properties::default());
        peers.write(JOB);
        assert!(peers.inputs().is_empty() && peers.translator.incomplete_bytes() > 0);
        peers.write("COMMIT\ntransaction:t\nreceipt:c\n\n\0");
        assert!(
            peers.inputs() == ["publish result"]
                && peers.read().is_empty()
                && peers.translator.incomplete_bytes() == 0
        );
        peers.confirm(1, is_ack);
        assert_eq!(peers.inputs(), [last_input]);
        assert_eq!(peers.read() == receipt("c"), is_ack);
    }
}

#[test]
fn an_aborted_settlement_can_be_repeated() {
    let mut peers = Peers::open();
    peers.deliver("T_a", 1, &Properties::default());
    peers.write(&format!("{JOB}ABORT\ntransaction:t\n\n\0NACK\nid:T_a@@S@@1\n\n\0"));
    assert_eq!(peers.inputs(), ["nack 1 true"]);
}

#[test]
fn a_transaction_with_a_failed_frame_cannot_be_committed() {
    let large = format!("destination:/topic/t\n\n{}", "x".repeat(10_000));
    for (rest, text) in
        [("destination:/nowhere/x\n\n", "Unknown destination"), (&large, "limits.transaction_bytes_max")]
    {
        let mut peers = Peers::open();
        peers.deliver("T_a", 1, &Properties::default());
        peers.write(&format!("{JOB}SEND\ntransaction:t\n{rest}\0COMMIT\ntransaction:t\n\n\0"));
        assert_eq!(peers.inputs(), ["close"]);
        peers.of_connection(connection::AMQPMethod::CloseOk(Default::default()));
        assert!(peers.read().contains(text));
    }
}

#[test]
fn a_transaction_has_no_effect_if_its_job_was_settled_meanwhile() {
    let mut peers = Peers::open();
    peers.deliver("T_a", 1, &Properties::default());
    peers.write(&format!("{JOB}NACK\nid:T_a@@S@@1\n\n\0COMMIT\ntransaction:t\n\n\0"));
    assert_eq!(peers.inputs(), ["nack 1 true", "close"]);
}

#[test]
fn a_job_is_not_acknowledged_behind_a_failed_send() {
    let mistyped = format!("{JOB}SEND\ntransaction:u\ndestination:/topic/t\n\n\0COMMIT\ntransaction:t\n\n\0");
    for frames in [&mistyped, "SEND\ndestination:/topic/t\npriority:high\n\n\0ACK\nid:T_a@@S@@1\n\n\0"] {
        let mut peers = Peers::open();
        peers.deliver("T_a", 1, &Properties::default());
        peers.write(frames);
        assert_eq!(peers.inputs(), ["close"]);
    }
}

#[test]
fn nothing_is_written_inside_a_large_message() {
    let (mut peers, header) = (Peers::open(), &encode_header(4, &Properties::default()));
    peers.output(BrokerOutput::Deliver(Delivery {
        consumer_tag: b"T_a",
        header,
        body: b"ab",
        ..Delivery::default()
    }));
    peers.write("BEGIN\ntransaction:t\nreceipt:r\n\n\0");
    peers.output(BrokerOutput::Heartbeat);
    peers.output(BrokerOutput::Body(b"cd"));
    assert!(peers.read().ends_with(&format!("content-length:4\n\nabcd\0\n{}", receipt("r"))));
}

#[test]
fn a_client_that_causes_replies_behind_a_missing_confirm_is_not_read() {
    let mut peers = Peers::open();
    peers.write(&format!("SEND\ndestination:/topic/t\nreceipt:1\n\n\0{}", "X\n\n\0".repeat(50_000)));
    assert!(!peers.translator.wants_input() && peers.received.len() > 100_000);
}

#[test]
fn headers_become_properties_and_return() {
    let mut peers = Peers::open();
    let properties = "type:t\ntimestamp:7\namqp-message-id:m\nreply-to:/queue/r\npriority:3\npersistent:true\ncontent-type:a/b\n";
    peers.write(&format!(
        "SEND\ndestination:/topic/t\na\\cb:x\\ny\na\\cb:second\nx-delay:50\n{properties}\n\0"
    ));
    let inputs = peers.take_inputs();
    let parsed = Properties::parse(inputs[1].publish().unwrap().header).unwrap();
    assert_eq!((parsed.delivery_mode, parsed.message_id), (Some(2), Some(&b"m"[..])));
    assert_eq!(table::find(parsed.headers.unwrap(), b"x-delay").unwrap().as_i64(), Some(50));
    let own =
        "subscription:a\ndestination:/queue/q\nmessage-id:T_a@@S@@1\nredelivered:false\nack:T_a@@S@@1\n";
    assert_eq!(
        peers.deliver("T_a", 1, &parsed),
        format!("MESSAGE\n{own}a\\cb:x\\ny\nx-delay:50\n{properties}\n\0\n")
    );
}

#[test]
fn expires_limits_the_time_to_live_from_the_moment_of_the_publish() {
    let cases = [
        ("expires:0", Some(None)),
        ("expires:5000", Some(Some("3000"))),
        ("expires:5000\nexpiration:9000", Some(Some("3000"))),
        ("expires:5000\nexpiration:10", Some(Some("10"))),
        ("expires:2000", None),
    ];
    for (headers, expected) in cases {
        let mut peers = Peers::open();
        peers.write(&format!(
            "BEGIN\ntransaction:t\n\n\0SEND\ndestination:/topic/t\ntransaction:t\nreceipt:r\n{headers}\n\n\0"
        ));
        peers.wires.now_ms = 2000;
        peers.write("COMMIT\ntransaction:t\n\n\0");
        let inputs = peers.take_inputs();
        let expiration =
            inputs.iter().find_map(Input::publish).map(|it| Properties::parse(it.header).unwrap().expiration);
        assert_eq!(expiration, expected.map(|it| it.map(str::as_bytes)), "{headers}");
        assert_eq!(peers.read() == receipt("r"), expected.is_none(), "{headers}");
    }
}

#[test]
fn headers_that_are_not_applied_are_refused_unless_they_ask_for_nothing() {
    let cases = [
        ("SUBSCRIBE\nselector:colour = 'blue'", true),
        ("SUBSCRIBE\nselector:false", true),
        ("SUBSCRIBE\nbrowser:true", true),
        ("SUBSCRIBE\nno-local:true", true),
        ("SUBSCRIBE\nactivemq.subscriptionName:n", true),
        ("SEND\nAMQ_SCHEDULED_DELAY:5000", true),
        ("SUBSCRIBE\nselector:\nbrowser:false\nactivemq.prefetchSize:1", false),
        ("SUBSCRIBE\nactivemq.subscriptionName:n\ndurable:true", false),
        ("SEND\nselector:s\nAMQ_SCHEDULED_DELAY:0", false),
    ];
    for (start, is_refused) in cases {
        let mut peers = Peers::open();
        peers.write(&format!("{start}\nid:c\ndestination:/topic/t\n\n\0"));
        assert_eq!(peers.read().contains("message:Unsupported header"), is_refused, "{start}");
        // A refusal reaches the broker only as a report for operators.
        assert_eq!(peers.take_inputs().iter().all(|input| input.channel() == 0), is_refused, "{start}");
    }
}

#[test]
fn a_publisher_cannot_forge_headers_or_frames() {
    let (mut peers, mut headers) = (Peers::open(), Vec::new());
    let plain = peers.deliver("T_a", 1, &Properties::default());
    for (name, value) in
        [("subscription", "b"), ("content-length", "9"), ("user-id", "admin"), ("a", "\0ERROR")]
    {
        table::put_field(&mut headers, name.as_bytes(), &AMQPValue::LongString(value.into()));
    }
    let forged = peers.deliver("T_a", 2, &Properties { headers: Some(&headers), ..Properties::default() });
    assert_eq!(forged.replace("@@2", "@@1"), plain);
}

#[test]
fn a_temporary_queue_is_created_once_and_before_its_request() {
    let mut peers = Peers::open();
    peers.write(&"SEND\ndestination:/topic/t\nreply-to:/temp-queue/r\n\n\0".repeat(2));
    assert!(peers.inputs().is_empty());
    let ok = queue::DeclareOk { queue: "amq.gen-1".into(), ..Default::default() };
    peers.output(BrokerOutput::Method(AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok))));
    peers.of_basic(basic::AMQPMethod::ConsumeOk(Default::default()));
    let inputs = peers.take_inputs();
    let reply_to =
        inputs.iter().filter_map(|input| Properties::parse(input.publish()?.header).unwrap().reply_to);
    assert_eq!(reply_to.collect::<Vec<_>>(), [b"amq.gen-1"; 2]);
}

#[test]
fn the_destination_of_a_message_leads_to_the_same_place() {
    for (exchange, key) in [("", "a/b%2F"), ("amq.topic", "größe.#"), ("x/y", ""), ("x", "\n")] {
        let text = destination::of_message(exchange.as_bytes(), key.as_bytes());
        let parsed = Destination::parse(&text, "SEND").unwrap();
        assert_eq!((&*parsed.exchange, &*parsed.key), (exchange, key));
    }
    for text in [
        "/queue",
        "/queue/a/b",
        "/exchange//k",
        "/topic/%ff",
        "/temp-queue/t",
        "/reply-queue/r",
        "/queues/q",
        "",
    ] {
        assert!(Destination::parse(text, "SUBSCRIBE").is_err(), "{text}");
    }
}

#[test]
fn durable_subscriptions_have_a_queue_for_each_exchange_and_rabbitmqs_name_for_topics() {
    let [topic, red, blue] = ["amq.topic", "red", "blue"]
        .map(|exchange| subscription_queue("durable", "test.subscription", exchange));
    assert_eq!(topic, "stomp-subscription-tMbeqL30tjlgaXMmaFM6Ew");
    assert!(red != blue && red != topic);
}
