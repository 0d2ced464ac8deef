//! Outcomes, credit and windows.

use amq_protocol::protocol::{AMQPClass, basic};
use warren_protocol::inbound::Input;
use warren_protocol::properties::Properties;
use warren_protocol::translation::{BrokerOutput, Credit, Request, Response, Translator};
use warren_test_support::amqp10::Term::{Bool, Long, Map, Null, Raw, Uint};
use warren_test_support::amqp10::*;

use super::{Peers, RECEIVER, SENDER};

fn credit(limit: u64, drains: bool) -> [Request; 1] {
    [Request::SetCredit(Credit { limit, drains })]
}

#[test]
fn only_a_confirm_accepts_and_its_ranges_leave_out_other_deliveries() {
    let mut peers = Peers::attached();
    [0, 1, 3, 4, 5, 6].into_iter().for_each(|id| peers.publish(id));
    assert_eq!(peers.frames(), []);
    peers.output(1, BrokerOutput::Confirm { last: 3, is_ack: true });
    let returned = basic::Return { reply_text: "NO_ROUTE".into(), ..Default::default() };
    peers.output(1, BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::Return(returned))));
    peers.output(1, BrokerOutput::Confirm { last: 4, is_ack: true });
    peers.output(1, BrokerOutput::Confirm { last: 5, is_ack: false });
    let outcomes: Vec<_> =
        peers.frames().iter().map(|it| (it.at(1).uint(), it.at(2).clone(), it.at(4).code())).collect();
    assert_eq!(
        outcomes,
        [(0, Uint(1), ACCEPTED), (3, Null, ACCEPTED), (4, Null, RELEASED), (5, Null, REJECTED)]
    );
}

#[test]
fn an_expiry_time_is_applied_and_a_later_delivery_time_is_refused() {
    let expires = |ms: u64| composite(PROPERTIES, []).with(8, Raw(0x83, ms.to_be_bytes().into()));
    let ttl = |ms| composite(HEADER, [Null, Null, Uint(ms)]);
    let annotated = |name, ms| section(ANNOTATIONS, Map(vec![symbol(name), Long(ms)]));
    // The expiration of the publish, or else the outcome.
    let cases = [
        (vec![expires(0)], Ok(None)),
        (vec![expires(5000)], Ok(Some("3000"))),
        (vec![ttl(9000), expires(5000)], Ok(Some("3000"))),
        (vec![ttl(10), expires(5000)], Ok(Some("10"))),
        (vec![expires(2000)], Err(ACCEPTED)),
        (vec![annotated("x-opt-delivery-time", 2000)], Ok(None)),
        (vec![annotated("x-opt-delivery-time", 2001)], Err(REJECTED)),
        (vec![annotated("x-opt-delivery-delay", 1)], Err(REJECTED)),
    ];
    for (sections, expected) in cases {
        let mut peers = Peers::attached();
        peers.wires.now_ms = 2000;
        peers.write(&transfer(SENDER, 0).frame(&encode_all(&sections)));
        let inputs = peers.inputs();
        let expiration =
            inputs.iter().find_map(Input::publish).map(|it| Properties::parse(it.header).unwrap().expiration);
        let result = expiration.ok_or_else(|| peers.frames()[0].at(4).code());
        assert_eq!(result, expected.map(|it| it.map(str::as_bytes)), "{sections:?}");
    }
}

#[test]
fn transfers_are_collected_and_counted_unless_they_are_aborted() {
    let (mut peers, message) = (Peers::attached(), durable(&[7; 3000]));
    for aborts in [true, false] {
        peers.write(&transfer(SENDER, 0).with(5, Bool(true)).frame(&message[..1000]));
        assert_eq!(peers.translator.incomplete_bytes(), 1000);
        peers.write(&composite(TRANSFER, [Uint(SENDER)]).with(9, Bool(aborts)).frame(&message[1000..]));
        assert_eq!(peers.translator.incomplete_bytes(), 0);
    }
    assert_eq!(
        peers.inputs().iter().filter_map(Input::publish).map(|it| it.body).collect::<Vec<_>>(),
        [[7; 3000]]
    );
}

#[test]
fn each_outcome_has_its_settlement_once() {
    let mut peers = Peers::attached();
    let (reject, release) = (
        |tag, requeue| Input::Reject { channel: 2, tag, requeue },
        |tag| Input::Request { channel: 2, request: Box::new(Request::Release(tag)) },
    );
    let cases = [
        (composite(ACCEPTED, []), Input::Ack { channel: 2, tag: 1, multiple: false }),
        (composite(REJECTED, []), reject(2, false)),
        (composite(RELEASED, []), release(3)),
        (composite(MODIFIED, []), release(4)),
        (composite(MODIFIED, [Bool(true)]), reject(5, true)),
        (composite(MODIFIED, [Bool(true), Bool(true)]), reject(6, false)),
        (Null, release(7)),
    ];
    for (id, (outcome, expected)) in (0..).zip(cases) {
        peers.deliver(u64::from(id) + 1, b"m");
        peers.send(&settle(id, outcome.clone()));
        peers.send(&settle(0, outcome).with(2, Uint(u32::MAX)));
        assert_eq!(peers.inputs(), [expected]);
    }
}

