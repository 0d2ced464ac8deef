//! Links over real sockets.

mod backpressure;
mod certificates;

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use warren_config::{PeerSecurity, Secret};

use super::*;
use crate::transport::handshake;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Event that a node has received.
#[derive(Debug, PartialEq)]
enum PeerEvent {
    Message(NodeId, u64, usize),
    /// Raft messages and their size.
    Raft(NodeId, usize),
    Requests(NodeId),
    Link(NodeId, LinkState),
}

#[derive(Debug)]
struct EventRecorder(mpsc::UnboundedSender<PeerEvent>);

impl PeerHandler for EventRecorder {
    fn message(&self, from: NodeId, message: PeerMessage) {
        let event = match message {
            PeerMessage::AdminRequest(number, bytes) => PeerEvent::Message(from, number, bytes.len()),
            PeerMessage::Raft(_, messages) => PeerEvent::Raft(from, messages.iter().map(Bytes::len).sum()),
            PeerMessage::Requests(_) => PeerEvent::Requests(from),
            other => panic!("{other:?}"),
        };
        let _ = self.0.send(event);
    }

    fn link(&self, node: NodeId, state: LinkState) {
        let _ = self.0.send(PeerEvent::Link(node, state));
    }

    fn request(&self, request: Bytes, reply: oneshot::Sender<Bytes>) {
        let _ = reply.send([b"reply: ", &request[..]].concat().into());
    }
}

struct TestNode {
    links: PeerLinks,
    address: SocketAddr,
    events: mpsc::UnboundedReceiver<PeerEvent>,
}

impl TestNode {
    async fn start(node: NodeId, run: u64, options: LinkOptions) -> Self {
        Self::start_at("127.0.0.1:0", node, run, options).await
    }

    async fn start_at(address: &str, node: NodeId, run: u64, options: LinkOptions) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, events) = mpsc::unbounded_channel();
        let links = PeerLinks::start(identity(node, run), options, Arc::new(EventRecorder(sender)), listener)
            .unwrap();
        Self { links, address, events }
    }

    fn add_peer(&self, node: NodeId, other: &Self) {
        self.links.set_node(node, &format!("n{node}"), &other.address.to_string());
    }

    async fn next_event(&mut self) -> PeerEvent {
        timeout(TIMEOUT, self.events.recv()).await.expect("no event in time").unwrap()
    }

    /// Expects this link change as the next event.
    async fn expect_link(&mut self, node: NodeId, state: LinkState) {
        assert_eq!(self.next_event().await, PeerEvent::Link(node, state));
    }

    /// Waits for this link change and skips all other events.
    async fn wait_for_link(&mut self, node: NodeId, state: LinkState) {
        while self.next_event().await != PeerEvent::Link(node, state) {}
    }

    fn send(&self, to: NodeId, number: u64, bytes: usize) {
        self.links.send(to, PeerMessage::AdminRequest(number, vec![7; bytes].into()));
    }
}

fn identity(node: NodeId, run: u64) -> PeerIdentity {
    PeerIdentity { cluster: "test".to_owned(), node, name: format!("n{node}"), run }
}

fn secret(secret: &str) -> LinkOptions {
    let config = PeerSecurity { secret: Some(Secret(secret.into())), tls: None };
    LinkOptions::new(Security::load(&config).unwrap())
}

async fn until(condition: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.expect(condition);
}

/// Returns two linked nodes, 1 and 2.
async fn pair(options: &LinkOptions) -> (TestNode, TestNode) {
    let mut one = TestNode::start(1, 11, options.clone()).await;
    let mut two = TestNode::start(2, 21, options.clone()).await;
    one.add_peer(2, &two);
    two.add_peer(1, &one);
    one.wait_for_link(2, LinkState::Up).await;
    two.wait_for_link(1, LinkState::Up).await;
    assert!(one.links.is_up(2) && two.links.is_up(1));
    (one, two)
}

#[tokio::test]
async fn messages_arrive_in_order_in_both_directions() {
    let (mut one, mut two) = pair(&secret("a secret")).await;
    let lengths = [0, 10, 1023, 1024, 5000, 300_000, 1_000_000];
    // Only a few large messages.
    let length = |number: usize| lengths[number % if number < 20 { 7 } else { 5 }];
    for (number, at) in (0..).zip(0..2000) {
        one.send(2, number, length(at));
        two.send(1, number, length(at));
    }
    for (number, at) in (0..).zip(0..2000) {
        assert_eq!(one.next_event().await, PeerEvent::Message(2, number, length(at)));
        assert_eq!(two.next_event().await, PeerEvent::Message(1, number, length(at)));
    }
}

