//! Memory and disk alarms: publishers are blocked, all other clients continue (behaviours 237-240, 416, 417).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::wire::*;

const MIB: u64 = 1 << 20;
/// Longer than the interval at which alarms are checked.
const ALARM_DETECTION: Duration = Duration::from_millis(500);
/// Requires more free space than any disk has, so the alarm is on from the start.
pub(crate) const NO_DISK: &str = "[disk]\nfree_bytes_min = 1125899906842624\n";

const CLOSE_OK: (u16, u16) = (10, 51);
const BLOCKED: (u16, u16) = (10, 60);
const UNBLOCKED: (u16, u16) = (10, 61);

/// Expects Connection.Blocked as the next event on channel 0; returns its reason.
fn expect_blocked(conn: &Conn) -> String {
    let blocked = conn.next(0).method().is(BLOCKED);
    String::from_utf8_lossy(&blocked.args[1..]).into_owned()
}

/// Checks that nothing arrives on these channels.
fn expect_silence_on(conn: &Conn, channels: &[u16]) {
    for channel in channels {
        conn.next_within(*channel, ALARM_DETECTION).expect_silence();
    }
}

/// Connects without the capability `connection.blocked`.
fn connect_without_notifications(broker: &Broker) -> Conn {
    let mut dial = Dial::to(broker.address());
    dial.capabilities.retain(|(name, _)| name != "connection.blocked");
    dial.open()
}

/// Waits until an exclusive queue of another connection is deleted.
fn await_deleted(ch: Channel<'_>, queue: &str) {
    eventually("the exclusive queue to be deleted", || {
        let close = ch.queue_declare(queue).passive().reply().method().is((20, 40)).close();
        ch.close_ok().send();
        ch.open().ok();
        (close.code == 404).then_some(())
    });
}

// behaviours 237, 238, 239, 267
#[test]
fn a_memory_alarm_blocks_publishers_without_losing_messages() {
    // Messages stay in memory, so only consumers can end the alarm.
    let config = "[memory]\nmessages_bytes = 1073741824\nlimit_bytes = 167772160\n";
    let Some(broker) = Broker::own_with(config) else { return };
    let (conn, other, plain) = (broker.connect(), broker.connect(), connect_without_notifications(&broker));
    let (ch, other_ch, plain_ch) = (conn.channel(1), other.channel(1), plain.channel(1));
    other_ch.queue_declare("q").ok();
    ch.confirm_select().ok();
    let mut published = 0_u32;
    let reason = loop {
        ch.put("q", published.to_be_bytes().repeat(1 << 18));
        published += 1;
        assert!(u64::from(published) < 1024, "{} MiB are in use", broker.resident_bytes() / MIB);
        match conn.next_within(1, ALARM_DETECTION) {
            Event::Method(m) => assert!(m.confirm().acked),
            _ => break expect_blocked(&conn),
        }
    };
    assert_eq!(reason, "low on memory");
    assert!(broker.resident_bytes() > 150 * MIB, "blocked at {} MiB", broker.resident_bytes() / MIB);
    // Requests after the publish wait too, and Connection.Blocked is sent only once.
    let waiting = conn.unopened(2);
    waiting.open().send();
    plain_ch.put("q", "not notified");
    expect_silence_on(&conn, &[0, 1, 2]);
    expect_silence_on(&plain, &[0, 1]);
    // Connections that have not published are not blocked.
    assert_eq!(other_ch.counts("q").0, published - 1);
    let first = other_ch.get("q").expect("a message");
    assert_eq!(first.body, 0_u32.to_be_bytes().repeat(1 << 18));
    other_ch.ack(first.tag).send();
    broker.connect().channel(1).temp_queue();
    for n in 1..published - 1 {
        let body = other_ch.pull("q").expect("a message").body;
        assert!(body == n.to_be_bytes().repeat(1 << 18), "message {n} differs");
    }
    conn.next(0).method().is(UNBLOCKED);
    assert!(ch.confirm().acked);
    waiting.method().is((20, 11));
    other_ch.await_ready("q", 2);
    let mut last = [other_ch.pull_soon("q").body.len(), other_ch.pull_soon("q").body.len()];
    last.sort_unstable();
    assert_eq!(last, [12, 1 << 20]);
    expect_silence_on(&plain, &[0]);
    // The connection can publish again.
    ch.put("q", "more");
    assert!(ch.confirm().acked);
    let log = std::fs::read_to_string(broker.data_dir().with_file_name("log")).expect("a log");
    for line in ["memory alarm: publishers are blocked", "memory alarm cleared"] {
        assert_eq!(log.matches(line).count(), 1, "{line}:\n{log}");
    }
}

