//! Statistics of this node and of the whole cluster.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use warren_broker::ids::{ConnectionId, Home, NodeId, node_of};
use warren_broker::maps::Map;
use warren_broker::policy::PolicyScope;
use warren_broker::queue::{ConsumerId, WaitReason};
use warren_broker::shovel::ShovelId;
use warren_broker::topology::QueueEntry;
use warren_cluster::manager::cluster_status::GroupOverview;
use warren_node::base::events::taps::{TapSpec, Tapped};
use warren_node::base::inputs::ClientInput;
use warren_node::base::node_requests::Request;
use warren_node::base::shared::Shared;
use warren_node::base::statistics::queues::own_queue_stats;
use warren_node::base::statistics::{
    ConnectionDetails, ConnectionStats, ConsumerDetails, ExchangeStats, FailureEntry, HistoryOf, NodeStats,
    QueueStats, Series, Spans, VhostStats,
};
use warren_node::clients::auth::Place;
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;

use super::{ClusterAdmin, Control};
use crate::admin::collector::{
    GetConnections, GetConsumers, GetExchanges, GetFailures, GetFindings, GetHistories, GetNode, GetQueues,
    GetShovels, GetVhosts, ReadTap,
};
use crate::admin::findings::Finding;
use crate::admin::{Admin, collector};
use crate::shovels::status::ShovelStatus;

/// The time that another node gets to close one of its connections.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Combined answer of all nodes.
#[derive(Clone, Debug, Default)]
pub struct ClusterResult<T> {
    /// Data of the nodes that responded.
    pub value: T,
    /// Names of the nodes that did not respond in time.
    pub missing_nodes: Vec<String>,
}

/// Availability of a queue, with RabbitMQ's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum QueueState {
    Running,
    /// An operator has paused deliveries; the queue accepts messages.
    Paused,
    /// The queue has no leader, because a majority of its replicas is missing.
    Minority,
    /// The queue's node does not respond.
    Down,
    /// The queue has stopped after an internal error, or by configuration. It keeps its messages.
    Stopped,
}

/// A queue with its statistics.
#[derive(Clone, Debug)]
pub struct QueueInfo {
    /// Declaration.
    pub entry: Arc<QueueEntry>,
    /// Statistics, if the queue's leader responded.
    pub stats: Option<QueueStats>,
    pub state: QueueState,
    /// Node that leads the queue; empty if there is none.
    pub node: String,
    /// Known nodes with a replica of the queue.
    pub members: Vec<String>,
    /// Members that responded.
    pub online: Vec<String>,
    /// Online members that have all committed messages.
    pub in_sync: Vec<String>,
    /// Whether the node belongs to a cluster.
    pub is_clustered: bool,
    /// The consumer that the queue is waiting for.
    pub awaited_consumer: Option<Box<ConsumerDetails>>,
}

/// A queue with its consumers.
#[derive(Clone, Debug)]
pub struct QueueDetail {
    pub queue: QueueInfo,
    /// Consumers, oldest first.
    pub consumers: Vec<ConsumerInfo>,
    /// Connection that owns the queue, if it is exclusive.
    pub owner: Option<ConnectionDetails>,
    /// Sentences about matching policies that do not apply to this type of queue. Lists do without them, because they
    /// would have to match each name with the patterns of users again.
    pub excluded_policies: Vec<String>,
}

/// A consumer and its state.
#[derive(Clone, Debug)]
pub struct ConsumerInfo {
    pub details: ConsumerDetails,
    /// Whether it receives messages. False for consumers that wait behind a single active consumer.
    pub active: bool,
    /// Acknowledgement timeout in milliseconds; 0 means no limit.
    pub timeout_ms: u64,
}

/// A connection with its statistics.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub details: ConnectionDetails,
    /// Statistics, including those of its channels.
    pub stats: ConnectionStats,
}

/// Handle for the statistics and connections of all nodes.
pub struct ClusterStatistics {
    shared: Arc<Shared>,
    admin: Arc<Admin>,
    /// Its user gets only those parts of messages that they may read.
    control: Control,
}

impl ClusterStatistics {
    pub(super) fn new(control: &Control) -> Self {
        Self {
            shared: Arc::clone(&control.shared),
            admin: Arc::clone(&control.admin),
            control: control.clone(),
        }
    }

