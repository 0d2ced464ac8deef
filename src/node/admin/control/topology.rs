//! Declares and deletes exchanges, queues and bindings for operators.
//!
//! An operator has no connection, so exclusive queues are locked for operators as they are for other
//! connections.

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use tokio::sync::oneshot;

use super::{Control, ControlError};
use crate::broker::ids::ConnectionId;
use crate::broker::topology::{BindingEntry, Command, Destination, ExchangeEntry, QueueEntry};
use crate::node::admin::events::topology::publish_deletions;
use crate::node::generated_names;
use crate::node::inputs::{DeleteQueue, MetadataInput};
use crate::node::queues::requests::DeleteCondition;
use crate::node::shared::shutdown_error;
use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

/// Connection ID of operators. IDs of real connections start at 1.
const NO_CONNECTION: ConnectionId = 0;
const GENERATED_NAME_PREFIX: &str = "amq.gen-";

/// Properties of an exchange declaration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExchangeSpec {
    /// Exchange type, such as `topic`.
    pub kind: String,
    /// Whether the exchange survives a restart.
    pub durable: bool,
    /// Whether the exchange is deleted when its last outgoing binding is removed.
    pub auto_delete: bool,
    /// Whether clients cannot publish to the exchange directly.
    pub internal: bool,
    /// Declaration arguments.
    pub arguments: FieldTable,
}

/// Properties of a queue declaration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct QueueSpec {
    /// Whether the queue survives a restart.
    pub durable: bool,
    /// Whether the queue is deleted when its last consumer ends.
    pub auto_delete: bool,
    /// Declaration arguments.
    pub arguments: FieldTable,
}

/// A binding to create or delete.
#[derive(Clone, Debug, PartialEq)]
pub struct BindingSpec {
    /// Source exchange.
    pub source: String,
    /// Destination queue or exchange.
    pub destination: Destination,
    /// Binding key.
    pub routing_key: String,
    /// Binding arguments.
    pub arguments: FieldTable,
}

/// A declared exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct ExchangeInfo {
    /// Name, unique in its vhost.
    pub name: Arc<str>,
    /// Properties it was declared with.
    pub spec: ExchangeSpec,
    /// Whether it is one of the `amq.*` exchanges that each vhost has from the start.
    pub predeclared: bool,
}

impl ExchangeInfo {
    fn from_entry(entry: &ExchangeEntry) -> Self {
        let spec = ExchangeSpec {
            kind: entry.type_name().to_owned(),
            durable: entry.durable,
            auto_delete: entry.auto_delete,
            internal: entry.internal,
            arguments: entry.arguments.clone(),
        };
        Self { name: Arc::clone(&entry.name), spec, predeclared: entry.predeclared }
    }
}

impl Control {
    /// Declares an exchange. Returns true if it is new.
    ///
    /// # Errors
    /// Fails if the vhost does not exist, the declaration is invalid, or an exchange with this name and other
    /// properties exists.
    pub async fn declare_exchange(
        &self,
        vhost: &str,
        name: &str,
        spec: ExchangeSpec,
    ) -> Result<bool, ControlError> {
        let ExchangeSpec { kind, durable, auto_delete, internal, arguments } = spec;
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        let command = Command::DeclareExchange {
            vhost,
            name,
            kind,
            passive: false,
            durable,
            auto_delete,
            internal,
            arguments,
        };
        self.change(command).await
    }

    /// Deletes an exchange with its bindings.
    ///
    /// # Errors
    /// Fails if the exchange does not exist, is predeclared, or is in use and `if_unused` is set.
    pub async fn delete_exchange(
        &self,
        vhost: &str,
        name: &str,
        if_unused: bool,
    ) -> Result<(), ControlError> {
        if !name.is_empty() && self.exchange(vhost, name).is_none() {
            return Err(ControlError::NotFound(format!("no exchange '{name}' in vhost '{vhost}'")));
        }
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        self.change(Command::DeleteExchange { vhost, name, if_unused }).await.map(drop)
    }

    /// Declares a queue, with a generated name if `name` is empty. Returns the name, and whether the queue is
    /// new.
    ///
    /// # Errors
    /// Fails if the vhost does not exist, the declaration is invalid, or a queue with this name and other
    /// properties exists.
    pub async fn declare_queue(
        &self,
        vhost: &str,
        name: &str,
        spec: QueueSpec,
    ) -> Result<(String, bool), ControlError> {
        let generated = name.is_empty();
        let name = if generated { generate_queue_name()? } else { name.to_owned() };
        let QueueSpec { durable, auto_delete, arguments } = spec;
        let command = Command::DeclareQueue {
            vhost: vhost.to_owned(),
            name: name.clone(),
            generated,
            passive: false,
            durable,
            exclusive: false,
            auto_delete,
            arguments,
            owner: NO_CONNECTION,
        };
        Ok((name, self.change(command).await?))
    }

