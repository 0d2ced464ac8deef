//! Findings about messages that reach no queue, and about settings that would let that happen.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::advised_command::AdvisedCommand;
use warren_broker::exchange::ExchangeKind;
use warren_broker::ids::Home;
use warren_broker::maps::Map;
use warren_broker::readable::duration;
use warren_broker::topology::{BindingEntry, Destination, QueueEntry, RouteQuery, Topology};
use warren_broker::undeliverable::{Reason, SourceKind};
use warren_cluster::manager::cluster_status::ClusterStatus;
use warren_node::base::statistics::episodes::Episode;

use super::budget::{Budget, Budgets};
use super::report::{Advice, Report, messages, queue};
use super::survey::{Survey, SurveyedQueue, unrouted};
use super::{FindingKind, ObjectType};
use crate::admin::messages::undeliverable::UndeliverableGroup;

/// The way of a message that depends on its headers cannot be tried again, so only recent ones count.
const HEADERS_MEMORY_MS: u64 = 30_000;
/// Single replies are late in any application. This number needs action, unless they are further apart than this.
const LATE_REPLIES_MIN: u64 = 20;
const LATE_REPLIES_GAP_MS_MAX: u64 = 5000;
/// They must have lasted this long, and have ended after a pause of this length.
const LATE_REPLIES_MS_MIN: u64 = 30_000;
/// A name with this number of hexadecimal digits in a row, apart from hyphens, was generated.
const GENERATED_DIGITS_MIN: usize = 16;

pub(super) fn examine(survey: &Survey, topology: &Topology, budgets: &Budgets, report: &mut Report) {
    for ((vhost, exchange), keys, episode) in &survey.unroutable {
        let routes =
            keys.iter().filter_map(|key| Unroutable::of(topology, budgets.of(vhost), vhost, exchange, key));
        let routes =
            routes.filter(|it| !it.needs_headers || survey.now_ms <= episode.last_ms + HEADERS_MEMORY_MS);
        if let Some(route) = routes.min_by_key(|route| (route.may_be_intended, route.nearest.is_none())) {
            let object = (ObjectType::Exchange, Some(&**vhost), &**exchange);
            let is_steady = episode.count >= LATE_REPLIES_MIN
                && (LATE_REPLIES_MS_MIN..episode.count * LATE_REPLIES_GAP_MS_MAX)
                    .contains(&(episode.last_ms - episode.since_ms))
                && !episode.is_over(LATE_REPLIES_MS_MIN, survey.now_ms);
            report.add_or_note(
                !route.may_be_intended || route.is_reply() && is_steady,
                FindingKind::Unroutable,
                object,
                "",
                || route.advice(episode, survey.now_ms),
            );
        }
    }
    undeliverable(survey, topology, report);
    misrouted_delays(survey, topology, budgets, report);
    dropped_dead_letters(survey, topology, budgets, report);
}

/// A routing key that still reaches no queue.
struct Unroutable<'a> {
    vhost: &'a str,
    exchange: &'a str,
    key: &'a str,
    needs_headers: bool,
    /// The messages may be events for optional listeners, or replies for a client that has gone.
    may_be_intended: bool,
    nearest: Option<BindingEntry>,
    note: Option<String>,
}

impl<'a> Unroutable<'a> {
    /// Returns `None` if the key has a way by now.
    fn of(
        topology: &Topology,
        budget: &Budget,
        vhost: &'a str,
        exchange: &'a str,
        key: &'a str,
    ) -> Option<Self> {
        let entry = topology.exchange(vhost, exchange);
        let needs_headers = entry.is_some_and(|entry| entry.kind == ExchangeKind::Headers);
        let query = RouteQuery { vhost, exchange, keys: &[key], ..RouteQuery::default() };
        let path = topology.explain_route(&query, &budget.rules, &budget.hints)?;
        if !path.is_complete || !path.queues.is_empty() && !needs_headers {
            return None;
        }
        let nearest = path.steps.iter().find_map(|step| step.nearest.clone());
        let is_for_events = entry.is_some_and(|entry| {
            let queues = topology.reachable_queues(vhost, exchange, None, &budget.rules).unwrap_or_default();
            let are_temporary = queues.iter().all(|queue| queue.exclusive.is_some() || queue.auto_delete);
            matches!(entry.kind, ExchangeKind::Fanout | ExchangeKind::Topic | ExchangeKind::Headers)
                || !queues.is_empty() && are_temporary
        });
        let may_be_intended = is_generated(key) || nearest.is_none() && is_for_events;
        let note = path.steps.into_iter().rev().find_map(|step| step.note);
        Some(Self { vhost, exchange, key, needs_headers, may_be_intended, nearest, note })
    }

