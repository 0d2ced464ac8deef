//! One user must not stop the others. Each workload runs in a vhost for a short time, while clients in another vhost
//! measure how long their requests wait. The memory of the broker is limited too.
//!
//! The test only requires that no request waits for seconds, because it runs on busy machines. `scripts/bench --waits`
//! sets `WARREN_BENCH_WAITS`, with which the waits are printed, and must also be close to those of the idle broker.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::resources::alarms::{begin_body, send_body};
use crate::support::mqtt::Connect;
use crate::support::stomp::Stomp;
use crate::support::wire::*;
use crate::support::{amqp10, mqtt};

/// How long a workload runs.
const DURATION: Duration = Duration::from_millis(2000);
/// How long the waits are measured without a workload.
const IDLE_DURATION: Duration = Duration::from_millis(500);
/// Pause between two requests of another user.
const PAUSE: Duration = Duration::from_millis(5);
/// 99 % of the requests of another user must wait less, if the machine has no other work.
const P99_MAX: Duration = Duration::from_millis(100);
/// Longest time that a request of another user may wait, also while the vhost is deleted.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Maximum resident memory at any time, with 8 MiB for messages. Publishers are blocked above it.
const RESIDENT_BYTES_MAX: u64 = 400 << 20;
const CONFIG: &str = "[memory]\nmessages_bytes = 8388608\nlimit_bytes = 419430400\n\
                      [mqtt]\nbind = '127.0.0.1:0'\n[stomp]\nbind = '127.0.0.1:0'\n";

/// Size of a large message of another user.
const LARGE_BYTES: usize = 300_000;

/// The user with the workload.
#[derive(Clone, Copy)]
struct Tenant<'a> {
    ch: Channel<'a>,
    dial: &'a Dial,
    api: &'a HttpApi,
    broker: &'a Broker,
}

/// A workload prepares its vhost, and then repeats a step until its time is over.
type Workload = fn(Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)>;

const WORKLOADS: [(&str, Workload); 20] = [
    ("large messages that are never completed", incomplete_messages),
    ("large transactions that are never committed", open_transactions),
    ("queues that dead-letter expired messages to each other", expired_messages),
    ("queues that dead-letter their oldest messages to each other", dropped_messages),
    ("full queues that dead-letter refused messages to each other", refused_messages),
    ("a publisher to queues that dead-letter their oldest messages to each other", published_messages),
    ("topic patterns with many wildcards", topic_patterns),
    ("messages with many routing keys", routing_keys),
    ("bindings and messages with many headers", headers),
    ("searches for a long text in a long message", searches),
    ("policies with a backtracking pattern", policies),
    ("changes of a policy beside slow ones that are older than the queues", policy_changes),
    ("many connections with messages that are expensive to route", expensive_routing),
    ("MQTT clients with many subscriptions that nearly match", mqtt_subscriptions),
    ("STOMP clients with many subscriptions that send invalid frames", stomp_subscriptions),
    ("AMQP 1.0 clients with many unsettled messages that attach and detach", amqp10_links),
    ("many queues", many_queues),
    ("many exchanges with arguments", many_exchanges),
    ("many bindings with long keys", many_bindings),
    ("consumers with large arguments", large_consumers),
];

/// The waiting times for one kind of request.
#[derive(Debug)]
struct Times {
    #[expect(dead_code, reason = "printed")]
    request: &'static str,
    p99: Duration,
    longest: Duration,
}

impl Times {
    /// Takes the start and end of each request. Only the time before `end` counts for the percentile.
    fn of(request: &'static str, spans: &[(Instant, Instant)], end: Instant) -> Self {
        let longest = spans.iter().map(|(from, to)| *to - *from).max().unwrap_or_default();
        let waits = spans.iter().filter_map(|(from, to)| end.min(*to).checked_duration_since(*from));
        // The requests that were not sent during a wait would have waited too. Without them, a stall of any length
        // would be a single value.
        let with_unsent = |wait: Duration| std::iter::successors(Some(wait), |wait| wait.checked_sub(PAUSE));
        let mut waits: Vec<Duration> = waits.flat_map(with_unsent).collect();
        waits.sort_unstable();
        Self { request, p99: waits.get(waits.len() * 99 / 100).copied().unwrap_or(longest), longest }
    }
}

