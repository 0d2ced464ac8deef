//! Findings about queues that do not drain. A queue gets the finding for the cause, not also one for its backlog.

use std::collections::{BTreeMap, BTreeSet};

use warren_broker::advised_command::AdvisedCommand;
use warren_broker::arguments::Overflow;
use warren_broker::queue::{LOOP_REQUEUES_MIN, MostRequeued, WaitReason};
use warren_broker::readable::{count, duration};
use warren_broker::topology::{QueueEntry, Topology};
use warren_node::base::statistics::queues::UnconsumedQueue;
use warren_node::base::statistics::{FailureEntry, FailureObject, FailureReason, ResourceStats};

use super::report::{Advice, Report, consumer_name, messages, queue};
use super::survey::{BacklogSample, Survey, SurveyedQueue};
use super::waiting::NO_CONSUMERS_REMEDY;
use super::{FindingKind, ObjectType};

/// A consumer is stuck if it has held a message for this time, and pauses this many times longer than is usual.
const HELD_MS_MIN: u64 = 30_000;
const PAUSE_FACTOR: u64 = 10;
/// Before the first settlement nothing is known about the length of a job. Several consumers that are all silent are
/// probably all at work.
const FIRST_JOB_MS_MAX: u64 = 45_000;
const FIRST_JOBS_MS_MAX: u64 = 5 * 60_000;
/// Others must have settled this number of messages. A consumer that keeps a task for later still gets its turns.
const OVERTAKEN_MIN: u64 = 3;
/// Retry delays and delivery limits up to `RETRIES_MAX` are deliberate.
const RETRIES_MAX: u32 = 100;
/// A loop has ended if the message was not returned for this time.
const LOOP_MEMORY_MS: u64 = 60_000;
/// A backlog grows if it has grown between all of these samples, by this number of messages, and if messages wait so long.
pub(super) const SAMPLES: usize = 4;
const GROWTH_MIN: u64 = 20;
const WAIT_MS_MIN: u64 = 3000;
/// The backlog of a queue with a rate limit is reported if it reaches a limit within this time.
const PEAK_MS_MAX: u64 = 60 * 60_000;
/// Estimated disk space for a message besides its body.
const OVERHEAD_BYTES: u64 = 100;
/// A consumer that holds its messages for less than this time may be at a long job.
const LONG_JOB_MS_MAX: u64 = 15 * 60_000;
/// After this time, it matters that further messages wait behind a long job while other consumers could take them.
const BLOCKING_JOB_MS_MAX: u64 = 75_000;
/// Rejections are reported from this number within the samples. They are a note or a warning from these shares on.
const REJECTIONS_MIN: u64 = 5;
const REJECTED_PERCENT_FOR_NOTE: u64 = 20;
const REJECTED_PERCENT_FOR_WARNING: u64 = 80;
/// A shorter queue at its limit probably keeps only the latest values.
const OVERRUN_LENGTH_MIN: u64 = 5;
/// A forecast beyond this time says nothing.
const FORECAST_MS_MAX: u64 = 30 * 24 * 3_600_000;

