//! AMQP 1.0 where it meets the rest of the broker. Frames and conversions are tested in `crates/amqp10`, and credit under
//! faults in the simulation.

use serde_json::json;

use crate::support::amqp10::*;
use crate::support::backup::BackupFile;
use crate::support::certificates::{Authority, Folder};
use crate::support::program::warren;
use crate::support::tunnel::Tunnel;
use crate::support::waiting::delayed_exchange;
use crate::support::wire::*;

fn addressed(to: &str) -> Vec<u8> {
    encode_all(&[composite(PROPERTIES, [Null, Null, text(to)]), section(DATA, Binary(b"m".into()))])
}

#[test]
fn messages_of_all_sizes_pass_between_the_protocols_over_each_transport() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let Some(broker) = Broker::own_with(&folder.config(&authority.sign("localhost"))) else { return };
    let tunnels = [
        Tunnel::tls(broker.tls(), authority.client(), "localhost"),
        Tunnel::websocket(broker.management(), "/ws"),
    ];
    let conn = broker.connect();
    let ch = conn.channel(1);
    for address in [broker.address(), tunnels[0].address(), tunnels[1].address()] {
        let (mut peer, queue) = (Peer::open(address), ch.temp_queue());
        peer.attach(&sender(0, &queue));
        let answer = peer.subscribe(&receiver(1, "").with(5, composite(SOURCE, []).with(4, Bool(true))));
        let temporary = answer.at(5).at(0).str().strip_prefix("/queues/").expect("an address");
        for size in [0, 100, 200_000, 3_000_000] {
            assert_eq!(peer.publish(0, &durable(&vec![9; size])), ACCEPTED);
            ch.put(temporary, ch.pull_soon(&queue).body);
            assert!(body_of(&peer.accept()) == vec![9; size]);
        }
        peer.send(&detach(1));
        peer.expect(DETACH);
        assert_eq!(HttpApi::of(&broker).get(&format!("/queues/%2F/{temporary}")).0, 404);
        peer.send(&composite(CLOSE, []));
        assert_eq!(peer.expect(CLOSE).0.at(0), &Null);
    }
}

#[test]
fn the_bare_message_outlasts_a_delay_retries_a_death_a_shovel_a_move_and_a_backup() {
    let Some((broker, restored)) = Broker::temporary().zip(Broker::own()) else { return };
    let (conn, mut peer) = (broker.connect(), Peer::open(broker.address()));
    let ch = conn.channel(1);
    let work = ch.queue_declare("work").durable().arg("x-queue-type", "quorum").arg("x-delivery-limit", 1);
    work.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "dead").ok();
    ch.queue_declare("dead").durable().ok();
    ch.queue_declare("archive").durable().arg("x-queue-type", "stream").ok();
    delayed_exchange(ch, "later").ok();
    ch.queue_bind("work", "later", "k").ok();
    let bare = encode_all(&[
        composite(PROPERTIES, [Ulong(7), Null, Null, text("subject")]),
        section(VALUE, text("v")),
    ]);
    let start = encode_all(&[
        composite(HEADER, [Bool(true)]),
        section(ANNOTATIONS, Map(vec![symbol("x-delay"), Long(600_000)])),
    ]);
    peer.attach(&sender(0, "/exchanges/later/k"));
    assert_eq!(peer.publish(0, &[start, bare.clone()].concat()), ACCEPTED);
    assert_eq!(ch.counts("work").0, 0);
    broker.advance(600_000);
    peer.subscribe(&receiver(1, "work"));
    for (has_failed, count) in [(false, 0), (false, 0), (true, 0), (true, 1)] {
        assert_eq!(
            find_section(&peer.receive(composite(MODIFIED, [Bool(has_failed)])), HEADER).at(4),
            &Uint(count)
        );
    }
    ch.queue_declare("shovelled").durable().ok();
    let shovel =
        json!({"src-uri": "amqp://", "src-queue": "dead", "dest-uri": "amqp://", "dest-queue": "shovelled"});
    HttpApi::of(&broker).put("/parameters/shovel/%2F/s", &json!({"value": shovel}));
    ch.await_ready("shovelled", 1);
    let job = json!({"filter": {}, "destination_queue": "archive"});
    HttpApi::of(&broker).job("/queues/%2F/shovelled/messages/move", &job);
    BackupFile::of(broker.management()).run("restore", restored.management(), &[]).expect_success();

    let mut peer = Peer::open(restored.address());
    assert_eq!(peer.subscribe(&reader(0, "archive")).at(5).at(7).get("start").str(), "first");
    let message = peer.accept();
    let annotations = find_section(&message, ANNOTATIONS);
    assert!(message.ends_with(&bare));
    assert_eq!(annotations.get("x-opt-deaths").at(0).get("reason"), &symbol("delivery_limit"));
    assert_eq!(annotations.get("x-stream-offset"), &Long(0));
}

