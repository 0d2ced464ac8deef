//! Kills during transactions: each one is applied to all queues or to none (behaviours 140, 142, 146).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::support::wire::*;

const KILLS: u64 = 25;
const WRITERS: u64 = 2;
const MOVERS: usize = 2;
/// Messages that are moved back and forth.
const MOVED: u64 = 40;

/// Limits are small enough for checkpoints and spilling during the test. Several shards share the queues.
const CONFIG: &str = "[node]\nshards = 3\n[memory]\nmessages_bytes = 1048576\n\
                      [storage]\nsegment_bytes = 1048576\nlog_bytes_max = 2097152";

/// Queues and progress shared by the threads that commit transactions.
struct Load {
    address: String,
    /// Each transaction of a writer publishes one message to each of these queues.
    written: Vec<String>,
    /// Each transaction of a mover moves a message from one of these queues to the other.
    moved: [String; 2],
    stop: AtomicBool,
    /// Committed transactions of writers and movers.
    commits: [AtomicU64; 2],
}

#[test]
fn transactions_are_atomic_across_kills() {
    let _alone = alone();
    let Some(mut broker) = Broker::own_with(CONFIG) else { return };
    let load = declare_queues(&broker);
    let committed: Vec<BTreeSet<u64>> = std::thread::scope(|scope| {
        let load = &load;
        let writers: Vec<_> = (0..WRITERS).map(|id| scope.spawn(move || write(load, id))).collect();
        let movers: Vec<_> = (0..MOVERS).map(|from| scope.spawn(move || move_messages(load, from))).collect();
        for round in 0..KILLS {
            await_progress(load, 15);
            std::thread::sleep(Duration::from_micros(round * 7919 % 20_000)); // a varying delay
            broker.kill();
            broker.restart();
        }
        await_progress(load, 15);
        load.stop.store(true, Ordering::Relaxed);
        movers.into_iter().for_each(|mover| mover.join().expect("a mover"));
        writers.into_iter().map(|writer| writer.join().expect("a writer")).collect()
    });
    check_written(&broker, &load, &committed);
    check_moved(&broker, &load);
}

// No client waits for this message, so it may be written to the log late, but not after its acknowledgement.
#[test]
fn messages_acked_in_a_transaction_stay_deleted_after_a_kill() {
    let _alone = alone();
    let Some(mut broker) = Broker::own_with("[node]\nshards = 1\n") else { return };
    let (queue, confirmed_queue) = (unique("q"), unique("q"));
    for round in 0..20 {
        let (conn, others) = (broker.connect(), broker.connect());
        let (ch, publisher, other) = (conn.channel(1), conn.channel(2), others.channel(1));
        [&queue, &confirmed_queue].iter().for_each(|name| drop(ch.queue_declare(name).durable().ok()));
        assert_eq!(ch.pull_all(&queue), [""; 0], "in round {round}");
        ch.tx_select().ok();
        other.confirm_select().ok();
        publisher.publish("", &queue, "once").persistent().send();
        ch.ack(ch.get_soon(&queue).tag).send();
        ch.tx_commit().send();
        std::thread::sleep(Duration::from_micros(round * 25));
        // This publish makes the log write its buffer before the shard receives the commit.
        other.publish("", &confirmed_queue, "confirmed").persistent().send();
        ch.method().is((90, 21));
        broker.kill();
        broker.restart();
    }
    let conn = broker.connect();
    assert_eq!(conn.channel(1).pull_all(&queue), [""; 0]);
}

// Deduplication IDs and dropped duplicates are stored after the commit, but before `commit-ok` is sent.
#[test]
fn deduplication_in_transactions_survives_a_kill() {
    let _alone = alone();
    let Some(mut broker) = Broker::own_with("[node]\nshards = 2\n") else { return };
    for round in 0..8 {
        let queue = unique("q");
        let conn = broker.connect();
        let (ch, other) = (conn.channel(1), conn.channel(2));
        ch.queue_declare(&queue).durable().arg("x-message-deduplication", true).ok();
        ch.tx_select().ok();
        let put = |ch: Channel<'_>, body: &str| {
            ch.publish("", &queue, body).persistent().header("x-deduplication-header", "id").send();
        };
        put(ch, "first");
        ch.tx_commit().ok();
        if round % 2 == 0 {
            other.confirm_select().ok();
            other.publish("", &queue, "other").persistent().send();
            assert_eq!(other.confirms(1, 1), [true]);
            put(ch, "duplicate");
            ch.tx_commit().ok();
        }
        broker.kill();
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.confirm_select().ok();
        put(ch, "duplicate after the kill");
        assert_eq!(ch.confirms(1, 1), [true]);
        let expected = if round % 2 == 0 { vec!["first", "other"] } else { vec!["first"] };
        assert_eq!(ch.pull_all(&queue), expected, "in round {round}");
    }
}

