//! Findings from the [record of failures](warren_node::base::statistics::failures). One rule serves all reasons: a
//! failure that keeps recurring is a finding. A single one is not, because applications start in any order and try
//! again.

use std::collections::BTreeMap;

use warren_broker::advised_command::AdvisedCommand;
use warren_broker::readable::{count, duration};
use warren_broker::topology::Topology;
use warren_node::base::refused_publishes::RefusalReason;
use warren_node::base::statistics::episodes::Episode;
use warren_node::base::statistics::{FailingClient, Failure, FailureEntry, FailureObject, FailureReason};

use super::budget::Budgets;
use super::report::{Advice, Report, client_subject};
use super::survey::Survey;
use super::{FindingKind, ObjectType};

/// A failure recurs if it has happened this often, over at least this time.
const COUNT_MIN: u64 = 3;
const SPAN_MS_MIN: u64 = 10_000;
/// It has ended after this many of its usual gaps, but not before `QUIET_MS_MIN`.
const QUIET_GAPS: u64 = 3;
const QUIET_MS_MIN: u64 = 20_000;
/// A device that loses its network also takes over its own old connection. Two devices with one client ID do that to each other
/// as fast as they reconnect, so only this many takeovers with at most this average gap are a finding.
const TAKEOVERS_MIN: u64 = 10;
const TAKEOVER_GAP_MS_MAX: u64 = 20_000;

pub(super) fn examine(survey: &Survey, topology: &Topology, budgets: &Budgets, report: &mut Report) {
    for (entry, episode) in by_user(survey.failures.iter().filter(|it| !is_falling_asleep(it, topology))) {
        let FailureEntry { client, failure, .. } = entry;
        let Some((kind, event)) =
            meaning(failure).filter(|_| recurs(failure.reason, &episode, survey.now_ms))
        else {
            continue;
        };
        let (vhost, host) = (client.vhost.as_deref(), client.host.map(|host| host.to_string()));
        let (object_type, name) = match &failure.object {
            Some(FailureObject::Queue(name)) => (ObjectType::Queue, &**name),
            Some(FailureObject::Exchange(name)) => (ObjectType::Exchange, &**name),
            None => (ObjectType::Vhost, vhost.unwrap_or_default()),
        };
        // Only its user and monitoring users see a finding about a client, like the connection itself.
        let object = match client.user.as_deref().or(host.as_deref()) {
            Some(user) => (ObjectType::Client, vhost, user),
            None => (object_type, vhost, name),
        };
        let reason = failure.reason.name();
        let topic = format!("{reason} {} {}", failure.detail, contested_id(entry).unwrap_or(name));
        report.add_or_note(!may_be_intended(entry, topology, budgets), kind, object, &topic, || Advice {
            summary: format!("{} {event}.", subject(client)),
            evidence: format!(
                "{} in {}, most recently {} ago: {}.{}",
                count(episode.count, "time"),
                duration(episode.last_ms - episode.since_ms),
                duration(survey.now_ms.saturating_sub(episode.last_ms)),
                text_of(failure),
                addition(entry, topology, budgets).unwrap_or_default()
            ),
            remedy: sentence(failure.reason.hint()),
            command: AdvisedCommand::ListFailures { failure: reason }.line(),
            since_ms: Some(episode.since_ms),
        });
    }
}

/// Whether a device with a persistent MQTT session has gone without `DISCONNECT`, as many do before they sleep.
fn is_falling_asleep(FailureEntry { client, failure, .. }: &FailureEntry, topology: &Topology) -> bool {
    matches!(failure.reason, FailureReason::ConnectionLost | FailureReason::MissedHeartbeats)
        && client.vhost.as_ref().zip(client.name.as_ref()).is_some_and(|(vhost, id)| {
            topology.mqtt_session(vhost, id).is_some_and(|session| session.fence.expiry_s > 0)
        })
}

/// Returns the MQTT client ID of a connection that was taken over.
fn contested_id(FailureEntry { client, failure, .. }: &FailureEntry) -> Option<&str> {
    client.name.as_deref().filter(|_| failure.reason == FailureReason::TakenOver)
}

/// Returns the text of a failure for a finding. Only [`FindingKind::InvalidMessages`] is redacted for each reader, so other
/// texts end before their first quotation. The finding's command shows them whole to users with read permission.
fn text_of(Failure { reason, text, .. }: &Failure) -> String {
    let is_hidden = reason.may_quote_messages() && *reason != FailureReason::InvalidMessage;
    match text.split_once(['\'', '"']) {
        Some((start, _)) if is_hidden => format!("{start}[…]"),
        _ => text.clone(),
    }
}

/// Sums up the entries that differ only in the client's host and name, because a container that restarts gets new ones each
/// time. Takeovers are counted for each client ID. Returns the latest entry of each sum, in the order of the record.
fn by_user<'a>(entries: impl Iterator<Item = &'a FailureEntry>) -> Vec<(&'a FailureEntry, Episode)> {
    let (mut positions, mut sums) = (BTreeMap::new(), Vec::<(&FailureEntry, Episode)>::new());
    for entry @ FailureEntry { client, failure, episode, .. } in entries {
        let host = client.host.filter(|_| client.user.is_none());
        let key = (failure.reason, &failure.detail, &failure.object, &client.vhost, &client.user, host);
        let at = *positions.entry((key, contested_id(entry))).or_insert(sums.len());
        let Some((latest, sum)) = sums.get_mut(at) else {
            sums.push((entry, *episode));
            continue;
        };
        (sum.since_ms, sum.count) = (sum.since_ms.min(episode.since_ms), sum.count + episode.count);
        if sum.last_ms < episode.last_ms {
            (*latest, sum.last_ms) = (entry, episode.last_ms);
        }
    }
    sums
}