    /// Queries this node and all other nodes at the same time.
    async fn query_nodes<R>(&self, request: R) -> ClusterResult<Vec<(NodeId, R::Response)>>
    where
        R: Request<Responder = Admin> + Clone,
    {
        let shared = &self.shared;
        let (own, others) = tokio::join!(request.clone().answer(&self.admin), shared.ask_all(&request));
        let mut result =
            ClusterResult { value: vec![(shared.queues.own_node(), own)], missing_nodes: Vec::new() };
        for (node, response) in others {
            match response {
                Ok(response) => result.value.push((node, response)),
                Err(_) => result.missing_nodes.push(shared.node_name(node)),
            }
        }
        result
    }

    /// Returns the vhosts that have the limit `max-stored-bytes`, each with its stored bytes in the cluster and that limit.
    #[must_use]
    pub fn stored_bytes(&self) -> Vec<(Arc<str>, u64, u64)> {
        let vhosts = self.shared.topology().vhosts();
        let with_limit = |vhost| {
            let quota = self.shared.resources.storage.of(&vhost);
            Some((vhost, quota.stored_bytes(), quota.limit_bytes()?))
        };
        vhosts.into_iter().filter_map(with_limit).collect()
    }

    /// Returns the statistics of all nodes.
    pub async fn node_list(&self) -> ClusterResult<Vec<NodeStats>> {
        let ClusterResult { value, missing_nodes } = self.query_nodes(GetNode).await;
        ClusterResult { value: value.into_iter().map(|(_, stats)| stats).collect(), missing_nodes }
    }

    pub async fn own_node(&self) -> NodeStats {
        collector::node_stats(&self.admin).await
    }

    /// Returns the declared queues of the cluster that `is_wanted` selects, sorted by vhost and name.
    #[must_use]
    pub fn declared_queues(&self, is_wanted: impl Fn(&QueueEntry) -> bool) -> Vec<Arc<QueueEntry>> {
        let mut queues: Vec<_> =
            self.shared.topology().named_queues().filter(|it| is_wanted(it)).cloned().collect();
        queues.sort_unstable_by(|one, other| (&one.vhost, &one.name).cmp(&(&other.vhost, &other.name)));
        queues
    }

    /// Returns statistics of those `queues` that this node leads.
    pub async fn own_queue_stats(&self, queues: &[Arc<QueueEntry>]) -> Vec<QueueStats> {
        let mut all = own_queue_stats(&self.shared.queues, &self.shared.statistics, queues, false).await;
        let with_features = queues.iter().filter(|queue| queue.settings.features.is_some());
        let by_id: Map<_, _> = with_features.map(|queue| (queue.id.0, queue)).collect();
        for stats in &mut all {
            self.control.redact_queue(by_id.get(&stats.id).map(|queue| &***queue), stats);
        }
        all
    }

    /// Returns the connections of this node.
    #[must_use]
    pub fn own_connections(&self) -> Vec<ConnectionInfo> {
        let all =
            collector::connection_stats(&self.shared.config, &self.shared.resources, &self.shared.statistics)
                .into_iter();
        all.map(|(details, stats)| ConnectionInfo { details, stats }).collect()
    }

    /// Returns the messages that clients of this node published, by exchange.
    #[must_use]
    pub fn own_exchange_stats(&self) -> Vec<ExchangeStats> {
        let mut all = collector::exchange_stats(&self.shared.statistics);
        all.iter_mut().for_each(|stats| self.control.redact_exchange(stats));
        all
    }

    /// Returns the histories of several objects from each node by its name, in the order of `of`. An object has none if
    /// it has been idle for long, or too many others have one.
    pub async fn histories(&self, of: Vec<HistoryOf>, spans: Spans) -> Vec<(String, Vec<Option<Series>>)> {
        let responses = self.query_nodes(GetHistories { of, spans }).await.value;
        responses.into_iter().map(|(node, series)| (self.shared.node_name(node), series)).collect()
    }

    /// Returns the findings of all nodes that respond, the most severe first. Several nodes may report the same one.
    pub async fn findings(&self) -> Vec<Finding> {
        let mut all = Vec::new();
        for (_, findings) in self.query_nodes(GetFindings).await.value {
            all.extend(findings);
        }
        all.sort_by(|one, other| {
            (one.key(), one.severity, one.since_ms).cmp(&(other.key(), other.severity, other.since_ms))
        });
        all.dedup_by(|one, other| one.key() == other.key());
        all.sort_by_key(|finding| finding.severity);
        all.iter_mut().for_each(|finding| self.control.redact_finding(finding));
        all
    }

