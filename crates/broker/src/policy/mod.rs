//! Policies: settings for queues and exchanges whose names match a pattern (RabbitMQ: Policies).
//!
//! - `keys`: the keys of a definition
//! - `pattern`: matches names
//! - `merge`: combines a user policy with an operator policy
//! - `ranked`: the policies of a vhost by priority
//! - `preview`: the effects of a new policy, before it is set
//!
//! A policy is merged into the settings of a queue or exchange when the object is declared and when a policy
//! changes, so messages cost nothing for it.

mod keys;
mod merge;
mod pattern;
mod preview;
mod ranked;

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use serde::{Deserialize, Serialize};
use warren_protocol::error::{AmqpError, precondition_failed};

use super::arguments::QueueType;
use super::codec::field_table;
pub use merge::EffectivePolicy;
pub use pattern::Pattern;
pub use preview::PolicyPreview;
pub(crate) use preview::concerns;
pub use ranked::RankedPolicies;

/// The two kinds of policies in a vhost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum PolicyScope {
    /// Policies that users of the vhost define.
    User,
    /// Policies that operators define. They restrict user policies.
    Operator,
}

/// The objects that a policy applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApplyTo {
    /// Queues and exchanges.
    #[default]
    All,
    /// Queues of all types.
    Queues,
    ClassicQueues,
    QuorumQueues,
    Streams,
    Exchanges,
}

const APPLY_TO: [(&str, ApplyTo); 6] = [
    ("all", ApplyTo::All),
    ("queues", ApplyTo::Queues),
    ("classic_queues", ApplyTo::ClassicQueues),
    ("quorum_queues", ApplyTo::QuorumQueues),
    ("streams", ApplyTo::Streams),
    ("exchanges", ApplyTo::Exchanges),
];

impl ApplyTo {
    /// Returns the name in `apply-to`.
    #[must_use]
    pub fn name(self) -> &'static str {
        APPLY_TO.iter().find(|(_, apply_to)| *apply_to == self).map_or("all", |(name, _)| name)
    }

    fn from_name(name: &str) -> Option<Self> {
        APPLY_TO.iter().find(|(candidate, _)| *candidate == name).map(|(_, apply_to)| *apply_to)
    }

    fn includes(self, kind: ObjectKind) -> bool {
        match self {
            Self::All => true,
            Self::Queues => matches!(kind, ObjectKind::Queue(_)),
            Self::ClassicQueues => kind == ObjectKind::Queue(QueueType::Classic),
            Self::QuorumQueues => kind == ObjectKind::Queue(QueueType::Quorum),
            Self::Streams => kind == ObjectKind::Queue(QueueType::Stream),
            Self::Exchanges => kind == ObjectKind::Exchange,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    Queue(QueueType),
    Exchange,
}

/// A policy definition before validation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicySpec {
    /// Regular expression that is searched in names.
    pub pattern: String,
    /// `all`, `queues`, `classic_queues`, `quorum_queues`, `streams` or `exchanges`; empty means `all`.
    pub apply_to: String,
    /// Of several matching policies, the one with the highest priority applies.
    pub priority: i64,
    #[serde(with = "field_table")]
    pub definition: FieldTable,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// Unique in its vhost and scope.
    pub name: Arc<str>,
    pub pattern: Pattern,
    pub apply_to: ApplyTo,
    /// Of several matching policies, the one with the highest priority applies.
    pub priority: i64,
    pub definition: FieldTable,
}

impl Policy {
    /// Validates a policy definition.
    ///
    /// # Errors
    /// All problems in RabbitMQ's words, one per line.
    pub fn new(name: &str, scope: PolicyScope, spec: PolicySpec) -> Result<Self, AmqpError> {
        let pattern = Pattern::new(spec.pattern);
        let apply_to = match spec.apply_to.as_str() {
            "" => Ok(ApplyTo::All),
            name => ApplyTo::from_name(name).ok_or_else(|| unknown_apply_to(name)),
        };
        let definition = keys::check(&spec.definition, scope);
        match (pattern, apply_to, definition) {
            (Ok(pattern), Ok(apply_to), Ok(())) => Ok(Self {
                name: name.into(),
                pattern,
                apply_to,
                priority: spec.priority,
                definition: spec.definition,
            }),
            (pattern, apply_to, definition) => {
                let (reason, hint) = definition.err().map(|error| (error.text, error.hint)).unzip();
                let reasons: Vec<_> = [pattern.err(), apply_to.err(), reason].into_iter().flatten().collect();
                let mut error = precondition_failed(reasons.join("\n"));
                error.hint = hint.flatten();
                Err(error)
            }
        }
    }

    /// Returns the definition from which the policy was created.
    #[must_use]
    pub fn spec(&self) -> PolicySpec {
        PolicySpec {
            pattern: self.pattern.as_str().to_owned(),
            apply_to: self.apply_to.name().to_owned(),
            priority: self.priority,
            definition: self.definition.clone(),
        }
    }

    /// Whether the policy applies to an object. A policy with a key that the queue type does not support does
    /// not.
    pub(super) fn applies_to(&self, kind: ObjectKind, name: &str) -> bool {
        self.unsupported_key(kind).is_none() && self.selects(kind, name)
    }

    /// Whether `apply-to` and the pattern match an object.
    pub(crate) fn selects(&self, kind: ObjectKind, name: &str) -> bool {
        self.apply_to.includes(kind) && self.pattern.matches(name)
    }

    /// Returns the first key that keeps the policy from applying to objects of this kind.
    pub(crate) fn unsupported_key(&self, kind: ObjectKind) -> Option<&str> {
        let ObjectKind::Queue(queue_type) = kind else { return None };
        let mut keys = self.definition.inner().keys().map(|key| key.as_str());
        keys.find(|key| keys::is_unsupported(key, queue_type, self.apply_to))
    }
}

fn unknown_apply_to(name: &str) -> String {
    format!(
        "apply-to '{name}' unrecognised; should be one of: 'queues', 'classic_queues',  'quorum_queues', \
         'streams', 'exchanges', or 'all'"
    )
}

#[cfg(test)]
mod tests;
