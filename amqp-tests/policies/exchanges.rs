//! Policies for exchanges.

use serde_json::json;

use super::{clear_policy, get, set_policy};
use crate::support::waiting::{acked, confirming};
use crate::support::wire::*;

#[test]
fn a_policy_sets_the_alternate_exchange_immediately() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    ch.queue_bind("q", "amq.fanout", "").ok();
    ch.exchange_declare("e", "direct").ok();
    acked(ch, ch.publish("e", "k", "lost"));
    set_policy(&broker, "^e$", json!({"alternate-exchange": "amq.fanout"}));
    acked(ch, ch.publish("e", "k", "found"));
    assert_eq!(ch.pull_all("q"), ["found"], "the channel must not use its cached empty route");
    assert_eq!(get(&broker, "/exchanges/%2F/e")["policy"], "p");
    clear_policy(&broker);
    acked(ch, ch.publish("e", "k", "lost"));
    assert!(ch.pull("q").is_none());
    assert!(get(&broker, "/exchanges/%2F/e")["policy"].is_null());
}

#[test]
fn queue_settings_do_not_affect_exchanges() {
    let Some(broker) = Broker::own() else { return };
    set_policy(&broker, r"^amq\.direct$", json!({"max-length": 1}));
    assert_eq!(get(&broker, "/exchanges/%2F/amq.direct")["policy"], "p");
    assert!(get(&broker, "/exchanges/%2F/amq.topic")["policy"].is_null());
}
