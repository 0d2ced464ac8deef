//! Resource alarms: publishing connections are blocked while a resource is low (RabbitMQ: Memory and Disk
//! Alarms), or while this node has no majority for the metadata.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};

use serde::{Deserialize, Serialize};
use warren_broker::ids::NodeId;
use warren_platform::sync::lock;

use super::missing_majorities::{Majority, MissingMajorities, NO_MAJORITY};
use crate::base::events::emit::text;
use crate::base::inputs::ClientInput;
use crate::base::shared::Shared;
use crate::base::signal::Signal;

/// An alarm ends when the value is better than its limit by a sixteenth, or by this if less. This avoids
/// rapid changes.
const SLACK_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Memory of the process.
    Memory,
    /// Disk space of the data directory.
    Disk,
    /// Disk space of other nodes, which may store messages of this node's publishers.
    OtherDisks,
    /// Memory of other nodes, for the same reason.
    OtherMemory,
    /// Disk space for messages that were accepted and are not written yet.
    DiskBudget,
    /// Alarms that a test has started. They have bits of their own, because the monitor would end them at once.
    TestMemory,
    TestDisk,
}

impl Resource {
    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

#[derive(Debug, Default)]
pub struct ResourceAlarms {
    bits: AtomicU8,
    pub missing_majorities: MissingMajorities,
    /// The alarms of other nodes.
    full_nodes: Mutex<BTreeSet<(Resource, NodeId)>>,
    cleared: Signal,
}

impl ResourceAlarms {
    /// Returns whether all publishers are blocked.
    pub fn any_active(&self) -> bool {
        self.bits.load(Ordering::Acquire) != 0 || self.is_cut_off()
    }

    /// Returns whether all publishers are blocked, or those of some group.
    #[inline]
    pub(crate) fn may_block_publishers(&self) -> bool {
        self.bits.load(Ordering::Acquire) != 0 || self.missing_majorities.any()
    }

    fn is_cut_off(&self) -> bool {
        self.missing_majorities.contains(Majority::Metadata)
    }

    /// Waits until no alarm is on.
    pub async fn cleared(&self) {
        self.cleared.until(|| !self.any_active()).await;
    }

    /// Returns whether an alarm is on that may last for hours. That of the disk budget ends when the disks have caught up.
    pub(crate) fn is_lasting(&self) -> bool {
        self.bits.load(Ordering::Acquire) & !Resource::DiskBudget.bit() != 0 || self.is_cut_off()
    }

    /// Returns the reason for `connection.blocked`.
    pub fn reason(&self) -> Option<&'static str> {
        let is_active = |resource| self.is_active(resource);
        let is_disk_low =
            self.has_disk_alarm() || is_active(Resource::OtherDisks) || is_active(Resource::DiskBudget);
        match (self.has_memory_alarm() || is_active(Resource::OtherMemory), is_disk_low) {
            // A missing majority is the most important reason.
            _ if self.is_cut_off() => Some(NO_MAJORITY),
            (false, false) => None,
            (true, false) => Some("low on memory"),
            (false, true) => Some("low on disk"),
            (true, true) => Some("low on memory & disk"),
        }
    }

    pub fn has_memory_alarm(&self) -> bool {
        self.is_active(Resource::Memory) || self.is_active(Resource::TestMemory)
    }

    /// Returns whether this node's own disk has an alarm.
    pub fn has_disk_alarm(&self) -> bool {
        self.is_active(Resource::Disk) || self.is_active(Resource::TestDisk)
    }

    /// Starts or ends an alarm. Returns true if this ended the last one.
    pub fn set(&self, resource: Resource, on: bool) -> bool {
        let bit = resource.bit();
        let before = if on {
            self.bits.fetch_or(bit, Ordering::AcqRel)
        } else {
            self.bits.fetch_and(!bit, Ordering::AcqRel)
        };
        let was_last = !on && before == bit && !self.is_cut_off();
        if was_last {
            self.cleared.raise();
        }
        was_last
    }

