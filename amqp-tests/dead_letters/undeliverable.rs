//! Confirmed messages that the broker cannot place are counted, logged and kept, and every exit of a message is counted.

use serde_json::{Value as Json, json};

use crate::support::call::Call;
use crate::support::setup::Dice;
use crate::support::wire::*;

const UNDELIVERABLE: &str = "warren_undeliverable_total";
const DROPPED: &str = "warren_undeliverable_dropped_total";

/// Prepares the declaration of a durable queue that dead-letters to the queue `to`.
fn dead_lettering<'c>(ch: Channel<'c>, queue: &str, to: &str) -> Call<'c> {
    ch.queue_declare(queue).durable().arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", to)
}

fn reject_one(ch: Channel<'_>, queue: &str) {
    ch.publish("", queue, queue).persistent().send();
    ch.reject(ch.get_soon(queue).tag).send();
}

/// Waits until a queue has counted one message for this reason, which it does after the message was stored.
fn await_kept(broker: &Broker, queue: &str, reason: &str) {
    HttpApi::of(broker).await_queue(queue, json!({"flow": {"left": {reason: 1}, "undeliverable": 1}}));
    broker.log_with(&["are kept", reason, queue]);
    assert_eq!(broker.metric(DROPPED), 0);
}

// behaviour 199
#[test]
fn each_failure_of_a_dead_letter_has_its_reason() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("misspelled").durable().arg("x-dead-letter-exchange", "missing").ok();
    dead_lettering(ch, "unbound", "missing").ok();
    ch.queue_declare("full").arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    dead_lettering(ch, "blocked", "full").ok();
    for (queue, reason) in
        [("misspelled", "no_exchange"), ("unbound", "no_route"), ("blocked", "target_full")]
    {
        reject_one(ch, queue);
        await_kept(&broker, queue, reason);
    }
    dead_lettering(ch, "loop", "loop").arg("x-message-ttl", 1).ok();
    ch.publish("", "loop", "m").persistent().send();
    await_kept(&broker, "loop", "cycle");
    ch.queue_declare("poisoned").durable().arg("x-queue-type", "quorum").arg("x-delivery-limit", 0).ok();
    ch.put("poisoned", "m");
    ch.reject(ch.get_soon("poisoned").tag).requeue().send();
    await_kept(&broker, "poisoned", "delivery_limit");
    assert_eq!(HttpApi::of(&broker).get("/queues").1.as_array().map(Vec::len), Some(6), "no internal queue");
}

#[test]
fn the_copy_for_a_full_queue_is_kept_although_others_have_theirs() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("source").durable().arg("x-dead-letter-exchange", "amq.fanout").ok();
    ch.queue_declare("full").arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    ch.queue_declare("audit").ok();
    ["full", "audit"].iter().for_each(|queue| drop(ch.queue_bind(queue, "amq.fanout", "").ok()));
    reject_one(ch, "source");
    await_kept(&broker, "source", "target_full");
    assert_eq!(ch.pull_all("audit"), ["source"]);
}

#[test]
fn a_full_queue_that_cannot_pass_a_dead_letter_on_returns_it_to_its_source() {
    let Some(broker) = Broker::own_with("[undeliverable]\nkeep = false\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    dead_lettering(ch, "full", "missing").arg("x-max-length", 1).arg("x-overflow", "reject-publish-dlx").ok();
    let source = dead_lettering(ch, "source", "full").arg("x-queue-type", "quorum");
    source.arg("x-dead-letter-strategy", "at-least-once").ok();
    ch.put("full", "first");
    reject_one(ch, "source");
    await_kept(&broker, "source", "target_full");
    assert_eq!([(); 2].map(|()| ch.pull_soon("full").text()), ["first", "source"]);
}

#[test]
fn waiting_messages_outlive_an_exchange_that_is_deleted_automatically() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    let declare = ch.exchange_declare("later", "x-delayed-message").durable().auto_delete();
    declare.arg("x-delayed-type", "fanout").arg("x-transaction-check-queue", "q").ok();
    ch.queue_bind("q", "later", "").ok();
    ch.confirm_select().ok();
    ch.publish("later", "", "delayed").persistent().header("x-delay", 3_600_000).send();
    let half = ch.publish("later", "", "half").persistent().header("x-transaction-id", "1");
    half.header("x-transaction-action", "prepare").send();
    assert_eq!(ch.confirms(1, 2), [true; 2]);
    ch.queue_unbind("q", "later", "").ok();
    assert_eq!(HttpApi::of(&broker).get("/exchanges/%2F/later").0, 404);
    broker.await_metric(UNDELIVERABLE, 2);
    broker.log_with(&["are kept", "source_deleted", "later"]);
    // The two former queues of the exchange delete themselves when they are empty.
    broker.await_metric("rabbitmq_queues_deleted_total", 2);
    assert_eq!(broker.metric(DROPPED), 0);
}