// A client that stops in the middle of large messages must not block other publishers.
#[test]
fn incomplete_messages_cause_no_alarm_but_the_largest_are_dropped() {
    const HALVES: u16 = 4;
    let config = "[memory]\nlarge_messages_bytes = 8388608\n";
    let Some(broker) = Broker::own_with(config) else { return };
    let (stopped, little, conn) = (broker.connect(), broker.connect(), broker.connect());
    let (ch, slow) = (conn.channel(1), little.channel(1));
    ch.confirm_select().ok();
    let queue = ch.temp_queue();
    let before = broker.resident_bytes();
    for number in 1..=HALVES {
        stopped.channel(number);
        begin_body(&stopped, number, "nowhere", 64 * MIB, 40 * MIB);
    }
    begin_body(&little, 1, &queue, 2 * MIB, MIB);
    eventually("the broker to read the data", || {
        (broker.resident_bytes() > before + 150 * MIB).then_some(())
    });
    broker.rewrite_config(&format!("{config}limit_bytes = {}\n", before + 190 * MIB));
    broker.signal("HUP");
    publish_until_closed(&broker, &stopped, ch);
    // The client with little incomplete data can continue its message.
    send_body(&little, 1, MIB);
    slow.sync();
    assert_eq!(ch.pull_soon(&queue).body.len() as u64, 2 * MIB);
}

#[test]
fn open_transactions_cause_no_alarm_but_the_largest_are_dropped() {
    let config = "[limits]\ntransaction_bytes_max = 268435456\n[memory]\nlarge_messages_bytes = 8388608\n";
    let Some(broker) = Broker::own_with(config) else { return };
    let (idle, conn) = (broker.connect(), broker.connect());
    let (open, ch) = (idle.channel(1), conn.channel(1));
    open.queue_declare("q").ok();
    open.tx_select().ok();
    ch.confirm_select().ok();
    let before = broker.resident_bytes();
    for _ in 0..160 {
        open.put("q", vec![7; 1 << 20]);
    }
    open.sync();
    broker.rewrite_config(&format!("{config}limit_bytes = {}\n", before + 190 * MIB));
    broker.signal("HUP");
    publish_until_closed(&broker, &idle, ch);
}

/// Publishes on `ch` until the broker closes another connection to release its memory. There is no memory alarm.
fn publish_until_closed(broker: &Broker, closed: &Conn, ch: Channel<'_>) {
    eventually("a connection to be closed", || {
        ch.put("nowhere", "is not blocked");
        assert!(ch.confirm().acked);
        broker.log().contains("closing a connection").then_some(())
    });
    closed.expect_close(506, (0, 0), "RESOURCE_ERROR - low on memory, and this connection uses ...");
    std::thread::sleep(ALARM_DETECTION);
    let log = broker.log();
    assert!(!log.contains("memory alarm:"), "{log}");
}

/// Starts to publish a message but sends only the first `sent` octets of the body.
pub(crate) fn begin_body(conn: &Conn, channel: u16, key: &str, size: u64, sent: u64) {
    conn.send(channel, Encoder::method(60, 40).u16(0).short("").short(key).u8(0));
    conn.frame(2, channel, &Props::default().encode(60, size));
    send_body(conn, channel, sent);
}

/// Sends `length` octets of a body in frames of 64 KiB.
pub(crate) fn send_body(conn: &Conn, channel: u16, length: u64) {
    (0..length >> 16).for_each(|_| conn.frame(3, channel, &[7; 1 << 16]));
}

/// Creates an unnamed file that occupies this number of bytes.
fn allocate_file(bytes: u64) -> std::fs::File {
    let file = tempfile::tempfile().expect("a file");
    allocate(&file, bytes);
    file
}

