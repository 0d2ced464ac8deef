//! The parts of Warren that make decisions. They use no socket, file, clock or task, so the same inputs always give
//! the same results.
//!
//! - [`protocol`]: AMQP encoding and decoding, and the state of one connection
//! - [`broker`]: queues, exchanges and channels; uses `protocol`

pub mod broker;
pub mod protocol;

/// Tests and simulations use small limits, so that they reach them with few messages.
const HAS_SMALL_LIMITS: bool = cfg!(any(test, feature = "small-limits"));
