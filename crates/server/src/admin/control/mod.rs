//! Typed interface for administration. The management layer accesses a node only through this module.
//!
//! [`Control`] reads the topology and applies commands to it. A change is durable and in effect when its call
//! returns.
//!
//! - `queues`, `users`, `shovels`: changes that need more than a command, and logins
//! - `alteration`: the effects of a change of a queue's arguments
//! - `permissions`: checks of the user's permissions
//! - `policies`: checks and side effects of changes of policies
//! - `redaction`: removes parts of messages from statistics
//! - `cluster`, `statistics`: one handle each. [`Control`] provides them, and also [`Messages`].

mod alteration;
pub(super) mod cluster;
mod permissions;
mod policies;
mod queues;
mod redaction;
pub(super) mod shovels;
pub(crate) mod statistics;
mod users;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use warren_broker::topology::{Command, Topology};
use warren_config::Config;
use warren_node::base::events::topology::INTERNAL_USER;
use warren_node::base::inputs::ShardInput;
use warren_node::base::shared::Shared;
use warren_node::clients::auth::Identity;
use warren_node::clients::client_endpoint::ClientEndpoint;
use warren_node::clients::connection::{self, Socket};
use warren_node::clients::websocket::WebSocketStream;
use warren_platform::task;
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::json::table_to_json;
use warren_protocol::reply_code::ReplyCode;

use super::logging::Logging;
use super::messages::handle::Messages;
use super::testing::TestControl;
use crate::admin::Admin;
pub use alteration::AlterationPreview;
pub(super) use cluster::ask_manager;
pub use cluster::{ClusterAdmin, ClusterCommand};
pub(super) use policies::PolicyTurns;
pub(super) use queues::no_queue;
pub use queues::{NO_CONNECTION, QueueSpec};
pub(super) use redaction::mask_quotes;
pub use statistics::{
    ClusterResult, ClusterStatistics, ConnectionInfo, ConsumerInfo, QueueDetail, QueueInfo, QueueState,
};
pub use users::NewPassword;

/// Handle to a running node. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    shared: Arc<Shared>,
    admin: Arc<Admin>,
    /// User on whose behalf calls are made.
    identity: Arc<Identity>,
}

/// Reason why a request failed. Nothing has changed, except possibly for the last two.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, thiserror::Error)]
pub enum ControlError {
    /// The object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request is invalid. Texts match RabbitMQ's.
    #[error("{0}")]
    Invalid(String),
    /// Like [`Self::Invalid`], with the hint and the cause of an [`AmqpError`].
    #[error("{text}; {hint}")]
    InvalidWithHint { text: String, hint: Box<str>, cause: Cause },
    /// The object is reserved, or the user lacks permission. Texts match RabbitMQ's.
    #[error("{0}")]
    Refused(String),
    /// The same request may succeed later, for instance after an election. The change may or may not have been made.
    #[error("{0}")]
    Unavailable(String),
    /// The node is stopping. The change may or may not have been made.
    #[error("the node is stopping")]
    Stopping,
}

impl From<AmqpError> for ControlError {
    fn from(error: AmqpError) -> Self {
        match error.code {
            // Clients get 530 if a vhost does not exist.
            ReplyCode::NotFound | ReplyCode::NotAllowed => Self::NotFound(error.text),
            ReplyCode::AccessRefused => Self::Refused(error.text),
            ReplyCode::ConnectionForced => Self::Stopping,
            ReplyCode::InternalError | ReplyCode::ResourceError => Self::Unavailable(match error.hint {
                Some(hint) => format!("{}: {hint}", error.text),
                None => error.text,
            }),
            _ => match error.hint {
                Some(hint) => Self::InvalidWithHint { text: error.text, hint, cause: error.cause },
                None => Self::Invalid(error.text),
            },
        }
    }
}

impl Control {
    pub(crate) fn new(admin: Arc<Admin>) -> Self {
        Self { shared: Arc::clone(&admin.shared), admin, identity: Arc::new(Identity::named(INTERNAL_USER)) }
    }

    /// Returns a handle that acts on behalf of this user. Events name the user. Message operations check the
    /// user's permissions, and statistics lack the parts of messages that the user may not read; for all other calls, the caller must do so.
    #[must_use]
    pub fn as_user(&self, identity: &Identity) -> Self {
        Self { identity: Arc::new(identity.clone()), ..self.clone() }
    }