fn allocate(file: &std::fs::File, bytes: u64) {
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes).expect("room on the disk");
}

// behaviour 237
#[test]
fn the_reason_names_both_memory_and_disk() {
    let config = format!("{NO_DISK}[memory]\nlimit_bytes = 1\n");
    let Some(broker) = Broker::own_with(&config) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    expect_silence_on(&conn, &[0]);
    // In the same write as the publish that is blocked.
    let mut bytes = ch.publish("", &queue, "m").bytes();
    bytes.extend(crate::support::conn::frame(1, 1, &ch.basic_get(&queue).encode().0));
    conn.raw(&bytes);
    assert_eq!(expect_blocked(&conn), "low on memory & disk");
    expect_silence_on(&conn, &[0, 1]);
}

// behaviour 239: like RabbitMQ's `set_vm_memory_high_watermark`, without a restart
#[test]
fn limits_can_be_changed_during_an_alarm() {
    let Some(broker) = Broker::own_with(&format!("{NO_DISK}[memory]\nlimit_bytes = 1\n")) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.put(&queue, "waits");
    assert_eq!(expect_blocked(&conn), "low on memory & disk");
    broker.rewrite_config("");
    broker.signal("HUP");
    conn.next(0).method().is(UNBLOCKED);
    assert_eq!(ch.pull_soon(&queue).text(), "waits");
}

// behaviour 237
#[test]
fn a_blocked_large_message_stays_in_the_socket() {
    let Some(broker) = Broker::own_with(NO_DISK) else { return };
    let before = broker.resident_bytes();
    let sent = Arc::new(AtomicU64::new(0));
    std::thread::spawn({
        let (conn, sent) = (broker.connect(), Arc::clone(&sent));
        // The thread ends with the broker.
        move || {
            let ch = conn.channel(1);
            for piece in ch.publish("", "nowhere", vec![0; 32 << 20]).bytes().chunks(1 << 16) {
                conn.raw(piece);
                sent.fetch_add(piece.len() as u64, Ordering::Relaxed);
            }
        }
    });
    std::thread::sleep(ALARM_DETECTION);
    let sent = sent.load(Ordering::Relaxed) / MIB;
    assert!(sent < 16, "the broker read {sent} MiB");
    let grown = broker.resident_bytes().saturating_sub(before) / MIB;
    assert!(grown < 20, "{grown} MiB for a blocked publisher");
}

// behaviour 238
#[test]
fn a_blocked_connection_receives_heartbeats_and_stays_open() {
    let Some(broker) = Broker::own_with(NO_DISK) else { return };
    let conn = Dial { heartbeat_s: 1, ..Dial::to(broker.address()) }.open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.consume(&queue, "t").ok();
    ch.put(&queue, "waits");
    assert_eq!(expect_blocked(&conn), "low on disk");
    // The broker does not read from a blocked connection, so missing heartbeats must not close it.
    let start = Instant::now();
    let heartbeats = conn.heartbeats_within(Duration::from_secs(4));
    assert!(start.elapsed() >= Duration::from_secs(4), "closed after {:?}", start.elapsed());
    assert!(heartbeats >= 3, "{heartbeats} heartbeats in 4 seconds");
    expect_silence_on(&conn, &[0, 1]);
}

// behaviour 240
#[test]
fn a_client_can_close_its_blocked_connection() {
    let Some(broker) = Broker::own_with(NO_DISK) else { return };
    let other = broker.connect();
    let other_ch = other.channel(1);
    let shared = unique("shared");
    other_ch.queue_declare(&shared).ok();
    for sends_close in [true, false] {
        let conn = broker.connect();
        let ch = conn.channel(1);
        let queue = ch.temp_queue();
        // More than one read returns, but less than the socket buffers hold.
        ch.put(&shared, "small");
        ch.put(&shared, [0; 40_000]);
        assert_eq!(expect_blocked(&conn), "low on disk");
        assert_eq!(other_ch.counts(&shared).0, 0);
        if sends_close {
            conn.close();
        } else {
            conn.abort();
        }
        await_deleted(other_ch, &queue);
        // Messages sent before the close are not lost.
        other_ch.await_ready(&shared, 2);
        other_ch.queue_purge(&shared).ok();
    }
}

