//! The MQTT client IDs that are in use on this node.
//!
//! An ID belongs to one connection in the cluster. A new connection first adds itself here, and then presents its [`Claim`] to
//! every node. If two do that at the same moment, at least one finds the other, because each is listed before it asks. That one
//! removes itself and tries again later. Nothing is stored, so a connect needs no disk.
//!
//! A node that is paused or cut off misses claims, and keeps the old connections. So it gets those claims when its link is up
//! again, as far as their connections still exist.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use warren_broker::ids::{ConnectionId, NodeId};
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::reply_code::ReplyCode;

use crate::base::concurrent_map::ConcurrentMap;
use crate::base::inputs::{ClientInput, ClientLink};
use crate::base::node_requests::Request;
use crate::base::shared::Shared;
use crate::base::signal::Signal;

/// The request of a new connection to be the only one with a client ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The vhost and the client ID.
    pub key: (String, String),
    pub connection: ConnectionId,
    /// The user name, and whether it comes from a token. A token may name a user that has a password, but is not that user.
    pub user: (String, bool),
    /// The user may configure and read the queues of the session, and so may take the ID from other users too.
    pub(crate) may_use_queues: bool,
    pub(crate) is_clean: bool,
}

impl Request for Claim {
    const NAME: &'static str = "mqtt.claim_client_id";
    type Response = Verdict;
    type Responder = Shared;

    async fn answer(self, shared: &Arc<Shared>) -> Self::Response {
        shared.connections.client_ids.judge(&self)
    }
}

/// Asks whether an MQTT client is connected to a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct HasMqttClient {
    pub vhost: String,
    pub(crate) client_id: String,
}

impl Request for HasMqttClient {
    const NAME: &'static str = "mqtt.has_client";
    type Response = bool;
    type Responder = Shared;

    async fn answer(self, shared: &Arc<Shared>) -> Self::Response {
        shared.connections.client_ids.is_connected(&(self.vhost, self.client_id))
    }
}

/// The answer of a node to a claim. The highest of all nodes decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Verdict {
    Free,
    /// Another connection has the ID, but will give it up.
    Busy,
    /// Another user has the ID, and keeps it.
    Refused,
}

#[derive(Debug)]
pub(crate) enum Usage {
    /// The connection is still asking the nodes, or is about to give up the ID.
    Passing,
    Connected(Arc<ClientLink>),
    /// The connection has ended, and its will waits. A new connection sends true to publish it now, or false to cancel it.
    Will(oneshot::Sender<bool>),
}

#[derive(Debug)]
struct Holder {
    claim: Claim,
    usage: Usage,
    /// The nodes that have not answered the claim.
    absent_nodes: Vec<NodeId>,
}

#[derive(Debug, Default)]
pub struct ClientIds {
    holders: ConcurrentMap<(String, String), Vec<Holder>>,
    /// The memory for waiting wills, by vhost.
    will_bytes: ConcurrentMap<String, u64>,
    removed: Signal,
}

impl ClientIds {
    /// Lists a connection until the result is dropped.
    pub(crate) fn hold(self: &Arc<Self>, claim: &Claim) -> HeldId {
        let holder = Holder { claim: claim.clone(), usage: Usage::Passing, absent_nodes: Vec::new() };
        self.holders.entry(claim.key.clone()).or_insert_with(|| Vec::with_capacity(1)).push(holder);
        HeldId { ids: Arc::clone(self), key: claim.key.clone(), connection: claim.connection, will_bytes: 0 }
    }

    /// Tells all others with the ID to give it up, if the claim allows that.
    pub(crate) fn judge(&self, claim: &Claim) -> Verdict {
        let Some(mut holders) = self.holders.get_mut(&claim.key) else { return Verdict::Free };
        let others = holders.iter_mut().filter(|holder| holder.claim.connection != claim.connection);
        others.map(|holder| holder.give_way(claim)).max().unwrap_or(Verdict::Free)
    }

    fn is_connected(&self, key: &(String, String)) -> bool {
        let is_connected = |holder: &Holder| matches!(holder.usage, Usage::Connected(_));
        self.holders.get(key).is_some_and(|holders| holders.iter().any(is_connected))
    }

    /// Returns the IDs whose claims a node has missed.
    pub fn missed_by(&self, node: NodeId) -> Vec<(String, String)> {
        let is_missed = |holders: &[Holder]| holders.iter().any(|it| it.absent_nodes.contains(&node));
        self.holders
            .iter()
            .filter(|entry| is_missed(entry.value()))
            .map(|entry| entry.key().clone())
            .collect()
    }

