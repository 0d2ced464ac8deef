//! Browsing, moving and redriving messages of a queue whose leader is on another node, also while that node
//! is killed.

use std::collections::BTreeMap;
use std::time::Duration;

use lapin::options::{BasicGetOptions, BasicPublishOptions, BasicRejectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::declarations::{declare, open};
use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use super::rounds;

const MESSAGES: usize = 6000;

async fn publish(channel: &Channel, queue: &str, count: usize, properties: BasicProperties) {
    let mut confirms = Vec::with_capacity(count);
    for number in 0..count {
        let (options, body) = (BasicPublishOptions::default(), number.to_string());
        let properties = properties.clone().with_delivery_mode(2);
        let published =
            channel.basic_publish("".into(), queue.into(), options, body.as_bytes(), properties).await;
        confirms.push(published.expect("it can be published"));
    }
    for confirm in confirms {
        assert!(confirm.await.expect("it is confirmed").is_ack());
    }
}

/// Returns the index of the node that leads a queue, as reported by this node.
pub(super) fn leader_index(api: &HttpApi, queue: &str) -> Option<usize> {
    let (_, shown) = api.get(&format!("/queues/%2F/{queue}"));
    let name = shown["leader"].as_str()?;
    name.strip_prefix("node")?.parse::<usize>().ok()?.checked_sub(1)
}

/// Returns the API of a node that does not lead the queue, and the index of its leader.
fn follower_api(nodes: &Nodes, queue: &str) -> (HttpApi, usize) {
    let addresses = nodes.management();
    eventually("a leader", || {
        let leader_index = leader_index(&HttpApi::at(&addresses[0]), queue)?;
        Some((HttpApi::at(&addresses[(leader_index + 1) % addresses.len()]), leader_index))
    })
}

pub(super) fn await_job(api: &HttpApi, job: &Value) -> Value {
    let id = job["id"].as_str().expect("an id").to_owned();
    eventually("the job to end", || {
        let (status, job) = api.get(&format!("/jobs/{id}"));
        (status == 200 && job["state"] != "running").then_some(job)
    })
}

#[test]
fn messages_are_browsed_and_redriven_through_a_follower() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let (_connection, channel) = runtime.block_on(open(&nodes.addresses()[0]));
    nodes.await_healthy();
    runtime.block_on(async {
        declare(&channel, "dead").await;
        let text = |text: &str| AMQPValue::LongString(text.into());
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), text("quorum"));
        arguments.insert("x-dead-letter-exchange".into(), text(""));
        arguments.insert("x-dead-letter-routing-key".into(), text("dead"));
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        channel.queue_declare("alive".into(), options, arguments).await.expect("a queue");
        publish(&channel, "alive", 20, BasicProperties::default().with_expiration("1".into())).await;
    });
    let (api, _) = follower_api(&nodes, "dead");
    let page = eventually("all messages to expire", || {
        let (status, page) = api.get("/queues/%2F/dead/messages");
        assert_eq!(status, 200, "{page}");
        (page["messages"].as_array().map(Vec::len) == Some(20)).then_some(page)
    });
    assert_eq!(page["messages"][19]["payload"], "19");
    let search = json!({"filter": {"text": "1"}});
    let (status, found) = api.request("POST", "/queues/%2F/dead/messages/search", &search);
    assert_eq!((status, found["messages"].as_array().map(Vec::len)), (200, Some(11)), "{found}");
    let (status, job) = api.request("POST", "/queues/%2F/dead/messages/redrive", &json!({"filter": {}}));
    assert_eq!(status, 201, "{job}");
    let job = await_job(&api, &job);
    assert_eq!((&job["state"], &job["done"]), (&json!("finished"), &json!(20)), "{job}");
    let (_, page) = api.get("/queues/%2F/alive/messages");
    assert_eq!(page["messages"].as_array().map(Vec::len), Some(20));
}