#[tokio::test]
async fn a_message_larger_than_the_outbox_is_delivered() {
    let (one, mut two) = pair(&secret("a secret")).await;
    one.send(2, 1, 130 << 20);
    assert_eq!(two.next_event().await, PeerEvent::Message(1, 1, 130 << 20));
    // The receiver may be faster than the writer's accounting.
    until("the outbox is empty", || one.links.outbox_bytes(2) == 0).await;
}

#[test]
fn a_link_accepts_the_largest_message_that_can_be_configured() {
    let length: u32 = (512 + 32) << 20;
    let mut received = fragments::ReceiveBuffer::default();
    received.bytes.extend_from_slice(&length.to_le_bytes());
    assert_eq!(received.next(0, secret("a secret").message_bytes_max).unwrap(), None);
}

#[tokio::test]
async fn an_oversized_message_closes_the_link() {
    let mut options = secret("a secret");
    options.message_bytes_max = 1 << 20;
    let (mut one, mut two) = pair(&options).await;
    one.send(2, 1, 2 << 20);
    one.send(2, 2, 1);
    one.expect_link(2, LinkState::Down).await;
    two.expect_link(1, LinkState::Down).await;
    one.expect_link(2, LinkState::Up).await;
    two.expect_link(1, LinkState::Up).await;
    one.send(2, 3, 1);
    assert_eq!(two.next_event().await, PeerEvent::Message(1, 3, 1));
}

#[tokio::test]
async fn no_message_is_delivered_after_the_end_of_its_link() {
    let (mut one, mut two) = pair(&secret("a secret")).await;
    for round in 0..30_u64 {
        for number in 0..200 {
            one.send(2, round * 1000 + number, 3000);
        }
        // Breaks the connection at an arbitrary point.
        if round % 2 == 0 {
            one.links.context.node(2).unwrap().end_link();
        } else {
            two.links.context.node(1).unwrap().end_link();
        }
        one.wait_for_link(2, LinkState::Down).await;
        one.wait_for_link(2, LinkState::Up).await;
        let mut next = round * 1000;
        loop {
            match two.next_event().await {
                PeerEvent::Message(1, number, _) => {
                    assert_eq!(number, next, "in order, without a gap");
                    next += 1;
                }
                event => {
                    assert_eq!(event, PeerEvent::Link(1, LinkState::Down));
                    break;
                }
            }
        }
        two.expect_link(1, LinkState::Up).await;
    }
}

#[tokio::test]
async fn a_dead_node_is_detected_immediately_and_linked_again_when_it_returns() {
    let options = secret("a secret");
    for (stopped, remaining) in [(2, 1), (1, 2)] {
        let (one, two) = pair(&options).await;
        let (stopping_node, mut remaining_node) = if stopped == 2 { (two, one) } else { (one, two) };
        let (address, started) = (stopping_node.address.to_string(), Instant::now());
        drop(stopping_node);
        remaining_node.expect_link(stopped, LinkState::Down).await;
        remaining_node.expect_link(stopped, LinkState::Dead).await;
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
        let back = TestNode::start_at(&address, stopped, 99, options.clone()).await;
        back.add_peer(remaining, &remaining_node);
        remaining_node.expect_link(stopped, LinkState::Up).await;
    }
}

#[tokio::test]
async fn a_restart_is_reported_as_a_dead_node_even_if_the_old_link_was_up() {
    let options = secret("a secret");
    let mut two = TestNode::start(2, 21, options.clone()).await;
    let one = TestNode::start(1, 11, options.clone()).await;
    let proxy = TestProxy::start(two.address).await;
    one.links.set_node(2, "n2", &proxy.address.to_string());
    two.add_peer(1, &one);
    two.wait_for_link(1, LinkState::Up).await;
    proxy.is_paused.send(true).unwrap();
    let mut again = TestNode::start(1, 12, options).await;
    again.add_peer(2, &two);
    again.wait_for_link(2, LinkState::Up).await;
    two.expect_link(1, LinkState::Down).await;
    two.expect_link(1, LinkState::Dead).await;
    two.expect_link(1, LinkState::Up).await;
    again.send(2, 5, 1);
    assert_eq!(two.next_event().await, PeerEvent::Message(1, 5, 1));
    drop(one);
}

