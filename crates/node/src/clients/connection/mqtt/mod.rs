//! The parts of MQTT that a translator cannot do, because they concern other connections or outlast its own.
//!
//! This file has the session of a connection, which is stored in the topology, and its subscriptions.
//!
//! - `claim`: takes a client ID from its previous connection
//! - `will`: publishes the will at the end of a connection
//! - `exactly_once`: stores a publish with QoS 2 together with its marker
//! - `retained`: reads retained messages

mod claim;
mod exactly_once;
mod retained;
mod will;

use std::sync::Arc;

use warren_broker::role::QueueRole;
use warren_broker::topology::{
    Command, Presence, QueueEntry, SessionAction, SessionCommand, SessionState, taken_over,
};
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{Fence, Filter, MqttConnect, Response, Subscription};

pub(super) use self::claim::on_connect_request;
pub(super) use self::exactly_once::{commit_once, remove_marker};
pub(in crate::clients) use self::retained::RetainedReads;
pub(super) use self::retained::read_retained;
use super::context::Context;
use super::session::Session;
use crate::base::retry_deadline::OUTDATED;
use crate::base::shared::Shared;
use crate::clients::auth::{ObjectKind, Place};

/// What the node knows about a connection of MQTT. Times are steady milliseconds.
#[derive(Default)]
pub(super) struct MqttState {
    connect: MqttConnect,
    /// The earliest time at which the first bytes may have arrived.
    earliest_ms: u64,
    /// A claim of the client ID was proposed, and may have taken effect.
    has_proposed: bool,
    /// Present once the claim has succeeded.
    fence: Option<Fence>,
    /// Present if a newer connection waits for the client ID: whether it resumes the session.
    successor_resumes: Option<bool>,
    /// The subscriptions for which the client may still lack retained messages.
    unsent_retained: usize,
}

impl MqttState {
    pub(super) fn new(shared: &Shared) -> Self {
        let earliest_ms = shared.connections.stalls.earliest_arrival_ms(shared.clock.steady_ms());
        Self { earliest_ms, ..Self::default() }
    }

    fn command(&self, context: &Context, action: SessionAction) -> Command {
        Command::MqttSession(Box::new(SessionCommand {
            vhost: self.connect.vhost.clone(),
            client_id: self.connect.client_id.clone(),
            connection: context.link.id,
            exchange: context.mqtt_exchange().to_owned(),
            action,
        }))
    }

    /// Returns the command that gives the client ID back, if the connection may have it.
    pub(super) fn release_command(&self, context: &Context) -> Option<Command> {
        // A connection that has not got as far as its session leaves that as it is.
        let lacks_retained = self.fence.map(|_| self.unsent_retained > 0);
        let action = SessionAction::Release { ended_ms: context.shared.clock.now_ms(), lacks_retained };
        self.has_proposed.then(|| self.command(context, action))
    }

    /// Returns the session of the client ID, whichever connection holds it.
    fn stored_session(&self, shared: &Shared) -> Option<SessionState> {
        shared.topology().mqtt_session(&self.connect.vhost, &self.connect.client_id).cloned()
    }
}

impl Session {
    /// The state is missing after the connection has been released, when no request is handled any more.
    fn mqtt_parts(&mut self) -> Result<(&mut MqttState, &mut Context), AmqpError> {
        Ok((self.mqtt.as_deref_mut().ok_or_else(taken_over)?, &mut self.context))
    }

    async fn change_mqtt_session(&mut self, action: SessionAction) -> Result<(), AmqpError> {
        let (mqtt, context) = self.mqtt_parts()?;
        context.change_topology(mqtt.command(context, action)).await.map(drop)
    }

    pub(super) fn discard_will(&mut self) {
        self.mqtt.iter_mut().for_each(|mqtt| mqtt.connect.will = None);
    }

    pub(super) fn note_retained_sent(&mut self) {
        self.mqtt.iter_mut().for_each(|mqtt| mqtt.unsent_retained = 0);
    }

    pub(super) async fn set_session_expiry(&mut self, expiry_s: u32) -> Result<(), AmqpError> {
        self.mqtt_parts()?.0.connect.expiry_s = expiry_s;
        self.change_mqtt_session(SessionAction::SetExpiry(expiry_s)).await
    }

