//! The parts of MQTT that a translator cannot do, because they concern other connections or outlast its own.
//!
//! This file has sessions and retained messages; `will` has wills.

mod will;

use std::sync::Arc;
use std::time::Duration;

use warren_broker::arguments::describe_object;
use warren_broker::queue::RetainedMessage;
use warren_broker::role::QueueRole;
use warren_broker::topology::{Command, Destination, QueueEntry};
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{MqttSession, RETAINED_TAG, Response, RetainedQuery};

use super::context::Context;
use super::session::Session;
use crate::base::connections::client_ids::{Claim, HeldId, Usage, Verdict};
use crate::base::events::topology::publish_deletions;
use crate::base::inputs::DeleteQueue;
use crate::base::node_requests::AskError;
use crate::base::requests::{DeleteCondition, QueueRequest, QueueResponse};
use crate::base::retry_deadline::OUTDATED;
use crate::clients::auth::{Identity, ObjectKind};

/// A connection that finds its client ID busy waits up to this much longer, so that two of them do not keep meeting.
const JITTER_MS: u64 = 16;

/// The `x-expires` of a durable queue whose session ends with its connection. All other sessions have whole seconds.
///
/// Such a queue expires, or the next connection deletes it. Its own connection must not do that: on a node that was paused or cut
/// off, it may end long after another one has begun a session with the same names, and would delete acknowledged messages.
const ENDING_EXPIRES_MS: i64 = 999;

/// The session of a connected client.
pub(super) struct OpenSession {
    session: MqttSession,
    id: HeldId,
}

impl Session {
    /// Has no lasting effect on the connection unless it succeeds, so it can be repeated after a temporary error.
    pub(super) async fn open_mqtt_session(&mut self, session: &MqttSession) -> Result<Response, AmqpError> {
        let context = &mut self.context;
        let identity = Identity {
            client_id: Some(session.client_id.as_str().into()),
            ..context.access.identity().clone()
        };
        context.access.log_in(identity, context.access.mechanism());
        if !context.shared.is_up_to_date(context.now_ms) {
            return Err(AmqpError::temporary(OUTDATED));
        }
        context.check_session(session)?;
        if session.will.as_ref().is_some_and(will::is_retained) {
            context.prepare_retained(&session.exchange).await?;
        }
        let id = context.claim_client_id(session).await?;
        // The previous connection may have declared a queue just before its end.
        context.check_session(session)?;
        for queue in context.session_queues(session) {
            if is_discarded(session, &queue) {
                context.delete_session_queue(&queue).await?;
            // This counts as a use, so the queue does not expire before its consumer has started.
            } else if context.shared.queues.counts(&queue).await?.is_none() {
                context.shared.wait_for_deletion(&queue).await;
            }
        }
        context.apply_session_expiry(session).await?;
        let bindings = session.queues.each_ref().map(|queue| {
            context.shared.topology().session_bindings(context.access.vhost(), &session.exchange, queue)
        });
        id.set_usage(Usage::Connected(Arc::clone(&context.link)));
        self.mqtt = Some(Box::new(OpenSession { session: session.clone(), id }));
        Ok(Response::Session(bindings))
    }

    pub(super) fn discard_will(&mut self) {
        self.mqtt.iter_mut().for_each(|open| open.session.will = None);
    }

    pub(super) async fn set_session_expiry(&mut self, expiry_s: u32) -> Result<(), AmqpError> {
        let Some(open) = &mut self.mqtt else { return Ok(()) };
        open.session.expiry_s = expiry_s;
        self.context.apply_session_expiry(&open.session).await
    }

    /// Handles the will and releases the client ID. The consumers and exclusive queues must have ended, because the next
    /// connection may begin as soon as the ID is free.
    pub(super) async fn end_mqtt_session(&mut self) {
        let Some(open) = self.mqtt.take() else { return };
        let OpenSession { session, id } = *open;
        will::publish_when_due(&self.context, session, id).await;
    }
}

/// Whether a queue that a new connection finds belongs to a session that has ended, or that the client does not want.
fn is_discarded(session: &MqttSession, queue: &QueueEntry) -> bool {
    session.is_clean || queue.exclusive.is_some() || declared_expires_ms(queue) == Some(ENDING_EXPIRES_MS)
}

fn declared_expires_ms(queue: &QueueEntry) -> Option<i64> {
    queue.arguments.inner().get("x-expires")?.as_long_long_int()
}

impl Context {
    fn session_queues(&self, session: &MqttSession) -> Vec<Arc<QueueEntry>> {
        let topology = self.shared.topology();
        session.queues.iter().filter_map(|name| topology.queue(self.access.vhost(), name).cloned()).collect()
    }

    /// Checks the permissions for the will, and for deleting or consuming the queues that exist.
    fn check_session(&mut self, session: &MqttSession) -> Result<(), AmqpError> {
        if let Some(will) = &session.will {
            self.access.check_write(ObjectKind::Exchange, &session.exchange)?;
            self.access.check_write_key(&session.exchange, &will.key)?;
        }
        self.session_queues(session).iter().try_for_each(|queue| match is_discarded(session, queue) {
            true => self.access.check_configure(ObjectKind::Queue, &queue.name),
            false => self.access.check_read(ObjectKind::Queue, &queue.name),
        })
    }

