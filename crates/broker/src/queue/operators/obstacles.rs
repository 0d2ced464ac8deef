//! Why a queue does not drain. All of this is read with the statistics, never per message.

use serde::{Deserialize, Serialize};
use warren_protocol::{properties, table};

use crate::queue::ConsumerId;
use crate::queue::consumers::pace::Progress;
use crate::queue::core::Core;
use crate::queue::kinds::Kind;

/// Shorter pauses of consumers are not reported.
const PAUSE_MIN_MS: u64 = 5000;
/// A message that was not returned for this time makes room for others in [`MostRequeued`].
const REQUEUE_MEMORY_MS: u64 = 60_000;

/// The state of a queue that may keep its messages from being processed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacles {
    /// `None` if the queue can deliver, or is empty.
    pub waiting_for: Option<WaitReason>,
    pub slowest_consumer: Option<SlowestConsumer>,
    /// The consumer that has a backlog to itself, while the others have at most one message each.
    #[serde(skip)]
    pub sole_holder: Option<ConsumerId>,
    pub most_requeued: Option<MostRequeued>,
    /// In a delay queue: the only routing key of a waiting message, which it keeps without a dead-letter routing key.
    #[serde(skip)]
    pub routing_key: Option<String>,
    /// In a stream: the consumer or stored offset that retention will overtake first.
    pub last_reader: Option<LastReader>,
}

/// Why a queue with messages delivers none. The first reason that applies is reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reason", rename_all = "snake_case")]
pub enum WaitReason {
    /// The queue has no leader, or a new one still collects the deliveries of its predecessor.
    Leader,
    /// The node of a queue that is not replicated does not answer.
    Node,
    /// The queue has stopped, or its next messages cannot be read.
    Damaged,
    /// The targets have not stored this number of dead letters yet.
    DeadLetters {
        count: u64,
    },
    Paused,
    NoConsumers,
    /// This is a [delay queue](crate::queue::Queue::delays_messages), so its messages are meant to wait.
    Delay {
        next_in_ms: u64,
    },
    /// No message is ready, but `count` are in a retry delay.
    RetryDelay {
        count: u64,
        next_in_ms: u64,
    },
    /// The queue, or each tenant with ready messages, has used its `limit` of deliveries per period. At this rate, the
    /// backlog is gone after `drained_in_ms`.
    Rate {
        limit: u64,
        period_ms: u64,
        drained_in_ms: u64,
    },
    TenantRate {
        limit: u64,
        period_ms: u64,
        drained_in_ms: u64,
    },
    /// The consumers together have `limit` unacknowledged messages.
    MaxUnacked {
        limit: u64,
    },
    /// All tenants with ready messages have `limit` unacknowledged ones.
    TenantMaxUnacked {
        limit: u32,
    },
    /// All ready messages wait for earlier ones of their groups. `group` has the most; it is hidden from users who may
    /// not read the queue.
    MessageGroups {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<String>,
        parked: u64,
    },
    /// The partition has a new worker, which waits until the previous one has settled its deliveries.
    Handover,
    /// All consumers have as many deliveries as their prefetch allows. `consumer` has settled none for the longest time.
    Prefetch {
        consumer: ConsumerId,
    },
    /// No consumer has a delivery, and none has given credit for one.
    Credit {
        consumer: ConsumerId,
    },
    /// A consumer with free prefetch does not read its socket.
    SlowClient {
        consumer: ConsumerId,
    },
}

impl WaitReason {
    /// Returns the name in the HTTP API and in metrics.
    #[must_use]
    pub fn name(&self) -> String {
        serde_json::json!(self)["reason"].as_str().unwrap_or_default().to_owned()
    }
}

/// The consumer with the longest recent pause, which is a time in which it had deliveries and settled none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowestConsumer {
    pub id: ConsumerId,
    pub pause_ms: u64,
    /// The deliveries that other consumers have settled during the pause.
    pub overtaken_by: u64,
    /// The median of the longest pauses of the other consumers, or else the longest that this one has ended. `None` if
    /// no consumer has settled anything yet.
    pub usual_pause_ms: Option<u64>,
    /// Whether this consumer has ever settled a delivery.
    pub has_settled: bool,
}