    /// Returns the log configuration of the process, if the node has access to it.
    #[must_use]
    pub fn logging(&self) -> Option<&Logging> {
        self.admin.logging.get().map(|logging| &**logging)
    }

    /// Returns the handle for the cluster's status and commands.
    #[must_use]
    pub fn cluster(&self) -> ClusterAdmin {
        ClusterAdmin::new(&self.admin)
    }

    /// Returns the handle for statistics and connections.
    #[must_use]
    pub fn statistics(&self) -> ClusterStatistics {
        ClusterStatistics::new(self)
    }

    /// Returns the handle for the requests of tests, if the broker is temporary.
    #[must_use]
    pub fn testing(&self) -> Option<TestControl> {
        self.shared.config.node.is_temporary.then(|| TestControl::new(Arc::clone(&self.admin)))
    }

    /// Returns the handle for this user's operations on messages.
    #[must_use]
    pub fn messages(&self) -> Messages {
        Messages::new(Arc::clone(&self.admin), Arc::clone(&self.identity), self.clone())
    }

    /// Returns the declared objects as they are now. Later changes do not appear in the result, and do not wait for it.
    #[must_use]
    pub fn topology(&self) -> Arc<Topology> {
        self.shared.topology()
    }

    /// Whether a vhost is or was so large that going through its objects can take long.
    #[must_use]
    pub fn has_large_vhosts(&self) -> bool {
        self.shared.current_topology.has_been_large()
    }

    /// Applies a command and waits until it is durable and in effect. Returns whether it created an object.
    ///
    /// Must not be used to delete queues, because their messages would remain.
    ///
    /// # Errors
    /// Fails if the command is invalid; nothing has changed then.
    pub async fn apply(&self, mut command: Command) -> Result<bool, ControlError> {
        // `node.default_queue_type` is stored in each new vhost instead of being read at each declaration. So all nodes of
        // a cluster agree on it, and a changed setting does not make redeclarations of existing queues fail.
        let Some(queue_type) = self.shared.config.node.default_queue_type else {
            return self.apply_unchanged(command).await;
        };
        let vhost = match &mut command {
            Command::CreateVhost { name } => Some(name.clone()),
            Command::UpdateVhostMetadata { name, default_queue_type: default @ None, .. } => {
                *default = self.topology().vhost_settings(name).and_then(|it| it.default_queue_type.clone());
                None
            }
            _ => None,
        };
        let is_new = self.apply_unchanged(command).await?;
        if let Some(name) = vhost.filter(|_| is_new) {
            let (description, tags, default_queue_type) =
                (String::new(), String::new(), Some(queue_type.to_owned()));
            self.apply_unchanged(Command::UpdateVhostMetadata {
                name,
                description,
                tags,
                default_queue_type,
            })
            .await?;
        }
        Ok(is_new)
    }

    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    async fn apply_unchanged(&self, command: Command) -> Result<bool, ControlError> {
        let turn = self.admin.policy_turns.wait(&command).await;
        policies::check_match_time(
            &self.shared.topology(),
            self.shared.config.limits.policy_match_ms,
            &command,
        )?;
        let trace_stream = policies::missing_trace_stream(&command, &self.topology());
        // A request that is refused for lack of disk space must not have changed the policy.
        if let Some(stream) = &trace_stream {
            self.shared.admit_declaration(stream)?;
        }
        let is_alteration = matches!(command, Command::AlterQueue { .. });
        let mut applied = match turn {
            None => self.shared.apply(&self.identity.name, command).await?,
            // A client that disconnects must not pass on its turn while its command still waits.
            Some(turn) => {
                let (shared, user) = (Arc::clone(&self.shared), Arc::clone(&self.identity.name));
                let apply = async move {
                    let _turn = turn;
                    shared.current_topology.run_aside(shared.apply(&user, command)).await
                };
                task::spawn(apply).await.map_err(|_| ControlError::Stopping)??
            }
        };
        if let Some(queue) = applied.outcome.queue.as_ref().filter(|_| is_alteration) {
            tracing::info!(
                user = &*self.identity.name,
                vhost = &*queue.vhost,
                queue = &*queue.name,
                arguments = %table_to_json(&queue.arguments),
                also_accepted = queue.previous_arguments.as_ref().map(|it| display(table_to_json(&it.0))),
                "queue altered"
            );
        }
        if let Some(command) = trace_stream {
            applied.log_index =
                applied.log_index.max(self.shared.apply(&self.identity.name, command).await?.log_index);
        }
        let shards: BTreeMap<_, _> =
            applied.outcome.changed_queues.iter().map(|queue| (queue.shard, queue.target())).collect();
        for target in shards.into_values() {
            let (reply, applied) = tokio::sync::oneshot::channel();
            self.shared.queues.of(target).push(ShardInput::ReconfigureBarrier(reply));
            let _ = applied.await;
        }
        if self.shared.wait_for_metadata_sync(applied.log_index).await {
            Ok(applied.outcome.created)
        } else {
            Err(ControlError::Stopping)
        }
    }