const SMALL_BUDGET: &str = "[limits]\nalarm_budget_bytes = 100000\n";

/// Starts or ends the disk alarm of a broker with [`SMALL_BUDGET`].
fn set_disk_alarm(broker: &Broker, is_on: bool) {
    let (disk, status) = if is_on { (NO_DISK, 503) } else { ("", 200) };
    broker.rewrite_config(&format!("{SMALL_BUDGET}{disk}"));
    broker.signal("HUP");
    let api = HttpApi::of(broker);
    eventually("the alarm to change", || (api.get("/health/checks/alarms").0 == status).then_some(()));
}

// behaviour 416
#[test]
fn leaving_clients_share_one_budget() {
    let Some(broker) = Broker::own_with(SMALL_BUDGET) else { return };
    let other = broker.connect();
    let ch = other.channel(1);
    for queue in ["one", "two"] {
        ch.queue_declare(queue).ok();
        ch.queue_bind(queue, "amq.fanout", "").ok();
    }
    // A single failed delivery would remove a job.
    ch.queue_declare("jobs").arg("x-delivery-limit", 0).ok();
    (0..5).for_each(|_| ch.put("jobs", "job"));
    ch.await_ready("jobs", 5);
    set_disk_alarm(&broker, true);
    let workers = [(); 5].map(|()| broker.connect());
    for worker in &workers {
        let own = worker.channel(1);
        let job = own.get("jobs").expect("a job");
        // The two copies of two such results fit.
        own.publish("amq.fanout", "", [7; 20_000]).send();
        own.ack(job.tag).send();
        assert_eq!(expect_blocked(worker), "low on disk");
    }
    let [first, second, rest @ ..] = workers;
    first.send(0, close());
    second.send(0, close());
    for worker in [&first, &second] {
        worker.next(0).method().is(CLOSE_OK);
    }
    let [closing, gone, also_gone] = rest;
    closing.send(0, close());
    gone.unopened(1).put("one", "unread");
    drop((gone, also_gone));
    // A job is not acknowledged without its result, and its worker has not failed.
    ch.await_ready("jobs", 2);
    broker.await_metric("warren_publishes_refused_total{reason=\"alarm\"}", 3);
    expect_silence_on(&closing, &[0]);
    assert_eq!((ch.counts("one").0, ch.counts("two").0), (2, 2));
    set_disk_alarm(&broker, false);
    closing.next(0).method().is(UNBLOCKED);
    closing.next(0).method().is(CLOSE_OK);
    ch.await_ready("one", 3);
    assert_eq!((ch.pull_all("two").pop(), ch.counts("jobs").0), (Some("\u{7}".repeat(20_000)), 2));
    let refused = broker.metric("warren_publishes_refused_total{reason=\"channel_closed\"}");
    assert_eq!(refused, 0, "the message that has waited is stored");
}

fn close() -> Encoder {
    Encoder::method(10, 50).u16(200).short("bye").u16(0).u16(0)
}

// behaviour 416
#[test]
fn commits_share_the_budget() {
    let Some(broker) = Broker::own_with(SMALL_BUDGET) else { return };
    let [first, second, consumer] = [(); 3].map(|()| broker.connect());
    let [one, two, ch] = [&first, &second, &consumer].map(|conn| conn.channel(1));
    ch.queue_declare("q").ok();
    for open in [one, two] {
        open.tx_select().ok();
        open.put("q", [7; 60_000]);
        open.sync();
    }
    set_disk_alarm(&broker, true);
    one.tx_commit().ok();
    two.tx_commit().send();
    assert_eq!(expect_blocked(&second), "low on disk");
    // A commit that only settles needs no budget.
    ch.tx_select().ok();
    ch.ack(ch.get_soon("q").tag).send();
    ch.tx_commit().ok();
    assert_eq!(ch.counts("q").0, 0);
    set_disk_alarm(&broker, false);
    two.method().is((90, 21));
    ch.await_ready("q", 1);
}

