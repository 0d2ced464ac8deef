//! Tests of a client task. The test plays the client and the shard.

use std::sync::atomic::{AtomicU64, Ordering};

use amq_protocol::protocol::{AMQPClass, basic, channel, connection, queue, tx};
use amq_protocol::types::{AMQPValue, FieldTable};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use warren_broker::batch;
use warren_broker::channel::Channel;
use warren_broker::ids::MailboxLayout;
use warren_broker::queue::{Delivery, DeliveryEntry};
use warren_broker::rights::PermissionSpec;
use warren_broker::topology::{Command, Topology};
use warren_config::Config;
use warren_protocol::error::MethodId;
use warren_protocol::frame;
use warren_protocol::outbound::Outbound;

use super::*;
use crate::base::clock::Clock;
use crate::base::inputs::{ClientInput, ShardInput};
use crate::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use crate::base::resources::large_message_budget::Usage;
use crate::base::shutdown::shutdown_error;
use crate::clients::Shared;

/// Limit for each script.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

const CONNECTION_CLOSE: MethodId = (10, 50);
const CHANNEL_CLOSE: MethodId = (20, 40);
const BASIC_CANCEL_OK: MethodId = (60, 31);
const BASIC_DELIVER: MethodId = (60, 60);
const TX_SELECT_OK: MethodId = (90, 11);
const TX_ROLLBACK_OK: MethodId = (90, 31);

/// Returns the client's and the broker's end of a connection.
async fn connected() -> (TcpStream, Socket, ClientEndpoint) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (socket, address) = listener.accept().await.unwrap();
    (peer, Socket::Plain(socket), ClientEndpoint::new(address, None))
}

/// Creates a node without tasks, with a clock controlled by the test, the queue `q` and a user without
/// password.
fn node() -> (Arc<Shared>, &'static AtomicU64) {
    let mut config = Config::load(None).unwrap();
    config.security.anonymous_user = Some("ann".to_owned());
    let [vhost, user, all] = ["/", "ann", ".*"].map(str::to_owned);
    let spec = PermissionSpec { configure: all.clone(), write: all.clone(), read: all };
    let mut topology = Topology::new(MailboxLayout::single_node(1));
    for command in [
        Command::CreateVhost { name: vhost.clone() },
        Command::PutUser { name: user.clone(), password_hash: String::new(), tags: String::new() },
        Command::SetPermissions { user, vhost, spec },
        Command::declare_queue("/", "q", false),
    ] {
        topology.apply(command).unwrap();
    }
    let now_ms: &AtomicU64 = Box::leak(Box::new(AtomicU64::new(Clock::start().now_ms())));
    (Arc::new(Shared::single_node(config, Clock::simulated(now_ms), topology, 1)), now_ms)
}

