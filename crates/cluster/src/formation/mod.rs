//! Determines a node's cluster membership at startup: it is a member already, creates a cluster, or joins one
//! through a seed. Errors are texts for the operator.

pub mod membership;

use std::collections::BTreeMap;
use std::future::Future;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use warren_broker::ids::FIRST_NODE;
use warren_config::{ClusterConfig, Config};
use warren_node::base::clock::ReportedTime;
use warren_node::base::cluster::placement::Placement;
use warren_storage::Log;

use crate::formation::membership::{KnownMember, Membership};
use crate::manager::admin_requests::{
    AdminRequest, AdminResponse, JoinedCluster, JoiningNode, LogEnd, MembershipStatus, decode, encode,
};
use crate::transport::handshake::PeerIdentity;
use crate::transport::{LinkOptions, send_request};

/// Timeout for asking another member whether this node is still in the cluster.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for asking another member about this node's log, for which it asks all its groups.
const LOG_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const SEED_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between log lines about the same problem.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Addresses at which a node is reachable.
#[derive(Clone, Debug)]
pub struct NodeAddresses {
    /// For other nodes.
    pub peers: String,
    /// For clients.
    pub clients: String,
}

/// Sends requests to nodes by address.
pub trait SeedTransport: Sync {
    /// Sends a request and returns the response.
    ///
    /// # Errors
    /// If there is no response.
    fn request(&self, address: &str, request: Bytes) -> impl Future<Output = Result<Bytes, String>> + Send;
}

/// Sends requests over the network, as a node that need not be a member.
pub struct SeedClient<'a> {
    options: &'a LinkOptions,
    pub own: PeerIdentity,
}

impl<'a> SeedClient<'a> {
    pub fn new(options: &'a LinkOptions, name: &str) -> Self {
        Self { options, own: PeerIdentity { name: name.to_owned(), ..PeerIdentity::default() } }
    }
}

impl SeedTransport for SeedClient<'_> {
    async fn request(&self, address: &str, request: Bytes) -> Result<Bytes, String> {
        send_request(self.options, &self.own, address, &request).await.map_err(|error| error.to_string())
    }
}

/// Answers requests while this node belongs to no cluster yet. `creator` is the node that must create one.
pub fn answer_without_cluster(creator: &str, request: &[u8]) -> Vec<u8> {
    encode(&match decode(request) {
        Some(AdminRequest::Identify | AdminRequest::Introduce(_)) => {
            AdminResponse::NoCluster { creator: creator.to_owned() }
        }
        _ => AdminResponse::retry_later(format!(
            "this node does not belong to a cluster yet and expects {creator} to create one"
        )),
    })
}

/// Checks the data directory of a node whose configuration has no `[cluster]` section.
///
/// # Errors
/// If the directory belongs to a member of a cluster.
pub fn check_not_member(data_dir: &Path) -> Result<(), String> {
    let Some(known) = Membership::read(data_dir)? else { return Ok(()) };
    Err(format!(
        "{} belongs to node '{}' of the cluster {}, but the configuration has no [cluster]",
        data_dir.display(),
        known.name,
        known.cluster
    ))
}

/// Determines the node's membership and writes it to disk; queries seeds until one responds. Requires a
/// locked data directory in which no store is open. With `salvage`, a copy of the directory is accepted.
///
/// # Errors
/// If configuration, data directory and cluster contradict each other.
pub async fn form(
    name: &str,
    cluster: &ClusterConfig,
    data_dir: &Path,
    addresses: &NodeAddresses,
    seeds: &impl SeedTransport,
    salvage: bool,
) -> Result<Membership, String> {
    let membership = match Membership::read(data_dir)? {
        Some(known) => {
            check_not_copied(&known, data_dir, salvage)?;
            let known = check_membership(known, name, data_dir)?;
            let addresses = other_addresses(&known, cluster, addresses);
            let known = check_still_member(known, &addresses, data_dir, seeds).await?;
            wait_for_old_lease(known.election_ms, cluster.election_timeout_ms).await;
            Membership { election_ms: cluster.election_timeout_ms, ..known }
        }
        None => {
            let creator = designated_creator(cluster, addresses);
            Formation { creator, cluster, name, data_dir, addresses, seeds }.form().await?
        }
    };
    let membership = Membership { used_directory: Membership::directory_id(data_dir), ..membership };
    membership.write(data_dir)?;
    Ok(membership)
}