/// Creates a user with a vhost, both named `busy`.
fn create_tenant(broker: &Broker, api: &HttpApi) -> Dial {
    assert_eq!(api.put("/vhosts/busy", &json!({})).0, 201);
    assert_eq!(api.put("/users/busy", &json!({"password": "busy", "tags": ""})).0, 201);
    let everything = json!({"configure": ".*", "write": ".*", "read": ".*"});
    assert_eq!(api.put("/permissions/busy/busy", &everything).0, 201);
    let name = || "busy".to_owned();
    Dial { user: name(), password: name(), vhost: name(), ..Dial::to(broker.address()) }
}

/// Returns the waiting times for each kind of request of another user during `work` and then `clean_up`.
fn measure(broker: &Broker, work: impl FnOnce(), clean_up: impl FnOnce()) -> [Times; 4] {
    let (dial, is_over) = (Dial::to(broker.address()), AtomicBool::new(false));
    let repeat = |request: &dyn Fn()| {
        let mut spans = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            let start = Instant::now();
            request();
            spans.push((start, Instant::now()));
            std::thread::sleep(PAUSE);
        }
        spans
    };
    std::thread::scope(|scope| {
        let publishes = scope.spawn(|| {
            let conn = dial.open();
            let ch = conn.channel(1);
            ch.queue_declare("q").durable().ok();
            ch.confirm_select().ok();
            repeat(&|| {
                ch.publish("", "q", "m").persistent().send();
                assert!(ch.confirm().acked);
            })
        });
        let large_publishes = scope.spawn(|| {
            let conn = dial.open();
            let ch = conn.channel(1);
            ch.queue_declare("large").arg("x-max-length", 1).ok();
            ch.confirm_select().ok();
            let body = vec![7; LARGE_BYTES];
            repeat(&|| {
                ch.put("large", &body);
                assert!(ch.confirm().acked);
            })
        });
        let declarations = scope.spawn(|| {
            let conn = dial.open();
            let ch = conn.channel(1);
            repeat(&|| drop(ch.temp_queue()))
        });
        let logins = scope.spawn(|| repeat(&|| dial.open().close()));
        // The other threads must also end if the workload fails.
        let end = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            work();
            let end = Instant::now();
            clean_up();
            end
        }));
        is_over.store(true, Ordering::Relaxed);
        let end = end.expect("the workload succeeds");
        [
            ("publish", publishes),
            ("large publish", large_publishes),
            ("declaration", declarations),
            ("login", logins),
        ]
        .map(|(request, thread)| Times::of(request, &thread.join().expect("no failure"), end))
    })
}

/// Opens connections that each run `publish` and then wait. Connections that the broker closes are replaced until the
/// vhost is deleted. Runs long enough for a memory alarm to exceed [`WAIT_MAX`].
fn on_new_connections(dial: &Dial, publish: fn(&Conn)) -> Box<dyn Fn(Tenant<'_>)> {
    for _ in 0..6 {
        let dial = dial.clone();
        std::thread::spawn(move || {
            while let Some(conn) = dial.try_open() {
                publish(&conn);
                while matches!(conn.next(0), Event::Method(method) if method.ids != (10, 50)) {}
            }
        });
    }
    Box::new(|_| std::thread::sleep(2 * DURATION))
}

fn incomplete_messages(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    on_new_connections(tenant.dial, |conn| {
        conn.unopened(1).open().send();
        begin_body(conn, 1, "q", 128 << 20, 127 << 20);
    })
}

fn open_transactions(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    tenant.ch.queue_declare("q").ok();
    on_new_connections(tenant.dial, |conn| {
        let ch = conn.unopened(1);
        ch.open().send();
        ch.tx_select().send();
        (0..60).for_each(|_| ch.put("q", vec![7; 1 << 20]));
    })
}