    /// Notes that a connection no longer waits for [`Majority::Metadata`]. Returns true if this ended the
    /// last alarm.
    pub(crate) fn end_wait_for_metadata(&self) -> bool {
        let was_last = self.missing_majorities.end_wait(Majority::Metadata) && !self.any_active();
        if was_last {
            self.cleared.raise();
        }
        was_last
    }

    /// Sets whether another node is low on a resource. Returns whether that has changed, and whether this ended the last
    /// alarm.
    fn track_full_node(&self, resource: Resource, node: NodeId, is_full: bool) -> (bool, bool) {
        let mut nodes = lock(&self.full_nodes);
        let has_changed =
            if is_full { nodes.insert((resource, node)) } else { nodes.remove(&(resource, node)) };
        (has_changed, has_changed && self.set(resource, nodes.iter().any(|(other, _)| *other == resource)))
    }

    pub fn is_active(&self, resource: Resource) -> bool {
        self.bits.load(Ordering::Acquire) & resource.bit() != 0
    }
}

/// A node's report about its disk and its memory, which the publishers of all nodes fill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpace {
    pub has_disk_alarm: bool,
    pub has_memory_alarm: bool,
    /// The space that new messages may use up.
    pub room_bytes: u64,
}

impl Shared {
    /// Starts or ends the memory alarm or the disk alarm of this node, and publishes the event.
    pub fn set_alarm(&self, resource: Resource, on: bool) {
        // The event precedes the start of an alarm and follows its end, so that it needs no budget.
        if !on && self.resources.alarms.set(resource, false) {
            self.unblock_publishers();
        }
        let event = if on { "alarm.set" } else { "alarm.cleared" };
        self.events.emit(event, || {
            let name =
                if matches!(resource, Resource::Memory | Resource::TestMemory) { "memory" } else { "disk" };
            vec![("resource", text(name)), ("node", text(&self.config.node.name))]
        });
        if on {
            self.resources.alarms.set(resource, true);
            self.connections.notify_all(|| ClientInput::AlarmsChanged);
        }
    }

    /// Notifies all clients that the last alarm has ended, and refills the budget for the next one.
    pub fn unblock_publishers(&self) {
        self.resources.alarm_budget.refill();
        self.connections.notify_all(|| ClientInput::AlarmsChanged);
    }

    /// Handles the report of another node, or with `None` the end of the link to it.
    pub fn space_reported(&self, node: NodeId, space: Option<NodeSpace>) {
        self.resources.disk_budget.set_room_of(node, space.map(|space| space.room_bytes));
        let NodeSpace { has_disk_alarm, has_memory_alarm, .. } = space.unwrap_or_default();
        let alarms = [
            (Resource::OtherDisks, "disk", has_disk_alarm),
            (Resource::OtherMemory, "memory", has_memory_alarm),
        ];
        for (resource, name, is_on) in alarms {
            let (has_changed, is_last) = self.resources.alarms.track_full_node(resource, node, is_on);
            if has_changed && is_on {
                tracing::warn!(
                    node = self.node_name(node),
                    "{name} alarm on another node: publishers are blocked"
                );
                self.connections.notify_all(|| ClientInput::AlarmsChanged);
            } else if has_changed {
                tracing::warn!(node = self.node_name(node), "{name} alarm on another node cleared");
            }
            if is_last {
                self.unblock_publishers();
            }
        }
    }
}

/// Returns whether usage is over the limit. An active alarm ends only when usage is clearly lower.
pub fn is_over(was_over: bool, used: u64, limit: u64) -> bool {
    if was_over { used > limit.saturating_sub(slack(limit)) } else { used > limit }
}

/// Returns whether free space is under the limit. An active alarm ends only when it is clearly higher.
pub fn is_under(was_under: bool, free: u64, least: u64) -> bool {
    if was_under { free < least.saturating_add(slack(least)) } else { free < least }
}

