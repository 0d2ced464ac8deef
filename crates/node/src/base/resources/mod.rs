//! Limits for memory, disk space and file descriptors.
//!
//! - `resource_alarm`: blocks publishers during an alarm
//! - `resumption`: unblocks them a few at a time
//! - `alarm_budget`: limits the sum of all exceptions to the alarms
//! - `disk_budget`: disk space for accepted messages that are not written yet
//! - `full_queues`: queues whose publishers must wait
//! - `missing_majorities`: the majorities for which publishers wait
//! - `message_budget`: memory for the messages in queues
//! - `large_message_budget`: memory for incomplete messages
//! - `quotas`: the storage that each vhost and queue is charged for
//! - `machine`: the limits of the machine

pub(crate) mod alarm_budget;
pub mod disk_budget;
pub(crate) mod full_queues;
pub mod large_message_budget;
pub mod machine;
pub mod message_budget;
pub mod missing_majorities;
pub mod quotas;
pub mod resource_alarm;
pub(crate) mod resumption;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use warren_broker::ids::MailboxLayout;
use warren_config::Config;

use crate::base::resources::full_queues::FullQueues;
use crate::base::signal::Signal;
use alarm_budget::AlarmBudget;
use disk_budget::DiskBudget;
use large_message_budget::LargeMessageBudget;
use message_budget::MessageBudget;
use quotas::Quotas;
use resource_alarm::ResourceAlarms;
use resumption::Resumption;

/// Default memory limit in percent of the machine's memory, as in RabbitMQ 4.
const MEMORY_LIMIT_PERCENT: u64 = 60;
/// Lowest default for `memory.vhost_bytes`. An operator may set a low memory limit to block publishers.
const VHOST_BYTES_MIN: usize = 64 << 20;
/// The default for `memory.messages_bytes` is this fraction of the memory limit, but at least the second number, as long
/// as that is at most an eighth of the limit. Messages are cheap on disk, and a saturated queue delays each message by as
/// much as fits into its memory, so a large default would do more harm than good.
const MESSAGES_FRACTION: u64 = 256;
const USUAL_MESSAGES_BYTES: u64 = 48 << 20;
/// Highest default for `undeliverable.bytes_max`.
const UNDELIVERABLE_BYTES: u64 = 1 << 30;

/// The limits that concern all tasks of a node.
#[derive(Debug)]
pub struct Resources {
    pub alarms: ResourceAlarms,
    pub(crate) resumption: Resumption,
    pub(crate) alarm_budget: AlarmBudget,
    pub disk_budget: DiskBudget,
    pub message_budget: Arc<MessageBudget>,
    pub large_message_budget: LargeMessageBudget,
    /// The output that waits for slow readers. Only its limit is used, and only during a memory alarm.
    pub output_budget: LargeMessageBudget,
    /// Memory for message IDs in the queues of all shards and groups.
    pub(crate) message_id_bytes: Arc<AtomicUsize>,
    pub(crate) full_queues: FullQueues,
    pub storage: Quotas,
    /// Raised after each check of the resource monitor.
    pub checked: Signal,
    /// Memory of the machine or container, if it is known.
    machine_bytes: Option<u64>,
    /// Size of the file system with the data directory, if it is known.
    disk_bytes: Option<u64>,
}

impl Resources {
    pub fn new(config: &Config, layout: MailboxLayout) -> Self {
        let owners = usize::from(layout.shards) + usize::from(layout.groups);
        Self {
            alarms: ResourceAlarms::default(),
            resumption: Resumption::default(),
            alarm_budget: AlarmBudget::new(config.limits.alarm_budget_bytes),
            disk_budget: DiskBudget::default(),
            message_budget: Arc::new(MessageBudget::new(messages_bytes(config), owners)),
            large_message_budget: LargeMessageBudget::new(config.memory.large_messages_bytes),
            output_budget: LargeMessageBudget::new(usize::MAX),
            message_id_bytes: Arc::default(),
            full_queues: FullQueues::default(),
            storage: Quotas::default(),
            checked: Signal::default(),
            machine_bytes: machine::memory_bytes(),
            disk_bytes: machine::disk_bytes(&config.node.data_dir),
        }
    }

    pub fn machine_bytes(&self) -> Option<u64> {
        self.machine_bytes
    }

    /// Returns the memory use at which the alarm begins.
    pub fn memory_limit_bytes(&self, config: &Config) -> u64 {
        memory_limit_bytes(config, self.machine_bytes).unwrap_or(u64::MAX)
    }

    /// Returns the size of the undeliverable messages that each vhost keeps.
    pub(crate) fn undeliverable_bytes_max(&self, config: &Config) -> u64 {
        match config.undeliverable.bytes_max {
            0 => self.disk_bytes.map_or(u64::MAX, |bytes| bytes / 10).min(UNDELIVERABLE_BYTES),
            bytes => bytes,
        }
    }

    /// Returns the memory that the objects of a vhost may need. Its consumers may need the same again.
    pub fn vhost_bytes_max(&self, config: &Config) -> usize {
        match config.memory.vhost_bytes {
            0 => usize::try_from(self.memory_limit_bytes(config) / 4)
                .unwrap_or(usize::MAX)
                .max(VHOST_BYTES_MIN),
            bytes => bytes,
        }
    }
}

/// Returns `None` if no limit is set, and the memory of the machine is unknown.
fn memory_limit_bytes(config: &Config, machine_bytes: Option<u64>) -> Option<u64> {
    match config.memory.limit_bytes {
        0 => machine_bytes.map(|bytes| bytes / 100 * MEMORY_LIMIT_PERCENT),
        bytes => Some(bytes),
    }
}

/// Returns `memory.messages_bytes`, or its default for this machine.
pub fn messages_bytes(config: &Config) -> usize {
    let default = |limit: u64| (limit / MESSAGES_FRACTION).max(USUAL_MESSAGES_BYTES.min(limit / 8));
    let bytes = match config.memory.messages_bytes {
        0 => memory_limit_bytes(config, machine::memory_bytes())
            .map_or(USUAL_MESSAGES_BYTES, default)
            .max(1 << 20),
        bytes => bytes,
    };
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[test]
fn the_memory_for_messages_follows_the_memory_limit() {
    let mut config = Config::load(None).unwrap();
    let defaults_mib = [1, 128, 4096, 64 * 1024].map(|limit_mib: u64| {
        config.memory.limit_bytes = limit_mib << 20;
        messages_bytes(&config) >> 20
    });
    assert_eq!(defaults_mib, [1, 16, 48, 256]);
}
