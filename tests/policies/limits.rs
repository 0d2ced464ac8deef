//! Virtual hosts and users: default queue types, limits, and connections after a deletion.

use std::time::Instant;

use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Connection, ErrorKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use warren::broker::topology::{Command, UserLimits, VhostLimits};
use warren::node::{ControlError, NewPassword};

use super::broker::{TIMEOUT, TestBroker, int, vhost_metadata};

fn connection_error(result: lapin::Result<Connection>) -> String {
    result.map(drop).unwrap_err().to_string()
}

/// Waits until the server closes the connection; returns the error text.
async fn await_close(connection: &Connection) -> String {
    let start = Instant::now();
    loop {
        assert!(start.elapsed() < TIMEOUT, "the connection is still open");
        if let Err(error) = connection.create_channel().await {
            let mut text = error.to_string();
            if let ErrorKind::InvalidConnectionState(_) | ErrorKind::InvalidChannelState(..) = error.kind() {
                text.clear();
            }
            if !text.is_empty() || !connection.status().connected() {
                return text;
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vhosts_are_isolated() {
    let broker = TestBroker::new().await;
    assert!(broker.control.apply(Command::CreateVhost { name: "other".into() }).await.unwrap());
    assert!(!broker.control.apply(Command::CreateVhost { name: "other".into() }).await.unwrap());
    broker.allow_all("guest", "other").await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    broker.set_policy("p", "", &[("max-length", int(1))]).await;
    let connection = broker.try_connect("guest", "guest", "other").await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let declare = QueueDeclareOptions::default();
    channel.queue_declare("q".into(), declare, FieldTable::default()).await.unwrap();
    assert_eq!(broker.queue_policy("/", "q").as_deref(), Some("p"));
    assert_eq!(broker.queue_policy("other", "q"), None);
    let names: Vec<_> = broker.control.topology().vhosts().into_iter().map(|name| name.to_string()).collect();
    assert_eq!(names, ["/", "other"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vhost_limits_its_connections() {
    let broker = TestBroker::new().await;
    let limit = |max_connections| VhostLimits { max_connections, max_queues: None };
    broker.control.apply(Command::SetVhostLimits { name: "/".into(), limits: limit(Some(1)) }).await.unwrap();
    let first = broker.connect().await;
    let refused = connection_error(broker.try_connect("guest", "guest", "%2f").await);
    let expected = "access to vhost '/' refused for user 'guest': connection limit (1) is reached";
    assert!(refused.contains(expected), "{refused}");
    first.close(200, "done".into()).await.unwrap();
    let again = broker.connect().await;
    broker.control.apply(Command::SetVhostLimits { name: "/".into(), limits: limit(None) }).await.unwrap();
    let more = broker.connect().await;
    assert!(again.status().connected() && more.status().connected());
    broker.control.apply(Command::SetVhostLimits { name: "/".into(), limits: limit(Some(0)) }).await.unwrap();
    assert!(
        connection_error(broker.try_connect("guest", "guest", "%2f").await).contains("connection limit (0)")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vhost_limits_its_queues() {
    let broker = TestBroker::new().await;
    let limits = VhostLimits { max_connections: None, max_queues: Some(1) };
    broker.control.apply(Command::SetVhostLimits { name: "/".into(), limits }).await.unwrap();
    let client = broker.client().await;
    client.declare("one", &[]).await;
    client.declare("one", &[]).await;
    let refused = client.try_declare("two", &[]).await.unwrap_err().to_string();
    let expected = "cannot declare queue 'two': queue limit in vhost '/' (1) is reached";
    assert!(refused.contains(expected), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_has_limits_for_connections_and_channels() {
    let broker = TestBroker::new().await;
    assert!(broker.control.put_user("ann", NewPassword::Clear("secret"), "").await.unwrap());
    broker.allow_all("ann", "/").await;
    let limits = UserLimits { max_connections: Some(1), max_channels: Some(2) };
    broker.control.apply(Command::SetUserLimits { name: "ann".into(), limits }).await.unwrap();
    assert!(!broker.control.put_user("ann", NewPassword::Clear("secret"), "management").await.unwrap());
    assert_eq!(
        broker.control.topology().user("ann").map(|user| user.limits),
        Some(limits),
        "a new password keeps the limits"
    );
    let connection = broker.try_connect("ann", "secret", "%2f").await.unwrap();
    let refused = connection_error(broker.try_connect("ann", "secret", "%2f").await);
    let expected = "connection refused for user 'ann': user connection limit (1) is reached";
    assert!(refused.contains(expected), "{refused}");
    let one = connection.create_channel().await.unwrap();
    one.close(200, "done".into()).await.unwrap();
    for _ in 0..2 {
        std::mem::forget(connection.create_channel().await.unwrap());
    }
    let refused = connection.create_channel().await.map(drop).unwrap_err().to_string();
    let expected = "number of channels opened for user 'ann' has reached the maximum allowed user limit of 2";
    assert!(refused.contains(expected), "{refused}");
}

/// Sends a method frame.
async fn send(socket: &mut TcpStream, channel: u8, (class, method): (u8, u8), arguments: &[u8]) {
    let length = u8::try_from(arguments.len() + 4).unwrap();
    let head = [1, 0, channel, 0, 0, 0, length, 0, class, 0, method];
    socket.write_all(&[&head[..], arguments, &[0xCE]].concat()).await.unwrap();
}

/// Receives a method frame; returns class and method ID.
async fn receive(socket: &mut TcpStream) -> (u8, u8) {
    let mut head = [0; 7];
    socket.read_exact(&mut head).await.unwrap();
    let length = u16::from_be_bytes([head[5], head[6]]);
    let mut rest = vec![0; usize::from(length) + 1];
    socket.read_exact(&mut rest).await.unwrap();
    (rest[1], rest[3])
}

#[tokio::test(flavor = "multi_thread")]
async fn unopened_channels_do_not_count_towards_the_limit() {
    let broker = TestBroker::new().await;
    let limits = UserLimits { max_connections: None, max_channels: Some(1) };
    broker.control.apply(Command::SetUserLimits { name: "guest".into(), limits }).await.unwrap();
    let mut socket = TcpStream::connect(broker.address).await.unwrap();
    socket.write_all(b"AMQP\0\0\x09\x01").await.unwrap();
    assert_eq!(receive(&mut socket).await, (10, 10));
    let login = b"\0\0\0\0\x05PLAIN\0\0\0\x0c\0guest\0guest\x05en_US";
    send(&mut socket, 0, (10, 11), login).await;
    assert_eq!(receive(&mut socket).await, (10, 30));
    send(&mut socket, 0, (10, 31), &[0, 7, 0, 0, 0x10, 0, 0, 0]).await;
    send(&mut socket, 0, (10, 40), b"\x01/\0\0").await;
    assert_eq!(receive(&mut socket).await, (10, 41));
    send(&mut socket, 1, (20, 10), &[0]).await;
    assert_eq!(receive(&mut socket).await, (20, 11));
    // A passive declaration of a missing queue closes the channel.
    send(&mut socket, 1, (50, 10), b"\0\0\x01q\x01\0\0\0\0").await;
    assert_eq!(receive(&mut socket).await, (20, 40));
    // The channel cannot be opened before `channel.close-ok` was sent.
    send(&mut socket, 1, (20, 10), &[0]).await;
    send(&mut socket, 1, (20, 41), &[]).await;
    send(&mut socket, 1, (20, 10), &[0]).await;
    assert_eq!(receive(&mut socket).await, (20, 11));
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_vhost_closes_its_connections() {
    let broker = TestBroker::new().await;
    broker.control.apply(Command::CreateVhost { name: "v".into() }).await.unwrap();
    broker.allow_all("guest", "v").await;
    let (inside, outside) =
        (broker.try_connect("guest", "guest", "v").await.unwrap(), broker.connect().await);
    broker.control.apply(Command::DeleteVhost { name: "v".into() }).await.unwrap();
    let text = await_close(&inside).await;
    assert!(text.is_empty() || text.contains("vhost 'v' is deleted"), "{text}");
    assert!(outside.create_channel().await.is_ok());
    let refused = connection_error(broker.try_connect("guest", "guest", "v").await);
    assert!(refused.contains("vhost v not found"), "{refused}");
    let missing = broker.control.apply(Command::DeleteVhost { name: "v".into() }).await;
    assert!(matches!(missing, Err(ControlError::NotFound(_))), "{missing:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_user_closes_its_connections() {
    let broker = TestBroker::new().await;
    broker.control.put_user("ann", NewPassword::Clear("secret"), "").await.unwrap();
    broker.allow_all("ann", "/").await;
    let (hers, others) = (broker.try_connect("ann", "secret", "%2f").await.unwrap(), broker.connect().await);
    broker.control.apply(Command::DeleteUser { name: "ann".into() }).await.unwrap();
    let text = await_close(&hers).await;
    assert!(text.is_empty() || text.contains("user 'ann' is deleted"), "{text}");
    assert!(others.create_channel().await.is_ok());
    assert!(broker.try_connect("ann", "secret", "%2f").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_queue_type_applies_to_queues_without_a_type() {
    let broker = TestBroker::new().await;
    broker.control.apply(vhost_metadata("/", "orders", "prod", Some("quorum"))).await.unwrap();
    let client = broker.client().await;
    client.declare("q", &[]).await;
    client.declare("q", &[("x-queue-type", super::broker::text("quorum"))]).await;
    client.declare("q", &[]).await;
    let refused = client.try_declare("q", &[("x-queue-type", super::broker::text("classic"))]).await;
    assert!(refused.unwrap_err().to_string().contains("inequivalent arg 'x-queue-type'"));
    let wrong = broker.control.apply(vhost_metadata("/", "", "", Some("unknown"))).await;
    assert!(matches!(wrong, Err(ControlError::Invalid(_))), "{wrong:?}");
}