/// Asks the other members whether this node has acknowledged entries to them that its log does not contain.
/// Then the data directory was restored from an older state, such as a snapshot of the volume.
///
/// # Errors
/// If the log is outdated.
pub async fn check_log(
    known: &Membership,
    log_ends: Vec<LogEnd>,
    config: &Config,
    own: &NodeAddresses,
    seeds: &impl SeedTransport,
) -> Result<(), String> {
    let Some(cluster) = config.cluster.as_ref().filter(|_| !log_ends.is_empty()) else { return Ok(()) };
    let data_dir = &config.node.data_dir;
    let run = known.run - 1;
    let request =
        AdminRequest::CheckMembership { cluster: known.cluster.clone(), node: known.node, run, log_ends };
    // All members are asked, because each one only knows what it has received as a leader.
    for address in other_addresses(known, cluster, own) {
        let response = ask_within(LOG_CHECK_TIMEOUT, seeds, &address, &request).await;
        if response == Some(AdminResponse::Membership(MembershipStatus::Outdated)) {
            // This start does not count.
            Membership { run, ..known.clone() }.write(data_dir)?;
            return Err(outdated_data_error(data_dir, &known.name));
        }
    }
    Ok(())
}

/// Joins a cluster before the first start of this node.
///
/// # Errors
/// If the data directory is not empty, or the join request is rejected or not answered.
pub(crate) async fn join_before_start(
    config: &Config,
    cluster: &ClusterConfig,
    addresses: &NodeAddresses,
    seeds: &impl SeedTransport,
) -> Result<Membership, String> {
    let data_dir = &config.node.data_dir;
    if let Some(known) = Membership::read(data_dir)? {
        return Err(format!(
            "{} already belongs to node '{}' of the cluster {}",
            data_dir.display(),
            known.name,
            known.cluster
        ));
    }
    let name = &config.node.name;
    let creator = designated_creator(cluster, addresses);
    let formation = Formation { creator, cluster, name, data_dir, addresses, seeds };
    let membership = formation.join().await?;
    // The first start increments the run number.
    Membership { run: 0, ..membership.clone() }.write(data_dir)?;
    Ok(membership)
}

fn check_membership(known: Membership, name: &str, data_dir: &Path) -> Result<Membership, String> {
    let dir = data_dir.display();
    if known.has_left {
        return Err(format!(
            "node '{}' was removed from the cluster {}: start it with an empty data directory instead of \
             {dir}",
            known.name, known.cluster
        ));
    }
    if known.has_log && !Log::exists(&data_dir.join("log")).unwrap_or(false) {
        return Err(format!(
            "{dir} has lost the Raft log of node '{}', so it must not vote again. Start it with an empty \
             data directory while a majority of the other nodes is up: it then joins as a new node and \
             receives replicas",
            known.name
        ));
    }
    if known.name != name {
        return Err(format!(
            "{dir} belongs to the node {:?} of the cluster {}, but cluster.name is {name:?}",
            known.name, known.cluster
        ));
    }
    let run = known.run + 1;
    tracing::info!(node = name, cluster = known.cluster, run, "restarted as a member of the cluster");
    Ok(Membership { run, ..known })
}

/// Rejects a copy of a data directory that was in use, such as a backup made while the node was running. The
/// node may have confirmed messages since that would be lost if it voted again, and the members that know of
/// them may be down. A directory that was copied after a clean stop is complete.
fn check_not_copied(known: &Membership, data_dir: &Path, salvage: bool) -> Result<(), String> {
    let is_copy = |used| Membership::directory_id(data_dir).is_some_and(|current| current != used);
    if !known.used_directory.is_some_and(is_copy) {
        return Ok(());
    }
    let problem = format!(
        "{} is a copy of the data of node '{}' that was taken while the node was running. Messages that the \
         node confirmed later may be missing",
        data_dir.display(),
        known.name
    );
    if salvage {
        tracing::warn!("salvage: {problem}");
        return Ok(());
    }
    Err(format!(
        "{problem}. Start the node with an empty data directory while a majority of the other nodes is up: \
         it then receives its replicas again. If this copy is the node's newest data, you can \
         instead start it once with --salvage while all other nodes are up"
    ))
}

