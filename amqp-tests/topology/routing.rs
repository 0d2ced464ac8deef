//! Matching of bindings by exchange type (behaviours 214-221).

use crate::support::waiting::confirming;
use crate::support::wire::*;

/// Publishes each (name, headers) to `exchange` and returns the names that arrive in `queue`.
fn arrivals(ch: Channel<'_>, exchange: &str, queue: &str, messages: &[(&str, Option<Table>)]) -> Vec<String> {
    for (name, headers) in messages {
        let props = Props { headers: headers.clone(), ..Props::default() };
        ch.publish(exchange, name, name).props(props).send();
    }
    ch.put(queue, "end");
    let mut out: Vec<_> =
        std::iter::repeat_with(|| ch.pull_soon(queue).text()).take_while(|m| m != "end").collect();
    out.sort_by_key(|m| messages.iter().position(|(name, _)| name == m));
    out
}

// behaviour 214
#[test]
fn direct_exchanges_compare_keys_and_fanout_exchanges_ignore_them() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (direct, fanout) = (ch.temp_exchange("direct"), ch.temp_exchange("fanout"));
    let queue = ch.temp_queue();
    ch.queue_bind(&queue, &direct, "a.*").ok();
    let keys = ["a.b", "a.*", "A.*", "a.* ", "", "#"].map(|key| (key, None));
    assert_eq!(arrivals(ch, &direct, &queue, &keys), ["a.*"]);
    ch.queue_bind(&queue, &fanout, "ignored").ok();
    assert_eq!(arrivals(ch, &fanout, &queue, &keys).len(), keys.len());
    ch.exchange_delete(&direct).ok();
    ch.exchange_delete(&fanout).ok();
}

// behaviours 215, 216
#[test]
fn topic_patterns_match_routing_keys() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = ch.temp_exchange("topic");
    let keys = ["", "a", "a.b", "a.b.c", ".", "a.", ".a", "a..b", "b.a", "*", "#", "a.#"];
    let all = "|a|a.b|a.b.c|.|a.|.a|a..b|b.a|*|#|a.#";
    let cases = [
        ("", ""),
        ("#", all),
        ("#.#", all),
        ("*", "a|*|#"),
        ("a.#", "a|a.b|a.b.c|a.|a..b|a.#"),
        ("#.a", "a|.a|b.a"),
        ("a.*", "a.b|a.|a.#"),
        ("*.*", "a.b|.|a.|.a|b.a|a.#"),
        ("a.#.b", "a.b|a..b"),
        ("*.#", &all[1..]),
        ("#.*", &all[1..]),
        ("a.*.b", "a..b"),
        ("*.#.*", "a.b|a.b.c|.|a.|.a|a..b|b.a|a.#"),
    ];
    for (pattern, wanted) in cases {
        let queue = ch.temp_queue();
        ch.queue_bind(&queue, &exchange, pattern).ok();
        let got = arrivals(ch, &exchange, &queue, &keys.map(|key| (key, None)));
        assert_eq!(got.join("|"), wanted, "pattern {pattern:?}");
        assert!(!got.is_empty(), "each of these patterns matches a key");
        ch.queue_delete(&queue).ok();
    }
    for pattern in ["a#", "a.**"] {
        let queue = ch.temp_queue();
        ch.queue_bind(&queue, &exchange, pattern).ok();
        assert_eq!(arrivals(ch, &exchange, &queue, &keys.map(|key| (key, None))), Vec::<String>::new());
        assert_eq!(arrivals(ch, &exchange, &queue, &[(pattern, None)]), [pattern]);
        ch.queue_delete(&queue).ok();
    }
    ch.exchange_delete(&exchange).ok();
}

// behaviour 215
#[test]
fn a_topic_exchange_matches_each_of_its_patterns() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = ch.temp_exchange("topic");
    let patterns = ["stock.#", "stock.*.nyse", "*.usd.*", "#.nyse", "stock.usd.nyse", "#"];
    let queues: Vec<_> = patterns.iter().map(|pattern| (ch.temp_queue(), pattern)).collect();
    for (queue, pattern) in &queues {
        ch.queue_bind(queue, &exchange, pattern).ok();
    }
    let reached = |key: &str| -> Vec<&str> {
        ch.publish(&exchange, key, "m").send();
        ch.sync();
        queues.iter().filter(|(queue, _)| ch.pull(queue).is_some()).map(|(_, pattern)| **pattern).collect()
    };
    assert_eq!(reached("stock.usd.nyse"), patterns);
    assert_eq!(reached("stock.eur.nyse"), ["stock.#", "stock.*.nyse", "#.nyse", "#"]);
    assert_eq!(reached("bond.usd.db"), ["*.usd.*", "#"]);
    ch.queue_unbind(&queues[3].0, &exchange, "#.nyse").ok();
    ch.queue_unbind(&queues[5].0, &exchange, "#").ok();
    assert_eq!(reached("stock.eur.nyse"), ["stock.#", "stock.*.nyse"]);
    assert_eq!(reached("bond"), Vec::<&str>::new());
    ch.exchange_delete(&exchange).ok();
}

