//! The effects that a policy would have on the present queues and exchanges.
//!
//! Only one policy applies to an object, so a new one takes away everything that the previous one has set. That is
//! RabbitMQ's rule, and the usual way to lose a dead-letter exchange unnoticed.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{ObjectKind, Policy, RankedPolicies};
use crate::arguments::Objects;
use crate::readable;
use crate::topology::MatchedObject;

/// A warning names this number of objects, and counts the others.
const NAMED_MAX: usize = 3;

#[derive(Debug, Default)]
pub struct PolicyPreview {
    /// The objects that the policy would apply to, sorted by name.
    pub objects: Vec<(ObjectKind, Arc<str>)>,
    /// Sentences about settings that objects would lose, and about matching objects that the policy would not apply to.
    pub warnings: Vec<String>,
}

impl PolicyPreview {
    /// Tries a policy on a copy of the `policies` in its scope.
    #[must_use]
    pub fn new(policy: Policy, mut policies: RankedPolicies, mut objects: Vec<MatchedObject>) -> Self {
        let name = Arc::clone(&policy.name);
        policies.insert(policy);
        let policy = policies.get(&name).expect("the policy was inserted");
        objects.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        let (mut preview, mut affected) = (Self::default(), BTreeMap::<_, Vec<_>>::new());
        for object in &objects {
            let next = policies.find_again(object.kind, &object.name, object.policy.as_ref());
            if next.is_some_and(|next| next.name == name) {
                preview.objects.push((object.kind, Arc::clone(&object.name)));
            }
            let next = next.map(|next| &**next);
            for warning in
                [loss(object, next), exclusion(policy, object, next), too_late(policy, object, next)]
                    .into_iter()
                    .flatten()
            {
                affected
                    .entry((object.kind == ObjectKind::Exchange, warning))
                    .or_default()
                    .push(&*object.name);
            }
        }
        for ((are_exchanges, warning), names) in affected {
            let noun = if are_exchanges { "exchange" } else { "queue" };
            let more = if names.len() > NAMED_MAX { ", ..." } else { "" };
            let (count, named) =
                (readable::count(names.len() as u64, noun), &names[..names.len().min(NAMED_MAX)]);
            preview.warnings.push(format!("For {count} ({}{more}), {warning}", named.join(", ")));
        }
        preview
    }
}

fn loss(object: &MatchedObject, next: Option<&Policy>) -> Option<String> {
    let previous = object.policy.as_ref()?;
    let is_lost =
        |key: &&str| concerns(key, object.kind) && next.is_none_or(|next| !next.definition.contains_key(key));
    let lost: Vec<_> = previous.definition.inner().keys().map(|key| key.as_str()).filter(is_lost).collect();
    let (name, lost) = (&previous.name, Some(lost.join(", ")).filter(|lost| !lost.is_empty())?);
    Some(match next {
        Some(next) if next.name != *name => format!(
            "policy '{}' replaces '{name}', so these settings are lost: {lost}. Only one policy applies to \
             an object; to keep these settings, add them to the policy that applies.",
            next.name
        ),
        _ => format!("these settings of policy '{name}' are lost: {lost}."),
    })
}

fn exclusion(policy: &Policy, object: &MatchedObject, next: Option<&Policy>) -> Option<String> {
    let mut keys = policy.definition.inner().keys();
    let is_excluded = next.is_none_or(|next| next.name != policy.name)
        && keys.any(|key| concerns(key.as_str(), object.kind))
        && policy.selects(object.kind, &object.name);
    match (policy.unsupported_key(object.kind), next) {
        _ if !is_excluded => None,
        (Some(key), _) => {
            Some(format!("the policy does not apply, because their type does not support '{key}'."))
        }
        (None, next) => next.map(|Policy { name, priority, .. }| {
            format!(
                "the policy does not apply, because '{name}' takes precedence. It would need a priority \
                 above {priority}."
            )
        }),
    }
}

fn too_late(policy: &Policy, object: &MatchedObject, next: Option<&Policy>) -> Option<String> {
    let applies = next.is_some_and(|next| next.name == policy.name);
    (object.is_unmirrored && applies && policy.definition.contains_key("ha-mode")).then(|| {
        "ha-mode has no effect, because a queue that is not durable is mirrored only if the policy exists at its \
         declaration. Delete these queues, and declare them again."
            .to_owned()
    })
}

/// Whether objects of this kind use a policy key.
pub(crate) fn concerns(key: &str, kind: ObjectKind) -> bool {
    match super::keys::find(key).map_or(Objects::Queues, |setting| setting.objects) {
        Objects::Queues => kind != ObjectKind::Exchange,
        Objects::Exchanges => kind == ObjectKind::Exchange,
        Objects::QueuesAndExchanges => true,
    }
}
