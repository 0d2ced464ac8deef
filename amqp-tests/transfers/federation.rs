//! Federation links between brokers and between vhosts. The simulation tests them with faults, and
//! `amqp-tests/rabbitmq/test_federation.py` with RabbitMQ.

use serde_json::{Value as Json, json};

use super::shovels::{numbers, uri};
use crate::support::waiting::{self, acked, confirming};
use crate::support::wire::*;

/// A vhost, with a connection to it.
struct Site {
    vhost: &'static str,
    api: HttpApi,
    conn: Conn,
}

impl Site {
    fn new(broker: &Broker, vhost: &'static str) -> Self {
        let api = HttpApi::of(broker);
        api.put(&format!("/vhosts/{vhost}"), &json!({}));
        api.put(
            &format!("/permissions/{vhost}/guest"),
            &json!({"configure": ".*", "write": ".*", "read": ".*"}),
        );
        Self { vhost, api, conn: Dial { vhost: vhost.to_owned(), ..Dial::to(broker.address()) }.open() }
    }

    fn put(&self, kind: &str, name: &str, body: &Json) {
        let (status, answer) = self.api.put(&format!("/{kind}/{}/{name}", self.vhost), body);
        assert!(matches!(status, 201 | 204), "{answer}");
    }

    /// Sets the upstream `u`, and federates the exchanges and queues whose names begin with `f`.
    fn federate(&self, mut upstream: Json) {
        upstream["reconnect-delay"] = json!(0.1);
        self.put("parameters/federation-upstream", "u", &json!({"value": upstream}));
        self.put(
            "policies",
            "p",
            &json!({"pattern": "^f", "definition": {"federation-upstream-set": "all"}}),
        );
    }

    fn list(&self, kind: &str) -> Vec<Json> {
        self.api.get(&format!("/{kind}/{}", self.vhost)).1.as_array().cloned().unwrap_or_default()
    }

    fn await_links(&self, count: usize, status: &str) -> Json {
        eventually(&format!("{count} links that are {status}"), || {
            let links = self.list("federation-links");
            (links.iter().filter(|link| link["status"] == status).count() == count).then(|| links[0].clone())
        })
    }

    /// Waits until other sites have bound exactly these keys.
    fn await_bound(&self, keys: &[&str]) {
        eventually(&format!("the bindings {keys:?} in {}", self.vhost), || {
            let bindings = self.list("bindings");
            let of_links = bindings.iter().filter(|binding| binding["destination_type"] == "exchange");
            of_links
                .map(|binding| binding["routing_key"].as_str())
                .eq(keys.iter().copied().map(Some))
                .then_some(())
        });
    }
}

/// Declares the exchange `f` and the queue `q`, and binds them with these keys.
fn subscribe(ch: Channel<'_>, keys: &[&str]) {
    ch.exchange_declare("f", "topic").durable().ok();
    ch.queue_declare("q").durable().ok();
    for key in keys {
        ch.queue_bind("q", "f", key).ok();
    }
}

#[test]
fn bindings_follow_and_messages_wait_upstream_until_the_link_is_removed() {
    let (Some(there), Some(mut here)) = (Broker::own(), Broker::own()) else { return };
    let (up, down) = (Site::new(&there, "shop"), Site::new(&here, "shop"));
    let (from, to) = (confirming(&up.conn, 1), down.conn.channel(1));
    let name = down.api.get("/cluster-name").1["name"].clone();
    assert_ne!(name, up.api.get("/cluster-name").1["name"]);
    subscribe(to, &["old", "kept"]);
    let passing = to.temp_queue();
    to.queue_bind(&passing, "f", "stale").ok();
    down.federate(json!({"uri": uri(&there)}));
    down.await_links(1, "running");
    up.await_bound(&["kept", "old", "stale"]);
    to.queue_unbind("q", "f", "old").ok();
    to.queue_bind("q", "f", "new.*").ok();
    up.await_bound(&["kept", "new.*", "stale"]);
    acked(from, from.publish("f", "new.order", "first"));
    assert_eq!(to.pull_soon("q").body, b"first");

    here.terminate();
    here.await_end();
    acked(from, from.publish("f", "kept", "second"));
    here.restart();
    let down = Site::new(&here, "shop");
    assert_eq!(down.conn.channel(1).pull_soon("q").body, b"second");
    up.await_bound(&["kept", "new.*"]);
    let queue = format!("federation: f -> {}", name.as_str().expect("a name"));
    assert_eq!(up.list("queues")[0]["name"], queue);
    assert!(!down.api.get("/parameters").1.to_string().contains("guest:guest"));

    down.await_links(1, "running");
    down.api.delete("/policies/shop/p");
    up.await_bound(&[]);
    assert!(up.list("queues").is_empty() && down.list("federation-links").is_empty());
}