/// Proxy between two nodes that can be paused.
struct TestProxy {
    address: SocketAddr,
    is_paused: tokio::sync::watch::Sender<bool>,
}

impl TestProxy {
    #[expect(clippy::disallowed_methods, reason = "tests start tasks")]
    async fn start(to: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (is_paused, pause_watch) = tokio::sync::watch::channel(false);
        tokio::spawn(async move {
            loop {
                let (near, _) = listener.accept().await.unwrap();
                let far = TcpStream::connect(to).await.unwrap();
                let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
                tokio::spawn(copy_bytes(near_in, far_out, pause_watch.clone()));
                tokio::spawn(copy_bytes(far_in, near_out, pause_watch.clone()));
            }
        });
        Self { address, is_paused }
    }
}

async fn copy_bytes(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut is_paused: tokio::sync::watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 10_000];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        // While paused, it neither forwards data nor closes the connection.
        is_paused.wait_for(|paused| !paused).await.unwrap();
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

#[tokio::test]
async fn an_unresponsive_link_is_closed_on_both_sides_without_reporting_a_dead_node() {
    let mut options = secret("a secret");
    options.ping_interval = Duration::from_millis(50);
    options.unresponsive_after = Duration::from_millis(200);
    options.link_timeout = Duration::from_millis(800);
    options.connect_timeout = Duration::from_millis(300);
    let mut two = TestNode::start(2, 21, options.clone()).await;
    let mut one = TestNode::start(1, 11, options).await;
    let proxy = TestProxy::start(two.address).await;
    one.links.set_node(2, "n2", &proxy.address.to_string());
    let reverse_proxy = TestProxy::start(one.address).await;
    two.links.set_node(1, "n1", &reverse_proxy.address.to_string());
    one.wait_for_link(2, LinkState::Up).await;
    two.wait_for_link(1, LinkState::Up).await;
    // Heartbeats keep an idle link alive.
    sleep(Duration::from_secs(1)).await;
    assert!(one.events.try_recv().is_err() && two.events.try_recv().is_err());
    assert!(one.links.is_responsive(2) && two.links.is_responsive(1));
    proxy.is_paused.send(true).unwrap();
    one.send(2, 1, 10);
    sleep(Duration::from_millis(400)).await;
    assert!(one.links.is_up(2) && !one.links.is_responsive(2));
    one.expect_link(2, LinkState::Down).await;
    two.expect_link(1, LinkState::Down).await;
    assert!(
        timeout(Duration::from_secs(1), one.events.recv()).await.is_err(),
        "an unresponsive machine is not dead"
    );
    proxy.is_paused.send(false).unwrap();
    one.expect_link(2, LinkState::Up).await;
    two.wait_for_link(1, LinkState::Up).await;
}

#[tokio::test]
async fn nodes_can_change_their_address_and_be_removed() {
    let options = secret("a secret");
    let (mut one, mut two) = pair(&options).await;
    drop(two);
    one.wait_for_link(2, LinkState::Dead).await;
    two = TestNode::start(2, 22, options).await;
    two.add_peer(1, &one);
    one.add_peer(2, &two);
    one.expect_link(2, LinkState::Up).await;
    one.links.remove_node(2);
    one.expect_link(2, LinkState::Down).await;
    one.send(2, 1, 1);
    assert!(!one.links.is_up(2));
    assert!(
        timeout(Duration::from_millis(300), one.events.recv()).await.is_err(),
        "removed nodes are rejected"
    );
}

#[tokio::test]
async fn a_node_with_an_outdated_data_directory_is_rejected() {
    let options = secret("a secret");
    let (mut one, mut two) =
        (TestNode::start(1, 11, options.clone()).await, TestNode::start(2, 21, options.clone()).await);
    one.add_peer(2, &two);
    one.links.note_run(2, 22);
    two.add_peer(1, &one);
    assert!(
        timeout(Duration::from_millis(300), one.events.recv()).await.is_err(),
        "outdated nodes are rejected"
    );
    drop(two);
    two = TestNode::start(2, 22, options.clone()).await;
    two.add_peer(1, &one);
    one.add_peer(2, &two);
    one.wait_for_link(2, LinkState::Up).await;
    two.links.note_run(1, 12);
    let hello = link_handshake::new_hello(&identity(1, 11), handshake::Purpose::Link, 2, 9).unwrap();
    let problem =
        link_handshake::dial(&options, &two.address.to_string(), &hello).await.unwrap_err().to_string();
    assert!(problem.contains("its data directory is outdated"), "{problem}");
}