/// Each message becomes a message in all other queues, and each of these again.
fn dead_letters(tenant: Tenant<'_>, arguments: &Table, messages: usize) -> Box<dyn Fn(Tenant<'_>)> {
    let ch = tenant.ch;
    ch.exchange_declare("x", "fanout").ok();
    for index in 0..16 {
        let queue = format!("q{index}");
        ch.queue_declare(&queue).args(arguments.clone()).arg("x-dead-letter-exchange", "x").ok();
        ch.queue_bind(&queue, "x", "").ok();
    }
    (0..messages).for_each(|_| ch.publish("x", "", "m").send());
    Box::new(|_| std::thread::sleep(Duration::from_millis(10)))
}

fn expired_messages(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    dead_letters(tenant, &table([("x-message-ttl", 1.into())]), 100)
}

fn dropped_messages(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    dead_letters(tenant, &table([("x-max-length", 1.into())]), 100)
}

fn refused_messages(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    let overflow = ("x-overflow", "reject-publish-dlx".into());
    dead_letters(tenant, &table([("x-max-length", 1.into()), overflow]), 1000)
}

/// Publishes faster than the messages can be copied to the other queues.
fn published_messages(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    drop(dead_letters(tenant, &table([("x-max-length", 1.into())]), 0));
    Box::new(|tenant| (0..100).for_each(|_| tenant.ch.publish("x", "", "m").send()))
}

/// Publishes and waits for the result. A message that is refused closes the channel.
fn publish_and_reopen(ch: Channel<'_>, exchange: &str, key: &str, props: Props) {
    ch.publish(exchange, key, "").props(props).send();
    reopen_if_closed(ch);
}

/// Waits for the earlier requests. Returns whether one of them has closed the channel.
fn reopen_if_closed(ch: Channel<'_>) -> bool {
    let is_closed = ch.flow(true).reply().method().ids == (20, 40);
    if is_closed {
        ch.close_ok().send();
        ch.open().ok();
    }
    is_closed
}

/// Returns patterns of 126 words: plain words and both wildcards in a random order.
fn patterns(count: u64) -> impl Iterator<Item = String> {
    let mut state = 1_u64;
    let mut word = move || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ["#", "a", "*"][usize::try_from((state >> 33) % 3).expect("a small number")]
    };
    (0..count).map(move |_| (0..126).map(|_| word()).collect::<Vec<_>>().join("."))
}

/// Binds as many of the patterns as the broker accepts.
fn bind_patterns(ch: Channel<'_>, count: u64) {
    ch.queue_declare("q").arg("x-max-length", 1).ok();
    for pattern in patterns(count) {
        ch.queue_bind("q", "amq.topic", &pattern).nowait().send();
        reopen_if_closed(ch);
    }
}

fn topic_patterns(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    bind_patterns(tenant.ch, 1000);
    let next = std::cell::Cell::new(0);
    Box::new(move |tenant| {
        next.set(next.get() + 1);
        let key = format!("{}.{}", ["a"; 124].join("."), next.get());
        publish_and_reopen(tenant.ch, "amq.topic", &key, Props::default());
    })
}

fn routing_keys(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    bind_patterns(tenant.ch, 50);
    let keys: Vec<_> = (0..480).map(|index| format!("{}.{index}", ["a"; 120].join("."))).collect();
    let keys = Value::Array(keys.iter().map(Value::from).collect());
    let props = Props { headers: Some(table([("CC", keys)])), ..Props::default() };
    Box::new(move |tenant| publish_and_reopen(tenant.ch, "amq.topic", "a", props.clone()))
}

