//! The settings of policies that cannot take effect on one queue.
//!
//! The effective policy of a queue lists every key, also those that its arguments override or that Warren only accepts
//! for RabbitMQ's sake. An operator who reads it would rely on them, so the queue says which ones do nothing.
//!
//! A pattern usually covers queues of many kinds, and most of these problems need no action. They are therefore no
//! findings; `ineffective` has those.

use std::sync::Arc;

use amq_protocol::types::{AMQPValue, FieldTable};

use super::QueueEntry;
use super::ineffective::{IneffectiveSetting, foreign_key, unmet};
use crate::arguments::{QueueSettings, erlang_term, integer, number, text};
use crate::policy::{ApplyTo, EffectivePolicy, ObjectKind, Policy, PolicyScope, concerns};
use crate::readable::count;
use crate::shovel::federation;

impl QueueEntry {
    /// Returns sentences about the keys of the effective policy that do nothing. `replicas` is the number of nodes with
    /// this queue, 0 if that is unknown, and `None` without a cluster.
    #[must_use]
    pub fn policy_problems(&self, replicas: Option<usize>) -> Vec<String> {
        let Some(policy) = self.effective_policy.as_deref() else { return Vec::new() };
        let mut problems = Vec::new();
        for (key, value) in policy.definition.inner() {
            let key = key.as_str();
            problems.extend(overridden_by_operator(policy, key, value));
            let reason = self.why_unused(policy, key, value, replicas);
            problems.extend(reason.map(|reason| IneffectiveSetting::new(key, reason).to_string()));
        }
        let (requirements, no_arguments) = (self.requirements(), FieldTable::default());
        problems.extend(unmet(&requirements, &no_arguments, Some(policy)).map(|setting| setting.to_string()));
        problems
    }

    /// Returns a sentence about the first policy that would apply, if it had no key for another type of queue.
    /// `policies` are those of the scope, the highest priority first.
    #[must_use]
    pub fn excluded_policy(&self, scope: PolicyScope, policies: &[Arc<Policy>]) -> Option<String> {
        let (kind, type_name) =
            (ObjectKind::Queue(self.settings.queue_type), self.settings.queue_type.name());
        let applied = self.effective_policy.as_ref().and_then(|policy| policy.in_scope(scope));
        let noun = if scope == PolicyScope::User { "Policy" } else { "Operator policy" };
        let mut ahead = policies.iter().take_while(|policy| applied.is_none_or(|it| it.name != policy.name));
        ahead.find_map(|policy| {
            let (name, key) = (&policy.name, policy.unsupported_key(kind)?);
            // Quorum queues and streams are replicated without the keys of mirroring.
            let mut keys = policy.definition.inner().keys().map(|key| key.as_str());
            let is_missed = keys.any(|key| concerns(key, kind) && !key.starts_with("ha-"));
            (is_missed && policy.selects(kind, &self.name)).then(|| {
                format!("{noun} '{name}' does not apply at all, because the type {type_name} does not support '{key}'.")
            })
        })
    }

