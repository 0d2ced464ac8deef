//! Many producers and consumers at full speed: fair distribution, order and redelivery.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::support::call::Call;
use crate::support::wire::*;

/// Messages in one write of a producer.
const PUBLISHES_PER_WRITE: u32 = 250;
/// Deliveries that a consumer acknowledges together.
const ACK_INTERVAL: usize = 100;
/// Timeout for one load, long enough for slow machines.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies a message by its producer and its sequence number there.
type MessageId = (u32, u32);

fn body((producer, n): MessageId) -> Vec<u8> {
    [producer.to_be_bytes(), n.to_be_bytes()].concat()
}

fn message_id(d: &Delivery) -> MessageId {
    let (producer, n) = d.body.split_first_chunk::<4>().expect("a producer");
    (u32::from_be_bytes(*producer), u32::from_be_bytes(n.try_into().expect("a number")))
}

/// Messages that all clients of a load have sent and received so far.
#[derive(Default)]
struct Progress {
    sent: AtomicU32,
    received: AtomicU32,
}

/// Number of clients and messages of a load.
#[derive(Clone, Copy)]
struct LoadSize {
    producers: u32,
    consumers: u32,
    count: u32,
    /// Messages sent but not received yet, at which producers wait for the consumers.
    in_flight_max: u32,
}

/// Publishes `count` messages at full speed and waits until the broker has processed them.
fn produce(conn: &Conn, queue: &str, producer: u32, count: u32) {
    produce_limited(conn, queue, producer, (count, u32::MAX), &Progress::default());
}

fn produce_limited(
    conn: &Conn,
    queue: &str,
    producer: u32,
    (count, in_flight_max): (u32, u32),
    progress: &Progress,
) {
    let ch = conn.channel(1);
    let write_size = PUBLISHES_PER_WRITE.min(in_flight_max / 8);
    for first in (0..count).step_by(write_size as usize) {
        let numbers = first..count.min(first + write_size);
        progress.sent.fetch_add(write_size, Ordering::Relaxed);
        while progress.sent.load(Ordering::Relaxed).saturating_sub(progress.received.load(Ordering::Relaxed))
            > in_flight_max
        {
            std::thread::sleep(Duration::from_micros(50));
        }
        let bytes: Vec<u8> =
            numbers.flat_map(|n| ch.publish("", queue, body((producer, n))).bytes()).collect();
        conn.raw(&bytes);
    }
    ch.sync();
}

/// Declares a queue that several connections of a test can use.
fn shared_queue(conn: &Conn) -> String {
    let queue = unique("load");
    conn.channel(1).queue_declare(&queue).arg("x-expires", 120_000).ok();
    queue
}

/// Consumes until all consumers together have received `wanted` messages. Returns those of this consumer.
fn consume_share(conn: &Conn, queue: &str, received: &AtomicU32, wanted: u32) -> Vec<MessageId> {
    let ch = conn.unopened(1);
    let end = Instant::now() + LOAD_TIMEOUT;
    let (mut share, mut tag) = (Vec::new(), None);
    while received.load(Ordering::Relaxed) < wanted {
        assert!(
            Instant::now() < end,
            "{} of {wanted} messages received from {queue}",
            received.load(Ordering::Relaxed)
        );
        let event = conn.next_within(1, Duration::from_millis(20));
        let is_pause = matches!(event, Event::Nothing);
        if !is_pause {
            let d = event.method().is((60, 60)).delivery();
            received.fetch_add(1, Ordering::Relaxed);
            tag = Some(d.tag);
            share.push(message_id(&d));
        }
        if is_pause || share.len().is_multiple_of(ACK_INTERVAL) {
            tag.take().into_iter().for_each(|tag| ch.ack(tag).multiple().send());
        }
    }
    tag.into_iter().for_each(|tag| ch.ack(tag).multiple().send());
    ch.sync();
    share
}

/// Runs producers and consumers until `wanted` messages are received. Returns the messages of each consumer.
fn run_load(queue: &str, size: LoadSize, wanted: u32) -> Vec<Vec<MessageId>> {
    let LoadSize { producers, consumers, count, in_flight_max } = size;
    let connections = (0..consumers).map(|_| connect_consumer(queue, 1000)).collect::<Vec<_>>();
    let progress = &Progress::default();
    std::thread::scope(|scope| {
        let consumer_threads: Vec<_> = connections
            .into_iter()
            .map(|conn| scope.spawn(move || consume_share(&conn, queue, &progress.received, wanted)))
            .collect();
        for producer in 0..producers {
            let part = (count / producers, in_flight_max);
            scope.spawn(move || produce_limited(&Conn::open(), queue, producer, part, progress));
        }
        consumer_threads.into_iter().map(|thread| thread.join().expect("a consumer")).collect()
    })
}