/// After a restart with a shorter election timeout, waits for the longer previous one: the leader may still
/// hold a lease that relies on this node's promise not to vote for another candidate. The new timeout is
/// saved after the wait, so an interrupted start waits again.
async fn wait_for_old_lease(before_ms: u64, election_ms: u64) {
    if before_ms > election_ms {
        tracing::info!(
            before_ms,
            election_ms,
            "cluster.election_timeout_ms is shorter than before: delaying this start by the previous \
             timeout, so that old leader leases expire"
        );
        sleep(Duration::from_millis(before_ms)).await;
    }
}

/// Returns the addresses of other members, as far as they are known.
fn other_addresses(known: &Membership, cluster: &ClusterConfig, own: &NodeAddresses) -> Vec<String> {
    let members = known.members.iter().filter(|member| member.node != known.node);
    let mut all: Vec<_> = members.map(|member| member.address.clone()).collect();
    all.extend(cluster.seeds.iter().filter(|seed| !is_own(seed, cluster, own)).cloned());
    all.sort_unstable();
    all.dedup();
    all
}

/// Builds the error for a data directory that was restored from an old copy.
pub(crate) fn outdated_data_error(data_dir: &Path, name: &str) -> String {
    format!(
        "{} is an outdated copy of the data of node '{name}', so the node cannot safely vote in Raft \
         elections. Start it with an empty data directory while a majority of the other nodes is up",
        data_dir.display()
    )
}

/// Asks other members whether this node was removed while it was down. If none responds, the manager task
/// asks again later.
async fn check_still_member(
    known: Membership,
    others: &[String],
    data_dir: &Path,
    seeds: &impl SeedTransport,
) -> Result<Membership, String> {
    let request = AdminRequest::CheckMembership {
        cluster: known.cluster.clone(),
        node: known.node,
        run: known.run - 1,
        log_ends: Vec::new(),
    };
    for address in others {
        let response = ask_within(MEMBER_TIMEOUT, seeds, address, &request).await;
        let Some(AdminResponse::Membership(status)) = response else { continue };
        match status {
            MembershipStatus::Removed => {
                let removed = Membership { has_left: true, ..known };
                removed.write(data_dir)?;
                return check_membership(removed.clone(), &removed.name, data_dir);
            }
            MembershipStatus::Member => break,
            MembershipStatus::Outdated => {
                return Err(outdated_data_error(data_dir, &known.name));
            }
        }
    }
    Ok(known)
}

/// Returns the time of a running node of the cluster. Returns `None` if none responds.
pub async fn cluster_time(
    own: &Membership,
    cluster: &ClusterConfig,
    addresses: &NodeAddresses,
    seeds: &impl SeedTransport,
) -> Option<ReportedTime> {
    for address in other_addresses(own, cluster, addresses) {
        let asked = Instant::now();
        let response = ask_within(MEMBER_TIMEOUT, seeds, &address, &AdminRequest::Identify).await;
        if let Some(AdminResponse::Identity(other)) = response
            && other.cluster == own.cluster
        {
            return Some(ReportedTime { now_ms: other.now_ms, asked });
        }
    }
    None
}

async fn ask(
    seeds: &impl SeedTransport,
    address: &str,
    request: &AdminRequest,
) -> Result<AdminResponse, String> {
    let response = seeds.request(address, encode(request).into()).await?;
    decode(&response).ok_or_else(|| "its response is from an incompatible version".to_owned())
}

async fn ask_within(
    at_most: Duration,
    seeds: &impl SeedTransport,
    address: &str,
    request: &AdminRequest,
) -> Option<AdminResponse> {
    timeout(at_most, ask(seeds, address, request)).await.ok()?.ok()
}

