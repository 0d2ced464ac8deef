//! Whether clients should use this node. `clients/service.rs` acts on that.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;

use crate::base::shared::Shared;

/// The end of a drain waits this long for the ports. Another process may have taken one.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Why clients should use another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutOfService {
    Drained,
    Leaving,
    Isolated,
    Forming,
}

impl OutOfService {
    pub fn text(self) -> &'static str {
        match self {
            // RabbitMQ's text.
            Self::Drained => "Node was put into maintenance mode",
            Self::Leaving => "this node is leaving its cluster; connect to another node",
            Self::Isolated => "this node cannot reach a majority of its cluster; connect to another node",
            Self::Forming => {
                "this node is new, and the cluster's Raft groups do not have all their replicas yet"
            }
        }
    }

    pub fn error(self) -> AmqpError {
        AmqpError::connection(ReplyCode::ConnectionForced, self.text())
    }
}

/// The maintenance mode of `warren cluster drain`. It ends with the process.
#[derive(Debug, Default)]
pub struct Drain {
    is_on: watch::Sender<bool>,
    /// Each listener holds a receiver of this while its port is closed.
    closed_ports: watch::Sender<()>,
}

impl Drain {
    pub fn is_on(&self) -> bool {
        *self.is_on.borrow()
    }

    /// Begins or ends the drain. After its end, clients can connect as soon as this returns.
    pub async fn set(&self, is_on: bool) {
        if self.is_on.send_replace(is_on) && !is_on {
            let _ = tokio::time::timeout(REOPEN_TIMEOUT, self.closed_ports.closed()).await;
        }
    }

    /// Waits until the drain is on or off.
    pub async fn until(&self, is_on: bool) {
        let _ = self.is_on.subscribe().wait_for(|state| *state == is_on).await;
    }

    /// Returns the guard that a listener holds while its port is closed.
    pub(crate) fn close_port(&self) -> watch::Receiver<()> {
        self.closed_ports.subscribe()
    }
}

impl Shared {
    /// Returns why the readiness probe fails. An election is too short for that.
    pub fn out_of_service(&self) -> Option<OutOfService> {
        if self.connections.drain.is_on() || !self.connections.drain.closed_ports.is_closed() {
            return Some(OutOfService::Drained);
        }
        let cluster = self.cluster.as_ref()?;
        if cluster.members().nodes.get(&self.queues.own_node()).is_some_and(|own| own.is_leaving) {
            return Some(OutOfService::Leaving);
        }
        if self.clock.now_ms() >= self.isolated_from_ms() {
            return Some(OutOfService::Isolated);
        }
        cluster.is_forming.load(Ordering::Relaxed).then_some(OutOfService::Forming)
    }

    /// Returns the time from which this node counts as isolated, unless it is brought up to date again.
    pub fn isolated_from_ms(&self) -> u64 {
        let Some((cluster, config)) = self.cluster.as_ref().zip(self.config.cluster.as_ref()) else {
            return u64::MAX;
        };
        cluster.up_to_date_until_ms().saturating_add(config.leader_timeout_ms)
    }
}
