//! The methods of the classes `exchange` and `queue`.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, exchange, queue};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use warren_broker::queue::QueueCounts;
use warren_broker::topology::{Command, Destination, without_line_breaks};
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;

use super::context::{Context, queue_not_found};
use super::direct_reply::is_reply_name;
use crate::base::connections::replies::REPLY_TO;
use crate::base::events::topology::publish_deletions;
use crate::base::inputs::{AppliedCommand, DeleteQueue};
use crate::base::requests::DeleteCondition;
use crate::clients::auth::ObjectKind;

/// Attempts to declare a queue that other clients delete at the same moment.
const DECLARE_ATTEMPTS: usize = 10;

impl Context {
    pub(super) async fn on_exchange(
        &mut self,
        number: u16,
        method: exchange::AMQPMethod,
    ) -> Result<(), AmqpError> {
        use exchange::AMQPMethod as Exchange;
        let vhost = self.access.vhost().to_owned();
        let owner = self.link.id;
        let (command, nowait, ok) = match method {
            Exchange::Declare(declare) => {
                self.access.check_declare_exchange(self.link.id, &declare)?;
                let command = Command::DeclareExchange {
                    vhost,
                    name: declare.exchange.to_string(),
                    kind: declare.kind.to_string(),
                    passive: declare.passive,
                    durable: declare.durable,
                    auto_delete: declare.auto_delete,
                    internal: declare.internal,
                    arguments: declare.arguments,
                };
                (command, declare.nowait, Exchange::DeclareOk(exchange::DeclareOk {}))
            }
            Exchange::Delete(delete) => {
                let name = delete.exchange.to_string();
                self.access.check_delete_exchange(&name)?;
                let command = Command::DeleteExchange { vhost, name, if_unused: delete.if_unused };
                (command, delete.nowait, Exchange::DeleteOk(exchange::DeleteOk {}))
            }
            Exchange::Bind(bind) => {
                let command = Command::Bind {
                    vhost,
                    source: bind.source.to_string(),
                    destination: Destination::Exchange(bind.destination.to_string()),
                    routing_key: bind.routing_key.to_string(),
                    arguments: bind.arguments,
                    owner,
                };
                (command, bind.nowait, Exchange::BindOk(exchange::BindOk {}))
            }
            Exchange::Unbind(unbind) => {
                let command = Command::Unbind {
                    vhost,
                    source: unbind.source.to_string(),
                    destination: Destination::Exchange(unbind.destination.to_string()),
                    routing_key: unbind.routing_key.to_string(),
                    arguments: unbind.arguments,
                    owner,
                };
                (command, unbind.nowait, Exchange::UnbindOk(exchange::UnbindOk {}))
            }
            other => return Err(unimplemented(&AMQPClass::Exchange(other))),
        };
        self.access.check_binding(self.link.id, &command)?;
        self.change_topology(command).await?;
        self.reply(number, nowait, AMQPClass::Exchange(ok));
        Ok(())
    }

    pub(super) async fn on_queue(&mut self, number: u16, method: queue::AMQPMethod) -> Result<(), AmqpError> {
        use queue::AMQPMethod as Queue;
        let (command, nowait, ok) = match method {
            Queue::Declare(declare) => return self.declare_queue(number, declare).await,
            Queue::Purge(purge) => return self.purge(number, &purge).await,
            Queue::Delete(delete) => return self.delete_queue(number, &delete).await,
            Queue::Bind(bind) => {
                let (name, routing_key) =
                    self.queue_and_key(number, bind.queue.as_str(), bind.routing_key.as_str())?;
                let command = Command::Bind {
                    vhost: self.access.vhost().to_owned(),
                    source: bind.exchange.to_string(),
                    destination: Destination::Queue(name),
                    routing_key,
                    arguments: bind.arguments,
                    owner: self.link.id,
                };
                (command, bind.nowait, Queue::BindOk(queue::BindOk {}))
            }
            Queue::Unbind(unbind) => {
                let (queue, key) = (unbind.queue.as_str(), unbind.routing_key.as_str());
                let (name, routing_key) = self.queue_and_key(number, queue, key)?;
                let command = Command::Unbind {
                    vhost: self.access.vhost().to_owned(),
                    source: unbind.exchange.to_string(),
                    destination: Destination::Queue(name),
                    routing_key,
                    arguments: unbind.arguments,
                    owner: self.link.id,
                };
                (command, false, Queue::UnbindOk(queue::UnbindOk {}))
            }
            other => return Err(unimplemented(&AMQPClass::Queue(other))),
        };
        self.access.check_binding(self.link.id, &command)?;
        self.change_topology(command).await?;
        self.reply(number, nowait, AMQPClass::Queue(ok));
        Ok(())
    }

    /// Returns the queue name and routing key of `queue.bind`; as in RabbitMQ, `queue.unbind` uses the same
    /// rules.
    fn queue_and_key(&mut self, number: u16, queue: &str, key: &str) -> Result<(String, String), AmqpError> {
        let name = self.queue_name(number, queue)?;
        // AMQP 0-9-1, queue.bind: if queue name and routing key are both empty, the routing key is the name
        // of the last declared queue.
        let both_empty = queue.is_empty() && key.is_empty();
        let routing_key = if both_empty { name.clone() } else { key.to_owned() };
        Ok((name, routing_key))
    }