    /// Returns the claim that a node has missed, unless its connection has ended. It must be sent at once: if the client moves
    /// to that node later, the claim would close its newest connection.
    pub fn missed_claim(&self, key: &(String, String), node: NodeId) -> Option<Claim> {
        let is_missed = |it: &&Holder| it.absent_nodes.contains(&node) && !matches!(it.usage, Usage::Will(_));
        self.holders.get(key)?.iter().find(is_missed).map(|holder| holder.claim.clone())
    }

    pub fn on_claim_answered(&self, claim: &Claim, node: NodeId) {
        self.change(&claim.key, claim.connection, |holder| holder.absent_nodes.retain(|it| *it != node));
    }

    fn change(&self, key: &(String, String), connection: ConnectionId, change: impl FnOnce(&mut Holder)) {
        if let Some(mut holders) = self.holders.get_mut(key)
            && let Some(holder) = holders.iter_mut().find(|holder| holder.claim.connection == connection)
        {
            change(holder);
        }
    }

    /// Waits until no connection and no will is left.
    pub(super) async fn all_released(&self) {
        self.removed.until(|| self.holders.is_empty()).await;
    }
}

impl Holder {
    fn give_way(&mut self, claim: &Claim) -> Verdict {
        if self.claim.user != claim.user && !claim.may_use_queues && !matches!(self.usage, Usage::Passing) {
            return Verdict::Refused;
        }
        match std::mem::replace(&mut self.usage, Usage::Passing) {
            Usage::Passing => {}
            Usage::Connected(link) => {
                let text = "another connection has taken over this MQTT client ID";
                let error =
                    AmqpError::connection(ReplyCode::ConnectionForced, text).with_cause(Cause::TakenOver);
                link.mailbox.push(ClientInput::Close(Box::new(error)));
            }
            Usage::Will(decision) => _ = decision.send(claim.is_clean),
        }
        Verdict::Busy
    }
}

#[derive(Debug)]
pub(crate) struct HeldId {
    ids: Arc<ClientIds>,
    key: (String, String),
    connection: ConnectionId,
    will_bytes: u64,
}

impl HeldId {
    pub(crate) fn set_usage(&self, usage: Usage) {
        self.ids.change(&self.key, self.connection, |holder| holder.usage = usage);
    }

    pub(crate) fn add_absent_node(&self, node: NodeId) {
        self.ids.change(&self.key, self.connection, |holder| holder.absent_nodes.push(node));
    }

    /// Reserves memory for a waiting will until the ID is released. `bytes_max` is for all vhosts. One of them may have only as
    /// much as it leaves free, so that it cannot take the room of the others.
    pub(crate) fn reserve_will(&mut self, bytes: u64, bytes_max: u64) -> bool {
        let total: u64 = self.ids.will_bytes.iter().map(|entry| *entry.value()).sum();
        let own = self.ids.will_bytes.get(&self.key.0).map_or(0, |bytes| *bytes);
        let fits = own + bytes <= bytes_max.saturating_sub(total + bytes);
        if fits {
            *self.ids.will_bytes.entry(self.key.0.clone()).or_default() += bytes;
            self.will_bytes += bytes;
        }
        fits
    }
}

impl Drop for HeldId {
    fn drop(&mut self) {
        self.ids.holders.remove_if_mut(&self.key, |_, holders| {
            holders.retain(|holder| holder.claim.connection != self.connection);
            holders.is_empty()
        });
        self.ids.will_bytes.remove_if_mut(&self.key.0, |_, bytes| {
            *bytes -= self.will_bytes;
            *bytes == 0
        });
        self.ids.removed.raise();
    }
}

#[test]
fn the_wills_of_one_vhost_leave_room_for_those_of_others() {
    let ids = Arc::<ClientIds>::default();
    let reserve = |vhost: &str, connection| {
        let (key, user) = ((vhost.to_owned(), "c".to_owned()), Default::default());
        let mut id = ids.hold(&Claim { key, connection, user, may_use_queues: true, is_clean: true });
        id.reserve_will(10, 100).then_some(id)
    };
    let first: Vec<_> = (0..10).filter_map(|connection| reserve("a", connection)).collect();
    assert!(first.len() == 5 && reserve("b", 0).is_some());
    drop(first);
    assert!(ids.will_bytes.is_empty());
}
