//! Publishes of all kinds at full speed: each arrives once, unchanged and in order, and has one confirm.
//!
//! Sequences of publishes that differ only in their bodies alternate with other publishes, on two channels of
//! each connection, while another client changes the topology.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::wire::*;

/// Messages published by each source, which is one channel.
const COUNT: u32 = 6000;
/// Connections that publish, each on two channels.
const PUBLISHERS: u16 = 4;
/// Maximum number of unconfirmed publishes of a channel.
const UNCONFIRMED_MAX: usize = 1500;

/// Unique names of the exchange and queues of one run.
struct Names {
    exchange: String,
    queues: [String; 2],
}

/// A message to publish, and its expected destinations.
struct PlannedPublish {
    exchange: String,
    key: &'static str,
    mandatory: bool,
    props: Props,
    body: Vec<u8>,
    /// Whether it is routed to each of the queues.
    is_routed: [bool; 2],
}

/// The publishes of one channel. They are pseudorandom, so that the consumers can generate the same sequence.
struct Plan<'p> {
    names: &'p Names,
    source: u16,
    random: u64,
    /// Number of publishes so far.
    n: u32,
    /// Selects the routing key and the properties of the current publishes.
    kind: u32,
    size: usize,
    /// Remaining publishes of this kind.
    left: u32,
}

impl<'p> Plan<'p> {
    fn new(names: &'p Names, source: u16) -> Self {
        let random = 0x9E37_79B9_7F4A_7C15 ^ (u64::from(source) << 32);
        Self { names, source, random, n: 0, kind: 0, size: 0, left: 0 }
    }

    /// A number below `end`, from a xorshift generator.
    fn below(&mut self, end: u32) -> u32 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        u32::try_from((self.random >> 16) % u64::from(end)).expect("below a number of 32 bits")
    }

    /// Returns the size of the next body: usually the previous size, sometimes 0, 1 or several frames.
    fn next_size(&mut self) -> usize {
        match self.below(40) {
            0 => 0,
            1 => 1,
            2 => self.below(300) as usize,
            3 => 4088 + self.below(3) as usize,
            4 => self.below(20_000) as usize,
            5..8 => self.below(16) as usize,
            _ => self.size,
        }
    }

    fn props(&self) -> Props {
        let mut props = Props { app_id: Some(self.source.to_string()), ..Props::default() };
        let list = |keys: &[&str]| Value::Array(keys.iter().map(|key| Value::from(*key)).collect());
        match self.kind {
            4 => props.delivery_mode = Some(2),
            5 => props.expiration = Some("3600000".to_owned()),
            6 => props.message_id = Some(self.n.to_string()),
            7 => props.headers = Some(table([("CC", list(&["b"]))])),
            8 => props.headers = Some(table([("own", 1.into()), ("BCC", list(&["a"]))])),
            9 => props.headers = Some(table([("n", self.n.is_multiple_of(3).into())])),
            10 => props.priority = Some(self.n.to_be_bytes()[3] / 128),
            _ => {}
        }
        props
    }
}

impl Iterator for Plan<'_> {
    type Item = PlannedPublish;

    fn next(&mut self) -> Option<PlannedPublish> {
        if self.n == COUNT {
            return None;
        }
        if self.left == 0 {
            (self.kind, self.left) = (self.below(15), 1 + self.below(60));
        }
        self.left -= 1;
        self.size = self.next_size();
        let body = [self.n.to_be_bytes(), [b'.'; 4]].concat().repeat(self.size / 8 + 1);
        let (key, is_routed) = match self.kind {
            1 | 8 => ("b", [self.kind == 8, true]),
            2 => ("ab", [true; 2]),
            3 | 11 => ("none", [false; 2]),
            _ => ("a", [true, self.kind == 7]),
        };
        let planned = PlannedPublish {
            exchange: self.names.exchange.clone(),
            key,
            mandatory: matches!(self.kind, 2 | 3),
            props: self.props(),
            body: body[..self.size].to_vec(),
            is_routed,
        };
        self.n += 1;
        Some(planned)
    }
}

/// One channel that publishes its plan with confirms.
struct Publisher<'c, 'p> {
    ch: Channel<'c>,
    plan: Plan<'p>,
    number: u64,
    unconfirmed: BTreeSet<u64>,
    /// Publishes for which a return is expected, with their confirm numbers.
    returns: VecDeque<(u64, PlannedPublish)>,
}

impl<'c, 'p> Publisher<'c, 'p> {
    fn new(ch: Channel<'c>, plan: Plan<'p>) -> Self {
        ch.confirm_select().ok();
        Self { ch, plan, number: 0, unconfirmed: BTreeSet::new(), returns: VecDeque::new() }
    }

    /// Publishes up to `count` messages in one write. Returns false if there are none left.
    fn publish(&mut self, count: usize) -> bool {
        let mut bytes = Vec::new();
        for planned in self.plan.by_ref().take(count) {
            let publish = self.ch.publish(&planned.exchange, planned.key, &planned.body);
            let publish = publish.props(planned.props.clone());
            bytes.extend(if planned.mandatory { publish.mandatory() } else { publish }.bytes());
            self.number += 1;
            self.unconfirmed.insert(self.number);
            if planned.mandatory && planned.is_routed == [false; 2] {
                self.returns.push_back((self.number, planned));
            }
        }
        self.ch.conn.raw(&bytes);
        !bytes.is_empty()
    }

