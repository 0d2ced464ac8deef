//! The steps of a conversion that give the durable queues of cluster version 1 their replicas.
//!
//! Such a queue keeps its ID, and gets the group that belongs to it. So bindings and unfinished transactions stay valid. Each
//! member of that group copies the queue's rows and chunks from the cold store of its node. The entry that raises the version
//! then changes the homes of all these queues at once, and the groups load them.
//!
//! Replicas must be identical, but a recovery changes a queue, and any node may restart between two copies. A node therefore
//! first releases its queues for good. Likewise it never copies again after it has finished: the others may have raised the
//! version at that moment, and changed the originals. [`ConversionStep`] records these steps.
//!
//! - `copies`: the requests with which a node reads the queues of another one
//! - `successors`: merges the two halves of a queue that a policy had begun to replicate

mod copies;
mod successors;

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::sleep;
use warren_broker::ids::{GroupId, Home, METADATA_GROUP, NodeId, QueueId};
use warren_broker::topology::{Command, QueueEntry};
use warren_broker::versions;
use warren_cluster::groups::row::{GroupRow, STATE_ROW};
use warren_node::base::events::topology::INTERNAL_USER;
use warren_node::base::inputs::ShardInput;
use warren_node::base::node_requests::Handlers;
use warren_node::queues::restore::restore_queue;
use warren_storage::{ColdBatch, ColdStore, StorageError};

use super::Node;
use super::failure::StartError;
use copies::{Copier, MeasureQueues, Originals, RETRY_DELAY, ReadQueues};

const STEP_ROW: &str = "conversion of version 1";

/// The last step that is durable on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConversionStep {
    None,
    /// The cold store has the final state of the node's durable queues, and no shard may load them again.
    Released,
    /// The cold store has all queues of the node's groups.
    Copied,
    /// Its successors have the messages of their predecessors.
    Merged,
}

impl ConversionStep {
    pub(super) fn read(store: &ColdStore) -> Result<Self, StorageError> {
        Ok(match store.get_group(METADATA_GROUP, STEP_ROW)?.as_deref() {
            None => Self::None,
            Some([step]) if *step == Self::Copied as u8 => Self::Copied,
            Some([step]) if *step == Self::Merged as u8 => Self::Merged,
            Some(_) => Self::Released,
        })
    }

    /// A crash leaves a prefix of the writes, so the step is never durable without its work.
    fn write(self, store: &ColdStore) -> Result<(), StorageError> {
        let mut batch = ColdBatch::new();
        batch.put_group(METADATA_GROUP, STEP_ROW, &[self as u8]);
        store.write(batch)?;
        store.flush()
    }
}

impl Node {
    pub(super) fn add_conversion_handlers(&self, handlers: &mut Handlers) {
        let cold = self.cold_link();
        let originals = Arc::new(Originals::new(Arc::clone(&self.shared), cold));
        handlers.add::<MeasureQueues>(&originals);
        handlers.add::<ReadQueues>(&originals);
    }

    /// Returns the disk space that [`Self::copy_queues`] needs, unless it may have begun to use it.
    pub(super) async fn bytes_to_copy(&self) -> Result<u64, StartError> {
        if !self.has_step_ahead(ConversionStep::Released).await? {
            return Ok(0);
        }
        let groups = self.with_store(own_groups).await?;
        let mut bytes = 0;
        for node in self.nodes_with_queues_of(&groups) {
            bytes += self.copier(&groups).measure(node).await;
        }
        // The chunks of successors are written again, and the space of the old ones is freed later.
        for id in self.successors_in(&groups).into_iter().map(|entry| entry.id.0) {
            let restore = move |store: &ColdStore| restore_queue(store, id, None);
            bytes += self.with_store(restore).await?.stored_bytes();
        }
        Ok(bytes)
    }

    /// Empties the log, and takes the durable queues away from the shards.
    pub(super) async fn release_queues(&self) -> Result<(), StartError> {
        if !self.is_cluster_of_version_1() {
            return self.empty_log().await;
        }
        // Another checkpoint could make a member need a snapshot, which would have half-merged successors.
        if !self.has_step_ahead(ConversionStep::Released).await? {
            return Ok(());
        }
        self.empty_log().await?;
        for shard in self.shared.queues.local() {
            let (reply, released) = oneshot::channel();
            shard.push(ShardInput::ReleaseDurable(reply));
            released.await.map_err(|_| cannot_write())?;
        }
        self.with_store(|store| ConversionStep::Released.write(store)).await
    }

