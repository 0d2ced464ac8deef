//! Backlogs of other shapes than one deep queue: many short ones, a few survivors among many messages, and quiet queues.
//!
//! As tests they are small, and count only bytes. `scripts/bench --shapes` sets `WARREN_BENCH_SHAPES`, with which they
//! have their full size, and print the CPU time too.

use std::collections::HashMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::resources::alarms::NO_DISK;
use crate::resources::memory::{next_confirmed, random_body, size_of};
use crate::support::http_api::HttpApi;
use crate::support::wire::*;

const MIB: u64 = 1 << 20;

fn is_bench() -> bool {
    std::env::var_os("WARREN_BENCH_SHAPES").is_some()
}

/// Returns `size` in the benchmark, and otherwise a tenth of it.
fn sized(size: u64) -> u64 {
    if is_bench() { size } else { size / 10 }
}

fn config(shards: u16) -> String {
    format!("[memory]\nmessages_bytes = {}\n[node]\nshards = {shards}\n", sized(48 * MIB))
}

/// Publishes messages of 1 KiB that cannot be compressed.
struct Publisher<'c> {
    ch: Channel<'c>,
    noise: Vec<u8>,
    sent: u64,
    confirmed: u64,
}

impl<'c> Publisher<'c> {
    fn new(ch: Channel<'c>) -> Self {
        ch.confirm_select().ok();
        Self { ch, noise: (1..=10).flat_map(random_body).collect(), sent: 0, confirmed: 0 }
    }

    /// Publishes one message for each item, with that expiration if there is one. Waits for their confirms.
    fn send(&mut self, conn: &Conn, queue: &str, expirations: impl Iterator<Item = Option<&'static str>>) {
        let mut bytes = Vec::new();
        for expiration in expirations {
            let at = usize::try_from(self.sent % 1000).expect("a small number") * 1024;
            let publish = self.ch.publish("", queue, &self.noise[at..at + 1024]).persistent();
            bytes.extend(expiration.into_iter().fold(publish, |it, value| it.expiration(value)).bytes());
            self.sent += 1;
        }
        conn.raw(&bytes);
        while self.confirmed < self.sent {
            self.confirmed = next_confirmed(self.ch, self.confirmed);
        }
    }
}

/// Returns the bytes that the broker reads and its CPU time in microseconds, on average for each of `count` steps.
fn cost_of(broker: &Broker, count: u64, step: impl FnMut(u64)) -> (u64, u64) {
    let before = (broker.read_bytes(), broker.cpu_ticks());
    (0..count).for_each(step);
    ((broker.read_bytes() - before.0) / count, (broker.cpu_ticks() - before.1) * 10_000 / count)
}

/// Each queue has a backlog and one worker, which is busy nearly all the time.
fn many_backlogs(queues: u64, kind: &str, shards: u16) {
    let Some(broker) = Broker::own_with(&config(shards)) else { return };
    let (conn, jobs) = (broker.connect(), sized(300_000));
    let (mut publisher, worker) = (Publisher::new(conn.channel(1)), conn.channel(2));
    let names: Vec<_> = (0..queues).map(|number| format!("jobs{number}")).collect();
    for name in &names {
        publisher.ch.queue_declare(name).durable().arg("x-queue-type", kind).ok();
        (0..jobs / queues / 300).for_each(|_| publisher.send(&conn, name, std::iter::repeat_n(None, 300)));
    }
    worker.qos(0, 1, false).ok();
    names.iter().for_each(|name| worker.consume(name, name).nowait().send());
    let deliveries = worker.deliveries(names.len()).into_iter();
    let mut tags: HashMap<_, _> = deliveries.map(|delivery| (delivery.consumer_tag, delivery.tag)).collect();
    let mut turns = names.iter().cycle();
    let (bytes, us) = cost_of(&broker, jobs / 3, |_| {
        let tag = tags.get_mut(turns.next().expect("a queue")).expect("a delivery");
        worker.ack(*tag).send();
        *tag = worker.delivery().tag;
    });
    eprintln!(
        "{queues} backlogs, {kind}, {shards} shards: {bytes} bytes of reads and {us} us of CPU time per job"
    );
    assert!(bytes <= 4 * 1024, "a job of 1 KiB reads {bytes} bytes");
}