// behaviours 217-219, 221
#[test]
fn headers_exchanges_match_header_arguments() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = ch.temp_exchange("headers");
    let one = || ("a", Value::I32(1));
    let messages = [
        ("none", None),
        ("empty", Some(Table::new())),
        ("a", Some(table([one()]))),
        ("a-long", Some(table([("a", Value::I64(1))]))),
        ("a-str", Some(table([("a", "1".into())]))),
        ("ab", Some(table([one(), ("b", 2.into())]))),
        ("ab-x", Some(table([one(), ("b", 2.into()), ("x-c", 3.into())]))),
        ("a-wrong", Some(table([("a", 9.into())]))),
        ("b", Some(table([("b", 2.into())]))),
        ("x", Some(table([("x-c", 3.into())]))),
        ("a-void", Some(table([("a", Value::Void)]))),
    ];
    let everything = "none empty a a-long a-str ab ab-x a-wrong b x a-void";
    let (b, x) = (|| ("b", Value::I32(2)), || ("x-c", Value::I32(3)));
    let x_match = |m: &str| ("x-match", Value::from(m));
    let cases = [
        (table([x_match("all"), one(), b()]), "ab ab-x"),
        (table([x_match("any"), one(), b()]), "a a-long ab ab-x b"),
        (table([one(), b()]), "ab ab-x"),
        (table([x_match("all"), one(), x()]), "a a-long ab ab-x"),
        (table([x_match("all-with-x"), one(), x()]), "ab-x"),
        (table([x_match("any"), x()]), ""),
        (table([x_match("any-with-x"), x()]), "ab-x x"),
        (Table::new(), everything),
        (table([x_match("all")]), everything),
        (table([x_match("any")]), ""),
        (table([x_match("all"), ("a", Value::Void)]), "a a-long a-str ab ab-x a-wrong a-void"),
    ];
    for (args, wanted) in cases {
        let queue = ch.temp_queue();
        ch.queue_bind(&queue, &exchange, "").args(args.clone()).ok();
        assert_eq!(arrivals(ch, &exchange, &queue, &messages).join(" "), wanted, "binding {args:?}");
        ch.queue_delete(&queue).ok();
    }
    ch.exchange_delete(&exchange).ok();
}

// behaviour 219: as in RabbitMQ 4
#[test]
fn header_integers_match_in_any_width_but_not_other_types() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = ch.temp_exchange("headers");
    let of = |value: Value| Some(table([("a", value)]));
    let messages = [
        ("i8", of(Value::I8(1))),
        ("u8", of(Value::U8(1))),
        ("i16", of(Value::I16(1))),
        ("u16", of(Value::U16(1))),
        ("u32", of(Value::U32(1))),
        ("i64", of(Value::I64(1))),
        ("f32", of(Value::F32(1.0))),
        ("f64", of(Value::F64(1.0))),
        ("text", of("1".into())),
        ("true", of(true.into())),
    ];
    let cases = [
        (Value::I32(1), "i8 u8 i16 u16 u32 i64"),
        (Value::F64(1.0), "f32 f64"),
        ("1".into(), "text"),
        (true.into(), "true"),
    ];
    for (value, wanted) in cases {
        let queue = ch.temp_queue();
        ch.queue_bind(&queue, &exchange, "").arg("a", value.clone()).ok();
        assert_eq!(arrivals(ch, &exchange, &queue, &messages).join(" "), wanted, "binding {value:?}");
        ch.queue_delete(&queue).ok();
    }
    ch.exchange_delete(&exchange).ok();
}

// behaviour 220
#[test]
fn an_invalid_x_match_is_refused() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    let text = "PRECONDITION_FAILED - Invalid x-match field value <<\"some\">>; expected all, any, all-with-x, \
                or any-with-x";
    ch.queue_bind(&queue, "amq.headers", "").arg("x-match", "some").expect_close(406, (50, 20), text);
    ch.open().ok();
    let text = "PRECONDITION_FAILED - Invalid x-match field type signedint (value 5); expected longstr";
    ch.queue_bind(&queue, "amq.match", "").arg("x-match", 5).expect_close(406, (50, 20), text);
}

