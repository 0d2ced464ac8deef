//! Stores a publish with QoS 2 exactly once, also if its session reconnects (MQTT 5.0, section 4.3.3).
//!
//! A client repeats its publish until it has a `PUBREC`, perhaps through another node. So the message is stored in a
//! transaction together with a marker for its packet ID, and the vhost's queue for retained messages refuses that transaction if
//! it has the marker already. The `PUBREL` removes the marker. Its `PUBCOMP` waits until the removal is durable, because the client
//! then uses the packet ID for another message.
//!
//! A session that ends with its connection needs none of this: its translator remembers the packet IDs.

use std::sync::Arc;

use warren_broker::channel::transaction::QueuePublishes;
use warren_broker::queue::{MarkerAction, MarkerRequest};
use warren_broker::topology::taken_over;
use warren_protocol::error::AmqpError;
use warren_protocol::method::BASIC_PUBLISH;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{Marker, Response};

use super::retained::unavailable;
use crate::base::refused_publishes::RefusalReason;
use crate::base::requests::{QueueRequest, QueueResponse};
use crate::base::retry_deadline::RetryDeadline;
use crate::clients::connection::session::Session;
use crate::queues::commit::commit;

enum Outcome {
    Stored,
    /// An earlier publish has stored the message, or an attempt whose answer was lost.
    Repeated,
    Refused(AmqpError),
}

/// Commits the publish in the channel's transaction, and confirms it like any other.
pub(in crate::clients::connection) async fn commit_once(
    session: &mut Session,
    number: u16,
    marker: Marker,
) -> Result<(), AmqpError> {
    let publishes = session.publisher.take_transaction(&mut session.context, number)?;
    if publishes.is_empty() {
        // The publish has failed, and has its nack.
        return Ok(());
    }
    let (best_effort, publishes): (Vec<_>, _) =
        publishes.into_iter().partition(|it| it.target.is_best_effort);
    // A temporary error would make the caller repeat the request, whose transaction is gone.
    let outcome =
        store_once(session, publishes, marker).await.map_err(|error| set_temporary(error, false))?;
    match &outcome {
        Outcome::Stored => {
            best_effort.into_iter().for_each(|it| session.publisher.send_taken(&session.context, it));
        }
        Outcome::Repeated => {}
        Outcome::Refused(error) => {
            session.context.count_refused(RefusalReason::NotCommitted, 1);
            session.record_error(error, BASIC_PUBLISH);
        }
    }
    let (context, is_stored) = (&mut session.context, !matches!(outcome, Outcome::Refused(_)));
    let confirms = context.channel(number)?.confirms.get_or_insert_default();
    let publish = confirms.publish(1, 0, false);
    confirms.complete(&[(publish, 1)], is_stored);
    context.write_confirms(number);
    Ok(())
}

/// # Errors
/// If it is unknown whether the message is stored. The connection must end then, so that the client repeats its publish.
async fn store_once(
    session: &mut Session,
    mut publishes: Vec<QueuePublishes>,
    marker: Marker,
) -> Result<Outcome, AmqpError> {
    let (shared, mut deadline) = (Arc::clone(&session.context.shared), RetryDeadline::default());
    loop {
        // The queue of a clean session may have ended with its node.
        publishes.retain(|it| shared.topology().queue_by_id(it.target.id).is_some());
        // The coordinator has the message for all other queues, so the `PUBREC` need not wait for its arrival there.
        let result = commit(&shared, session.context.access.vhost(), publishes.clone(), Vec::new()).await;
        let Err(error) = result else { return Ok(Outcome::Stored) };
        // A full queue may refuse the repetition of a stored message, so no error shows that the marker is missing.
        if ask_for_marker(session, MarkerAction::Find(marker)).await? {
            return Ok(Outcome::Repeated);
        }
        let has_lost_queue = publishes.iter().any(|it| shared.topology().queue_by_id(it.target.id).is_none());
        let is_temporary = has_lost_queue || error.code == ReplyCode::InternalError;
        if let Err(error) =
            deadline.pause(&shared.clock, &shared.shutdown, set_temporary(error, is_temporary)).await
        {
            return if shared.shutdown.has_begun() { Err(error) } else { Ok(Outcome::Refused(error)) };
        }
    }
}

pub(in crate::clients::connection) async fn remove_marker(
    session: &mut Session,
    packet_id: u16,
) -> Result<Response, AmqpError> {
    ask_for_marker(session, MarkerAction::Remove(packet_id)).await.map(|_| Response::MarkerRemoved(packet_id))
}

async fn ask_for_marker(session: &mut Session, action: MarkerAction) -> Result<bool, AmqpError> {
    let (mqtt, context) = session.mqtt_parts()?;
    let (queue, fence) = context.retained_queue().zip(mqtt.fence).ok_or_else(taken_over)?;
    let request = MarkerRequest { client_id: mqtt.connect.client_id.clone(), fence, action };
    match context.shared.queues.request(queue.target(), QueueRequest::Marker(Box::new(request))).wait().await
    {
        QueueResponse::Marker(found) => found.ok_or_else(taken_over),
        _ => Err(unavailable(&queue)),
    }
}

fn set_temporary(mut error: AmqpError, is_temporary: bool) -> AmqpError {
    error.is_temporary = is_temporary;
    error
}
