//! State and counters of a shovel.

use serde::{Deserialize, Serialize};
use warren_broker::shovel::ShovelId;
use warren_broker::shovel::federation::LinkName;

/// The state of a shovel, with RabbitMQ's names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ShovelState {
    /// The shovel connects for the first time, or no node runs it yet.
    #[default]
    Starting,
    Running,
    /// The shovel has failed and has not reconnected since.
    Terminated,
}

/// The status of a shovel. Counters begin when it starts on a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShovelStatus {
    pub id: ShovelId,
    /// Present for a federation link.
    pub link: Option<LinkName>,
    /// Empty if no node runs the shovel.
    pub node: String,
    pub state: ShovelState,
    /// Time of the last change of the state, Unix milliseconds.
    pub since_ms: u64,
    /// Positions of the URIs in use, for the source and the destination.
    pub uri_indexes: [usize; 2],
    /// The reason why some or all messages do not move.
    pub problem: Option<String>,
    /// Messages that the destination refuses while it takes others. They count as pending.
    pub refused: u64,
    /// Messages that were published and then acknowledged at the source.
    pub forwarded: u64,
    /// Forwarded messages per second.
    pub rate: f64,
    /// Messages that were received but not acknowledged yet.
    pub pending: u64,
    /// Messages until the shovel deletes itself.
    pub remaining: Option<u64>,
    pub last_error: Option<String>,
}

impl ShovelStatus {
    /// Returns the kind and the name for the log.
    pub(super) fn label(&self) -> (&'static str, String) {
        self.link
            .as_ref()
            .map_or_else(|| ("shovel", self.id.name.clone()), |link| ("federation link", link.to_string()))
    }
}