    /// Stores the queues that the groups of this node will have. All nodes must have released theirs.
    pub(super) async fn copy_queues(&self) -> Result<(), StartError> {
        if !self.has_step_ahead(ConversionStep::Copied).await? {
            return Ok(());
        }
        let groups = self.with_store(own_groups).await?;
        for node in self.nodes_with_queues_of(&groups) {
            self.copier(&groups).copy(node).await;
        }
        self.with_store(|store| ConversionStep::Copied.write(store)).await
    }

    /// Gives the successors the messages of their predecessors. All nodes must have their copies.
    pub(super) async fn merge_successors(&self) -> Result<(), StartError> {
        if !self.has_step_ahead(ConversionStep::Merged).await? {
            return Ok(());
        }
        let groups = self.with_store(own_groups).await?;
        // The node of a predecessor may be forgotten at any time. Without this command, a member that had merged by then
        // would have the predecessor's messages, and a slower one would not.
        while !self.successors_in(&groups).is_empty()
            && let Err(error) = self.shared.apply(INTERNAL_USER, Command::KeepPredecessors).await
        {
            tracing::warn!(error = error.text, "conversion: cannot record the copies yet; trying again");
            sleep(RETRY_DELAY).await;
        }
        for successor in self.successors_in(&groups) {
            self.with_store(move |store| successors::merge(store, &successor)).await?;
        }
        self.with_store(|store| ConversionStep::Merged.write(store)).await
    }

    /// Deletes the stored queues that the topology does not have, such as predecessors. After a crash, the next recovery does that.
    pub(super) fn delete_orphans(&self) {
        let (topology, cold) = (self.shared.topology(), self.cold_link());
        cold.run_after_writes(move |store| {
            let (mut batch, mut next) = (ColdBatch::new(), 0);
            while let Some(id) = store.queue_from(next)?.filter(|id| *id < topology.next_queue_id().0) {
                if topology.queue_by_id(QueueId(id)).is_none() {
                    batch.delete_queue_all(id);
                }
                next = id + 1;
            }
            store.write(batch)
        });
    }

    fn is_cluster_of_version_1(&self) -> bool {
        self.cluster_member.is_some() && self.shared.topology().cluster_version() == versions::FIRST
    }

    async fn has_step_ahead(&self, step: ConversionStep) -> Result<bool, StartError> {
        Ok(self.is_cluster_of_version_1() && self.with_store(ConversionStep::read).await? < step)
    }

    fn nodes_with_queues_of(&self, groups: &BTreeSet<GroupId>) -> BTreeSet<NodeId> {
        let queues = self.shared.topology().unreplicated_queues().into_iter();
        queues.filter(|queue| groups.contains(&queue.group)).map(|queue| queue.node).collect()
    }

    fn successors_in(&self, groups: &BTreeSet<GroupId>) -> Vec<Arc<QueueEntry>> {
        let mut queues = self.shared.topology().all_queues();
        queues.retain(|it| {
            it.migration.is_some() && matches!(it.home, Home::Group(group) if groups.contains(&group))
        });
        queues
    }

    fn copier<'a>(&'a self, groups: &'a BTreeSet<GroupId>) -> Copier<'a> {
        Copier { shared: &self.shared, cold: self.cold_link(), groups }
    }

    /// Runs a job after all earlier writes to the cold store. Its error stops the node.
    async fn with_store<T: Send + 'static>(
        &self,
        job: impl FnOnce(&ColdStore) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StartError> {
        self.cold.checkpoints().write(move |store| job(store)).await.ok_or_else(cannot_write)
    }
}

/// Returns the groups of which the store has a replica.
fn own_groups(store: &ColdStore) -> Result<BTreeSet<GroupId>, StorageError> {
    let rows: Vec<_> = store.groups(STATE_ROW).collect::<Result<_, _>>()?;
    let is_member = |row: &[u8]| GroupRow::decode(row).is_some_and(|row| row.applied > 0);
    Ok(rows.into_iter().filter(|(_, row)| is_member(row)).map(|(group, _)| group).collect())
}

pub(super) fn cannot_write() -> StartError {
    StartError::System("cannot write the converted data".to_owned())
}