#[tokio::test]
async fn connections_of_earlier_runs_are_rejected() {
    let options = secret("a secret");
    let mut two = TestNode::start(2, 21, options.clone()).await;
    two.links.set_node(1, "n1", "127.0.0.1:1");
    for run in [11, 13] {
        let one = TestNode::start(1, run, options.clone()).await;
        one.add_peer(2, &two);
        two.wait_for_link(1, LinkState::Up).await;
    }
    let hello = link_handshake::new_hello(&identity(1, 12), handshake::Purpose::Link, 2, 9).unwrap();
    let problem =
        link_handshake::dial(&options, &two.address.to_string(), &hello).await.unwrap_err().to_string();
    assert!(
        problem.contains("start number 12, but the cluster has already seen start number 13"),
        "{problem}"
    );
}

/// Returns the error of the first node when it connects to the second one.
async fn dial_error(two: LinkOptions, change: impl Fn(&mut handshake::Hello), one: LinkOptions) -> String {
    let two = TestNode::start(2, 21, two).await;
    two.links.set_node(1, "n1", "127.0.0.1:1");
    let mut hello = link_handshake::new_hello(&identity(1, 11), handshake::Purpose::Link, 2, 1).unwrap();
    change(&mut hello);
    link_handshake::dial(&one, &two.address.to_string(), &hello)
        .await
        .expect_err("the handshake must fail")
        .to_string()
}

#[tokio::test]
async fn rejected_nodes_receive_the_reason() {
    let valid = || secret("a secret");
    let text = dial_error(valid(), |_| (), secret("another secret")).await;
    assert_eq!(text, "rejected by the other node: the two nodes have different secrets (cluster.secret)");
    let text = dial_error(valid(), |hello| hello.from.cluster = "other".to_owned(), valid()).await;
    assert_eq!(
        text,
        "rejected by the other node: node 'n1' belongs to the cluster \"other\", but node 'n2' belongs \
         to the cluster \"test\""
    );
    let text = dial_error(valid(), |hello| hello.to = 3, valid()).await;
    assert_eq!(
        text,
        "rejected by the other node: this is node 'n2', not the member that was expected at this address"
    );
    for unknown in [0, 3] {
        let text = dial_error(valid(), |hello| hello.from.node = unknown, valid()).await;
        assert!(text.contains("does not know node"), "{text}");
    }
}

#[tokio::test]
async fn the_rejection_of_another_protocol_version_keeps_its_format() {
    let two = TestNode::start(2, 21, secret("a secret")).await;
    let mut hello =
        link_handshake::new_hello(&identity(1, 11), handshake::Purpose::Link, 2, 1).unwrap().encode();
    hello[8] = 77;
    let mut socket = TcpStream::connect(two.address).await.unwrap();
    socket.write_all(&u32::try_from(hello.len()).unwrap().to_le_bytes()).await.unwrap();
    socket.write_all(&hello).await.unwrap();
    let mut answer = Vec::new();
    timeout(TIMEOUT, socket.read_to_end(&mut answer)).await.unwrap().unwrap();
    let revision = warren_broker::versions::REVISION.to_le_bytes();
    assert_eq!(answer[4..15], [&b"WARREN"[..], &revision, b"\x01\x00\x00"].concat());
    let text = String::from_utf8_lossy(&answer[15..]);
    assert!(text.starts_with("incompatible protocol versions: 2 to 2 here, 77 on the other node"), "{text}");
}

#[tokio::test]
async fn nodes_connect_only_if_they_have_a_version_in_common() {
    use warren_broker::versions::{FIRST, NEWEST};
    let options = secret("a secret");
    let node = TestNode::start(2, 21, options.clone()).await;
    for (version, connects) in [(FIRST, false), (NEWEST, true), (NEWEST + 1, true), (NEWEST + 2, false)] {
        let hello = link_handshake::new_hello(&identity(1, 11), handshake::Purpose::Request, 2, 1).unwrap();
        let hello = handshake::Hello { version, ..hello };
        let result = link_handshake::dial(&options, &node.address.to_string(), &hello).await;
        assert_eq!(result.is_ok(), connects, "version {version}: {result:?}");
    }
}