pub(super) fn examine(survey: &Survey, topology: &Topology, report: &mut Report) {
    let shovel_sources = shovel_sources(topology);
    // The backlog of a shovel's source is explained by the finding about the shovel.
    let is_shoveled = |entry: &QueueEntry| shovel_sources.contains(&(&*entry.vhost, &*entry.name));
    let mut explained = BTreeSet::new();
    for surveyed in &survey.queues {
        let SurveyedQueue { entry, stats, .. } = surveyed;
        let is_asleep = entry.mqtt_use().is_some() && stats.consumers.count == 0;
        if entry.settings.is_stream()
            || entry.role.serves_exchange()
            || stats.head.is_delay_queue
            || is_asleep
        {
            continue;
        }
        let is_stalled =
            surveyed.features().and_then(|it| it.groups.as_ref()).is_some_and(|groups| groups.stalled);
        let has_cause = is_stalled
            || has_slow_clients(survey, surveyed)
            || rejected_messages(survey, surveyed, report).is_some()
            || redelivery_loop(survey, surveyed, report).is_some()
            || !is_shoveled(entry)
                && stuck_consumer(survey, surveyed, report)
                    .or_else(|| growing_unacked(survey, surveyed, report))
                    .or_else(|| idle_consumers(survey, surveyed, report))
                    .is_some();
        let is_polled =
            surveyed.samples.first().is_some_and(|first| first.gets < BacklogSample::of(stats, 0).gets);
        let has_no_consumers =
            surveyed.obstacles().is_some_and(|it| it.waiting_for == Some(WaitReason::NoConsumers));
        if has_cause || is_polled {
            explained.insert(entry.id);
        }
        if !has_cause && (!has_no_consumers || is_polled && !is_shoveled(entry)) {
            unconsumed(survey, surveyed, report).or_else(|| growing_backlog(survey, surveyed, report));
        }
    }
    // A queue that was deleted and declared again has no past, but the record knows that it had a consumer.
    let cancellations: Vec<_> =
        survey.failures.iter().filter(|it| it.failure.reason == FailureReason::ConsumerCancelled).collect();
    let mut sleeping = BTreeMap::<&str, SleepingDevices>::new();
    for backlog in survey.unconsumed.iter().filter(|backlog| !explained.contains(&backlog.id)) {
        let Some(entry) = topology.queue_by_id(backlog.id).filter(|entry| !is_shoveled(entry)) else {
            continue;
        };
        let at = survey.queues.binary_search_by_key(&backlog.id.0, |surveyed| surveyed.stats.id);
        let surveyed = at.ok().map(|at| &survey.queues[at]);
        if entry.mqtt_use().is_some() {
            let devices = sleeping.entry(&entry.vhost).or_default();
            (devices.count, devices.waiting) = (devices.count + 1, devices.waiting + backlog.waiting);
            devices.fill_disk |= surveyed.is_some_and(|surveyed| fills_disk(survey, surveyed));
            continue;
        }
        // A queue that has never had a consumer may have none on purpose: it keeps failed messages, or the latest value.
        let needs_action = backlog.had_consumer
            || cancellations.iter().any(|it| is_about(it, entry))
            || surveyed.is_some_and(|surveyed| fills_disk(survey, surveyed));
        let advice = || no_consumers(survey, entry, backlog, surveyed);
        report.add_or_note(needs_action, FindingKind::NoConsumers, queue(entry), "", advice);
    }
    for (vhost, devices) in sleeping {
        let object = (ObjectType::Vhost, Some(vhost), vhost);
        report.add_or_note(devices.fill_disk, FindingKind::SleepingDevices, object, "", || {
            devices.advice(survey)
        });
    }
}

/// The MQTT sessions of a vhost that have messages but no connection. There may be thousands, so they share one finding.
#[derive(Default)]
struct SleepingDevices {
    count: u64,
    waiting: u64,
    fill_disk: bool,
}

impl SleepingDevices {
    fn advice(&self, survey: &Survey) -> Advice {
        Advice {
            summary: "Messages are waiting for MQTT devices that are not connected.".to_owned(),
            evidence: format!(
                "Disconnected devices{} have {} waiting in {}.{}",
                if survey.cluster.is_some() { " (counted on one node only)" } else { "" },
                messages(self.waiting),
                count(self.count, "session"),
                if self.fill_disk {
                    " One session is growing so fast that it will fill the disk within an hour."
                } else {
                    ""
                }
            ),
            remedy: "This is normal for devices that sleep. To limit their backlog, set a policy with \
                     max-length-bytes on their session queues."
                .to_owned(),
            command: AdvisedCommand::ListQueuesByBytes.line(),
            since_ms: None,
        }
    }
}

/// Whether a backlog grows steadily, has no length limit, and will fill the disk soon.
fn fills_disk(survey: &Survey, surveyed: &SurveyedQueue) -> bool {
    let SurveyedQueue { entry, samples, .. } = surveyed;
    let times_left_ms =
        Growth::of(survey, surveyed).map(|it| it.times_left_ms(entry, &survey.node.resources));
    let grows = samples.len() == SAMPLES && samples.windows(2).all(|pair| pair[0].ready < pair[1].ready);
    grows && matches!(times_left_ms, Some([None, Some(..=PEAK_MS_MAX)]))
}

fn is_about(FailureEntry { client, failure, .. }: &FailureEntry, queue: &QueueEntry) -> bool {
    client.vhost.as_deref() == Some(&queue.vhost)
        && matches!(&failure.object, Some(FailureObject::Queue(name)) if **name == *queue.name)
}