    /// Values that describe what Warren does anyway count as effective.
    fn why_unused(
        &self,
        policy: &EffectivePolicy,
        key: &str,
        value: &AMQPValue,
        replicas: Option<usize>,
    ) -> Option<String> {
        let (settings, is_in_group) = (&self.settings, self.is_replicated());
        let word = text(&policy.definition, key).unwrap_or_default();
        let reason = match key {
            _ if federation::POLICY_KEYS.contains(&key) => self.federation_obstacle()?,
            "ha-mode" if self.exclusive.is_some() => "Exclusive queues are never replicated.",
            "ha-mode" if replicas.is_none() => "The node is not in a cluster.",
            "ha-mode" if !is_in_group => {
                "The queue is not durable, and was declared before the policy applied. Delete it, and declare it again."
            }
            "ha-params" if text(&policy.definition, "ha-mode").as_deref() != Some("exactly") => {
                "It only sets the number of replicas for ha-mode exactly. The cluster chooses the nodes."
            }
            "ha-params" | "target-group-size" | "initial-cluster-size" => {
                let actual = replicas.map_or(1, |nodes| if is_in_group { nodes as u64 } else { 0 });
                let is_other = actual > 0 && number(&policy.definition, key) != Some(actual);
                return is_other.then(|| format!("The queue has {}.", count(actual, "replica")));
            }
            "ha-sync-mode" if word == "automatic" => return None,
            "ha-sync-mode" | "ha-sync-batch-size" => "Replicas always synchronise automatically.",
            "ha-promote-on-failure" | "ha-promote-on-shutdown" if word == "when-synced" => return None,
            "ha-promote-on-failure" | "ha-promote-on-shutdown" => {
                "Only a replica with all confirmed messages can take over."
            }
            "queue-leader-locator" | "queue-master-locator" if (word == "client-local") != is_in_group => {
                return None;
            }
            "queue-leader-locator" | "queue-master-locator" | "member-placement-tag" => {
                "The cluster places replicated queues automatically; other queues stay on the node where \
                 they were declared."
            }
            "queue-mode" if word == "default" => return None,
            "queue-mode" | "max-in-memory-length" | "max-in-memory-bytes" => {
                "Messages move to disk when the node needs the memory."
            }
            "consumer-disconnected-timeout"
            | "queue-version"
            | "stream-filter-size-bytes"
            | "stream-max-segment-size-bytes" => "Warren has no such setting.",
            // With the argument, this is among the requirements.
            "overflow"
                if settings.max_length.or(settings.max_length_bytes).is_none()
                    && !settings.is_at_least_once
                    && !self.arguments.contains_key("x-overflow") =>
            {
                "It needs max-length or max-length-bytes."
            }
            // The policy and the arguments each have a period of their own.
            "delivery-rate-period" => return None,
            _ => {
                let foreign = foreign_key(key, ApplyTo::Queues).map(|setting| setting.reason);
                return foreign.or_else(|| self.overriding_argument(policy, key, value));
            }
        };
        Some(reason.to_owned())
    }

    /// The rules of precedence differ between the settings. To know them all, this reads the settings without the key.
    fn overriding_argument(&self, policy: &EffectivePolicy, key: &str, value: &AMQPValue) -> Option<String> {
        // A number of an operator is a bound, which a stricter argument keeps.
        let is_users = policy.policy.as_ref().is_some_and(|it| it.definition.contains_key(key));
        if self.arguments.inner().is_empty() || !is_users && integer(value).is_some() {
            return None;
        }
        let names =
            [key.to_owned(), key.replace("-header", "-property"), key.replace("-property", "-header")];
        let differs = |name: &String| {
            self.arguments.inner().get(name.as_str()).is_some_and(|argument| !is_same(argument, value))
        };
        let argument = names.into_iter().map(|name| format!("x-{name}")).find(differs)?;
        let mut others = FieldTable::default();
        for (name, value) in policy.definition.inner().iter().filter(|(name, _)| name.as_str() != key) {
            others.insert(name.clone(), value.clone());
        }
        (QueueSettings::from_arguments_and_policy(&self.arguments, &others) == self.settings)
            .then(|| format!("The argument '{argument}' takes precedence."))
    }
}

fn overridden_by_operator(policy: &EffectivePolicy, key: &str, value: &AMQPValue) -> Option<String> {
    let (user, operator) = (policy.policy.as_ref()?, policy.operator_policy.as_ref()?);
    (!is_same(user.definition.inner().get(key)?, value)).then(|| {
        format!(
            "'{key}' of policy '{}' has no effect. Operator policy '{}' takes precedence.",
            user.name, operator.name
        )
    })
}

/// Integers of all widths are equal.
fn is_same(one: &AMQPValue, other: &AMQPValue) -> bool {
    erlang_term(one) == erlang_term(other)
}
