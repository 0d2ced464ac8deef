//! The scenarios with their options and measurements.

pub(crate) mod application;
pub(crate) mod backlog;
pub(crate) mod confirm_latency;
pub(crate) mod declare;
pub(crate) mod delays;
pub(crate) mod idle;
pub(crate) mod rpc;
pub(crate) mod throughput;

use crate::meter::Meter;
use crate::uri::Uri;

/// The broker to test.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) uri: Uri,
    /// Further nodes of its cluster.
    pub(crate) other_nodes: Vec<Uri>,
    pub(crate) meter: Meter,
    /// Maximum time of a run.
    pub(crate) timeout_ns: u64,
    /// Missing messages count as lost after this time without a delivery.
    pub(crate) idle_timeout_ns: u64,
}

impl Target {
    /// Returns the node for the connection with this number.
    pub(crate) fn node(&self, number: usize) -> &Uri {
        (number % (self.other_nodes.len() + 1)).checked_sub(1).map_or(&self.uri, |at| &self.other_nodes[at])
    }
}
