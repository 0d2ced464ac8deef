//! Counts undeliverable messages by source and reason.
//!
//! One queue holds the messages of all sources in a vhost, so permissions are checked for each message, on the node
//! that leads the queue. The groups are counted by reading the queue: separate counters would have to follow each
//! job, each expiry and each change of the leader.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_broker::queue::BrowseRequest;
use warren_broker::role::QueueRole;
use warren_broker::topology::{QueueEntry, Topology};
use warren_broker::undeliverable::{Reason, SourceKind, Undeliverable};
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::clients::auth::VhostAccess;

use super::filter::MessageFilter;
use super::pages::{FIRST_PAGE, MessagePages};
use super::queue_access::{AccessError, QueueAccess};

/// Counting stops at this number of groups. Each queue with a generated name may add one.
const GROUPS_MAX: usize = 5000;
/// The leader responds after this time, so that counting ends soon after its client has left.
const STEP_MS: u64 = 500;

pub(super) fn is_queue_for_them(queue: &QueueEntry) -> bool {
    matches!(queue.role, QueueRole::Undeliverable | QueueRole::AtLeastOnce)
}

/// Returns the permissions of the user who sent a filter; `None` for the broker itself.
pub(super) fn access_of(topology: &Topology, vhost: &str, filter: &MessageFilter) -> Option<VhostAccess> {
    Some(VhostAccess::of(&filter.requester.as_ref()?.identity(), vhost, topology))
}

/// The undeliverable messages with the same source and reason. Those that wait for their target also have the same one.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct UndeliverableGroup {
    pub source: String,
    pub source_kind: SourceKind,
    pub reason: Reason,
    pub count: u64,
    /// When the first and the last message became undeliverable, Unix milliseconds.
    pub oldest_ms: u64,
    pub newest_ms: u64,
    /// The way of the newest message.
    pub exchange: String,
    pub routing_key: String,
    pub queue: Option<String>,
    /// False if counting stopped before the end of the queue, so that there may be more messages and groups.
    pub is_complete: bool,
}

impl From<Undeliverable> for UndeliverableGroup {
    fn from(description: Undeliverable) -> Self {
        let Undeliverable { source, source_kind, reason, at_ms, exchange, routing_keys, queue, .. } =
            description;
        Self {
            source,
            source_kind,
            reason,
            count: 1,
            oldest_ms: at_ms,
            newest_ms: at_ms,
            exchange,
            routing_key: routing_keys.into_iter().next().unwrap_or_default(),
            queue,
            is_complete: false,
        }
    }
}

#[derive(Default)]
pub(super) struct Groups(BTreeMap<(String, SourceKind, Reason, Option<String>), UndeliverableGroup>);

impl Groups {
    /// Adds messages that follow the previous ones in their queue.
    pub(super) fn add(&mut self, added: UndeliverableGroup) {
        let target = added.queue.clone().filter(|_| added.reason == Reason::TargetUnavailable);
        match self.0.entry((added.source.clone(), added.source_kind, added.reason, target)) {
            Entry::Vacant(entry) => {
                entry.insert(added);
            }
            Entry::Occupied(entry) => {
                let group = entry.into_mut();
                *group = UndeliverableGroup {
                    count: group.count + added.count,
                    oldest_ms: group.oldest_ms.min(added.oldest_ms),
                    newest_ms: group.newest_ms.max(added.newest_ms),
                    ..added
                };
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= GROUPS_MAX
    }

    pub(super) fn into_list(self, is_complete: bool) -> Vec<UndeliverableGroup> {
        self.0.into_values().map(|group| UndeliverableGroup { is_complete, ..group }).collect()
    }
}

/// Counts messages for a short time. Returns their groups, and the ID at which to continue unless the queue has ended.
pub(crate) async fn count(
    clock: &Clock,
    current_topology: &Arc<CurrentTopology>,
    queue: QueueAccess,
    filter: &MessageFilter,
    from: u64,
) -> Result<(Vec<UndeliverableGroup>, Option<u64>), AccessError> {
    let until_ms = clock.now_ms() + STEP_MS;
    let mut pages = MessagePages::new(queue, BrowseRequest { from, ..FIRST_PAGE });
    pages.narrow(filter, clock, current_topology).await?;
    let mut groups = Groups::default();
    while let Some(page) = pages.next(None).await? {
        for description in page.into_iter().filter_map(|message| message.undeliverable) {
            groups.add((*description).into());
        }
        if groups.is_full() || clock.now_ms() >= until_ms {
            break;
        }
    }
    let next = Some(pages.position()).filter(|next| *next < u64::MAX);
    Ok((groups.into_list(next.is_none()), next))
}
