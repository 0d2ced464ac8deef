//! Arguments and policies that were accepted and have no effect.
//!
//! RabbitMQ accepts unknown arguments, and clients rely on that. So a misspelled one cannot be refused, and is reported
//! instead. Settings that only ask for what Warren does anyway, such as `x-queue-mode`, are not reported.

use amq_protocol::types::FieldTable;

use std::collections::BTreeSet;

use super::queues::HA_MODE;
use super::{ExchangeEntry, QueueEntry, Topology};
use crate::arguments::{QueueType, exchange_arguments, has_deduplication, queue_arguments, text};
use crate::exchange::ExchangeKind;
use crate::exchange::Steps;
use crate::exchange::hop_limit::{HOP_LIMIT_ARGUMENTS, INTERNAL_PURPOSE};
use crate::policy::{ApplyTo, EffectivePolicy, ObjectKind, Policy, PolicyScope, concerns};
use crate::readable::count;
use crate::shovel::federation::{self, LinkKind};
use crate::spelling::nearest_setting;

const CONSUMER_ARGUMENTS: [&str; 10] = [
    "x-partition-index",
    "x-priority",
    "x-consumer-timeout",
    "x-cancel-on-ha-failover",
    "x-credit",
    "x-stream-offset",
    "x-stream-filter",
    "x-stream-match-unfiltered",
    "x-stream-consumer-name",
    "x-stream-automatic-offset-tracking",
];
const EXCHANGE_ARGUMENTS: [&str; 4] =
    ["alternate-exchange", "x-delayed-type", "hash-header", "hash-property"];
/// Maximum number of queues that an unused policy is matched with.
const MATCHED_MAX: usize = 1000;
/// Maximum number of unknown arguments of one object that are compared with the known ones, and the work for each.
const COMPARED_MAX: usize = 64;
const COMPARISON_STEPS: usize = 1000;
/// Work to find out whether an argument is known.
const LOOKUP_STEPS: usize = 10;

/// Returns about how many [`Steps`] it takes to find the ineffective ones among the arguments of an object.
#[must_use]
pub fn steps_to_examine(arguments: &FieldTable) -> usize {
    let is_unknown =
        |name: &str| ![Owner::Queue, Owner::Exchange, Owner::Consumer].iter().any(|it| it.knows(name));
    let unknown =
        arguments.inner().keys().filter(|name| is_unknown(name.as_str())).take(COMPARED_MAX).count();
    arguments.inner().len() * LOOKUP_STEPS + unknown * COMPARISON_STEPS
}

/// An argument or policy key without effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IneffectiveSetting {
    pub key: String,
    /// Sentences that say why, and what would work.
    pub reason: String,
}

impl IneffectiveSetting {
    pub(super) fn new(key: &str, reason: impl Into<String>) -> Self {
        Self { key: key.to_owned(), reason: reason.into() }
    }
}

impl std::fmt::Display for IneffectiveSetting {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "'{}' has no effect. {}", self.key, self.reason)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Queue,
    Exchange,
    Consumer,
}

impl Owner {
    fn arguments(self) -> Box<dyn Iterator<Item = &'static str>> {
        match self {
            Self::Queue => Box::new(queue_arguments().map(|setting| setting.name).chain([INTERNAL_PURPOSE])),
            Self::Exchange => {
                let of_features = exchange_arguments().map(|setting| setting.name).chain(HOP_LIMIT_ARGUMENTS);
                Box::new(EXCHANGE_ARGUMENTS.into_iter().chain(of_features).chain([INTERNAL_PURPOSE]))
            }
            Self::Consumer => Box::new(CONSUMER_ARGUMENTS.into_iter()),
        }
    }

    fn knows(self, name: &str) -> bool {
        self.arguments().any(|known| known == name)
    }

    /// Names without `x-` belong to applications, unless they resemble a known one.
    fn unknown_among(self, arguments: &FieldTable) -> Vec<IneffectiveSetting> {
        let explain = |name: &str| {
            let owners =
                [(Self::Queue, "queues"), (Self::Exchange, "exchanges"), (Self::Consumer, "consumers")];
            let is_extension = name.starts_with("x-");
            let nearest = nearest_setting(name, self.arguments());
            let nearest = nearest.filter(|known| is_extension || known.len() <= name.len() + 4);
            let reason = match (owners.into_iter().find(|(owner, _)| owner.knows(name)), nearest) {
                (Some((_, owners)), None) => format!("It is an argument of {owners}."),
                (Some((_, owners)), Some(known)) => {
                    format!("It is an argument of {owners}. Did you mean '{known}'?")
                }
                (None, Some(known)) => format!("Did you mean '{known}'?"),
                (None, None) if is_extension => "Warren does not know this argument.".to_owned(),
                (None, None) => return None,
            };
            Some(IneffectiveSetting::new(name, reason))
        };
        let names = arguments.inner().keys().map(|name| name.as_str());
        names.filter(|name| !self.knows(name)).take(COMPARED_MAX).filter_map(explain).collect()
    }
}

