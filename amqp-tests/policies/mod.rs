//! Policies, virtual hosts and limits: set through the HTTP API, and observed by a client.

mod alter;
mod exchanges;
mod limits;
mod queues;
mod restart;
mod scale;
mod storage;

use serde_json::{Value as Json, json};

use crate::support::waiting::response;
use crate::support::wire::*;

/// Sends a PUT request that must succeed.
#[track_caller]
fn put(broker: &Broker, path: &str, body: Json) {
    let (status, answer) = HttpApi::of(broker).put(path, &body);
    assert!((200..300).contains(&status), "{path}: {status} {answer}");
}

#[track_caller]
fn delete(broker: &Broker, path: &str) {
    let (status, answer) = HttpApi::of(broker).delete(path);
    assert_eq!(status, 204, "{path}: {answer}");
}

fn get(broker: &Broker, path: &str) -> Json {
    HttpApi::of(broker).get(path).1
}

/// Sets the policy `p` in the default vhost.
#[track_caller]
fn set_policy(broker: &Broker, pattern: &str, definition: Json) {
    put(broker, "/policies/%2F/p", json!({"pattern": pattern, "definition": definition}));
}

#[track_caller]
fn clear_policy(broker: &Broker) {
    delete(broker, "/policies/%2F/p");
}

/// Publishes each word as a message, and expects an ack for each.
#[track_caller]
fn publish(ch: Channel<'_>, queue: &str, words: &str) {
    for word in words.split(' ') {
        assert_eq!(response(ch, ch.publish("", queue, word)), "ack", "{word}");
    }
}

fn is_nacked(ch: Channel<'_>, queue: &str, body: &str) -> bool {
    ch.put(queue, body);
    !ch.confirm().acked
}