fn headers(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    let names: Vec<_> = (0..15_000).map(|index| format!("{index:x}")).collect();
    let all = || names.iter().map(|name| (name.clone(), Value::Void)).collect::<Table>();
    tenant.ch.queue_declare("q").arg("x-max-length", 1).ok();
    for index in 0..20 {
        // The last expected header is missing in the message.
        let last = (format!("z{index}"), Value::Void);
        tenant.ch.queue_bind("q", "amq.headers", "").args([all(), vec![last]].concat()).nowait().send();
        reopen_if_closed(tenant.ch);
    }
    let props = Props { headers: Some(all()), ..Props::default() };
    Box::new(move |tenant| publish_and_reopen(tenant.ch, "amq.headers", "", props.clone()))
}

fn searches(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    tenant.ch.queue_declare("q").ok();
    tenant.ch.put("q", "a".repeat(4_000_000));
    tenant.ch.await_ready("q", 1);
    let text = format!("{}b", "a".repeat(4000));
    let search = json!({"filter": {"text": text}, "timeout_ms": 100});
    Box::new(move |tenant| {
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| assert_eq!(tenant.api.post("/queues/busy/q/messages/search", &search).0, 200));
            }
        });
    })
}

fn policies(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    for index in 0..1000 {
        tenant.ch.queue_declare(format!("{}{index}", "a".repeat(200))).nowait().send();
    }
    tenant.ch.sync();
    let policy = json!({"pattern": r"(.*)(.*)(.*)(.*)\1\2\3\4#", "definition": {"max-length": 10}});
    Box::new(move |tenant| drop(tenant.api.put("/policies/busy/p", &policy)))
}

fn policy_changes(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    let policy = |pattern: &str| json!({"pattern": pattern, "definition": {"max-length": 10}});
    for index in 0..20 {
        let slow = policy(r"^a{50}(.*)(.*)(.*)(.*)\1\2\3\4#");
        assert_eq!(tenant.api.put(&format!("/policies/busy/slow{index}"), &slow).0, 201);
    }
    for index in 0..1000 {
        tenant.ch.queue_declare(format!("{}{index}", "a".repeat(200))).ok();
    }
    let harmless = policy("^z");
    Box::new(move |tenant| {
        assert_eq!(tenant.api.put("/policies/busy/z", &harmless).0, 201);
        assert_eq!(tenant.api.delete("/policies/busy/z").0, 204);
    })
}

/// The messages stay below `limits.routing_steps_max`. Their header `CC` keeps the route out of the cache.
fn expensive_routing(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    bind_patterns(tenant.ch, 8);
    let conns: Vec<Conn> = (0..64).map(|_| tenant.dial.open()).collect();
    for conn in &conns {
        conn.channel(1);
    }
    let key = ["a"; 126].join(".");
    let props = Props { headers: Some(table([("CC", Value::Array(vec!["b".into()]))])), ..Props::default() };
    Box::new(move |_| {
        for conn in conns.iter().cycle().take(20 * conns.len()) {
            conn.unopened(1).publish("amq.topic", &key, "").props(props.clone()).send();
        }
        conns.iter().for_each(|conn| conn.unopened(1).sync());
    })
}

/// Keeps both cores of a small machine busy: each of four clients repeats its step on a thread of its own.
fn on_four_clients<C: Send + 'static>(
    open: impl Fn(usize) -> C,
    step: fn(&mut C),
) -> Box<dyn Fn(Tenant<'_>)> {
    let clients = std::cell::RefCell::new((0..4).map(open).collect::<Vec<_>>());
    Box::new(move |_| {
        let mut clients = clients.borrow_mut();
        std::thread::scope(|scope| clients.iter_mut().for_each(|client| _ = scope.spawn(|| step(client))));
    })
}

