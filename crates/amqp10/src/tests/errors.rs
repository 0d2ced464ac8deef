//! Bad input ends as little as possible, and is reported.

use warren_protocol::translation::{BrokerOutput, QueueInfo, Request, Response, Translator};
use warren_test_support::amqp10::Term::{Binary, Bool, List, Map, Null, Raw, Uint};
use warren_test_support::amqp10::*;

use super::{Peers, RECEIVER, SENDER};

fn nested(depth: usize) -> Term {
    (0..depth).fold(Null, |inner, _| List(vec![inner]))
}

#[test]
fn each_mistake_ends_its_link_its_session_or_the_connection() {
    let message = |sections: &[Term]| transfer(SENDER, 0).frame(&encode_all(sections));
    let annotated = |value| message(&[section(ANNOTATIONS, Map(vec![symbol("x-a"), value]))]);
    let billions_of_nulls = Raw(0xf0, vec![0, 0, 0, 5, 0xff, 0xff, 0xff, 0xff, 0x40]);
    let frame = |performative: Term| performative.frame(&[]);
    let cases = [
        (message(&[]), DETACH, "amqp:decode-error"),
        (message(&[composite(PROPERTIES, []), composite(PROPERTIES, [])]), DETACH, "amqp:decode-error"),
        (message(&[section(DATA, Binary(vec![])), composite(PROPERTIES, [])]), DETACH, "amqp:decode-error"),
        (annotated(nested(40)), DETACH, "amqp:decode-error"),
        (annotated(billions_of_nulls), DETACH, "amqp:decode-error"),
        (annotated(Binary(vec![1; 130_500])), DETACH, "amqp:link:message-size-exceeded"),
        (message(&[composite(PROPERTIES, [Null, Binary(vec![1; 256])])]), DETACH, "amqp:unauthorized-access"),
        (
            transfer(SENDER, 0).with(5, Bool(true)).frame(&[0; 70_000]).repeat(4),
            DETACH,
            "amqp:link:message-size-exceeded",
        ),
        (frame(transfer(SENDER, 0).with(7, composite(0x34, []))), DETACH, "amqp:not-implemented"),
        (frame(transfer(RECEIVER, 0)), DETACH, "amqp:illegal-state"),
        (frame(sender(2, "/exchange/x")), DETACH, "amqp:invalid-field"),
        (frame(sender(2, "/queues/%zz")), DETACH, "amqp:invalid-field"),
        (frame(receiver(2, &"q".repeat(256))), DETACH, "amqp:invalid-field"),
        (frame(sender(2, "").with(6, composite(0x30, []))), DETACH, "amqp:not-implemented"),
        (
            [frame(sender(2, "q")), frame(transfer(2, 0))].concat(),
            DETACH,
            "amqp:link:transfer-limit-exceeded",
        ),
        (frame(sender(SENDER, "q")), END, "amqp:session:handle-in-use"),
        (frame(sender(256, "q")), END, "amqp:connection:framing-error"),
        (frame(transfer(9, 0)), END, "amqp:session:unattached-handle"),
        (frame(flow(RECEIVER, 0, 1, false).with(0, Uint(5))), END, "amqp:session:window-violation"),
        (frame(begin()), CLOSE, "amqp:illegal-state"),
        (frame(detach(SENDER).with(2, nested(40))), CLOSE, "amqp:decode-error"),
        (vec![0; 8], CLOSE, "amqp:connection:framing-error"),
        (vec![0xff; 4], CLOSE, "amqp:connection:framing-error"),
    ];
    for (number, (bytes, code, condition)) in cases.into_iter().enumerate() {
        let mut peers = Peers::attached();
        peers.write(&bytes);
        let last = peers.frames().pop().unwrap_or(Null);
        let error = last.at(if code == DETACH { 2 } else { 0 });
        assert_eq!((last.code(), error.at(0).str()), (code, condition), "case {number}");
        assert_eq!(
            peers.requests().iter().filter(|it| matches!(it, Request::Report { .. })).count(),
            1,
            "case {number}"
        );
        assert_eq!(peers.translator.incomplete_bytes(), 0);
    }
}

#[test]
fn a_link_is_refused_if_its_queue_would_not_do_what_it_asks_for() {
    let source = || composite(SOURCE, [text("q")]);
    let with = |source| receiver(2, "").with(5, source);
    let filter =
        |name, value| with(source().with(7, Map(vec![symbol(name), section(0x468c_0000_0004, value)])));
    let topic = || source().with(10, symbol("topic"));
    let to_topic =
        |address| sender(2, "").with(6, composite(TARGET, [text(address)]).with(6, symbol("topic")));
    // An empty text means that the link is accepted.
    let cases = [
        (filter("selector", text("colour = 'blue'")), "stream", "filter 'selector': bind a queue"),
        (filter("no-local", List(vec![])), "classic", "filter 'no-local': mark your own"),
        (filter("selector", text("")), "classic", ""),
        (with(topic()), "classic", "capability 'topic': send to /exchanges/"),
        (with(topic()), "stream", ""),
        (with(topic().with(1, Uint(2))), "stream", "durable or shared"),
        (with(topic().with(4, Bool(true))), "classic", "capability 'topic'"),
        (to_topic("q"), "quorum", "capability 'topic'"),
        (to_topic("q"), "stream", ""),
        (to_topic("/exchanges/x"), "classic", ""),
        (with(source().with(6, symbol("move"))), "stream", "distribution-mode move"),
        (with(source().with(6, symbol("move"))), "classic", ""),
        (with(source().with(8, composite(ACCEPTED, []))), "classic", "default outcome"),
        (with(source().with(8, composite(MODIFIED, [Bool(true)])).with(10, symbol("queue"))), "classic", ""),
    ];
    for (number, (attach, kind, reason)) in cases.into_iter().enumerate() {
        let mut peers = Peers::attached();
        peers.send(&attach);
        let mut requests = peers.requests();
        if requests == [Request::DescribeQueue("q".to_owned())] {
            let queue = QueueInfo { kind: kind.to_owned(), ..QueueInfo::default() };
            peers.output(3, BrokerOutput::Response(Response::Queue(Some(Box::new(queue)))));
            requests = peers.requests();
        }
        let goes_on = matches!(requests[..], [Request::SetCredit(_) | Request::CheckTarget { .. }]);
        assert_eq!(goes_on, reason.is_empty(), "case {number}");
        assert!(peers.frames().pop().unwrap_or(Null).at(2).at(1).str().contains(reason), "case {number}");
    }
}

#[test]
fn strangers_need_sasl_and_small_frames() {
    for bytes in [
        AMQP_HEADER.to_vec(),
        [SASL_HEADER, &8193_u32.to_be_bytes()].concat(),
        [SASL_HEADER, &open().frame(&[])].concat(),
    ] {
        let mut peers = Peers::new();
        peers.write(&bytes);
        assert!(peers.translator.has_failed() && peers.wires.client.starts_with(SASL_HEADER));
        assert_eq!(peers.inputs().len(), 1, "the broker gets only the report");
    }
}
