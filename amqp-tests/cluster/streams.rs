//! Streams while leaders change.

use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use crate::support::wire::{Dial, table};

#[test]
fn stream_consumers_continue_after_their_leader_is_killed() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let connect = |address: &String| eventually("a connection", || Dial::to(address).try_open());
    let conns: Vec<_> = nodes.addresses().iter().map(connect).collect();
    conns[0].channel(9).queue_declare("s").durable().arg("x-queue-type", "stream").ok();
    let leader = eventually("a leader", || {
        let (_, stream) = HttpApi::at(&nodes.management()[0]).get("/queues/%2F/s");
        (0..3).find(|index| {
            stream["leader"].as_str().is_some_and(|name| name.contains(&format!("node{}", index + 1)))
        })
    });
    let consume = |node: usize, number, arguments| {
        let ch = conns[node % 3].channel(number);
        ch.qos(0, 2, false).ok();
        ch.consume("s", "c").args(arguments).ok();
        ch
    };
    let name = |name: &str| table([("x-stream-consumer-name", name.into())]);
    let lost = consume(leader, 1, [name("moves"), table([("x-priority", 1.into())])].concat());
    let standby = consume(leader + 1, 1, name("moves"));
    let named = consume(leader + 1, 2, name("stays"));
    let unnamed = consume(leader + 1, 3, table([]));
    lost.offer_words("s", "0 1 2 3");
    let idle = consume(leader + 2, 1, table([]));
    [lost, named, unnamed].iter().for_each(|ch| assert_eq!(ch.texts(2), ["0", "1"]));
    nodes.kill(leader);
    assert_eq!(unnamed.offer_words("s", "4"), [true]);
    for (ch, mut next) in [(standby, 0), (named, 2), (unnamed, 2), (idle, 4)] {
        if next == 2 {
            ch.ack(2).multiple().send();
        }
        while next < 5 {
            let got = ch.delivery();
            assert!(got.offset() <= next, "a gap before {}", got.offset());
            next = next.max(got.offset() + 1);
            ch.ack(got.tag).send();
        }
    }
}
