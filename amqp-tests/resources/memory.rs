//! Backlogs larger than the memory limit are kept on disk (behaviours 128, 267).

use std::path::Path;

use crate::resources::alarms::NO_DISK;
use crate::support::wire::*;

const MIB: u64 = 1 << 20;
/// Limit for the resident memory: 8 MiB of messages, buffers and caches of the storage, code and threads.
const RESIDENT_BYTES_MAX: u64 = 200 * MIB;
/// Limit for the growth of memory while the backlog grows from a third to its full length.
const GROWTH_BYTES_MAX: u64 = 40 * MIB;
/// Messages of 1 KiB each.
const MESSAGES: u64 = 300 * 1024;

pub(crate) const CONFIG: &str = "[memory]\nmessages_bytes = 8388608\n\
                      [storage]\nsegment_bytes = 8388608\nlog_bytes_max = 33554432\n";

/// Returns 100 KiB of random data, which cannot be compressed.
pub(super) fn random_body(seed: u64) -> Vec<u8> {
    let mut state = seed;
    let words = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state ^ (state >> 33)).to_le_bytes()
    });
    words.take(100 * 1024 / 8).flatten().collect()
}

pub(super) fn size_of(folder: &Path) -> u64 {
    let files = std::fs::read_dir(folder).expect("a folder").filter_map(Result::ok);
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

fn body(n: u64) -> Vec<u8> {
    let mut body = format!("{n} ").into_bytes();
    body.resize(1024, b'.');
    body
}

/// Publishes the messages `from..to` with at most 1000 of them unconfirmed.
fn fill(ch: Channel<'_>, from: u64, to: u64) {
    let mut confirmed = from;
    for n in from..to {
        ch.publish("", "backlog", body(n)).persistent().send();
        while confirmed + 1000 < n {
            confirmed = next_confirmed(ch, confirmed);
        }
    }
    while confirmed < to {
        confirmed = next_confirmed(ch, confirmed);
    }
}

/// Waits for the next confirm and returns its number. With a single queue, confirms are in order.
pub(super) fn next_confirmed(ch: Channel<'_>, previous: u64) -> u64 {
    let c = ch.confirm();
    assert!(
        c.acked && c.number > previous && (c.multiple || c.number == previous + 1),
        "{c:?} after {previous}"
    );
    c.number
}

fn drain(broker: &Broker) {
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.qos(0, 500, false).ok();
    ch.consume("backlog", "t").ok();
    for n in 0..MESSAGES {
        let d = ch.delivery();
        assert!(d.body == body(n), "message {n} is wrong: {:.40}", d.text());
        if n % 100 == 99 || n + 1 == MESSAGES {
            ch.ack(d.tag).multiple().send();
        }
    }
    ch.expect_silence();
    assert_eq!(ch.counts("backlog").0, 0);
}

mod measurements {
    use super::*;

    // behaviour 267
    #[test]
    fn a_backlog_larger_than_memory_is_delivered_in_order() {
        let Some(broker) = Broker::own_with(CONFIG) else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.queue_declare("backlog").durable().ok();
        ch.confirm_select().ok();
        fill(ch, 0, MESSAGES / 3);
        let third = broker.peak_bytes();
        fill(ch, MESSAGES / 3, MESSAGES);
        let full = broker.peak_bytes();
        assert_eq!(ch.counts("backlog").0, u32::try_from(MESSAGES).expect("a count"));
        drain(&broker);
        let drained = broker.peak_bytes();
        let peaks = [third, full, drained].map(|bytes| bytes / MIB);
        assert!(
            full.saturating_sub(third) < GROWTH_BYTES_MAX,
            "memory grows with the backlog: {peaks:?} MiB"
        );
        assert!(drained < RESIDENT_BYTES_MAX, "too much resident: {peaks:?} MiB at a third, full, drained");
    }

    // During a disk alarm no client can publish, so the space must be freed without further messages.
    #[test]
    fn purging_a_queue_during_a_disk_alarm_frees_disk_space() {
        let Some(broker) = Broker::own_with(CONFIG) else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.queue_declare("backlog").durable().ok();
        for n in 1..=1000 {
            ch.publish("", "backlog", random_body(n)).persistent().send();
        }
        eventually("all messages to be stored", || (ch.counts("backlog").0 == 1000).then_some(()));
        let cold = broker.data_dir().join("cold");
        let full = size_of(&cold);
        assert!(full > 60 * MIB, "only {full} bytes are in the cold store");
        broker.rewrite_config(&format!("{CONFIG}{NO_DISK}"));
        broker.signal("HUP");
        ch.queue_purge("backlog").ok();
        eventually("the disk space to be freed", || (size_of(&cold) < full / 4).then_some(()));
    }
}