#[test]
fn undeliverable_messages_are_listed_and_retried_through_every_node() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let (_connection, channel) = runtime.block_on(open(&nodes.addresses()[0]));
    nodes.await_healthy();
    for strategy in ["at-most-once", "at-least-once"] {
        let mut arguments = FieldTable::default();
        for (name, value) in [
            ("x-queue-type", "quorum"),
            ("x-overflow", "reject-publish"),
            ("x-dead-letter-strategy", strategy),
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", "dead"),
        ] {
            arguments.insert(name.into(), AMQPValue::LongString(value.into()));
        }
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        runtime.block_on(channel.queue_declare(strategy.into(), options, arguments)).expect("a queue");
        runtime.block_on(publish(
            &channel,
            strategy,
            3,
            BasicProperties::default().with_expiration("1".into()),
        ));
    }
    let apis: Vec<_> = nodes.management().iter().map(|address| HttpApi::at(address)).collect();
    for api in &apis {
        eventually("both groups", || {
            let (_, groups) = api.get("/undeliverable");
            (groups[0]["count"] == 3 && groups[1]["count"] == 3).then_some(())
        });
    }
    runtime.block_on(declare(&channel, "dead"));
    let await_dead = |api: &HttpApi, count: usize| {
        eventually("the dead letters", || {
            let (_, page) = api.get("/queues/%2F/dead/messages");
            (page["messages"].as_array().map(Vec::len) == Some(count)).then_some(())
        });
    };
    apis.iter().for_each(|api| await_dead(api, 3));
    for api in &apis {
        let (status, job) =
            api.request("POST", "/undeliverable/%2F/messages/retry", &json!({"filter": {}, "limit": 1}));
        assert_eq!(status, 201, "{job}");
        assert_eq!(await_job(api, &job)["done"], 1);
    }
    await_dead(&apis[0], 6);
}

#[test]
#[ignore = "long"]
fn moving_messages_loses_none_when_the_leader_is_killed() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let (connection, channel) = runtime.block_on(open(&nodes.addresses()[0]));
    nodes.await_healthy();
    runtime.block_on(async {
        declare(&channel, "here").await;
        declare(&channel, "there").await;
        publish(&channel, "here", MESSAGES, BasicProperties::default()).await;
    });
    drop((connection, channel));
    for round in 0..rounds() * 4 {
        let (api, leader) = follower_api(&nodes, "here");
        let body = json!({"filter": {}, "destination_queue": "there", "limit": 1200});
        let job = eventually("a job", || {
            let (status, job) = api.request("POST", "/queues/%2F/here/messages/move", &body);
            (status == 201).then_some(job)
        });
        let runner = (0..3).find(|index| job["node"] == format!("node{}", index + 1)).expect("a node");
        // The node that was restarted last may have taken the group back in the meantime.
        assert!(runner == leader || Some(runner) == leader_index(&api, "here"), "the leader runs the job");
        std::thread::sleep(Duration::from_millis(5 + 15 * round as u64));
        nodes.kill(runner);
        nodes.start_node(runner);
        nodes.await_healthy();
    }
    let mut counts = BTreeMap::new();
    let mut moved = 0;
    runtime.block_on(async {
        let (_connection, channel) = open(&nodes.addresses()[1]).await;
        for queue in ["here", "there"] {
            let options = BasicGetOptions { no_ack: true };
            while let Some(got) = channel.basic_get(queue.into(), options).await.expect("an answer") {
                let number = String::from_utf8_lossy(&got.data).parse::<usize>().expect("a message number");
                *counts.entry(number).or_insert(0) += 1;
                moved += usize::from(queue == "there");
            }
        }
    });
    let lost: Vec<_> = (0..MESSAGES).filter(|number| !counts.contains_key(number)).take(10).collect();
    assert!(lost.is_empty(), "lost messages, such as {lost:?}");
    assert!(moved > 0, "no message was moved");
}

