//! Wakes a shard when something outside it no longer keeps its transfers back.
//!
//! A step that must wait notes the reason as a [`Blocker`]. The shard sleeps until that has ended, and then tries all its
//! waiting steps again. A step that still cannot continue notes its reason again, which may be another one.
//!
//! A step that waits without a blocker would continue only with the next input of its shard, which may never come.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use warren_broker::ids::TargetQueue;

use super::core::Core;
use crate::base::barrier::Held;
use crate::base::inputs::ShardInput;
use crate::base::mailbox::Mailbox;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::shared::Shared;

/// Why a transfer waits. Numbers of mailboxes are those of [`QueueMailboxes::all`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Blocker {
    /// The leader hands its group over. Only a round of the group ends that, so no wake-up is needed.
    Handover,
    /// A backup begins.
    Backup,
    /// This node may lack declarations.
    Outdated,
    /// The topology has this version, and lacks a queue.
    Topology(u64),
    /// A disk or a vhost has no room. That is measured, so the step tries again after each measurement.
    Space,
    /// The shard's own mailbox is full.
    OwnMailbox,
    FullMailbox(u16),
    /// Many dead letters are in flight to the group or node behind this mailbox.
    DeadLetterBacklog(u16),
    /// The remote mailbox is full or has such a backlog. An outage ends this too, because the message is then set aside.
    BusyTarget(u16),
}

impl Blocker {
    pub(super) fn of_mailbox(queues: &QueueMailboxes, target: TargetQueue) -> Option<Self> {
        (!queues.of(target).has_capacity()).then_some(Self::FullMailbox(target.shard))
    }

    pub(super) fn of_backlog(queues: &QueueMailboxes, target: TargetQueue) -> Option<Self> {
        queues.has_dead_letter_backlog(target).then_some(Self::DeadLetterBacklog(target.shard))
    }

    /// Returns at once if the reason has ended since it was noted.
    async fn ended(self, shared: Arc<Shared>, own_mailbox: Arc<Mailbox<ShardInput>>) {
        match (self, &shared.cluster) {
            (Self::Backup, _) => shared.barrier.pass(Held::Transfers).await,
            (Self::Topology(version), _) => shared.current_topology.until(|it| it.version() != version).await,
            (Self::Space, _) => shared.resources.checked.raised().await,
            (Self::OwnMailbox, _) => own_mailbox.capacity_available().await,
            (Self::FullMailbox(number), _) => {
                shared.queues.all()[usize::from(number)].capacity_available().await;
            }
            (Self::Outdated, Some(cluster)) => cluster.up_to_date(&shared.clock).await,
            (Self::DeadLetterBacklog(number), Some(cluster)) => {
                cluster.dead_letter_backlog_cleared(number).await;
            }
            (Self::BusyTarget(number), Some(cluster)) => {
                let has_room = async {
                    cluster.dead_letter_backlog_cleared(number).await;
                    shared.queues.all()[usize::from(number)].capacity_available().await;
                };
                tokio::select! {
                    biased;
                    () = has_room => {}
                    () = cluster.outage_changed.until(|| cluster.has_outage(number)) => {}
                }
            }
            (Self::Handover, _)
            | (Self::Outdated | Self::DeadLetterBacklog(_) | Self::BusyTarget(_), None) => {
                std::future::pending::<()>().await;
            }
        }
    }
}

type Wait = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The blockers of a shard that have not ended. The wait for each begins when the shard next sleeps.
#[derive(Default)]
pub(super) struct Blockers(BTreeMap<Blocker, Option<Wait>>);

impl Blockers {
    /// Notes a blocker, if there is one. Returns whether the step must wait.
    pub(super) fn note(&mut self, blocker: Option<Blocker>) -> bool {
        if let Some(blocker) = blocker.filter(|blocker| *blocker != Blocker::Handover) {
            self.0.entry(blocker).or_default();
        }
        blocker.is_some()
    }

    /// Becomes ready when a blocker has ended.
    #[inline]
    pub(super) fn poll(&mut self, core: &Core, cx: &mut Context<'_>) -> Poll<()> {
        if self.0.is_empty() { Poll::Pending } else { self.poll_waits(core, cx) }
    }

    #[cold]
    fn poll_waits(&mut self, core: &Core, cx: &mut Context<'_>) -> Poll<()> {
        let count = self.0.len();
        self.0.retain(|blocker, wait| {
            let begin =
                || Box::pin(blocker.ended(Arc::clone(&core.shared), Arc::clone(&core.mailbox))) as Wait;
            wait.get_or_insert_with(begin).as_mut().poll(cx).is_pending()
        });
        if self.0.len() < count { Poll::Ready(()) } else { Poll::Pending }
    }
}
