//! Partitions: queues or streams of one topic, which workers share among themselves.
//!
//! Every worker subscribes to all partitions, and says the number of each. Each partition sorts its consumers in the same
//! way, and activates the one at the position of its number. So the shares of the workers differ by at most one, although
//! the partitions may have different leaders and never talk to each other:
//!
//! ```text
//! partition   0  1  2  3  4  5
//! 2 workers   A  B  A  B  A  B
//! 3 workers   A  B  C  A  B  C
//! ```
//!
//! Each topic begins at another worker, chosen by its name. Otherwise A and B would get all topics with two partitions,
//! however many workers there are.

use amq_protocol::types::FieldTable;
use serde::{Deserialize, Serialize};
use warren_protocol::error::AmqpError;

use super::validate::{ValueCheck, invalid_argument};
use super::value::number;
use crate::exchange::hash::hash;
use crate::ids::ConnectionId;

/// The argument of `basic.consume`.
pub const PARTITION_INDEX: &str = "x-partition-index";

/// A consumer's claim to a share of the partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partition {
    /// The number of the partition that the consumer has subscribed to.
    pub index: u16,
    /// The position of the worker that gets partition 0 of this topic, modulo the number of workers.
    pub first_worker: u32,
    /// These two order the consumers.
    pub connection: ConnectionId,
    pub tag: String,
}

impl Partition {
    /// Returns `None` for a consumer without a valid index.
    ///
    /// The topic is the name of the queue without the index at its end. If the name does not end in the index, the
    /// partitions of one topic could not agree on a worker, so they begin with the first.
    #[must_use]
    pub fn read(
        arguments: &FieldTable,
        queue: &str,
        connection: ConnectionId,
        tag: &str,
    ) -> Option<Box<Self>> {
        let index = u16::try_from(number(arguments, PARTITION_INDEX)?).ok()?;
        let topic = queue.trim_end_matches(|c: char| c.is_ascii_digit());
        let has_topic = queue[topic.len()..].parse() == Ok(index);
        let first_worker = if has_topic { first_worker(topic) } else { 0 };
        Some(Box::new(Self { index, first_worker, connection, tag: tag.to_owned() }))
    }

    /// Checks the argument of a consumer. `is_one_active` says whether only one of it and its peers gets messages.
    ///
    /// # Errors
    /// 406 for an invalid index, and where partitions could not keep their order.
    pub fn check(
        arguments: &FieldTable,
        is_one_active: bool,
        no_ack: bool,
        queue: &str,
    ) -> Result<(), AmqpError> {
        ValueCheck::Between(0, u16::MAX.into()).require_own(PARTITION_INDEX, arguments, queue)?;
        let reason = match (is_one_active, no_ack) {
            _ if !arguments.contains_key(PARTITION_INDEX) => return Ok(()),
            (false, _) => {
                "it needs a queue with x-single-active-consumer, or a stream and x-stream-consumer-name"
            }
            (_, true) => {
                "it needs manual acknowledgements, because a partition is reassigned only after its \
                 messages are settled"
            }
            _ => return Ok(()),
        };
        Err(invalid_argument(PARTITION_INDEX, queue, reason))
    }

    /// Returns the consumer that should be active. Each comes with its priority and its claim.
    pub(crate) fn choose<'p, T>(consumers: impl Iterator<Item = (T, i32, &'p Self)>) -> Option<T> {
        let mut consumers: Vec<_> = consumers.collect();
        let highest = consumers.iter().map(|(_, priority, _)| *priority).max()?;
        consumers.retain(|(_, priority, _)| *priority == highest);
        consumers.sort_by_key(|(.., claim)| (claim.connection, &claim.tag));
        let Self { index, first_worker, .. } = *consumers.first()?.2;
        let position = (first_worker as usize + usize::from(index)) % consumers.len();
        Some(consumers.swap_remove(position).0)
    }
}

/// The last digit is added instead of hashed, so that `topic0` to `topic5` begin at six different workers. With a hash of the
/// whole name, chance left three of six idle.
fn first_worker(topic: &str) -> u32 {
    let (digits, text): (Vec<_>, Vec<_>) = topic.bytes().partition(u8::is_ascii_digit);
    let (last, leading) = digits.split_last().unwrap_or((&0, &[]));
    (hash(&[&text, leading].concat()) >> 33) as u32 + u32::from(*last)
}
