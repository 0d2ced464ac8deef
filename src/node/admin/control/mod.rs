//! Typed interface for administration: policies, vhosts, users, limits and the cluster.
//!
//! A change is durable and in effect when its call returns. The management layer accesses a node only through
//! this module.

mod cluster;
mod definitions;
mod lookup;
mod messages;
mod parameters;
mod policies;
mod shovels;
pub(in crate::node) mod statistics;
mod streams;
mod topology;
mod users;
mod vhosts;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub use messages::{
    AckMode, FetchedMessage, GET_BYTES_MAX, MessageProperties, Publication, VhostSearchResult,
};
pub use policies::PolicyInfo;
pub use statistics::{
    ClusterResult, ConnectionInfo, ConsumerInfo, Overview, QueueDetail, QueueInfo, QueueState,
};
pub use topology::{BindingSpec, ExchangeInfo, ExchangeSpec, QueueSpec};
pub use users::{NewPassword, PermissionInfo, TopicPermissionInfo, UserInfo};

use super::events::topology::INTERNAL_USER;
use super::logging::Logging;
use crate::broker::topology::Command;
use crate::node::clients::auth::Identity;
use crate::node::inputs::ShardInput;
use crate::node::shared::Shared;
use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

/// Handle to a running node. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    shared: Arc<Shared>,
    /// User on whose behalf calls are made.
    identity: Arc<Identity>,
}

/// Reason why a request failed. Nothing has changed, except possibly for [`Self::Stopping`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlError {
    /// The object does not exist.
    NotFound(String),
    /// The request is invalid. Texts match RabbitMQ's.
    Invalid(String),
    /// The object is reserved, or the user lacks permission. Texts match RabbitMQ's.
    Refused(String),
    /// The node is stopping. The change may or may not have been made.
    Stopping,
}

impl fmt::Display for ControlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFound(text) | Self::Invalid(text) | Self::Refused(text) => f.write_str(text),
            Self::Stopping => f.write_str("the node is stopping"),
        }
    }
}

impl std::error::Error for ControlError {}

impl From<AmqpError> for ControlError {
    fn from(error: AmqpError) -> Self {
        match error.code {
            // Clients get 530 if a vhost does not exist.
            ReplyCode::NotFound | ReplyCode::NotAllowed => Self::NotFound(error.text),
            ReplyCode::AccessRefused => Self::Refused(error.text),
            ReplyCode::ConnectionForced => Self::Stopping,
            _ => Self::Invalid(error.text),
        }
    }
}

impl Control {
    pub(in crate::node) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, identity: Arc::new(Identity::named(INTERNAL_USER)) }
    }

    /// Returns a handle that acts on behalf of this user. Events name the user. Message operations check the
    /// user's permissions; for all other calls, the caller must do so.
    #[must_use]
    pub fn as_user(&self, identity: &Identity) -> Self {
        Self { shared: Arc::clone(&self.shared), identity: Arc::new(identity.clone()) }
    }

    /// Returns the log configuration of the process, if the node has access to it.
    #[must_use]
    pub fn logging(&self) -> Option<&Logging> {
        self.shared.logging.get().map(|logging| &**logging)
    }

    /// Applies a command and waits until it is durable and in effect. Returns whether it created an object.
    async fn change(&self, command: Command) -> Result<bool, ControlError> {
        if let Command::SetPolicy { vhost, spec, .. } = &command {
            self.check_match_time(vhost, &spec.pattern)?;
        }
        if matches!(command, Command::PutShovel { .. }) {
            self.check_shovels_available()?;
        }
        let trace_stream = self.missing_trace_stream(&command);
        let mut applied = self.shared.apply(&self.identity.name, command).await?;
        if let Some(command) = trace_stream {
            applied.log_index =
                applied.log_index.max(self.shared.apply(&self.identity.name, command).await?.log_index);
        }
        let shards: BTreeMap<_, _> =
            applied.outcome.changed_queues.iter().map(|queue| (queue.shard, queue.target())).collect();
        for target in shards.into_values() {
            let (reply, applied) = tokio::sync::oneshot::channel();
            self.shared.shard(target).push(ShardInput::ReconfigureBarrier(reply));
            let _ = applied.await;
        }
        if self.shared.wait_for_metadata_sync(applied.log_index).await {
            Ok(applied.outcome.created)
        } else {
            Err(ControlError::Stopping)
        }
    }
}