/// Opens a connection that consumes on channel 1 with acknowledgements.
fn connect_consumer(queue: &str, prefetch: u16) -> Conn {
    let conn = Conn::open();
    let ch = conn.channel(1);
    ch.qos(0, prefetch, false).ok();
    ch.consume(queue, "t").ok();
    conn
}

/// Checks that each message was received exactly once.
fn assert_complete(mut got: Vec<MessageId>, producers: u32, count: u32) {
    got.sort_unstable();
    let wanted = (0..producers).flat_map(|producer| (0..count / producers).map(move |n| (producer, n)));
    assert!(
        got.iter().copied().eq(wanted),
        "{} messages received instead of each of {count} once",
        got.len()
    );
}

/// Runs a load and returns the smallest and largest consumer's share in percent of the mean.
fn share_percents(size: LoadSize) -> (u32, u32) {
    let conn = Conn::open();
    let queue = shared_queue(&conn);
    let shares = run_load(&queue, size, size.count);
    let percent = |share: &Vec<MessageId>| {
        u32::try_from(share.len()).expect("a count") * 100 / (size.count / size.consumers)
    };
    let percents = shares.iter().map(percent);
    let (low, high) = (percents.clone().min(), percents.max());
    assert_complete(shares.concat(), size.producers, size.count);
    conn.unopened(1).queue_delete(&queue).ok();
    (low.expect("a consumer"), high.expect("a consumer"))
}

/// Checks the order of the messages that one consumer receives from several producers.
struct OrderCheck {
    /// Expected sequence number of each producer.
    next: Vec<u32>,
    /// Messages that were requeued and not redelivered yet, with the number of new messages delivered since.
    requeued: VecDeque<(MessageId, usize)>,
}

impl OrderCheck {
    fn new(producers: usize) -> Self {
        Self { next: vec![0; producers], requeued: VecDeque::new() }
    }

    /// Checks that a delivery is the next of its producer, or the first of the requeued messages.
    fn check(&mut self, d: &Delivery, overtaken_max: usize) {
        let (producer, n) = message_id(d);
        if d.redelivered {
            let first = self.requeued.pop_front();
            assert_eq!(first.map(|(id, _)| id), Some((producer, n)), "redelivered out of order");
            return;
        }
        let next = &mut self.next[producer as usize];
        assert_eq!(n, *next, "of producer {producer}");
        *next += 1;
        for (id, overtaken) in &mut self.requeued {
            *overtaken += 1;
            assert!(*overtaken <= overtaken_max, "{id:?} was overtaken by {overtaken} messages");
        }
    }
}

/// Acknowledges a batch of deliveries, or requeues some of its new messages. Returns the number of acks.
fn settle(ch: Channel<'_>, order: &mut OrderCheck, batch: Vec<Delivery>) -> u32 {
    let is_new = batch.iter().all(|d| !d.redelivered);
    let tag = batch.last().expect("a delivery").tag;
    let mut acks = batch.len();
    let mut requeued: &[Delivery] = &[];
    if is_new && tag.is_multiple_of(3) && batch.len() > 10 {
        let (acked, rest) = batch.split_at(if tag.is_multiple_of(2) { 3 } else { batch.len() - 4 });
        ch.ack(acked[acked.len() - 1].tag).multiple().send();
        (acks, requeued) = (acked.len(), rest);
        if tag.is_multiple_of(2) {
            ch.nack(tag).multiple().requeue().send();
        } else {
            rest.iter().for_each(|d| ch.reject(d.tag).requeue().send());
        }
    } else {
        ch.ack(tag).multiple().send();
    }
    order.requeued.extend(requeued.iter().map(|d| (message_id(d), 0)));
    u32::try_from(acks).expect("a few")
}

// Each ack frees prefetch for a new message before the next nack or reject requeues one.
#[test]
fn settlements_in_one_write_take_effect_in_order() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    (1..=9).for_each(|n: u32| ch.put(&queue, n.to_string()));
    ch.await_ready(&queue, 9);
    ch.qos(0, 4, false).ok();
    ch.consume(&queue, "t").ok();
    assert_eq!(ch.texts(4), ["1", "2", "3", "4"]);
    let settled = [ch.ack(1), ch.nack(2).requeue(), ch.ack(3), ch.reject(4).requeue()];
    conn.raw(&settled.iter().flat_map(Call::bytes).collect::<Vec<u8>>());
    assert_eq!(ch.texts(4), ["5", "2", "6", "4"]);
}

mod measurements {
    use super::*;

    // While all consumers have free prefetch they take turns, however the system schedules them.
    #[test]
    fn consumers_with_free_prefetch_get_equal_shares() {
        let size = LoadSize { producers: 8, consumers: 8, count: 200_000, in_flight_max: 800 };
        let (low, high) = share_percents(size);
        assert!(low >= 80 && high <= 120, "shares from {low} % to {high} % of the mean");
    }

