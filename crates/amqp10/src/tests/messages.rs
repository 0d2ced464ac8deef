//! Conversions.

use amq_protocol::types::AMQPValue;
use warren_protocol::properties::{self, Properties};
use warren_protocol::table;
use warren_protocol::translation::Delivery;
use warren_test_support::amqp10::Term::{Binary, Bool, List, Long, Map, Null, Raw, Uint, Ulong};
use warren_test_support::amqp10::*;

use crate::message::{Sections, from_delivery, to_header};

/// Returns the content header and the body.
fn store(message: &[u8]) -> (Vec<u8>, &[u8]) {
    let sections = Sections::parse(message, 100_000).unwrap();
    (to_header(&sections, 0, 100_000).unwrap(), &message[sections.body()])
}

fn deliver(header: &[u8], body: &[u8]) -> Vec<u8> {
    let (start, rest) = body.split_at(body.len().min(2000));
    let message = from_delivery(&Delivery { header, body: start, ..Delivery::default() });
    assert_eq!(message.missing_bytes, rest.len());
    [&message.bytes, rest, &message.footer].concat()
}

#[test]
fn the_bare_message_arrives_byte_for_byte() {
    let (data, footer) =
        (|bytes| section(DATA, Binary(vec![1; bytes])), section(FOOTER, Map(vec![symbol("sum"), Uint(1)])));
    let odd_values = Map(vec![
        text("z"),
        Ulong(u64::MAX),
        text("BCC"),
        text("k"),
        text("x-a"),
        symbol("s"),
        text("c"),
        Raw(0x73, vec![0; 4]),
    ]);
    let starts = [
        vec![],
        vec![
            composite(PROPERTIES, [Binary(vec![0xff]), Null, text("to")]),
            section(APPLICATION_PROPERTIES, odd_values),
        ],
    ];
    let bodies = [
        vec![],
        vec![data(0)],
        vec![data(5000), footer.clone()],
        vec![data(5000), data(1)],
        vec![section(VALUE, text("v")), footer],
    ];
    for (start, body) in starts.iter().flat_map(|start| bodies.iter().map(move |body| (start, body))) {
        let bare = [encode_all(start), encode_all(body)].concat();
        let message = [composite(HEADER, []).encode(), bare.clone()].concat();
        let (header, body) = store(&message);
        let without_bare = deliver(&store(&composite(HEADER, []).encode()).0, &[]);
        assert_eq!(deliver(&header, body), [without_bare, bare].concat());
    }
}

#[test]
fn properties_pass_in_both_directions_without_an_original() {
    let mut headers = Vec::new();
    table::put_field(&mut headers, b"n", &AMQPValue::LongLongInt(-300));
    table::put_field(&mut headers, b"x-delay", &AMQPValue::LongUInt(5));
    let sent = Properties {
        content_type: Some(b"text/plain"),
        headers: Some(&headers),
        delivery_mode: Some(2),
        priority: Some(3),
        correlation_id: Some(b"urn:uuid:abababab-abab-abab-abab-abababababab"),
        reply_to: Some(b"a/b"),
        expiration: Some(b"60000"),
        message_id: Some(b"7"),
        timestamp: Some(1),
        user_id: Some(b"ann"),
        app_id: Some(b"shop"),
        ..Properties::default()
    };
    let message = deliver(&properties::encode_header(1, &sent), b"m");
    let header = [Bool(true), Raw(0x50, vec![3]), Uint(60_000), Bool(true), Uint(0)];
    assert_eq!(find_section(&message, HEADER), composite(HEADER, header));
    let ids = [
        text("7"),
        Binary(b"ann".into()),
        Null,
        Null,
        text("/queues/a%2Fb"),
        Raw(0x98, vec![0xab; 16]),
        symbol("text/plain"),
    ];
    let expected =
        composite(PROPERTIES, ids).with(9, Raw(0x83, 1000_u64.to_be_bytes().into())).with(10, text("shop"));
    assert_eq!(find_section(&message, PROPERTIES), expected);
    assert_eq!(find_section(&message, APPLICATION_PROPERTIES).content(), &Map(vec![text("n"), Long(-300)]));
    assert_eq!(find_section(&message, ANNOTATIONS).get("x-delay"), &Uint(5));
    assert_eq!(Properties::parse(&store(&message).0), Ok(sent));
}

#[test]
fn annotations_keep_their_types_until_the_broker_changes_them() {
    let entries = [
        ("x-kept", symbol("s")),
        ("other", Uint(1)),
        ("x-cc", List(vec![text("k")])),
        ("x-delay", Ulong(5)),
        ("x-gone", Ulong(1)),
    ];
    let message = section(
        ANNOTATIONS,
        Map(entries.iter().flat_map(|(key, value)| [symbol(key), value.clone()]).collect()),
    )
    .encode();
    let mut delay = Vec::new();
    table::put_field(&mut delay, b"x-delay", &AMQPValue::LongLongInt(-5));
    let header = properties::replace_headers(
        &store(&message).0,
        |name| matches!(name, b"x-delay" | b"x-gone"),
        &delay,
    )
    .unwrap();
    assert_eq!(
        table::find(properties::headers(&header), b"CC").unwrap().strings().collect::<Vec<_>>(),
        [b"k"]
    );
    let annotations = find_section(&deliver(&header, &[]), ANNOTATIONS);
    assert_eq!(
        entries.map(|(key, _)| annotations.get(key).clone()),
        [symbol("s"), Uint(1), List(vec![text("k")]), Long(-5), Null]
    );
}

#[test]
fn a_body_that_claims_to_be_encoded_cannot_forge_sections() {
    let (value, forged) = (section(VALUE, text("v")), composite(PROPERTIES, [Null, Binary(b"root".into())]));
    let delivered = |body: &[u8]| {
        deliver(
            &properties::encode_header(
                body.len() as u64,
                &Properties { kind: Some(b"amqp-1.0"), ..Properties::default() },
            ),
            body,
        )
    };
    assert_eq!(find_section(&delivered(&value.encode()), VALUE), value);
    for body in [
        b"text".to_vec(),
        encode_all(&[forged.clone(), value]),
        encode_all(&[section(DATA, Binary(vec![0; 5000])), forged]),
    ] {
        assert_eq!(body_of(&delivered(&body)), body);
    }
}

#[test]
fn a_dead_letter_keeps_its_past_when_it_is_published_again() {
    let deaths = List(vec![Map(vec![symbol("queue"), text("work"), symbol("count"), Ulong(2)])]);
    let first = store(&section(ANNOTATIONS, Map(vec![symbol("x-opt-deaths"), deaths])).encode()).0;
    let second = store(&deliver(&first, &[])).0;
    let (_, death) = table::find(properties::headers(&second), b"x-death").unwrap().items().next().unwrap();
    assert_eq!(table::find(&death[4..], b"queue").unwrap().as_str(), Some("work"));
}
