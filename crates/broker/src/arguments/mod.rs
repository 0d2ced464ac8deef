//! Declaration arguments: validation, typed settings and equivalence checks.
//!
//! `table` lists every queue argument and policy key, and `settings` reads their values into [`QueueSettings`].

mod deduplication;
mod delivery_limits;
mod equivalence;
mod keys;
mod partition;
mod producers;
mod retry;
mod row;
mod settings;
mod stream;
mod table;
mod transactions;
mod validate;
mod value;

pub(crate) use deduplication::has_deduplication;
pub(crate) use delivery_limits::key_without_rate;
pub use delivery_limits::{DeliveryLimits, Rate};
pub(crate) use equivalence::{
    check_equivalence, compare_argument, compare_property, is_same_argument, relaxed_arguments,
};
pub use keys::{KeySettings, MessageKey};
pub use partition::{PARTITION_INDEX, Partition};
pub use producers::{ProducerSettings, SequenceMode};
pub use retry::{RequeueCause, RetrySchedule, RetrySettings, RetryType};
pub use row::{Merge, Objects, Setting, exchange_arguments, policy_keys, queue_arguments};
pub(crate) use settings::merge_delivery_limits;
pub use settings::{Features, Overflow, QueueSettings, QueueType};
use stream::age_ms;
pub use stream::{FILTER_VALUE, OFFSET, OFFSET_MAX, StreamConsumer, StreamSettings, StreamStart};
pub use table::SETTINGS;
pub use transactions::{CHECK_QUEUE, TransactionSettings};
pub use validate::{ValueCheck, queue_argument_from_text};
pub use value::text;
pub(crate) use value::{erlang_term, flag, number, string_argument};
pub use value::{integer, type_name};

/// Describes an object for error texts as RabbitMQ does, for example `queue 'q' in vhost '/'`.
#[must_use]
pub fn describe_object(kind: &str, name: &str, vhost: &str) -> String {
    format!("{kind} '{name}' in vhost '{vhost}'")
}
