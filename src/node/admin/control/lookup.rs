//! Simple queries about the node and its objects.

use std::net::SocketAddr;
use std::sync::Arc;

use super::Control;
use crate::broker::topology::QueueEntry;

impl Control {
    /// Returns the time of the system clock in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.shared.clock.to_unix_ms(self.shared.clock.now_ms())
    }

    /// Returns the node's listeners with RabbitMQ's protocol names.
    #[must_use]
    pub fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
        let config = &self.shared.config;
        let mut all = vec![("amqp", config.listener.bind)];
        all.extend(config.listener.additional_binds.iter().map(|bind| ("amqp", *bind)));
        let optional = [
            ("amqp/ssl", config.tls.as_ref().and_then(|tls| tls.bind)),
            ("http", config.management.bind),
            ("https", config.management.tls_bind),
            ("http/prometheus", config.metrics.bind),
            ("https/prometheus", config.metrics.tls_bind),
            ("clustering", config.cluster.as_ref().map(|cluster| cluster.bind)),
        ];
        all.extend(optional.into_iter().filter_map(|(protocol, bind)| Some((protocol, bind?))));
        all
    }

    /// Returns whether a queue exists.
    #[must_use]
    pub fn has_queue(&self, vhost: &str, name: &str) -> bool {
        self.shared.topology().queue(vhost, name).is_some()
    }

    /// Returns the internal queues with the delayed messages and half messages of all exchanges.
    #[must_use]
    pub fn exchange_queues(&self) -> Vec<Arc<QueueEntry>> {
        let topology = self.shared.topology();
        let exchanges = topology.vhosts().into_iter().flat_map(|vhost| topology.exchanges(&vhost));
        exchanges
            .flat_map(|exchange| exchange.half_queue.iter().chain(&exchange.delay_queue))
            .cloned()
            .collect()
    }

    /// Returns the sorted queue names of a vhost; none if the vhost does not exist.
    #[must_use]
    pub fn queue_names(&self, vhost: &str) -> Vec<Arc<str>> {
        self.shared.topology().queues(vhost).iter().map(|queue| Arc::clone(&queue.name)).collect()
    }

    /// Returns the sorted names of all users.
    #[must_use]
    pub fn user_names(&self) -> Vec<Arc<str>> {
        self.shared.topology().users().into_iter().map(|user| Arc::clone(&user.name)).collect()
    }
}
