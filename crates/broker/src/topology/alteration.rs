//! Changes the arguments of an existing queue, as `warren alter queue` does.
//!
//! The queue's shard gets the new settings in the same way as after a change of a policy. The queue remembers the arguments
//! that it had before, and accepts declarations with them too. Otherwise the programs of a rolling deployment could not
//! run side by side: either the old ones or the new ones would be refused.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use amq_protocol::types::{AMQPValue, FieldTable};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::json::value_to_json;

use super::queues::Queues;
use super::vhost::Vhost;
use super::{Command, Outcome, QueueEntry};
use crate::advised_command;
use crate::arguments::{
    Merge, QueueSettings, Setting, check_equivalence, describe_object, integer, is_same_argument,
    queue_arguments,
};
use crate::codec::field_table;
use crate::policy::PolicyScope;

/// `warren failures` truncates longer hints. A truncated command would still run, but make only a part of the change.
const ADVISED_BYTES_MAX: usize = 400;

/// The arguments that a queue had before their last change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PreviousArguments(#[serde(with = "field_table")] pub FieldTable);

/// One argument with its values before and after a change. A value is null if the argument is absent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ArgumentChange {
    pub argument: &'static str,
    pub old: Value,
    pub new: Value,
}

impl std::fmt::Display for ArgumentChange {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [old, new] =
            [&self.old, &self.new].map(|it| if it.is_null() { "none".into() } else { it.to_string() });
        write!(to, "{} from {old} to {new}", self.argument)
    }
}

fn alterable() -> impl Iterator<Item = &'static Setting> {
    queue_arguments().filter(|setting| setting.is_alterable())
}

/// Tells the versions of a queue's arguments apart, for statistics. Integers of all widths are equal.
#[must_use]
pub fn fingerprint(arguments: &FieldTable) -> u64 {
    let mut hasher = DefaultHasher::new();
    // This runs for each declaration, and most have no arguments, so those skip the table of settings.
    for setting in alterable().take_while(|_| !arguments.inner().is_empty()) {
        let Some(value) = arguments.inner().get(setting.name) else { continue };
        // No text with an effect is longer, and some arguments accept a value of any size.
        let text = value.as_long_string().map(|text| text.as_bytes().get(..255).unwrap_or(text.as_bytes()));
        (setting.name, integer(value), text).hash(&mut hasher);
    }
    hasher.finish()
}

/// A valid change of a queue's arguments, which has not been made yet.
#[derive(Debug)]
pub struct Alteration {
    pub before: Arc<QueueEntry>,
    pub after: QueueEntry,
}

impl Alteration {
    /// Gives a queue the arguments in `patch`. A void value removes its argument.
    ///
    /// # Errors
    /// 405 for an exclusive queue. 406 if an argument cannot change, if a new queue with these arguments would be refused,
    /// or if an argument would override the operator policy.
    pub fn new(queue: &Arc<QueueEntry>, patch: &FieldTable) -> Result<Self, AmqpError> {
        queue.check_owner(None)?;
        let refuse = |name: &str, reason: &str| {
            let queue = describe_object("queue", &queue.name, &queue.vhost);
            Err(precondition_failed(format!("cannot change '{name}' of {queue}: {reason}")))
        };
        let mut arguments = queue.arguments.inner().clone();
        let is_changed = |name: &str| !is_same_argument(name, &queue.arguments, patch);
        for (name, value) in patch.inner().iter().filter(|(name, _)| is_changed(name.as_str())) {
            if let Some(reason) = why_fixed(queue, name.as_str()) {
                return refuse(name.as_str(), reason);
            }
            match value {
                AMQPValue::Void => arguments.remove(name),
                value => arguments.insert(name.clone(), value.clone()),
            };
        }
        let alteration = Self { before: Arc::clone(queue), after: queue.with_arguments(arguments.into())? };
        let overriding = alteration.changed_settings().find(|it| overrides_operator(&alteration.after, it));
        match overriding {
            Some(setting) => refuse(setting.name, "the operator policy sets it; change that policy instead"),
            None => Ok(alteration),
        }
    }

