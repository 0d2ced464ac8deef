//! Limits for memory, disk space and file descriptors.
//!
//! - `monitor`: measures memory and disk space, and raises alarms
//! - `resource_alarm`: blocks publishers during an alarm
//! - `large_message_budget`: memory for incomplete messages
//! - `machine`: the limits of the machine

pub(crate) mod large_message_budget;
pub(crate) mod machine;
pub(crate) mod monitor;
pub(crate) mod resource_alarm;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use crate::config::Config;
use crate::node::queues::full_queues::FullQueues;
use large_message_budget::LargeMessageBudget;
use resource_alarm::ResourceAlarms;

/// The limits that concern all tasks of a node.
#[derive(Debug)]
pub(crate) struct Resources {
    pub(crate) alarms: ResourceAlarms,
    pub(crate) large_message_budget: LargeMessageBudget,
    /// Memory for message IDs in the queues of all shards and groups.
    pub(crate) message_id_bytes: Arc<AtomicUsize>,
    pub(crate) full_queues: FullQueues,
}

impl Resources {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            alarms: ResourceAlarms::default(),
            large_message_budget: LargeMessageBudget::new(config.memory.large_messages_bytes),
            message_id_bytes: Arc::default(),
            full_queues: FullQueues::default(),
        }
    }
}