/// Returns the address of the node that creates the cluster if none exists. Nodes with the same seeds agree on
/// it, whatever their order.
pub fn designated_creator(cluster: &ClusterConfig, own: &NodeAddresses) -> String {
    let is_seed = cluster.seeds.iter().any(|seed| is_own(seed, cluster, own));
    let own = (!is_seed).then_some(&own.peers);
    cluster.seeds.iter().chain(own).min().cloned().unwrap_or_default()
}

fn is_own(address: &str, cluster: &ClusterConfig, own: &NodeAddresses) -> bool {
    address == own.peers || address == cluster.bind.to_string()
}

struct Formation<'a, S> {
    /// See [`designated_creator`].
    creator: String,
    cluster: &'a ClusterConfig,
    name: &'a str,
    data_dir: &'a Path,
    addresses: &'a NodeAddresses,
    seeds: &'a S,
}

impl<S: SeedTransport> Formation<'_, S> {
    async fn form(&self) -> Result<Membership, String> {
        if !is_own(&self.creator, self.cluster, self.addresses) {
            let creator = &self.creator;
            tracing::info!(creator, "looking for a cluster to join; if none exists, this seed creates it");
            return self.join().await;
        }
        match self.find_cluster().await {
            Some(seed) => {
                tracing::info!(seed, "a seed already has a cluster: joining it instead of creating one");
                self.join().await
            }
            None => self.create(),
        }
    }

    fn other_seeds(&self) -> impl Iterator<Item = &str> {
        let seeds = self.cluster.seeds.iter().filter(|seed| !is_own(seed, self.cluster, self.addresses));
        seeds.map(String::as_str)
    }

    /// Returns a seed that is a member of a cluster. Returns `None` once every seed has reported that it has no
    /// cluster and expects this node to create one.
    ///
    /// A majority of the seeds is not enough. After a disaster, two of three nodes start with empty disks, and the
    /// third has all the data. If that node is silent for a moment, the empty ones would create a second cluster.
    async fn find_cluster(&self) -> Option<&str> {
        let (started, mut logged) = (Instant::now(), None);
        loop {
            let (mut silent, mut disagreeing) = (Vec::new(), Vec::new());
            for seed in self.other_seeds() {
                match ask_within(SEED_RETRY_INTERVAL, self.seeds, seed, &AdminRequest::Identify).await {
                    Some(AdminResponse::Identity(_)) => return Some(seed),
                    Some(AdminResponse::NoCluster { creator }) if creator == self.creator => {}
                    Some(AdminResponse::NoCluster { creator }) => {
                        disagreeing.push(format!("{seed} expects {creator}"));
                    }
                    _ => silent.push(seed),
                }
            }
            if silent.is_empty() && disagreeing.is_empty() {
                return None;
            }
            if logged.is_none_or(|at: Instant| at.elapsed() >= LOG_INTERVAL) {
                logged = Some(Instant::now());
                self.log_waiting(&silent.join(", "), &disagreeing.join(", "), started.elapsed());
            }
            sleep(SEED_RETRY_INTERVAL).await;
        }
    }

    fn log_waiting(&self, silent: &str, disagreeing: &str, waited: Duration) {
        if !disagreeing.is_empty() {
            return tracing::warn!(
                creator = self.creator,
                disagreeing,
                "not creating a cluster, because the seeds disagree on which node should create it: \
                 cluster.seeds must contain the same addresses on all nodes"
            );
        }
        let text = "waiting for other nodes before creating a cluster: every node in cluster.seeds must \
             confirm that no cluster exists. Start the nodes that do not respond, or remove them from \
             cluster.seeds";
        if waited >= 2 * LOG_INTERVAL {
            tracing::warn!(silent, "{text}");
        } else {
            tracing::info!(silent, "{text}");
        }
    }

    fn create(&self) -> Result<Membership, String> {
        let number = random()? >> 1;
        let cluster = Membership::format_cluster_id(number);
        tracing::info!(
            cluster,
            node = self.name,
            groups = self.cluster.groups,
            address = self.addresses.peers,
            "created a cluster; other nodes can join at this address"
        );
        let own = KnownMember {
            node: FIRST_NODE,
            name: self.name.to_owned(),
            address: self.addresses.peers.clone(),
        };
        let created =
            JoinedCluster { cluster, node: FIRST_NODE, groups: self.cluster.groups, members: vec![own] };
        Ok(Membership { is_founder: true, ..self.first_membership(created) })
    }

    fn first_membership(
        &self,
        JoinedCluster { cluster, node, groups, members }: JoinedCluster,
    ) -> Membership {
        Membership {
            cluster,
            node,
            name: self.name.to_owned(),
            run: 1,
            groups,
            is_founder: false,
            has_left: false,
            has_log: false,
            election_ms: self.cluster.election_timeout_ms,
            used_directory: None,
            members,
        }
    }

    async fn join(&self) -> Result<Membership, String> {
        self.check_empty()?;
        let joining_node = JoiningNode {
            name: self.name.to_owned(),
            peer_address: self.addresses.peers.clone(),
            client_address: self.addresses.clients.clone(),
            placement: Placement::of(self.cluster),
            token: random()?,
            newest_version: warren_storage::newest_version(),
        };
        let request = AdminRequest::Join(joining_node);
        // Last problem of each seed, and when it was logged.
        let mut logged: BTreeMap<&str, (String, Instant)> = BTreeMap::new();
        let started = Instant::now();
        loop {
            for seed in self.other_seeds() {
                let problem = match ask(self.seeds, seed, &request).await.map(AdminResponse::into_result) {
                    Ok(Ok(AdminResponse::Joined(joined))) => return self.accept_join(seed, joined),
                    Ok(Ok(_)) => "unexpected response".to_owned(),
                    Ok(Err(rejection)) if rejection.is_temporary => rejection.reason,
                    Ok(Err(rejection)) => return Err(self.join_rejected(seed, &rejection.reason)),
                    Err(problem) => problem,
                };
                let before = logged.get(seed);
                if before.is_none_or(|(last, at)| *last != problem || at.elapsed() >= LOG_INTERVAL) {
                    // Nodes that start at the same time wait for each other, so this is normal at first.
                    if started.elapsed() < LOG_INTERVAL {
                        tracing::info!(seed, error = %problem, "not accepted into a cluster yet; retrying");
                    } else {
                        tracing::warn!(seed, error = %problem, "not accepted into a cluster yet; retrying");
                    }
                    logged.insert(seed, (problem, Instant::now()));
                }
            }
            sleep(SEED_RETRY_INTERVAL).await;
        }
    }

    /// Rejects a data directory with data: the cluster does not know its declarations and cannot import them.
    fn check_empty(&self) -> Result<(), String> {
        let dir = self.data_dir.display();
        if self.other_seeds().next().is_none() {
            return Err("cluster.seeds contains no other node; add a member of the cluster".to_owned());
        }
        if ["log", "cold"].iter().any(|folder| warren_platform::fs::is_present(self.data_dir.join(folder))) {
            return Err(format!(
                "this node cannot join a cluster because its data directory {dir} already contains data. \
                 Start it with an empty data directory, or create the cluster on this node (cluster.seeds \
                 empty) and let the other nodes join"
            ));
        }
        Ok(())
    }

    fn accept_join(&self, seed: &str, joined: JoinedCluster) -> Result<Membership, String> {
        let membership = self.first_membership(joined);
        if membership.cluster_id().is_none() || membership.groups == 0 {
            return Err(self.join_rejected(seed, "its response is invalid"));
        }
        let members: Vec<_> = membership.members.iter().map(|member| member.name.as_str()).collect();
        tracing::info!(
            cluster = membership.cluster,
            node = self.name,
            seed,
            members = members.join(", "),
            "joined a cluster"
        );
        if membership.groups != self.cluster.groups {
            tracing::info!(
                groups = membership.groups,
                "ignoring cluster.groups: the number of Raft groups was fixed when the cluster was created"
            );
        }
        Ok(membership)
    }

    fn join_rejected(&self, seed: &str, reason: &str) -> String {
        format!("{seed} rejected this node ({}): {reason}", self.name)
    }
}

fn random() -> Result<u64, String> {
    warren_platform::random::u64().map_err(|error| format!("the system provides no random numbers: {error}"))
}

#[cfg(test)]
mod tests;
