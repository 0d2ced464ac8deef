//! Listing, retrying, moving and deleting undeliverable messages, and the automatic retry of at-least-once dead letters.

use std::time::Duration;

use serde_json::{Value as Json, json};

use crate::support::program::warren;
use crate::support::waiting::{bind_new, delayed_exchange};
use crate::support::wire::*;

const MESSAGES: &str = "/undeliverable/%2F/messages";

/// Publishes persistent messages to a queue, and rejects them.
fn reject(ch: Channel<'_>, queue: &str, bodies: &[&str]) {
    for body in bodies {
        ch.publish("", queue, body).persistent().send();
        ch.reject(ch.get_soon(queue).tag).send();
    }
}

fn declare_source(ch: Channel<'_>, queue: &str, exchange: &str) {
    ch.queue_declare(queue).durable().arg("x-dead-letter-exchange", exchange).ok();
}

fn declare_at_least_once(ch: Channel<'_>, queue: &str, exchange: &str) {
    ch.queue_declare(queue)
        .durable()
        .arg("x-queue-type", "quorum")
        .arg("x-overflow", "reject-publish")
        .arg("x-dead-letter-strategy", "at-least-once")
        .arg("x-dead-letter-exchange", exchange)
        .ok();
}

/// Waits until the groups have these sources, reasons and counts, and returns them.
fn await_groups(api: &HttpApi, expected: &[(&str, &str, u64)]) -> Json {
    eventually(&format!("the groups {expected:?}"), || {
        let (_, groups) = api.get("/undeliverable");
        let found: Vec<_> =
            groups.as_array()?.iter().map(|g| json!([g["source"], g["reason"], g["count"]])).collect();
        (json!(found) == json!(expected)).then_some(groups)
    })
}

/// Retries all messages. Returns the numbers of those that have arrived and failed, and the reason.
fn retry(api: &HttpApi) -> (u64, u64, String) {
    let job = api.job(&format!("{MESSAGES}/retry"), &json!({"filter": {}}));
    assert_eq!(job["state"], "finished", "{job}");
    let number = |name: &str| job[name].as_u64().expect("a number");
    (number("done"), number("failed"), job["reason"].as_str().unwrap_or_default().to_owned())
}

#[test]
fn a_vhost_without_undeliverable_messages_has_empty_lists() {
    let Some(broker) = Broker::own() else { return };
    let api = HttpApi::of(&broker);
    assert_eq!(api.get("/undeliverable/%2F"), (200, json!([])));
    assert_eq!(api.get(MESSAGES).1["messages"], json!([]));
    assert_eq!(api.get("/undeliverable/%2F/at-least-once").1["messages"], json!([]));
    assert_eq!(retry(&api), (0, 0, String::new()));
    assert_eq!(api.get("/undeliverable/absent").0, 404);
    assert_eq!(api.get("/undeliverable/absent/messages").0, 404);
    broker.connect().channel(1).queue_declare("plain").durable().ok();
    let by_reason = json!({"filter": {"reason": "no_route"}});
    assert_eq!(api.post("/queues/%2F/plain/messages/delete", &by_reason).0, 400);
}

#[test]
fn undeliverable_messages_are_grouped_searched_moved_and_deleted() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare_source(ch, "mail", "amq.direct");
    declare_source(ch, "orders", "missing");
    reject(ch, "mail", &["m"]);
    reject(ch, "orders", &["a", "b"]);
    let groups = await_groups(&api, &[("mail", "no_route", 1), ("orders", "no_exchange", 2)]);
    let group = &groups[1];
    let shown = json!([
        group["vhost"],
        group["exchange"],
        group["routing_key"],
        group["at_least_once"],
        group["is_complete"]
    ]);
    assert_eq!(shown, json!(["/", "missing", "orders", false, true]));
    assert!(group["remedy"].to_string().contains("declare it"), "{group}");

    let (_, page) = api.get(&format!("{MESSAGES}?reason=no_route"));
    let message = &page["messages"][0];
    assert_eq!(
        json!([page["scanned"], message["payload"], message["undeliverable"]["source"]]),
        json!([1, "m", "mail"])
    );
    ch.queue_declare("parked").durable().ok();
    let one = json!({"filter": {"source": "orders", "text": "b"}, "destination_queue": "parked"});
    assert_eq!(api.job(&format!("{MESSAGES}/move"), &one)["done"], 1);
    let moved = ch.pull_soon("parked");
    assert_eq!((moved.text(), moved.props.deaths().len()), ("b".to_owned(), 1));
    assert_eq!(api.job(&format!("{MESSAGES}/delete"), &json!({"filter": {"source": "mail"}}))["done"], 1);
    await_groups(&api, &[("orders", "no_exchange", 1)]);
}

