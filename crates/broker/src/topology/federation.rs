//! Finds the federation links that follow from policies and upstreams, and names the cluster for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_protocol::error::{AmqpError, precondition_failed};

use super::memory::SHOVEL_BYTES;
use super::{Change, Command, ExchangeEntry, Outcome, QueueEntry, Row, Topology};
use crate::arguments::{DeliveryLimits, text};
use crate::exchange::Steps;
use crate::exchange::hop_limit::INTERNAL_PURPOSE;
use crate::policy::{EffectivePolicy, Pattern, Policy};
use crate::shovel::federation::{ALL_UPSTREAMS, Link, LinkKind, POLICY_KEYS, Upstream};
use crate::shovel::{Component, Definition, Shovel, VhostParameter};

/// The global parameter with the name that an operator has given the cluster.
pub const CLUSTER_NAME: &str = "cluster_name";
/// Limit for the work to find the upstreams of all policies in a vhost. Users choose the patterns and the sets.
const SEARCH_STEPS_MAX: usize = 20_000_000;
/// Work to look up one member of a set.
const MEMBER_STEPS: usize = 100;

/// Memory for a link's copy of a binding, besides the key and the arguments.
const COPY_BYTES: usize = 256;

/// The links of a vhost: first those of its exchanges.
#[derive(Debug, Default)]
pub struct VhostLinks {
    pub links: Vec<Link>,
    /// Further links are missing, because they would need too much memory or too long a search.
    pub is_cut_off: bool,
}

impl Topology {
    /// Returns the name that clients and other sites know the cluster by; `None` before its first start has completed.
    #[must_use]
    pub fn cluster_name(&self) -> Option<String> {
        self.cluster_name_with(self.parameter(CLUSTER_NAME))
    }

    fn cluster_name_with(&self, parameter: Option<&str>) -> Option<String> {
        parameter
            .and_then(|value| serde_json::from_str(value).ok())
            .or_else(|| self.default_cluster_name.clone())
    }

    pub(super) fn set_default_cluster_name(&mut self, name: String) -> Outcome {
        if self.default_cluster_name.as_ref() == Some(&name) {
            return Outcome::default();
        }
        self.default_cluster_name = Some(name.clone());
        Outcome::of([Change::Put(Row::DefaultClusterName(name))])
    }

    /// Refuses another name while exchanges are federated. Their queues upstream are named after the cluster, so the
    /// messages that wait there would be left behind, and would be joined by all later ones.
    pub(super) fn check_cluster_name(&self, command: &Command) -> Result<(), AmqpError> {
        let new_name = match command {
            Command::PutParameter { name, value } if name == CLUSTER_NAME => {
                self.cluster_name_with(value.as_deref())
            }
            Command::SetDefaultClusterName { name } if self.parameter(CLUSTER_NAME).is_none() => {
                Some(name.clone())
            }
            _ => return Ok(()),
        };
        if new_name == self.cluster_name() {
            return Ok(());
        }
        let first_link = |vhost: &str| {
            let mut exchanges = self.vhosts.get(vhost)?.exchanges.iter();
            exchanges.find_map(|exchange| self.links_of_exchange(vhost, &exchange.name).pop())
        };
        let Some(link) = self.vhosts_with_upstreams().into_iter().find_map(first_link) else { return Ok(()) };
        Err(precondition_failed(format!(
            "the cluster cannot be renamed while exchange '{}' in vhost '{}' is federated, because its \
             upstream queue is named after the cluster: stop the publishers, let that queue drain, and \
             remove the federation policies",
            link.object(),
            link.vhost()
        )))
    }

    #[must_use]
    pub fn vhosts_with_upstreams(&self) -> BTreeSet<&str> {
        self.vhost_parameters()
            .filter(|it| it.component() == Component::Upstream)
            .map(VhostParameter::vhost)
            .collect()
    }

