//! Copies the unreplicated queues of another node, as a snapshot of its cold store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use warren_broker::ids::{GroupId, NodeId};
use warren_broker::topology::UnreplicatedQueue;
use warren_node::base::conversion::ConversionStage;
use warren_node::base::node_requests::{AskError, Request};
use warren_node::base::shared::Shared;
use warren_node::base::statistics::queues::own_stored_bytes;
use warren_node::queues::cold::ColdLink;
use warren_node::queues::snapshots::{Piece, SnapshotLink};
use warren_platform::sync::lock;
use warren_storage::SnapshotScope;

/// A response has about 2 MiB.
const PIECES_PER_RESPONSE: usize = 8;
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the queues of a node that belong to these groups.
fn queues_of(shared: &Shared, node: NodeId, groups: &BTreeSet<GroupId>) -> Vec<UnreplicatedQueue> {
    let mut queues = shared.topology().unreplicated_queues();
    queues.retain(|queue| queue.node == node && groups.contains(&queue.group));
    queues.sort_unstable_by_key(|queue| queue.entry.id);
    queues
}

/// The side of the node that has the queues.
pub(super) struct Originals {
    shared: Arc<Shared>,
    cold: Mutex<ColdLink>,
    /// The snapshot of each reader, between two of its requests.
    snapshots: Mutex<BTreeMap<NodeId, (SnapshotLink, mpsc::UnboundedReceiver<Piece>)>>,
}

impl Originals {
    pub(super) fn new(shared: Arc<Shared>, cold: ColdLink) -> Self {
        Self { shared, cold: Mutex::new(cold), snapshots: Mutex::default() }
    }

    fn begin_snapshot(&self, groups: &BTreeSet<GroupId>) -> (SnapshotLink, mpsc::UnboundedReceiver<Piece>) {
        let queues = queues_of(&self.shared, self.shared.queues.own_node(), groups);
        let scope = SnapshotScope {
            queues: queues.iter().map(|it| it.entry.id.0).collect(),
            ..SnapshotScope::default()
        };
        let (sender, pieces) = mpsc::unbounded_channel();
        // The reader may have given up.
        (lock(&self.cold).snapshot(scope, move |piece| drop(sender.send(piece))), pieces)
    }
}

/// Asks for the disk space that the sender needs for the queues of these groups.
#[derive(Deserialize, Serialize)]
pub(super) struct MeasureQueues {
    groups: BTreeSet<GroupId>,
}

impl Request for MeasureQueues {
    const NAME: &'static str = "conversion.measure_queues";
    type Response = u64;
    type Responder = Originals;

    async fn answer(self, originals: &Arc<Originals>) -> u64 {
        // The merge writes a predecessor a second time.
        let copies = |queue: &UnreplicatedQueue| 1 + u64::from(queue.is_predecessor);
        own_bytes(&originals.shared, &self.groups, copies).await
    }
}

async fn own_bytes(
    shared: &Shared,
    groups: &BTreeSet<GroupId>,
    copies: fn(&UnreplicatedQueue) -> u64,
) -> u64 {
    let queues = queues_of(shared, shared.queues.own_node(), groups);
    let entries: Vec<_> = queues.iter().map(|queue| Arc::clone(&queue.entry)).collect();
    let sizes = BTreeMap::from_iter(own_stored_bytes(&shared.queues, &entries).await);
    queues.iter().map(|queue| copies(queue) * sizes.get(&queue.entry.id).unwrap_or(&0)).sum()
}

/// Asks for the next pieces of the queues of these groups. The reader notices a lost response at the end of the snapshot.
#[derive(Deserialize, Serialize)]
pub(super) struct ReadQueues {
    reader: NodeId,
    groups: BTreeSet<GroupId>,
    is_first: bool,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Pieces {
    /// In Base64.
    rows: Vec<String>,
    is_last: bool,
}

impl Request for ReadQueues {
    const NAME: &'static str = "conversion.read_queues";
    /// The error is a text for the operator.
    type Response = Result<Pieces, String>;
    type Responder = Originals;

