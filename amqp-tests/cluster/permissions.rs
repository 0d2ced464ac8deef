//! Permissions changed on one node take effect immediately for connections to another.

use std::time::Duration;

use lapin::Connection;
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use serde_json::json;
use tokio::runtime::Runtime;

use super::declarations::open;
use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use crate::support::lapin_client;

async fn connect(address: &str, password: &str) -> lapin::Result<Connection> {
    let uri = format!("amqp://ann:{password}@{address}/%2f");
    lapin_client::connect(&uri).await
}

/// Declares a queue on a new channel; returns the error text.
async fn declare_error(connection: &Connection, queue: &str) -> Option<String> {
    let channel = connection.create_channel().await.expect("a channel");
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let declared = channel.queue_declare(queue.into(), options, FieldTable::default()).await;
    declared.err().map(|error| error.to_string())
}

#[test]
fn permission_changes_take_effect_on_all_nodes() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let address = nodes.addresses().swap_remove(2);
    let _connected = runtime.block_on(open(&address));
    nodes.await_healthy();
    let api = HttpApi::at(&nodes.management()[0]);
    let put = |path: &str, body| {
        let (status, answer) = api.request("PUT", path, &body);
        assert!(matches!(status, 201 | 204), "{path}: {status} {answer}");
    };
    put("/users/ann", json!({"password": "first", "tags": ""}));
    put("/permissions/%2F/ann", json!({"configure": ".*", "write": ".*", "read": ".*"}));
    runtime.block_on(async {
        let connection = connect(&address, "first").await.expect("the user exists on this node");
        assert_eq!(declare_error(&connection, "anything").await, None);
        put("/permissions/%2F/ann", json!({"configure": "^ann", "write": "", "read": ""}));
        let error = declare_error(&connection, "something").await.expect("an error");
        assert!(error.contains("configure access to queue 'something' in vhost '/' refused"), "{error}");
        assert_eq!(declare_error(&connection, "ann-1").await, None, "the connection stays open");
        put("/users/ann", json!({"password": "second", "tags": ""}));
        assert!(connect(&address, "first").await.is_err(), "the old password must be rejected");
        connect(&address, "second").await.expect("the new password is valid");
        assert_eq!(
            declare_error(&connection, "ann-2").await,
            None,
            "a new password does not close connections"
        );
        assert_eq!(api.request("DELETE", "/users/ann", &json!(null)).0, 204);
        let mut waited = 0;
        while connection.status().connected() {
            assert!(waited < 500, "the connection of a deleted user stays open");
            waited += 1;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(connect(&address, "second").await.is_err());
    });
    eventually("the user to be deleted on all nodes", || {
        let is_gone = |address: &String| HttpApi::at(address).get("/users/ann").0 == 404;
        nodes.management().iter().all(is_gone).then_some(())
    });
}

#[test]
fn a_node_restarts_in_a_cluster_without_users() {
    let mut nodes = Nodes::on_loopback(2);
    nodes.await_healthy();
    let management = nodes.management();
    let login = |index: usize| HttpApi::at(&management[index]).get("/whoami").0;
    eventually("both nodes to know guest", || (login(0) == 200 && login(1) == 200).then_some(()));
    assert_eq!(HttpApi::at(&management[0]).request("DELETE", "/users/guest", &json!(null)).0, 204);
    eventually("guest to be gone", || (login(1) == 401).then_some(()));
    nodes.kill(1);
    nodes.start_node(1);
    eventually("the node to start", || (login(1) == 401).then_some(()));
}