#[test]
fn the_queue_upstream_stays_if_asked_or_if_another_upstream_uses_it() {
    let Some(broker) = Broker::own() else { return };
    let (up, down) = (Site::new(&broker, "up"), Site::new(&broker, "down"));
    let (from, to) = (confirming(&up.conn, 1), down.conn.channel(1));
    subscribe(to, &["#"]);
    down.federate(json!({"uri": "amqp:///up"}));
    down.await_links(1, "running");
    // It cannot connect, so no consumer protects the queue.
    down.put("parameters/federation-upstream", "v", &json!({"value": {"uri": "amqp://guest:wrong@/up"}}));
    down.api.delete("/parameters/federation-upstream/down/u");
    down.await_links(1, "error");
    down.put(
        "parameters/federation-upstream",
        "v",
        &json!({"value": {"uri": "amqp:///up", "resource-cleanup-mode": "never"}}),
    );
    acked(from, from.publish("f", "k", "during the change"));
    assert_eq!(to.pull_soon("q").body, b"during the change");
    down.await_links(1, "running");
    down.api.delete("/policies/down/p");
    eventually("the end of the link", || (up.list("consumers").is_empty()).then_some(()));
    acked(from, from.publish("f", "k", "meanwhile"));
    down.put("policies", "p", &json!({"pattern": "^f", "definition": {"federation-upstream": "v"}}));
    assert_eq!(to.pull_soon("q").body, b"meanwhile");
}

#[test]
fn of_two_upstreams_only_one_at_another_cluster_loses_its_queue() {
    let (Some(there), Some(here)) = (Broker::own(), Broker::own()) else { return };
    let (far, near, down) = (Site::new(&there, "shop"), Site::new(&here, "shop"), Site::new(&here, "down"));
    let to = down.conn.channel(1);
    subscribe(to, &["#"]);
    let set =
        |name, uri: String| down.put("parameters/federation-upstream", name, &json!({"value": {"uri": uri}}));
    set("far", format!("{}/shop", uri(&there)));
    set("old", format!("{}/shop", uri(&here)));
    // Its successor has no consumer that would protect the queue, because it may not read.
    near.api.put("/users/ann", &json!({"password": "ann", "tags": ""}));
    near.put("permissions", "ann", &json!({"configure": ".*", "write": ".*", "read": ""}));
    down.federate(json!({"uri": "amqp://ann:ann@/shop"}));
    far.await_bound(&["#"]);
    eventually("the old link", || (near.list("consumers").len() == 1).then_some(()));
    down.api.delete("/parameters/federation-upstream/down/old");
    eventually("the end of the old link", || near.list("consumers").is_empty().then_some(()));
    let from = confirming(&near.conn, 1);
    let queue = near.list("queues")[0]["name"].as_str().expect("a name").to_owned();
    acked(from, from.publish("", &queue, "waits"));
    down.api.delete("/parameters/federation-upstream/down/far");
    eventually("the deletion at the other cluster", || far.list("queues").is_empty().then_some(()));
    set("u", "amqp:///shop".to_owned());
    assert_eq!(to.pull_soon("q").body, b"waits");
}

