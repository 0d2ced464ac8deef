//! How far the node has come with the conversion of data that an earlier release has written.
//! `crates/server/src/start/conversion.rs` does the work, and explains the stages.

use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use warren_platform::sync::lock;

use super::signal::Signal;

/// The stages in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConversionStage {
    /// The node waits for the other members, and for the commit of the old logs.
    Waiting,
    /// Like [`Self::Waiting`], after a restart of a node whose data directory the earlier release refuses already.
    Resuming,
    /// The node has applied all old entries, and has enough disk space.
    Ready,
    /// The earlier release refuses the node's data directory.
    Converting,
    /// The node's log is empty, and its queues no longer change, so that other nodes can copy them.
    Copying,
    /// The node has all copies, and needs no other node's data any more.
    Merging,
    /// The node's data is converted and durable.
    Converted,
}

/// While a conversion is pending, no queue of the node delivers, expires or moves a message.
#[derive(Debug, Default)]
pub struct Conversion {
    stage: Mutex<Option<ConversionStage>>,
    changed: Signal,
}

impl Conversion {
    /// Returns `None` if the node has nothing to convert, or the whole cluster has finished.
    pub fn stage(&self) -> Option<ConversionStage> {
        *lock(&self.stage)
    }

    pub fn is_pending(&self) -> bool {
        self.stage().is_some()
    }

    pub fn set_stage(&self, stage: Option<ConversionStage>) {
        *lock(&self.stage) = stage;
        self.changed.raise();
    }

    /// Waits until no conversion is pending.
    pub async fn ended(&self) {
        self.changed.until(|| !self.is_pending()).await;
    }
}