/// Whether most returns of a message come from clients that time out. They have a finding, and the message is not to blame.
fn has_slow_clients(survey: &Survey, surveyed: &SurveyedQueue) -> bool {
    surveyed.obstacles().and_then(|it| it.most_requeued).is_some_and(|requeued| {
        let timeouts = survey.timeouts.iter().filter(|it| is_about(it, &surveyed.entry));
        requeued.count > 1 && 2 * timeouts.map(|it| it.count).sum::<u64>() > requeued.count.into()
    })
}

/// Returns `None` unless the rejections need action.
fn rejected_messages(survey: &Survey, surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let (entry, growth) = (&surveyed.entry, Growth::of(survey, surveyed)?);
    let rejected =
        growth.now.rejected.checked_sub(growth.first.rejected).filter(|it| *it >= REJECTIONS_MIN)?;
    let settled = rejected + growth.now.consumed.saturating_sub(growth.first.consumed);
    let percent = Some(100 * rejected / settled).filter(|percent| *percent >= REJECTED_PERCENT_FOR_NOTE)?;
    // A few messages in a cycle soon make up most deliveries. They have a finding of their own.
    let is_cycle = survey.failures.iter().any(|it| {
        it.failure.reason == FailureReason::RejectedAgain
            && it.last_ms >= growth.first.at_ms
            && is_about(it, entry)
    });
    let needs_action = percent >= REJECTED_PERCENT_FOR_WARNING && (percent == 100 || !is_cycle);
    report.add_or_note(needs_action, FindingKind::RejectedMessages, queue(entry), "", || Advice {
        summary: format!("Consumers reject {percent} % of the messages."),
        evidence: format!(
            "In the last {}, consumers rejected {rejected} of {}. {}",
            duration(growth.ms()),
            messages(settled),
            match &entry.settings.dead_letter_exchange {
                Some(exchange) => format!("Rejected messages go to the dead-letter exchange '{exchange}'."),
                None => "The queue has no dead-letter exchange, so messages that are rejected without \
                         requeueing are lost."
                    .to_owned(),
            }
        ),
        remedy: "Check the consumers' logs for the cause. The command pauses the queue, which keeps its \
                 messages until you run `warren resume`."
            .to_owned(),
        command: AdvisedCommand::Pause { vhost: &entry.vhost, queue: &entry.name }.line(),
        since_ms: None,
    });
    needs_action.then_some(())
}

/// Without a prefetch count the backlog is in the clients, and the queue seems to be empty.
fn growing_unacked(survey: &Survey, surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let (SurveyedQueue { entry, samples, .. }, growth) = (surveyed, Growth::of(survey, surveyed)?);
    let (more, consumed) = (
        growth.now.unacked.checked_sub(growth.first.unacked)?,
        growth.now.consumed.checked_sub(growth.first.consumed)?,
    );
    // In a busy queue the number varies by chance, but only by a tiny part of the throughput.
    let is_large = more >= GROWTH_MIN.max(consumed / 20);
    if !is_large
        || samples.len() < SAMPLES
        || samples.windows(2).any(|pair| pair[0].unacked >= pair[1].unacked)
    {
        return None;
    }
    let holder = surveyed.obstacles().and_then(|it| survey.consumers.get(&it.slowest_consumer?.id));
    // A consumer that has room in its prefetch window may collect a batch. If it fills that window, it is stuck.
    let may_be_batch = consumed == 0 && holder.is_some_and(|it| it.prefetch > 0);
    report.add_or_note(!may_be_batch, FindingKind::GrowingUnacked, queue(entry), "", || Advice {
        summary: "Clients receive more messages than they acknowledge.".to_owned(),
        evidence: format!(
            "In the last {}, clients acknowledged {}, and the number of unacknowledged messages grew from \
             {} to {}.{}",
            duration(growth.ms()),
            messages(consumed),
            growth.first.unacked,
            growth.now.unacked,
            holder.map(|it| format!(" The slowest is {}.", consumer_name(it))).unwrap_or_default()
        ),
        remedy: "Acknowledge or reject each message, even after an error. If the consumers are simply too \
                 slow, add more consumers and limit their prefetch count."
            .to_owned(),
        command: AdvisedCommand::Why { vhost: &entry.vhost, queue: &entry.name }.line(),
        since_ms: Some(growth.first.at_ms),
    });
    Some(())
}