    /// Returns as many links of a vhost as fit into `bytes_max`.
    #[must_use]
    pub fn links(&self, vhost: &str, bytes_max: usize) -> VhostLinks {
        let has_upstreams = self.parameters_of_vhost(Component::Upstream, vhost).next().is_some();
        let Some(vhost) = self.vhosts.get(vhost).filter(|_| has_upstreams) else {
            return VhostLinks::default();
        };
        let exchanges = vhost.exchanges.iter().filter_map(ExchangeEntry::as_federated);
        let mut queues: Vec<_> =
            vhost.queues.values().filter(|queue| queue.as_federated().is_some()).collect();
        // All nodes must find the same links, and a new queue must not displace an older one.
        queues.sort_unstable_by_key(|queue| queue.id);
        let (steps, mut upstreams, mut found) =
            (Steps::new(SEARCH_STEPS_MAX), BTreeMap::new(), VhostLinks::default());
        let mut bytes_left = bytes_max;
        for object in exchanges.chain(queues.into_iter().filter_map(|queue| queue.as_federated())) {
            let upstreams = upstreams
                .entry((object.kind, &object.policy.name))
                .or_insert_with(|| self.upstreams_of(&vhost.name, object.policy, object.kind, &steps));
            let mut link_bytes = SHOVEL_BYTES;
            if object.kind == LinkKind::Exchange && !upstreams.is_empty() {
                self.visit_bindings_from(&vhost.name, object.name, |key, arguments| {
                    link_bytes += COPY_BYTES + key.len() + arguments.len();
                });
            }
            let count = upstreams.len().min(bytes_left / link_bytes);
            bytes_left -= count * link_bytes;
            found.links.extend(upstreams[..count].iter().map(|upstream| object.link(&vhost.name, upstream)));
            found.is_cut_off = steps.is_exceeded() || count < upstreams.len();
            if found.is_cut_off {
                break;
            }
        }
        found
    }

    /// Returns all links of one exchange, whether or not they fit beside the others.
    #[must_use]
    pub fn links_of_exchange(&self, vhost: &str, name: &str) -> Vec<Link> {
        let Some(object) = self.exchange(vhost, name).and_then(ExchangeEntry::as_federated) else {
            return Vec::new();
        };
        let upstreams = self.upstreams_of(vhost, object.policy, object.kind, &Steps::new(0));
        upstreams.iter().map(|upstream| object.link(&vhost.into(), upstream)).collect()
    }

    /// Returns whether a shovel or link is defined as it was when it started.
    #[must_use]
    pub fn has_shovel(&self, shovel: &Arc<Shovel>) -> bool {
        let (vhost, Some(link)) = (shovel.vhost(), shovel.link()) else {
            return self.shovel(shovel.vhost(), shovel.name()).is_some_and(|now| Arc::ptr_eq(now, shovel));
        };
        let object = match link.kind() {
            LinkKind::Exchange => self.exchange(vhost, link.object()).and_then(ExchangeEntry::as_federated),
            LinkKind::Queue => self.queue(vhost, link.object()).and_then(|queue| queue.as_federated()),
        };
        object.is_some_and(|object| {
            let upstreams = self.upstreams_of(vhost, object.policy, object.kind, &Steps::new(0));
            let mut named = upstreams.iter().filter(|upstream| upstream.name() == link.upstream().name());
            named.any(|upstream| object.link(&vhost.into(), upstream) == *link)
        })
    }

    /// Returns the upstreams that a policy names, without those that do not exist.
    pub(super) fn upstreams_of(
        &self,
        vhost: &str,
        policy: &Policy,
        kind: LinkKind,
        steps: &Steps,
    ) -> Vec<Arc<Upstream>> {
        let upstream = |parameter: &VhostParameter| match parameter.definition() {
            Definition::Upstream(upstream) => Some(Arc::clone(upstream)),
            _ => None,
        };
        let named = |name: &str| self.vhost_parameter(Component::Upstream, vhost, name).and_then(upstream);
        let all = self.parameters_of_vhost(Component::Upstream, vhost).filter_map(upstream);
        match POLICY_KEYS.map(|key| text(&policy.definition, key)) {
            [Some(name), ..] => Vec::from_iter(named(&name)),
            [_, Some(set), _] if set == ALL_UPSTREAMS => all.collect(),
            [_, Some(set), _] => {
                let set =
                    self.vhost_parameter(Component::UpstreamSet, vhost, &set).map(VhostParameter::definition);
                let Some(Definition::UpstreamSet(members)) = set else { return Vec::new() };
                let members = members.iter().take_while(|_| steps.take(MEMBER_STEPS));
                let mut found: Vec<_> = members
                    .filter_map(|it| Some(Arc::new(it.apply_to(&*named(it.upstream_name())?))))
                    .collect();
                let mut seen = BTreeSet::new();
                found.retain(|it| {
                    seen.insert((it.name().to_owned(), it.options().object(kind).map(str::to_owned)))
                });
                found
            }
            [.., pattern] => {
                let pattern = pattern.and_then(|text| Pattern::new(text).ok());
                let Some(pattern) = pattern.filter(|it| steps.take(it.compiled_bytes())) else {
                    return Vec::new();
                };
                all.take_while(|it| steps.take(pattern.steps(it.name())))
                    .filter(|it| pattern.matches(it.name()))
                    .collect()
            }
        }
    }

