//! Checks the order in streams, message groups, tenants and producer sequences while brokers fail.
//!
//! One producer sends consecutive numbers to four queues with producer sequences. It repeats them from its last
//! confirm, so each queue must hold each number once.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI32};
use std::time::{Duration, Instant};

use super::setup::Dice;
use super::wait::QUIET;
use super::wire::*;

const GROUPS: i32 = 200;
const BATCH: i32 = 100;
/// Messages between two faults.
const ROUND: i32 = 1500;
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
struct Load {
    addresses: Vec<String>,
    /// The producer pauses at this number.
    end: AtomicI32,
    confirmed: AtomicI32,
    /// The next offsets of the unnamed and the named consumer.
    offsets: [AtomicI32; 2],
    /// Numbers that the consumers of the groups have finished.
    finished: Mutex<HashSet<i32>>,
    has_ended: AtomicBool,
}

/// Ends all clients when one of them ends or fails.
struct EndGuard<'l>(&'l Load);

impl Drop for EndGuard<'_> {
    fn drop(&mut self) {
        self.0.has_ended.store(true, SeqCst);
    }
}

/// Calls `fault` with each number below `faults` while the clients are busy.
pub(crate) fn run(addresses: Vec<String>, queue_type: &str, faults: usize, mut fault: impl FnMut(usize)) {
    let load = &Load { addresses, ..Load::default() };
    declare(load.connect().channel(1), queue_type);
    std::thread::scope(|scope| {
        let _guard = EndGuard(load);
        scope.spawn(|| load.reconnect(0, |ch, dice| load.publish(ch, dice)));
        scope.spawn(|| load.reconnect(1, |ch, _| load.read(ch, false)));
        scope.spawn(|| load.reconnect(2, |ch, _| load.read(ch, true)));
        for client in 3..11 {
            scope.spawn(move || load.reconnect(client, |ch, dice| load.work(ch, dice)));
        }
        for round in 0..faults {
            let start = load.end.fetch_add(ROUND, SeqCst);
            load.await_count(start + BATCH);
            fault(round);
        }
        load.await_count(load.end.load(SeqCst));
    });
    load.check_backlog("plain", |_| 0);
    load.check_backlog("tenants", tenant_of);
}

/// There are one large tenant and 119 quiet ones.
fn tenant_of(number: i32) -> i32 {
    if number % 4 == 0 { number % 119 } else { 119 }
}

fn declare(ch: Channel<'_>, queue_type: &str) {
    let groups = table([
        ("x-message-group-header", "group".into()),
        ("x-delayed-retry-type", "all".into()),
        ("x-delayed-retry-min", 5.into()),
    ]);
    for (queue, kind, arguments) in [
        ("stream", "stream", Table::new()),
        ("plain", queue_type, Table::new()),
        ("tenants", queue_type, table([("x-tenant-header", "tenant".into())])),
        ("groups", queue_type, groups),
    ] {
        let declare = ch.queue_declare(queue).durable().arg("x-queue-type", kind).args(arguments);
        declare.arg("x-producer-sequences", "detect-gaps").ok();
        ch.queue_bind(queue, "amq.fanout", "").ok();
    }
    ch.qos(0, 1, false).ok();
    ch.consume("stream", "").arg("x-stream-consumer-name", "n").ok();
    ch.close().ok();
}

impl Load {
    fn connect(&self) -> Conn {
        eventually("a connection", || Dial::to(&self.addresses[0]).try_open())
    }