/// Settings that need something else, whether they have it, and what they need.
pub(super) type Requirement = (&'static [&'static str], bool, &'static str);

/// Returns the arguments and policy keys that lack what they need.
pub(super) fn unmet(
    requirements: &[Requirement],
    arguments: &FieldTable,
    policy: Option<&EffectivePolicy>,
) -> impl Iterator<Item = IneffectiveSetting> {
    requirements.iter().filter(|(_, is_met, _)| !is_met).filter_map(move |(names, _, needed)| {
        let in_policy = |key: &&str| policy.is_some_and(|policy| policy.definition.contains_key(key));
        let argument = names.iter().copied().find(|name| arguments.contains_key(name));
        let key =
            argument.or_else(|| names.iter().map(|name| name.trim_start_matches("x-")).find(in_policy))?;
        Some(IneffectiveSetting::new(key, format!("It needs {needed}.")))
    })
}

const CACHE: &[&str] = &["x-cache-size", "x-cache-ttl", "x-deduplication-header"];
const RETRY: &[&str] = &[
    "x-delayed-retry-type",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
    "x-delayed-retry-multiplier",
    "x-delayed-retry-jitter",
];

impl QueueEntry {
    /// Returns the arguments and policy keys of the queue that have no effect on it.
    #[must_use]
    pub fn ineffective_settings(&self) -> Vec<IneffectiveSetting> {
        let mut found = Owner::Queue.unknown_among(&self.arguments);
        found.extend(unmet(&self.requirements(), &self.arguments, self.effective_policy.as_deref()));
        found
    }

    pub(super) fn requirements(&self) -> [Requirement; 7] {
        let (settings, policy) = (&self.settings, self.effective_policy.as_deref());
        let features = settings.features();
        let retry_type = policy.and_then(|policy| text(&policy.definition, "delayed-retry-type"));
        let retry_type = retry_type.or_else(|| text(&self.arguments, RETRY[0]));
        let has_retries = settings.retry.schedule().is_some() || retry_type.as_deref() == Some("disabled");
        let has_limit = settings.max_length.or(settings.max_length_bytes).is_some();
        [
            (
                RETRY,
                has_retries,
                "x-delayed-retry-type (all, failed or returned) and x-delayed-retry-min (milliseconds)",
            ),
            (CACHE, has_deduplication(&self.arguments), "x-message-deduplication"),
            (&["x-max-producers"], features.producers.is_some(), "x-producer-sequences"),
            (
                &["x-dead-letter-routing-key", "x-dead-letter-strategy"],
                settings.dead_letter_exchange.is_some(),
                "a dead-letter exchange",
            ),
            // RabbitMQ requires the argument for at-least-once dead-lettering. A policy may cover queues with own limits.
            (
                &["x-overflow"],
                has_limit || settings.is_at_least_once || !self.arguments.contains_key("x-overflow"),
                "x-max-length or x-max-length-bytes",
            ),
            (
                &["x-message-group-header", "x-message-group-property", "x-message-group-max-unacked"],
                features.groups.is_some(),
                "a header or property for the group, and a queue without x-max-priority",
            ),
            (
                &["x-tenant-header", "x-tenant-property", "x-tenant-max-unacked", "x-tenant-delivery-rate"],
                features.tenants.is_some(),
                "a header or property for the tenant, and a queue without x-max-priority",
            ),
        ]
    }
}