    /// Reads returns and confirms until at most `unconfirmed_max` publishes are unconfirmed.
    fn read_confirms(&mut self, unconfirmed_max: usize) {
        while self.unconfirmed.len() > unconfirmed_max {
            let method = self.ch.method();
            if method.ids == (60, 50) {
                let (_, planned) = self.returns.pop_front().expect("a return is expected");
                assert_same(&method.delivery(), &planned);
                continue;
            }
            let confirm = method.confirm();
            assert!(confirm.acked, "{confirm:?}");
            if confirm.multiple {
                self.unconfirmed = self.unconfirmed.split_off(&(confirm.number + 1));
            } else {
                assert!(self.unconfirmed.remove(&confirm.number), "{confirm:?} was not expected");
            }
            let next_return = self.returns.front().map_or(u64::MAX, |(number, _)| *number);
            assert!(
                next_return == u64::MAX || self.unconfirmed.contains(&next_return),
                "{next_return} was acked before its return"
            );
        }
    }
}

/// Checks that a message is as it was published, except that the header BCC is removed.
fn assert_same(d: &Delivery, planned: &PlannedPublish) {
    let mut props = planned.props.clone();
    if let Some(headers) = &mut props.headers {
        headers.retain(|(name, _)| name != "BCC");
    }
    let (exchange, key) = (&*planned.exchange, planned.key);
    assert_eq!((&*d.exchange, &*d.routing_key, &d.props), (exchange, key, &props));
    assert!(d.body == planned.body, "a body of {} octets arrived with {}", planned.body.len(), d.body.len());
}

/// Publishes two plans on two channels, alternating between them.
fn publish_plans(names: &Names, connection: u16) {
    let frame_max = if connection.is_multiple_of(2) { 4096 } else { 131_072 };
    let conn = Dial { frame_max, ..Dial::shared() }.open();
    let mut publishers =
        [1, 2].map(|n| Publisher::new(conn.channel(n), Plan::new(names, connection * 2 + n - 1)));
    let mut busy = true;
    let mut count = 0;
    while busy {
        count = count % 90 + 1;
        busy = false;
        for publisher in &mut publishers {
            busy |= publisher.publish(count);
            publisher.read_confirms(UNCONFIRMED_MAX);
        }
    }
    for mut publisher in publishers {
        publisher.read_confirms(0);
        assert!(publisher.returns.is_empty());
        publisher.ch.expect_silence();
    }
}

/// Consumes a queue and checks that it gets exactly the messages that all plans route to it, in order.
fn consume_plans(names: &Names, at: usize) {
    let conn = Conn::open();
    let ch = conn.channel(1);
    ch.qos(0, 500, false).ok();
    ch.consume(&names.queues[at], "t").ok();
    let plan = |source| Plan::new(names, source).filter(move |planned| planned.is_routed[at]);
    let count = (0..PUBLISHERS * 2).map(|source| plan(source).count()).sum::<usize>();
    let mut plans: Vec<_> = (0..PUBLISHERS * 2).map(plan).collect();
    let (mut first, mut last) = (1, 0);
    while last < count as u64 {
        let d = ch.delivery();
        last += 1;
        assert_eq!((d.tag, d.redelivered), (last, false));
        let source: usize = d.props.app_id.as_ref().expect("a source").parse().expect("a number");
        assert_same(&d, &plans[source].next().expect("only published messages arrive"));
        if last - first == 60 || last == count as u64 {
            settle(ch, first, last);
            first = last + 1;
        }
    }
    ch.expect_silence();
    assert_eq!(ch.counts(&names.queues[at]), (0, 1));
}

/// Acknowledges the tags from `first` to `last`, together or one by one in reverse order.
fn settle(ch: Channel<'_>, first: u64, last: u64) {
    if last.is_multiple_of(3) {
        let acks = (first..=last).rev().map(|tag| ch.ack(tag).bytes());
        ch.conn.raw(&acks.collect::<Vec<_>>().concat());
    } else {
        ch.ack(last).multiple().send();
    }
}

/// Keeps changing the topology, also at the exchange of the publishers, without affecting their routes.
fn change_topology(names: &Names, done: &AtomicBool) {
    let conn = Conn::open();
    let ch = conn.channel(1);
    while !done.load(Ordering::Relaxed) {
        let queue = ch.temp_queue();
        let exchange = ch.temp_exchange("fanout");
        ch.queue_bind(&queue, &names.exchange, "unused").ok();
        ch.exchange_bind(&exchange, &names.exchange, "unused").ok();
        ch.queue_unbind(&queue, &names.exchange, "unused").ok();
        ch.queue_delete(&queue).ok();
        ch.exchange_delete(&exchange).ok();
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
}

#[test]
fn publishes_of_all_kinds_arrive_once_and_in_order() {
    let _alone = alone();
    let conn = Conn::open();
    let ch = conn.channel(1);
    let names = &Names { exchange: ch.temp_exchange("direct"), queues: ["a", "b"].map(unique) };
    for (queue, key) in names.queues.iter().zip(["a", "b"]) {
        ch.queue_declare(queue).durable().arg("x-expires", 120_000).ok();
        ch.queue_bind(queue, &names.exchange, key).ok();
        ch.queue_bind(queue, &names.exchange, "ab").ok();
    }
    let done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let consumers = [0, 1].map(|at| scope.spawn(move || consume_plans(names, at)));
        scope.spawn(move || change_topology(names, done));
        let publishers: Vec<_> =
            (0..PUBLISHERS).map(|n| scope.spawn(move || publish_plans(names, n))).collect();
        let results: Vec<_> = publishers.into_iter().chain(consumers).map(|thread| thread.join()).collect();
        done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok), "a publisher or a consumer failed");
    });
    names.queues.iter().for_each(|queue| drop(ch.queue_delete(queue).ok()));
    ch.exchange_delete(&names.exchange).ok();
}