#[test]
fn a_retry_uses_the_corrected_policy_and_leaves_messages_that_still_fail() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    // More messages than the number of failures that ends other jobs.
    let hopeless = 1600;
    ch.queue_declare("hopeless")
        .durable()
        .arg("x-dead-letter-exchange", "missing")
        .arg("x-message-ttl", 0)
        .ok();
    (0..hopeless).for_each(|_| ch.publish("", "hopeless", "h").persistent().send());
    await_groups(&api, &[("hopeless", "no_exchange", hopeless)]);
    api.apply_policy(json!({"dead-letter-exchange": "misspelled", "dead-letter-routing-key": "wrong"}));
    ch.queue_declare("orders").durable().ok();
    reject(ch, "orders", &["a", "b"]);
    await_groups(&api, &[("hopeless", "no_exchange", hopeless), ("orders", "no_exchange", 2)]);
    assert_eq!(retry(&api), (0, hopeless + 2, "no exchange 'misspelled' in vhost '/'".to_owned()));

    ch.exchange_declare("dead", "direct").internal().ok();
    ch.queue_declare("graveyard").durable().ok();
    ch.queue_bind("graveyard", "dead", "orders").ok();
    api.apply_policy(json!({"dead-letter-exchange": "dead"}));
    assert_eq!(retry(&api), (2, hopeless, "no exchange 'missing' in vhost '/'".to_owned()));
    assert_eq!(ch.pull_all("graveyard"), ["a", "b"]);
    await_groups(&api, &[("hopeless", "no_exchange", hopeless)]);
}

#[test]
fn a_retry_gives_the_copy_for_a_deleted_queue_to_no_other() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare_source(ch, "orders", "amq.fanout");
    bind_new(ch, "roomy", "classic", "amq.fanout");
    ch.queue_declare("full").durable().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    ch.queue_bind("full", "amq.fanout", "").ok();
    reject(ch, "orders", &["a"]);
    api.await_queue("orders", json!({"flow": {"undeliverable": 1}}));
    ch.queue_delete("full").ok();
    assert_eq!(retry(&api), (0, 1, "no queue 'full' in vhost '/'".to_owned()));
    ch.queue_declare("full").durable().ok();
    assert_eq!(retry(&api), (1, 0, String::new()));
    assert_eq!([ch.pull_all("roomy"), ch.pull_all("full")], [["a"], ["a"]]);
}

#[test]
fn a_retry_delivers_a_delayed_message_only_when_it_is_due() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    delayed_exchange(ch, "later").auto_delete().ok();
    ch.publish("later", "key", "due").persistent().header("x-delay", 1).send();
    await_groups(&api, &[("later", "no_route", 1)]);
    bind_new(ch, "target", "classic", "later");
    ch.confirm_select().ok();
    ch.publish("later", "key", "early").persistent().header("x-delay", 3_600_000).send();
    assert_eq!(ch.confirms(1, 1), [true]);
    ch.queue_unbind("target", "later", "key").ok();
    await_groups(&api, &[("later", "no_route", 1), ("later", "source_deleted", 1)]);
    delayed_exchange(ch, "later").ok();
    ch.queue_bind("target", "later", "key").ok();
    let (done, failed, reason) = retry(&api);
    assert!((done, failed) == (1, 1) && reason.contains("delay"), "{done} {failed} {reason}");
    assert_eq!(ch.pull_all("target"), ["due"]);
}

#[test]
fn users_see_and_change_only_messages_whose_source_they_may_read() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    for queue in ["ann.orders", "secret"] {
        declare_source(ch, queue, "dead");
        reject(ch, queue, &[queue]);
    }
    await_groups(&api, &[("ann.orders", "no_exchange", 1), ("secret", "no_exchange", 1)]);
    ch.exchange_declare("dead", "fanout").ok();
    bind_new(ch, "graveyard", "classic", "dead");
    assert_eq!(api.put("/users/ann", &json!({"password": "pw", "tags": "management"})).0, 201);
    let permit = |write: &str| {
        api.put("/permissions/%2F/ann", &json!({"configure": "", "write": write, "read": "^ann"}))
    };
    permit("^ann");
    let ann = HttpApi::of(&broker).with_login("ann", "pw");

    await_groups(&ann, &[("ann.orders", "no_exchange", 1)]);
    let forged = json!({"filter": {"requester": {"name": "guest"}}});
    let (_, page) = ann.post(&format!("{MESSAGES}/search"), &forged);
    assert_eq!(json!([page["scanned"], page["messages"][0]["payload"]]), json!([1, "ann.orders"]));
    let (done, failed, reason) = retry(&ann);
    assert!((done, failed) == (0, 1) && reason.contains("write access to exchange 'dead'"), "{reason}");
    let to_queue = json!({"filter": {}, "destination_queue": "graveyard"});
    assert_eq!(ann.post(&format!("{MESSAGES}/move"), &to_queue).0, 403);
    permit("^dead$");
    assert_eq!(retry(&ann), (1, 0, String::new()));
    let deleted = ann.job(&format!("{MESSAGES}/delete"), &forged);
    assert_eq!(json!([deleted["done"], deleted["total"], deleted["filter"]]), json!([0, 0, {}]));
    await_groups(&api, &[("secret", "no_exchange", 1)]);
    let other = api.job(&format!("{MESSAGES}/delete"), &json!({"filter": {"source": "secret"}}));
    assert_eq!(ann.get(&format!("/jobs/{}", other["id"].as_str().expect("an id"))).0, 404);
}