fn slack(limit: u64) -> u64 {
    (limit / 16).min(SLACK_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_last_alarm_is_reported() {
        let alarms = ResourceAlarms::default();
        assert_eq!((alarms.any_active(), alarms.reason()), (false, None));
        for resource in [Resource::Memory, Resource::Disk] {
            assert!(!alarms.set(resource, true) && alarms.is_active(resource));
        }
        assert_eq!(alarms.reason(), Some("low on memory & disk"));
        assert!(!alarms.set(Resource::Memory, false));
        assert_eq!((alarms.any_active(), alarms.reason()), (true, Some("low on disk")));
        assert!(alarms.set(Resource::Disk, false));
        assert!(!alarms.set(Resource::Disk, false), "the alarm had already ended");
        assert!(!alarms.any_active());
    }

    #[test]
    fn the_majority_alarm_lasts_while_a_connection_waits() {
        let alarms = ResourceAlarms::default();
        alarms.missing_majorities.begin_wait(Majority::Metadata);
        alarms.missing_majorities.begin_wait(Majority::Metadata);
        alarms.set(Resource::Memory, true);
        let reason = "the cluster has no majority for queues that this node's clients publish to";
        assert_eq!(alarms.reason(), Some(reason));
        assert!(!alarms.end_wait_for_metadata());
        assert_eq!(alarms.reason(), Some(reason), "another connection still waits");
        assert!(!alarms.end_wait_for_metadata());
        assert_eq!(alarms.reason(), Some("low on memory"));
        assert!(alarms.set(Resource::Memory, false));
    }

    #[test]
    fn only_the_majority_for_the_metadata_blocks_all_publishers() {
        let alarms = ResourceAlarms::default();
        alarms.missing_majorities.begin_wait(Majority::Queues(3));
        assert!(alarms.may_block_publishers() && !alarms.any_active() && !alarms.is_lasting());
        assert_eq!(alarms.reason(), None);
        alarms.missing_majorities.begin_wait(Majority::Metadata);
        alarms.set(Resource::Memory, true);
        assert!(!alarms.set(Resource::Memory, false), "the majority is still missing");
        assert!(alarms.any_active() && alarms.is_lasting());
        assert!(alarms.end_wait_for_metadata(), "the group does not keep the alarm on");
        assert!(alarms.missing_majorities.end_wait(Majority::Queues(3)));
        assert!(!alarms.may_block_publishers());
    }

    #[test]
    fn publishers_wait_until_all_nodes_have_disk_space() {
        let alarms = ResourceAlarms::default();
        assert_eq!(
            [true, true].map(|is_full| alarms.track_full_node(Resource::OtherDisks, 2, is_full)),
            [(true, false), (false, false)]
        );
        assert_eq!(
            (alarms.track_full_node(Resource::OtherDisks, 3, true), alarms.reason()),
            ((true, false), Some("low on disk"))
        );
        assert_eq!(
            (alarms.track_full_node(Resource::OtherDisks, 2, false), alarms.any_active()),
            ((true, false), true)
        );
        assert_eq!(
            (alarms.track_full_node(Resource::OtherDisks, 3, false), alarms.any_active()),
            ((true, true), false)
        );
        assert_eq!(alarms.track_full_node(Resource::OtherDisks, 3, false), (false, false));
    }

    #[test]
    fn an_alarm_does_not_toggle_at_its_limit() {
        assert_eq!([1600, 1601].map(|used| is_over(false, used, 1600)), [false, true]);
        assert_eq!([1500, 1501].map(|used| is_over(true, used, 1600)), [false, true]);
        assert_eq!([1600, 1599].map(|free| is_under(false, free, 1600)), [false, true]);
        assert_eq!([1700, 1699].map(|free| is_under(true, free, 1600)), [false, true]);
        assert!(is_over(true, (1 << 40) - SLACK_BYTES_MAX + 1, 1 << 40));
        assert!(!is_over(true, (1 << 40) - SLACK_BYTES_MAX, 1 << 40));
    }

    #[test]
    fn a_minimum_of_zero_never_raises_an_alarm() {
        assert!(!is_under(false, 0, 0) && !is_under(true, 0, 0));
    }
}
