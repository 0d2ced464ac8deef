//! Deduplication: the leader's decisions about message IDs. The store remembers them, and `admission` drops the
//! messages that repeat one.

use warren_protocol::properties::Properties;

use crate::batch::{self, Batch, Message};
use crate::deduplication::{Id, Lifetime};
use crate::queue::SeqRange;
use crate::queue::core::Core;
use crate::queue::store::Change;

/// Returns the approximate memory for message IDs.
#[inline]
pub(in crate::queue) fn id_bytes(core: &Core) -> usize {
    if core.states.store.has_tables() { core.states.store.tables().ids().memory_bytes() } else { 0 }
}

/// Returns the limit for the command `ForgetIds` that removes the oldest IDs whose time is over, or `None` if there are
/// none.
pub(in crate::queue) fn unexpired_id_bytes(core: &Core, now_ms: u64) -> Option<usize> {
    let bytes = Some(id_bytes(core)).filter(|bytes| *bytes > 0)?;
    Some(core.states.store.tables().ids().unexpired_bytes(now_ms)).filter(|unexpired| *unexpired < bytes)
}

/// Returns `None` if the message has no ID, or the queue no deduplication.
pub(in crate::queue) fn id_of(core: &Core, message: &Message<'_>) -> Option<Id> {
    core.options.settings.deduplication.as_ref()?.message_id(headers_of(message))
}

/// Returns whether the first message with this ID is durable, or `None` if the ID is unknown or its time is over.
///
/// An ID that lasts while its message is queued ends when clients have finished with that message. A consumer
/// retries a message by settling it and publishing it again. The original may then still wait for its dead-letter
/// exchange, or be among the `settled` ones of the same transaction. If it counted, the copy would be dropped and
/// the original removed, and nothing would be left.
pub(in crate::queue) fn find_id(core: &Core, id: &[u8], settled: &[SeqRange], now_ms: u64) -> Option<bool> {
    let (lifetime, is_durable) = core.states.store.tables().ids().get(id)?;
    let is_valid = match lifetime {
        Lifetime::UntilMs(at_ms) => at_ms > now_ms,
        Lifetime::WhileQueued(seq) => {
            (!core.states.withheld().contains(&seq) || core.states.retries().contains(seq))
                && !settled.iter().any(|(first, count)| (*first..first.saturating_add(*count)).contains(&seq))
        }
    };
    is_valid.then_some(is_durable)
}

/// Returns the changes that remember the IDs of new messages, whose numbers start with `first`.
///
/// A dead letter or a delayed message is accepted even if its ID is known. If it is transient, it must not replace the
/// ID of a durable message: the next persistent copy would then be accepted too, as no duplicate of a transient one.
pub(in crate::queue) fn id_changes(
    core: &Core,
    first: u64,
    batch: &Batch,
    now_ms: u64,
) -> impl Iterator<Item = Change> {
    core.options.settings.deduplication.iter().flat_map(move |settings| {
        (first..).zip(batch::messages(&batch.records)).filter_map(move |(seq, message)| {
            let (headers, is_durable) = (headers_of(&message), core.options.durable && message.persistent);
            let id = settings.message_id(headers)?;
            if !is_durable && find_id(core, &id, &[], now_ms) == Some(true) {
                return None;
            }
            Some(Change::Id { id, lifetime: settings.lifetime(seq, headers, now_ms), is_durable })
        })
    })
}

/// Forgets the oldest IDs until the others fit `x-cache-size`, and need at most this much memory.
pub(in crate::queue) fn forget_ids(core: &mut Core, bytes_max: usize) {
    let excess = core.states.store.tables().ids().excess(core.options.id_count_max(), bytes_max);
    for id in excess.into_iter().flatten() {
        core.states.store.record(&Change::ForgetIdsThrough(id));
    }
}

fn headers_of<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    Properties::parse(message.header).ok()?.headers
}
