//! Rescues the messages of a node that has committed entries which the other nodes lack.
//!
//! Raft excludes this as long as disks keep what they have synced. It happens if the volume of one node is reset to a
//! snapshot while a second node is behind and the third is down: the first two cannot know what they lack, and continue.
//! Both sides may then have confirmed messages, so neither log may simply replace the other. The majority's history stays,
//! and the returning node writes its messages to backup files (`crates/server/src/admin/messages/backup/rescue.rs`):
//!
//! - A diverged replica is saved, and then replaced by the leader's snapshot.
//! - If the majority also lacks one of the node's queues, all its messages are saved, and it never serves again.
//! - A member cannot know whether its very last entries were committed. If a leader replaces only these, as after most
//!   failovers, their messages are saved without an alarm.
//!
//! Only an operator restores these files. The majority may have cancelled or processed some of their messages since.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use warren_broker::ids::{GroupId, QueueId};
use warren_node::base::barrier::ShardImage;

use super::handle::Cluster;

/// Tells a group that its messages are durable in a file.
pub struct OnSaved(pub Box<dyn FnOnce() + Send>);

impl fmt::Debug for OnSaved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnSaved")
    }
}

/// Messages to save.
#[derive(Debug)]
pub enum Rescue {
    /// A diverged replica. `log_end` is the term and index of its last entry, so that a restart does not save it again.
    Replica { group: GroupId, log_end: (u64, u64), image: ShardImage, on_saved: OnSaved },
    /// The records of the messages in the entries that a leader replaces.
    Replaced { group: GroupId, records: BTreeMap<QueueId, Vec<Bytes>>, on_saved: OnSaved },
    /// The durable queues of this node that a conversion has not replicated yet.
    LocalQueues,
}

impl Cluster {
    /// Saves all messages of this node, and takes its replicas out of service, so that it leads no group. Repeating
    /// this changes nothing.
    pub fn rescue_node(&self) {
        self.state.is_rescued.store(true, Ordering::Relaxed);
        self.rescues.push(Rescue::LocalQueues);
    }
}