    async fn declare_queue(&mut self, number: u16, declare: queue::Declare) -> Result<(), AmqpError> {
        if declare.queue.as_str() == REPLY_TO || is_reply_name(declare.queue.as_str()) {
            return self.declare_reply_queue(number, &declare).await;
        }
        let generated = declare.queue.as_str().is_empty() && !declare.passive;
        let name = if generated { generate_name("amq.gen-")? } else { declare.queue.to_string() };
        self.access.check_declare_queue(&name, generated, &declare)?;
        for _ in 0..DECLARE_ATTEMPTS {
            let command = Command::DeclareQueue {
                vhost: self.access.vhost().to_owned(),
                name: name.clone(),
                generated,
                passive: declare.passive,
                durable: declare.durable,
                exclusive: declare.exclusive,
                auto_delete: declare.auto_delete,
                arguments: declare.arguments.clone(),
                owner: self.link.id,
                restored_below: 0,
                is_relaxed: false,
            };
            let applied = self.change_topology(command).await?;
            self.shared.statistics.count_churn(|churn| churn.queue_declared += 1);
            let Some(entry) = applied.outcome.queue.clone() else { continue };
            // A new queue is empty, and its shard gets it before any later request.
            let counts = if applied.outcome.created && self.shared.cluster.is_none() {
                QueueCounts::default()
            } else {
                // As in RabbitMQ, a passive declare counts as use of the queue and restarts `x-expires`.
                let Some(counts) = self.shared.queues.counts(&entry).await? else {
                    self.shared.wait_for_deletion(&entry).await;
                    continue;
                };
                counts
            };
            if !declare.passive {
                self.count_declaration(&entry, &applied.outcome);
            }
            self.channel(number)?.last_queue = Some(entry.name.to_string());
            let ok = queue::DeclareOk {
                queue: entry.name.to_string().into(),
                message_count: u32::try_from(counts.ready).unwrap_or(u32::MAX),
                consumer_count: counts.consumers,
            };
            self.reply(number, declare.nowait, AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)));
            return Ok(());
        }
        if declare.passive {
            return Err(queue_not_found(&name, self.access.vhost()));
        }
        let vhost = self.access.vhost();
        Err(AmqpError::temporary(format!(
            "queue '{name}' in vhost '{vhost}' is being deleted; try again later"
        ))
        .about_queue(&name))
    }

    async fn delete_queue(&mut self, number: u16, delete: &queue::Delete) -> Result<(), AmqpError> {
        let name = self.queue_name(number, delete.queue.as_str())?;
        self.access.check_configure(ObjectKind::Queue, &without_line_breaks(&name))?;
        let condition = DeleteCondition {
            if_unused: delete.if_unused,
            if_empty: delete.if_empty,
            ..DeleteCondition::default()
        };
        let request =
            DeleteQueue { vhost: self.access.vhost().to_owned(), name, connection: self.link.id, condition };
        let (ready, applied) = self.shared.delete_queue(request).await?;
        publish_deletions(&self.shared.events, self.access.user(), &applied.outcome);
        self.hold_until_synced(applied.log_index);
        let message_count = u32::try_from(ready).unwrap_or(u32::MAX);
        let ok = queue::AMQPMethod::DeleteOk(queue::DeleteOk { message_count });
        self.reply(number, delete.nowait, AMQPClass::Queue(ok));
        Ok(())
    }

    async fn purge(&mut self, number: u16, purge: &queue::Purge) -> Result<(), AmqpError> {
        let name = self.queue_name(number, purge.queue.as_str())?;
        let entry = self.find_readable_queue(name)?;
        entry.check_not_stream("queue.purge")?;
        let purged = self
            .shared
            .queues
            .purge(&entry)
            .await?
            .ok_or_else(|| queue_not_found(&entry.name, &entry.vhost))?;
        let message_count = u32::try_from(purged).unwrap_or(u32::MAX);
        let ok = queue::AMQPMethod::PurgeOk(queue::PurgeOk { message_count });
        self.reply(number, purge.nowait, AMQPClass::Queue(ok));
        Ok(())
    }

    /// Changes the topology. Output written from now on is held until the change is durable.
    pub(super) async fn change_topology(&mut self, command: Command) -> Result<AppliedCommand, AmqpError> {
        let applied = self.shared.apply(self.access.user(), command).await?;
        self.hold_until_synced(applied.log_index);
        Ok(applied)
    }

    /// Holds output written from now on until the log of the topology is synced up to `index`.
    pub(super) fn hold_until_synced(&mut self, index: Option<u64>) {
        if let Some(index) = index.filter(|index| *index > self.shared.metadata_sync.index()) {
            self.output.hold_until_synced(index);
            self.shared.metadata_sync.notify_at(index, Arc::clone(&self.link));
        }
    }
}

/// Returns `prefix` and 22 random characters, as RabbitMQ names queues (`amq.gen-`) and consumers (`amq.ctag-`).
pub(super) fn generate_name(prefix: &str) -> Result<String, AmqpError> {
    let mut random = [0u8; 16];
    warren_platform::random::fill(&mut random).map_err(|error| {
        let text = format!("cannot generate a name: the system returns no random numbers ({error})");
        AmqpError::connection(ReplyCode::InternalError, text)
    })?;
    Ok(format!("{prefix}{}", URL_SAFE_NO_PAD.encode(random)))
}

pub(super) fn unimplemented(method: &AMQPClass) -> AmqpError {
    tracing::debug!(?method, "unexpected method: only servers send it");
    AmqpError::connection(ReplyCode::CommandInvalid, "unimplemented method")
}
