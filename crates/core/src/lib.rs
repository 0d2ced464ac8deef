//! The parts of Warren that make decisions. They use no socket, file, clock or task, so the same inputs always give
//! the same results.
//!
//! - [`protocol`]: AMQP encoding and decoding, and the state of one connection
//! - [`broker`]: queues, exchanges and channels; uses `protocol`

pub mod broker;
pub mod protocol;

/// Tests and simulations use small limits, so that they reach them with few messages.
const HAS_SMALL_LIMITS: bool = cfg!(any(test, feature = "small-limits"));

/// Marks a branch that only a mistake of our own can reach. With debug assertions, as in the tests and the simulation,
/// it panics with the given reason. Otherwise it does nothing, so the caller still needs a harmless way out:
/// `let Some(slot) = slots.get(&id) else { return debug_unreachable!("the queue has just run a command") };`
#[macro_export]
macro_rules! debug_unreachable {
    ($($reason:tt)+) => {
        if cfg!(debug_assertions) {
            unreachable!($($reason)+)
        }
    };
}
