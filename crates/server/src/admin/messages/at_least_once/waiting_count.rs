//! Counts the messages in a vhost's at-least-once queue by their source, for the storage quotas.
//!
//! The messages are read, in short steps. While none leaves the queue, only the new ones are.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::batch;
use warren_broker::queue::{BrowseRequest, Usage};
use warren_broker::undeliverable::SourceKind;
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::statistics::QueueStats;

use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::pages::{FIRST_PAGE, MessagePages};
use crate::admin::messages::queue_access::{AccessError, QueueAccess};

/// A step ends after this time, so that the backlog of one vhost does not delay the quotas of the others.
const STEP_MS: u64 = 50;
/// Further sources count as shared. Each queue with a generated name may add one.
const SOURCES_MAX: usize = 10_000;

/// Messages by the name of their source queue; `None` for those of exchanges.
pub(crate) type BySource = BTreeMap<Option<String>, Usage>;

#[derive(Default)]
pub(crate) struct WaitingCount {
    /// The messages before `from`.
    read: BySource,
    from: u64,
    /// The queue's counters when `read` was begun, and when it was last complete.
    left: u64,
    complete_at_entered: Option<u64>,
    /// The last complete count, with the steady time at which it had all messages.
    pub(crate) latest: Option<(BySource, u64)>,
}

impl WaitingCount {
    /// Continues to count. `stats` were requested at the steady time `asked_ms`. A cancelled call keeps its progress.
    pub(crate) async fn step(
        &mut self,
        clock: &Clock,
        current_topology: &Arc<CurrentTopology>,
        queue: QueueAccess,
        stats: &QueueStats,
        asked_ms: u64,
    ) -> Result<(), AccessError> {
        let (entered, remaining) = (stats.flow.entered(), stats.flow.remaining());
        let left = entered.saturating_sub(remaining);
        // The counters begin again with each leader, so `left` alone does not show every change.
        let has_lost_some =
            left != self.left || self.read.values().map(|it| it.messages).sum::<u64>() > remaining;
        if remaining == 0 || self.complete_at_entered.is_some() && has_lost_some {
            *self = Self { left, latest: self.latest.take(), ..Self::default() };
        }
        if remaining > 0
            && self.complete_at_entered != Some(entered)
            && !self.read_more(clock, current_topology, queue).await?
        {
            return Ok(());
        }
        self.complete_at_entered = Some(entered);
        self.latest = Some((self.read.clone(), asked_ms));
        Ok(())
    }

    /// Returns whether the end of the queue was reached.
    async fn read_more(
        &mut self,
        clock: &Clock,
        current_topology: &Arc<CurrentTopology>,
        queue: QueueAccess,
    ) -> Result<bool, AccessError> {
        let until_ms = clock.steady_ms() + STEP_MS;
        let mut pages = MessagePages::new(queue, BrowseRequest { from: self.from, ..FIRST_PAGE });
        pages.narrow(&MessageFilter::default(), clock, current_topology).await?;
        while let Some(page) = pages.next(None).await? {
            for message in page {
                self.from = message.seq + 1;
                let source = message
                    .undeliverable
                    .filter(|it| it.source_kind == SourceKind::Queue)
                    .map(|it| it.source);
                let is_listed = self.read.len() < SOURCES_MAX || self.read.contains_key(&source);
                let usage = self.read.entry(source.filter(|_| is_listed)).or_default();
                *usage = usage.plus(Usage { messages: 1, bytes: batch::body_length(&message.record).into() });
            }
            if clock.steady_ms() >= until_ms {
                break;
            }
        }
        Ok(pages.position() == u64::MAX)
    }
}
