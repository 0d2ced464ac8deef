//! Links with many or large messages in flight.

use tokio::time::sleep;

use super::super::*;
use super::{PeerEvent, TestNode, TestProxy, pair, secret, until};
use crate::queue_requests::{QueueHome, RequestBatch};

/// Returns a Raft message with entries of this size.
fn entries(bytes: usize) -> PeerMessage {
    let head = [1, 4];
    let message = PeerMessage::Raft(1, vec![[&head[..], &vec![0; bytes - head.len()]].concat().into()]);
    assert!(!message.is_prioritized());
    message
}

#[tokio::test]
async fn a_full_outbox_drops_raft_entries_and_delivers_everything_else() {
    let mut options = secret("a secret");
    options.drop_above_bytes = 1_000_000;
    let (mut one, mut two) = pair(&options).await;
    // Both nodes share a thread, so the other one does not run before this one waits.
    for _ in 0..100 {
        one.links.send(2, entries(100_000));
    }
    let waiting = one.links.outbox_bytes(2);
    assert!((1_000_000..1_200_000).contains(&waiting), "{waiting}");
    for number in 0..1000 {
        one.send(2, number, 100_000);
    }
    for _ in 0..10 {
        assert_eq!(two.next_event().await, PeerEvent::Raft(1, 100_000));
    }
    for number in 0..1000 {
        assert_eq!(two.next_event().await, PeerEvent::Message(1, number, 100_000));
    }
    assert!(one.events.try_recv().is_err() && one.links.is_up(2), "the link is still up");
}

#[tokio::test]
async fn forwarding_continues_after_the_outbox_is_empty() {
    let mut options = secret("a secret");
    options.forwarded_bytes_max = 1;
    let (one, mut two) = pair(&options).await;
    one.links.send(2, entries(100_000));
    assert!(one.links.has_capacity(2), "only forwarded requests count");
    one.links.send(
        2,
        PeerMessage::Requests(RequestBatch {
            session: 1,
            from: 1,
            home: QueueHome::Group(1),
            attempt: 1,
            completed_below: 1,
            metadata_index: 0,
            first_number: 1,
            recovered_below: 0,
            holds_since: None,
            is_awaited: false,
            requests: Vec::new(),
        }),
    );
    assert!(!one.links.has_capacity(2));
    assert_eq!(
        (two.next_event().await, two.next_event().await),
        (PeerEvent::Raft(1, 100_000), PeerEvent::Requests(1))
    );
    until("there is capacity again", || one.links.has_capacity(2)).await;
}

#[tokio::test]
async fn heartbeats_overtake_a_large_message() {
    let options = secret("a secret");
    let mut two = TestNode::start(2, 21, options.clone()).await;
    let mut one = TestNode::start(1, 11, options).await;
    let proxy = TestProxy::start(two.address).await;
    one.links.set_node(2, "n2", &proxy.address.to_string());
    two.add_peer(1, &one);
    one.wait_for_link(2, LinkState::Up).await;
    two.wait_for_link(1, LinkState::Up).await;
    proxy.is_paused.send(true).unwrap();
    one.send(2, 1, 60 << 20);
    one.send(2, 2, 10);
    // The sockets buffer a few megabytes and then block.
    sleep(Duration::from_millis(200)).await;
    one.links.send(2, PeerMessage::Raft(1, vec![vec![1, 0, 7].into()]));
    proxy.is_paused.send(false).unwrap();
    assert_eq!(two.next_event().await, PeerEvent::Raft(1, 3));
    assert_eq!(two.next_event().await, PeerEvent::Message(1, 1, 60 << 20));
    assert_eq!(two.next_event().await, PeerEvent::Message(1, 2, 10));
}

#[tokio::test]
async fn small_messages_share_the_link_with_a_large_one() {
    let (one, mut two) = pair(&secret("a secret")).await;
    let sizes = 10_000..11_000;
    one.send(2, 1, 2 << 20);
    sizes.clone().for_each(|bytes| one.links.send(2, entries(bytes)));
    let mut events = Vec::new();
    while events.len() <= sizes.len() {
        events.push(two.next_event().await);
    }
    let passed = events.iter().position(|event| *event == PeerEvent::Message(1, 1, 2 << 20)).unwrap();
    assert!((150..300).contains(&passed), "{passed} have passed");
    events.remove(passed);
    assert!(events.into_iter().eq(sizes.map(|bytes| PeerEvent::Raft(1, bytes))));
    until("the outbox is empty", || one.links.outbox_bytes(2) == 0).await;
}