/// Returns everything a client writes to open channels 1 and 2.
fn opening(heartbeat_s: u16) -> Outbound {
    use connection::AMQPMethod as Method;
    let mut out = Outbound::new(4096);
    out.buf.extend_from_slice(b"AMQP\0\0\x09\x01");
    let (mut capabilities, mut client_properties) = (FieldTable::default(), FieldTable::default());
    capabilities.insert("consumer_cancel_notify".into(), AMQPValue::Boolean(true));
    client_properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    let start_ok = connection::StartOk {
        client_properties,
        mechanism: "ANONYMOUS".into(),
        response: "".into(),
        locale: "en_US".into(),
    };
    let tune_ok = connection::TuneOk { channel_max: 2047, frame_max: 131_072, heartbeat: heartbeat_s };
    let open = connection::Open { virtual_host: "/".into() };
    for method in [Method::StartOk(start_ok), Method::TuneOk(tune_ok), Method::Open(open)] {
        out.method(0, &AMQPClass::Connection(method));
    }
    for number in [1, 2] {
        out.method(number, &AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
    }
    out
}

fn purge() -> AMQPClass {
    AMQPClass::Queue(queue::AMQPMethod::Purge(queue::Purge { queue: "q".into(), nowait: false }))
}

/// Returns the next request to the shard, and checks that it is the only one.
async fn next_shard_input(shared: &Shared) -> ShardInput {
    let mut inputs = Vec::new();
    shared.queues.all()[0].wait_until_filled().await;
    shared.queues.all()[0].take(&mut inputs);
    assert_eq!(inputs.len(), 1, "{inputs:?}");
    inputs.remove(0)
}

/// Runs the script while the client task runs.
async fn play(client: impl Future<Output = ()>, script: impl Future<Output = ()>) {
    tokio::select! {
        () = client => panic!("the client ended"),
        played = tokio::time::timeout(TEST_TIMEOUT, script) => played.expect("the script timed out"),
    }
}

#[test]
fn idle_connections_drop_cached_routes() {
    let mut session = Session::new(clients(&node().0), ClientEndpoint::new(([127, 0, 0, 1], 1).into(), None));
    let mut channel = Channel::new(1);
    let version = channel.routes.version();
    assert_eq!(channel.routes.find(version, b"", b"key"), None);
    channel.routes.insert(Arc::new([]));
    assert!(channel.routes.find(version, b"", b"key").is_some());
    session.context.channels.insert(1, channel);
    session.release_buffers();
    let channel = session.context.channels.get_mut(1).unwrap();
    assert_eq!(channel.routes.find(version, b"", b"key"), None);
}

#[test]
fn small_changes_of_incomplete_data_are_reported_once_a_second() {
    let mut session = Session::new(clients(&node().0), ClientEndpoint::new(([127, 0, 0, 1], 1).into(), None));
    let mut report = |kib: usize, after_ms: u64| {
        session.context.steady_ms += after_ms;
        session.budget.report(&session.context, Usage::new(kib << 10, 0));
        session.context.shared.resources.large_message_budget.bytes() >> 10
    };
    // A publisher of messages with 100 KiB.
    assert_eq!([64, 96, 0, 64, 96, 32].map(|kib| report(kib, 1)), [64, 96, 96, 96, 96, 96]);
    assert_eq!((report(32, 999), report(0, 999), report(0, 1)), (32, 32, 0));
    // Large changes are reported at once.
    assert_eq!([512, 1024, 64].map(|kib| report(kib, 1)), [512, 1024, 64]);
}

fn clients(shared: &Arc<Shared>) -> Arc<Clients> {
    Arc::new(Clients::new(Arc::clone(shared), None))
}

fn slot(shared: &Arc<Shared>) -> Arc<ConnectionSlot> {
    Arc::new(clients(shared).slots.take().unwrap())
}

#[tokio::test]
async fn incomplete_frame_causes_no_busy_loop() {
    let config = Config::load(None).unwrap();
    let topology = Topology::new(MailboxLayout::single_node(1));
    let shared = Arc::new(Shared::single_node(config, Clock::start(), topology, 1));
    let (mut peer, socket, origin) = connected().await;
    let polls = AtomicU64::new(0);
    let slot = slot(&shared);
    let mut client = std::pin::pin!(run(clients(&shared), socket, origin, Some(slot)));
    let counted = poll_fn(|cx| {
        polls.fetch_add(1, Ordering::Relaxed);
        client.as_mut().poll(cx)
    });
    play(counted, async {
        peer.write_all(b"AMQ").await.unwrap();
        tokio::time::sleep(Duration::from_millis(IDLE_AFTER_MS + 300)).await;
        let before = polls.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(300)).await;
        let polls = polls.load(Ordering::Relaxed) - before;
        assert!(polls < 5, "{polls} polls while nothing happens");
    })
    .await;
}

// Guards against two faults: requests that wait must not hold back replies, deliveries and heartbeats until
// the last one is done, and heartbeats that were not read during that time must not count as missed.
#[tokio::test]
async fn output_is_written_between_slow_requests() {
    assert_output_between_requests(Socket::Plain).await;
    assert_output_between_requests(Socket::buffered).await;
}

