//! Lets all nodes take images of their queues that show one moment.
//!
//! A worker takes a job from one queue and puts its result into another. If the queue of results were saved first and that
//! of jobs later, all jobs in between would be in neither. No order helps, because the broker does not know the ways of its
//! clients. So each queue stops executing requests when its image is taken, and continues only after all have theirs:
//!
//! ```text
//! hold commits --> hold transfers --> hold requests, take images --> confirm, release
//!                        ^                        |
//!                        +--- work is half done --+
//! ```
//!
//! A commit or a dead letter changes several queues one after the other. The first two steps let no new ones begin, and
//! each image says whether its queue still has one. The last step proves that no barrier has timed out, and that no
//! group has had another leader meanwhile. In the simulation, `backups.rs` checks the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use warren_broker::ids::{Home, NodeId, QueueId};
use warren_broker::queue::Unfinished;
use warren_broker::topology::{QueueEntry, Topology};
use warren_node::base::node_requests::{AskError, Request};
use warren_node::base::retry_deadline::OUTDATED;
use warren_platform::{random, task};

use super::BackupSource;
use super::requests::BackupError::{Failed, Unavailable};
use super::requests::{
    BackupCommand, BackupError, BackupId, ControlBackup, ImageSummary, ReadPosition, Release, TakeImages, ask,
};
use super::selection::{BackupSelection, name_of, source_of};
use crate::admin::Admin;
use crate::admin::messages::queue_access::find_leader;

/// The time that running commits and transfers get before the next step.
const PAUSE: Duration = Duration::from_millis(25);
/// After this time a transfer is saved on both sides, since its target may be down. An open commit fails the attempt.
const UNFINISHED_TIMEOUT: Duration = Duration::from_secs(2);
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// A backup whose images are ready to be read.
#[derive(Debug, Deserialize, Serialize)]
pub struct BackupPlan {
    pub id: BackupId,
    /// In the order of the file.
    pub sources: Vec<PlannedSource>,
}

#[derive(Debug, Deserialize, Serialize)]
pub struct PlannedSource {
    pub source: BackupSource,
    pub messages: u64,
    /// `None` without messages.
    pub position: Option<ReadPosition>,
}

/// Makes one attempt. Also returns the declarations of its moment.
pub(crate) async fn begin(
    admin: &Arc<Admin>,
    selection: &BackupSelection,
) -> Result<(BackupPlan, Arc<Topology>), BackupError> {
    let declared = selection.entries(&*current_topology(admin)?).map_err(Failed)?;
    // A counter would begin again after a restart. 53 bits fit into every reader of JSON.
    let id = random::u64().map_err(|error| Failed(error.to_string()))? >> 11;
    let attempt = Attempt { admin, id, nodes: tell_all(admin, id, BackupCommand::Renew).await };
    attempt.check_available(&declared).await?;
    let plan = attempt.run(selection, &declared.iter().map(|queue| queue.id).collect()).await;
    if plan.is_err() {
        tell_all(admin, id, BackupCommand::End).await;
    }
    plan
}

/// Sends a command to all nodes. Returns those that have responded.
pub(crate) async fn tell_all(admin: &Arc<Admin>, id: BackupId, command: BackupCommand) -> Vec<NodeId> {
    let request = ControlBackup { id, command };
    let _ = request.clone().answer(admin).await;
    let mut nodes = vec![admin.shared.queues.own_node()];
    for (node, response) in admin.shared.ask_all(&request).await {
        if !matches!(response, Err(AskError::NoResponse(_))) {
            nodes.push(node);
        }
    }
    nodes
}

/// A node that is behind with declarations would leave out new queues.
fn current_topology(admin: &Admin) -> Result<Arc<Topology>, BackupError> {
    let is_up_to_date = admin.shared.is_up_to_date(admin.shared.clock.now_ms());
    is_up_to_date
        .then(|| Arc::clone(&admin.shared.topology()))
        .ok_or_else(|| Unavailable(OUTDATED.to_owned()))
}

fn unavailable(queue: &QueueEntry, reason: &str) -> BackupError {
    Unavailable(format!("cannot read {}: {reason}", name_of(queue)))
}

const NO_LEADER: &str = "its node or its leader does not respond";

struct Attempt<'a> {
    admin: &'a Arc<Admin>,
    id: BackupId,
    nodes: Vec<NodeId>,
}

/// A group can have images on two nodes, of which at most one is confirmed.
type Images = BTreeMap<(NodeId, QueueId), ImageSummary>;