#[test]
fn each_site_of_a_ring_gets_a_message_once() {
    let Some(broker) = Broker::own() else { return };
    let sites = ["a", "b", "c"].map(|vhost| Site::new(&broker, vhost));
    let channels = sites.each_ref().map(|site| confirming(&site.conn, 1));
    for (at, site) in sites.iter().enumerate() {
        subscribe(channels[at], &[&format!("#.{}.#", site.vhost)]);
        site.federate(json!({"uri": format!("amqp:///{}", sites[(at + 1) % 3].vhost), "max-hops": 2}));
    }
    sites[0].await_bound(&["#.b.#", "#.c.#"]);
    sites[1].await_bound(&["#.a.#", "#.c.#"]);
    sites[2].await_bound(&["#.a.#", "#.b.#"]);
    // A second copy would arrive before the message of the next round.
    for body in ["0", "1", "2", "3"] {
        let origin = channels[usize::from(body.as_bytes()[0]) % 3];
        acked(origin, origin.publish("f", "a.b.c", body));
        channels.iter().for_each(|ch| assert_eq!(ch.pull_soon("q").body, body.as_bytes()));
    }
    channels[0].queue_delete("q").ok();
    sites[2].await_bound(&["#.b.#"]);
}

#[test]
fn a_delay_runs_once_and_a_message_that_must_not_travel_is_not_undeliverable() {
    let Some(broker) = Broker::temporary() else { return };
    let (up, down) = (Site::new(&broker, "up"), Site::new(&broker, "down"));
    let (from, to) = (confirming(&up.conn, 1), down.conn.channel(1));
    let arguments = json!({"x-delayed-type": "fanout", "x-transaction-check-queue": "checks"});
    down.put(
        "exchanges",
        "f",
        &json!({"type": "x-delayed-message", "durable": true, "arguments": arguments}),
    );
    to.queue_declare("q").ok();
    to.queue_bind("q", "f", "").ok();
    down.federate(json!({"uri": "amqp:///up"}));
    down.await_links(1, "running");
    let path = Value::Array(vec![Value::Table(Table::new())]);
    acked(from, from.publish("f", "", "travelled").header("x-delay", 5000).header("x-received-from", path));
    acked(from, from.publish("f", "", "delayed").header("x-delay", 10_000));
    acked(from, waiting::transactional(from.publish("f", "", "half"), "prepare", "7"));
    broker.advance(10_001);
    assert_eq!(to.pull_soon("q").body, b"delayed");
    acked(from, waiting::transactional(from.publish("f", "", ""), "commit", "7"));
    assert_eq!(to.pull_soon("q").body, b"half");
    eventually("an empty exchange", || {
        (up.api.get("/exchanges/up/f").1["flow"]["left"]["due"] == 2).then_some(())
    });
    assert_eq!(up.list("undeliverable"), [] as [Json; 0]);
}

#[test]
fn messages_that_this_broker_refuses_are_undeliverable_and_hold_up_no_others() {
    let (Some(there), Some(here)) = (Broker::own(), Broker::own_with("[limits]\nmessage_bytes_max = 100"))
    else {
        return;
    };
    let (up, down) = (Site::new(&there, "shop"), Site::new(&here, "shop"));
    let (from, to) = (confirming(&up.conn, 1), down.conn.channel(1));
    subscribe(to, &["#"]);
    down.federate(json!({"uri": uri(&there), "prefetch-count": 2}));
    down.await_links(1, "running");
    for number in numbers(0..3) {
        acked(from, from.publish("f", "k", [7; 101]));
        acked(from, from.publish("f", "k", &number));
    }
    numbers(0..3).iter().for_each(|number| assert_eq!(to.pull_soon("q").body, number.as_bytes()));
    eventually("an empty queue upstream", || (up.list("queues")[0]["messages"] == 0).then_some(()));
    assert_eq!(down.list("undeliverable")[0]["reason"], "refused");
    assert_eq!(down.api.job("/undeliverable/shop/messages/retry", &json!({"filter": {}}))["done"], 3);
    assert_eq!(to.pull_soon("q").body, [7; 101]);
}

#[test]
fn a_binding_that_the_upstream_refuses_is_reported_and_stops_no_others() {
    let Some(broker) = Broker::own() else { return };
    let (up, down) = (Site::new(&broker, "up"), Site::new(&broker, "down"));
    up.put("topic-permissions", "guest", &json!({"exchange": "f", "write": ".*", "read": "^public"}));
    subscribe(down.conn.channel(1), &["private", "public"]);
    down.federate(json!({"uri": "amqp:///up"}));
    let link = down.await_links(1, "running");
    assert!(link["reason"].as_str().is_some_and(|it| it.contains("refuses 1 of the bindings")), "{link}");
    up.await_bound(&["public"]);
}

