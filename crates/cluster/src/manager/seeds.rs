//! Watches the nodes that should be members and are not: those that still wait to join, and those of another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use warren_broker::ids::NodeId;
use warren_platform::sync::lock;

use super::admin_requests::{AdminRequest, AdminResponse, NodeIdentity};
use super::{Environment, Manager};

/// Interval in which a new node checks whether its cluster is formed.
const FORMING_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// A node of another cluster is reported for this long after the last contact with it.
const FOREIGN_PEER_MEMORY: Duration = Duration::from_secs(20);

impl<E: Environment> Manager<E> {
    /// Runs until dropped.
    pub(super) async fn watch_seeds(self: &Arc<Self>) {
        let environment = &self.local.environment;
        let mut members_at = BTreeMap::new();
        loop {
            // The seeds are asked first. A seed that joins in between is then a member without replicas.
            let is_joining = self.ask_unlinked_addresses(&mut members_at).await;
            if environment.is_forming() && !is_joining && self.status(false).await.has_replicas() {
                environment.finish_forming();
            }
            let is_forming = environment.is_forming();
            sleep(if is_forming { FORMING_INTERVAL } else { environment.until_next(CHECK_INTERVAL) }).await;
        }
    }

    /// Asks which node is at the addresses of seeds and members to which this node has no link. Returns whether one of these
    /// nodes is about to join. `members_at` remembers the answers, because a seed may be another name for a member's address.
    async fn ask_unlinked_addresses(&self, members_at: &mut BTreeMap<String, NodeId>) -> bool {
        let members = self.local.environment.members();
        members_at.extend(members.iter().map(|(node, known)| (known.peer_address.clone(), *node)));
        let seeds = &self.options.seeds;
        let addresses = seeds.iter().chain(members.values().map(|known| &known.peer_address));
        let mut is_joining = false;
        for address in addresses.collect::<BTreeSet<_>>() {
            if members_at.get(address).is_some_and(|node| self.local.is_up(*node)) {
                continue;
            }
            let request = AdminRequest::Introduce(self.local.identity());
            match timeout(ANSWER_TIMEOUT, self.local.environment.ask_address(address, &request)).await {
                Ok(Ok(AdminResponse::Identity(peer))) if peer.cluster == self.local.own.cluster => {
                    is_joining |= !members.contains_key(&peer.node);
                    members_at.insert(address.clone(), peer.node);
                }
                Ok(Ok(AdminResponse::Identity(peer))) => self.note_peer(&peer),
                Ok(Ok(AdminResponse::NoCluster { creator })) => {
                    is_joining |= seeds.contains(&creator) || creator == self.options.peer_address;
                }
                _ => {}
            }
        }
        is_joining
    }

    /// Remembers a node that has answered or introduced itself, if it belongs to another cluster.
    pub(super) fn note_peer(&self, peer: &NodeIdentity) {
        if peer.cluster == self.local.own.cluster {
            return;
        }
        if self.foreign_peer().is_none() {
            tracing::error!(
                peer = peer.name,
                cluster = peer.cluster,
                "a node that should be a member belongs to another cluster: see `warren doctor`"
            );
        }
        *lock(&self.foreign_peer) = Some((peer.name.clone(), Instant::now()));
    }

    /// Returns the name of a node of another cluster with which this node has recently had contact.
    pub(super) fn foreign_peer(&self) -> Option<String> {
        let (name, seen) = lock(&self.foreign_peer).clone()?;
        (seen.elapsed() < FOREIGN_PEER_MEMORY).then_some(name)
    }
}