async fn assert_output_between_requests(wrap: fn(TcpStream) -> Socket) {
    let (shared, now_ms) = node();
    let (mut peer, Socket::Plain(socket), origin) = connected().await else { unreachable!() };
    let socket = wrap(socket);
    let mut out = opening(1);
    out.method(1, &purge());
    out.method(2, &purge());
    play(run(clients(&shared), socket, origin, Some(slot(&shared))), async {
        peer.write_all(&out.buf).await.unwrap();
        for number in [1, 2] {
            let ShardInput::Request(_, QueueRequest::Purge, reply) = next_shard_input(&shared).await else {
                panic!("no purge")
            };
            now_ms.fetch_add(10_000, Ordering::Relaxed);
            assert!(reply.respond(QueueResponse::Purge(Some(7))));
            await_purged(&mut peer, number, 7).await;
        }
    })
    .await;
}

#[tokio::test]
async fn unread_heartbeats_count_when_the_mailbox_wakes_a_late_task() {
    let (shared, now_ms) = node();
    let (mut peer, socket, origin) = connected().await;
    let mut client = std::pin::pin!(run(clients(&shared), socket, origin, Some(slot(&shared))));
    let mut out = opening(1);
    out.method(1, &tx_select());
    peer.write_all(&out.buf).await.unwrap();
    play(client.as_mut(), async { while next_method(&mut peer).await != TX_SELECT_OK {} }).await;
    // The task does not run while its client sends and the time passes. The sleep lets the runtime notice the bytes.
    send(&mut peer, tx_select()).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    now_ms.fetch_add(10_000, Ordering::Relaxed);
    shared.connections.notify_all(|| ClientInput::UpToDate);
    play(client, async { assert_eq!(next_method(&mut peer).await, TX_SELECT_OK) }).await;
}

/// Reads until `queue.purge-ok` arrives.
async fn await_purged(peer: &mut TcpStream, channel: u16, message_count: u32) {
    let mut wanted = Outbound::new(4096);
    let ok = queue::AMQPMethod::PurgeOk(queue::PurgeOk { message_count });
    wanted.method(channel, &AMQPClass::Queue(ok));
    let mut read = Vec::new();
    while !read.windows(wanted.buf.len()).any(|bytes| bytes == wanted.buf) {
        assert!(peer.read_buf(&mut read).await.unwrap() > 0, "the broker closed the socket");
    }
}

#[tokio::test]
async fn slow_reader_receives_all_output_of_a_closed_connection() {
    let (mut peer, socket, origin) = connected().await;
    let Client { mut session, mut socket, .. } = Client::new(clients(&node().0), socket, origin);
    session.context.output.frames.buf = vec![7; 64 << 20];
    session.close_reason = Some("over".into());
    session.flush(&mut socket);
    assert_eq!(session.end_reason(false), None);
    for _ in 0..3 {
        session.context.steady_ms += 4000;
        read_some(&mut peer, &mut session, &mut socket).await;
        assert_eq!(session.end_reason(false), None);
    }
    session.context.steady_ms += 5000;
    assert_eq!(session.end_reason(false), Some("over".into()), "the client no longer reads");
}

// Guards: a single-threaded client sends no heartbeats while it reads a large message.
#[tokio::test]
async fn slow_reader_of_a_delivery_misses_no_heartbeats() {
    let (mut peer, socket, origin) = connected().await;
    let mut client = Client::new(clients(&node().0), socket, origin);
    peer.write_all(&opening(1).buf).await.unwrap();
    while client.session.context.channels.get(2).is_none() {
        poll_fn(|cx| client.socket.poll_read_ready(cx)).await.unwrap();
        poll_fn(|cx| Poll::Ready(client.read_socket(cx))).await;
        client.handle_inputs();
        client.handle_deferred().await;
    }
    let Client { mut session, mut socket, .. } = client;
    session.context.output.frames.buf = vec![7; 64 << 20];
    session.context.output.mark_deliveries(0);
    session.flush(&mut socket);
    for _ in 0..3 {
        session.context.steady_ms += 2000;
        read_some(&mut peer, &mut session, &mut socket).await;
        session.check_timeouts();
        assert_eq!(session.close_reason, None);
    }
    session.context.steady_ms += 2500;
    session.check_timeouts();
    assert!(session.close_reason.is_some(), "the client no longer reads");
}