    /// A refused subscription does not end the connection.
    pub(super) async fn subscribe(&mut self, subscriptions: &[Subscription]) -> Result<Response, AmqpError> {
        let (mqtt, context) = self.mqtt_parts()?;
        let is_up_to_date = context.shared.is_up_to_date(context.now_ms);
        let mut results: Vec<_> =
            subscriptions.iter().map(|it| context.check_subscription(&mqtt.connect.client_id, it)).collect();
        if !is_up_to_date && results.iter().any(Result::is_err) {
            return Err(AmqpError::temporary(OUTDATED));
        }
        let permitted = subscriptions.iter().zip(&results).filter(|(_, result)| result.is_ok());
        let permitted: Vec<_> = permitted.map(|(subscription, _)| subscription.clone()).collect();
        mqtt.unsent_retained += permitted.iter().filter(|it| it.may_get_retained()).count();
        if !permitted.is_empty()
            && let Err(error) = self.change_mqtt_session(SessionAction::Subscribe(permitted)).await
        {
            // After other errors, the subscriptions may exist all the same.
            if ![ReplyCode::PreconditionFailed, ReplyCode::NotFound, ReplyCode::ResourceLocked]
                .contains(&error.code)
            {
                return Err(error);
            }
            results
                .iter_mut()
                .filter(|result| result.is_ok())
                .for_each(|result| *result = Err(error.clone()));
        }
        if let Some(error) = results.iter().find_map(|result| result.as_ref().err()) {
            let (connection, user) = (self.context.link.id, self.context.access.user());
            tracing::info!(connection, peer = %self.context.endpoint.peer, user, %error, "client error: a subscription is refused");
            self.record_error(error, (0, 0));
        }
        Ok(Response::Subscriptions(results))
    }

    pub(super) async fn unsubscribe(&mut self, filters: &[Filter]) -> Result<Response, AmqpError> {
        self.change_mqtt_session(SessionAction::Unsubscribe(filters.to_vec())).await?;
        Ok(Response::Subscriptions(vec![Ok(()); filters.len()]))
    }

    /// Notes that a newer connection waits for the client ID. If it asks again, this one ends even with unread input.
    pub(super) fn note_successor(&mut self, resumes: bool) {
        if self.mqtt.as_mut().is_some_and(|mqtt| mqtt.successor_resumes.replace(resumes).is_some()) {
            self.give_way_to_successor();
        }
    }

    pub(super) fn has_successor(&self) -> bool {
        self.mqtt.as_ref().is_some_and(|mqtt| mqtt.successor_resumes.is_some()) && !self.is_released
    }

    pub(super) fn give_way_to_successor(&mut self) {
        self.forced_close = self.has_successor().then(|| Box::new(taken_over()));
    }

    /// Has the connection closed if it has lost its client ID without being asked. Returns whether it has.
    pub(super) fn close_if_fenced(&mut self) -> bool {
        let Some(mqtt) = self.mqtt.as_ref().filter(|mqtt| mqtt.fence.is_some() && !self.is_released) else {
            return false;
        };
        let error = match mqtt.stored_session(&self.context.shared) {
            Some(session) if session.presence == Presence::HeldBy(self.context.link.id) => return false,
            Some(session) if Some(session.fence.token) > mqtt.fence.map(|own| own.token) => taken_over(),
            _ => AmqpError::connection(
                ReplyCode::ConnectionForced,
                "this connection has lost its MQTT client ID while its node had no contact with the cluster; connect again",
            ),
        };
        self.forced_close = Some(Box::new(error));
        true
    }

    /// Handles the will and releases the client ID. The consumers must have ended, because the next connection may begin as soon
    /// as the ID is free.
    pub(super) async fn end_mqtt_session(&mut self) {
        self.drain_mailbox();
        if let Some(mqtt) = self.mqtt.take() {
            will::publish_and_release(&self.context, *mqtt).await;
        }
    }
}

impl Context {
    fn mqtt_exchange(&self) -> &str {
        &self.shared.config.protocols.mqtt.exchange
    }

    fn retained_queue(&self) -> Option<Arc<QueueEntry>> {
        self.shared.topology().vhost_queue(self.access.vhost(), QueueRole::Retained).cloned()
    }

    /// Checks the permissions for declaring, binding and consuming the queue of a subscription.
    fn check_subscription(&mut self, client_id: &str, subscription: &Subscription) -> Result<(), AmqpError> {
        let queue = subscription.queue(client_id);
        if self.shared.topology().queue(self.access.vhost(), &queue).is_none() {
            self.access.check_configure(ObjectKind::Queue, &queue)?;
        }
        self.access.check_write(ObjectKind::Queue, &queue)?;
        self.access.check_read(ObjectKind::Queue, &queue)?;
        self.access
            .check_messages(self.link.id, Place::Binding(self.mqtt_exchange(), &subscription.filter.key))
    }
}