    fn is_reply(&self) -> bool {
        self.exchange.is_empty() && is_generated(self.key)
    }

    fn advice(self, episode: &Episode, now_ms: u64) -> Advice {
        let Self { vhost, exchange, key, .. } = self;
        let mut evidence = format!(
            "No queue was found for {}, most recently {} ago.",
            messages(episode.count),
            duration(now_ms.saturating_sub(episode.last_ms))
        );
        let mut command = AdvisedCommand::Route { vhost, exchange, key };
        let remedy = match &self.nearest {
            _ if self.is_reply() => {
                "The callers time out or disconnect before the reply arrives. Make the workers faster, or \
                 let the callers wait longer."
            }
            Some(near) if exchange.is_empty() => {
                evidence = format!("{evidence} A queue with a similar name exists: '{}'.", near.routing_key);
                "Correct the routing key of the publisher, or declare the queue."
            }
            Some(near) => {
                let (name, kind) = (near.destination.name(), destination_type(&near.destination));
                evidence = format!(
                    "{evidence} The binding '{}' to {kind} '{name}' nearly matches.",
                    near.routing_key
                );
                let (source, destination) = (&*near.source, name);
                command = match near.destination {
                    Destination::Queue(_) => AdvisedCommand::BindQueue { vhost, key, source, destination },
                    Destination::Exchange(_) => {
                        AdvisedCommand::BindExchange { vhost, key, source, destination }
                    }
                };
                "Correct the binding, or the routing key of the publisher. The command adds a binding for \
                 this key."
            }
            None if exchange.is_empty() => "Declare the queue, or correct the routing key of the publisher.",
            None if self.needs_headers => {
                "Compare the headers of the messages with the arguments of the bindings."
            }
            None => {
                "Bind a queue with this key. An alternate exchange can collect all messages that match no binding."
            }
        };
        Advice {
            summary: if self.is_reply() {
                "Replies are lost, because their temporary queues no longer exist.".to_owned()
            } else {
                format!("Messages with the routing key '{key}' reach no queue.")
            },
            evidence: self.note.into_iter().fold(evidence, |evidence, note| format!("{evidence} {note}")),
            remedy: remedy.to_owned(),
            command: command.line(),
            since_ms: Some(episode.since_ms),
        }
    }
}

fn destination_type(destination: &Destination) -> &'static str {
    if matches!(destination, Destination::Queue(_)) { "queue" } else { "exchange" }
}

fn is_generated(name: &str) -> bool {
    let mut runs = name.split(|it: char| !it.is_ascii_hexdigit() && it != '-');
    name.starts_with("amq.")
        || name.starts_with("spring.gen-")
        || runs.any(|run| run.len() >= GENERATED_DIGITS_MIN)
}

fn undeliverable(survey: &Survey, topology: &Topology, report: &mut Report) {
    let (waiting, kept): (Vec<_>, Vec<_>) =
        survey.undeliverable.iter().partition(|(_, group)| group.reason == Reason::TargetUnavailable);
    unavailable_targets(survey, topology, &waiting, report);
    for (entry, group) in kept {
        let object_type =
            if group.source_kind == SourceKind::Exchange { ObjectType::Exchange } else { ObjectType::Queue };
        let (object, reason) = ((object_type, Some(&*entry.vhost), &*group.source), group.reason.name());
        report.add(FindingKind::Undeliverable, object, reason, || {
            let (cause, repair) = group.reason.remedy().split_once(": ").unwrap_or_default();
            let way = match &group.queue {
                Some(queue) => format!("queue '{queue}'"),
                // Readers of the queue's name see this finding, but may not read these messages.
                None if group.source_kind == SourceKind::ExclusiveQueue => {
                    format!("exchange '{}'", group.exchange)
                }
                None => format!("exchange '{}' with the routing key '{}'", group.exchange, group.routing_key),
            };
            Advice {
                summary: "Messages from here could not be delivered, and are kept as undeliverable."
                    .to_owned(),
                evidence: format!(
                    "The broker is holding {}, because {cause}. The last one was meant for {way}.",
                    size_of_group(group)
                ),
                remedy: format!("First {repair}. Then retry the messages, or move or delete them."),
                command: AdvisedCommand::Retry { vhost: &entry.vhost, source: object.2, reason }.line(),
                since_ms: Some(group.oldest_ms),
            }
        });
    }
}

fn size_of_group(group: &UndeliverableGroup) -> String {
    format!("{}{}", if group.is_complete { "" } else { "at least " }, messages(group.count))
}