    /// Returns the change that makes a queue match the arguments of a declaration.
    ///
    /// # Errors
    /// Like [`Self::new`], also if the declaration would be refused because of an argument that cannot change.
    pub(super) fn to_match(queue: &Arc<QueueEntry>, declared: &FieldTable) -> Result<Self, AmqpError> {
        let with_declared = |settings: &mut dyn Iterator<Item = &Setting>| {
            let differing = settings.filter(|it| !is_same_argument(it.name, &queue.arguments, declared));
            let value = |name| declared.inner().get(name).cloned().unwrap_or(AMQPValue::Void);
            Self::new(
                queue,
                &differing.map(|it| (it.name.into(), value(it.name))).collect::<BTreeMap<_, _>>().into(),
            )
        };
        let alteration = with_declared(&mut alterable())?;
        match check_equivalence(&alteration.after.arguments, declared, "") {
            Ok(()) => Ok(alteration),
            // This fails too, and names the argument that cannot change.
            Err(error) => with_declared(&mut queue_arguments()).and(Err(error)),
        }
    }

    fn changed_settings(&self) -> impl Iterator<Item = &'static Setting> + '_ {
        alterable().filter(|it| !is_same_argument(it.name, &self.before.arguments, &self.after.arguments))
    }

    #[must_use]
    pub fn changes(&self) -> Vec<ArgumentChange> {
        let change = |Setting { name, .. }: &Setting| {
            let [old, new] = [&*self.before, &self.after]
                .map(|it| it.arguments.inner().get(*name).map_or(Value::Null, value_to_json));
            ArgumentChange { argument: name, old, new }
        };
        self.changed_settings().map(change).collect()
    }

    /// Returns a sentence for each changed argument whose value a policy replaces.
    #[must_use]
    pub fn overriding_policies(&self) -> Vec<String> {
        let QueueEntry { arguments, settings, effective_policy, .. } = &self.after;
        let Some(policies) = effective_policy else { return Vec::new() };
        let sentence = |setting: &Setting| {
            let (argument, key) = (setting.name, setting.policy_key()?);
            let value = value_to_json(policies.definition.inner().get(key)?);
            let (noun, policy) = [("Operator policy", PolicyScope::Operator), ("Policy", PolicyScope::User)]
                .into_iter()
                .filter_map(|(noun, scope)| Some((noun, policies.in_scope(scope)?)))
                .find(|(_, policy)| is_same_argument(key, &policy.definition, &policies.definition))?;
            let others = without(&policies.definition, key);
            (QueueSettings::from_arguments_and_policy(arguments, &others) != *settings).then(|| {
                format!(
                    "{noun} '{}' sets {key} to {value}, which applies instead of {argument}.",
                    policy.name
                )
            })
        };
        self.changed_settings().filter_map(sentence).collect()
    }

    /// Returns the command that makes the change.
    #[must_use]
    pub fn command(&self, forgets_previous: bool) -> Command {
        Command::AlterQueue {
            vhost: self.before.vhost.to_string(),
            name: self.before.name.to_string(),
            expected: self.before.arguments.clone(),
            arguments: self.after.arguments.clone(),
            forgets_previous,
        }
    }
}

/// Returns why an argument cannot change, and the alternative.
fn why_fixed(queue: &QueueEntry, name: &str) -> Option<&'static str> {
    Some(match queue_arguments().find(|setting| setting.name == name) {
        None => "queues have no such argument; check its spelling",
        Some(_) if queue.mqtt_use().is_some() => "the queue belongs to an MQTT session; use a policy instead",
        Some(setting) if setting.is_alterable() => return None,
        Some(_) if name == "x-queue-type" => {
            "a queue keeps its type. Declare a new queue, and move the messages with `warren move`"
        }
        Some(_) if name == "x-quorum-initial-group-size" => {
            "to get more replicas, set a policy with target-group-size, or with ha-mode for a classic queue"
        }
        Some(_) => {
            "it is fixed when the queue is declared. Declare a new queue, and move the messages with `warren move`"
        }
    })
}