#[test]
fn transient_messages_and_those_that_users_drop_on_purpose_are_only_counted() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    dead_lettering(ch, "q", "missing").ok();
    ch.put("q", "transient");
    ch.reject(ch.get_soon("q").tag).send();
    broker.await_metric(DROPPED, 1);
    HttpApi::of(&broker).apply_policy(json!({"keep-undeliverable": false}));
    reject_one(ch, "q");
    HttpApi::of(&broker).await_queue("q", json!({"flow": {"undeliverable": 2}}));
    assert_eq!([UNDELIVERABLE, DROPPED].map(|name| broker.metric(name)), [1, 1], "no alert for the second");
    assert_eq!(broker.log_with(&["were dropped"]).matches("no_route").count(), 1, "one line per minute");
}

#[test]
fn the_oldest_undeliverable_messages_go_at_the_limits() {
    for (config, dropped) in [("bytes_max = 25000", 3), ("age_max_s = 1", 5)] {
        let Some(broker) = Broker::own_with(&format!("[undeliverable]\n{config}\n")) else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        dead_lettering(ch, "q", "missing").arg("x-message-ttl", 0).ok();
        (0..5).for_each(|_| ch.publish("", "q", [7; 10_000]).persistent().send());
        broker.await_metric(DROPPED, dropped);
        broker.log_with(&["the oldest undeliverable messages were dropped"]);
    }
}

// behaviour 361
#[test]
fn deaths_that_a_client_sends_along_are_no_cycle() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let [work, dead, wait, next] = ["work", "dead", "wait", "next"].map(unique);
    ch.queue_declare(&dead).scratch().ok();
    dead_lettering(ch, &work, &dead).scratch().arg("x-max-length", 1).ok();
    dead_lettering(ch, &wait, &next).scratch().arg("x-message-ttl", 1).ok();
    dead_lettering(ch, &next, &work).scratch().arg("x-message-ttl", 1).ok();
    ["first", "second"].iter().for_each(|body| ch.put(&work, body));
    let dead_letter = ch.pull_soon(&dead);
    assert_eq!(ch.pull_soon(&work).text(), "second");
    ch.publish("", &wait, "first").props(dead_letter.props).send();
    assert_eq!(ch.pull_soon(&work).props.deaths().len(), 3);
}

const QUEUES: i32 = 8;
/// Exits after which a message is in no queue and was not undeliverable.
const FINAL_EXITS: [&str; 9] = [
    "acknowledged",
    "no_ack",
    "expired",
    "rejected",
    "drop_head",
    "purged",
    "duplicate",
    "replaced",
    "rolled_back",
];

/// Declares queues with random limits and dead-letter routes, including cycles and missing targets. Returns for each
/// whether it dead-letters the publishes that it refuses.
fn declare_random_queues(ch: Channel<'_>, dice: &mut Dice) -> Vec<bool> {
    let declare = |number| {
        let name = format!("q{number}");
        let (mut call, route, limit) = (ch.queue_declare(&name).durable(), dice.below(5), dice.below(5));
        call = match route {
            0 => call,
            1 => call.arg("x-dead-letter-exchange", "missing"),
            _ => dead_lettering(ch, &name, &format!("q{}", dice.below(QUEUES + 1))),
        };
        if let Some(overflow) =
            ["drop-head", "reject-publish", "reject-publish-dlx"].get(limit.unsigned_abs() as usize)
        {
            call = call.arg("x-max-length", dice.below(4)).arg("x-overflow", *overflow);
        }
        match dice.below(4) {
            0 => call.arg("x-message-ttl", dice.below(20)),
            1 => call.arg("x-message-deduplication", true),
            _ => call.arg("x-delivery-limit", dice.below(2)),
        }
        .ok();
        ch.queue_bind(&name, "later", &name).ok();
        route > 0 && limit == 2
    };
    (0..QUEUES).map(declare).collect()
}