/// Reports each target once, however many sources its messages have.
fn unavailable_targets(
    survey: &Survey,
    topology: &Topology,
    waiting: &[&(Arc<QueueEntry>, UndeliverableGroup)],
    report: &mut Report,
) {
    let mut targets = BTreeMap::<_, UndeliverableGroup>::new();
    for (entry, group) in waiting {
        let object = match &group.queue {
            Some(queue) => (ObjectType::Queue, Some(&*entry.vhost), &**queue),
            None => (ObjectType::Exchange, Some(&*entry.vhost), &*group.exchange),
        };
        let add = |sum: &mut UndeliverableGroup| {
            (sum.count, sum.oldest_ms) = (sum.count + group.count, sum.oldest_ms.min(group.oldest_ms));
        };
        targets.entry(object).and_modify(add).or_insert_with(|| group.clone());
    }
    for (object @ (_, vhost, name), sum) in targets {
        let queue = sum.queue.as_ref().map(|_| topology.queue(vhost.unwrap_or_default(), name));
        let (state, remedy) = match queue {
            Some(None) => (
                "has been deleted",
                "Declare the queue again, or move or delete the messages with `warren undeliverable`.",
            ),
            Some(Some(queue)) if survey.cluster.as_ref().is_none_or(|it| is_available(it, queue.home)) => (
                "is available again, but has not accepted them yet",
                "If this persists, the queue is full: consume from it, or raise its limit.",
            ),
            _ => {
                ("is unavailable", "Start the missing nodes. The messages are then delivered automatically.")
            }
        };
        let target = format!("{} '{name}'", if queue.is_some() { "queue" } else { "exchange" });
        report.add(FindingKind::Undeliverable, object, sum.reason.name(), || Advice {
            summary: format!("Dead letters or delayed messages are waiting for {target}, which {state}."),
            evidence: format!(
                "The broker is holding {} for {target}. Messages for other queues are not affected.",
                size_of_group(&sum)
            ),
            remedy: remedy.to_owned(),
            command: AdvisedCommand::ClusterStatus.line(),
            since_ms: Some(sum.oldest_ms),
        });
    }
}

fn is_available(cluster: &ClusterStatus, home: Home) -> bool {
    match home {
        Home::Node(home) => cluster.nodes.iter().any(|node| node.node == home && node.is_up),
        Home::Group(home) => cluster.groups.iter().any(|group| group.group == home && group.has_leader()),
    }
}

pub(super) fn dead_ends(topology: &Topology, budgets: &Budgets, report: &mut Report) {
    let (vhosts, mut known) = (topology.vhosts(), Map::default());
    let mut is_dead_end = |vhost, exchange, key| {
        let find = || {
            topology
                .reachable_queues(vhost, exchange, key, &budgets.of(vhost).rules)
                .is_some_and(|queues| queues.is_empty())
        };
        *known.entry((vhost, exchange, key)).or_insert_with(find)
    };
    let mut sources: Vec<_> =
        topology.named_queues().filter(|it| it.settings.dead_letter_exchange.is_some()).collect();
    sources.sort_unstable_by_key(|source| source.id);
    for source in sources {
        let exchange = source.settings.dead_letter_exchange.as_deref().unwrap_or_default();
        let key = source.settings.dead_letter_routing_key.as_deref();
        if is_dead_end(&*source.vhost, exchange, key) {
            report.add(FindingKind::DeadEnd, queue(source), "", || Advice {
                summary: format!("The dead-letter exchange '{exchange}' routes to no queue."),
                ..dead_end(topology, budgets, &source.vhost, exchange, key)
            });
        }
    }
    for vhost in &vhosts {
        for source in topology.exchanges(vhost) {
            let Some(alternate) = source.alternate.as_deref() else { continue };
            // A policy for all exchanges also gives the alternate exchange itself as its own one.
            if *source.name != *alternate && is_dead_end(vhost, alternate, None) {
                report.add(
                    FindingKind::DeadEnd,
                    (ObjectType::Exchange, Some(vhost), &source.name),
                    "",
                    || Advice {
                        summary: format!("The alternate exchange '{alternate}' routes to no queue."),
                        ..dead_end(topology, budgets, vhost, alternate, None)
                    },
                );
            }
        }
    }
}

