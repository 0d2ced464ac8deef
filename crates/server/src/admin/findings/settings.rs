//! Findings about settings without effect, and about expensive habits of clients.

use amq_protocol::types::FieldTable;
use warren_broker::advised_command::{AdvisedCommand, CommandLine};
use warren_broker::readable::{count, duration};
use warren_broker::topology::{
    IneffectiveSetting, Topology, ineffective_consumer_arguments, steps_to_examine,
};
use warren_node::base::statistics::declarations::Declarer;
use warren_node::base::statistics::episodes::Habit;

use super::budget::Budgets;
use super::report::{Advice, Object, Report, client_subject, consumer_name, queue};
use super::survey::Survey;
use super::{FindingKind, ObjectType};

/// A habit must last this long and occur this often, and at least once in `HABIT_INTERVAL_MS_MAX` on average. An
/// application that starts declares many queues, and a script that runs now and then needs its connection.
const HABIT_MS_MIN: u64 = 20_000;
const HABIT_COUNT_MIN: u64 = 20;
const HABIT_INTERVAL_MS_MAX: u64 = 2000;

/// A finding names this number of clients, and counts the others.
const NAMED_CLIENTS_MAX: usize = 20;

const ALTER: &str = "Correct the application or the policy. `warren alter queue` changes most arguments of an existing queue.";
const REDECLARE: &str = "Correct the application or the policy. To change the arguments of an exchange, \
                         delete the exchange and declare it again.";

/// Takes the steps to examine these arguments from the budget of a vhost. Returns false if it has too few.
fn take_steps(budgets: &Budgets, vhost: &str, arguments: &FieldTable) -> bool {
    let steps = &budgets.of(vhost).rules;
    !steps.is_exceeded() && steps.take(steps_to_examine(arguments))
}

pub(super) fn examine_declarations(topology: &Topology, budgets: &Budgets, report: &mut Report) {
    let queues = topology
        .named_queues()
        .filter(|it| !it.arguments.inner().is_empty() || it.effective_policy.is_some());
    let mut queues: Vec<_> = queues.collect();
    queues.sort_unstable_by_key(|entry| entry.id);
    for entry in queues.into_iter().filter(|entry| take_steps(budgets, &entry.vhost, &entry.arguments)) {
        for setting in entry.ineffective_settings() {
            ineffective(report, queue(entry), &setting, ALTER, QUEUES);
        }
    }
    for vhost in topology.vhosts() {
        for exchange in
            topology.exchanges(&vhost).into_iter().filter(|it| take_steps(budgets, &vhost, &it.arguments))
        {
            for setting in exchange.ineffective_settings() {
                let object = (ObjectType::Exchange, Some(&*vhost), &*exchange.name);
                ineffective(report, object, &setting, REDECLARE, EXCHANGES);
            }
        }
        for (policy, setting) in topology.outranked_policies(&vhost, &budgets.of(&vhost).rules) {
            let object = (ObjectType::Policy, Some(&*vhost), &*policy.name);
            let remedy = "Add this key to the other policy, or change the patterns or priorities.";
            ineffective(report, object, &setting, remedy, POLICIES);
        }
        for (policy, setting) in topology.ineffective_policies(&vhost, &budgets.of(&vhost).rules) {
            let object = (ObjectType::Policy, Some(&*vhost), &*policy.name);
            ineffective(report, object, &setting, "Correct the policy, or delete it.", POLICIES);
        }
    }
}

pub(super) fn examine_clients(survey: &Survey, topology: &Topology, budgets: &Budgets, report: &mut Report) {
    for consumer in survey.own_consumers.iter().filter(|it| take_steps(budgets, &it.vhost, &it.arguments)) {
        let Some(entry) = topology.queue(&consumer.vhost, &consumer.queue) else { continue };
        for mut setting in ineffective_consumer_arguments(&consumer.arguments, entry) {
            setting.reason = format!("{} It is set by {}.", setting.reason, consumer_name(consumer));
            let remedy = "Correct the arguments of basic.consume in this client.";
            ineffective(report, queue(entry), &setting, remedy, CONSUMERS);
        }
    }
    habits(survey, report);
    outdated_clients(survey, report);
}

/// Each node knows only its own clients, so its name is the topic.
fn outdated_clients(survey: &Survey, report: &mut Report) {
    for ((vhost, queue), clients) in &survey.outdated_clients {
        let describe = |(Declarer { name, user, host }, last_ms): (&Declarer, &Option<u64>)| {
            let state = last_ms.map_or_else(
                || "connected".to_owned(),
                |at_ms| format!("last declared {} ago", duration(survey.now_ms.saturating_sub(at_ms))),
            );
            format!("{} of user '{user}' at {host} ({state}).", client_subject(name.as_deref()))
        };
        let object = (ObjectType::Queue, Some(&**vhost), &**queue);
        report.add(FindingKind::PreviousArguments, object, &survey.node.name, || Advice {
            summary: format!("The queue's previous arguments are still used by {}.", client_names(clients.keys())),
            evidence: clients.iter().take(NAMED_CLIENTS_MAX).map(describe).collect::<Vec<_>>().join(" "),
            remedy: "Deploy these clients with the current arguments before you change the queue again, or before you run \
                     `warren alter queue --forget-previous`. Otherwise their next declaration is refused."
                .to_owned(),
            command: QUEUES(vhost, queue),
            since_ms: None,
        });
    }
}

/// Names the first clients, and counts the others.
fn client_names<'a>(clients: impl ExactSizeIterator<Item = &'a Declarer>) -> String {
    let others = clients.len().saturating_sub(3);
    let name = |it: &Declarer| {
        it.name.as_ref().map_or_else(|| format!("{} at {}", it.user, it.host), |name| format!("'{name}'"))
    };
    let names = clients.take(3).map(name).collect::<Vec<_>>().join(", ");
    if others > 0 { format!("{names} and {others} more") } else { names }
}

/// Returns the command that shows the settings of an object, from its vhost and name.
type Listing = fn(&str, &str) -> Option<CommandLine>;

const QUEUES: Listing = |vhost, name| AdvisedCommand::ListQueueSettings { vhost, name }.line();
const EXCHANGES: Listing = |vhost, name| AdvisedCommand::ListExchangeSettings { vhost, name }.line();
const POLICIES: Listing = |vhost, name| AdvisedCommand::ListPolicySettings { vhost, name }.line();
const CONSUMERS: Listing = |vhost, name| AdvisedCommand::ListConsumerSettings { vhost, name }.line();

fn ineffective(
    report: &mut Report,
    object: Object<'_>,
    setting: &IneffectiveSetting,
    remedy: &'static str,
    listing: Listing,
) {
    report.add(FindingKind::IneffectiveSetting, object, &setting.key, || Advice {
        summary: format!("'{}' has no effect.", setting.key),
        evidence: setting.reason.clone(),
        remedy: remedy.to_owned(),
        command: object.1.and_then(|vhost| listing(vhost, object.2)),
        since_ms: None,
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
                "Keep one connection open and publish on it. Opening a connection takes several round \
                 trips and a login.",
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
        let name = client_subject(name);
        report.add(kind, object, &host, || Advice {
            summary: format!("{name} at {host} {action} for each message."),
            evidence: format!(
                "{} in {} handled at most two messages each.",
                count(episode.count, noun),
                duration(lasted_ms)
            ),
            remedy: remedy.to_owned(),
            command: AdvisedCommand::ListConnections { host: &host }.line(),
            since_ms: Some(episode.since_ms),
        });
    }
}