    /// Makes this connection the only one with its client ID. A node that does not answer gets the claim when it is back.
    async fn claim_client_id(&mut self, session: &MqttSession) -> Result<HeldId, AmqpError> {
        let access = &mut self.access;
        let may_use_queues = session.queues.iter().all(|queue| {
            access.check_configure(ObjectKind::Queue, queue).is_ok()
                && access.check_read(ObjectKind::Queue, queue).is_ok()
        });
        let (vhost, user, client_id) = (access.vhost(), access.user(), &session.client_id);
        let claim = Claim {
            key: (vhost.to_owned(), client_id.clone()),
            connection: self.link.id,
            user: (user.to_owned(), access.identity().has_token()),
            may_use_queues,
            is_clean: session.is_clean,
        };
        let ids = &self.shared.connections.client_ids;
        let (held, mut verdict) = (ids.hold(&claim), ids.judge(&claim));
        if verdict == Verdict::Free {
            for (node, response) in self.shared.ask_all(&claim).await {
                match response {
                    Ok(of_node) => verdict = verdict.max(of_node),
                    Err(AskError::Rejected(rejection)) if rejection.is_temporary => {
                        verdict = verdict.max(Verdict::Busy);
                    }
                    Err(AskError::Rejected(_)) => verdict = Verdict::Refused,
                    Err(AskError::NoResponse(_) | AskError::Stopping) => held.add_absent_node(node),
                }
            }
        }
        let in_use = format!("the MQTT client ID '{client_id}' in vhost '{vhost}' is in use");
        match verdict {
            Verdict::Free => Ok(held),
            Verdict::Busy => {
                drop(held);
                tokio::time::sleep(Duration::from_millis(
                    (self.link.id ^ self.shared.clock.now_us()) % JITTER_MS,
                ))
                .await;
                Err(AmqpError::temporary(format!(
                    "{in_use}, and its connection has not ended yet; try again later"
                )))
            }
            Verdict::Refused => {
                let text = format!(
                    "{in_use}, and user '{user}' may not configure and read its queues; choose another ID"
                );
                Err(AmqpError::channel(ReplyCode::AccessRefused, text))
            }
        }
    }

    /// Also deletes an exclusive queue, whose connection is gone with its node, or will find it deleted.
    async fn delete_session_queue(&mut self, queue: &QueueEntry) -> Result<(), AmqpError> {
        let request = DeleteQueue {
            vhost: queue.vhost.to_string(),
            name: queue.name.to_string(),
            connection: queue.exclusive.unwrap_or(self.link.id),
            condition: DeleteCondition::default(),
        };
        let (_, applied) = self.shared.delete_queue(request).await?;
        publish_deletions(&self.shared.events, self.access.user(), &applied.outcome);
        self.hold_until_synced(applied.log_index);
        Ok(())
    }

    /// Sets `x-expires` of the durable queues. A user who may not configure them gets them as they are.
    async fn apply_session_expiry(&mut self, session: &MqttSession) -> Result<(), AmqpError> {
        let expires_ms = ENDING_EXPIRES_MS.max(i64::from(session.expiry_s) * 1000);
        for queue in self.session_queues(session) {
            if queue.durable
                && declared_expires_ms(&queue) != Some(expires_ms)
                && self.access.check_configure(ObjectKind::Queue, &queue.name).is_ok()
            {
                let (vhost, name) = (queue.vhost.to_string(), queue.name.to_string());
                self.change_topology(Command::SetQueueExpiry { vhost, name, expires_ms }).await?;
            }
        }
        Ok(())
    }

    fn retained_queue(&self) -> Option<Arc<QueueEntry>> {
        self.shared.topology().vhost_queue(self.access.vhost(), QueueRole::Retained).cloned()
    }

    pub(super) async fn prepare_retained(&mut self, exchange: &str) -> Result<(), AmqpError> {
        self.access.check_write(ObjectKind::Exchange, exchange)?;
        if self.retained_queue().is_none() {
            self.change_topology(Command::CreateRetainedQueue { vhost: self.access.vhost().to_owned() })
                .await?;
        }
        Ok(())
    }

    pub(super) async fn read_retained(
        &mut self,
        number: u16,
        exchange: &str,
        queue: &str,
        query: &RetainedQuery,
    ) -> Result<Response, AmqpError> {
        self.access.check_binding_between(
            self.link.id,
            exchange,
            &Destination::Queue(queue.to_owned()),
            &query.filter,
        )?;
        let Some(retained) = self.retained_queue() else { return Ok(Response::Retained { next: None }) };
        let request = QueueRequest::ReadRetained(Box::new(query.clone()));
        let QueueResponse::Retained(page) =
            self.shared.queues.request(retained.target(), request).wait().await
        else {
            let queue = describe_object("queue", &retained.name, &retained.vhost);
            return Err(AmqpError::temporary(format!(
                "the retained messages in the internal {queue} cannot be read; try again later"
            ))
            .about_queue(&retained.name));
        };
        let queued_before = self.output.begin_deliveries();
        for RetainedMessage { key, header, body } in page.messages {
            self.output.frames.stored(number, &body, &body, |frames, body| {
                frames.deliver(number, RETAINED_TAG, 0, false, &[], key.as_bytes(), &header, body);
            });
        }
        self.output.mark_deliveries(queued_before);
        Ok(Response::Retained { next: page.next })
    }
}
