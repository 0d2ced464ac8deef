//! Channels, exchanges, queues and bindings.

mod channels;
mod exchanges;
mod hash_exchanges;
mod queue_arguments;
pub(crate) mod queues;
mod recent_history;
mod routing;
