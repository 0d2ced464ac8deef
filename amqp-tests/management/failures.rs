//! The record of client failures: its entries, and the users that see them.

use serde_json::json;

use crate::support::mqtt::Connect;
use crate::support::program::warren;
use crate::support::stomp::Stomp;
use crate::support::waiting::confirming;
use crate::support::wire::*;

/// Returns the reason, object and count of each entry.
fn entries(api: &HttpApi) -> Vec<String> {
    let rows = api.get("/failures").1;
    let rows = rows.as_array().into_iter().flatten();
    let mut lines: Vec<_> = rows
        .map(|it| format!("{} {} {}", it["reason"], it["object"]["name"], it["count"]).replace('"', ""))
        .collect();
    lines.sort();
    lines
}

#[test]
fn failures_are_grouped_and_shown_to_those_that_may_see_their_clients() {
    let Some(broker) = Broker::own() else { return };
    let api = HttpApi::of(&broker);
    for (user, vhost) in [("ann", "%2F"), ("bob", "%2F"), ("eve", "other")] {
        api.put(&format!("/vhosts/{vhost}"), &json!({}));
        api.put(&format!("/users/{user}"), &json!({"password": "guest", "tags": "management"}));
        api.put(
            &format!("/permissions/{vhost}/{user}"),
            &json!({"configure": "^q$", "write": ".*", "read": ".*"}),
        );
    }
    let dial = Dial { user: "ann".to_owned(), ..Dial::to(broker.address()) };
    let (_silent, stranger) = (Dial { heartbeat_s: 1, ..dial.clone() }.open(), dial.tcp());
    stranger.raw(b"GET / HTTP/1.1");
    let _outdated = Dial { password: "old".to_owned(), ..dial.clone() }.send_start_ok();
    let conn = dial.open();
    for number in 1..=3 {
        let ch = conn.channel(number);
        ch.publish("ordrs", "", "").send();
        ch.expect_close(404, (60, 40), "NOT_FOUND...");
    }
    conn.channel(4).queue_declare("foreign").expect_close(403, (50, 10), "ACCESS_REFUSED...");
    let ch = confirming(&conn, 5);
    ch.queue_declare("q").arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    ch.publish("", "q", "").send();
    assert!(!ch.confirm().acked);
    ch.queue_declare("q").expect_close(406, (50, 10), "PRECONDITION_FAILED...");

    eventually("all entries", || (entries(&api).len() >= 7).then_some(()));
    let own = [
        "access_refused foreign 1",
        "missed_heartbeats null 1",
        "not_found ordrs 3",
        "precondition_failed q 1",
        "publish_refused q 1",
    ];
    assert_eq!(entries(&HttpApi::of(&broker).with_login("ann", "guest")), own);
    assert_eq!(entries(&HttpApi::of(&broker).with_login("bob", "guest")), ["publish_refused q 1"]);
    assert_eq!(entries(&HttpApi::of(&broker).with_login("eve", "guest")), [""; 0]);
    let of_strangers: Vec<_> = entries(&api).into_iter().filter(|entry| !own.contains(&&**entry)).collect();
    assert_eq!(of_strangers, ["login_refused null 1", "other_protocol null 1"]);
    let shown = warren(&broker, &["failures", "--reason=not_found"]).expect_success().out;
    assert!(shown.contains("no exchange 'ordrs'") && !shown.contains("foreign"), "{shown}");
}

#[test]
fn only_readers_see_the_parts_of_messages_in_failures() {
    let Some(broker) = Broker::temporary() else { return };
    let api = HttpApi::of(&broker);
    api.put("/users/watcher", &json!({"password": "guest", "tags": "monitoring"}));
    api.put("/topic-permissions/%2F/guest", &json!({"exchange": "amq.topic", "write": "^$", "read": ".*"}));
    let [refused, invalid] = ["secret-refused-will", "secret-invalid-will/#"]
        .map(|topic| Connect { will: Some((topic, 0)), ..Connect::clean("") });
    assert!(refused.dial(broker.port("MQTT")).is_err());
    // An invalid packet gets no `CONNACK`.
    let _invalid = invalid.send(broker.port("MQTT"));
    // A client that leaves out the length of a binary body sends the rest of it as a frame.
    let mut stomp = Stomp::open(broker.port("STOMP"));
    stomp.send("secret-body", b"");
    stomp.expect("ERROR");
    let secrets = |api: &HttpApi| api.get("/failures").1.to_string().matches("secret-").count();
    api.put("/topic-permissions/%2F/guest", &json!({"exchange": "amq.topic", "write": ".*", "read": ".*"}));
    eventually("all entries", || (secrets(&api) >= 3).then_some(()));
    let watcher = HttpApi::of(&broker).with_login("watcher", "guest");
    assert_eq!((entries(&watcher), secrets(&watcher)), (entries(&api), 0));
}
