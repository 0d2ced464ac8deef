//! Findings about shovels, federation links, transactional messages, producer sequences, message groups and streams.

use warren_broker::advised_command::AdvisedCommand;
use warren_broker::readable::{count, duration};
use warren_broker::shovel::federation::LinkKind;

use super::report::{Advice, Report, consumer_name, messages, queue};
use super::survey::{Survey, SurveyedQueue};
use super::{FindingKind, ObjectType};
use crate::shovels::status::{ShovelState, ShovelStatus};

/// A reader of a stream is in danger when its unread messages fill this part of the retention.
const RETENTION_PERCENT: u128 = 80;

pub(super) fn examine(survey: &Survey, report: &mut Report) {
    for (status, forwarded_before) in &survey.shovels {
        stuck_shovel(status, *forwarded_before, report);
    }
    survey.crowded_vhosts.iter().for_each(|vhost| too_many_links(vhost, report));
    for surveyed in &survey.queues {
        transactions_in_doubt(surveyed, report);
        sequence_gap(surveyed, report);
        stalled_group(surveyed, report);
        stream_overrun(survey, surveyed, report);
    }
}

fn stuck_shovel(status: &ShovelStatus, forwarded_before: Option<u64>, report: &mut Report) {
    let is_still = forwarded_before == Some(status.forwarded);
    let evidence = match (status.state, &status.problem, &status.last_error) {
        // Bindings that the upstream refuses hold no message, and others may flow meanwhile.
        (ShovelState::Running, Some(problem), _)
            if status.pending == 0 && (status.id.is_link || is_still) =>
        {
            format!("It is connected, but {problem}.")
        }
        (ShovelState::Running, Some(problem), _) if is_still || status.refused > 0 => {
            format!("It has {} pending: {problem}.", messages(status.pending))
        }
        (ShovelState::Running, ..) if is_still && status.pending > 0 => {
            format!("It is waiting for the destination to confirm {}.", messages(status.pending))
        }
        (ShovelState::Running, ..) => return,
        (_, _, Some(error)) => format!("Its last error was: {error}."),
        (_, _, None) => "It has not connected yet.".to_owned(),
    };
    let vhost = &*status.id.vhost;
    if let Some(link) = &status.link {
        let object_type =
            if link.kind == LinkKind::Exchange { ObjectType::Exchange } else { ObjectType::Queue };
        return report.add(
            FindingKind::StuckLink,
            (object_type, Some(vhost), &link.object),
            &status.id.name,
            || Advice {
                summary: format!("The federation link from upstream '{}' makes no progress.", link.upstream),
                evidence,
                remedy: "Fix the problem on the failing broker, or correct the upstream's definition. \
                         Until then, messages stay upstream."
                    .to_owned(),
                command: AdvisedCommand::ListFederationLinks { vhost }.line(),
                since_ms: None,
            },
        );
    }
    let object = (ObjectType::Shovel, Some(vhost), &*status.id.name);
    report.add(FindingKind::StuckShovel, object, "", || Advice {
        summary: "The shovel makes no progress.".to_owned(),
        evidence,
        remedy: "Fix the problem at the source or destination, or correct or delete the shovel. Until \
                 then, messages stay at the source."
            .to_owned(),
        command: AdvisedCommand::ListShovels { vhost }.line(),
        since_ms: None,
    });
}

fn too_many_links(vhost: &str, report: &mut Report) {
    report.add(FindingKind::StuckLink, (ObjectType::Vhost, Some(vhost), vhost), "", || Advice {
        summary: "Some federation links are not running.".to_owned(),
        evidence: "The vhost's policies require more links than its memory quota allows, or their patterns \
                   take too long to match."
            .to_owned(),
        remedy: "Federate fewer queues or use fewer upstreams, or raise memory.vhost_bytes.".to_owned(),
        command: AdvisedCommand::ListFederationLinks { vhost }.line(),
        since_ms: None,
    });
}

