//! Clients without a login, and users who want to hide something, must not harm others: connections, memory,
//! logins and the log.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::program::warren;
use crate::support::wire::*;

#[test]
fn silent_connections_do_not_keep_users_out() {
    let Some(broker) = Broker::own_with("[listener]\nconnections_max = 3\n") else { return };
    let user = broker.connect();
    let dial = Dial::to(broker.address());
    let silent: Vec<_> = (0..5).map(|_| dial.send_protocol_header()).collect();
    let others = [dial.open(), dial.open()];
    for conn in silent {
        eventually("the strangers to be disconnected", || {
            matches!(conn.next_within(0, Duration::from_millis(100)), Event::SocketClosed).then_some(())
        });
    }
    dial.send_protocol_header().expect_socket_closed();
    user.channel(1).temp_queue();
    others.iter().for_each(|conn| drop(conn.channel(1).temp_queue()));
}

#[test]
fn slow_requests_do_not_keep_administrators_out() {
    // The limit of open files allows 32 connections to the port.
    let Some(broker) = Broker::with_ulimit("-n 1024") else { return };
    let slow = |_| {
        let mut socket = TcpStream::connect(broker.management()).expect("the broker listens");
        socket.write_all(b"GET / HT").expect("an open socket");
        socket
    };
    let _slow: Vec<_> = (0..100).map(slow).collect();
    for _ in 0..3 {
        assert_eq!(HttpApi::of(&broker).get("/whoami").0, 200);
    }
}

#[test]
fn a_websocket_frame_is_not_collected_before_it_is_read() {
    let Some(broker) = Broker::own() else { return };
    let mut socket = TcpStream::connect(broker.management()).expect("the broker listens");
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket option");
    let request = "GET /ws HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
                   Sec-WebSocket-Protocol: amqp\r\n\r\n";
    // The beginning of a binary frame of 16 MB.
    let frame = b"\x82\xff\0\0\0\0\x01\0\0\0\0\0\0\0AMQP\0\0\x09\x01";
    socket.write_all(&[request.as_bytes(), frame].concat()).expect("an open socket");
    let mut received = Vec::new();
    let mut buffer = [0; 1000];
    while !received.windows(7).any(|part| part == b"PLAIN A") {
        let count = socket.read(&mut buffer).expect("the broker answers before the frame is complete");
        assert_ne!(count, 0, "{}", String::from_utf8_lossy(&received));
        received.extend_from_slice(&buffer[..count]);
    }
}

#[test]
fn guessing_a_password_does_not_lock_out_its_owner() {
    let Some(broker) = Broker::own() else { return };
    let guess = Dial { password: "wrong".to_owned(), ..Dial::to(broker.address()) };
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| (0..4).for_each(|_| drop(guess.send_start_ok().expect_close_code(&[403]))));
        }
        std::thread::sleep(Duration::from_secs(1));
        let started = Instant::now();
        Dial::to(broker.address()).open();
        assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
    });
}

#[test]
fn imported_hashes_cannot_make_logins_expensive() {
    let Some(broker) = Broker::own() else { return };
    let hash = format!("$argon2id$v=19$m=1048576,t=3,p=1$c29tZXNhbHRzb21l${}", "A".repeat(43));
    let user = json!({"name": "u", "password_hash": hash, "hashing_algorithm": "argon2", "tags": ""});
    let api = HttpApi::of(&broker);
    for (status, answer) in
        [api.put("/users/u", &user), api.post("/definitions", &json!({ "users": [user.clone()] }))]
    {
        assert_eq!(status, 400, "{answer}");
        assert!(answer["reason"].to_string().contains("set a new password"), "{answer}");
    }
}

#[test]
fn clients_cannot_forge_log_lines() {
    for format in ["text", "json"] {
        let Some(broker) = Broker::own_with(&format!("[logging]\nformat = \"{format}\"\n")) else { return };
        warren(&broker, &["log-level", "info"]).expect_success();
        let forged = "x\n2026-01-01T00:00:00.000000Z  INFO FORGED \u{1b}[31m\u{9b}2J";
        let conn = broker.connect();
        conn.channel(1).publish(forged, "", "x").expect_close(404, "NOT_FOUND...");
        let stranger = Dial { user: forged.to_owned(), ..Dial::to(broker.address()) };
        stranger.send_start_ok().expect_close_code(&[403]);
        let lines = eventually("both log lines", || {
            let log = broker.log();
            let lines: Vec<_> =
                log.lines().filter(|line| line.contains("FORGED")).map(str::to_owned).collect();
            (lines.len() == 2).then_some(lines)
        });
        for line in lines {
            assert!(!line.starts_with("2026-01-01") && !line.contains(char::is_control), "{line:?}");
        }
    }
}

#[test]
fn refused_logins_do_not_fill_the_log() {
    let Some(broker) = Broker::own_with("[logging]\nclient_lines_per_minute = 5\n") else { return };
    let strangers = (0..12).map(|number| {
        let user = format!("{number}{}", "x".repeat(5000));
        Dial { user, ..Dial::to(broker.address()) }.send_start_ok()
    });
    let strangers: Vec<_> = strangers.collect();
    strangers.iter().for_each(|conn| drop(conn.expect_close_code(&[403])));
    let log = broker.log_with(&["too many log lines about clients"]);
    // The window may end during the test.
    let count =
        log.lines().filter(|line| line.contains("login refused") && line.contains("no such user")).count();
    assert!(count <= 10 && log.len() < 20_000, "{count} lines, {} bytes", log.len());
}

#[test]
fn a_log_that_nothing_reads_does_not_block_the_broker() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut broker = Command::new(program())
        .args(["server", "--log", "debug", "--bind", "127.0.0.1:0", "--metrics-bind", "off"])
        .args(["--management-bind", "off", "--data-dir"])
        .arg(dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program runs");
    let mut line = String::new();
    BufReader::new(broker.stdout.take().expect("a pipe"))
        .read_line(&mut line)
        .expect("the line with its address");
    let dial = Dial::to(line.split(' ').nth(4).expect("an address"));
    // Each connection causes several lines; a pipe holds 64 KiB.
    for _ in 0..600 {
        dial.open();
    }
    dial.open().channel(1).temp_queue();
    let stopped = Command::new("sh").args(["-c", &format!("kill {}", broker.id())]).status();
    assert!(stopped.expect("sh runs").success());
    assert!(eventually("the broker to end", || broker.try_wait().expect("a child")).success());
}