    /// Returns whether a command would create an exchange, a queue, a binding, a shovel or an upstream.
    #[must_use]
    pub fn is_addition(&self, command: &Command) -> bool {
        let topology = self.topology();
        if let Command::PutVhostParameter { component, vhost, name, spec: Some(_), .. } = command {
            return topology.vhost_parameter(*component, vhost, name).is_none();
        }
        topology.added_bytes(command).is_some()
            || policies::missing_trace_stream(command, &topology).is_some()
    }

    /// Returns whether the node still has to convert the data of an earlier release.
    #[must_use]
    pub fn is_converting(&self) -> bool {
        self.shared.conversion.is_pending()
    }

    /// Returns whether the node has begun to stop.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.shared.shutdown.has_begun()
    }

    /// Returns the time of the system clock in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.shared.clock.now_unix_ms()
    }

    /// Returns the node's listeners with RabbitMQ's protocol names.
    #[must_use]
    pub fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
        let config = &self.shared.config;
        let mut all: Vec<_> =
            Config::clone(config).client_ports().map(|(port, bind)| (port.name, *bind)).collect();
        let optional = [
            ("http", config.management.bind),
            ("https", config.management.tls_bind),
            ("http/prometheus", config.metrics.bind),
            ("https/prometheus", config.metrics.tls_bind),
            ("clustering", config.cluster.as_ref().map(|cluster| cluster.bind)),
        ];
        all.extend(optional.into_iter().filter_map(|(protocol, bind)| Some((protocol, bind?))));
        all
    }

    /// Returns the configured cluster name, or the one that was generated at the first start.
    #[must_use]
    pub fn cluster_name(&self) -> String {
        self.shared.cluster_name()
    }

    /// Enables or disables copying all messages of a vhost to its trace exchange (RabbitMQ: Firehose Tracer).
    /// Applies to this node, until it restarts.
    ///
    /// # Errors
    /// Fails if the vhost does not exist.
    pub fn set_tracing(&self, vhost: &str, is_on: bool) -> Result<(), ControlError> {
        if !self.shared.topology().has_vhost(vhost) {
            return Err(ControlError::NotFound(format!("no vhost '{vhost}'")));
        }
        self.shared.events.tracing.set(vhost, is_on);
        Ok(())
    }

    /// Returns whether this node traces a vhost.
    #[must_use]
    pub fn is_traced(&self, vhost: &str) -> bool {
        self.shared.events.tracing.is_on(vhost)
    }

    /// Serves AMQP over a WebSocket whose handshake is done, until the connection ends. Returns false if the connection limit is reached.
    ///
    /// Set `may_be_foreign_page` if a web page of another host may have opened the stream: users restricted
    /// to this machine cannot log in over it.
    pub async fn serve_websocket(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        peer: SocketAddr,
        may_be_foreign_page: bool,
    ) -> bool {
        let client =
            ClientEndpoint { is_websocket: true, may_be_foreign_page, ..ClientEndpoint::new(peer, None) };
        self.serve_socket(Socket::buffered(WebSocketStream::new(stream, None)), client).await
    }

    /// An `async fn` is compiled in the crate that polls it. The box keeps the caller from compiling the whole
    /// connection a second time, and with less optimisation.
    fn serve_socket(
        &self,
        socket: Socket,
        client: ClientEndpoint,
    ) -> Pin<Box<dyn Future<Output = bool> + Send>> {
        let clients = Arc::clone(&self.admin.clients);
        Box::pin(async move {
            let Some(slot) = clients.slots.take().map(Arc::new) else { return false };
            let serving = connection::run(clients, socket, client, Some(Arc::clone(&slot)));
            slot.run(pin!(serving)).await.is_some()
        })
    }
}
