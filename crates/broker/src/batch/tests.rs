//! Tests of the record format.

use super::*;
use proptest::prelude::*;

#[test]
fn overlong_names_do_not_shift_header_and_body() {
    let long = [b'k'; 300];
    let message =
        Message { exchange: &long, routing_key: &long, header: b"h", body: b"b", ..Message::default() };
    let batch = Batch::of([message]);
    let expected = Message { exchange: &long[..255], routing_key: &long[..255], ..message };
    assert_eq!(messages(&batch.records).collect::<Vec<_>>(), [expected]);
}

proptest! {
    #[test]
    fn encoded_messages_can_be_read(
        exchange in prop::collection::vec(any::<u8>(), 0..255),
        routing_key in prop::collection::vec(any::<u8>(), 0..255),
        header in prop::collection::vec(any::<u8>(), 0..100),
        body in prop::collection::vec(any::<u8>(), 0..2000),
        due_at_ms in any::<Option<u64>>(),
        enqueued_ms in any::<u64>(),
        priority in any::<Option<u8>>(),
        persistent in any::<bool>(),
        may_be_duplicate in any::<bool>(),
    ) {
        let message = Message {
            role: Role::Message,
            exchange: &exchange,
            routing_key: &routing_key,
            header: &header,
            body: &body,
            enqueued_ms,
            due_at_ms,
            priority,
            persistent,
            may_be_duplicate,
            automatic_deaths: priority.unwrap_or(3),
        };
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let length = bytes.len();
        bytes.extend_from_slice(b"behind");
        prop_assert_eq!(read(&bytes), Some((message, length)));
        let summary = RecordSummary {
            length,
            persistent,
            has_due_time: due_at_ms.is_some(),
            priority,
            enqueued_ms,
        };
        prop_assert_eq!(summarize(&bytes), Some(summary));
        prop_assert_eq!(body_length(&bytes) as usize, body.len());
        for cut in 0..length {
            prop_assert_eq!(read(&bytes[..cut]), None);
            prop_assert_eq!(summarize(&bytes[..cut]), None);
        }
    }

    #[test]
    fn a_template_encodes_like_a_message(
        names in ("[a-z]{0,9}", "[a-z]{0,9}"),
        properties in prop::collection::vec(any::<u8>(), 2..30),
        bodies in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..50), any::<u64>()), 1..5),
        priority in any::<Option<u8>>(),
        persistent in any::<bool>(),
    ) {
        let header =
            |body: &[u8]| [&[0, 60, 0, 0], &(body.len() as u64).to_be_bytes()[..], &properties].concat();
        let first = header(b"first");
        let original = Message {
            exchange: names.0.as_bytes(),
            routing_key: names.1.as_bytes(),
            header: &first,
            body: b"first",
            priority,
            persistent,
            ..Message::default()
        };
        let mut template = RecordTemplate::new(&original).unwrap();
        for (body, enqueued_ms) in &bodies {
            let (mut written, mut expected) = (Vec::new(), Vec::new());
            template.encode(body, *enqueued_ms, &mut written);
            Message { header: &header(body), body, enqueued_ms: *enqueued_ms, ..original }
                .encode(&mut expected);
            prop_assert_eq!(written, expected);
        }
        let delayed = Message { due_at_ms: Some(1), ..original };
        prop_assert!(RecordTemplate::new(&delayed).is_none());
    }

    #[test]
    fn arbitrary_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let (read, summary) = (read(&bytes), summarize(&bytes));
        if let Some((_, length)) = read {
            prop_assert_eq!(summary.map(|summary| summary.length), Some(length));
        }
        let _ = body_length(&bytes);
        let _ = Batch::parse(Bytes::from(bytes));
    }
}

#[test]
fn into_persistent_changes_all_records() {
    let mut records = Vec::new();
    for (body, persistent) in [(&b"one"[..], false), (b"", true), (b"three", false)] {
        let message =
            Message { header: b"header", body, due_at_ms: Some(7), persistent, ..Message::default() };
        message.encode(&mut records);
    }
    let before = Batch::parse(records.into()).unwrap();
    let after = Batch::parse(before.clone().into_persistent().records).unwrap();
    assert_eq!((before.count, before.persistent, after.count, after.persistent), (3, 1, 3, 3));
    let (first, _) = read(&after.records).unwrap();
    assert_eq!((first.body, first.due_at_ms, first.header), (&b"one"[..], Some(7), &b"header"[..]));
}
#[test]
fn the_number_of_copies_is_part_of_the_record() {
    let mut record = Vec::new();
    Message { body: b"one", ..Message::default() }.encode(&mut record);
    assert_eq!(copies(&record), 0);
    for (number, stored) in [(65_000, 65_000), (u32::MAX, (1 << 16) - 1)] {
        set_copies(&mut record, number);
        assert_eq!(copies(&record), stored);
    }
    assert_eq!(read(&record).unwrap().0.body, b"one");
}