/// Of the messages that consumers have returned lately, the one that they have returned most often.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MostRequeued {
    /// The number of the message in its queue.
    pub seq: u64,
    pub count: u32,
    /// Time of the last return, by the node's clock.
    pub at_ms: u64,
}

/// The position in a stream that is closest to its oldest message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastReader {
    /// The name of the stored offset, if there is one.
    pub name: Option<String>,
    pub consumer: Option<ConsumerId>,
    /// The number of unread messages, and the age of the oldest.
    pub lag: u64,
    pub lag_ms: u64,
}

/// Returns `None` if nothing is in the way, which is true for most queues.
pub(in crate::queue) fn obstacles(core: &Core, kind: &Kind, now_ms: u64) -> Option<Box<Obstacles>> {
    if core.states.store.alive() == 0 {
        return None;
    }
    let obstacles = Obstacles {
        waiting_for: wait_reason(core, kind, now_ms),
        sole_holder: sole_holder(core),
        slowest_consumer: slowest_consumer(core, now_ms),
        most_requeued: core.counters.most_requeued.filter(|it| core.states.store.is_alive(it.seq)),
        routing_key: delays_messages(core).then(|| any_routing_key(core)).flatten(),
        last_reader: kind.last_reader(&core.states, now_ms),
    };
    (obstacles != Obstacles::default()).then(|| Box::new(obstacles))
}

/// Whether this is a *delay queue*: its messages expire into a dead-letter exchange, and it has never had a consumer.
/// Such messages are no backlog. The internal queues of delayed exchanges do not count.
///
/// A client that polls with `basic.get` and finishes messages is a consumer too. That is not stored, because an
/// operator who takes one message out would otherwise turn a delay queue into a backlog for good.
pub(in crate::queue) fn delays_messages(core: &Core) -> bool {
    let Core { states, options, due_loading, .. } = core;
    let have_expirations = || {
        (!states.due_times.is_empty() || due_loading.is_active())
            && states.store.segments().all(|it| it.alive() == 0 || it.has_due_times())
    };
    options.dead_letters
        && !options.role.serves_exchange()
        && !states.store.had_consumer()
        && !states.has_finished_deliveries()
        && (options.settings.message_ttl_ms.is_some() || have_expirations())
}

/// Returns when the next ready message expires, Unix milliseconds.
pub(in crate::queue) fn next_expiry_ms(core: &Core) -> Option<u64> {
    let heads = core.states.lanes().iter().filter_map(|lane| core.states.head_of(lane));
    let by_ttl = heads.filter_map(|(segment, seq)| {
        Some(segment.arrival_ms(seq).saturating_add(core.options.settings.message_ttl_ms?))
    });
    let own = [core.states.due_times.first(), core.due_loading.next_in_cold_store()];
    own.into_iter().flatten().map(|(at_ms, _)| at_ms).chain(by_ttl).min()
}

fn any_routing_key(core: &Core) -> Option<String> {
    let mut in_memory = core.states.store.segments().filter(|segment| segment.is_hot());
    let message = in_memory.find_map(|segment| segment.message(segment.alive_seqs().next()?))?;
    let has_other_keys = table::find(properties::headers(message.header), b"CC").is_some();
    (!has_other_keys).then(|| String::from_utf8_lossy(message.routing_key).into_owned())
}

pub(in crate::queue) fn note_requeue(core: &mut Core, seq: u64, count: u32, now_ms: u64) {
    let is_outdone = |known: MostRequeued| {
        // A consumer that crashes returns the messages behind the bad one just as often.
        (known.count, seq) <= (count, known.seq)
            || known.at_ms + REQUEUE_MEMORY_MS < now_ms
            || core.states.has_left(known.seq)
    };
    if core.counters.most_requeued.is_none_or(is_outdone) {
        core.counters.most_requeued = Some(MostRequeued { seq, count, at_ms: now_ms });
    }
}

