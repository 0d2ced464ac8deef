//! Policies and operator policies, and their effect on queues and exchanges.

use std::sync::Arc;
use std::time::Duration;

use amq_protocol::types::{AMQPValue, FieldTable};

use super::{Control, ControlError};
use crate::broker::policy::{EffectivePolicy, Pattern, Policy, PolicyScope, PolicySpec};
use crate::broker::topology::Command;
use crate::broker::trace;
use crate::node::clock::thread_cpu_time;

/// Policies that apply to a queue or an exchange.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PolicyInfo {
    /// Name of the user policy.
    pub policy: Option<String>,
    /// Name of the operator policy.
    pub operator_policy: Option<String>,
    /// Merged definition of both.
    pub definition: FieldTable,
}

impl PolicyInfo {
    pub(super) fn from_applied(applied: Option<&EffectivePolicy>) -> Self {
        let Some(applied) = applied else { return Self::default() };
        let name = |policy: &Option<Arc<Policy>>| policy.as_ref().map(|policy| policy.name.to_string());
        Self {
            policy: name(&applied.policy),
            operator_policy: name(&applied.operator_policy),
            definition: applied.definition.clone(),
        }
    }
}

/// Names to match between two checks of the time.
const NAMES_PER_TIME_CHECK: usize = 64;

/// Limit for a new trace stream. A policy can change it.
const TRACE_BYTES: i64 = 1 << 30;

impl Control {
    /// Returns the declaration of the stream that a new policy with the key `trace` needs.
    pub(super) fn missing_trace_stream(&self, command: &Command) -> Option<Command> {
        let Command::SetPolicy { vhost, spec, .. } = command else { return None };
        let is_traced = spec.definition.inner().get("trace") == Some(&AMQPValue::Boolean(true));
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
        arguments.insert("x-max-length-bytes".into(), AMQPValue::LongLongInt(TRACE_BYTES));
        (is_traced && !self.has_queue(vhost, trace::STREAM)).then(|| Command::DeclareQueue {
            vhost: vhost.clone(),
            name: trace::STREAM.to_owned(),
            generated: false,
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments,
            owner: 0,
        })
    }

    /// Checks that a policy's pattern can be matched with all names in its vhost within
    /// `limits.policy_match_ms`. Each declaration and each restart matches it again.
    ///
    /// # Errors
    /// Names the limit, and the first name that takes too long by itself.
    pub(super) fn check_match_time(&self, vhost: &str, pattern: &str) -> Result<(), ControlError> {
        // Invalid patterns are reported together with the other faults of the policy.
        let Ok(pattern) = Pattern::new(pattern.to_owned()) else { return Ok(()) };
        let names = self.shared.topology().object_names(vhost);
        let limit_ms = self.shared.config.limits.policy_match_ms;
        // Other threads may use the processor in the meantime.
        let started = thread_cpu_time();
        for names in names.chunks(NAMES_PER_TIME_CHECK) {
            if let Some(name) = names.iter().find(|name| pattern.try_match(name).is_none()) {
                let text = format!("pattern takes too long to match the name '{name}'; use a simpler one");
                return Err(ControlError::Invalid(text));
            }
            if thread_cpu_time() - started > Duration::from_millis(limit_ms) {
                return Err(ControlError::Invalid(format!(
                    "pattern takes more than {limit_ms} ms to match all names in vhost '{vhost}' \
                     (limits.policy_match_ms); use a simpler one"
                )));
            }
        }
        Ok(())
    }

    /// Creates or replaces a policy. Returns true if it is new.
    ///
    /// # Errors
    /// Fails if the vhost does not exist or the policy is invalid.
    pub async fn set_policy(
        &self,
        vhost: &str,
        scope: PolicyScope,
        name: &str,
        spec: PolicySpec,
    ) -> Result<bool, ControlError> {
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        self.change(Command::SetPolicy { vhost, scope, name, spec }).await
    }

    /// Deletes a policy.
    ///
    /// # Errors
    /// Fails if the vhost or the policy does not exist.
    pub async fn clear_policy(
        &self,
        vhost: &str,
        scope: PolicyScope,
        name: &str,
    ) -> Result<(), ControlError> {
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        self.change(Command::ClearPolicy { vhost, scope, name }).await.map(drop)
    }

    /// Returns a policy by name.
    #[must_use]
    pub fn policy(&self, vhost: &str, scope: PolicyScope, name: &str) -> Option<Arc<Policy>> {
        self.shared.topology().policy(vhost, scope, name).cloned()
    }

    /// Returns the policies of a vhost, highest priority first; none if the vhost does not exist.
    #[must_use]
    pub fn policies(&self, vhost: &str, scope: PolicyScope) -> Vec<Arc<Policy>> {
        self.shared.topology().policies(vhost, scope)
    }

    /// Returns the policies that apply to a queue, or `None` if the queue does not exist.
    #[must_use]
    pub fn queue_policy(&self, vhost: &str, name: &str) -> Option<PolicyInfo> {
        let topology = self.shared.topology();
        let queue = topology.queue(vhost, name)?;
        Some(PolicyInfo::from_applied(queue.effective_policy.as_deref()))
    }

    /// Returns the policies that apply to an exchange, or `None` if the exchange does not exist.
    #[must_use]
    pub fn exchange_policy(&self, vhost: &str, name: &str) -> Option<PolicyInfo> {
        let topology = self.shared.topology();
        let exchange = topology.exchange(vhost, name)?;
        Some(PolicyInfo::from_applied(exchange.effective_policy.as_deref()))
    }
}