/// Reports messages that expire or are pushed out. In a queue that is empty between bursts, only their counts show that.
/// Returns `None` unless the losses need action.
fn unconsumed(survey: &Survey, surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let (SurveyedQueue { entry, stats, .. }, growth) = (surveyed, Growth::of(survey, surveyed)?);
    let since = |of: fn(&BacklogSample) -> u64| of(&growth.now).saturating_sub(of(&growth.first));
    let (lost, consumed) = (since(|it| it.expired + it.dropped), since(|it| it.consumed));
    let (has_consumers, has_target) =
        (stats.consumers.count > 0, entry.settings.dead_letter_exchange.is_some());
    if lost < GROWTH_MIN.max(consumed / 10) || has_target && !has_consumers {
        return None;
    }
    let keeps_latest = entry.settings.max_length.is_some_and(|limit| limit < OVERRUN_LENGTH_MIN);
    let needs_action = !keeps_latest && stats.consumers.had_consumer;
    let (fate, setting) = match 2 * since(|it| it.dropped) > lost {
        true => ("are dropped by the length limit", "raise max-length, or set overflow to reject-publish"),
        false if has_target => {
            ("are dead-lettered by their TTL or the length limit", "raise the TTL or the length limit")
        }
        false => ("expire", "raise message-ttl or the publisher's expiration (both are in milliseconds)"),
    };
    report.add_or_note(needs_action, FindingKind::UnconsumedMessages, queue(entry), "", || Advice {
        summary: format!("Messages {fate} before a consumer gets them."),
        evidence: format!(
            "In the last {}, this happened to {lost} of {}.",
            duration(growth.ms()),
            messages(lost + consumed)
        ),
        remedy: format!("Add consumers, or {setting}."),
        command: AdvisedCommand::ListQueueSettings { vhost: &entry.vhost, name: &entry.name }.line(),
        since_ms: None,
    });
    needs_action.then_some(())
}

fn idle_consumers(survey: &Survey, surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let SurveyedQueue { entry, stats, .. } = surveyed;
    let holder = survey.consumers.get(&surveyed.obstacles()?.sole_holder?)?;
    let held_ms = holder.oldest_unacked_age_ms.filter(|held_ms| *held_ms >= HELD_MS_MIN)?;
    let others = u64::from(stats.consumers.count).saturating_sub(1);
    let is_shared = others > 0 && stats.consumers.active.is_none() && stats.ready == 0;
    // Tasks for later wait in their worker on purpose, and their number does not fall steadily.
    let shrinks = surveyed.samples.len() > 1
        && surveyed.samples.windows(2).all(|pair| pair[0].unacked > pair[1].unacked);
    if !is_shared || !shrinks {
        return None;
    }
    report.add(FindingKind::IdleConsumers, queue(entry), "", || Advice {
        summary: format!("The client {} has taken nearly all messages.", consumer_name(holder)),
        evidence: format!(
            "It holds {}, the oldest for {}, which leaves {} idle.",
            messages(holder.unacked),
            duration(held_ms),
            count(others, "other consumer")
        ),
        remedy: "Give this consumer a low prefetch count. Close its connection to redistribute the \
                 messages that it holds."
            .to_owned(),
        command: AdvisedCommand::CloseConnection { name: &holder.connection_name }.line(),
        since_ms: None,
    });
    Some(())
}

/// Returns the vhosts and names of the queues that shovels consume from without a network.
fn shovel_sources(topology: &Topology) -> BTreeSet<(&str, &str)> {
    let mut sources = BTreeSet::new();
    for source in topology.shovels().map(|shovel| &shovel.settings().source) {
        let local = source.uris.iter().filter(|uri| uri.address().is_none());
        sources.extend(local.filter_map(|uri| Some((uri.vhost(), source.queue.as_ref()?.as_str()))));
    }
    sources
}