fn declare_queues(broker: &Broker) -> Load {
    let load = Load {
        address: broker.address().to_owned(),
        written: (0..4).map(|_| unique("written")).collect(),
        moved: [unique("one"), unique("other")],
        stop: AtomicBool::default(),
        commits: Default::default(),
    };
    let conn = broker.connect();
    let ch = conn.channel(1);
    for queue in load.written.iter().chain(&load.moved) {
        ch.queue_declare(queue).durable().ok();
    }
    ch.confirm_select().ok();
    for n in 0..MOVED {
        ch.publish("", &load.moved[0], n.to_string()).persistent().send();
    }
    assert!(ch.confirms(1, MOVED).iter().all(|acked| *acked));
    load
}

/// Waits until writers and movers have each committed `more` transactions.
fn await_progress(load: &Load, more: u64) {
    let now = || [0, 1].map(|kind: usize| load.commits[kind].load(Ordering::Relaxed));
    let before = now();
    eventually("further commits", || (0..2).all(|kind| now()[kind] >= before[kind] + more).then_some(()));
}

/// Commits transactions until the test stops. Returns the numbers of those confirmed by `commit-ok`.
fn write(load: &Load, id: u64) -> BTreeSet<u64> {
    let (mut committed, mut number) = (BTreeSet::new(), 0);
    while !load.stop.load(Ordering::Relaxed) {
        let Some(conn) = connect(load) else { continue };
        let ch = conn.unopened(1);
        if !ch.open().try_ok() || !ch.tx_select().try_ok() {
            continue;
        }
        while !load.stop.load(Ordering::Relaxed) {
            number += 1;
            let is_rolled_back = number % 8 == 0;
            for queue in &load.written {
                ch.publish("", queue, format!("{id} {number} {:700}", "")).persistent().send();
            }
            if is_rolled_back {
                if !ch.tx_rollback().try_ok() {
                    break;
                }
            } else if ch.tx_commit().try_ok() {
                committed.insert(number);
                load.commits[0].fetch_add(1, Ordering::Relaxed);
            } else {
                break;
            }
        }
    }
    committed
}

/// Moves messages back and forth between two queues.
fn move_messages(load: &Load, mut from: usize) {
    while !load.stop.load(Ordering::Relaxed) {
        let Some(conn) = connect(load) else { continue };
        let ch = conn.unopened(1);
        if !ch.open().try_ok() || !ch.tx_select().try_ok() {
            continue;
        }
        while !load.stop.load(Ordering::Relaxed) {
            let Event::Method(answer) = ch.basic_get(&load.moved[from]).reply() else { break };
            if answer.ids == (60, 72) {
                from = 1 - from;
                continue;
            }
            if answer.ids != (60, 71) {
                break;
            }
            let d = answer.delivery();
            ch.publish("", &load.moved[1 - from], &d.body).persistent().send();
            ch.ack(d.tag).send();
            if !ch.tx_commit().try_ok() {
                break;
            }
            load.commits[1].fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn connect(load: &Load) -> Option<Conn> {
    let conn = Dial::to(&load.address).try_open();
    if conn.is_none() {
        std::thread::sleep(Duration::from_millis(2));
    }
    conn
}

/// Consumes all messages of a queue.
fn contents(broker: &Broker, queue: &str) -> Vec<String> {
    let conn = broker.connect();
    let ch = conn.channel(1);
    let ready = ch.counts(queue).0;
    ch.consume(queue, "t").no_ack().ok();
    let texts = ch.texts(usize::try_from(ready).expect("a count"));
    ch.expect_silence();
    texts
}

fn check_written(broker: &Broker, load: &Load, committed: &[BTreeSet<u64>]) {
    let mut queues_by_transaction: BTreeMap<(u64, u64), Vec<usize>> = BTreeMap::new();
    for (at, queue) in load.written.iter().enumerate() {
        for text in contents(broker, queue) {
            let mut words = text.split(' ').map_while(|word| word.parse().ok());
            let key = words.next().zip(words.next()).expect("writer and number");
            queues_by_transaction.entry(key).or_default().push(at);
        }
    }
    for (key, queues) in &queues_by_transaction {
        assert_eq!(*queues, [0, 1, 2, 3], "transaction {key:?} is incomplete");
        assert!(!key.1.is_multiple_of(8), "transaction {key:?} was rolled back");
    }
    for (id, numbers) in (0..).zip(committed) {
        let lost: Vec<_> =
            numbers.iter().filter(|n| !queues_by_transaction.contains_key(&(id, **n))).take(10).collect();
        assert!(lost.is_empty(), "writer {id}: committed but lost, at most ten shown: {lost:?}");
        let unconfirmed = queues_by_transaction.keys().filter(|key| key.0 == id).count() - numbers.len();
        assert!(
            unconfirmed as u64 <= KILLS,
            "at most one transaction per kill may be committed without a reply, not {unconfirmed}"
        );
    }
}

fn check_moved(broker: &Broker, load: &Load) {
    let texts: Vec<_> = load.moved.iter().flat_map(|queue| contents(broker, queue)).collect();
    let mut numbers: Vec<u64> = texts.iter().map(|text| text.parse().expect("a number")).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..MOVED).collect::<Vec<_>>(), "each message is in exactly one queue");
}