#[test]
fn annotations_in_an_outcome_end_the_link_after_the_settlement() {
    let mut peers = Peers::attached();
    for (id, entries, codes) in
        [(0, vec![], vec![TRANSFER]), (1, vec![symbol("x-opt-a"), Long(1)], vec![TRANSFER, DETACH])]
    {
        let tag = u64::from(id) + 1;
        peers.deliver(tag, b"m");
        peers.send(&settle(id, composite(MODIFIED, [Bool(true), Null, Map(entries)])));
        assert_eq!(peers.inputs()[0], Input::Reject { channel: 2, tag, requeue: true });
        assert_eq!(peers.codes(), codes);
    }
}

#[test]
fn credit_counts_from_what_the_client_has_seen_and_a_drain_uses_it_up() {
    let mut peers = Peers::attached();
    peers.send(&flow(RECEIVER, 0, 2, false));
    assert_eq!(peers.requests(), credit(2, false));
    peers.deliver(1, b"m");
    peers.send(&flow(RECEIVER, 0, 5, true));
    assert_eq!((peers.requests(), peers.codes()), (credit(5, true).into(), vec![TRANSFER]));
    peers.output(2, BrokerOutput::Response(Response::Drained));
    let answer = &peers.frames()[0];
    assert_eq!([5, 6, 8].map(|at| answer.at(at)), [&Uint(5), &Uint(0), &Bool(true)]);
    peers.send(&flow(RECEIVER, 5, 1, false));
    assert_eq!(peers.requests(), credit(2, false));
}

#[test]
fn an_echo_follows_the_deliveries_that_were_in_flight() {
    let mut peers = Peers::attached();
    peers.send(&flow(RECEIVER, 0, 9, false));
    peers.send(&flow(RECEIVER, 0, 3, false).with(9, Bool(true)));
    assert_eq!(peers.requests(), [credit(9, false), credit(0, true)].concat());
    peers.deliver(1, b"m");
    peers.output(2, BrokerOutput::Response(Response::Drained));
    assert_eq!((peers.codes(), peers.requests()), (vec![TRANSFER, FLOW], credit(3, false).into()));
}

#[test]
fn the_window_limits_frames_and_what_the_queue_may_deliver() {
    let mut peers = Peers::attached();
    peers.send(&flow(RECEIVER, 0, 9, false).with(1, Uint(2)));
    assert_eq!(peers.requests(), credit(2, false));
    peers.deliver(1, &[7; 3000]);
    assert!((900..=2 * 512).contains(&peers.wires.client.len()) && peers.translator.withheld_bytes() > 2000);
    peers.send(&composite(FLOW, [Uint(2), Uint(100), Uint(0), Uint(0)]));
    let payloads =
        std::iter::from_fn(|| take_frame(&mut peers.wires.client)).flat_map(|(_, payload)| payload);
    assert_eq!(body_of(&payloads.collect::<Vec<_>>()), [7; 3000]);
    assert_eq!((peers.translator.withheld_bytes(), peers.requests()), (0, credit(9, false).into()));
}

#[test]
fn a_handle_that_is_used_again_at_once_gets_nothing_of_its_former_link() {
    let mut peers = Peers::attached();
    peers.deliver(1, b"m");
    peers.send(&detach(RECEIVER));
    assert_eq!((peers.codes(), peers.requests()), (vec![TRANSFER], vec![Request::Withdraw]));
    peers.send(&receiver(RECEIVER, "q"));
    peers.deliver(2, b"m");
    peers.send(&settle(0, composite(ACCEPTED, [])));
    peers.close_ok(2);
    assert_eq!(peers.codes(), [DETACH]);
    assert!(peers.inputs().iter().all(|input| input.channel() == 3));
}

#[test]
fn the_end_of_a_session_waits_for_all_its_channels() {
    let mut peers = Peers::attached();
    peers.send(&composite(END, []));
    peers.close_ok(1);
    assert_eq!(peers.frames(), []);
    peers.close_ok(2);
    assert_eq!(peers.codes(), [END]);
}

#[test]
fn an_error_of_a_link_repeats_no_settled_message_and_counts_against_no_other() {
    let mut peers = Peers::attached();
    peers.deliver(1, b"m");
    peers.deliver(2, b"m");
    peers.send(&transfer(RECEIVER, 0));
    assert_eq!(peers.requests().last(), credit(0, false).last());
    peers.send(&settle(0, composite(ACCEPTED, [])));
    assert_eq!(peers.inputs(), [Input::Ack { channel: 2, tag: 1, multiple: false }]);
    peers.send(&detach(RECEIVER));
    assert_eq!(peers.requests(), [Request::Withdraw]);
}