const TOO_MANY_STEPS: &str = "PRECONDITION_FAILED - routing a message of exchange '*' in vhost '/' takes more than 1000 steps \
     (limits.routing_steps_max): use fewer keys in CC and BCC, or fewer headers";

// behaviour 296
#[test]
fn messages_that_are_too_expensive_to_route_are_refused() {
    let Some(broker) = Broker::own_with("[limits]\nrouting_steps_max = 1000\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    ch.queue_bind("q", "amq.topic", "a.*.c").ok();
    let headers =
        |count: usize| -> Table { (0..count).map(|index| (format!("h{index}"), 1.into())).collect() };
    ch.queue_bind("q", "amq.headers", "").args(headers(450)).ok();

    let refused = |exchange: &str, key: &str, headers: Table| {
        let props = Props { headers: Some(headers), ..Props::default() };
        let text = TOO_MANY_STEPS.replace('*', exchange);
        ch.publish(exchange, key, "m").props(props).expect_close(406, &text);
        ch.open().ok();
    };
    refused("amq.headers", "", headers(600));
    let keys: Vec<Value> = (0..1100).map(|index| Value::from(&format!("k{index}"))).collect();
    refused("amq.direct", "", table([("CC", keys.clone().into())]));
    refused("amq.topic", "", table([("CC", keys.into())]));

    ch.publish("amq.topic", "a.b.c", "m").send();
    ch.publish("amq.headers", "", "m")
        .props(Props { headers: Some(headers(400)), ..Props::default() })
        .send();
    let repeated: Vec<Value> = vec!["q".into(); 2000];
    ch.publish("", "q", "m").header("CC", repeated).send();
    ch.sync();
    assert_eq!(ch.counts("q").0, 2, "the keys of the last message are all equal");
}

// behaviour 296
#[test]
fn a_subscriber_cannot_make_the_messages_of_others_too_expensive() {
    let Some(broker) = Broker::own() else { return };
    let conns: Vec<_> = (0..40).map(|_| broker.connect()).collect();
    let (ch, publisher) = (conns[0].channel(2), confirming(&conns[0], 3));
    ch.queue_declare("q").ok();
    let expensive = |number: usize| format!("{}{number}", "#.*.".repeat(20));
    let is_accepted = |ch: Channel<'_>| ch.method().ids != (20, 40);
    // The requests arrive at the same time, and each would fit alone.
    let channels: Vec<_> = conns.iter().map(|conn| conn.channel(1)).collect();
    (0..).zip(&channels).for_each(|(number, ch)| ch.queue_bind("q", "amq.topic", &expensive(number)).send());
    assert_eq!(channels.iter().filter(|ch| is_accepted(**ch)).count(), 4);

    // Nor can the subscriber go through an exchange of its own, or through the alternate of one.
    ch.exchange_declare("own", "topic").ok();
    ch.queue_bind("q", "own", &expensive(0)).ok();
    ch.exchange_declare("front", "direct").arg("alternate-exchange", "own").ok();
    let text = "PRECONDITION_FAILED - routing a message through exchange 'amq.topic' in vhost '/' could then take more than \
                50000 steps: use fewer wildcards or headers in bindings, or raise limits.routing_steps_max";
    for (number, exchange) in [(4, "own"), (5, "front")] {
        conns[0].channel(number).exchange_bind(exchange, "amq.topic", "#").expect_close(406, (40, 30), text);
    }

    ch.queue_bind("q", "amq.topic", "sensors.*.temperature.#").ok();
    publisher.publish("amq.topic", &".".repeat(255), "m").send();
    assert!(publisher.confirm().acked);
}

#[test]
fn an_exchange_counts_unroutable_publishes_and_remembers_the_last_keys() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.exchange_declare("orders", "direct").ok();
    ch.queue_bind(&ch.temp_queue(), "orders", "bound").ok();
    for key in ["a", "b", "c", "d", "e", "f", "c", "c", "bound"] {
        ch.publish("orders", key, "m").send();
    }
    ch.close().ok();
    let api = HttpApi::of(&broker);
    let exchange = eventually("the counts", || {
        let (_, exchange) = api.get("/exchanges/%2F/orders");
        (exchange["message_stats"]["publish_in"] == 9).then_some(exchange)
    });
    assert_eq!(exchange["message_stats"]["unroutable"], 8);
    assert_eq!(exchange["unroutable_keys"], serde_json::json!(["c", "f", "e", "d", "b"]));
}
