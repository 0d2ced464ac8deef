//! Combines the user policy and the operator policy of an object.

use std::sync::Arc;

use amq_protocol::types::{AMQPValue, FieldTable};

use super::{Policy, PolicyScope, keys};
use crate::arguments::{Merge, flag, integer, merge_delivery_limits, number};

/// The policies that apply to one queue or exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct EffectivePolicy {
    pub policy: Option<Arc<Policy>>,
    pub operator_policy: Option<Arc<Policy>>,
    /// The merged definition.
    pub definition: FieldTable,
}

impl EffectivePolicy {
    pub(crate) fn in_scope(&self, scope: PolicyScope) -> Option<&Arc<Policy>> {
        match scope {
            PolicyScope::User => self.policy.as_ref(),
            PolicyScope::Operator => self.operator_policy.as_ref(),
        }
    }

    /// Whether the key `trace` is set.
    #[must_use]
    pub fn is_traced(&self) -> bool {
        flag(&self.definition, "trace")
    }

    /// Returns `max-length` and `max-length-bytes` of the operator policy alone.
    #[must_use]
    pub fn operator_limits(&self) -> (Option<u64>, Option<u64>) {
        let limit = |key| number(&self.operator_policy.as_ref()?.definition, key);
        (limit("max-length"), limit("max-length-bytes"))
    }

    /// Merges the policies. Returns `None` if there are none.
    pub(crate) fn merge(
        policy: Option<&Arc<Policy>>,
        operator_policy: Option<&Arc<Policy>>,
    ) -> Option<Arc<Self>> {
        let mut definition = policy.or(operator_policy)?.definition.clone();
        if let (Some(_), Some(operator_policy)) = (policy, operator_policy) {
            for (key, operator_value) in operator_policy.definition.inner() {
                let merged = match definition.inner().get(key.as_str()) {
                    Some(value) => merge_value(key.as_str(), value, operator_value),
                    None => operator_value.clone(),
                };
                definition.insert(key.clone(), merged);
            }
        }
        Some(Arc::new(Self {
            policy: policy.cloned(),
            operator_policy: operator_policy.cloned(),
            definition,
        }))
    }

    /// Whether an effective policy was merged from exactly these policies.
    pub(crate) fn is_merged_from(
        effective: Option<&Self>,
        policy: Option<&Arc<Policy>>,
        operator_policy: Option<&Arc<Policy>>,
    ) -> bool {
        fn is_same(one: Option<&Arc<Policy>>, other: Option<&Arc<Policy>>) -> bool {
            one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
        }
        is_same(effective.and_then(|effective| effective.policy.as_ref()), policy)
            && is_same(effective.and_then(|effective| effective.operator_policy.as_ref()), operator_policy)
    }
}

/// Merges the values of a key that both policies have.
fn merge_value(key: &str, value: &AMQPValue, operator_value: &AMQPValue) -> AMQPValue {
    let (Some(number), Some(limit)) = (integer(value), integer(operator_value)) else {
        return operator_value.clone();
    };
    AMQPValue::LongLongInt(match keys::find(key).and_then(|setting| setting.merge) {
        Some(Merge::Lower) => number.min(limit),
        Some(Merge::LowerUnlessNegative) => merge_delivery_limits(number, limit),
        Some(Merge::Higher) => number.max(limit),
        Some(Merge::Operator) | None => limit,
    })
}
