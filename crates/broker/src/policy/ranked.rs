//! The policies of one vhost and scope in the order of precedence.

use std::cmp::Reverse;
use std::sync::Arc;

use super::{ObjectKind, Policy};

/// Policies sorted by descending priority, then by name.
#[derive(Clone, Debug, Default)]
pub struct RankedPolicies {
    all: Vec<Arc<Policy>>,
    /// The policies that were added or replaced since the last [`Self::mark_applied`].
    new: Vec<Arc<Policy>>,
}

fn rank(policy: &Policy) -> (Reverse<i64>, &str) {
    (Reverse(policy.priority), &policy.name)
}

/// Returns the number of sorted policies that take precedence over `policy`.
fn position(sorted: &[Arc<Policy>], policy: &Policy) -> usize {
    sorted.partition_point(|one| rank(one) < rank(policy))
}

impl RankedPolicies {
    /// Adds or replaces a policy. Returns true if it is new.
    pub fn insert(&mut self, policy: Policy) -> bool {
        let is_new = self.remove(&policy.name).is_none();
        let policy = Arc::new(policy);
        for sorted in [&mut self.all, &mut self.new] {
            sorted.insert(position(sorted, &policy), Arc::clone(&policy));
        }
        is_new
    }

    pub fn remove(&mut self, name: &str) -> Option<Arc<Policy>> {
        self.new.retain(|policy| &*policy.name != name);
        let at = self.all.iter().position(|policy| &*policy.name == name)?;
        Some(self.all.remove(at))
    }

    /// Records that all objects have been matched with the current policies.
    pub(crate) fn mark_applied(&mut self) {
        self.new.clear();
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Policy>> {
        self.all.iter().find(|policy| &*policy.name == name)
    }

    /// Returns the policy that applies to an object.
    #[must_use]
    pub fn find(&self, kind: ObjectKind, name: &str) -> Option<&Arc<Policy>> {
        self.all.iter().find(|policy| policy.applies_to(kind, name))
    }

    /// Like [`Self::find`], for an object to which `previous` applied before the latest changes. Unchanged policies
    /// are only matched if `previous` hid them and does not apply any longer.
    #[must_use]
    pub fn find_again(
        &self,
        kind: ObjectKind,
        name: &str,
        previous: Option<&Arc<Policy>>,
    ) -> Option<&Arc<Policy>> {
        let applies = |policy: &&Arc<Policy>| policy.applies_to(kind, name);
        let Some(previous) = previous else { return self.new.iter().find(applies) };
        self.new[..position(&self.new, previous)].iter().find(applies).or_else(|| {
            let mut others = self.all[position(&self.all, previous)..].iter();
            others.find(|policy| Arc::ptr_eq(policy, previous) || applies(policy))
        })
    }

    /// Returns all policies, the highest priority first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.all.iter()
    }
}