#[test]
fn a_job_reads_little_more_than_its_size_however_many_queues_have_a_backlog() {
    if is_bench() {
        many_backlogs(10, "classic", 2);
    }
    many_backlogs(sized(1000), "classic", 2);
    many_backlogs(sized(1000), "quorum", 32);
}

#[test]
fn a_steady_backlog_stays_in_memory_however_many_shards_there_are() {
    let Some(broker) = Broker::own_with(&config(32)) else { return };
    let conn = broker.connect();
    let (mut publisher, worker) = (Publisher::new(conn.channel(1)), conn.channel(2));
    publisher.ch.queue_declare("steady").durable().ok();
    (0..sized(200)).for_each(|_| publisher.send(&conn, "steady", std::iter::repeat_n(None, 100)));
    worker.qos(0, 100, false).ok();
    worker.consume("steady", "t").ok();
    let (bytes, us) = cost_of(&broker, sized(2000), |_| {
        publisher.send(&conn, "steady", std::iter::repeat_n(None, 100));
        worker.ack(worker.deliveries(100)[99].tag).multiple().send();
    });
    eprintln!("a steady backlog, 32 shards: {bytes} bytes of reads and {us} us of CPU time for 100 messages");
    assert!(bytes < 4 * 1024, "100 messages of 1 KiB read {bytes} bytes");
}

/// One message in a thousand is delayed for a day. The test has a disk alarm, during which checkpoints come sooner.
#[test]
fn a_few_long_delays_do_not_keep_the_disk_space_of_the_short_ones() {
    let Some(mut broker) = Broker::own_with(&config(2)) else { return };
    let (conn, survivors) = (broker.connect(), sized(1000));
    let mut publisher = Publisher::new(conn.channel(1));
    publisher.ch.queue_declare("waiting").durable().ok();
    let short_ms = if is_bench() { "30000" } else { "5000" };
    for _ in 0..survivors {
        let expirations = (0..1000).map(|number| Some(if number == 0 { "86400000" } else { short_ms }));
        publisher.send(&conn, "waiting", expirations);
    }
    if !is_bench() {
        broker.rewrite_config(&format!("{}{NO_DISK}", config(2)));
        broker.signal("HUP");
    }
    let (cold, began) = (broker.data_dir().join("cold"), Instant::now());
    let full = size_of(&cold);
    while u64::from(publisher.ch.counts("waiting").0) > survivors
        || size_of(&cold) > 4 * survivors * 1024 + 16 * MIB
    {
        assert!(began.elapsed() < Duration::from_secs(150), "the cold store has {} bytes", size_of(&cold));
        sleep(Duration::from_millis(200));
    }
    eprintln!("{survivors} survivors: {full} bytes, then {} after {:.0?}", size_of(&cold), began.elapsed());
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.await_ready("waiting", u32::try_from(survivors).expect("a count"));
    ch.consume("waiting", "t").no_ack().ok();
    let all = ch.deliveries(usize::try_from(survivors).expect("a count"));
    assert!(all.iter().all(|delivery| delivery.body == random_body(1)[..1024]));
}

/// Only the benchmark runs this. The tests of the shard count the queues that are read.
#[test]
fn quiet_queues_cost_little() {
    let Some(broker) = is_bench().then(Broker::own).flatten() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let mut declared = 0;
    for count in [1000, 10_000, 50_000] {
        for number in std::mem::replace(&mut declared, count)..count {
            ch.queue_declare(format!("device{number}")).ok();
            ch.publish("", &format!("device{number}"), [0; 200]).send();
        }
        sleep(Duration::from_secs(11));
        let (_, us) = cost_of(&broker, 5000, |_| drop(ch.queue_delete(&ch.temp_queue()).ok()));
        eprintln!("a temporary queue beside {count} others: {us} us of CPU time");
    }
    sleep(Duration::from_secs(11));
    let (_, us) = cost_of(&broker, 20, |_| sleep(Duration::from_secs(1)));
    eprintln!("{declared} quiet queues: {us} us of CPU time per second");
    for path in ["/overview", "/queues?page=1&page_size=100&sort=name"] {
        let (_, us) = cost_of(&broker, 20, |_| assert_eq!(HttpApi::of(&broker).get(path).0, 200));
        eprintln!("{declared} quiet queues: {us} us of CPU time for /api{path}");
    }
}
