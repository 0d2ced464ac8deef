//! Checks and side effects of new policies.

use std::sync::Arc;
use std::time::Duration;

use amq_protocol::types::{AMQPValue, FieldTable};

use super::{ControlError, QueueSpec};
use crate::broker::policy::Pattern;
use crate::broker::topology::{Command, Topology};
use crate::broker::trace;
use crate::node::clock::thread_cpu_time;

/// Names to match between two checks of the time.
const NAMES_PER_TIME_CHECK: usize = 64;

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

/// Checks that a policy's pattern can be matched with all names in its vhost within
/// `limits.policy_match_ms`. Each declaration and each restart matches it again.
///
/// # Errors
/// Names the limit, and the first name that takes too long by itself.
pub(super) fn check_match_time(
    vhost: &str,
    names: &[Arc<str>],
    pattern: &str,
    limit_ms: u64,
) -> Result<(), ControlError> {
    // Invalid patterns are reported together with the other faults of the policy.
    let Ok(pattern) = Pattern::new(pattern.to_owned()) else { return Ok(()) };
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