/// Reports delay queues whose messages will reach no other queue, before the first one is due.
fn misrouted_delays(survey: &Survey, topology: &Topology, budgets: &Budgets, report: &mut Report) {
    for surveyed in &survey.queues {
        let (entry, own_key) =
            (&surveyed.entry, surveyed.obstacles().and_then(|it| it.routing_key.as_deref()));
        let (Some(exchange), Some(own_key)) = (entry.settings.dead_letter_exchange.as_deref(), own_key)
        else {
            continue;
        };
        let set_key = entry.settings.dead_letter_routing_key.as_deref();
        let steps = &budgets.of(&entry.vhost).rules;
        let Some(targets) =
            topology.reachable_queues(&entry.vhost, exchange, set_key.or(Some(own_key)), steps)
        else {
            continue;
        };
        if targets.iter().any(|target| target.id != entry.id) || has_undeliverable(survey, entry) {
            continue;
        }
        let fate = if targets.is_empty() { "reach no queue" } else { "return to this queue" };
        report.add(FindingKind::DeadEnd, queue(entry), "", || Advice {
            summary: format!("When their delay ends, the messages will {fate}."),
            evidence: match set_key {
                Some(key) => format!("The exchange '{exchange}' routes the key '{key}' to no other queue."),
                None => format!(
                    "Without x-dead-letter-routing-key, the messages keep their original routing key, \
                     which the exchange '{exchange}' routes to no other queue."
                ),
            },
            remedy: missing_key_remedy(exchange),
            command: AdvisedCommand::ListQueueSettings { vhost: &entry.vhost, name: &entry.name }.line(),
            since_ms: None,
        });
    }
}

fn missing_key_remedy(dead_letter_exchange: &str) -> String {
    let key = match dead_letter_exchange {
        "" => "the name of the target queue",
        _ => {
            "the key of the target queue's binding. Alternatively, bind the target queue with the current \
             routing key"
        }
    };
    format!("Set x-dead-letter-routing-key, or dead-letter-routing-key in a policy, to {key}.")
}

fn has_undeliverable(survey: &Survey, source: &QueueEntry) -> bool {
    let mut groups = survey
        .undeliverable
        .iter()
        .filter(|(_, group)| matches!(group.reason, Reason::NoRoute | Reason::Cycle));
    groups.any(|(of, group)| of.vhost == source.vhost && *group.source == *source.name)
}

/// Reports dead letters whose own routing keys match no binding. Persistent ones are kept as undeliverable, and reported so.
fn dropped_dead_letters(survey: &Survey, topology: &Topology, budgets: &Budgets, report: &mut Report) {
    for SurveyedQueue { entry, stats, samples, .. } in &survey.queues {
        let dropped = samples.first().map_or(0, |first| unrouted(stats).saturating_sub(first.unrouted));
        let Some(exchange) = entry.settings.dead_letter_exchange.as_deref().filter(|_| dropped > 0) else {
            continue;
        };
        let has_bindings = topology
            .reachable_queues(&entry.vhost, exchange, None, &budgets.of(&entry.vhost).rules)
            .is_none_or(|queues| !queues.is_empty());
        if entry.settings.dead_letter_routing_key.is_none()
            && has_bindings
            && !has_undeliverable(survey, entry)
        {
            report.add(FindingKind::DeadEnd, queue(entry), "", || Advice {
                summary: format!("Dead letters reach no other queue through the exchange '{exchange}'."),
                evidence: format!(
                    "The queue recently dropped {}. Dead letters keep their original routing keys.",
                    messages(dropped)
                ),
                remedy: missing_key_remedy(exchange),
                command: AdvisedCommand::Route { vhost: &entry.vhost, exchange, key: &entry.name }.line(),
                since_ms: None,
            });
        }
    }
}

/// Returns all of the advice but its summary.
fn dead_end(
    topology: &Topology,
    budgets: &Budgets,
    vhost: &str,
    exchange: &str,
    key: Option<&str>,
) -> Advice {
    let route = AdvisedCommand::Route { vhost, exchange, key: key.unwrap_or_default() };
    let (evidence, remedy, command) = match key {
        Some(key) if exchange.is_empty() => (
            format!("There is no queue '{key}'."),
            "Declare this queue.",
            AdvisedCommand::DeclareQueue { vhost, queue: key },
        ),
        _ if topology.exchange(vhost, exchange).is_none() => {
            let near = topology.nearest_exchange(vhost, exchange, &budgets.of(vhost).hints);
            let hint = near.map(|name| format!(" Did you mean '{name}'?")).unwrap_or_default();
            let remedy = "Correct the name, or declare the exchange and bind a queue to it.";
            (
                format!("The exchange does not exist.{hint}"),
                remedy,
                AdvisedCommand::DeclareFanout { vhost, exchange },
            )
        }
        Some(key) => (format!("No queue matches the key '{key}'."), "Bind a queue with this key.", route),
        None => ("No queue is bound to it.".to_owned(), "Bind a queue to the exchange.", route),
    };
    Advice { evidence, remedy: remedy.to_owned(), command: command.line(), ..Advice::default() }
}
