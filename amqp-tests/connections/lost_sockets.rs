//! A client of any protocol may vanish at any point of its dialogue, and leaves nothing behind.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::conn::frame;
use crate::support::wire::*;
use crate::support::{amqp10, mqtt};

/// Logs in, consumes from the queue `jobs` and from temporary queues, publishes, and says goodbye. There are no heartbeats.
type Dialogue = Vec<Vec<u8>>;

fn amqp() -> Dialogue {
    let method = |channel, method: Encoder| frame(1, channel, &method.0);
    let declare = || method(1, Encoder::method(50, 10).u16(0).short("").u8(4).u32(0));
    let consume = |queue| method(1, Encoder::method(60, 20).u16(0).short(queue).short("").u8(2).u32(0));
    vec![
        b"AMQP\0\0\x09\x01".to_vec(),
        method(0, Encoder::method(10, 11).u32(0).short("PLAIN").long(b"\0guest\0guest").short("en_US")),
        method(0, Encoder::method(10, 31).u16(10).u32(131_072).u16(0)),
        method(0, Encoder::method(10, 40).short("/").short("").u8(0)),
        method(1, Encoder::method(20, 10).short("")),
        consume("jobs"),
        declare(),
        consume(""),
        method(1, Encoder::method(60, 40).u16(0).short("").short("results").u8(0)),
        frame(2, 1, &[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 2]),
        declare(),
        method(0, Encoder::method(10, 50).u16(200).short("").u16(0).u16(0)),
    ]
}

fn amqp10() -> Dialogue {
    use amqp10::*;
    let temporary =
        |handle| receiver(handle, "").with(5, composite(SOURCE, []).with(4, Bool(true))).frame(&[]);
    vec![
        handshake("guest", "guest", &open()),
        begin().frame(&[]),
        receiver(0, "jobs").frame(&[]),
        flow(0, 0, 100, false).frame(&[]),
        temporary(1),
        sender(2, "results").frame(&[]),
        transfer(2, 0).frame(&durable(b"m")),
        temporary(3),
        detach(1).frame(&[]),
        composite(CLOSE, []).frame(&[]),
    ]
}

fn stomp() -> Dialogue {
    let frames = [
        "CONNECT accept-version:1.2 login:guest passcode:guest",
        "SUBSCRIBE id:jobs destination:/amq/queue/jobs receipt:r",
        "SUBSCRIBE id:a destination:/topic/a receipt:r",
        "SUBSCRIBE id:b destination:/topic/b receipt:r",
        "SEND destination:/amq/queue/results persistent:true reply-to:/temp-queue/t receipt:r",
        "SUBSCRIBE id:c destination:/topic/c receipt:r",
        "UNSUBSCRIBE id:a receipt:r",
        "SEND destination:/amq/queue/results persistent:true receipt:r",
        "DISCONNECT receipt:r",
    ];
    frames.map(|head| format!("{}\n\n\0", head.replace(' ', "\n")).into_bytes()).into()
}

fn mqtt() -> Dialogue {
    let (packet, text) = (mqtt::packet, mqtt::text);
    let subscribe = |filter, qos| packet(0x82, &[&[0, 1], &text(filter), &[qos]]);
    vec![
        packet(0x10, &[&text("MQTT"), &[4, 0xc2, 0, 0], &text(""), &text("guest"), &text("guest")]),
        subscribe("a", 1),
        subscribe("b", 0),
        packet(0x32, &[&text("a"), &[0, 1], b"m"]),
        subscribe("c/#", 1),
        packet(0xa2, &[&[0, 1], &text("a")]),
        packet(0xe0, &[]),
    ]
}

/// Tries each beginning of the dialogue. The client waits for the answers to its first frames, sends the others at once, and
/// leaves. The system resets a socket that is closed with unread input.
fn vanish_everywhere(address: &str, dialogue: &Dialogue) {
    let mut clients = Vec::new();
    for (end, is_reset) in (1..=dialogue.len()).flat_map(|end| [(end, false), (end, true)]) {
        for answered in 0..=end {
            let mut socket = TcpStream::connect(address).expect("the broker listens");
            socket.write_all(&dialogue[..answered].concat()).expect("the socket is open");
            clients.push((socket, dialogue[answered..end].concat(), is_reset));
        }
    }
    std::thread::sleep(Duration::from_millis(500));
    for (mut socket, rest, is_reset) in clients {
        socket.set_nonblocking(true).expect("a socket option");
        while !is_reset && matches!(socket.read(&mut [0; 4096]), Ok(1..)) {}
        let _ = socket.write_all(&rest);
    }
}

#[test]
fn a_closed_socket_ends_its_connection_at_every_point_of_each_protocol() {
    let Some(broker) = Broker::temporary() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    for queue in ["jobs", "results"] {
        ch.queue_declare(queue).durable().ok();
    }
    let count = |path| api.get(path).1.as_array().map(Vec::len);
    for (protocol, address, dialogue) in [
        ("AMQP 0-9-1", broker.address(), amqp()),
        ("AMQP 1.0", broker.address(), amqp10()),
        ("STOMP", broker.port("STOMP"), stomp()),
        ("MQTT", broker.port("MQTT"), mqtt()),
    ] {
        vanish_everywhere(address, &dialogue);
        eventually(&format!("the end of all clients of {protocol}"), || {
            ((ch.counts("jobs").1, count("/connections"), count("/queues")) == (0, Some(1), Some(2)))
                .then_some(())
        });
    }
    let refused = api.get("/failures").1.to_string();
    assert!(!refused.contains("handshake_failed") && !refused.contains("not_found"), "{refused}");
}
