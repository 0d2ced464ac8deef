//! Routing within the node's limit for steps.

use warren_config::Config;
use warren_core::broker::ids::TargetQueue;
use warren_core::broker::topology::{RouteQuery, Topology};

/// Returns a query with the node's limit for steps. It accepts internal exchanges, which clients must not use.
#[inline]
pub(crate) fn route_query<'a>(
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

/// Describes [`RouteError::TooManySteps`](warren_core::broker::topology::RouteError::TooManySteps).
pub(crate) fn too_many_steps(config: &Config, vhost: &str, exchange: &str) -> String {
    let max = config.limits.routing_steps_max;
    format!(
        "routing a message of exchange '{exchange}' in vhost '{vhost}' takes more than {max} steps \
         (limits.routing_steps_max): use fewer keys, or bindings with fewer wildcards and headers"
    )
}