    fn await_count(&self, count: i32) {
        let end = Instant::now() + TIMEOUT;
        loop {
            let finished = self.finished.lock().expect("no panic").len().try_into().expect("few messages");
            let [unnamed, named] = self.offsets.each_ref().map(|offset| offset.load(SeqCst));
            let counts = [self.confirmed.load(SeqCst), unnamed, named, finished];
            if counts.iter().all(|done| *done >= count) {
                return;
            }
            assert!(Instant::now() < end && !self.has_ended.load(SeqCst), "stopped at {counts:?} of {count}");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Runs a client on one node after the other.
    fn reconnect(&self, client: usize, run: impl Fn(Channel<'_>, &mut Dice) -> Option<()>) {
        let (_guard, mut dice) = (EndGuard(self), Dice(client as u64));
        for address in self.addresses.iter().cycle().skip(client).take_while(|_| !self.has_ended.load(SeqCst))
        {
            match Dial::to(address).try_open().filter(|conn| conn.unopened(1).open().try_ok()) {
                Some(conn) => drop(run(conn.unopened(1), &mut dice)),
                None => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }

    /// Returns `None` after anything but this method.
    fn receive(&self, ch: Channel<'_>, ids: (u16, u16)) -> Option<super::event::Method> {
        loop {
            match ch.conn.next_within(ch.number, QUIET) {
                Event::Nothing if !self.has_ended.load(SeqCst) => {}
                Event::Method(method) if method.ids == ids => return Some(method),
                _ => return None,
            }
        }
    }

    fn publish(&self, ch: Channel<'_>, dice: &mut Dice) -> Option<()> {
        ch.confirm_select().try_ok().then_some(())?;
        let mut tags = 1..;
        while !self.has_ended.load(SeqCst) {
            let first = self.confirmed.load(SeqCst);
            if first >= self.end.load(SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
                continue;
            }
            let mut open = Vec::new();
            for number in first..first + BATCH {
                (dice.below(4 * BATCH) > 0).then_some(())?;
                let publish = ch.publish("amq.fanout", "", format!("{number:500}")).persistent();
                let publish = publish.header("group", number % GROUPS).header("tenant", tenant_of(number));
                publish.header("x-producer-name", "p").header("x-sequence-number", number).send();
                open.extend(tags.next());
            }
            while !open.is_empty() {
                let ack = self.receive(ch, (60, 80))?.confirm();
                open.retain(|tag: &u64| if ack.multiple { *tag > ack.number } else { *tag != ack.number });
            }
            self.confirmed.fetch_add(BATCH, SeqCst);
        }
        None
    }

    fn read(&self, ch: Channel<'_>, is_named: bool) -> Option<()> {
        let next = &self.offsets[usize::from(is_named)];
        ch.qos(0, 50, false).try_ok().then_some(())?;
        // The named consumer would skip messages if its offset was lost.
        let start = if is_named { i32::MAX } else { next.load(SeqCst) };
        let consume = ch.consume("stream", "").arg("x-stream-offset", start);
        let consume = if is_named { consume.arg("x-stream-consumer-name", "n") } else { consume };
        consume.try_ok().then_some(())?;
        loop {
            let got = self.receive(ch, (60, 60))?.delivery();
            assert_eq!(got.offset(), i64::from(got.number()), "an offset refers to another message");
            assert!(
                got.number() <= next.fetch_max(got.number() + 1, SeqCst),
                "a gap before {}",
                got.number()
            );
            ch.ack(got.tag).send();
        }
    }

    fn work(&self, ch: Channel<'_>, dice: &mut Dice) -> Option<()> {
        (ch.qos(0, 5, false).try_ok() && ch.consume("groups", "").try_ok()).then_some(())?;
        loop {
            let got = self.receive(ch, (60, 60))?.delivery();
            let (number, mut finished) = (got.number(), self.finished.lock().expect("no panic"));
            assert!(number < GROUPS || finished.contains(&(number - GROUPS)), "{number} is too early");
            let (settle, is_final) = match dice.below(200) {
                0 => return None,
                1..10 => (ch.nack(got.tag).requeue(), false),
                10..20 => (ch.reject(got.tag), true),
                _ => (ch.ack(got.tag), true),
            };
            finished.extend(is_final.then_some(number));
            settle.send();
        }
    }

    /// Checks that a queue has each number once, in order within each key.
    fn check_backlog(&self, queue: &str, key_of: fn(i32) -> i32) {
        let (conn, count, mut last) = (self.connect(), self.end.load(SeqCst), HashMap::new());
        let ch = conn.channel(1);
        assert_eq!(ch.counts(queue).0, count.unsigned_abs(), "{queue}");
        ch.consume(queue, "").ok();
        let mut seen = HashSet::new();
        // A late leader change may repeat deliveries.
        for _ in 0..count {
            let number = std::iter::repeat_with(|| ch.delivery())
                .inspect(|got| ch.ack(got.tag).send())
                .map(|got| got.number())
                .find(|number| seen.insert(*number))
                .expect("a message");
            assert!(last.insert(key_of(number), number) < Some(number), "{number} is too late in {queue}");
        }
    }
}