impl Attempt<'_> {
    /// Spares the clients the barrier of an attempt that cannot succeed.
    async fn check_available(&self, queues: &[Arc<QueueEntry>]) -> Result<(), BackupError> {
        let mut homes = Vec::new();
        for queue in queues {
            if !homes.contains(&queue.home) {
                homes.push(queue.home);
                let leader = find_leader(self.admin, queue).await.ok();
                leader
                    .filter(|node| self.nodes.contains(node))
                    .ok_or_else(|| unavailable(queue, NO_LEADER))?;
            }
        }
        Ok(())
    }

    /// `declared` are the queues that existed before the attempt.
    async fn run(
        &self,
        selection: &BackupSelection,
        declared: &BTreeSet<QueueId>,
    ) -> Result<(BackupPlan, Arc<Topology>), BackupError> {
        self.step(ControlBackup { id: self.id, command: BackupCommand::HoldCommits }).await?;
        // The rejections of the last commits still become dead letters.
        sleep(PAUSE).await;
        let mut images = self.take_images(selection).await?;
        // No queue can be deleted during the barrier, so this has all queues of the images.
        let topology = current_topology(self.admin)?;
        let mut keepers: Vec<(Home, NodeId)> = Vec::new();
        for (node, homes) in self.step(Release { id: self.id }).await? {
            keepers.extend(homes.into_iter().map(|home| (home, node)));
        }
        let keeper = |queue: &QueueEntry| keepers.iter().find(|(home, _)| *home == queue.home).map(|it| it.1);
        let mut sources = Vec::new();
        for queue in selection.entries(&topology).map_err(Failed)? {
            let node = keeper(&queue).ok_or_else(|| unavailable(&queue, NO_LEADER))?;
            let Some(ImageSummary { messages, offsets, next_offset, unfinished, .. }) =
                images.remove(&(node, queue.id))
            else {
                if declared.contains(&queue.id) {
                    return Err(unavailable(
                        &queue,
                        "it is not loaded yet, or has stopped; see `warren doctor`",
                    ));
                }
                continue;
            };
            if unfinished == Some(Unfinished::Commit) {
                return Err(unavailable(
                    &queue,
                    "one of its transactions is waiting for an unavailable queue",
                ));
            }
            let source = source_of(&self.admin.shared.config, &queue);
            // A stream takes on its initial offset only with its first command.
            let source = BackupSource { offsets, next_offset: next_offset.max(source.next_offset), ..source };
            let position =
                (messages > 0).then_some(ReadPosition { backup: self.id, node, queue: queue.id, from: 0 });
            sources.push(PlannedSource { source, messages, position });
        }
        Ok((BackupPlan { id: self.id, sources }, topology))
    }

    async fn take_images(&self, selection: &BackupSelection) -> Result<Images, BackupError> {
        let (started, mut pause) = (Instant::now(), PAUSE);
        loop {
            self.step(ControlBackup { id: self.id, command: BackupCommand::HoldTransfers }).await?;
            sleep(pause).await;
            let mut images = Images::new();
            let request = TakeImages { id: self.id, selection: selection.clone() };
            for (node, summaries) in self.step(request).await? {
                images.extend(summaries.into_iter().map(|summary| ((node, summary.queue), summary)));
            }
            pause *= 2;
            if images.values().all(|it| it.unfinished.is_none())
                || started.elapsed() + pause >= UNFINISHED_TIMEOUT
            {
                return Ok(images);
            }
        }
    }

    /// Sends a request to all nodes of the attempt at once, and fails if one of them does.
    async fn step<T: Send + 'static>(
        &self,
        request: impl Request<Responder = Admin, Response = Result<T, BackupError>> + Clone,
    ) -> Result<Vec<(NodeId, T)>, BackupError> {
        let mut pending = JoinSet::new();
        for node in self.nodes.iter().copied() {
            let (admin, request) = (Arc::clone(self.admin), request.clone());
            pending.spawn(task::adopt(async move {
                let response = timeout(STEP_TIMEOUT, ask(&admin, node, request)).await;
                Ok((node, response.map_err(|_| super::requests::no_response(&admin, node))??))
            }));
        }
        let mut responses = Vec::new();
        while let Some(response) = pending.join_next().await {
            responses.push(response.unwrap_or_else(|error| Err(Unavailable(error.to_string()))));
        }
        responses.into_iter().collect()
    }
}
