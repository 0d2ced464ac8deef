//! Vhosts whose messages are copied to their trace exchange (RabbitMQ: Firehose Tracer). As in RabbitMQ, the
//! setting applies to one node until it restarts.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

/// Name of the trace exchange in each vhost.
pub(crate) const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";

#[derive(Debug, Default)]
pub struct TracedVhosts {
    vhosts: RwLock<BTreeSet<String>>,
    version: AtomicU64,
}

impl TracedVhosts {
    /// Returns a number that changes with the set of vhosts, so that callers can cache what they have read.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub fn is_on(&self, vhost: &str) -> bool {
        self.vhosts.read().unwrap_or_else(PoisonError::into_inner).contains(vhost)
    }

    pub fn set(&self, vhost: &str, is_on: bool) {
        let mut vhosts = self.vhosts.write().unwrap_or_else(PoisonError::into_inner);
        let is_changed = if is_on { vhosts.insert(vhost.to_owned()) } else { vhosts.remove(vhost) };
        drop(vhosts);
        if is_changed {
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }
}
