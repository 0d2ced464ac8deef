//! Clients of AMQP 1.0 while disks are slow and nodes are killed.

use std::collections::BTreeSet;
use std::time::Instant;

use super::load::Load;
use super::nodes::Nodes;
use super::slow_disks::{SYNC, flag, start_with_library};
use crate::support::amqp10::*;

/// Enough queues that each node leads some.
const QUEUES: u32 = 6;
const CREDIT: u32 = 2;

#[test]
#[ignore = "long"]
fn a_stored_call_is_delivered_only_after_its_sync() {
    let nodes = start_with_library(&[]);
    nodes.connect(0).channel(1).queue_declare("calls").durable().arg("x-queue-type", "classic").ok();
    let [mut client, mut server] = [0, 0].map(|index| Peer::open(&nodes.addresses()[index]));
    client.attach(&sender(0, "calls"));
    server.subscribe(&receiver(0, "calls"));
    (0..3).for_each(|index| std::fs::write(flag(&nodes, index), "").expect("a file"));
    let (started, properties) = (Instant::now(), composite(PROPERTIES, []).with(4, text("/queues/replies")));
    client.transfer(0, &encode_all(&[composite(HEADER, [Bool(true)]), properties]));
    server.accept();
    assert!(started.elapsed() >= SYNC, "a reply could overtake the outcome of its call");
}

#[test]
#[ignore = "long"]
fn accepted_messages_survive_twenty_kills_and_never_exceed_the_credit() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    for queue in 0..QUEUES {
        nodes
            .connect(0)
            .channel(1)
            .queue_declare(format!("ten-{queue}"))
            .durable()
            .arg("x-queue-type", "quorum")
            .ok();
    }
    let (mut sent, mut open) = (0, BTreeSet::new());
    for round in 0..20 {
        let address = |offset: usize| nodes.addresses()[(round + offset) % 3].clone();
        let (mut publisher, mut consumer) = (Peer::open(&address(1)), Peer::open(&address(2)));
        for queue in 0..QUEUES {
            publisher.attach(&sender(queue, &format!("ten-{queue}")));
            consumer.attach(&receiver(queue, &format!("ten-{queue}")));
        }
        std::thread::scope(|scope| {
            let kill = scope.spawn(|| load.kill_and_restart(&mut nodes, round % 3));
            // More is sent than received, so that each kill meets a backlog.
            for count in (0..).step_by(CREDIT as usize).take_while(|_| !kill.is_finished()) {
                for queue in 0..QUEUES {
                    for _ in 0..=CREDIT {
                        sent += 1;
                        let body = sent.to_string();
                        open.extend(
                            (publisher.publish(queue, &durable(body.as_bytes())) == ACCEPTED).then_some(body),
                        );
                    }
                    drain(&mut consumer, queue, count, &mut open);
                }
            }
        });
        consumer.send(&composite(CLOSE, []));
        consumer.expect(CLOSE);
    }
    load.finish();
    assert!(!open.is_empty(), "a backlog is left for the other protocol");
    let conn = nodes.connect(0);
    let ch = conn.channel(1);
    (0..QUEUES)
        .flat_map(|queue| ch.pull_all(&format!("ten-{queue}")))
        .for_each(|body| _ = open.remove(&body));
    assert!(open.is_empty(), "lost of {sent}: {open:?}");
}

fn drain(consumer: &mut Peer, handle: u32, count: u32, open: &mut BTreeSet<String>) {
    consumer.send(&flow(handle, count, CREDIT, true));
    for received in 0.. {
        let (frame, message) = consumer.next();
        if frame.code() == FLOW {
            return;
        }
        assert!(frame.code() == TRANSFER && frame.at(0).uint() == handle && received < CREDIT, "{frame:?}");
        open.remove(&String::from_utf8(body_of(&message)).expect("a number"));
        consumer.send(&settle(frame.at(1).uint(), composite(ACCEPTED, [])));
    }
}