    async fn answer(self, originals: &Arc<Originals>) -> Self::Response {
        if originals.shared.conversion.stage() < Some(ConversionStage::Copying) {
            return Err("it has restarted, and is not ready yet".to_owned());
        }
        let kept = lock(&originals.snapshots).remove(&self.reader);
        let snapshot = if self.is_first { Some(originals.begin_snapshot(&self.groups)) } else { kept };
        let (link, mut pieces) = snapshot.ok_or("it has restarted")?;
        let mut rows = Vec::new();
        while rows.len() < PIECES_PER_RESPONSE {
            link.next();
            match pieces.recv().await.ok_or("it is stopping")? {
                Piece::Rows(piece) => rows.push(BASE64_STANDARD.encode(piece)),
                Piece::End => return Ok(Pieces { rows, is_last: true }),
                Piece::Failed(reason) => {
                    return Err(format!(
                        "{reason}; restart that node with --salvage to drop the damaged messages"
                    ));
                }
            }
        }
        lock(&originals.snapshots).insert(self.reader, (link, pieces));
        Ok(Pieces { rows, is_last: false })
    }
}

/// The side of the node that needs the queues.
pub(super) struct Copier<'a> {
    pub(super) shared: &'a Shared,
    pub(super) cold: ColdLink,
    /// The groups of which this node is a member.
    pub(super) groups: &'a BTreeSet<GroupId>,
}

impl Copier<'_> {
    /// Returns the disk space that this node needs for the queues of a node, which may be itself.
    pub(super) async fn measure(self, node: NodeId) -> u64 {
        if node == self.shared.queues.own_node() {
            return own_bytes(self.shared, self.groups, |queue| queue.is_predecessor.into()).await;
        }
        // An operator may remove the node instead of starting it again.
        while !queues_of(self.shared, node, self.groups).is_empty() {
            match self.shared.ask(node, &MeasureQueues { groups: self.groups.clone() }).await {
                Ok(bytes) => return bytes,
                Err(error) => pause(self.shared, node, describe(error)).await,
            }
        }
        0
    }

    /// Stores the queues of a node in the cold store, however many attempts that takes.
    pub(super) async fn copy(mut self, node: NodeId) {
        while node != self.shared.queues.own_node() && !queues_of(self.shared, node, self.groups).is_empty() {
            let Err(reason) = self.attempt(node).await else { return };
            pause(self.shared, node, reason).await;
        }
    }

    async fn attempt(&mut self, node: NodeId) -> Result<(), String> {
        let queues = queues_of(self.shared, node, self.groups);
        queues.iter().for_each(|queue| self.cold.delete_queue(queue.entry.id));
        self.cold.send();
        // Frees the space of an earlier attempt.
        self.cold.run_after_writes(|store| store.flush().and_then(|()| store.compact_deleted()));
        let (restore, from) = (self.cold.restore(), name_of(self.shared, node));
        let reader = self.shared.queues.own_node();
        let mut request = ReadQueues { reader, groups: self.groups.clone(), is_first: true };
        let (mut bytes, mut logged, mut written) = (0, Instant::now(), None);
        loop {
            let pieces = self.shared.ask(node, &request).await.map_err(describe)??;
            request.is_first = false;
            // The previous pieces were written while these were read. An invalid one makes `finish` fail.
            if let Some(written) = written.take() {
                let _: Result<bool, _> = written.await;
            }
            for rows in pieces.rows {
                let rows = BASE64_STANDARD.decode(rows).map_err(|error| error.to_string())?;
                bytes += rows.len();
                let (reply, is_written) = oneshot::channel();
                restore.write(rows.into(), move |is_valid| _ = reply.send(is_valid));
                written = Some(is_written);
            }
            if pieces.is_last {
                break;
            }
            if logged.elapsed() >= LOG_INTERVAL {
                logged = Instant::now();
                tracing::info!(from, bytes, "conversion: copying durable queues");
            }
        }
        let (reply, is_complete) = oneshot::channel();
        restore.finish(move |is_complete| _ = reply.send(is_complete));
        if is_complete.await != Ok(true) {
            return Err("the copy is incomplete".to_owned());
        }
        tracing::info!(from, queues = queues.len(), bytes, "conversion: durable queues copied");
        Ok(())
    }
}

async fn pause(shared: &Shared, node: NodeId, reason: String) {
    tracing::warn!(
        node = name_of(shared, node),
        reason,
        "conversion: cannot read the queues of a node; trying again"
    );
    sleep(RETRY_DELAY).await;
}

fn name_of(shared: &Shared, node: NodeId) -> String {
    shared.cluster.as_ref().map(|cluster| cluster.node_name(node)).unwrap_or_default()
}

fn describe(error: AskError) -> String {
    match error {
        AskError::NoResponse(reason) => reason,
        AskError::Rejected(rejection) => rejection.reason,
        AskError::Stopping => "this node is stopping".to_owned(),
    }
}
