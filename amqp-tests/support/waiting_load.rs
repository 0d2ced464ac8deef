//! Applications that use half messages and cancellations while a node or a cluster fails.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use serde_json::json;

use super::wait::QUIET;
use super::waiting::*;
use super::wire::*;

/// The nodes under test.
pub(crate) struct Scenario {
    addresses: Vec<String>,
    api: HttpApi,
    faults: usize,
    is_over: AtomicBool,
}

/// Ends the threads of a scenario, also after a failed assertion.
struct EndOnDrop<'a>(&'a Scenario);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
    }
}

/// Finished transactions, and whether their row exists.
type Database = Mutex<BTreeMap<usize, bool>>;

impl Scenario {
    pub(crate) fn new(addresses: Vec<String>, api: HttpApi, faults: usize) -> Self {
        Self { addresses, api, faults, is_over: AtomicBool::new(false) }
    }

    /// Checks that the message of a transfer arrives once if its row is in the database, and otherwise never.
    pub(crate) fn bank_transfers(&self, fault: impl FnMut()) {
        const TRANSFERS: usize = 1000;
        const QUEUES: [&str; 2] = ["classic", "quorum"];
        let conn = self.connect().expect("a connection");
        let ch = conn.unopened(1);
        shop(ch, "direct", 50, 1500).arg("x-transaction-check-max", 1000).ok();
        ch.queue_declare("checks").durable().arg("x-queue-type", "quorum").ok();
        QUEUES.iter().for_each(|queue| bind_new(ch, queue, queue, "shop"));
        let (database, slow) = (Database::default(), Mutex::new(Vec::new()));
        scope(|threads| {
            let _end = EndOnDrop(self);
            (0..3).for_each(|_| drop(threads.spawn(|| self.answer_checks(&database))));
            self.run(TRANSFERS, |ch, number| transfer(ch, number, &database, &slow), fault);
            let slow = slow.lock().expect("a lock");
            database.lock().expect("a lock").extend(slow.iter().map(|number| (*number, true)));
            self.await_empty("/exchanges/%2F/shop/transactions");
        });
        let database = database.into_inner().expect("a lock");
        let rows: Vec<_> = (0..TRANSFERS).filter(|number| database[number]).collect();
        assert!(rows.len() > TRANSFERS / 10, "only {} transfers succeeded", rows.len());
        let conn = Dial::to(&self.addresses[0]).open();
        QUEUES.iter().for_each(|queue| assert_eq!(numbers_in(&conn, queue), rows, "{queue}"));
    }

    fn answer_checks(&self, database: &Database) {
        while let Some(conn) = self.connect() {
            let ch = conn.unopened(1);
            ch.consume("checks", "").nowait().send();
            while !self.is_over.load(SeqCst) {
                let check = match conn.next_within(1, QUIET) {
                    Event::Method(method) if method.ids == (60, 60) => method.delivery(),
                    Event::Method(method) if matches!(method.ids, (60, 80 | 120)) => continue,
                    Event::Nothing => continue,
                    _ => break,
                };
                let id = check.props.header("x-transaction-id").text();
                let has_row = database.lock().expect("a lock").get(&id.parse().expect("a number")).copied();
                if let Some(has_row) = has_row {
                    resolve(ch, if has_row { "commit" } else { "rollback" }, id).send();
                }
                ch.ack(check.tag).send();
            }
        }
    }

