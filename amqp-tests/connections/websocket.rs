//! AMQP over WebSocket, on the port of the HTTP API.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::program::warren;
use crate::support::tunnel::Tunnel;
use crate::support::wire::*;

#[test]
fn clients_can_connect_over_websocket_on_each_path() {
    let Some(broker) = Broker::own() else { return };
    for path in ["/ws", "/", "/ws/amqp?vhost=%2f"] {
        let conn = Tunnel::websocket(broker.management(), path).open();
        let ch = conn.channel(1);
        let queue = ch.temp_queue();
        ch.confirm_select().ok();
        for size in [0, 1, 100, 70_000, 1_000_000] {
            ch.publish("", &queue, vec![9; size]).send();
            assert!(ch.confirm().acked);
            assert_eq!(ch.get_soon(&queue).body, vec![9; size]);
        }
        conn.close();
        conn.expect_socket_closed();
    }
}

#[test]
fn losing_a_websocket_requeues_unacknowledged_messages() {
    let Some(broker) = Broker::own() else { return };
    let conn = Tunnel::websocket(broker.management(), "/ws").open();
    let ch = conn.channel(1);
    let queue = unique("lost");
    ch.queue_declare(&queue).durable().ok();
    ch.put(&queue, "m");
    ch.consume(&queue, "c").ok();
    assert_eq!(ch.delivery().body, b"m");
    conn.abort();
    let other = broker.connect();
    let ch = other.channel(1);
    assert!(ch.get_soon(&queue).redelivered);
}

#[test]
fn web_pages_of_other_hosts_cannot_log_in_as_guest() {
    let Some(broker) = Broker::own() else { return };
    Tunnel::from_web_page(broker.management(), "http://localhost:3000").open().channel(1).sync();
    let foreign = Tunnel::from_web_page(broker.management(), "https://evil.example").dial();
    let text = "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN. \
                For details see the broker logfile.";
    foreign.send_start_ok().expect_close(403, (0, 0), text);
    warren(&broker, &["declare", "user", "web", "--new-password", "pw"]).expect_success();
    warren(&broker, &["declare", "permissions", "web"]).expect_success();
    Dial { user: "web".to_owned(), password: "pw".to_owned(), ..foreign }.open().channel(1).sync();
}

#[test]
fn only_the_subprotocol_amqp_is_accepted() {
    let Some(broker) = Broker::own() else { return };
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    let cases = [
        (format!("{upgrade}Sec-WebSocket-Protocol: stomp\r\n"), "101"),
        (format!("{upgrade}Sec-WebSocket-Protocol: stomp, amqp\r\n"), "HTTP/1.1 101"),
        ("Sec-WebSocket-Protocol: amqp\r\n".to_owned(), "101"),
    ];
    for (headers, expected) in cases {
        let mut socket = TcpStream::connect(broker.management()).expect("the broker listens");
        socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket option");
        let request = format!("GET /api/whoami HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
        socket.write_all(request.as_bytes()).expect("the socket is open");
        let mut response = [0; 12];
        socket.read_exact(&mut response).expect("a response");
        let is_accepted = response == *b"HTTP/1.1 101";
        assert_eq!(is_accepted, expected.starts_with("HTTP"), "{headers}");
    }
}
