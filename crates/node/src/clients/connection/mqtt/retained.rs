//! Reads the retained messages for a new subscription.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use tokio::sync::Semaphore;
use warren_broker::arguments::describe_object;
use warren_broker::ids::QueueId;
use warren_broker::queue::RetainedMessage;
use warren_broker::topology::QueueEntry;
use warren_platform::sync::lock;
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::LARGE_BODY_BYTES;
use warren_protocol::translation::{RETAINED_TAG, Response, RetainedQuery};

use crate::base::requests::{QueueRequest, QueueResponse};
use crate::clients::auth::Place;
use crate::clients::connection::context::Context;
use crate::clients::connection::session::Session;

/// The pages that a node reads from one group at a time. Each may have a message of many megabytes.
const READS_MAX: usize = 4;

/// Limits the memory for retained messages that come from other nodes. Each response is a copy, so forty devices that subscribe to
/// a firmware image of 16 MB would otherwise need 640 MB on this node, and as much again on the leader.
#[derive(Debug, Default)]
pub(in crate::clients) struct RetainedReads {
    /// By the mailbox of the group, so that an unavailable one does not hold up the others.
    permits: Mutex<BTreeMap<u16, Arc<Semaphore>>>,
    /// The large bodies that some connection is still writing, by their queue and key.
    bodies: Mutex<BTreeMap<(QueueId, String), Weak<Bytes>>>,
}

struct SharedBody(Arc<Bytes>);

impl AsRef<[u8]> for SharedBody {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl RetainedReads {
    /// Returns an equal body that is in memory already, if there is one.
    fn share(&self, queue: QueueId, key: &str, body: Bytes) -> Bytes {
        let key = (queue, key.to_owned());
        let known = lock(&self.bodies).get(&key).and_then(Weak::upgrade);
        Bytes::from_owner(SharedBody(known.filter(|known| **known == body).unwrap_or_else(|| {
            let (body, mut bodies) = (Arc::new(body), lock(&self.bodies));
            bodies.retain(|_, body| body.strong_count() > 0);
            bodies.insert(key, Arc::downgrade(&body));
            body
        })))
    }
}

pub(in crate::clients::connection) async fn read_retained(
    session: &mut Session,
    number: u16,
    query: &RetainedQuery,
) -> Result<Response, AmqpError> {
    let (mqtt, context) = session.mqtt_parts()?;
    let (count, next) = deliver_retained(context, number, query).await?;
    // A client may disconnect before its translator can report that it lacks nothing.
    if count == 0 && query.from.is_empty() && next.is_none() {
        mqtt.unsent_retained = mqtt.unsent_retained.saturating_sub(1);
    }
    Ok(Response::Retained { next })
}

/// Delivers one page. Returns the number of its messages, and the key at which the next one begins.
async fn deliver_retained(
    context: &mut Context,
    number: u16,
    query: &RetainedQuery,
) -> Result<(usize, Option<String>), AmqpError> {
    context.access.check_messages(context.link.id, Place::Binding(context.mqtt_exchange(), &query.filter))?;
    let Some(queue) = context.retained_queue() else { return Ok((0, None)) };
    let reads = &context.clients.retained_reads;
    let permits = Arc::clone(
        lock(&reads.permits).entry(queue.shard).or_insert_with(|| Arc::new(Semaphore::new(READS_MAX))),
    );
    let _permit = permits.acquire().await;
    let request = QueueRequest::ReadRetained(Box::new(query.clone()));
    let QueueResponse::Retained(page) = context.shared.queues.request(queue.target(), request).wait().await
    else {
        return Err(unavailable(&queue));
    };
    let (queued_before, count) = (context.output.begin_deliveries(), page.messages.len());
    for RetainedMessage { key, header, body, .. } in page.messages {
        let body = if body.len() >= LARGE_BODY_BYTES { reads.share(queue.id, &key, body) } else { body };
        context.output.frames.stored(number, &body, &body, |frames, body| {
            frames.deliver(number, RETAINED_TAG, 0, false, &[], key.as_bytes(), &header, body);
        });
    }
    context.output.mark_deliveries(queued_before);
    Ok((count, page.next))
}

pub(super) fn unavailable(queue: &QueueEntry) -> AmqpError {
    let name = describe_object("queue", &queue.name, &queue.vhost);
    AmqpError::temporary(format!(
        "the internal {name} for retained messages does not respond; try again later"
    ))
    .about_queue(&queue.name)
}
