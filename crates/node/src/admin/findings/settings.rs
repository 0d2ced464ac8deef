//! Findings about settings without effect, and about expensive habits of clients.

use std::time::Duration;

use warren_core::broker::readable::{count, duration};
use warren_core::broker::topology::{IneffectiveSetting, Topology, ineffective_consumer_arguments};
use warren_machine::time::thread_cpu_time;

use super::report::{Advice, Object, Report, command, consumer_name, queue};
use super::survey::Survey;
use super::{FindingKind, ObjectType};
use crate::base::statistics::episodes::Habit;

/// A habit must last this long and occur this often, and at least once in `HABIT_INTERVAL_MS_MAX` on average. An
/// application that starts declares many queues, and a script that runs now and then needs its connection.
const HABIT_MS_MIN: u64 = 20_000;
const HABIT_COUNT_MIN: u64 = 20;
const HABIT_INTERVAL_MS_MAX: u64 = 2000;

/// Limit for matching the unused policies of a vhost with its queues.
const MATCH_TIME_MAX: Duration = Duration::from_millis(10);

const REDECLARE: &str = "Correct the application or the policy. The arguments of an existing object change only if it \
                         is deleted and declared again; a policy can set most of them at once.";

pub(super) fn examine(survey: &Survey, topology: &Topology, report: &mut Report) {
    let queues = topology
        .named_queues()
        .filter(|it| !it.arguments.inner().is_empty() || it.effective_policy.is_some());
    let mut queues: Vec<_> = queues.collect();
    queues.sort_unstable_by_key(|entry| entry.id);
    for entry in queues {
        for setting in entry.ineffective_settings() {
            ineffective(report, queue(entry), &setting, REDECLARE, "queues");
        }
        if let Some(reason) = survey.cluster.as_ref().and_then(|_| entry.migration_obstacle()) {
            let setting = IneffectiveSetting { key: "ha-mode".to_owned(), reason };
            ineffective(
                report,
                queue(entry),
                &setting,
                "Replace the queue, or exclude it from the policy.",
                "queues",
            );
        }
    }
    for vhost in topology.vhosts() {
        for exchange in topology.exchanges(&vhost) {
            for setting in exchange.ineffective_settings() {
                let object = (ObjectType::Exchange, Some(&*vhost), &*exchange.name);
                ineffective(report, object, &setting, REDECLARE, "exchanges");
            }
        }
        let end = thread_cpu_time() + MATCH_TIME_MAX;
        for (policy, setting) in topology.ineffective_policies(&vhost, || thread_cpu_time() < end) {
            let object = (ObjectType::Policy, Some(&*vhost), &*policy.name);
            ineffective(report, object, &setting, "Correct the policy, or delete it.", "policies");
        }
    }
    for consumer in &survey.own_consumers {
        let Some(entry) = topology.queue(&consumer.vhost, &consumer.queue) else { continue };
        for setting in ineffective_consumer_arguments(&consumer.arguments, entry) {
            let remedy = format!("Correct the arguments of basic.consume in {}.", consumer_name(consumer));
            ineffective(report, queue(entry), &setting, &remedy, "consumers");
        }
    }
    habits(survey, report);
}

/// `listed` is the type of objects that shows the setting in `warren list`.
fn ineffective(
    report: &mut Report,
    object: Object<'_>,
    setting: &IneffectiveSetting,
    remedy: &str,
    listed: &str,
) {
    let columns = match listed {
        "queues" => "name,arguments,effective_policy_definition",
        "exchanges" => "name,arguments,policy",
        "policies" => "name,pattern,apply-to,priority,definition",
        _ => "queue.name,consumer_tag,arguments",
    };
    report.add(FindingKind::IneffectiveSetting, object, &setting.key, || {
        let filter = format!("{}={}", if listed == "consumers" { "queue.name" } else { "name" }, object.2);
        Advice {
            summary: format!("'{}' has no effect.", setting.key),
            evidence: setting.reason.clone(),
            remedy: remedy.to_owned(),
            command: command(object.1, &["list", listed, "--filter", &filter, "--columns", columns]),
            since_ms: None,
        }
    });
}

fn habits(survey: &Survey, report: &mut Report) {
    for (client, episode, name) in survey.habits.iter() {
        let lasted_ms = episode.last_ms.saturating_sub(episode.since_ms);
        if lasted_ms < HABIT_MS_MIN || episode.count < HABIT_COUNT_MIN.max(lasted_ms / HABIT_INTERVAL_MS_MAX)
        {
            continue;
        }
        let (kind, action, noun, remedy) = match client.habit {
            Habit::Connecting => (
                FindingKind::ConnectionPerMessage,
                "opens a connection",
                "connection",
                "Keep one connection open and publish on it. Opening one takes several round trips and a login.",
            ),
            Habit::Declaring => (
                FindingKind::DeclarationPerMessage,
                "declares a queue",
                "declaration",
                "Declare queues once, after connecting. For replies, use one queue or amq.rabbitmq.reply-to.",
            ),
        };
        let (object, host) =
            ((ObjectType::Client, Some(&*client.vhost), &*client.user), client.host.to_string());
        let name = name.map_or_else(|| "A client".to_owned(), |name| format!("The client '{name}'"));
        report.add(kind, object, &host, || Advice {
            summary: format!("{name} at {host} {action} for each message."),
            evidence: format!(
                "{} in {} served one or two messages each.",
                count(episode.count, noun),
                duration(lasted_ms)
            ),
            remedy: remedy.to_owned(),
            command: command(None, &["list", "connections", "--filter", &format!("peer_host={host}")]),
            since_ms: Some(episode.since_ms),
        });
    }
}