    /// Deletes a queue. Returns the number of ready messages it contained.
    ///
    /// # Errors
    /// Fails if the queue does not exist, is exclusive to a connection, or violates `if_unused` or
    /// `if_empty`.
    pub async fn delete_queue(
        &self,
        vhost: &str,
        name: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<u64, ControlError> {
        self.accessible_queue(vhost, name)?;
        let condition = DeleteCondition { if_unused, if_empty, ..DeleteCondition::default() };
        let request = DeleteQueue {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            connection: NO_CONNECTION,
            condition,
        };
        let (reply, answer) = oneshot::channel();
        self.shared.metadata.push(MetadataInput::DeleteQueue(request, reply));
        let (ready, applied) = answer.await.unwrap_or_else(|_| Err(shutdown_error()))?;
        publish_deletions(&self.shared, &self.identity.name, &applied.outcome);
        if self.shared.wait_for_metadata_sync(applied.log_index).await {
            Ok(ready)
        } else {
            Err(ControlError::Stopping)
        }
    }

    /// Deletes all ready messages of a queue and returns their number.
    ///
    /// # Errors
    /// Fails if the queue does not exist or is exclusive to a connection.
    pub async fn purge_queue(&self, vhost: &str, name: &str) -> Result<u64, ControlError> {
        let queue = self.accessible_queue(vhost, name)?;
        queue.check_not_stream("queue.purge")?;
        self.shared.purge(&queue).await?.ok_or_else(|| no_queue(vhost, name))
    }

    /// Pauses or resumes deliveries of a queue. The setting survives a restart.
    ///
    /// # Errors
    /// Fails if the queue does not exist or is exclusive to a connection.
    pub async fn pause_queue(&self, vhost: &str, name: &str, paused: bool) -> Result<(), ControlError> {
        self.accessible_queue(vhost, name)?;
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        self.change(Command::PauseQueue { vhost, name, paused }).await.map(drop)
    }

    /// Creates a binding. Returns true if it is new.
    ///
    /// # Errors
    /// Fails if source or destination does not exist, or the exchange type rejects the binding.
    pub async fn bind(&self, vhost: &str, binding: BindingSpec) -> Result<bool, ControlError> {
        let BindingSpec { source, destination, routing_key, arguments } = binding;
        let vhost = vhost.to_owned();
        self.change(Command::Bind {
            vhost,
            source,
            destination,
            routing_key,
            arguments,
            owner: NO_CONNECTION,
        })
        .await
    }

    /// Deletes a binding; succeeds if there is none.
    ///
    /// # Errors
    /// Fails if the vhost does not exist, or the queue is exclusive to a connection.
    pub async fn unbind(&self, vhost: &str, binding: BindingSpec) -> Result<(), ControlError> {
        let BindingSpec { source, destination, routing_key, arguments } = binding;
        let vhost = vhost.to_owned();
        let command =
            Command::Unbind { vhost, source, destination, routing_key, arguments, owner: NO_CONNECTION };
        self.change(command).await.map(drop)
    }

    /// Returns a queue, or `None` if it does not exist.
    #[must_use]
    pub fn queue(&self, vhost: &str, name: &str) -> Option<Arc<QueueEntry>> {
        self.shared.topology().queue(vhost, name).cloned()
    }

    /// Returns the queues of a vhost, sorted by name; none if the vhost does not exist.
    #[must_use]
    pub fn queues(&self, vhost: &str) -> Vec<Arc<QueueEntry>> {
        self.shared.topology().queues(vhost)
    }

    /// Returns an exchange, or `None` if it does not exist. The default exchange has no entry.
    #[must_use]
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<ExchangeInfo> {
        self.shared.topology().exchange(vhost, name).map(ExchangeInfo::from_entry)
    }

    /// Returns the exchanges of a vhost, sorted by name, without the default exchange; none if the vhost does
    /// not exist.
    #[must_use]
    pub fn exchanges(&self, vhost: &str) -> Vec<ExchangeInfo> {
        self.shared.topology().exchanges(vhost).into_iter().map(ExchangeInfo::from_entry).collect()
    }

    /// Returns the bindings of a vhost, sorted by source, destination and key, without those of the default
    /// exchange; none if the vhost does not exist.
    #[must_use]
    pub fn bindings(&self, vhost: &str) -> Vec<BindingEntry> {
        self.shared.topology().bindings(vhost)
    }

    fn accessible_queue(&self, vhost: &str, name: &str) -> Result<Arc<QueueEntry>, ControlError> {
        let found = self.shared.topology().check_queue(vhost, name.to_owned(), NO_CONNECTION)?;
        found.queue.ok_or_else(|| no_queue(vhost, name))
    }
}

fn no_queue(vhost: &str, name: &str) -> ControlError {
    ControlError::NotFound(format!("no queue '{name}' in vhost '{vhost}'"))
}

fn generate_queue_name() -> Result<String, AmqpError> {
    generated_names::generate_name(GENERATED_NAME_PREFIX).map_err(|error| {
        let text = format!("cannot generate a queue name: the system has no random numbers ({error})");
        AmqpError::connection(ReplyCode::InternalError, text)
    })
}
