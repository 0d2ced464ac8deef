//! Ways to messages that `access_table` cannot try with single requests: traces, topic permissions, and revoked permissions.

use serde_json::json;

use crate::support::waiting::{self, HOUR_MS, acked};
use crate::support::wire::*;

/// Gives the user `ann` this permission to read, and all others.
fn let_ann_read(broker: &Broker, pattern: &str) -> HttpApi {
    let api = HttpApi::of(broker);
    if api.get("/users/ann").0 == 404 {
        assert_eq!(api.put("/users/ann", &json!({"password": "pw", "tags": "management"})).0, 201);
    }
    assert!(
        api.put("/permissions/%2F/ann", &json!({"configure": ".*", "write": ".*", "read": pattern})).0 < 300
    );
    api.with_login("ann", "pw")
}

#[test]
fn traces_need_the_permission_to_read_everything_and_lack_private_messages() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    api.apply_policy(json!({"trace": true}));
    assert_eq!(api.put("/vhosts/%2F", &json!({"tracing": true})).0, 204);
    let ann = let_ann_read(&broker, r"^(amq|warren)\.");
    let anns =
        Dial { user: "ann".to_owned(), password: "pw".to_owned(), ..Dial::to(broker.address()) }.open();
    let copies = anns.channel(1).temp_queue();
    for (number, exchange) in [(2, "amq.rabbitmq.trace"), (3, "amq.rabbitmq.log")] {
        anns.channel(number).queue_bind(&copies, exchange, "#").expect_close(403, (50, 20), "...read access");
    }
    assert_eq!(ann.get("/queues/%2F/warren.trace/messages").0, 401);

    let_ann_read(&broker, ".*");
    let (ch, watcher) = (waiting::confirming(&conn, 1), anns.channel(4));
    watcher.queue_bind(&copies, "amq.rabbitmq.trace", "#").ok();
    ch.queue_declare("own").exclusive().ok();
    ch.queue_declare("shared").ok();
    for (queue, text) in [("own", "private"), ("shared", "public")] {
        acked(
            ch,
            ch.publish("", queue, text).props(Props { message_id: Some(text.into()), ..Props::default() }),
        );
        ch.pull_soon(queue);
    }
    assert_eq!([(); 2].map(|()| watcher.pull_soon(&copies).text()), ["public", "public"]);
    let entries = eventually("the entries of the last delivery", || {
        let entries = ann.get("/queues/%2F/warren.trace/messages").1.to_string();
        (entries.matches("delivered").count() >= 2).then_some(entries)
    });
    assert!(entries.contains("public") && !entries.contains("private"), "{entries}");
}

#[test]
fn topic_permissions_apply_to_delayed_messages() {
    let Some(broker) = Broker::own() else { return };
    let (conn, ann) = (broker.connect(), let_ann_read(&broker, ".*"));
    let ch = waiting::confirming(&conn, 1);
    ch.exchange_declare("later", "x-delayed-message").arg("x-delayed-type", "topic").ok();
    for key in ["others", "anns"] {
        acked(ch, ch.publish("later", key, key).header("x-delay", HOUR_MS));
    }
    let topics = json!({"exchange": "later", "write": ".*", "read": "^anns$"});
    assert_eq!(HttpApi::of(&broker).put("/topic-permissions/%2F/ann", &topics).0, 201);
    let (_, page) = ann.get("/exchanges/%2F/later/delayed");
    assert_eq!(json!([page["scanned"], page["messages"][0]["payload"]]), json!([1, "anns"]));
    let guess = json!({"filter": {"text": "others"}, "dry_run": true});
    assert_eq!(ann.job("/exchanges/%2F/later/delayed/delete", &guess)["matched"], 0);

    // Both arguments would bring the messages with other keys to a queue of her choice.
    ch.exchange_delete("later").ok();
    let anns =
        Dial { user: "ann".to_owned(), password: "pw".to_owned(), ..Dial::to(broker.address()) }.open();
    for (number, argument) in [(1, "x-transaction-check-queue"), (2, "alternate-exchange")] {
        let declare = anns.channel(number).exchange_declare("later", "topic").arg(argument, "hers");
        declare.expect_close(403, (40, 10), "...read access");
        let declared = json!({"type": "topic", "arguments": {argument: "hers"}});
        assert_eq!(ann.put("/exchanges/%2F/later", &declared).0, 401);
    }
}

#[test]
fn a_job_ends_when_its_user_loses_the_permission() {
    let Some(broker) = Broker::own() else { return };
    let (conn, ann) = (broker.connect(), let_ann_read(&broker, ".*"));
    let ch = conn.channel(1);
    ch.queue_declare("from").ok();
    ch.queue_declare("to").ok();
    (0..1000).for_each(|_| ch.put("from", "text"));
    ch.await_ready("from", 1000);
    let request = json!({"filter": {}, "destination_queue": "to", "rate": 10});
    let (status, job) = ann.post("/queues/%2F/from/messages/copy", &request);
    assert_eq!(status, 201, "{job}");
    let_ann_read(&broker, "^to$");
    let path = format!("/jobs/{}", job["id"].as_str().expect("an ID"));
    let job = eventually("the job to end", || Some(ann.get(&path).1).filter(|job| job["state"] != "running"));
    assert!(job["state"] == "failed" && job["reason"].to_string().contains("read access"), "{job}");
}
