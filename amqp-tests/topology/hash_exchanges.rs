//! Exchanges that route each message to one of their queues, by hash or at random (behaviour 86).

use std::collections::BTreeMap;

use crate::support::wire::*;

const MESSAGES: usize = 300;

/// Declares an exchange of this type and binds three exclusive queues to it.
fn exchange_with_queues(ch: Channel<'_>, kind: &str, key: &str) -> (String, Vec<String>) {
    let exchange = ch.temp_exchange(kind);
    (exchange.clone(), bound_queues(ch, &exchange, key))
}

fn bound_queues(ch: Channel<'_>, exchange: &str, key: &str) -> Vec<String> {
    let queues: Vec<_> = (0..3).map(|_| ch.temp_queue()).collect();
    queues.iter().for_each(|queue| drop(ch.queue_bind(queue, exchange, key).ok()));
    queues
}

/// Waits until the queues have `messages` messages in total, and returns the bodies in each queue.
fn contents(ch: Channel<'_>, queues: &[String], messages: usize) -> Vec<Vec<String>> {
    let ready = |queue: &String| usize::try_from(ch.counts(queue).0).expect("few");
    eventually("all messages in the queues", || {
        (queues.iter().map(ready).sum::<usize>() == messages).then_some(())
    });
    queues.iter().map(|queue| ch.pull_all(queue)).collect()
}

/// Checks that each message is in exactly one queue, and that no queue has far fewer than the others.
fn assert_distributed(contents: &[Vec<String>], messages: usize) {
    let mut all: Vec<_> = contents.concat();
    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len(), messages, "each message once");
    let sizes: Vec<_> = contents.iter().map(Vec::len).collect();
    assert!(sizes.iter().all(|size| *size > messages / 8), "{sizes:?}");
}

/// Checks that messages with equal keys are in the same queue; `key` extracts the key from a body.
fn assert_equal_keys_in_one_queue(contents: &[Vec<String>], key: impl Fn(&str) -> String) {
    let mut queue_by_key = BTreeMap::new();
    for (queue, bodies) in contents.iter().enumerate() {
        for body in bodies {
            assert_eq!(*queue_by_key.entry(key(body)).or_insert(queue), queue, "{body}");
        }
    }
}

#[test]
fn equal_routing_keys_go_to_the_same_queue() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for (kind, weight) in [("x-consistent-hash", "10"), ("x-modulus-hash", "any")] {
        let (exchange, queues) = exchange_with_queues(ch, kind, weight);
        for n in 0..MESSAGES {
            ch.publish(&exchange, &format!("key {}", n % 100), format!("{} {n}", n % 100)).send();
        }
        let contents = contents(ch, &queues, MESSAGES);
        assert_distributed(&contents, MESSAGES);
        assert_equal_keys_in_one_queue(&contents, |body| {
            body.split(' ').next().unwrap_or_default().to_owned()
        });
        ch.exchange_delete(&exchange).ok();
    }
}

// The publishes differ only in their bodies, so the broker could wrongly reuse the route of the first one.
#[test]
fn random_exchanges_distribute_publishes_with_equal_headers() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for kind in ["x-random", "x-local-random"] {
        let (exchange, queues) = exchange_with_queues(ch, kind, "");
        let publishes = (0..MESSAGES).flat_map(|n| ch.publish(&exchange, "k", n.to_string()).bytes());
        conn.raw(&publishes.collect::<Vec<_>>());
        assert_distributed(&contents(ch, &queues, MESSAGES), MESSAGES);
        ch.exchange_delete(&exchange).ok();
    }
}

// All messages have the same routing key: a cached route would send them to a single queue.
#[test]
fn the_hashed_header_or_property_selects_the_queue() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let arguments =
        [("hash-header", "h"), ("hash-property", "message_id"), ("hash-property", "correlation_id")];
    for (argument, value) in arguments.into_iter().chain([("hash-property", "timestamp")]) {
        let exchange = unique("x");
        ch.exchange_declare(&exchange, "x-consistent-hash").arg(argument, value).ok();
        let queues = bound_queues(ch, &exchange, "1");
        for n in 0..MESSAGES {
            let id = (n / 3).to_string();
            let props = Props {
                headers: (value == "h").then(|| table([("h", Value::from(&id))])),
                message_id: (value == "message_id").then(|| id.clone()),
                correlation_id: (value == "correlation_id").then(|| id.clone()),
                timestamp: (value == "timestamp").then(|| u64::try_from(n / 3).expect("small")),
                ..Props::default()
            };
            ch.publish(&exchange, "k", format!("{id} {n}")).props(props).send();
        }
        let contents = contents(ch, &queues, MESSAGES);
        assert_distributed(&contents, MESSAGES);
        assert_equal_keys_in_one_queue(&contents, |body| {
            body.split(' ').next().unwrap_or_default().to_owned()
        });
        ch.exchange_delete(&exchange).ok();
    }
}