/// Whether an argument displaces the value of the operator policy. A limit cannot, because the lower one applies.
fn overrides_operator(queue: &QueueEntry, setting: &Setting) -> bool {
    let (Some(policies), Some(key)) = (&queue.effective_policy, setting.policy_key()) else { return false };
    let others = without(&queue.arguments, setting.name);
    matches!(setting.merge, Some(Merge::Operator | Merge::Higher))
        && policies.operator_policy.as_ref().is_some_and(|policy| policy.definition.contains_key(key))
        && QueueSettings::from_arguments_and_policy(&others, &policies.definition) != queue.settings
}

/// Returns the remedy for a declaration that was refused because of its arguments.
pub(super) fn hint_for(queue: &Arc<QueueEntry>, declared: &FieldTable) -> String {
    let alteration = match Alteration::to_match(queue, declared) {
        Ok(alteration) => alteration,
        Err(_) if queue.exclusive.is_some() => return "declare it as before, or delete it first".to_owned(),
        Err(error) => return format!("declare it as before; {}", error.text),
    };
    // An argument that declarations need not repeat may be an operator's, and stays.
    let must_go = |name: &str| {
        let mut kept = alteration.after.arguments.inner().clone();
        kept.extend(queue.arguments.inner().get(name).map(|value| (name.into(), value.clone())));
        check_equivalence(&kept.into(), declared, "").is_err()
    };
    let options =
        alteration.changes().into_iter().filter_map(|ArgumentChange { argument, new, .. }| match new {
            Value::Null => must_go(argument).then(|| ("remove", argument.to_owned())),
            // The command reads a value as JSON if it can, and otherwise as text.
            Value::String(text) if !may_be_json(&text) => Some(("argument", format!("{argument}={text}"))),
            value => Some(("argument", format!("{argument}={value}"))),
        });
    let command = advised_command::alter_queue(&queue.vhost, &queue.name, options);
    let command =
        command.as_deref().filter(|line| line.len() <= ADVISED_BYTES_MAX).unwrap_or("warren alter queue");
    format!("declare it as before, or give the queue these arguments with `{command}`")
}

fn may_be_json(text: &str) -> bool {
    let text = text.trim();
    text.starts_with(['"', '[', '{'])
        || text.parse::<f64>().is_ok()
        || ["true", "false", "null"].contains(&text)
}

fn without(table: &FieldTable, name: &str) -> FieldTable {
    let mut fields = table.inner().clone();
    fields.remove(name);
    fields.into()
}

/// Executes [`Command::AlterQueue`]. The permissions and the possible loss of messages were checked for a queue with the
/// `expected` arguments. If another change has come between, those checks are void, so this fails.
pub(super) fn alter_queue(
    vhost: &mut Vhost,
    name: &str,
    (expected, arguments): (&FieldTable, &FieldTable),
    forgets_previous: bool,
    queues: &mut Queues,
) -> Result<Outcome, AmqpError> {
    let old = Arc::clone(vhost.queue(name)?);
    let mut queue = QueueEntry::clone(&old);
    if old.arguments != *arguments {
        if old.arguments != *expected {
            let queue = describe_object("queue", name, &vhost.name);
            return Err(precondition_failed(format!(
                "{queue} has just been changed by another request; try again"
            )));
        }
        queue = old.with_arguments(arguments.clone())?;
        queue.previous_arguments = Some(Arc::new(PreviousArguments(expected.clone())));
    }
    queue.previous_arguments.take_if(|_| forgets_previous);
    if queue == *old {
        return Ok(Outcome::default());
    }
    let outcome = vhost.change_queue(queue, queues);
    // The number of replicas of a stream may have changed, as it can with a policy.
    Ok(Outcome { affects_policies: true, ..outcome })
}