/// A topic that begins with `$` is compared with the subscriptions again for each delivery.
fn mqtt_subscriptions(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    let open = |number: usize| {
        let mut client = Connect { user: "busy:busy", ..Connect::clean("") }.open(tenant.broker.port("MQTT"));
        // Each of these filters matches a beginning of the topic.
        let levels = |index: usize| (0..8).map(|bit| ["a/", "+/"][index >> bit & 1]).collect::<String>();
        (0..256).for_each(|index| {
            _ = client.subscribe(&format!("${number}/{}{}b", levels(index), "+/".repeat(100)), 0);
        });
        let topic = format!("${number}/{}a", "a/".repeat(108));
        client.subscribe(&topic, 0);
        (client, topic)
    };
    on_four_clients(open, |(client, topic)| {
        (0..100).for_each(|_| client.send(0x30, &[&mqtt::text(topic), &[0]]));
        (0..100).for_each(|_| drop(client.receive()));
    })
}

/// Whether an invalid `SEND` ends the connection depends on the deliveries of all subscriptions.
fn stomp_subscriptions(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    let open = |_| {
        let mut client = Stomp::dial(tenant.broker.port("STOMP"), "login:busy passcode:busy host:busy");
        (0..2000).for_each(|id| client.send(&format!("SUBSCRIBE id:{id} destination:/queue/q"), b""));
        client.expect("CONNECTED");
        client
    };
    on_four_clients(open, |client| {
        (0..5000).for_each(|_| client.send("SEND", b""));
        (0..5000).for_each(|_| drop(client.expect("ERROR")));
    })
}

/// The end of a link must find its unsettled deliveries among those of its session.
fn amqp10_links(tenant: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    use amqp10::{DETACH, Peer, TRANSFER, detach, flow, receiver, text};
    tenant.ch.queue_declare("q").ok();
    tenant.ch.queue_declare("empty").ok();
    (0..4 * 20_000).for_each(|_| tenant.ch.put("q", ""));
    let open = |_| {
        let mut peer =
            Peer::dial(&tenant.dial.address, "busy", "busy", &amqp10::open().with(1, text("vhost:busy")));
        peer.send(&receiver(0, "q"));
        peer.send(&flow(0, 0, 20_000, false));
        (0..20_000).for_each(|_| drop(peer.skip_to(TRANSFER)));
        peer
    };
    on_four_clients(open, |peer| {
        (1..200).flat_map(|handle| [receiver(handle, "empty"), detach(handle)]).for_each(|it| peer.send(&it));
        (1..200).for_each(|_| drop(peer.skip_to(DETACH)));
    })
}

/// Creates objects until the broker refuses one. `count` of them would need more than the memory limit.
fn create_until_refused(ch: Channel<'_>, count: usize, create: impl Fn(usize)) -> Box<dyn Fn(Tenant<'_>)> {
    let is_refused = (0..count).step_by(100).any(|first| {
        (first..first + 100).for_each(&create);
        reopen_if_closed(ch)
    });
    assert!(is_refused, "{count} objects were accepted");
    Box::new(|_| std::thread::sleep(Duration::from_millis(10)))
}

fn many_queues(Tenant { ch, .. }: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    create_until_refused(ch, 200_000, |index| ch.queue_declare(format!("q{index}")).nowait().send())
}

fn many_exchanges(Tenant { ch, .. }: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    let note = "v".repeat(900);
    create_until_refused(ch, 300_000, |index| {
        ch.exchange_declare(&format!("x{index}"), "topic").arg("x-note", &note).nowait().send();
    })
}

fn many_bindings(Tenant { ch, .. }: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    ch.queue_declare("q").ok();
    create_until_refused(ch, 300_000, |index| {
        let words: Vec<_> = (0..14).map(|word| format!("{index}-{word}")).collect();
        ch.queue_bind("q", "amq.topic", &words.join(".")).nowait().send();
    })
}

fn large_consumers(Tenant { ch, .. }: Tenant<'_>) -> Box<dyn Fn(Tenant<'_>)> {
    ch.queue_declare("q").ok();
    let note = "v".repeat(100_000);
    create_until_refused(ch, 5000, |index| {
        ch.consume("q", &format!("c{index}")).arg("x-note", &note).nowait().send();
    })
}