fn transactions_in_doubt(surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let (entry, exchange) = (&surveyed.entry, surveyed.entry.exchange()?);
    let in_doubt = Some(surveyed.features()?.waiting.as_ref()?.in_doubt).filter(|count| *count > 0)?;
    let check_queue =
        entry.settings.features().transactions.as_ref()?.check_queue.as_deref().unwrap_or_default();
    report.add(
        FindingKind::TransactionsInDoubt,
        (ObjectType::Exchange, Some(&entry.vhost), exchange),
        "",
        || Advice {
            summary: "Transactional messages were neither committed nor rolled back.".to_owned(),
            evidence: format!(
                "The exchange has {} in doubt. No check sent to queue '{check_queue}' was answered.",
                messages(in_doubt)
            ),
            remedy: "Make sure that the check queue exists and has a consumer. Then resolve each message \
                     with `warren transactions check`, `commit` or `rollback`."
                .to_owned(),
            command: AdvisedCommand::ListInDoubt { vhost: &entry.vhost, exchange }.line(),
            since_ms: None,
        },
    );
    Some(())
}

fn sequence_gap(surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let entry = &surveyed.entry;
    let missing = Some(surveyed.features()?.producers.as_ref()?.missing).filter(|count| *count > 0)?;
    report.add(FindingKind::SequenceGap, queue(entry), "", || Advice {
        summary: "Some messages from a producer have not arrived.".to_owned(),
        evidence: format!(
            "The queue is missing {}, although later numbers have arrived.",
            count(missing, "sequence number")
        ),
        remedy: "The command lists the missing numbers. Have the producer republish those messages. If \
                 they are lost, clear the producer's state with \
                 `warren producers --forget -- QUEUE PRODUCER`."
            .to_owned(),
        command: AdvisedCommand::ListProducers { vhost: &entry.vhost, queue: &entry.name }.line(),
        since_ms: None,
    });
    Some(())
}

fn stalled_group(surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let (entry, groups) =
        (&surveyed.entry, surveyed.features()?.groups.as_ref().filter(|groups| groups.stalled)?);
    report.add(FindingKind::StalledGroup, queue(entry), "", || Advice {
        summary: "Blocked message groups are holding up all other groups.".to_owned(),
        evidence: format!(
            "The queue has parked {}, which is its limit. Group '{}' has the most.",
            messages(groups.parked),
            groups.stalled_by.as_deref().unwrap_or_default()
        ),
        remedy: "Restart the consumer that holds this group, or move the group's messages to another queue."
            .to_owned(),
        command: AdvisedCommand::Why { vhost: &entry.vhost, queue: &entry.name }.line(),
        since_ms: None,
    });
    Some(())
}

fn stream_overrun(survey: &Survey, surveyed: &SurveyedQueue, report: &mut Report) -> Option<()> {
    let (entry, stream) = (&surveyed.entry, surveyed.features()?.stream.as_ref()?);
    let (reader, retention) =
        (surveyed.obstacles()?.last_reader.as_ref()?, entry.settings.features().stream?);
    let retained = surveyed.stats.ready.max(1);
    let lag_bytes = u128::from(stream.stream_bytes) * u128::from(reader.lag) / u128::from(retained);
    let percent = |used: u128, limit: Option<u64>| (used * 100).checked_div(limit?.into());
    let used =
        percent(lag_bytes, retention.bytes_max).max(percent(reader.lag_ms.into(), retention.age_max_ms));
    let used = used.filter(|used| *used >= RETENTION_PERCENT)?.min(100);
    let consumer = reader.consumer.and_then(|id| survey.consumers.get(&id)).map(consumer_name);
    let name = reader.name.as_ref().map(|name| format!("consumer '{name}'")).or(consumer)?;
    report.add(FindingKind::StreamOverrun, queue(entry), "", || Advice {
        summary: format!("The stream is about to delete messages that {name} has not read."),
        evidence: format!(
            "The consumer lags by {} ({}), which is {used} % of the stream's retention.",
            messages(reader.lag),
            duration(reader.lag_ms)
        ),
        remedy: "Start this consumer or make it faster, or raise max-age and max-length-bytes with a \
                 policy. If the consumer is no longer used, delete its stored offset."
            .to_owned(),
        command: reader
            .name
            .as_ref()
            .and_then(|_| AdvisedCommand::ListOffsets { vhost: &entry.vhost, stream: &entry.name }.line()),
        since_ms: None,
    });
    Some(())
}