/// Reads on the client's side until the session has written more.
async fn read_some(peer: &mut TcpStream, session: &mut Session, socket: &mut Socket) {
    let (before, mut taken) = (session.context.output.sent_bytes(), vec![0; 1 << 20]);
    while session.context.output.sent_bytes() == before {
        tokio::select! {
            count = peer.read(&mut taken) => assert!(count.unwrap() > 0),
            ready = poll_fn(|cx| socket.poll_write_ready(cx)) => ready.unwrap(),
        }
        session.flush(socket);
    }
}

#[tokio::test]
async fn publish_time_is_taken_after_the_previous_request() {
    let (shared, now_ms) = node();
    let (mut peer, socket, origin) = connected().await;
    let mut out = opening(0);
    out.method(1, &purge());
    let publish =
        basic::Publish { exchange: "".into(), routing_key: "q".into(), mandatory: false, immediate: false };
    out.method(2, &AMQPClass::Basic(basic::AMQPMethod::Publish(publish)));
    // A body of one octet, with an expiration.
    out.buf.extend_from_slice(&[frame::HEADER, 0, 2, 0, 0, 0, 18, 0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0]);
    out.buf.extend_from_slice(b"\x03200\xCE");
    out.buf.extend_from_slice(&[frame::BODY, 0, 2, 0, 0, 0, 1, b'x', frame::END]);
    play(run(clients(&shared), socket, origin, Some(slot(&shared))), async {
        peer.write_all(&out.buf).await.unwrap();
        let ShardInput::Request(_, QueueRequest::Purge, reply) = next_shard_input(&shared).await else {
            panic!("no purge")
        };
        let before_ms = now_ms.fetch_add(300, Ordering::Relaxed);
        assert!(reply.respond(QueueResponse::Purge(Some(0))));
        let ShardInput::Request(_, QueueRequest::Publish { batch, .. }, _) = next_shard_input(&shared).await
        else {
            panic!("no publish")
        };
        let (message, _) = batch::read(&batch.records).unwrap();
        assert_eq!(message.due_at_ms, Some(before_ms + 300 + 201));
    })
    .await;
}

/// Returns a content header without properties.
fn content_header(body: &[u8]) -> Vec<u8> {
    [&[0, 60, 0, 0][..], &(body.len() as u64).to_be_bytes(), &[0, 0]].concat()
}

/// Plays the shard for one consumer. It gets one message when it starts. Another one is in flight when it is
/// suspended. Pausing the mailbox makes the shard fail.
async fn play_shard(shared: &Shared) {
    let header = content_header(b"m");
    let data =
        batch::Batch::of([batch::Message { header: &header, body: b"m", ..Default::default() }]).records;
    let delivery = |consumer, seq| {
        let entries = vec![DeliveryEntry { seq, offset: 0, redelivered: false, requeues: 0 }];
        ClientInput::Deliver(Delivery { consumer, data: data.clone(), entries })
    };
    let (mut active, mut inputs) = (None, Vec::new());
    loop {
        shared.queues.all()[0].wait_until_filled().await;
        shared.queues.all()[0].capacity_available().await;
        shared.queues.all()[0].take(&mut inputs);
        for input in inputs.drain(..) {
            let ShardInput::Request(_, request, reply) = input else { continue };
            let mut response = QueueResponse::Done;
            if let (QueueRequest::Consume(spec), ReplyTo::Consumer(client, _)) = (&request, &reply) {
                client.mailbox.push(delivery(spec.id, 0));
                active = Some(Arc::clone(client));
                response = QueueResponse::Consume(Ok(()));
            } else if let QueueRequest::Suspend(consumer) = request
                && let Some(client) = active.take()
            {
                client.mailbox.push(delivery(consumer, 1));
            }
            reply.respond(response);
        }
    }
}