fn recurs(reason: FailureReason, episode: &Episode, now_ms: u64) -> bool {
    let span_ms = episode.last_ms.saturating_sub(episode.since_ms);
    let count_min = match reason {
        FailureReason::TakenOver => TAKEOVERS_MIN.max(span_ms / TAKEOVER_GAP_MS_MAX),
        // Each timeout may take minutes.
        _ if reason.is_timeout() => 2,
        _ => COUNT_MIN,
    };
    episode.count >= count_min
        && span_ms >= SPAN_MS_MIN
        && !episode.is_over(QUIET_MS_MIN.max(QUIET_GAPS * span_ms / (episode.count - 1)), now_ms)
}

/// Returns the kind of the finding and the end of its summary, or `None` if the failure only follows from something that has
/// a finding of its own.
fn meaning(failure: &Failure) -> Option<(FindingKind, &'static str)> {
    use FailureReason::*;
    use FindingKind::{DroppedClient, RefusedClient, RefusedRequest};
    Some(match failure.reason {
        OtherProtocol => (RefusedClient, "connects with the wrong protocol"),
        HandshakeFailed | ConnectionRefused => (RefusedClient, "cannot connect"),
        LoginRefused => (RefusedClient, "cannot log in"),
        AccessRefused => (RefusedRequest, "lacks a permission"),
        NotFound => (RefusedRequest, "uses a queue or exchange that does not exist"),
        PreconditionFailed | ProtocolError => (RefusedRequest, "repeats an invalid request"),
        Locked => (RefusedRequest, "tries to use a queue that another client has locked"),
        LimitReached => (RefusedRequest, "opens too many channels"),
        InvalidMessage => (FindingKind::InvalidMessages, "publishes invalid messages"),
        MissedHeartbeats => (DroppedClient, "is disconnected because it misses heartbeats"),
        NotReading => (DroppedClient, "is disconnected because it stops reading from its socket"),
        ConnectionLost => (DroppedClient, "disappears without closing its connection"),
        AckTimeout => (DroppedClient, "does not acknowledge messages in time"),
        ConsumerCancelled => (DroppedClient, "has its consumer cancelled by the broker"),
        PublishRefused if failure.detail != RefusalReason::Alarm.name() => {
            (FindingKind::RefusedPublishes, "publishes messages that are not stored")
        }
        DelayIgnored => (FindingKind::IgnoredDelay, "sets x-delay, but its messages are not delayed"),
        RejectedAgain => (FindingKind::RetryCycle, "rejects the same messages after each retry"),
        TakenOver => (
            FindingKind::SharedClientId,
            "shares its MQTT client ID with another device, and they disconnect each other",
        ),
        PublishRefused | Unavailable | ClosedByBroker => return None,
    })
}

fn may_be_intended(
    FailureEntry { client, failure, .. }: &FailureEntry,
    topology: &Topology,
    budgets: &Budgets,
) -> bool {
    match (failure.reason, &client.vhost, &failure.object) {
        // A standby waits for its turn, a temporary queue is deleted, or a script just exits.
        (FailureReason::Locked | FailureReason::ConsumerCancelled, ..)
        | (FailureReason::ConnectionLost, _, None) => true,
        // The header may choose among queues that delay by their time to live.
        (FailureReason::DelayIgnored, Some(vhost), Some(FailureObject::Exchange(name)))
            if !name.is_empty() =>
        {
            let queues = topology.reachable_queues(vhost, name, None, &budgets.of(vhost).rules);
            let mut settings = queues.into_iter().flatten().map(|queue| &queue.settings);
            settings.any(|it| it.message_ttl_ms.is_some() && it.dead_letter_exchange.is_some())
        }
        _ => false,
    }
}

fn subject(FailingClient { name, host, .. }: &FailingClient) -> String {
    host.iter().fold(client_subject(name.as_deref()), |name, host| format!("{name} at {host}"))
}

/// Returns a further sentence for the evidence, which begins with a space.
fn addition(
    FailureEntry { client, failure, .. }: &FailureEntry,
    topology: &Topology,
    budgets: &Budgets,
) -> Option<String> {
    match (failure.reason, client.vhost.as_deref(), &failure.object) {
        (FailureReason::NotFound, Some(vhost), Some(FailureObject::Exchange(name))) => Some(format!(
            " Did you mean '{}'?",
            topology.nearest_exchange(vhost, name, &budgets.of(vhost).hints)?
        )),
        (reason, _, Some(FailureObject::Queue(name)))
            if reason.is_timeout() || reason == FailureReason::ConnectionLost =>
        {
            Some(format!(" Its unacknowledged messages from queue '{name}' are redelivered each time."))
        }
        // This hint may contain names, which a remedy must not.
        (reason, ..) => (failure.hint != reason.hint()).then(|| format!(" {}", sentence(&failure.hint))),
    }
}

fn sentence(hint: &str) -> String {
    let mut characters = hint.chars();
    characters
        .next()
        .map(|first| first.to_ascii_uppercase())
        .into_iter()
        .chain(characters)
        .chain(['.'])
        .collect()
}