#[test]
fn queues_that_federate_each_other_fetch_only_for_a_consumer_with_room() {
    let Some(broker) = Broker::own() else { return };
    let (up, down) = (Site::new(&broker, "up"), Site::new(&broker, "down"));
    let (from, to) = (confirming(&up.conn, 1), down.conn.channel(1));
    for (site, ch, other) in [(&up, from, "down"), (&down, to, "up")] {
        ch.queue_declare("f").durable().ok();
        site.federate(json!({"uri": format!("amqp:///{other}"), "prefetch-count": 4}));
        site.await_links(1, "running");
    }
    numbers(0..20).iter().for_each(|number| acked(from, from.publish("", "f", number)));
    assert!(to.get("f").is_none());
    assert_eq!((from.counts("f"), to.counts("f")), ((20, 0), (0, 0)));

    to.qos(0, 1, false).ok();
    to.consume("f", "worker").ok();
    let first = to.delivery();
    eventually("a pause", || (from.counts("f") == (16, 0) && to.counts("f") == (3, 1)).then_some(()));
    to.ack(first.tag).send();
    for number in numbers(1..20) {
        let delivery = to.delivery();
        assert_eq!((&delivery.body[..], delivery.redelivered), (number.as_bytes(), false));
        to.ack(delivery.tag).send();
    }
    eventually("a link that waits for messages", || (from.counts("f") == (0, 1)).then_some(()));
    to.cancel("worker").ok();
    eventually("no consumers", || ((from.counts("f"), to.counts("f")) == ((0, 0), (0, 0))).then_some(()));
}

#[test]
fn many_federated_queues_share_their_connections() {
    let (Some(there), Some(here)) = (Broker::own(), Broker::own()) else { return };
    let (up, down, count) = (Site::new(&there, "shop"), Site::new(&here, "shop"), scaled(1000_usize));
    let (from, to) = (confirming(&up.conn, 1), down.conn.channel(1));
    for number in 0..count {
        to.queue_declare(format!("f{number}")).durable().ok();
        to.consume(&format!("f{number}"), "").ok();
    }
    down.federate(json!({"uri": uri(&there)}));
    down.await_links(count, "running");
    (0..count).for_each(|number| acked(from, from.publish("", &format!("f{number}"), "m")));
    to.deliveries(count);
    for site in [&up, &down] {
        assert_eq!(
            site.api.get("/connections").1.as_array().map(Vec::len),
            Some(2),
            "that of the test, and one for the links"
        );
    }
    assert_eq!(here.metric(r#"rabbitmq_federation_links{status="running"}"#), count as u64);
}

#[test]
fn a_policymaker_gets_no_further_rights_through_an_upstream() {
    let Some(broker) = Broker::own() else { return };
    let (up, down) = (Site::new(&broker, "up"), Site::new(&broker, "down"));
    up.api.put("/users/ann", &json!({"password": "ann", "tags": "policymaker"}));
    down.put("permissions", "ann", &json!({"configure": ".*", "write": ".*", "read": ".*"}));
    let ann = HttpApi::of(&broker).with_login("ann", "ann");
    let set = |value: Json| ann.put("/parameters/federation-upstream/down/u", &json!({"value": value})).0;
    assert_eq!(set(json!({"uri": "amqp:///up"})), 400);
    assert_eq!(set(json!({"uri": "amqp://far", "trust-user-id": true})), 400);
    subscribe(down.conn.channel(1), &["#"]);
    down.federate(json!({"uri": "amqp://guest:guest@/up"}));
    assert_eq!(set(json!({"uri": "amqp://guest:****@/up", "exchange": "other"})), 400);
    assert_eq!(set(json!({"uri": "amqp://guest:guest@/up"})), 204);
    assert!(down.await_links(1, "error")["error"].as_str().is_some_and(|it| it.contains("loopback_users")));
}