/// Plays the shard, and a metadata task that fails all requests. Never returns.
async fn play_node(shared: &Shared) {
    let metadata = async {
        loop {
            shared.metadata.wait_until_filled().await;
            shared.metadata.take(&mut Vec::new());
        }
    };
    tokio::join!(play_shard(shared), metadata);
}

/// Starts the consumer `t` on channel 1, and runs the script after its first delivery.
async fn with_consumer(shared: &Arc<Shared>, no_ack: bool, script: impl AsyncFnOnce(&mut TcpStream)) {
    let (mut peer, socket, origin) = connected().await;
    let mut out = opening(0);
    let consume =
        basic::Consume { queue: "q".into(), consumer_tag: "t".into(), no_ack, ..Default::default() };
    out.method(1, &AMQPClass::Basic(basic::AMQPMethod::Consume(consume)));
    let client = Box::pin(run(clients(shared), socket, origin, Some(slot(shared))));
    let script = async {
        peer.write_all(&out.buf).await.unwrap();
        while next_method(&mut peer).await != BASIC_DELIVER {}
        script(&mut peer).await;
    };
    play(client, play(play_node(shared), script)).await;
}

/// Sends a method on channel 1.
async fn send(peer: &mut TcpStream, method: AMQPClass) {
    let mut out = Outbound::new(4096);
    out.method(1, &method);
    peer.write_all(&out.buf).await.unwrap();
}

/// Reads up to the end of the next method frame.
async fn next_method(peer: &mut TcpStream) -> MethodId {
    loop {
        let (kind, _channel) = (peer.read_u8().await.unwrap(), peer.read_u16().await.unwrap());
        let mut rest = vec![0; peer.read_u32().await.unwrap() as usize + 1];
        peer.read_exact(&mut rest).await.unwrap();
        if kind == frame::METHOD {
            return (u16::from_be_bytes([rest[0], rest[1]]), u16::from_be_bytes([rest[2], rest[3]]));
        }
    }
}

/// Checks that the delivery in flight comes before the `connection.close` that `cause` leads to.
async fn assert_delivery_precedes_close(cause: impl AsyncFnOnce(&Shared, &mut TcpStream)) {
    let (shared, _) = node();
    with_consumer(&shared, true, async |peer| {
        cause(&shared, peer).await;
        assert_eq!(next_method(peer).await, BASIC_DELIVER);
        assert_eq!(next_method(peer).await, CONNECTION_CLOSE);
        assert_eq!(
            shared.connections.links.len(),
            usize::from(shared.shutdown.has_begun()),
            "a stop waits for the client"
        );
    })
    .await;
}

#[tokio::test]
async fn deliveries_precede_the_close_at_a_stop() {
    assert_delivery_precedes_close(async |shared, _| shared.shutdown.begin()).await;
}

#[tokio::test]
async fn a_stop_closes_the_connection_although_a_shard_has_failed() {
    let (shared, _) = node();
    with_consumer(&shared, true, async |peer| {
        shared.queues.all()[0].set_paused(true);
        shared.shutdown.begin();
        assert_eq!(next_method(peer).await, CONNECTION_CLOSE);
    })
    .await;
}

#[tokio::test]
async fn deliveries_precede_a_forced_close() {
    assert_delivery_precedes_close(async |shared, _| {
        for client in &shared.connections.links {
            client.mailbox.push(ClientInput::Close(Box::new(shutdown_error())));
        }
    })
    .await;
}