fn wait_reason(core: &Core, kind: &Kind, now_ms: u64) -> Option<WaitReason> {
    let (states, options) = (&core.states, &core.options);
    let (ready, retries, dead_letters) = (states.ready(), states.retries(), states.dead_letter_count());
    let is_empty = ready + retries.len() == 0;
    let mut heads = states.lanes().iter().filter_map(|lane| states.head_of(lane));
    Some(match retries.first() {
        _ if core.are_deliveries_recovering => WaitReason::Leader,
        _ if !options.is_stream() && heads.any(|(segment, _)| segment.is_lost()) => WaitReason::Damaged,
        _ if dead_letters > 0 && (is_empty || core.has_overdue_messages) => {
            WaitReason::DeadLetters { count: dead_letters }
        }
        _ if is_empty => return None,
        _ if options.paused => WaitReason::Paused,
        // The messages of a stream stay after they have been read.
        _ if core.consumers.len() == 0 && options.is_stream() => return None,
        _ if delays_messages(core) => WaitReason::Delay {
            next_in_ms: next_expiry_ms(core).map_or(0, |at_ms| at_ms.saturating_sub(now_ms)),
        },
        _ if core.consumers.len() == 0 => WaitReason::NoConsumers,
        Some((due_at_ms, _)) if ready == 0 => {
            WaitReason::RetryDelay { count: retries.len(), next_in_ms: due_at_ms.saturating_sub(now_ms) }
        }
        _ => return consumer_wait_reason(core, kind, now_ms),
    })
}

/// Returns why ready messages do not reach the consumers.
fn consumer_wait_reason(core: &Core, kind: &Kind, now_ms: u64) -> Option<WaitReason> {
    let full = core.consumers.reason_if_full(now_ms);
    // A round that has ended with full consumers has not asked all tenants.
    let (throttle, tenants) = (&core.consumers.throttle, kind.tenants().filter(|_| full.is_none()));
    let of_limits = throttle
        .rate_reason(core.states.ready())
        .or_else(|| tenants?.rate_reason(&core.states))
        .or_else(|| throttle.unacked_reason())
        .or_else(|| tenants?.limits.unacked_reason());
    let are_all_parked = core.states.requeued().len() as u64 == core.states.ready();
    let groups = kind.groups().filter(|_| full.is_none() || are_all_parked);
    of_limits.or_else(|| groups?.wait_reason()).or(full)
}

fn sole_holder(core: &Core) -> Option<ConsumerId> {
    const BACKLOG_MIN: u64 = 20;
    let mut holding = core.consumers.paces().filter(|(_, unacked, _)| *unacked > 1);
    let (id, ..) = holding.next().filter(|(_, unacked, _)| *unacked >= BACKLOG_MIN)?;
    (holding.next().is_none() && core.consumers.paces().nth(1).is_some()).then_some(id)
}

fn slowest_consumer(core: &Core, now_ms: u64) -> Option<SlowestConsumer> {
    let now = Progress { now_ms, ..core.consumers.progress() };
    let holding = core.consumers.paces().filter(|(_, unacked, _)| *unacked > 0);
    let (id, _, pace) = holding.max_by_key(|(_, _, pace)| pace.recent(now))?;
    let pause = Some(pace.recent(now)).filter(|pause| pause.ms >= PAUSE_MIN_MS)?;
    let others = core.consumers.paces().filter(|(other, ..)| *other != id);
    let mut longest_ms: Vec<_> = others.filter_map(|(.., pace)| pace.longest_ms()).collect();
    longest_ms.sort_unstable();
    let usual_pause_ms =
        longest_ms.get(longest_ms.len().saturating_sub(1) / 2).copied().or_else(|| pace.longest_ms());
    Some(SlowestConsumer {
        id,
        pause_ms: pause.ms,
        overtaken_by: pause.overtaken_by,
        usual_pause_ms,
        has_settled: pace.longest_ms().is_some(),
    })
}