// behaviour 417
#[test]
fn events_and_traces_get_half_of_the_budget() {
    let Some(broker) = Broker::own_with(SMALL_BUDGET) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let [queue, traces, events] = [(); 3].map(|()| ch.temp_queue());
    ch.queue_bind(&traces, "amq.rabbitmq.trace", "deliver.#").ok();
    ch.queue_bind(&queue, "amq.rabbitmq.event", "alarm.cleared").ok();
    ch.queue_bind(&events, "amq.rabbitmq.event", "channel.created").ok();
    assert_eq!(HttpApi::of(&broker).put("/vhosts/%2F", &json!({"tracing": true})).0, 204);
    (0..10).for_each(|_| ch.put(&queue, [7; 20_000]));
    ch.await_ready(&queue, 10);
    set_disk_alarm(&broker, true);
    assert_eq!(ch.pull_all(&queue).len(), 10);
    assert_eq!(ch.counts(&traces).0, 2);
    for number in 2..202 {
        conn.channel(number);
    }
    set_disk_alarm(&broker, false);
    let kept = ch.pull_all(&events).len();
    assert!((1..100).contains(&kept), "{kept} of 200 events");
    // The end of the alarm is reported although the budget was used up.
    ch.pull_soon(&queue);
}

// behaviour 240: blocked connections do not delay the shutdown
#[test]
fn a_broker_with_blocked_connections_can_stop() {
    let Some(mut broker) = Broker::own_with(NO_DISK) else { return };
    let conn = broker.connect();
    conn.channel(1).put("nowhere", "waits");
    assert_eq!(expect_blocked(&conn), "low on disk");
    broker.terminate();
    conn.expect_close(320, (0, 0), "CONNECTION_FORCED - ...");
    assert!(broker.await_end());
}

mod measurements {
    use super::*;

    // behaviours 237, 239
    #[test]
    fn a_disk_alarm_blocks_publishers_until_space_is_free() {
        const MARGIN: u64 = 768 * MIB;
        let (file, second_file) = (allocate_file(MARGIN), tempfile::tempfile().expect("a file"));
        let space = rustix::fs::statvfs(std::env::temp_dir()).expect("a file system");
        let free_bytes_min = (space.f_bavail * space.f_frsize).saturating_sub(MARGIN);
        let Some(broker) = Broker::own_with(&format!("[disk]\nfree_bytes_min = {free_bytes_min}\n")) else {
            return;
        };
        let conn = broker.connect();
        let ch = conn.channel(1);
        let queue = ch.temp_queue();
        ch.put(&queue, "before the alarm");
        assert_eq!(ch.pull_soon(&queue).text(), "before the alarm");
        allocate(&second_file, 2 * MARGIN);
        eventually("the alarm", || {
            (broker.metric("rabbitmq_alarms_free_disk_space_watermark") == 1).then_some(())
        });
        ch.put(&queue, "waits");
        assert_eq!(expect_blocked(&conn), "low on disk");
        drop((file, second_file));
        conn.next(0).method().is(UNBLOCKED);
        assert_eq!(ch.pull_soon(&queue).text(), "waits");
    }
}

#[test]
fn consumers_whose_unread_deliveries_cause_a_memory_alarm_lose_their_connections() {
    let config =
        "[memory]\nlimit_bytes = '256MiB'\n[limits]\nmessage_bytes_max = '32MiB'\nsend_timeout_ms = 0\n";
    let Some(broker) = Broker::own_with(config) else { return };
    let publisher = connect_without_notifications(&broker);
    let ch = publisher.channel(1);
    ch.confirm_select().ok();
    let queues = Vec::from_iter((0..12).map(|number| format!("q{number}")));
    for queue in &queues {
        ch.queue_declare(queue).durable().ok();
        ch.publish("", queue, vec![7; 30 << 20]).persistent().send();
        assert!(ch.confirm().acked);
    }
    let consumers = Vec::from_iter(queues.iter().map(|_| broker.connect()));
    for (consumer, queue) in consumers.iter().zip(&queues) {
        consumer.channel(1).consume(queue, "").send();
    }
    eventually("a closed consumer", || {
        broker.log().contains("low on memory for unread deliveries").then_some(())
    });
    ch.put("q0", "the alarm ends");
    assert!(ch.confirm().acked);
}