    // With a backlog, a consumer's share depends on its speed, but no consumer may get almost nothing.
    #[test]
    fn no_consumer_starves_with_a_backlog() {
        let size = LoadSize { producers: 8, consumers: 8, count: 400_000, in_flight_max: u32::MAX };
        let (low, high) = share_percents(size);
        assert!(low >= 33 && high <= 300, "shares from {low} % to {high} % of the mean");
    }

    // One consumer reads but never acknowledges, another does not even read.
    #[test]
    fn stalled_consumers_do_not_block_others() {
        const COUNT: u32 = 100_000;
        const PREFETCHES: [u16; 2] = [500, 300];
        let conn = Conn::open();
        let queue = shared_queue(&conn);
        let [silent, not_reading] = PREFETCHES.map(|prefetch| connect_consumer(&queue, prefetch));
        let unacked = PREFETCHES.iter().copied().map(u32::from).sum::<u32>();
        let size = LoadSize { producers: 4, consumers: 3, count: COUNT, in_flight_max: u32::MAX };
        let mut got = run_load(&queue, size, COUNT - unacked).concat();
        let unacked_deliveries = silent.unopened(1).deliveries(PREFETCHES[0].into());
        assert!(unacked_deliveries.iter().all(|d| !d.redelivered));
        drop((silent, not_reading));
        let ch = conn.channel(2);
        ch.consume(&queue, "next").no_ack().ok();
        let rest = ch.deliveries(unacked as usize);
        assert!(rest.iter().all(|d| d.redelivered), "their unacknowledged messages are redelivered");
        got.extend(rest.iter().map(message_id));
        assert_complete(got, 4, COUNT);
        ch.expect_silence();
        ch.queue_delete(&queue).ok();
    }

    // A requeued message is delivered next. Only two kinds of messages may precede it: those already in flight,
    // and replacements for deliveries that the broker settles together with the requeue.
    #[test]
    fn requeued_messages_are_redelivered_at_their_original_position() {
        const COUNT: u32 = 120_000;
        const PREFETCH: u16 = 1000;
        let conn = Conn::open();
        let queue = shared_queue(&conn);
        let ch = conn.channel(2);
        ch.qos(0, PREFETCH, false).ok();
        ch.consume(&queue, "t").ok();
        std::thread::scope(|scope| {
            let queue = &*queue;
            for producer in 0..4 {
                scope.spawn(move || produce(&Conn::open(), queue, producer, COUNT / 4));
            }
            let mut order = OrderCheck::new(4);
            let (mut settled, mut batch) = (0, Vec::new());
            while settled < COUNT {
                let d = ch.delivery();
                order.check(&d, 2 * usize::from(PREFETCH));
                batch.push(d);
                if batch.len() < 50 && settled + 50 < COUNT {
                    continue;
                }
                settled += settle(ch, &mut order, std::mem::take(&mut batch));
            }
            assert!(order.requeued.is_empty() && order.next == [COUNT / 4; 4]);
        });
        ch.expect_silence();
        assert_eq!(ch.counts(&queue), (0, 1));
        ch.queue_delete(&queue).ok();
    }

    // Unacknowledged messages of a lost connection are redelivered first and in order, while producers continue.
    #[test]
    fn unacked_messages_of_a_lost_consumer_are_redelivered_first_and_in_order() {
        const COUNT: u32 = 40_000;
        const PREFETCH: u16 = 3000;
        let conn = Conn::open();
        let queue = shared_queue(&conn);
        std::thread::scope(|scope| {
            let queue = &*queue;
            for producer in 0..4 {
                scope.spawn(move || produce(&Conn::open(), queue, producer, COUNT / 4));
            }
            let mut unacked: Vec<MessageId> = Vec::new();
            for round in 0..3 {
                let lost = connect_consumer(queue, PREFETCH);
                let got = lost.unopened(1).deliveries(PREFETCH.into());
                assert!(got.iter().all(|d| d.redelivered == (round > 0)), "round {round}");
                let got: Vec<_> = got.iter().map(message_id).collect();
                assert!(unacked.is_empty() || got == unacked, "round {round} started with other messages");
                unacked = got;
                lost.abort();
                eventually("the lost consumer to be gone", || {
                    (conn.unopened(1).counts(queue).1 == 0).then_some(())
                });
            }
            let ch = conn.channel(2);
            ch.qos(0, PREFETCH, false).ok();
            ch.consume(queue, "next").ok();
            let mut order = OrderCheck::new(4);
            for n in 0..COUNT {
                let d = ch.delivery();
                let previous = unacked.get(n as usize);
                assert_eq!(d.redelivered, previous.is_some(), "message {n}");
                assert!(previous.is_none_or(|id| *id == message_id(&d)), "message {n}");
                order.check(&Delivery { redelivered: false, ..d.clone() }, 0);
                if n % 100 == 99 {
                    ch.ack(d.tag).multiple().send();
                }
            }
            ch.expect_silence();
        });
        conn.unopened(1).queue_delete(&queue).ok();
    }
}
