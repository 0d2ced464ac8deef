//! Declaration arguments: validation, typed settings and equivalence checks.

mod deduplication;
mod delivery_limits;
mod equivalence;
mod keys;
mod partition;
mod producers;
mod retry;
mod settings;
mod stream;
mod transactions;
mod validate;
mod value;

pub(crate) use deduplication::has_deduplication;
pub use delivery_limits::{DeliveryLimits, Rate};
pub(crate) use delivery_limits::{PERIOD_MS_MAX, RATE_MAX, UNACKED_MAX, key_without_rate};
pub(crate) use equivalence::{check_equivalence, compare_argument, compare_property};
pub(crate) use keys::PROPERTIES as KEY_PROPERTIES;
pub use keys::{KeySettings, MessageKey};
pub use partition::{PARTITION_INDEX, Partition};
pub(crate) use producers::{MODES as PRODUCER_MODES, PRODUCERS_MAX};
pub use producers::{ProducerSettings, SequenceMode};
pub use retry::{RequeueCause, RetrySchedule, RetrySettings, RetryType};
pub(crate) use settings::merge_delivery_limits;
pub use settings::{Features, Overflow, QueueSettings, QueueType};
pub(crate) use stream::age_ms;
pub use stream::{FILTER_VALUE, OFFSET, OFFSET_MAX, StreamConsumer, StreamSettings, StreamStart};
pub(crate) use transactions::ARGUMENTS as TRANSACTION_ARGUMENTS;
pub use transactions::{CHECK_QUEUE, TransactionSettings};
pub use validate::queue_argument_from_text;
pub(crate) use validate::{ArgumentCheck, LEADER_LOCATORS, QUEUE_ARGUMENTS};
pub use value::text;
pub(crate) use value::{erlang_term, flag, number, string_argument};
pub use value::{integer, type_name};

/// Describes an object for error texts as RabbitMQ does, for example `queue 'q' in vhost '/'`.
#[must_use]
pub fn describe_object(kind: &str, name: &str, vhost: &str) -> String {
    format!("{kind} '{name}' in vhost '{vhost}'")
}