    /// Cancels every second of 10,000 messages around its due time. It must arrive exactly if the cancellation was
    /// returned.
    pub(crate) fn cancellations(&self, fault: impl FnMut()) {
        let conn = self.connect().expect("a connection");
        delayed_exchange(conn.unopened(1), "later").ok();
        bind_new(conn.unopened(1), "due", "quorum", "later");
        let expected = Mutex::new(Vec::new());
        let work = |ch: Channel<'_>, step| {
            let results = delay_and_cancel(ch, step * 100);
            expected.lock().expect("a lock").extend(results);
            false
        };
        self.run(100, work, fault);
        // This would also deliver cancelled messages that a failure has restored.
        wait_until("all messages have left", || {
            self.api.post("/exchanges/%2F/later/delayed/release", &json!({"filter": {}}));
            sleep(QUIET);
            self.api.get("/exchanges/%2F/later/delayed?count=1").1["scanned"] == 0
        });
        let arrived = numbers_in(&Dial::to(&self.addresses[0]).open(), "due");
        let expected = expected.into_inner().expect("a lock");
        for (number, arrives) in &expected {
            assert_eq!(arrived.binary_search(number).is_ok(), *arrives, "message {number}");
        }
        assert!(expected.iter().any(|(_, arrives)| !arrives), "no cancellation was in time");
        if self.faults == 0 {
            assert_eq!(expected.len(), 10_000);
            assert!(arrived.is_sorted_by(|one, next| one < next), "a message arrived twice");
        }
    }

    /// Runs the steps in several clients, with the faults in between. `work` returns whether its client survives.
    fn run(&self, steps: usize, work: impl Fn(Channel<'_>, usize) -> bool + Sync, mut fault: impl FnMut()) {
        let next = AtomicUsize::new(0);
        let client = |end| {
            let take = || next.fetch_update(SeqCst, SeqCst, |step| (step < end).then_some(step + 1)).ok();
            loop {
                let conn = self.connect()?;
                while work(conn.unopened(1), take()?) {}
            }
        };
        let rounds = self.faults.max(1);
        for round in 0..rounds {
            scope(|threads| {
                for _ in 0..6 {
                    threads.spawn(|| -> Option<()> { client(steps * (round + 1) / rounds) });
                }
                wait_until("progress", || next.load(SeqCst) >= steps * (2 * round + 1) / (2 * rounds));
                if self.faults > 0 {
                    fault();
                }
            });
        }
    }

    /// Connects to any node, and opens channel 1 in confirm mode. Returns `None` after the end.
    fn connect(&self) -> Option<Conn> {
        let mut conn = None;
        wait_until("a node accepts connections", || {
            let is_ready =
                |conn: &Conn| conn.unopened(1).open().try_ok() && conn.unopened(1).confirm_select().try_ok();
            self.is_over.load(SeqCst) || {
                conn = Dial::to(&self.addresses[usize::from(random()) % self.addresses.len()])
                    .try_open()
                    .filter(is_ready);
                conn.is_some()
            }
        });
        conn
    }

    fn await_empty(&self, path: &str) {
        wait_until("all messages have left", || self.api.get(&format!("{path}?count=1")).1["scanned"] == 0);
    }
}

/// Prepares a message, changes the database and resolves the message. Returns false if the producer fails in between.
fn transfer(ch: Channel<'_>, number: usize, database: &Database, slow: &Mutex<Vec<usize>>) -> bool {
    let survives = || random() > 25;
    let is_acked = || matches!(ch.next(), Event::Method(method) if method.ids == (60, 80));
    let id = number.to_string();
    prepare(ch, &id, &format!("{id:8192}")).send();
    let is_prepared = survives() && is_acked() && survives();
    if is_prepared && random() < 50 {
        // The transaction stays open during the remaining faults.
        slow.lock().expect("a lock").push(number);
        return true;
    }
    let has_row = is_prepared && random() > 50;
    database.lock().expect("a lock").insert(number, has_row);
    if !(is_prepared && survives()) {
        return false;
    }
    resolve(ch, if has_row { "commit" } else { "rollback" }, &id).send();
    survives() && is_acked()
}

/// Delays 100 messages and cancels 50. Returns those with a known result, and whether they must arrive.
fn delay_and_cancel(ch: Channel<'_>, first: usize) -> Vec<(usize, bool)> {
    for number in first..first + 100 {
        let delay_ms = if number % 10 < 2 { HOUR_MS } else { 1 + i32::from(random() / 4) };
        delay(ch, &number.to_string(), delay_ms, &format!("{number:1024}")).send();
    }
    for number in (first..first + 100).step_by(2) {
        sleep(Duration::from_millis(1));
        cancel(ch, &number.to_string()).mandatory().send();
    }
    let (mut acks, mut returned) = (BTreeMap::new(), BTreeSet::new());
    while acks.len() < 150
        && let Event::Method(method) = ch.next()
        && method.is_async()
    {
        if method.ids == (60, 50) {
            returned.insert(method.props.header("x-delay-id").text().to_owned());
            continue;
        }
        let Confirm { number: last, multiple, acked } = method.confirm();
        for number in if multiple { 1 } else { last }..=last {
            acks.entry(number).or_insert(acked);
        }
    }
    let is_acked = |index: usize| acks.get(&(index as u64 + 1)) == Some(&true);
    let known = (0..100).filter(|index| is_acked(*index) && (index % 2 == 1 || is_acked(100 + index / 2)));
    known
        .map(|index| first + index)
        .map(|number| (number, number % 2 == 1 || returned.contains(&number.to_string())))
        .collect()
}

fn random() -> u8 {
    RandomState::new().hash_one(0).to_le_bytes()[0]
}

/// Waits longer than [`eventually`], because nodes may restart in the meantime.
fn wait_until(what: &str, mut is_true: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(120);
    while !is_true() {
        assert!(Instant::now() < end, "timeout while waiting until {what}");
        sleep(Duration::from_millis(10));
    }
}
