//! Repeats or delays requests while a passing state of the cluster would make them fail. `base/retry_deadline.rs` lists
//! these states. The connection handles nothing else in the meantime, as when a queue waits for a leader.

use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic, queue};
use tokio::time::{Instant, timeout_at};
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::Input;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::Request;

use super::session::Session;
use crate::base::refused_publishes::RefusalReason;
use crate::base::retry_deadline::{OUTDATED, RETRY_DEADLINE_MS, RetryDeadline};
use crate::clients::auth::ObjectKind;

#[derive(Clone, Copy)]
pub(super) enum Repeatable<'a> {
    Method(&'a AMQPClass),
    Request(&'a Request),
}

impl Session {
    /// Whether a method can fail temporarily, and be repeated then. A commit cannot, because it may have taken effect.
    pub(super) fn may_repeat(&self, method: &AMQPClass) -> bool {
        match method {
            AMQPClass::Queue(_) | AMQPClass::Exchange(_) => true,
            AMQPClass::Basic(basic::AMQPMethod::Consume(_) | basic::AMQPMethod::Get(_)) => {
                self.context.shared.cluster.is_some()
            }
            _ => false,
        }
    }

    /// Executes a method or request until it has a result that will last.
    pub(super) async fn repeat(&mut self, number: u16, work: Repeatable<'_>) -> Result<(), AmqpError> {
        let (mut deadline, began) = (RetryDeadline::default(), Instant::now());
        loop {
            // Read first: the node may catch up just after the attempt has missed a declaration.
            let was_up_to_date = self.context.shared.is_up_to_date(self.context.now_ms);
            let (result, queue) = match work {
                Repeatable::Method(method) => {
                    (self.on_method(number, method.clone()).await, named_queue(method))
                }
                Repeatable::Request(request) => (self.on_request(number, request).await, None),
            };
            let Err(error) = result else { return Ok(()) };
            let (shared, vhost) = (&self.context.shared, self.context.access.vhost());
            let error = match (error.code, queue) {
                (ReplyCode::NotFound | ReplyCode::AccessRefused | ReplyCode::ResourceLocked, _)
                    if !was_up_to_date =>
                {
                    AmqpError::temporary(OUTDATED)
                }
                (ReplyCode::ResourceLocked, Some(name)) => {
                    shared.check_owner(vhost, name).await.err().unwrap_or(error)
                }
                // Long after the loss of the majority, requests fail at once. If all nodes are in that state, clients
                // would connect again and again as fast as they can.
                (ReplyCode::InternalError, _) if !error.is_temporary && !was_up_to_date => {
                    let _ = timeout_at(began + Duration::from_millis(RETRY_DEADLINE_MS), shared.up_to_date())
                        .await;
                    error
                }
                _ => error,
            };
            deadline.pause(&shared.clock, &shared.shutdown, error).await?;
            self.refresh_time();
        }
    }

    /// Handles a publish or a settlement while this node may not be up to date. If it is not, a publish waits when its
    /// exchange or the permission for it is missing, because they may have been declared through another node.
    ///
    /// A publish of MQTT always waits. A newer connection may have its client ID by now. Besides, an unverified publish gets a nack
    /// after any declaration, such as a subscription, and the device would repeat it to all subscribers.
    pub(super) async fn handle_unverified(&mut self, input: Input<'_>) {
        let (number, cause) = (input.channel(), input.method_id());
        let mut outdated = None;
        let is_mqtt_publish = self.mqtt.is_some() && input.publish().is_some();
        if is_mqtt_publish || self.lacks_exchange(&input) {
            self.publisher.send_pending(&mut self.context);
            outdated = self.context.shared.catch_up().await.err();
            self.refresh_time();
            self.publisher.begin_turn(&self.context);
        }
        if is_mqtt_publish && (outdated.is_some() || self.close_if_fenced()) {
            self.context.count_refused(RefusalReason::ChannelClosed, 1);
            if let Some(error) = self.forced_close.take().map(|error| *error).or(outdated) {
                Box::pin(self.force_close(&error)).await;
            }
        } else if let Err(error) = self.handle_fast_path(input) {
            self.close_with_error(number, &outdated.unwrap_or(error), cause).await;
        }
    }

    fn lacks_exchange(&mut self, input: &Input<'_>) -> bool {
        let Some(publish) = input.publish() else { return false };
        let name = std::str::from_utf8(publish.exchange).unwrap_or_default();
        let exists = name.is_empty()
            || self.context.shared.topology().exchange(self.context.access.vhost(), name).is_some();
        !exists || self.context.access.check_write(ObjectKind::Exchange, name).is_err()
    }
}

/// Returns the queue of a method that succeeds when the queue has gone with its owner.
fn named_queue(method: &AMQPClass) -> Option<&str> {
    let name = match method {
        AMQPClass::Queue(queue::AMQPMethod::Declare(declare)) => declare.queue.as_str(),
        AMQPClass::Queue(queue::AMQPMethod::Delete(delete)) => delete.queue.as_str(),
        _ => return None,
    };
    Some(name).filter(|name| !name.is_empty())
}