impl ExchangeEntry {
    /// Returns the arguments and policy keys of the exchange that have no effect on it.
    #[must_use]
    pub fn ineffective_settings(&self) -> Vec<IneffectiveSetting> {
        let transactions =
            self.half_queue.as_ref().and_then(|queue| queue.settings.features().transactions.as_ref());
        let requirements: [Requirement; 3] = [
            (&["x-delayed-type"], self.waiting_queue.is_some(), "the exchange type x-delayed-message"),
            (
                &["hash-header", "hash-property"],
                self.kind == ExchangeKind::ConsistentHash,
                "the exchange type x-consistent-hash",
            ),
            (
                &["x-transaction-timeout", "x-transaction-check-interval", "x-transaction-check-max"],
                transactions.is_some_and(|settings| settings.check_queue.is_some()),
                "x-transaction-check-queue",
            ),
        ];
        let mut found = Owner::Exchange.unknown_among(&self.arguments);
        found.extend(unmet(&requirements, &self.arguments, self.effective_policy.as_deref()));
        found
    }
}

/// Returns the arguments of `basic.consume` that have no effect on a consumer of this queue.
#[must_use]
pub fn ineffective_consumer_arguments(arguments: &FieldTable, queue: &QueueEntry) -> Vec<IneffectiveSetting> {
    let mut found = Owner::Consumer.unknown_among(arguments);
    found.extend(unmet(
        &[(&CONSUMER_ARGUMENTS[5..], queue.settings.is_stream(), "a stream")],
        arguments,
        None,
    ));
    found
}

impl Topology {
    /// Returns the policies of a vhost, each with a key that has no effect.
    ///
    /// A user chooses the patterns, and some are slow. They are only matched as far as `steps` allows.
    #[must_use]
    pub fn ineffective_policies(&self, vhost: &str, steps: &Steps) -> Vec<(&Policy, IneffectiveSetting)> {
        let Some(vhost) = self.vhosts.get(vhost) else { return Vec::new() };
        let mut found = Vec::new();
        for scope in [PolicyScope::User, PolicyScope::Operator] {
            if vhost.policies.in_scope(scope).iter().next().is_none() {
                continue;
            }
            let with_policy = || {
                vhost
                    .queues
                    .values()
                    .map(|queue| (queue, queue.effective_policy.as_ref().and_then(|it| it.in_scope(scope))))
            };
            let used: BTreeSet<_> = with_policy().filter_map(|(_, policy)| Some(&*policy?.name)).collect();
            let mut queues: Vec<_> = with_policy().take(MATCHED_MAX).collect();
            queues.sort_unstable_by_key(|(queue, _)| &queue.name);
            for policy in vhost.policies.in_scope(scope).iter() {
                let keys = policy.definition.inner().keys().map(|key| key.as_str());
                found.extend(keys.filter_map(|key| Some((&**policy, foreign_key(key, policy.apply_to)?))));
                found.extend(
                    self.missing_upstream(&vhost.name, policy, steps).map(|setting| (&**policy, setting)),
                );
                // A policy for some types of queues, or behind others, is normal as long as it applies anywhere.
                if used.contains(&*policy.name) {
                    continue;
                }
                let mut examined =
                    queues.iter().take_while(|(queue, _)| steps.take(policy.pattern.steps(&queue.name)));
                let excluded =
                    examined.find_map(|(queue, winner)| excluded(policy, queue, winner.map(|it| &**it)));
                found.extend(excluded.map(|setting| (&**policy, setting)));
            }
        }
        found
    }