fn stuck_consumer(survey: &Survey, surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let (SurveyedQueue { entry, stats, .. }, obstacles) = (surveyed, surveyed.obstacles()?);
    let slowest = obstacles.slowest_consumer?;
    let consumer = survey.consumers.get(&slowest.id)?;
    let held_ms = consumer.oldest_unacked_age_ms.filter(|held_ms| *held_ms >= HELD_MS_MIN)?;
    let first_job_ms = if stats.consumers.count == 1 { FIRST_JOB_MS_MAX } else { FIRST_JOBS_MS_MAX };
    let pause_ms_max = slowest.usual_pause_ms.map_or(first_job_ms, |usual_ms| usual_ms * PAUSE_FACTOR);
    let blocks_others = matches!(
        obstacles.waiting_for,
        Some(
            WaitReason::Prefetch { .. }
                | WaitReason::SlowClient { .. }
                | WaitReason::MaxUnacked { .. }
                | WaitReason::MessageGroups { .. }
        )
    );
    let is_conspicuous = slowest.overtaken_by >= OVERTAKEN_MIN || blocks_others || !slowest.has_settled;
    if slowest.pause_ms < pause_ms_max || !is_conspicuous {
        return None;
    }
    // A long job looks the same, until it harms others or its worker keeps taking messages without ever finishing one.
    let is_piling_up = Growth::of(survey, surveyed)
        .is_some_and(|it| it.now.ready + it.now.unacked >= it.first.ready + it.first.unacked + GROWTH_MIN);
    let is_overtaken = slowest.overtaken_by >= OVERTAKEN_MIN && slowest.pause_ms >= BLOCKING_JOB_MS_MAX;
    let needs_action = is_piling_up
        || consumer.unacked > 1 && (is_overtaken || !slowest.has_settled)
        || held_ms >= LONG_JOB_MS_MAX;
    report.add_or_note(needs_action, FindingKind::StuckConsumer, queue(entry), "", || {
        let comparison = match (slowest.usual_pause_ms, slowest.overtaken_by) {
            (None, _) => "It has not acknowledged or rejected any message yet.".to_owned(),
            (Some(usual_ms), 0) => {
                format!("Consumers of this queue usually take at most {}.", duration(usual_ms))
            }
            (Some(usual_ms), others) => format!(
                "It has acknowledged nothing for {}, while other consumers have processed {}. They usually \
                 take at most {}.",
                duration(slowest.pause_ms),
                messages(others),
                duration(usual_ms)
            ),
        };
        let (habit, first_step) = if slowest.has_settled {
            ("holds messages for an unusually long time", "")
        } else {
            ("does not acknowledge its messages", "Check that the client acknowledges each message. ")
        };
        Advice {
            summary: format!("The client {} {habit}.", consumer_name(consumer)),
            evidence: format!(
                "It holds {}, the oldest for {}. {comparison} The queue has {} ready.",
                count(consumer.unacked, "unacknowledged message"),
                duration(held_ms),
                messages(stats.ready)
            ),
            remedy: format!(
                "{first_step}Unless the client is working on a long job, restart it or close its \
                 connection. Its messages are then redelivered. For long jobs, use a prefetch count of 1."
            ),
            command: AdvisedCommand::CloseConnection { name: &consumer.connection_name }.line(),
            since_ms: None,
        }
    });
    Some(())
}

fn redelivery_loop(survey: &Survey, surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let (entry, settings) = (&surveyed.entry, &surveyed.entry.settings);
    let MostRequeued { seq, count: requeues, at_ms } = surveyed.obstacles()?.most_requeued?;
    let requeues_min = if settings.retry.schedule().is_some() { RETRIES_MAX } else { LOOP_REQUEUES_MIN };
    let ends_soon = settings.delivery_limit.is_some_and(|limit| limit <= RETRIES_MAX.into());
    if requeues < requeues_min || ends_soon || at_ms + LOOP_MEMORY_MS < survey.now_ms {
        return None;
    }
    report.add(FindingKind::RedeliveryLoop, queue(entry), "", || {
        let (parked, vhost) = (format!("{}.parked", entry.name), &*entry.vhost);
        let (kind, id) = (settings.queue_type.name(), &seq.to_string());
        let declare = AdvisedCommand::DeclareQueueOfType { vhost, kind, queue: &parked }.line();
        let park = AdvisedCommand::Move { vhost, id, queue: &entry.name, destination: &parked }.line();
        Advice {
            summary: "Consumers keep requeueing the same message.".to_owned(),
            evidence: format!(
                "The message with the ID {seq} was requeued {}, most recently {} ago.",
                count(requeues.into(), "time"),
                duration(survey.now_ms.saturating_sub(at_ms))
            ),
            remedy: "Move the message to another queue. To end such loops automatically, give the queue a \
                     delivery limit and a dead-letter exchange."
                .to_owned(),
            command: declare.zip(park).map(|(declare, park)| declare.then(&park)),
            since_ms: None,
        }
    });
    Some(())
}