#[tokio::test]
async fn other_protocols_are_disconnected() {
    let mut options = secret("a secret");
    options.connect_timeout = Duration::from_millis(300);
    let mut two = TestNode::start(2, 21, options).await;
    two.links.set_node(1, "n1", "127.0.0.1:1");
    two.expect_link(1, LinkState::Dead).await;
    for bytes in [
        &b""[..],
        b"AMQP\0\0\x09\x01",
        b"GET / HTTP/1.1\r\n\r\n",
        &[255; 5000],
        &[22; 9],
        &[4, 0, 0, 0, 1, 2, 3, 4],
    ] {
        let mut socket = TcpStream::connect(two.address).await.unwrap();
        socket.write_all(bytes).await.unwrap();
        // A connection reset is also accepted.
        let _ = timeout(TIMEOUT, socket.read_to_end(&mut Vec::new()))
            .await
            .expect("the connection was not closed in time");
    }
    assert!(two.events.try_recv().is_err());
}

#[tokio::test]
async fn requests_require_the_secret() {
    let options = secret("a secret");
    let node = TestNode::start(0, 21, options.clone()).await;
    let address = node.address.to_string();
    let joining = PeerIdentity::default();
    let answer = send_request(&options, &joining, &address, b"may I join?").await.unwrap();
    assert_eq!(&answer[..], b"reply: may I join?");
    let large = vec![1; 3_000_000];
    assert_eq!(
        send_request(&options, &identity(3, 1), &address, &large).await.unwrap().len(),
        large.len() + 7
    );
    assert!(send_request(&secret("guess"), &joining, &address, b"?").await.is_err());
    drop(node);
    sleep(Duration::from_millis(50)).await;
    assert_eq!(
        send_request(&options, &joining, &address, b"?").await,
        Err(link_handshake::LinkError::Refused)
    );
}

#[tokio::test]
async fn silent_connections_do_not_keep_nodes_out() {
    let options = secret("a secret");
    let node = TestNode::start(1, 11, options.clone()).await;
    let mut strangers = Vec::new();
    for _ in 0..400 {
        strangers.push(TcpStream::connect(node.address).await.unwrap());
    }
    let answer = send_request(&options, &identity(9, 1), &node.address.to_string(), b"?").await;
    assert_eq!(answer.as_deref(), Ok(&b"reply: ?"[..]));
}

#[tokio::test]
async fn without_a_secret_only_local_nodes_are_accepted() {
    let open = LinkOptions::new(Security::load(&PeerSecurity::default()).unwrap());
    pair(&open).await;
    let listener = TcpListener::bind("0.0.0.0:0").await.unwrap();
    let (sender, _events) = mpsc::unbounded_channel();
    let started = PeerLinks::start(identity(1, 1), open.clone(), Arc::new(EventRecorder(sender)), listener);
    let problem = started.map(drop).unwrap_err();
    assert!(problem.contains("0.0.0.0 is not on this machine, and neither cluster.secret"), "{problem}");
    let far = send_request(&open, &identity(1, 1), "192.0.2.1:9", b"?").await.unwrap_err().to_string();
    assert!(far.contains("192.0.2.1 is not on this machine"), "{far}");
}

/// Both ends share a thread, so the measured time includes both.
#[tokio::test]
async fn link_throughput() {
    let (one, mut two) = pair(&secret("a secret")).await;
    for (condition, bytes, times) in [("small messages", 1024, 200_000_u64), ("batches", 64 * 1024, 10_000)] {
        let started = Instant::now();
        let body = Bytes::from(vec![7; bytes]);
        for number in 0..times {
            while one.links.outbox_bytes(2) > 8 << 20 {
                sleep(Duration::from_millis(1)).await;
            }
            one.links.send(2, PeerMessage::AdminRequest(number, body.clone()));
        }
        for number in 0..times {
            assert_eq!(two.next_event().await, PeerEvent::Message(1, number, bytes));
        }
        let (taken, kilobytes) = (started.elapsed(), times * bytes as u64 / 1024);
        println!(
            "{kilobytes} KiB in {condition}: {taken:?}, {} ns per KiB",
            taken.as_nanos() / u128::from(kilobytes)
        );
        assert!(taken < Duration::from_secs(20), "{taken:?}");
    }
}