/// Sends messages on all ways into and out of the queues. Returns how many the broker has taken over.
fn run_random_steps(broker: &Broker, ch: Channel<'_>, dice: &mut Dice, passes_on: &[bool]) -> u64 {
    let (api, transactions) = (HttpApi::of(broker), ch.conn.channel(2));
    transactions.tx_select().ok();
    ch.confirm_select().ok();
    let mut accepted = 0;
    for step in 0..300 {
        let (number, id) = (dice.below(QUEUES), step.to_string());
        let (queue, key) = (format!("q{number}"), format!("q{}", dice.below(QUEUES + 1)));
        let later = || ch.publish("later", &key, "m").persistent();
        let half =
            |action| later().header("x-transaction-id", id.as_str()).header("x-transaction-action", action);
        match dice.below(12) {
            0..=3 => {
                let id = dice.below(6).to_string();
                ch.publish("", &queue, "m").persistent().header("x-deduplication-header", id.as_str()).send();
                accepted += u64::from(ch.confirm().acked || passes_on[number.unsigned_abs() as usize]);
            }
            4 => {
                later().header("x-delay", 1 + dice.below(20)).send();
                accepted += u64::from(ch.confirm().acked);
            }
            5 => {
                for action in ["prepare", if dice.below(3) == 0 { "rollback" } else { "commit" }] {
                    half(action).send();
                    assert!(ch.confirm().acked);
                }
                accepted += 1;
            }
            6 => {
                transactions.publish("", "shovelled", "m").persistent().send();
                transactions.tx_commit().ok();
                accepted += 1;
            }
            7 if number % 2 == 0 => drop(ch.queue_purge(&queue).ok()),
            7 => {
                api.job(
                    "/queues/%2F/inbox/messages/move",
                    &json!({"filter": {}, "destination_queue": queue}),
                );
            }
            8 => drop(ch.pull(&queue)),
            _ => match (ch.get(&queue), dice.below(3)) {
                (None, _) => {}
                (Some(got), 0) => ch.ack(got.tag).send(),
                (Some(got), 1) => ch.reject(got.tag).send(),
                (Some(got), _) => ch.reject(got.tag).requeue().send(),
            },
        }
    }
    accepted
}

/// Returns how many messages are in the queues or have left the broker, if the equation holds for each of them.
fn accounted_for(broker: &Broker) -> Option<u64> {
    let api = HttpApi::of(broker);
    let mut objects = api.get("/queues").1.as_array()?.clone();
    objects.push(api.get("/exchanges/%2F/later").1);
    let number = |value: &Json| value.as_u64().unwrap_or(0);
    let mut total = broker.metric(UNDELIVERABLE);
    for object in &objects {
        let (flow, present) = (&object["flow"], number(&object["messages"]));
        if number(&flow["entered"]) != present + flow["left"].as_object()?.values().map(number).sum::<u64>() {
            return None;
        }
        // The shovel acknowledges what it has passed on.
        if object["name"] != "shovelled" {
            total += present + FINAL_EXITS.iter().map(|exit| number(&flow["left"][exit])).sum::<u64>();
        }
    }
    Some(total)
}

// behaviour 362
#[test]
fn every_message_is_in_a_queue_or_has_left_for_a_counted_reason() {
    for seed in 0..8 {
        let Some(broker) = Broker::own() else { return };
        let (conn, mut dice) = (broker.connect(), Dice(seed));
        let ch = conn.channel(1);
        let later = ch.exchange_declare("later", "x-delayed-message").durable();
        later.arg("x-delayed-type", "direct").arg("x-transaction-check-queue", "checks").ok();
        ["shovelled", "inbox"].iter().for_each(|queue| drop(ch.queue_declare(queue).durable().ok()));
        let ends = json!({"src-uri": "amqp://", "src-queue": "shovelled", "dest-uri": "amqp://", "dest-queue": "inbox"});
        assert_eq!(HttpApi::of(&broker).put("/parameters/shovel/%2F/s", &json!({"value": ends})).0, 201);
        let passes_on = declare_random_queues(ch, &mut dice);
        let accepted = run_random_steps(&broker, ch, &mut dice, &passes_on);
        let what = format!("all {accepted} messages of seed {seed} to be accounted for");
        eventually(&what, || (accounted_for(&broker) == Some(accepted)).then_some(()));
        assert_eq!(broker.metric(DROPPED), 0, "seed {seed}");
    }
}