/// `surveyed` is missing if the queue is quiet.
fn no_consumers(
    survey: &Survey,
    entry: &QueueEntry,
    backlog: &UnconsumedQueue,
    surveyed: Option<&SurveyedQueue>,
) -> Advice {
    let age = backlog
        .oldest_ms
        .map(|at_ms| format!(", the oldest for {}", duration(survey.now_ms.saturating_sub(at_ms))));
    let quiet =
        BacklogSample { ready: backlog.waiting, bytes: backlog.ready_bytes, ..BacklogSample::default() };
    let growth =
        surveyed.map_or(Some(Growth { first: quiet, now: quiet }), |surveyed| Growth::of(survey, surveyed));
    let forecast = growth.map(|growth| growth.forecast(entry, &survey.node.resources));
    Advice {
        summary: "Messages are waiting, but the queue has no consumer.".to_owned(),
        evidence: format!(
            "The queue has {} waiting{}.{}",
            messages(backlog.waiting),
            age.unwrap_or_default(),
            forecast.unwrap_or_default()
        ),
        remedy: NO_CONSUMERS_REMEDY.to_owned(),
        command: AdvisedCommand::Peek { vhost: &entry.vhost, queue: &entry.name }.line(),
        since_ms: None,
    }
}

fn growing_backlog(survey: &Survey, surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let SurveyedQueue { entry, stats, samples, .. } = surveyed;
    // A burst does not grow for long, and a queue at its limit cannot grow any more.
    let is_full = |sample: &BacklogSample| {
        let is_near =
            |value: u64, limit: Option<u64>| limit.is_some_and(|limit| value + 1 >= limit - limit / 50);
        is_near(sample.ready, entry.settings.max_length)
            || is_near(sample.bytes, entry.settings.max_length_bytes)
    };
    let is_worse = |pair: &[BacklogSample]| {
        pair[0].ready < pair[1].ready
            || pair[0].expired < pair[1].expired
            || is_full(&pair[1]) && pair[0].entered < pair[1].entered
    };
    let growth = Growth::of(survey, surveyed)?;
    let waited_ms = survey.now_ms.saturating_sub(stats.head.oldest_ms?);
    let is_large = growth.now.ready >= growth.first.ready + GROWTH_MIN && waited_ms >= WAIT_MS_MIN;
    let expired = growth.now.expired.saturating_sub(growth.first.expired);
    let is_overrun = stats.consumers.count > 0
        && growth.now.ready >= OVERRUN_LENGTH_MIN
        && (is_full(&growth.now) || expired >= GROWTH_MIN);
    // A rate limit exists to let a backlog grow during a peak.
    let reason = surveyed.obstacles().and_then(|it| it.waiting_for.as_ref());
    let is_planned = matches!(reason, Some(WaitReason::Rate { .. } | WaitReason::TenantRate { .. }))
        && growth
            .times_left_ms(entry, &survey.node.resources)
            .into_iter()
            .flatten()
            .all(|ms| ms > PEAK_MS_MAX);
    if is_planned || samples.len() < SAMPLES || !samples.windows(2).all(is_worse) || !is_large && !is_overrun
    {
        return None;
    }
    report.add(FindingKind::GrowingBacklog, queue(entry), "", || {
        let (entered, consumers) =
            (growth.now.entered.saturating_sub(growth.first.entered), stats.consumers.count);
        let left = entered.saturating_sub(growth.now.ready.saturating_sub(growth.first.ready));
        let needed = (entered * u64::from(consumers)).div_ceil(left.max(1)).saturating_sub(consumers.into());
        let remedy = match reason {
            Some(WaitReason::Paused) => "The queue is paused. Resume it, or stop its publishers.".to_owned(),
            Some(WaitReason::NoConsumers) => {
                "Find out why these messages arrive, or add a consumer.".to_owned()
            }
            _ if entry.settings.single_active_consumer => {
                "Only one consumer is active. Make it faster.".to_owned()
            }
            Some(WaitReason::Prefetch { .. }) | None if left > 0 && !is_overrun => {
                format!(
                    "At the current rate per consumer, {} would stop the growth.",
                    count(needed.max(1), "more consumer")
                )
            }
            Some(WaitReason::Prefetch { .. }) | None => "Add consumers, or make them faster.".to_owned(),
            Some(_) => {
                "More consumers would not help. The command shows what the queue is waiting for.".to_owned()
            }
        };
        Advice {
            summary: "Messages arrive faster than they are consumed.".to_owned(),
            evidence: format!(
                "In the last {}, {} arrived and {} left the queue. It has {} ready, and the oldest has \
                 waited for {}.{}",
                duration(growth.ms()),
                messages(entered),
                messages(left),
                messages(stats.ready),
                duration(waited_ms),
                if expired > 0 && entry.settings.dead_letter_exchange.is_some() {
                    format!(" The queue dead-lettered {} before delivery.", messages(expired))
                } else if expired > 0 {
                    format!(" The queue discarded {} on expiry.", messages(expired))
                } else {
                    growth.forecast(entry, &survey.node.resources)
                }
            ),
            remedy,
            command: AdvisedCommand::Why { vhost: &entry.vhost, queue: &entry.name }.line(),
            since_ms: Some(growth.first.at_ms),
        }
    });
    Some(())
}

