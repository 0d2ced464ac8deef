//! Checks and side effects of changes of policies.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use amq_protocol::types::{AMQPValue, FieldTable};
use tokio::sync::{Mutex, OwnedMutexGuard};
use warren_broker::policy::{Policy, PolicyPreview, PolicyScope, PolicySpec};
use warren_broker::topology::{Command, MatchedObject, Topology};
use warren_broker::trace;
use warren_node::base::cluster::placement::explain_replicas;
use warren_platform::sync::lock;
use warren_platform::time::thread_cpu_time;

use super::{Control, ControlError, QueueSpec};

/// Matches of a name with a pattern between two checks of the time.
const MATCHES_PER_TIME_CHECK: usize = 256;

/// Limit for a new trace stream. A policy can change it.
const TRACE_BYTES: i64 = 1 << 30;

/// Returns the declaration of the stream that a new policy with the key `trace` needs.
pub(super) fn missing_trace_stream(command: &Command, topology: &Topology) -> Option<Command> {
    let Command::SetPolicy { vhost, spec, .. } = command else { return None };
    let is_traced = spec.definition.inner().get("trace") == Some(&AMQPValue::Boolean(true));
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
    arguments.insert("x-max-length-bytes".into(), AMQPValue::LongLongInt(TRACE_BYTES));
    let spec = QueueSpec { durable: true, auto_delete: false, arguments };
    (is_traced && topology.queue(vhost, trace::STREAM).is_none()).then(|| spec.declare(vhost, trace::STREAM))
}

/// Lets the changes of policies in one vhost take turns. All declarations wait for each of them, so fifty at once would
/// delay those of other vhosts fifty times as long.
#[derive(Debug, Default)]
pub(crate) struct PolicyTurns(std::sync::Mutex<BTreeMap<String, Weak<Mutex<()>>>>);

impl PolicyTurns {
    /// Returns `None` at once for other commands.
    pub(super) async fn wait(&self, command: &Command) -> Option<OwnedMutexGuard<()>> {
        let (Command::SetPolicy { vhost, .. } | Command::ClearPolicy { vhost, .. }) = command else {
            return None;
        };
        let turn = {
            let mut all = lock(&self.0);
            all.retain(|_, turn| turn.strong_count() > 0);
            let turn = all.get(vhost).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(vhost.clone(), Arc::downgrade(&turn));
            turn
        };
        Some(turn.lock_owned().await)
    }
}

/// Checks that the names in a vhost can be matched within `limits.policy_match_ms` for a change of a policy. The
/// metadata task repeats this work, and all declarations wait for it.
///
/// # Errors
/// Names the limit, and the first name that takes too long by itself.
pub(super) fn check_match_time(
    topology: &Topology,
    limit_ms: u64,
    command: &Command,
) -> Result<(), ControlError> {
    let (Command::SetPolicy { vhost, scope, name, .. } | Command::ClearPolicy { vhost, scope, name }) =
        command
    else {
        return Ok(());
    };
    let (mut policies, objects) = topology.policy_matches(vhost, *scope);
    policies.remove(name);
    if let Command::SetPolicy { spec, .. } = command {
        // The faults of the policy are reported when the command is applied.
        let Ok(policy) = Policy::new(name, *scope, spec.clone()) else { return Ok(()) };
        // Also the names that other policies hide for now.
        let mut timer = MatchTimer::start(limit_ms);
        for MatchedObject { name, .. } in &objects {
            if policy.pattern.try_match(name).is_none() {
                let text = format!("pattern takes too long to match the name '{name}'; use a simpler one");
                return Err(ControlError::Invalid(text));
            }
            if timer.is_over_after(1) {
                return Err(ControlError::Invalid(format!(
                    "pattern takes more than {limit_ms} ms to match all names in vhost '{vhost}' \
                     (limits.policy_match_ms); use a simpler one"
                )));
            }
        }
        policies.insert(policy);
    }
    // The names that lose the policy are matched with the policies after it.
    let (mut timer, matches) = (MatchTimer::start(limit_ms), policies.iter().count());
    for object in objects.iter().filter(|object| object.policy.as_ref().is_some_and(|it| *it.name == **name))
    {
        std::hint::black_box(policies.find_again(object.kind, &object.name, object.policy.as_ref()));
        if timer.is_over_after(matches) {
            return Err(ControlError::Invalid(format!(
                "matching the queues and exchanges of policy '{name}' against the remaining policies in \
                 vhost '{vhost}' takes more than {limit_ms} ms (limits.policy_match_ms); delete the slow \
                 policies first, starting with the lowest priority"
            )));
        }
    }
    Ok(())
}

/// Measures the processor time of this thread, because other threads may use the processor in the meantime.
struct MatchTimer {
    end: Duration,
    /// Matches since the time was last read.
    matches: usize,
}

impl MatchTimer {
    fn start(limit_ms: u64) -> Self {
        Self { end: thread_cpu_time() + Duration::from_millis(limit_ms), matches: 0 }
    }

    fn is_over_after(&mut self, matches: usize) -> bool {
        self.matches += matches;
        if self.matches < MATCHES_PER_TIME_CHECK {
            return false;
        }
        self.matches = 0;
        thread_cpu_time() > self.end
    }
}

impl Control {
    /// Returns the effects that a policy would have, without setting it.
    ///
    /// # Errors
    /// Fails like the command that sets the policy.
    pub fn preview_policy(
        &self,
        vhost: &str,
        scope: PolicyScope,
        name: &str,
        spec: PolicySpec,
    ) -> Result<PolicyPreview, ControlError> {
        let policy = Policy::new(name, scope, spec.clone())?;
        check_match_time(
            &self.shared.topology(),
            self.shared.config.limits.policy_match_ms,
            &Command::SetPolicy { vhost: vhost.to_owned(), scope, name: name.to_owned(), spec },
        )?;
        let (policies, objects) = self.shared.topology().policy_matches(vhost, scope);
        let replicas =
            self.shared.cluster.as_ref().and_then(|it| explain_replicas(&policy.definition, &it.members()));
        let mut preview = PolicyPreview::new(policy, policies, objects);
        preview.warnings.extend(replicas);
        Ok(preview)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn only_the_policies_of_the_same_vhost_wait_for_each_other() {
        let clear = |vhost: &str| Command::ClearPolicy {
            vhost: vhost.to_owned(),
            scope: PolicyScope::User,
            name: String::new(),
        };
        let (turns, command) = (PolicyTurns::default(), clear("a"));
        let first = turns.wait(&command).await;
        let mut second = pin!(turns.wait(&command));
        assert!(second.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(turns.wait(&clear("b")).await.is_some());
        drop(first);
        assert!(second.await.is_some());
    }
}