// behaviour 301
#[test]
fn the_objects_and_the_consumers_of_a_vhost_are_limited() {
    let Some(mut broker) = Broker::own_with("[memory]\nvhost_bytes = 10000\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    for queue in ["a", "b", "c"] {
        ch.queue_declare(queue).durable().ok();
    }
    let text = "PRECONDITION_FAILED - the queues, exchanges and bindings in vhost '/' need more than 10000 bytes: \
                delete some, or raise memory.vhost_bytes";
    ch.queue_declare("d").expect_close(406, (50, 10), text);
    create_tenant(&broker, &HttpApi::of(&broker)).open().channel(1).queue_declare("d").ok();

    // One such consumer fits. Each way to end it frees its memory.
    let note = "v".repeat(5000);
    let consume = |ch: Channel<'_>| drop(ch.consume("a", "tag").arg("x-note", &note).ok());
    let other = broker.connect();
    let first = other.channel(1);
    consume(first);
    let text = "PRECONDITION_FAILED - the consumers in vhost '/' need more than 10000 bytes: cancel some, or raise \
                memory.vhost_bytes";
    conn.channel(2).consume("a", "tag").arg("x-note", &note).expect_close(406, (60, 20), text);
    first.cancel("tag").ok();
    consume(first);
    first.close().ok();
    consume(other.channel(2));
    other.close();
    consume(conn.channel(3));

    // Stored objects above the limit are loaded, and can be declared and used.
    broker.rewrite_config("[memory]\nvhost_bytes = 2000\n");
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("c").durable().ok();
    ch.consume("c", "tag").ok();
}

mod measurements {
    use super::*;

    // behaviour 301
    #[test]
    fn one_user_does_not_stop_the_others() {
        for (name, workload) in WORKLOADS {
            let Some(broker) = Broker::own_with(CONFIG) else { return };
            let api = HttpApi::of(&broker);
            let dial = create_tenant(&broker, &api);
            let idle = measure(&broker, || std::thread::sleep(IDLE_DURATION), || {});
            let conn = dial.open();
            let run = || {
                let tenant = Tenant { ch: conn.channel(1), dial: &dial, api: &api, broker: &broker };
                let step = workload(tenant);
                let end = Instant::now() + DURATION;
                while Instant::now() < end {
                    step(tenant);
                }
            };
            let waits = measure(&broker, run, || assert_eq!(api.delete("/vhosts/busy").0, 204));
            let resident_bytes = broker.peak_bytes();
            let report = format!("{name}: {waits:?}, idle {idle:?}, {} MiB resident", resident_bytes >> 20);
            assert!(resident_bytes < RESIDENT_BYTES_MAX, "{report}");
            assert!(
                waits.iter().all(|times| times.longest < WAIT_MAX),
                "another user has waited too long. {report}"
            );
            if std::env::var_os("WARREN_BENCH_WAITS").is_some() {
                eprintln!("{report}");
                assert!(
                    waits.iter().zip(&idle).all(|(busy, idle)| busy.p99 < P99_MAX + 2 * idle.p99),
                    "too slow"
                );
            }
        }
    }

    // A slow client must not lose its connection because of another user.
    #[test]
    fn a_slow_large_message_arrives_while_another_user_fills_the_memory() {
        let Some(broker) = Broker::own_with(CONFIG) else { return };
        let api = HttpApi::of(&broker);
        let dial = create_tenant(&broker, &api);
        let tenant_conn = dial.open();
        drop(incomplete_messages(Tenant {
            ch: tenant_conn.channel(1),
            dial: &dial,
            api: &api,
            broker: &broker,
        }));
        let conn = broker.connect();
        let ch = conn.channel(1);
        let queue = ch.temp_queue();
        begin_body(&conn, 1, &queue, 20 << 20, 0);
        for _ in 0..20 {
            send_body(&conn, 1, 1 << 20);
            std::thread::sleep(DURATION / 10);
        }
        assert_eq!(ch.pull_soon(&queue).body.len(), 20 << 20);
        let log = broker.log_with(&["closing a connection", "user=busy"]);
        assert!(!log.contains("memory alarm:"), "{log}");
    }
}