/// A backlog at its oldest sample and now.
struct Growth {
    first: BacklogSample,
    now: BacklogSample,
}

impl Growth {
    fn of(survey: &Survey, surveyed: &SurveyedQueue) -> Option<Self> {
        let first = *surveyed.samples.first().filter(|first| first.at_ms < survey.now_ms)?;
        Some(Self { first, now: BacklogSample::of(&surveyed.stats, survey.now_ms) })
    }

    fn ms(&self) -> u64 {
        self.now.at_ms - self.first.at_ms
    }

    /// Returns the times until the backlog reaches its length limit, and until it fills the disk.
    fn times_left_ms(&self, entry: &QueueEntry, resources: &ResourceStats) -> [Option<u64>; 2] {
        let (now, settings) = (&self.now, &entry.settings);
        let (more, more_bytes) =
            (now.ready.saturating_sub(self.first.ready), now.bytes.saturating_sub(self.first.bytes));
        let time_ms = |room: Option<u64>, growth: u64| match room? {
            0 => Some(0),
            room => {
                u64::try_from((u128::from(room) * u128::from(self.ms())).checked_div(growth.into())?).ok()
            }
        };
        let of_queue = [
            time_ms(settings.max_length.map(|limit| limit.saturating_sub(now.ready)), more),
            time_ms(settings.max_length_bytes.map(|limit| limit.saturating_sub(now.bytes)), more_bytes),
        ];
        let disk_bytes = resources.disk_free_bytes.saturating_sub(resources.disk_free_limit_bytes);
        [of_queue.into_iter().flatten().min(), time_ms(Some(disk_bytes), more_bytes + more * OVERHEAD_BYTES)]
            .map(|ms| ms.filter(|ms| *ms <= FORECAST_MS_MAX))
    }

    /// Says which limit the backlog reaches first, and when. The sentence begins with a space, or is empty.
    fn forecast(&self, entry: &QueueEntry, resources: &ResourceStats) -> String {
        let ([length_ms, disk_ms], settings) = (self.times_left_ms(entry, resources), &entry.settings);
        let effect = match settings.overflow {
            Overflow::DropHead if settings.dead_letter_exchange.is_some() => {
                "dead-letters its oldest messages"
            }
            Overflow::DropHead => "drops its oldest messages",
            Overflow::RejectPublish | Overflow::RejectPublishDlx => "refuses new messages",
        };
        match (length_ms.filter(|ms| disk_ms.is_none_or(|disk_ms| *ms <= disk_ms)), disk_ms) {
            (Some(0), _) => format!(" The queue is at its length limit, and {effect}."),
            (Some(ms), _) => {
                format!(
                    " In about {} the queue will reach its length limit, after which it {effect}.",
                    duration(ms)
                )
            }
            (None, Some(ms)) => format!(" At this rate the disk will be full in about {}.", duration(ms)),
            (None, None) => String::new(),
        }
    }
}
