//! The broker as pure state machines: they receive commands, return effects, and get the time as an argument.
//!
//! - [`batch`]: record format of messages
//! - [`topology`], [`exchange`], [`arguments`]: declarations and routing
//! - [`policy`]: settings for queues and exchanges by name
//! - [`rights`]: permissions of users
//! - [`shovel`]: definitions of shovels and federation links, and their messages in transfer
//! - [`queue`]: messages and consumers of one queue; `settlement`, `token_bucket`: values that it both uses and stores
//! - [`role`]: what a queue is for; [`source`]: how messages arrive in it
//! - [`dead_letter`], [`delay`], [`delivery_count`]: headers of dead-lettered, delayed and requeued messages
//! - [`exit`]: why messages leave their queues; [`undeliverable`]: those that the broker could not place
//! - [`deduplication`]: detection of repeated messages
//! - [`named`]: headers of delayed messages with an ID and of transactional messages
//! - [`trace`]: entries that describe the life of a message
//! - [`counts`]: message counters; [`report_timer`]: limit for repeated warnings
//! - [`readable`]: times, sizes and counts for people; [`spelling`]: finds the name that was probably meant
//! - [`printable`]: text from clients, made safe for terminals; [`advised_command`]: commands for operators, with such text
//! - [`channel`]: publishes, confirms, deliveries and acknowledgements of one channel
//! - [`codec`]: encoding of stored and sent values; [`versions`]: which encodings a cluster uses
//! - [`ids`]: IDs of queues, nodes and groups; `maps`: hash maps; `seq_set`: sets of message numbers

pub mod advised_command;
pub mod arguments;
pub mod batch;
pub mod channel;
pub mod codec;
pub mod counts;
pub mod dead_letter;
pub mod deduplication;
pub mod delay;
pub mod delivery_count;
pub mod exchange;
pub mod exit;
pub mod ids;
pub mod maps;
pub mod named;
pub mod policy;
pub mod printable;
pub mod queue;
pub mod readable;
pub mod report_timer;
pub mod rights;
pub mod role;
pub mod seq_set;
mod settlement;
pub mod shovel;
pub mod source;
pub mod spelling;
mod token_bucket;
pub mod topology;
pub mod trace;
pub mod undeliverable;
pub mod versions;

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