#[test]
fn cc_keys_create_no_additional_copies() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for (kind, key) in [("x-consistent-hash", "1"), ("x-modulus-hash", ""), ("x-random", "")] {
        let (exchange, queues) = exchange_with_queues(ch, kind, key);
        let more = Value::from(vec![Value::from("l"), Value::from("m")]);
        ch.publish(&exchange, "k", "m").header("CC", more).send();
        assert_eq!(contents(ch, &queues, 1).concat(), ["m"], "{kind}");
        ch.exchange_delete(&exchange).ok();
    }
}

#[test]
fn dead_letters_and_messages_from_other_exchanges_are_distributed() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = unique("x");
    ch.exchange_declare(&exchange, "x-consistent-hash").internal().arg("hash-property", "message_id").ok();
    let queues = bound_queues(ch, &exchange, "1");
    let (source, expiring) = (ch.temp_exchange("fanout"), unique("q"));
    ch.exchange_bind(&exchange, &source, "").ok();
    ch.queue_declare(&expiring)
        .exclusive()
        .arg("x-dead-letter-exchange", &exchange)
        .arg("x-message-ttl", 0)
        .ok();
    for target in [(&*source, ""), ("", &*expiring)] {
        for n in 0..MESSAGES {
            let props = Props { message_id: Some(n.to_string()), ..Props::default() };
            ch.publish(target.0, target.1, n.to_string()).props(props).send();
        }
        assert_distributed(&contents(ch, &queues, MESSAGES), MESSAGES);
    }
    ch.exchange_delete(&source).ok();
    ch.exchange_delete(&exchange).ok();
}

#[test]
fn unbinding_a_queue_reassigns_only_its_own_keys() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, mut queues) = exchange_with_queues(ch, "x-consistent-hash", "1");
    let publish = || (0..MESSAGES).for_each(|n| ch.publish(&exchange, &n.to_string(), n.to_string()).send());
    publish();
    let before = contents(ch, &queues, MESSAGES);
    let unbound = queues.remove(1);
    ch.queue_unbind(&unbound, &exchange, "1").ok();
    publish();
    let after = contents(ch, &queues, MESSAGES);
    for (old, new) in [(&before[0], &after[0]), (&before[2], &after[1])] {
        assert!(old.iter().all(|body| new.contains(body)), "keys of the remaining queues stay there");
    }
    for queue in queues {
        ch.queue_delete(&queue).ok();
    }
    ch.publish(&exchange, "k", "lost").mandatory().send();
    assert_eq!(ch.method().is((60, 50)).delivery().reply.0, 312);
    ch.exchange_delete(&exchange).ok();
}

// behaviour 86
#[test]
fn invalid_bindings_and_arguments_of_hash_exchanges_are_refused() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (hash, queue) = (ch.temp_exchange("x-consistent-hash"), ch.temp_queue());
    let refused = |text: &str| format!("PRECONDITION_FAILED - {text}");
    let text = refused("The binding key must be an integer: <<\"many\">>");
    ch.queue_bind(&queue, &hash, "many").expect_close(406, (50, 20), &text);
    ch.open().ok();
    let text = refused("The binding key must be greater than 0");
    ch.queue_bind(&queue, &hash, "0").expect_close(406, (50, 20), &text);
    ch.open().ok();
    let text = refused("hash-header and hash-property are mutually exclusive");
    ch.exchange_declare(&unique("x"), "x-consistent-hash")
        .arg("hash-header", "h")
        .arg("hash-property", "message_id")
        .expect_close(406, (40, 10), &text);
    ch.open().ok();
    let text = refused("Unsupported property: app_id");
    let call = ch.exchange_declare(&unique("x"), "x-consistent-hash").arg("hash-property", "app_id");
    call.expect_close(406, (40, 10), &text);
    ch.open().ok();
    let local = ch.temp_exchange("x-local-random");
    let text = refused("Non empty binding 'k' key not permitted");
    ch.queue_bind(&queue, &local, "k").expect_close(406, (50, 20), &text);
    ch.open().ok();
    ch.exchange_delete(&hash).ok();
    ch.exchange_delete(&local).ok();
}

#[test]
fn keys_keep_their_queue_after_a_restart() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let kinds =
        [("x-consistent-hash", "5"), ("x-modulus-hash", ""), ("x-random", ""), ("x-local-random", "")];
    let queues = |kind: &str| ["a", "b", "c"].map(|name| format!("{kind} {name}"));
    let conn = broker.connect();
    let ch = conn.channel(1);
    for (kind, key) in kinds {
        ch.exchange_declare(kind, kind).durable().ok();
        for queue in queues(kind) {
            ch.queue_declare(&queue).durable().ok();
            ch.queue_bind(&queue, kind, key).ok();
        }
    }
    let publish = |ch: Channel<'_>, kind: &str| {
        (0..MESSAGES).for_each(|n| ch.publish(kind, &n.to_string(), n.to_string()).send());
        contents(ch, &queues(kind), MESSAGES)
    };
    let before = kinds.map(|(kind, _)| publish(ch, kind));
    drop(conn);
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    let after = kinds.map(|(kind, _)| publish(ch, kind));
    assert_eq!(after[..2], before[..2], "hashes");
    after.iter().for_each(|contents| assert_distributed(contents, MESSAGES));
}