#[test]
fn a_message_is_found_in_every_state_through_every_node() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let (_connection, channel) = runtime.block_on(open(&nodes.addresses()[0]));
    nodes.await_healthy();
    let api = HttpApi::at(&nodes.management()[0]);
    let send = |method, path: &str, body: Value| {
        let (status, answer) = api.request(method, path, &body);
        assert!((200..300).contains(&status), "{path}: {answer}");
    };
    let expiring =
        json!({"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"});
    let retrying = json!({"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000});
    let quorum = || json!({"x-queue-type": "quorum"});
    let queues = [
        ("dead", quorum()),
        ("expiring", expiring),
        ("ready", json!({})),
        ("retrying", retrying),
        ("working", quorum()),
    ];
    for (queue, arguments) in queues {
        send("PUT", &format!("/queues/%2F/{queue}"), json!({"durable": true, "arguments": arguments}));
    }
    let delayed =
        json!({"type": "x-delayed-message", "durable": true, "arguments": {"x-delayed-type": "direct"}});
    send("PUT", "/exchanges/%2F/later", delayed);
    send("POST", "/bindings/%2F/e/later/q/ready", json!({"routing_key": ""}));
    let properties = json!({"message_id": "wanted", "correlation_id": "c", "headers": {"x-delay": 600_000}});
    let message =
        json!({"properties": properties, "routing_key": "", "payload": "", "payload_encoding": "string"});
    send("POST", "/exchanges/%2F/later/publish", message);
    runtime.block_on(async {
        for queue in ["expiring", "ready", "retrying", "working"] {
            for id in ["wanted", "other"] {
                publish(&channel, queue, 1, BasicProperties::default().with_message_id(id.into())).await;
            }
        }
        channel.basic_get("working".into(), BasicGetOptions::default()).await.expect("a message");
        let got = channel.basic_get("retrying".into(), BasicGetOptions::default()).await.expect("a reply");
        let options = BasicRejectOptions { requeue: true };
        got.expect("a message").delivery.reject(options).await.expect("a channel");
    });

    let search = |api: &HttpApi, property: &str, id: &str| {
        let (_, result) = api.request("POST", "/messages/search", &json!({"vhost": "/", property: id}));
        let place = |found: &Value| json!([found["delayed_exchange"], found["queue"], found["state"]]);
        let places: Value = result["messages"].as_array().into_iter().flatten().map(place).collect();
        (places, result["incomplete"].to_string())
    };
    let expected = json!([
        ["later", null, "delayed"],
        [null, "dead", "ready"],
        [null, "ready", "ready"],
        [null, "retrying", "delayed"],
        [null, "working", "unacknowledged"]
    ]);
    for api in nodes.management().iter().map(|address| HttpApi::at(address)) {
        eventually("all copies", || (search(&api, "message_id", "wanted").0 == expected).then_some(()));
    }
    eventually("the delayed copy", || {
        (search(&api, "correlation_id", "c").0 == json!([expected[0]])).then_some(())
    });
    send("PUT", "/users/ann", json!({"password": "secret", "tags": "management"}));
    send("PUT", "/permissions/%2F/ann", json!({"configure": "", "write": "", "read": "^ready$"}));
    let ann = HttpApi::at(&nodes.management()[1]).as_user("ann", "secret");
    assert_eq!(search(&ann, "message_id", "wanted"), (json!([expected[2]]), "[]".to_owned()));
    [0, 2].into_iter().for_each(|index| nodes.kill(index));
    let survivor = HttpApi::at(&nodes.management()[1]);
    eventually("the loss of the majority", || {
        (survivor.get("/queues/%2F/ready").1["state"] == "minority").then_some(())
    });
    let (places, incomplete) = search(&ann, "message_id", "wanted");
    assert!(places == json!([]) && incomplete.contains("\"ready\""), "{places} {incomplete}");
}

#[test]
#[ignore = "long"]
fn a_job_follows_the_leader_when_its_node_stops() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let (connection, channel) = runtime.block_on(open(&nodes.addresses()[0]));
    nodes.await_healthy();
    runtime.block_on(async {
        declare(&channel, "here").await;
        declare(&channel, "there").await;
        publish(&channel, "here", 600, BasicProperties::default()).await;
    });
    drop((connection, channel));
    let (api, leader_index) = follower_api(&nodes, "here");
    let body = json!({"filter": {}, "destination_queue": "there", "rate": 100});
    let (status, job) = api.request("POST", "/queues/%2F/here/messages/move", &body);
    assert_eq!(status, 201, "{job}");
    nodes.stop(leader_index);
    let ended = await_job(&api, &job);
    assert_eq!((&ended["state"], &ended["done"]), (&json!("finished"), &json!(600)), "{ended}");
    assert_ne!(ended["node"], job["node"]);
    for (queue, count) in [("here", 0), ("there", 600)] {
        // The remaining nodes may be moving a leader. The first page that arrives must be right.
        let path = format!("/queues/%2F/{queue}/messages?count=1000");
        let found = eventually("a page", || api.get(&path).1["messages"].as_array().map(Vec::len));
        assert_eq!(found, count, "{queue}");
    }
}
