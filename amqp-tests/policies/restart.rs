//! Policies, virtual hosts and limits after a restart and after a crash.

use serde_json::json;

use super::{clear_policy, delete, get, is_nacked, publish, put, set_policy};
use crate::support::waiting::confirming;
use crate::support::wire::*;

fn check_settings_survive(end: fn(&mut Broker)) {
    let Some(mut broker) = single_node(Broker::own) else { return };
    broker.connect().channel(1).queue_declare("q").durable().ok();
    set_policy(&broker, "^q$", json!({"max-length": 2, "overflow": "reject-publish"}));
    put(&broker, "/policies/%2F/deleted", json!({"pattern": "", "definition": {"max-length": 1}}));
    delete(&broker, "/policies/%2F/deleted");
    put(&broker, "/operator-policies/%2F/op", json!({"pattern": "^q$", "definition": {"max-length": 1}}));
    put(
        &broker,
        "/vhosts/v",
        json!({"description": "for tests", "tags": "a,b", "default_queue_type": "quorum"}),
    );
    put(&broker, "/user-limits/guest/max-connections", json!({"value": 4}));
    put(&broker, "/user-limits/guest/max-channels", json!({"value": 5}));
    put(&broker, "/vhost-limits/v/max-connections", json!({"value": 6}));
    put(&broker, "/vhost-limits/v/max-queues", json!({"value": 7}));

    end(&mut broker);
    broker.restart();
    assert_eq!(get(&broker, "/policies?columns=name"), json!([{"name": "p"}]));
    assert_eq!(get(&broker, "/operator-policies?columns=name"), json!([{"name": "op"}]));
    let vhost = get(&broker, "/vhosts/v");
    assert_eq!([&vhost["description"], &vhost["default_queue_type"]], ["for tests", "quorum"]);
    assert_eq!(vhost["tags"], json!(["a", "b"]));
    assert_eq!(
        get(&broker, "/user-limits/guest")[0]["value"],
        json!({"max-connections": 4, "max-channels": 5})
    );
    assert_eq!(get(&broker, "/vhost-limits/v")[0]["value"], json!({"max-connections": 6, "max-queues": 7}));
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    publish(ch, "q", "1");
    assert!(is_nacked(ch, "q", "2"), "the operator policy applies");
    clear_policy(&broker);
    delete(&broker, "/operator-policies/%2F/op");
    publish(ch, "q", "3");
    assert_eq!(ch.counts("q").0, 2, "without policies only the declaration applies");
}

#[test]
fn settings_survive_a_restart() {
    check_settings_survive(|broker| {
        broker.terminate();
        assert!(broker.await_end());
    });
}

#[test]
fn settings_survive_a_crash() {
    check_settings_survive(Broker::kill);
}
