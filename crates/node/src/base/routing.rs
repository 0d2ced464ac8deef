//! Routing within the node's limit for steps.

use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};
use warren_broker::ids::TargetQueue;
use warren_broker::topology::{Command, RouteQuery, Topology};
use warren_config::Config;
use warren_protocol::error::AmqpError;

use super::concurrent_map::ConcurrentMap;
use super::shared::Shared;

/// For each vhost, the lock of the commands that make its routing more expensive.
pub(super) type GrowthLocks = ConcurrentMap<String, Weak<Mutex<()>>>;

impl Shared {
    /// Checks that a command leaves room for the messages of all publishers within `limits.routing_steps_max`.
    ///
    /// The caller keeps the result until the command is applied. Otherwise a thousand connections could each pass the check
    /// with an expensive binding before the first of these is in the topology.
    ///
    /// # Errors
    /// 406 if it does not.
    pub(super) async fn admit_to_routing(
        &self,
        command: &Command,
    ) -> Result<Option<OwnedMutexGuard<()>>, AmqpError> {
        let Some(vhost) = self.topology().routing_growth(command).map(|it| it.vhost().to_owned()) else {
            return Ok(None);
        };
        self.growth_locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = {
            let mut entry = self.growth_locks.entry(vhost).or_default();
            let lock = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&lock);
            lock
        };
        let guard = lock.lock_owned().await;
        let topology = self.topology();
        let Some(growth) = topology.routing_growth(command) else { return Ok(None) };
        growth.check(self.config.limits.routing_steps_max).map(|()| Some(guard))
    }
}

/// Returns a query with the node's limit for steps. It accepts internal exchanges, which clients must not use.
#[inline]
pub fn route_query<'a>(
    config: &Config,
    vhost: &'a str,
    exchange: &'a str,
    keys: &'a [&'a str],
) -> RouteQuery<'a> {
    let steps_max = config.limits.routing_steps_max;
    RouteQuery { vhost, exchange, keys, allow_internal: true, steps_max, ..RouteQuery::default() }
}

/// Returns the queues for a message of the node itself; none if it cannot be routed.
pub(crate) fn route_internal(
    config: &Config,
    topology: &Topology,
    vhost: &str,
    exchange: &str,
    key: &str,
) -> Vec<TargetQueue> {
    let mut targets = Vec::new();
    let routed = topology.route(&route_query(config, vhost, exchange, &[key]), &mut targets);
    if routed.is_ok() { targets } else { Vec::new() }
}

/// Describes [`RouteError::TooManySteps`](warren_broker::topology::RouteError::TooManySteps).
pub fn too_many_steps(config: &Config, vhost: &str, exchange: &str) -> String {
    let max = config.limits.routing_steps_max;
    format!(
        "routing a message of exchange '{exchange}' in vhost '{vhost}' takes more than {max} steps \
         (limits.routing_steps_max): use fewer keys in CC and BCC, or fewer headers"
    )
}