    /// Returns the policies whose replicas or dead-letter exchange some queues lack, because another policy outranks them.
    #[must_use]
    pub fn outranked_policies(&self, vhost: &str, steps: &Steps) -> Vec<(&Policy, IneffectiveSetting)> {
        let Some(vhost) = self.vhosts.get(vhost) else { return Vec::new() };
        let is_lacking = |queue: &QueueEntry, key| match key {
            HA_MODE => {
                self.queues.is_clustered()
                    && queue.exclusive.is_none()
                    && !queue.is_replicated()
                    && !queue.asks_for_replicas()
            }
            _ => queue.settings.dead_letter_exchange.is_none(),
        };
        let mut found = Vec::new();
        for (key, effect) in
            [(HA_MODE, "Without replicas"), ("dead-letter-exchange", "Without a dead-letter exchange")]
        {
            for policy in
                vhost.policies.in_scope(PolicyScope::User).iter().filter(|it| it.definition.contains_key(key))
            {
                let lacking = vhost.queues.values().filter(|queue| is_lacking(queue, key));
                let with_winner = lacking
                    .filter_map(|queue| Some((queue, queue.effective_policy.as_ref()?.policy.as_ref()?)));
                let outranked: Vec<_> = with_winner
                    .filter(|(_, winner)| winner.name != policy.name && winner.priority >= policy.priority)
                    .take_while(|(queue, _)| steps.take(policy.pattern.steps(&queue.name)))
                    .filter(|(queue, _)| {
                        policy.applies_to(ObjectKind::Queue(queue.settings.queue_type), &queue.name)
                    })
                    .collect();
                if let Some((queue, winner)) = outranked.iter().min_by_key(|(queue, _)| &queue.name) {
                    let reason = format!(
                        "Only one policy applies to queue '{}', and '{}' outranks '{}'. {effect}: {}.",
                        queue.name,
                        winner.name,
                        policy.name,
                        count(outranked.len() as u64, "queue")
                    );
                    found.push((&**policy, IneffectiveSetting::new(key, reason)));
                }
            }
        }
        found
    }

    fn missing_upstream(&self, vhost: &str, policy: &Policy, steps: &Steps) -> Option<IneffectiveSetting> {
        let key = federation::POLICY_KEYS.into_iter().find(|key| policy.definition.contains_key(key))?;
        let is_missing =
            self.upstreams_of(vhost, policy, LinkKind::Exchange, steps).is_empty() && !steps.is_exceeded();
        let reason =
            "It matches no upstream in this vhost. Define an upstream with a federation-upstream parameter.";
        is_missing.then(|| IneffectiveSetting::new(key, reason))
    }
}

pub(super) fn foreign_key(key: &str, apply_to: ApplyTo) -> Option<IneffectiveSetting> {
    let reason = match apply_to {
        _ if matches!(key, "shards-per-node" | "routing-key") => {
            "Warren has no sharding plugin. Bind queues to an exchange of the type x-consistent-hash."
        }
        ApplyTo::Exchanges if !concerns(key, ObjectKind::Exchange) => {
            "It needs a policy that applies to queues."
        }
        ApplyTo::All | ApplyTo::Exchanges => return None,
        _ if !concerns(key, ObjectKind::Queue(QueueType::Classic)) => {
            "It needs a policy that applies to exchanges."
        }
        _ => return None,
    };
    Some(IneffectiveSetting::new(key, reason))
}

/// Says why a policy does not apply to a queue that it matches, unless one with a higher priority has taken its place.
fn excluded(policy: &Policy, queue: &QueueEntry, winner: Option<&Policy>) -> Option<IneffectiveSetting> {
    let (kind, name) = (ObjectKind::Queue(queue.settings.queue_type), &queue.name);
    let mut keys = policy.definition.inner().keys().map(|key| key.as_str());
    let first_key = keys.find(|key| foreign_key(key, ApplyTo::Queues).is_none())?;
    let may_be_excluded =
        winner.map_or_else(|| policy.unsupported_key(kind).is_some(), |it| it.priority <= policy.priority);
    if !may_be_excluded || !policy.selects(kind, name) {
        return None;
    }
    Some(if let Some(key) = policy.unsupported_key(kind) {
        let type_name = queue.settings.queue_type.name();
        let reason = format!(
            "Queues of the type {type_name}, such as '{name}', do not support it, so the whole policy does not apply to them."
        );
        IneffectiveSetting::new(key, reason)
    } else {
        let other = &winner?.name;
        let reason =
            format!("Only one policy applies to queue '{name}', and '{other}' has the same priority.");
        IneffectiveSetting::new(first_key, reason)
    })
}