    /// Calls `visit` with the key and the raw arguments of each binding from an exchange.
    pub fn visit_bindings_from(&self, vhost: &str, exchange: &str, mut visit: impl FnMut(&str, &[u8])) {
        let Some(vhost) = self.vhosts.get(vhost) else { return };
        let Some(slot) = vhost.exchanges.find(exchange) else { return };
        let hops = vhost.exchanges.get(slot).matcher.hops(&Steps::new(0));
        vhost.bindings_between(slot, &hops).for_each(|binding| visit(&binding.key, &binding.arguments));
    }
}

/// An exchange or a queue whose policy names upstreams.
struct FederatedObject<'a> {
    kind: LinkKind,
    name: &'a Arc<str>,
    policy: &'a Policy,
    room: Option<u64>,
}

impl FederatedObject<'_> {
    fn link(&self, vhost: &Arc<str>, upstream: &Arc<Upstream>) -> Link {
        Link::new(vhost, self.kind, self.name, upstream, self.room)
    }
}

/// Operator policies cannot have the keys of federation.
fn federating(effective: Option<&EffectivePolicy>) -> Option<&Policy> {
    effective?
        .policy
        .as_deref()
        .filter(|policy| POLICY_KEYS.iter().any(|key| policy.definition.contains_key(key)))
}

impl ExchangeEntry {
    fn as_federated(&self) -> Option<FederatedObject<'_>> {
        let policy = federating(self.effective_policy.as_deref()).filter(|_| !self.internal)?;
        Some(FederatedObject { kind: LinkKind::Exchange, name: &self.name, policy, room: None })
    }
}

impl QueueEntry {
    fn as_federated(&self) -> Option<FederatedObject<'_>> {
        let policy =
            federating(self.effective_policy.as_deref()).filter(|_| self.federation_obstacle().is_none())?;
        // Such a queue must not get the backlog of its upstream, which would end with it or at once.
        let settings = &self.settings;
        let may_drop = !self.durable || settings.expires_ms.is_some() || settings.message_ttl_ms == Some(0);
        Some(FederatedObject {
            kind: LinkKind::Queue,
            name: &self.name,
            policy,
            room: if may_drop { Some(0) } else { settings.max_length },
        })
    }

    /// Returns why the queue is not federated whatever its policy says. No such policy applies to a stream.
    pub(super) fn federation_obstacle(&self) -> Option<&'static str> {
        let (settings, features) = (&self.settings, self.settings.features());
        Some(if self.arguments.contains_key(INTERNAL_PURPOSE) {
            "The queue belongs to the federation link of another site."
        } else if self.exclusive.is_some() || self.auto_delete {
            "The queue is exclusive or auto-delete, so federated messages would be lost when it is deleted."
        } else if settings.single_active_consumer || features.groups.is_some() {
            "Consumers at two sites would not preserve the message order."
        } else if features.limits != DeliveryLimits::NONE
            || features.tenants.as_ref().is_some_and(|it| it.unacked_max > 0)
        {
            "Consumers at two sites would together exceed the queue's limits on deliveries."
        } else if settings.deduplication.is_some() || features.producers.is_some() {
            "The queue would drop federated messages as duplicates if it has seen their ID or sequence \
             number."
        } else {
            return None;
        })
    }
}