#[test]
fn at_least_once_dead_letters_arrive_by_themselves_and_once_in_each_target() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    declare_at_least_once(conn.channel(1), "payments", "dead");
    reject(conn.channel(2), "payments", &["a", "b"]);
    let groups = await_groups(&HttpApi::of(&broker), &[("payments", "no_exchange", 2)]);
    assert_eq!(groups[0]["at_least_once"], true);
    conn.close();
    broker.terminate();
    assert!(broker.await_end());
    broker.restart();

    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    // Both targets appear at once, behind another exchange.
    ch.exchange_declare("both", "fanout").ok();
    bind_new(ch, "roomy", "classic", "both");
    ch.queue_declare("small").durable().arg("x-max-length", 1).arg("x-overflow", "reject-publish").ok();
    ch.queue_bind("small", "both", "").ok();
    ch.exchange_declare("dead", "fanout").ok();
    ch.exchange_bind("both", "dead", "").ok();
    await_groups(&api, &[("payments", "target_full", 1)]);
    // Further retries must not repeat the message for the queue that has it.
    std::thread::sleep(Duration::from_millis(2500));
    assert_eq!([ch.pull_soon("small").text(), ch.pull_soon("small").text()], ["a", "b"]);
    await_groups(&api, &[]);
    assert_eq!(ch.pull_all("roomy"), ["a", "b"]);
    assert_eq!(api.get("/jobs").1, json!([]));
}

#[test]
fn an_at_least_once_dead_letter_keeps_its_guarantee_through_a_delayed_exchange() {
    let Some(broker) = Broker::own_with("[undeliverable]\nkeep = false\n") else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    delayed_exchange(ch, "later").ok();
    declare_at_least_once(ch, "payments", "later");
    ch.publish("later", "", "published").persistent().header("x-delay", 1).send();
    ch.publish("", "payments", "dead").header("x-delay", 1).send();
    ch.reject(ch.get_soon("payments").tag).send();
    broker.await_metric("warren_undeliverable_total", 2);
    assert_eq!(await_groups(&api, &[("later", "no_route", 1)])[0]["at_least_once"], true);
    bind_new(ch, "again", "classic", "later");
    assert_eq!(ch.pull_soon("again").text(), "dead");
}

#[test]
fn an_at_least_once_dead_letter_outlives_an_auto_delete_exchange_that_keeps_nothing() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    api.apply_policy(json!({"keep-undeliverable": false}));
    delayed_exchange(ch, "later").auto_delete().ok();
    bind_new(ch, "again", "classic", "later");
    declare_at_least_once(ch, "payments", "later");
    ch.publish("later", "", "published").persistent().header("x-delay", 3_600_000).send();
    ch.publish("", "payments", "dead").header("x-delay", 3_600_000).send();
    ch.reject(ch.get_soon("payments").tag).send();
    api.await_queue("payments", json!({"flow": {"left": {"dead_lettered": 1}}}));
    ch.queue_unbind("again", "later", "key").ok();
    assert_eq!(await_groups(&api, &[("later", "source_deleted", 1)])[0]["at_least_once"], true);
}

#[test]
fn an_at_least_once_dead_letter_in_a_cycle_waits_for_a_queue_outside_it() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.exchange_declare("dead", "fanout").ok();
    declare_at_least_once(ch, "ring", "dead");
    ch.queue_bind("ring", "dead", "").ok();
    ch.publish("", "ring", "a").persistent().expiration("1").send();
    await_groups(&api, &[("ring", "cycle", 1)]);
    bind_new(ch, "outside", "classic", "dead");
    assert_eq!(ch.pull_soon("outside").text(), "a");
    await_groups(&api, &[]);
    assert_eq!(ch.counts("ring").0, 0);
}

#[test]
fn the_command_line_lists_retries_moves_and_deletes() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare_source(ch, "orders", "dead");
    reject(ch, "orders", &["a", "b", "c"]);
    await_groups(&api, &[("orders", "no_exchange", 3)]);
    let run = |line: &str| {
        warren(&broker, &["undeliverable"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
    };
    let listed = run("list").expect_success().out;
    assert!(listed.contains("no_exchange") && listed.contains("the exchange does not exist"), "{listed}");
    assert_eq!(run("list --source other --output json").json(), json!([]));
    assert_eq!(run("list --messages --source orders --output json").json()[2]["payload"], "c");
    let failed = run("retry --yes");
    assert!(failed.code != 0 && failed.err.contains("no exchange 'dead'"), "{}", failed.err);
    ch.exchange_declare("dead", "fanout").ok();
    bind_new(ch, "graveyard", "classic", "dead");
    run("delete --text a --yes").expect_success();
    run("move graveyard --text c --reason no_exchange --yes").expect_success();
    run("retry --source orders --yes").expect_success();
    assert_eq!(ch.pull_all("graveyard"), ["c", "b"]);
}