#[test]
fn other_clients_cannot_act_as_translators() {
    let frame = |kind, payload: &[u8]| Encoder::default().u8(kind).u16(1).long(payload).u8(0xce).0;
    let publish = frame(1, &Encoder::method(60, 40).u16(0).short("").short("q").u8(0).0);
    let with_original = [publish, frame(2, &Encoder::method(60, 0).u64(0).u16(2).long("x").0)].concat();
    for (bytes, ids, text) in [
        (
            with_original,
            (60, 40),
            "FRAME_ERROR - cannot decode content header: properties have an unknown flag",
        ),
        (frame(0x80, &[5]), (0, 0), "FRAME_ERROR - type 128, all octets = <<5>>: unknown_frame"),
    ] {
        let conn = Dial::shared().open();
        conn.channel(1);
        conn.raw(&bytes);
        conn.expect_close(501, ids, text);
    }
}

#[test]
fn refusals_end_only_their_link_and_operators_see_them() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    api.put("/users/ann", &json!({"password": "pw", "tags": ""}));
    api.put(
        "/permissions/%2F/ann",
        &json!({"configure": "", "write": "^(amq.default|none)$", "read": "^(own|none|full)$"}),
    );
    assert_eq!(
        Peer::dial(broker.address(), "ann", "wrong", &open()).skip_to(SASL_OUTCOME).at(0),
        &Raw(0x50, vec![1])
    );
    let close = Peer::dial(broker.address(), "ann", "pw", &open().with(1, text("vhost:none"))).skip_to(CLOSE);
    assert_eq!(close.at(0).at(1).str(), "vhost none not found");

    ch.queue_declare("own").exclusive().ok();
    ch.queue_declare("full").durable().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    let mut peer = Peer::dial(broker.address(), "ann", "pw", &open());
    peer.skip_to(BEGIN);
    peer.attach(&sender(0, ""));
    for (attach, condition) in [
        (sender(1, "none"), "amqp:not-found"),
        (sender(1, "/exchanges/amq.topic"), "amqp:unauthorized-access"),
        (receiver(1, "none"), "amqp:not-found"),
        (receiver(1, "own"), "amqp:resource-locked"),
        (reader(1, "full"), "amqp:precondition-failed"),
        (
            receiver(1, "").with(5, composite(SOURCE, [text("full")]).with(6, symbol("copy"))),
            "amqp:not-implemented",
        ),
    ] {
        peer.attach(&attach);
        assert_eq!(peer.detached(), condition);
    }
    let outcomes =
        ["/exchanges/none", "/bad", "none", "full", "own"].map(|to| peer.publish(0, &addressed(to)));
    assert_eq!(outcomes, [REJECTED, REJECTED, RELEASED, REJECTED, ACCEPTED]);
    peer.attach(&sender(1, "own"));
    assert_eq!(peer.publish(1, &composite(PROPERTIES, [Null, Binary(b"ann\xff".into())]).encode()), REJECTED);
    assert_eq!(peer.detached(), "amqp:unauthorized-access");

    peer.attach(&sender(1, "full"));
    peer.attach(&receiver(2, "/queues/full"));
    let shows = |arguments: &[&str], text: &str| warren(&broker, arguments).out.contains(text).then_some(());
    eventually("the link", || shows(&["list", "channels"], "/queues/full"));
    eventually("the protocol", || shows(&["list", "connections"], "AMQP 1-0"));
    eventually("the failure", || shows(&["failures"], "bad 'to' address"));
    eventually("the metric", || {
        (broker.metric(r#"warren_protocol_channels{protocol="amqp10"}"#) == 3).then_some(())
    });
    ch.queue_delete("full").ok();
    assert_eq!(peer.detached(), "amqp:resource-deleted");
    assert_eq!(
        (peer.publish(1, &durable(b"")), peer.detached().as_str()),
        (RELEASED, "amqp:resource-deleted")
    );
}

#[test]
fn an_alarm_stops_publishers_but_not_the_consumers_of_their_connection() {
    let Some(broker) = Broker::temporary() else { return };
    let (conn, api, mut peer) = (broker.connect(), HttpApi::of(&broker), Peer::open(broker.address()));
    conn.channel(1).queue_declare("q").durable().ok();
    peer.attach(&sender(0, "q"));
    peer.expect(FLOW);
    api.put("/test/alarms/memory", &json!({}));
    assert_eq!(peer.expect(FLOW).0.at(1), &Uint(0), "the window is closed");
    assert_eq!(peer.publish(0, &durable(b"in flight")), ACCEPTED);
    peer.attach(&sender(1, "q"));
    peer.send(&receiver(2, "q"));
    assert_eq!(peer.next().0.code(), ATTACH, "the new sender gets no credit");
    peer.send(&flow(2, 0, 1, false));
    assert_eq!(body_of(&peer.accept()), b"in flight");
    api.delete("/test/alarms/memory");
    assert!(peer.expect(FLOW).0.at(1).uint() > 0);
    assert_eq!(peer.expect(FLOW).0.at(4), &Uint(1));
}

#[test]
fn idle_timeouts_work_both_ways() {
    let Some(broker) = Broker::own_with("[limits]\nheartbeat_s = 2\n") else { return };
    let mut peer = Peer::dial(broker.address(), "guest", "guest", &open().with(4, Uint(1000)));
    assert_eq!(peer.skip_to(OPEN).at(4), &Uint(1000));
    peer.skip_to(Null.code());
    assert_eq!(peer.skip_to(CLOSE).at(0).at(0).str(), "amqp:resource-limit-exceeded");
}

#[test]
fn direct_replies_need_no_queue() {
    let (conn, mut peer) = (Dial::shared().open(), Peer::open(Broker::shared()));
    let source = composite(SOURCE, []).with(4, Bool(true)).with(10, symbol("rabbitmq:volatile-queue"));
    let answer = peer.subscribe(&receiver(0, "").with(3, Raw(0x50, vec![1])).with(5, source));
    let ch = conn.channel(1);
    let requests = ch.temp_queue();
    peer.attach(&sender(1, &requests));
    peer.publish(1, &composite(PROPERTIES, []).with(4, answer.at(5).at(0).clone()).encode());
    ch.put(&ch.pull_soon(&requests).props.reply_to.expect("a name"), "reply");
    assert_eq!(body_of(&peer.accept()), b"reply");
}

#[test]
fn a_direct_reply_without_credit_is_counted() {
    let Some(broker) = Broker::own() else { return };
    let mut peer = Peer::open(broker.address());
    let source = composite(SOURCE, []).with(4, Bool(true)).with(10, symbol("rabbitmq:volatile-queue"));
    let answer = peer.attach(&receiver(0, "").with(3, Raw(0x50, vec![1])).with(5, source));
    peer.attach(&sender(1, answer.at(5).at(0).str()));
    peer.publish(1, &durable(b"reply"));
    broker.await_metric(r#"warren_publishes_refused_total{reason="reply_dropped"}"#, 1);
}

#[test]
fn objects_are_declared_through_a_pair_of_links() {
    let Some(broker) = Broker::own() else { return };
    let mut peer = Peer::open(broker.address());
    let paired =
        |attach: Term| attach.with(0, text("pair")).with(13, Map(vec![symbol("paired"), Bool(true)]));
    peer.attach(&paired(sender(0, "/management")));
    peer.subscribe(&paired(receiver(1, "/management")));
    let map = |entries: &[(&str, Term)]| {
        Map(entries.iter().flat_map(|(key, value)| [text(key), value.clone()]).collect())
    };
    let mut call = |method: &str, path: &str, body: Term, status: &str| {
        peer.publish(
            0,
            &encode_all(&[
                composite(PROPERTIES, [Ulong(7), Null, text(path), text(method)]),
                section(VALUE, body),
            ]),
        );
        let response = peer.accept();
        let (properties, body) = (find_section(&response, PROPERTIES), find_section(&response, VALUE));
        assert_eq!(
            (properties.at(3).str(), properties.at(5)),
            (status, &Ulong(7)),
            "{method} {path}: {body:?}"
        );
        body
    };
    let stream = map(&[("arguments", map(&[("x-queue-type", text("stream"))]))]);
    assert_eq!(call("PUT", "/queues/a%2Fb", stream.clone(), "201").get("type").str(), "stream");
    call("PUT", "/queues/a%2Fb", stream, "200");
    call("PUT", "/queues/a%2Fb", map(&[]), "409");
    call("DELETE", "/queues/a%2Fb/messages", Null, "400");
    call("PUT", "/exchanges/x", map(&[("type", text("odd"))]), "400");
    call("PUT", "/exchanges/x", map(&[("type", text("headers"))]), "204");
    let ends = [("source", text("x")), ("destination_queue", text("a/b")), ("binding_key", text("k"))];
    for number in [1, 2] {
        call(
            "POST",
            "/bindings",
            map(&[&ends[..], &[("arguments", map(&[("n", Long(number))]))]].concat()),
            "204",
        );
    }
    let bindings = call("GET", "/bindings?src=x&dstq=a%2Fb&key=k", Null, "200");
    call("DELETE", bindings.at(0).get("location").str(), Null, "204");
    assert_eq!(
        call("GET", "/bindings?src=x&dstq=a%2Fb&key=k", Null, "200").at(0).get("arguments").get("n"),
        &Long(2)
    );
    call("DELETE", "/queues/", Null, "400");
    assert_eq!(call("DELETE", "/queues/a%2Fb", Null, "200").get("message_count"), &Ulong(0));
    call("GET", "/queues/a%2Fb", Null, "404");

    // A new token ends the links that the user may no longer have.
    peer.attach(&sender(2, "/exchanges/x"));
    HttpApi::of(&broker).put("/permissions/%2F/guest", &json!({"configure": "", "write": "", "read": ""}));
    let refresh = composite(PROPERTIES, [Ulong(8), Null, text("/auth/tokens"), text("PUT")]);
    peer.transfer(0, &encode_all(&[refresh, section(VALUE, Binary(b"guest".into()))]));
    assert_eq!(peer.skip_to(DETACH).at(2).at(0).str(), "amqp:unauthorized-access");
}
