//! The columns of the [table of settings](SETTINGS), and the ways to look a row up.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use amq_protocol::types::FieldTable;
use warren_protocol::error::AmqpError;

use super::{QueueType, SETTINGS, ValueCheck};

/// An argument, a policy key, or both.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// An argument has a name with `x-`, and its policy key is the rest. Other names are only policy keys.
    pub name: &'static str,
    /// The valid values of the argument.
    pub check: ValueCheck,
    /// The queue types that accept the argument.
    pub types: &'static [QueueType],
    /// The objects on which the setting has an effect.
    pub objects: Objects,
    /// RabbitMQ does not know the argument. Its errors are sentences with the remedy instead of Erlang terms, and a
    /// redeclaration must repeat it.
    pub is_own_argument: bool,
    /// RabbitMQ refuses a policy with this key. The error for an invalid value includes the remedy.
    pub is_own_policy_key: bool,
    /// The text that follows an invalid value in the error of a policy; `None` if no policy can set this.
    pub policy_error: Option<&'static str>,
    /// The valid values of the policy key.
    pub policy_check: ValueCheck,
    /// A policy with this key does not apply at all to queues of other types.
    pub policy_types: &'static [QueueType],
    /// How an operator policy combines with a user's policy; `None` if operator policies cannot set this.
    pub merge: Option<Merge>,
    /// One line for forms; `None` if the setting is only accepted for RabbitMQ's sake, and has no effect.
    pub help: Option<&'static str>,
    /// A typical value for forms.
    pub example: Option<&'static str>,
    /// `queues` or `exchanges`, if a form should suggest the names of those objects as values.
    pub suggests: Option<&'static str>,
    /// A few words that mark a queue with this argument in the web UI. They may contain the value as `{text}`,
    /// `{count}`, `{messages}`, `{bytes}` or `{duration}`.
    pub tag: Option<&'static str>,
}

/// The kinds of objects that use a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Objects {
    Queues,
    Exchanges,
    QueuesAndExchanges,
}

/// The value that applies if a policy and an operator policy have the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    Lower,
    /// The lower number, but a negative one means that there is no limit.
    LowerUnlessNegative,
    Higher,
    /// The value of the operator policy.
    Operator,
}

/// Begins the row of a setting that RabbitMQ also has.
pub(super) const fn rabbitmq(name: &'static str, check: ValueCheck, types: &'static [QueueType]) -> Setting {
    Setting {
        name,
        check,
        types,
        objects: Objects::Queues,
        is_own_argument: false,
        is_own_policy_key: false,
        policy_error: None,
        policy_check: check,
        policy_types: types,
        merge: None,
        help: None,
        example: None,
        suggests: None,
        tag: None,
    }
}

/// Begins the row of a setting that only Warren has.
pub(super) const fn own(name: &'static str, check: ValueCheck, types: &'static [QueueType]) -> Setting {
    Setting { is_own_argument: true, is_own_policy_key: true, ..rabbitmq(name, check, types) }
}

/// The optional columns of a row.
impl Setting {
    /// Marks only the argument as Warren's own, where the policy key is RabbitMQ's.
    pub(super) const fn own_argument(self) -> Self {
        Self { is_own_argument: true, ..self }
    }

    pub(super) const fn objects(self, objects: Objects) -> Self {
        Self { objects, ..self }
    }

    /// Lets policies set this. `error` follows an invalid value, and is RabbitMQ's text if RabbitMQ has the key.
    pub(super) const fn policy(self, error: &'static str) -> Self {
        Self { policy_error: Some(error), ..self }
    }

    /// For a policy key that RabbitMQ checks differently from the argument.
    pub(super) const fn policy_check(self, policy_check: ValueCheck) -> Self {
        Self { policy_check, ..self }
    }

    /// For a policy key that RabbitMQ applies to other queue types than the argument.
    pub(super) const fn policy_types(self, policy_types: &'static [QueueType]) -> Self {
        Self { policy_types, ..self }
    }

    /// Lets operator policies set this too.
    pub(super) const fn operator_policy(self, merge: Merge) -> Self {
        Self { merge: Some(merge), ..self }
    }

    pub(super) const fn help(self, help: &'static str) -> Self {
        Self { help: Some(help), ..self }
    }

    pub(super) const fn example(self, example: &'static str) -> Self {
        Self { example: Some(example), ..self }
    }

    pub(super) const fn suggests(self, objects: &'static str) -> Self {
        Self { suggests: Some(objects), ..self }
    }

    pub(super) const fn tag(self, tag: &'static str) -> Self {
        Self { tag: Some(tag), ..self }
    }
}

impl Setting {
    /// Returns the name under which a declaration sets this, if it can.
    #[must_use]
    pub fn argument(&self) -> Option<&'static str> {
        self.name.starts_with("x-").then_some(self.name)
    }

    /// Returns the name under which a policy sets this, if it can.
    #[must_use]
    pub fn policy_key(&self) -> Option<&'static str> {
        self.policy_error.map(|_| self.name.trim_start_matches("x-"))
    }

    /// Whether `warren alter` can change this argument of an existing queue. A running queue follows its policy, so it can
    /// follow the same change of an argument.
    #[must_use]
    pub fn is_alterable(&self) -> bool {
        self.argument().is_some() && self.policy_key().is_some() && self.objects != Objects::Exchanges
    }

    /// Checks this argument of a declaration, if it is present.
    pub(crate) fn check_argument(&self, arguments: &FieldTable, object: &str) -> Result<(), AmqpError> {
        if self.is_own_argument {
            self.check.require_own(self.name, arguments, object)
        } else {
            self.check.require(self.name, arguments, object)
        }
    }
}

/// Returns the arguments of queues, in the order in which they are checked.
pub fn queue_arguments() -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter().filter(|setting| setting.argument().is_some() && setting.objects != Objects::Exchanges)
}

/// Returns those arguments of exchanges that a policy can also set under their name without `x-`.
pub fn exchange_arguments() -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter().filter(|setting| setting.argument().is_some() && setting.objects != Objects::Queues)
}

/// Returns the settings of policies by their keys. It is an index, because a changed policy looks its keys up for
/// every queue of the vhost.
#[must_use]
pub fn policy_keys() -> &'static BTreeMap<&'static str, &'static Setting> {
    static KEYS: LazyLock<BTreeMap<&str, &Setting>> = LazyLock::new(|| {
        SETTINGS.iter().filter_map(|setting| Some((setting.policy_key()?, setting))).collect()
    });
    &KEYS
}
