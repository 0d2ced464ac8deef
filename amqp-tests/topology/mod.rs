//! Channels, exchanges, queues and bindings.

mod channels;
pub(crate) mod deletion;
mod exchanges;
mod hash_exchanges;
mod queue_arguments;
pub(crate) mod queues;
mod routing;
