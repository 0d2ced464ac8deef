//! The HTTP API on `control.sock` in the data directory, which needs no login.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;

use serde_json::json;

use crate::support::broker::Broker;
use crate::support::program::{CommandOutput, run, warren};
use crate::support::wait::eventually;

/// Runs a command through the socket. The variables name no valid node and no valid login.
fn local(broker: &Broker, arguments: &[&str]) -> CommandOutput {
    let data_dir = broker.data_dir().display().to_string();
    let variables = [("WARREN_NODE", "127.0.0.1:1"), ("WARREN_PASSWORD", "wrong")];
    run(&variables, &[arguments, &["--data-dir", &data_dir]].concat(), "")
}

/// Sends a request without a body and without a login. Returns the whole response.
fn request(mut stream: impl Read + Write, line: &str) -> String {
    let headers = "Host: localhost\r\nConnection: close\r\nContent-Type: application/x-www-form-urlencoded";
    stream.write_all(format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).expect("a connection");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

#[test]
fn commands_have_all_permissions_without_a_user_and_without_the_port() {
    let Some(broker) = Broker::own_with("[management]\nenabled = false\n") else { return };
    assert_eq!(broker.management(), "");
    let go = |arguments: &[&str]| local(&broker, arguments).expect_success();
    go(&["delete", "user", "guest"]);
    go(&["cluster", "status"]);
    for queue in ["a", "b", "c"] {
        go(&["declare", "queue", queue]);
    }
    go(&["declare", "binding", "amq.topic", "a", "--key", "k.#"]);
    go(&["publish", "amq.topic", "k.1", "hello"]);
    go(&["move", "a", "b"]);
    let shovel = json!({"src-uri": "amqp://", "src-queue": "b", "dest-uri": "amqp://", "dest-queue": "c"});
    go(&["set", "parameter", "shovel", "s", &shovel.to_string()]);
    let get = || go(&["get", "c", "-o", "json"]).json().get(0).cloned();
    assert_eq!(eventually("the shovel", get)["payload"], "hello");
}

#[test]
fn a_forgotten_password_is_reset_and_the_change_is_logged() {
    let Some(broker) = Broker::own() else { return };
    broker.log_info();
    let config = broker.data_dir().with_file_name("other.toml").display().to_string();
    let text = format!("[node]\ndata_dir = {:?}", broker.data_dir().display().to_string());
    std::fs::write(&config, text).expect("a file");
    run(&[], &["set", "user", "guest", "--new-password", "new", "--config", &config], "").expect_success();
    warren(&broker, &["list", "users", "--password", "new"]).expect_success();
    assert_eq!(warren(&broker, &["list", "users"]).code, 2);
    broker.log_with(&["control-socket", "/api/users/guest"]);
    let both = local(&broker, &["list", "users", "--node", broker.management()]);
    assert!(both.code == 1 && both.err.contains("cannot be combined"), "{}", both.err);
}

#[test]
fn the_network_does_not_get_the_rights_of_the_socket() {
    let Some(broker) = Broker::own() else { return };
    let socket = || UnixStream::connect(broker.data_dir().join("control.sock")).expect("the socket");
    let whoami = request(socket(), "GET /api/whoami");
    assert!(whoami.starts_with("HTTP/1.1 200") && whoami.contains("\"control-socket\""), "{whoami}");
    let login = request(socket(), "POST /api/login");
    assert!(login.starts_with("HTTP/1.1 400") && login.contains("needs no login"), "{login}");
    let whoami = request(TcpStream::connect(broker.management()).expect("the port"), "GET /api/whoami");
    assert!(whoami.starts_with("HTTP/1.1 401"), "{whoami}");
    // A user with the name of the socket is an ordinary one.
    let go = |arguments: &[&str]| local(&broker, arguments).expect_success();
    go(&["declare", "user", "control-socket", "--new-password", "x", "--tags", "management"]);
    go(&["declare", "vhost", "new"]);
    let permissions = go(&["list", "permissions"]).out;
    assert!(permissions.contains("guest") && !permissions.contains("control-socket"), "{permissions}");
    let as_user =
        |arguments: &[&str]| warren(&broker, &[arguments, &["-u", "control-socket", "-p", "x"]].concat());
    as_user(&["list", "queues"]).expect_success();
    assert_eq!(as_user(&["list", "users"]).code, 2);
    assert_eq!(as_user(&["declare", "queue", "q", "--vhost", "new"]).code, 2);
}

#[test]
fn only_the_owner_has_access_and_only_while_the_node_runs() {
    let Some(mut broker) = Broker::own() else { return };
    let path = broker.data_dir().join("control.sock");
    broker.kill();
    assert!(path.exists());
    broker.restart();
    let file = std::fs::metadata(&path).expect("the socket");
    assert!(file.file_type().is_socket());
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    local(&broker, &["status"]).expect_success();
    broker.terminate();
    assert!(broker.await_end() && !path.exists());
    let stopped = local(&broker, &["status"]);
    assert!(stopped.code == 3 && stopped.err.contains("control.sock"), "{}", stopped.err);
}
