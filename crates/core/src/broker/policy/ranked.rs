//! The policies of one vhost and scope in the order of precedence.

use std::sync::Arc;

use super::{ObjectKind, Policy};

/// Policies sorted by descending priority, then by name.
#[derive(Debug, Default)]
pub struct RankedPolicies(Vec<Arc<Policy>>);

impl RankedPolicies {
    /// Adds or replaces a policy. Returns true if it is new.
    pub(in crate::broker) fn insert(&mut self, policy: Policy) -> bool {
        let is_new = self.remove(&policy.name).is_none();
        let rank = |one: &Policy| (std::cmp::Reverse(one.priority), Arc::clone(&one.name));
        let at = self.0.partition_point(|one| rank(one) < rank(&policy));
        self.0.insert(at, Arc::new(policy));
        is_new
    }

    pub(in crate::broker) fn remove(&mut self, name: &str) -> Option<Arc<Policy>> {
        let at = self.0.iter().position(|policy| &*policy.name == name)?;
        Some(self.0.remove(at))
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Policy>> {
        self.0.iter().find(|policy| &*policy.name == name)
    }

    /// Returns the policy that applies to an object.
    #[must_use]
    pub fn find(&self, kind: ObjectKind, name: &str) -> Option<&Arc<Policy>> {
        self.0.iter().find(|policy| policy.applies_to(kind, name))
    }

    /// Returns all policies, the highest priority first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.0.iter()
    }
}
