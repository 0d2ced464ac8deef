//! Publishes, fetches, searches and moves messages for operators.
//!
//! - `backup`: reads and restores the messages of a backup
//! - `get`: fetches messages as `basic.get` does
//! - `jobs`: deletes, moves and copies messages
//! - `retained`: lists and deletes the retained messages of MQTT
//! - `search`: browses and searches queues

mod backup;
mod get;
mod jobs;
mod retained;
mod search;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use warren_broker::topology::QueueEntry;
use warren_node::base::shared::Shared;
use warren_node::clients::auth::Identity;
use warren_node::clients::connection::internal_publisher;
use warren_node::clients::connection::internal_publisher::PublishOutcome;
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::Publish;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::unframed;

use crate::admin::Admin;
use crate::admin::control::{Control, ControlError, NO_CONNECTION, no_queue};
use crate::admin::messages::permissions::Permissions;
use crate::admin::messages::requests::{MessageSource, QueueName};
pub use backup::{Backups, RestoreOutcome};
pub use get::{FetchedMessage, GET_BYTES_MAX};
pub use retained::{RetainedDeletion, RetainedTopics};
pub use search::VhostSearchResult;

/// A message to publish.
#[derive(Clone, Debug, Default)]
pub struct Publication<'a> {
    pub vhost: String,
    /// Exchange; empty for the default exchange.
    pub exchange: String,
    pub routing_key: String,
    pub properties: Properties<'a>,
    pub body: Vec<u8>,
}

/// Handle for operations on messages, with the permissions of one user.
#[derive(Clone)]
pub struct Messages {
    shared: Arc<Shared>,
    admin: Arc<Admin>,
    identity: Arc<Identity>,
    control: Control,
}

impl Messages {
    pub(in crate::admin) fn new(admin: Arc<Admin>, identity: Arc<Identity>, control: Control) -> Self {
        Self { shared: Arc::clone(&admin.shared), admin, identity, control }
    }

    /// Returns the handle for this user's backups.
    #[must_use]
    pub fn backups(self) -> Backups {
        Backups(self)
    }

    /// Returns the handle for the retained messages of MQTT in a vhost.
    #[must_use]
    pub fn retained<'a>(&'a self, vhost: &'a str) -> RetainedTopics<'a> {
        RetainedTopics::new(&self.shared, &self.identity, vhost)
    }

    /// Publishes a message on behalf of this user and waits for its confirm, like a mandatory publish.
    /// Returns false if the message is unroutable.
    ///
    /// # Errors
    /// Fails with the error that a client would get, or if a queue rejects the message.
    pub async fn publish(&self, publication: &Publication<'_>) -> Result<bool, ControlError> {
        let Publication { vhost, exchange, routing_key, properties, body } = publication;
        let header = checked_header(properties, body.len() as u64)?;
        let message = Publish {
            channel: 0,
            exchange: exchange.as_bytes(),
            routing_key: routing_key.as_bytes(),
            mandatory: true,
            immediate: false,
            header: &header,
            body,
        };
        let frame_max = self.shared.live_config.load().limits.frame_max_bytes;
        unframed::check_size(&message, self.shared.config.limits.message_bytes_max, frame_max)
            .and_then(|()| unframed::check_form(&message))
            .map_err(|error| control_error(&error))?;
        let peer = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let outcome =
            internal_publisher::publish(&self.admin.clients, peer, vhost, &self.identity, &message).await;
        match outcome.map_err(|error| control_error(&error))? {
            PublishOutcome::Routed => Ok(true),
            PublishOutcome::Unroutable => Ok(false),
            PublishOutcome::Rejected => {
                let text = "rejected Unable to publish message. Check queue limits.";
                Err(ControlError::Invalid(text.to_owned()))
            }
        }
    }

    /// Runs checks with this user's present permissions.
    fn check(
        &self,
        checks: impl FnOnce(&Permissions<'_>) -> Result<(), ControlError>,
    ) -> Result<(), ControlError> {
        checks(&Permissions::of(&self.identity, &self.shared.topology()))
    }

    /// Returns a queue, unless it is exclusive to a connection.
    fn queue_for_messages(&self, vhost: &str, queue: &str) -> Result<Arc<QueueEntry>, ControlError> {
        let check = self.shared.topology().check_queue(vhost, queue.to_owned(), NO_CONNECTION);
        check.map_err(|error| control_error(&error))?.queue.ok_or_else(|| no_queue(vhost, queue))
    }

    /// Returns a queue, or the internal queue of an exchange or vhost.
    fn source_of_messages(&self, name: &QueueName) -> Result<Arc<QueueEntry>, ControlError> {
        match name.source {
            MessageSource::Queue => self.queue_for_messages(&name.vhost, &name.queue),
            MessageSource::Delayed
            | MessageSource::Transactions
            | MessageSource::Undeliverable
            | MessageSource::AtLeastOnce
            | MessageSource::Retained => name.find(&self.shared.topology()).map_err(ControlError::NotFound),
        }
    }
}

/// Encodes a content header, unless that would cut a property short.
fn checked_header(properties: &Properties<'_>, body_size: u64) -> Result<Vec<u8>, ControlError> {
    if properties.short_strings().iter().any(|(_, text)| text.is_some_and(|text| text.len() > 255)) {
        return Err(ControlError::Invalid("a property exceeds the 255 bytes of a short string".to_owned()));
    }
    Ok(encode_header(body_size, properties))
}

/// Converts an error and keeps its reply code and name, as RabbitMQ's HTTP API does.
pub(super) fn control_error(error: &AmqpError) -> ControlError {
    match ControlError::from(error.clone()) {
        ControlError::Invalid(_) => ControlError::Invalid(error.to_string()),
        ControlError::InvalidWithHint { hint, cause, .. } => {
            ControlError::InvalidWithHint { text: error.to_string(), hint, cause }
        }
        other => other,
    }
}
