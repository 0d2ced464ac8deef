//! Converts the records of a queue to saved messages, and saved messages to transfers into a queue.

use bytes::Bytes;
use warren_broker::arguments::OFFSET_MAX;
use warren_broker::batch::{Message, Role};
use warren_broker::dead_letter::death_queues;
use warren_broker::queue::RetainedMessage;
use warren_broker::role::QueueRole;
use warren_broker::source::Source;
use warren_broker::topology::{QueueEntry, Topology};
use warren_broker::undeliverable::Undeliverable;
use warren_broker::{batch, named};
use warren_node::base::clock::Clock;
use warren_node::base::shared::Shared;
use warren_node::queues::transfer::{BATCH_BYTES, TaskTransfers};
use warren_protocol::{properties, unframed};

use super::saved_message::SavedMessage;
use crate::admin::messages::undeliverable::is_queue_for_them;

/// Room above `limits.frame_max_bytes` for the headers that the broker has added, such as `x-death`. Without it, a publisher
/// could make a message that is stored and backed up, but never restored.
const OWN_HEADERS_BYTES: u32 = 32 << 10;
/// The five names in the description of an undeliverable message. Its further keys come from one content header.
const DESCRIPTION_NAMES_BYTES: usize = 5 * 256;

/// Appends a record as a saved message. Returns `None` if the record is invalid.
pub(crate) fn save(clock: &Clock, record: &Bytes, offset: Option<u64>, out: &mut Vec<u8>) -> Option<()> {
    let opened = match batch::read(record)?.0.role {
        Role::Undeliverable => Some(Undeliverable::open(record)?),
        _ => None,
    };
    let record = opened.as_ref().map_or(record, |(_, inner)| inner);
    let (message, _) = batch::read(record)?;
    let to_unix_ms = |at_ms| clock.to_unix_ms(at_ms);
    // The due time of a half message is its next check, and its checks begin again.
    let is_half = message.role.is_transactional();
    let saved = SavedMessage {
        offset,
        arrived_ms: to_unix_ms(message.enqueued_ms),
        due_at_ms: message.due_at_ms.filter(|_| !is_half).map(to_unix_ms),
        priority: message.priority,
        has_id: named::id_of(&message).is_some(),
        copies: batch::copies(record),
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

/// Appends a retained message of MQTT, whose header has its quality of service. The broker does not know when it arrived.
pub(super) fn save_retained(clock: &Clock, message: &RetainedMessage, out: &mut Vec<u8>) {
    let RetainedMessage { key, header, body, expires_at_ms } = message;
    let due_at_ms = expires_at_ms.map(|at_ms| clock.to_unix_ms(at_ms));
    SavedMessage { routing_key: key.as_bytes(), header, body, due_at_ms, ..SavedMessage::default() }
        .encode(out);
}

/// The messages of a block that a client could not have published.
#[derive(Default)]
pub(crate) struct LeftOut {
    pub(crate) count: u64,
    /// The reason for the first one.
    pub(crate) reason: Option<String>,
}

/// Prepares saved messages for a queue. Returns their transfers, and those that are left out. One such message must
/// not cost the others of its queue.
///
/// # Errors
/// If the bytes are no messages for this kind of queue.
pub(crate) fn prepare_restore(
    shared: &Shared,
    queue: &QueueEntry,
    messages: &[u8],
    restarts_ttl: bool,
) -> Result<(TaskTransfers, LeftOut), String> {
    let mut transfers = TaskTransfers::new(Source::Restore { first_offset: None });
    let (clock, now_ms) = (&shared.clock, shared.clock.now_ms());
    let (mut next_offset, mut batch_bytes, mut left_out) = (None, 0, LeftOut::default());
    let frame_max = shared.live_config.load().limits.frame_max_bytes;
    for saved in SavedMessage::decode_all(messages) {
        let mut saved = saved
            .filter(|saved| belongs_in(saved, queue))
            .ok_or("the request body is not a valid backup block")?;
        if let Err(reason) = check(&saved, queue, shared.config.limits.message_bytes_max, frame_max) {
            left_out.count += 1;
            left_out.reason.get_or_insert(reason);
            continue;
        }
        // With a time in the future, a message would outlive every time to live that an operator has set.
        saved.arrived_ms = saved.arrived_ms.min(clock.to_unix_ms(now_ms));
        saved.undeliverable.iter_mut().for_each(|it| it.at_ms = it.at_ms.min(clock.to_unix_ms(now_ms)));
        let mut message = to_message(clock, queue, &saved, restarts_ttl, now_ms);
        if is_delayed_at_least_once(&shared.topology(), queue, &saved) {
            message.role = Role::AtLeastOnce;
        }
        // Each batch names the offset of its first message, so it must end at a gap in the offsets.
        if saved.offset != next_offset || batch_bytes >= BATCH_BYTES {
            transfers.set_source(Source::Restore { first_offset: saved.offset });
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
    Ok((transfers, left_out))
}

/// Checks that the queue and its consumers can rely on the message as on one that a client has published.
fn check(saved: &SavedMessage<'_>, queue: &QueueEntry, body_max: u64, frame_max: u32) -> Result<(), String> {
    let frame_max = frame_max.saturating_add(OWN_HEADERS_BYTES);
    unframed::check_size(&saved.as_publish(), body_max, frame_max).map_err(|error| error.text)?;
    saved.check()?;
    if saved.has_id {
        let is_half = queue.role == QueueRole::HalfMessages;
        named::check_waiting_id(properties::headers(saved.header), is_half)
            .map_err(|it| format!("invalid header '{}': {}", String::from_utf8_lossy(it.name), it.reason))?;
    }
    let Some(description) = &saved.undeliverable else { return Ok(()) };
    let Undeliverable { source, exchange, routing_keys, original_routing_key, queue, .. } = &**description;
    let names = || [source, exchange, original_routing_key].into_iter().chain(queue);
    // Characters are counted, because each invalid byte of a key was replaced by a character of three bytes.
    if names().any(|name| name.chars().count() > 255) {
        return Err("a name of an undeliverable message has more than 255 bytes".to_owned());
    }
    let texts = names().chain(routing_keys);
    if texts.map(|text| 1 + text.len()).sum::<usize>() > frame_max as usize + DESCRIPTION_NAMES_BYTES {
        return Err("the names and keys of an undeliverable message exceed limits.frame_max_bytes".to_owned());
    }
    Ok(())
}

/// Whether the message has the fields that this kind of queue needs, and no others.
fn belongs_in(saved: &SavedMessage<'_>, queue: &QueueEntry) -> bool {
    let is_half = queue.role == QueueRole::HalfMessages;
    saved.offset.is_none_or(|offset| queue.settings.is_stream() && offset <= OFFSET_MAX)
        && saved.undeliverable.is_some() == is_queue_for_them(queue)
        && match queue.exchange() {
            None => !saved.has_id,
            Some(_) if is_half => saved.has_id,
            Some(_) => saved.due_at_ms.is_some(),
        }
}

/// Whether a message had [`Role::AtLeastOnce`], which the file does not say. Only the broker's own dead letters count
/// their copies, so a publisher cannot get that role with an `x-death` header.
fn is_delayed_at_least_once(topology: &Topology, queue: &QueueEntry, saved: &SavedMessage<'_>) -> bool {
    if !queue.role.serves_exchange() || saved.has_id || saved.copies == 0 {
        return false;
    }
    let last = death_queues(properties::headers(saved.header)).next();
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
    } else if restarts_ttl && !queue.role.serves_exchange() && !queue.settings.is_stream() {
        let ttl_ms = saved.due_at_ms.map(|at_ms| at_ms.saturating_sub(saved.arrived_ms));
        Message { enqueued_ms: now_ms, due_at_ms: ttl_ms.map(|ms| now_ms.saturating_add(ms)), ..message }
    } else {
        message
    }
}
