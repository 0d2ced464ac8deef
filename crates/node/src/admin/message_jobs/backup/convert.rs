//! Converts the records of a queue to saved messages, and saved messages to transfers into a queue.

use bytes::Bytes;
use warren_core::broker::batch::{Message, Role};
use warren_core::broker::dead_letter::former_queues;
use warren_core::broker::topology::QueueEntry;
use warren_core::broker::undeliverable::Undeliverable;
use warren_core::broker::{batch, named};
use warren_core::protocol::properties;

use super::saved_message::SavedMessage;
use crate::admin::message_jobs::undeliverable::is_queue_for_them;
use crate::base::clock::Clock;
use crate::base::requests::PublishSource;
use crate::base::shared::Shared;
use crate::queues::transfer::{BATCH_BYTES, TaskTransfers};

/// Above the highest `x-stream-initial-offset` plus all messages that a stream can ever get, and far from an overflow.
const OFFSET_MAX: u64 = 3 << 61;

/// Appends a record as a saved message. Returns `None` if the record is invalid.
pub(crate) fn save(clock: &Clock, record: &Bytes, offset: Option<u64>, out: &mut Vec<u8>) -> Option<()> {
    let opened = match batch::read(record)?.0.role {
        Role::Undeliverable => Some(Undeliverable::open(record)?),
        _ => None,
    };
    let record = opened.as_ref().map_or(record, |(_, inner)| inner);
    let (message, _) = batch::read(record)?;
    let to_unix_ms = |at_ms| clock.to_unix_ms(at_ms);
    // The record of a half message has its next check and the number of checks there, and both begin again.
    let is_half = message.role.is_transactional();
    let saved = SavedMessage {
        offset,
        arrived_ms: to_unix_ms(message.enqueued_ms),
        due_at_ms: message.due_at_ms.filter(|_| !is_half).map(to_unix_ms),
        priority: message.priority,
        has_id: named::id_of(&message).is_some(),
        copies: if is_half { 0 } else { batch::copies(record) },
        automatic_deaths: message.automatic_deaths,
        exchange: message.exchange,
        routing_key: message.routing_key,
        header: message.header,
        body: message.body,
        undeliverable: opened.as_ref().map(|(description, _)| {
            Box::new(Undeliverable {
                due_at_ms: description.due_at_ms.map(to_unix_ms),
                ..description.clone()
            })
        }),
    };
    saved.encode(out);
    Some(())
}

/// Prepares saved messages for a queue. Returns their transfers and the number of messages that are left out, because
/// they are larger than this node allows.
///
/// # Errors
/// If the bytes are no messages for this kind of queue.
pub(crate) fn prepare_restore(
    shared: &Shared,
    queue: &QueueEntry,
    messages: &[u8],
    restarts_ttl: bool,
) -> Result<(TaskTransfers, u64), String> {
    let mut transfers = TaskTransfers::new(PublishSource::Restore { first_offset: None });
    let (clock, now_ms) = (&shared.clock, shared.clock.now_ms());
    let (mut next_offset, mut batch_bytes, mut too_large) = (None, 0, 0);
    for saved in SavedMessage::decode_all(messages) {
        let saved =
            saved.filter(|saved| belongs_in(saved, queue)).ok_or("the body is no block of a backup")?;
        if saved.body.len() as u64 > shared.config.limits.message_bytes_max {
            too_large += 1;
            continue;
        }
        let mut message = to_message(clock, queue, &saved, restarts_ttl, now_ms);
        if is_delayed_at_least_once(shared, queue, &saved) {
            message.role = Role::AtLeastOnce;
        }
        // Each batch names the offset of its first message, so it must end at a gap in the offsets.
        if saved.offset != next_offset || batch_bytes >= BATCH_BYTES {
            transfers.set_source(PublishSource::Restore { first_offset: saved.offset });
            batch_bytes = 0;
        }
        next_offset = saved.offset.map(|offset| offset + 1);
        batch_bytes += message.length();
        let Some(description) = &saved.undeliverable else {
            transfers.add(&[queue.target()], &message, saved.copies);
            continue;
        };
        let since_ms = if restarts_ttl { now_ms } else { clock.node_ms_of(description.at_ms) };
        let due_at_ms = description.due_at_ms.map(|at_ms| clock.node_ms_of(at_ms));
        let record =
            Undeliverable { due_at_ms, ..Undeliverable::clone(description) }.wrap(&message, since_ms);
        batch::messages(&record).for_each(|wrapper| transfers.add(&[queue.target()], &wrapper, 0));
    }
    Ok((transfers, too_large))
}

/// Whether the queue and its consumers can rely on the message as on one that a client has published.
fn belongs_in(saved: &SavedMessage<'_>, queue: &QueueEntry) -> bool {
    let is_half = queue.settings.features().transactions.is_some();
    saved.exchange.len().max(saved.routing_key.len()) <= usize::from(u8::MAX)
        && properties::body_size(saved.header) == Some(saved.body.len() as u64)
        && saved.offset.is_none_or(|offset| queue.settings.is_stream() && offset <= OFFSET_MAX)
        && saved.undeliverable.is_some() == is_queue_for_them(queue)
        && match queue.delay_queue_of {
            None => !saved.has_id,
            Some(_) if is_half => saved.has_id,
            Some(_) => saved.due_at_ms.is_some(),
        }
}

/// Whether a message had [`Role::AtLeastOnce`], which the file does not say. Only the broker's own dead letters count
/// their copies, so a publisher cannot get that role with an `x-death` header.
fn is_delayed_at_least_once(shared: &Shared, queue: &QueueEntry, saved: &SavedMessage<'_>) -> bool {
    if queue.delay_queue_of.is_none() || saved.has_id || saved.copies == 0 {
        return false;
    }
    let topology = shared.topology();
    let last = former_queues(properties::headers(saved.header)).next();
    let source = last.and_then(|name| topology.queue(&queue.vhost, std::str::from_utf8(name).ok()?));
    source.is_some_and(|source| source.settings.is_at_least_once)
}

fn to_message<'a>(
    clock: &Clock,
    queue: &QueueEntry,
    saved: &SavedMessage<'a>,
    restarts_ttl: bool,
    now_ms: u64,
) -> Message<'a> {
    let message = Message {
        exchange: saved.exchange,
        routing_key: saved.routing_key,
        header: saved.header,
        body: saved.body,
        enqueued_ms: clock.node_ms_of(saved.arrived_ms),
        due_at_ms: saved.due_at_ms.map(|at_ms| clock.node_ms_of(at_ms)),
        priority: saved.priority,
        // Also with delivery mode 1, because the end of a restore promises that all messages are on disk.
        persistent: true,
        // Consumers of a stream know by the offset whether they have processed a message.
        may_be_duplicate: !queue.settings.is_stream(),
        automatic_deaths: saved.automatic_deaths,
        role: if saved.has_id { Role::Named } else { Role::Message },
    };
    if let Some(settings) = &queue.settings.features().transactions {
        Message { role: Role::Half, due_at_ms: Some(now_ms.saturating_add(settings.timeout_ms)), ..message }
    } else if restarts_ttl && queue.delay_queue_of.is_none() && !queue.settings.is_stream() {
        let ttl_ms = saved.due_at_ms.map(|at_ms| at_ms.saturating_sub(saved.arrived_ms));
        Message { enqueued_ms: now_ms, due_at_ms: ttl_ms.map(|ms| now_ms.saturating_add(ms)), ..message }
    } else {
        message
    }
}