#[tokio::test]
async fn deliveries_precede_the_close_for_a_client_error() {
    // The session finds the first error, the protocol machine the second.
    for method in [
        AMQPClass::Basic(basic::AMQPMethod::Recover(basic::Recover { requeue: false })),
        AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})),
    ] {
        assert_delivery_precedes_close(async |_, peer| send(peer, method).await).await;
    }
    let without_frame_end = [frame::HEARTBEAT, 0, 0, 0, 0, 0, 0, 0];
    assert_delivery_precedes_close(async |_, peer| peer.write_all(&without_frame_end).await.unwrap()).await;
}

fn tx_select() -> AMQPClass {
    AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {}))
}

#[tokio::test]
async fn transactions_of_a_closed_connection_leave_the_memory_budget() {
    let (shared, _) = node();
    let (mut peer, socket, origin) = connected().await;
    let mut client = Client::new(clients(&shared), socket, origin);
    let (mut out, body) = (opening(0), vec![7; 20_000]);
    out.method(1, &tx_select());
    out.publish(1, b"", b"q", false, &content_header(&body), &body);
    play(play_node(&shared), async {
        peer.write_all(&out.buf).await.unwrap();
        while client.session.publisher.transaction_bytes() == 0 {
            poll_fn(|cx| client.socket.poll_read_ready(cx)).await.unwrap();
            poll_fn(|cx| Poll::Ready(client.read_socket(cx))).await;
            client.handle_inputs();
            client.handle_deferred().await;
        }
        client.update_budget().await;
        assert!(shared.resources.large_message_budget.bytes() > 0);
        client.session.force_close(&shutdown_error()).await;
        // Small decreases are reported late.
        client.session.context.now_ms += IDLE_AFTER_MS;
        client.session.context.steady_ms += IDLE_AFTER_MS;
        client.update_budget().await;
        assert_eq!(shared.resources.large_message_budget.bytes(), 0);
    })
    .await;
}

/// Advances the clock beyond the consumer timeout. The client task checks its deliveries before it writes the
/// reply to this request.
async fn pass_consumer_timeout(shared: &Shared, now_ms: &AtomicU64, peer: &mut TcpStream) {
    now_ms.fetch_add(2 * shared.config.limits.consumer_timeout_ms, Ordering::Relaxed);
    send(peer, tx_select()).await;
}

#[tokio::test]
async fn delivery_times_out_after_its_acknowledgement_is_rolled_back() {
    let (shared, now_ms) = node();
    with_consumer(&shared, false, async |peer| {
        let ack = basic::Ack { delivery_tag: 1, multiple: false };
        for method in [tx_select(), AMQPClass::Basic(basic::AMQPMethod::Ack(ack)), tx_select()] {
            send(peer, method).await;
        }
        assert_eq!([next_method(peer).await, next_method(peer).await], [TX_SELECT_OK; 2]);
        pass_consumer_timeout(&shared, now_ms, peer).await;
        assert_eq!(next_method(peer).await, TX_SELECT_OK);
        send(peer, AMQPClass::Tx(tx::AMQPMethod::Rollback(tx::Rollback {}))).await;
        for method in [TX_ROLLBACK_OK, BASIC_DELIVER, CHANNEL_CLOSE] {
            assert_eq!(next_method(peer).await, method);
        }
    })
    .await;
}

#[tokio::test]
async fn timeout_after_basic_cancel_closes_the_channel() {
    let (shared, now_ms) = node();
    with_consumer(&shared, false, async |peer| {
        let cancel = basic::Cancel { consumer_tag: "t".into(), nowait: false };
        send(peer, AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel))).await;
        assert_eq!(next_method(peer).await, BASIC_CANCEL_OK);
        pass_consumer_timeout(&shared, now_ms, peer).await;
        // If the task is still busy with the cancellation, it sees the time before the request, and does not answer that.
        let first = next_method(peer).await;
        assert_eq!(if first == TX_SELECT_OK { next_method(peer).await } else { first }, CHANNEL_CLOSE);
    })
    .await;
}