    /// Returns the failures of clients on all nodes that respond, each with the name of its node, the latest first.
    pub async fn failures(&self, only_timeouts: bool) -> Vec<(String, FailureEntry)> {
        let mut all = Vec::new();
        for (node, entries) in self.query_nodes(GetFailures { only_timeouts }).await.value {
            all.extend(entries.into_iter().map(|entry| (self.shared.node_name(node), entry)));
        }
        all.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.last_ms));
        all.iter_mut().for_each(|(_, entry)| self.control.redact_failure(entry));
        all
    }

    /// Returns the findings of this node's last examination, without waiting.
    #[must_use]
    pub fn own_findings(&self) -> Vec<Finding> {
        let mut all = self.admin.findings.latest();
        all.iter_mut().for_each(|finding| self.control.redact_finding(finding));
        all
    }

    /// Empties a tap on all nodes, or starts it. Returns the messages that the user may read by time, or `None` if a node
    /// has too many taps.
    pub async fn tap(&self, spec: TapSpec) -> Option<Tapped> {
        let mut all = Tapped::default();
        for (_, tapped) in self.query_nodes(ReadTap(spec.clone())).await.value {
            let Tapped { messages, skipped } = tapped?;
            all.messages.extend(messages);
            all.skipped += skipped;
        }
        all.messages.retain(|it| {
            self.control.may_read(&spec.vhost, Place::Exchange(&spec.exchange, Some(&it.routing_key)))
        });
        // With a pattern of the user's choice, the number would show that messages with a forbidden key exist.
        if !self.control.may_read(&spec.vhost, Place::Exchange(&spec.exchange, None)) {
            all.skipped = 0;
        }
        all.messages.sort_by_key(|message| message.at_ms);
        Some(all)
    }

    /// Returns these queues with their statistics, in the same order.
    pub async fn queue_list(&self, entries: Vec<Arc<QueueEntry>>) -> Vec<QueueInfo> {
        self.query_queues(entries, false).await
    }

    /// Returns a queue with its consumers, or `None` if it does not exist.
    pub async fn queue_detail(&self, vhost: &str, name: &str) -> Option<QueueDetail> {
        let entry = self.shared.topology().queue(vhost, name).cloned()?;
        let queue = self.query_queues(vec![entry], true).await.pop()?;
        let consumers = self.consumers_of(&queue).await;
        let owner = match queue.entry.exclusive {
            Some(owner) => self.connection_by_id(owner).await.map(|connection| connection.details),
            None => None,
        };
        let excluded = |scope| {
            let policies = self.shared.topology().policies(vhost, scope);
            queue.entry.excluded_policy(scope, &policies)
        };
        let excluded_policies =
            [PolicyScope::User, PolicyScope::Operator].into_iter().filter_map(excluded).collect();
        Some(QueueDetail { queue, consumers, owner, excluded_policies })
    }

    async fn consumers_of(&self, queue: &QueueInfo) -> Vec<ConsumerInfo> {
        let ids = queue.stats.as_ref().map(|stats| &stats.consumers.ids);
        let Some(ids) = ids else { return Vec::new() };
        let mut by_id = self.consumers_by_id(ids.iter().copied().collect()).await;
        let found = ids.iter().filter_map(|id| by_id.remove(id));
        found.map(|details| self.consumer_info(details, Some(queue))).collect()
    }

    fn consumer_info(&self, details: ConsumerDetails, queue: Option<&QueueInfo>) -> ConsumerInfo {
        let peers = queue.and_then(|queue| Some(&queue.stats.as_ref()?.consumers));
        let own_ms =
            details.timeout_ms.or_else(|| queue.and_then(|queue| queue.entry.settings.consumer_timeout_ms));
        ConsumerInfo {
            active: peers.is_none_or(|it| {
                it.active.is_none_or(|only| only == details.id) && !it.standby.contains(&details.id)
            }),
            timeout_ms: own_ms.unwrap_or_else(|| self.shared.live_config.load().limits.consumer_timeout_ms),
            details,
        }
    }

    async fn query_queues(&self, entries: Vec<Arc<QueueEntry>>, with_consumers: bool) -> Vec<QueueInfo> {
        let request = GetQueues { ids: entries.iter().map(|entry| entry.id).collect(), with_consumers };
        let responses = self.query_nodes(request).await.value;
        let answered: BTreeSet<NodeId> = responses.iter().map(|(node, _)| *node).collect();
        let mut stats: Map<u64, (NodeId, QueueStats)> = Map::default();
        for (node, queues) in responses {
            stats.extend(queues.into_iter().map(|queue| (queue.id, (node, queue))));
        }
        let groups = self.groups_of(&entries).await;
        let info = |entry: Arc<QueueEntry>| {
            let (leader, mut stats) = stats.remove(&entry.id.0).unzip();
            stats.iter_mut().for_each(|stats| self.control.redact_queue(Some(&entry), stats));
            self.queue_info(entry, leader, stats, &answered, &groups)
        };
        let mut queues: Vec<_> = entries.into_iter().map(info).collect();
        let awaited =
            |queue: &QueueInfo| match queue.stats.as_ref()?.obstacles.as_ref()?.waiting_for.as_ref()? {
                WaitReason::Prefetch { consumer }
                | WaitReason::Credit { consumer }
                | WaitReason::SlowClient { consumer } => Some(*consumer),
                _ => None,
            };
        let mut consumers = self.consumers_by_id(queues.iter().filter_map(awaited).collect()).await;
        for queue in &mut queues {
            queue.awaited_consumer = awaited(queue).and_then(|id| consumers.remove(&id)).map(Box::new);
        }
        queues
    }

    fn queue_info(
        &self,
        entry: Arc<QueueEntry>,
        leader: Option<NodeId>,
        stats: Option<QueueStats>,
        answered: &BTreeSet<NodeId>,
        groups: &[GroupOverview],
    ) -> QueueInfo {
        let (nodes, in_sync): (Vec<_>, Vec<_>) = match entry.home {
            Home::Node(home) => (vec![home], vec![home]),
            Home::Group(number) => {
                let group = groups.iter().find(|group| group.group == number);
                group
                    .map(|it| (it.members.iter().map(|member| member.node).collect(), it.in_sync().collect()))
                    .unwrap_or_default()
            }
        };
        let state = match (stats.is_some(), entry.home) {
            (true, _) if stats.as_ref().is_some_and(|stats| stats.is_stopped) => QueueState::Stopped,
            (true, _) if entry.paused => QueueState::Paused,
            (true, _) => QueueState::Running,
            (false, Home::Group(_)) => QueueState::Minority,
            (false, Home::Node(_)) => QueueState::Down,
        };
        let name = |node: &NodeId| self.shared.node_name(*node);
        let those_online =
            |nodes: &[NodeId]| nodes.iter().filter(|node| answered.contains(node)).map(name).collect();
        QueueInfo {
            node: leader.as_ref().map(name).unwrap_or_default(),
            members: nodes.iter().map(name).collect(),
            online: those_online(&nodes),
            in_sync: those_online(&in_sync),
            is_clustered: self.shared.cluster.is_some(),
            awaited_consumer: None,
            stats,
            state,
            entry,
        }
    }

    /// Returns the groups, as reported by their leaders. Sends no request if all queues are local to a node.
    async fn groups_of(&self, entries: &[Arc<QueueEntry>]) -> Vec<GroupOverview> {
        if entries.iter().all(|entry| matches!(entry.home, Home::Node(_))) {
            return Vec::new();
        }
        ClusterAdmin::new(&self.admin).status(false).await.unwrap_or_default().groups
    }

    /// Returns all connections, sorted by the client's address.
    pub async fn connection_list(&self) -> Vec<ConnectionInfo> {
        let mut connections = Vec::new();
        for (_, more) in self.query_nodes(GetConnections).await.value {
            connections.extend(more.into_iter().map(|(details, stats)| ConnectionInfo { details, stats }));
        }
        connections.sort_unstable_by_key(|connection| (connection.details.peer, connection.details.id));
        connections
    }

    /// Returns the connection with this name.
    pub async fn connection_detail(&self, name: &str) -> Option<ConnectionInfo> {
        self.connection_list().await.into_iter().find(|connection| connection.details.name() == name)
    }

    async fn connection_by_id(&self, id: ConnectionId) -> Option<ConnectionInfo> {
        self.connection_list().await.into_iter().find(|connection| connection.details.id == id)
    }

    /// Returns those of these consumers that still exist, from whichever nodes.
    pub(in crate::admin) async fn consumers_by_id(
        &self,
        ids: BTreeSet<ConsumerId>,
    ) -> Map<ConsumerId, ConsumerDetails> {
        if ids.is_empty() {
            return Map::default();
        }
        self.consumer_details(Some(ids)).await.into_iter().map(|details| (details.id, details)).collect()
    }

    async fn consumer_details(&self, ids: Option<BTreeSet<ConsumerId>>) -> Vec<ConsumerDetails> {
        let responses = self.query_nodes(GetConsumers { ids }).await.value;
        responses.into_iter().flat_map(|(_, consumers)| consumers).collect()
    }

    /// Returns all consumers, or those of one vhost.
    pub async fn consumer_list(&self, vhost: Option<&str>) -> Vec<ConsumerInfo> {
        let entries = self.declared_queues(|entry| vhost.is_none_or(|vhost| *entry.vhost == *vhost));
        let (all, queues) = tokio::join!(self.consumer_details(None), self.queue_list(entries));
        let by_name: Map<_, _> =
            queues.iter().map(|queue| ((&*queue.entry.vhost, &*queue.entry.name), queue)).collect();
        let matching = all.into_iter().filter(|details| vhost.is_none_or(|vhost| details.vhost == vhost));
        let info = |details: ConsumerDetails| {
            let queue = by_name.get(&(details.vhost.as_str(), details.queue.as_str())).copied();
            self.consumer_info(details, queue)
        };
        let mut consumers: Vec<_> = matching.map(info).collect();
        consumers.sort_unstable_by_key(|consumer| consumer.details.id);
        consumers
    }

    /// Returns message counts of exchanges, summed over all nodes, by vhost and name. Exchanges without traffic are
    /// omitted.
    pub async fn exchange_stats(&self) -> HashMap<(String, String), ExchangeStats> {
        let responses = self.query_nodes(GetExchanges).await.value;
        let mut sums: HashMap<_, ExchangeStats> = HashMap::new();
        for (_, exchanges) in responses {
            for exchange in exchanges {
                let key = (exchange.vhost.clone(), exchange.name.clone());
                match sums.get_mut(&key) {
                    None => drop(sums.insert(key, exchange)),
                    Some(sum) => {
                        sum.counts.add(&exchange.counts);
                        sum.unroutable_keys.add_all(&exchange.unroutable_keys);
                        sum.rates.iter_mut().zip(exchange.rates).for_each(|(sum, rate)| *sum += rate);
                    }
                }
            }
        }
        sums.values_mut().for_each(|stats| self.control.redact_exchange(stats));
        sums
    }

    /// Returns the statistics of all vhosts or only one, summed over all nodes.
    pub async fn vhost_stats(&self, name: Option<&str>) -> BTreeMap<String, VhostStats> {
        let request = GetVhosts { name: name.map(str::to_owned) };
        let mut sums: BTreeMap<String, VhostStats> = BTreeMap::new();
        for (_, vhosts) in self.query_nodes(request).await.value {
            for vhost in vhosts {
                sums.entry(vhost.name.clone()).or_default().add(&vhost);
            }
        }
        sums
    }

    /// Returns the status of the shovels and federation links on this node.
    #[must_use]
    pub fn own_shovels(&self) -> Vec<ShovelStatus> {
        self.admin
            .shovels
            .monitored_statuses()
            .into_iter()
            .map(|status| self.control.redact_shovel(status))
            .collect()
    }

    /// Returns the status of the shovels and federation links on all nodes that respond.
    pub async fn running_shovels(&self) -> BTreeMap<ShovelId, ShovelStatus> {
        let responses = self.query_nodes(GetShovels).await.value;
        let statuses = responses.into_iter().flat_map(|(_, statuses)| statuses);
        let statuses = statuses.map(|status| self.control.redact_shovel(status));
        statuses.map(|status| (status.id.clone(), status)).collect()
    }

    /// Closes a connection with a reason. Returns whether it existed, or `None` if its node does not respond.
    pub async fn close_connection(&self, id: ConnectionId, reason: &str) -> Option<bool> {
        let request = CloseConnection { id, reason: reason.to_owned() };
        if self.shared.cluster.is_none() || node_of(id) == self.shared.queues.own_node() {
            return Some(request.answer(&self.admin).await);
        }
        timeout(CLOSE_TIMEOUT, self.shared.ask(node_of(id), &request)).await.ok()?.ok()
    }
}

/// Closes a connection with RabbitMQ's reply code for operators. The response says whether the node had it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct CloseConnection {
    id: ConnectionId,
    reason: String,
}

impl Request for CloseConnection {
    const NAME: &'static str = "connections.close";
    type Response = bool;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let Some(client) = admin.shared.connections.links.get(&self.id) else { return false };
        let error = AmqpError::connection(ReplyCode::ConnectionForced, self.reason);
        client.mailbox.push(ClientInput::Close(Box::new(error)));
        true
    }
}
