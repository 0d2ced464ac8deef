//! Makes shovels of the links that the topology has.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::shovel::federation::{Link, LinkKind};
use warren_broker::shovel::{Shovel, ShovelId};

use warren_node::base::shared::Shared;

/// The links of the cluster. One that has not changed stays the same allocation, by which its worker is recognised.
#[derive(Default)]
pub(in crate::shovels) struct LinkShovels {
    links: BTreeMap<ShovelId, Arc<Shovel>>,
    crowded_vhosts: Vec<String>,
}

impl LinkShovels {
    /// Follows the topology. Returns the links that have gone, and may have left a queue upstream.
    pub(in crate::shovels) fn update(&mut self, shared: &Shared) -> Vec<Arc<Shovel>> {
        let (topology, mut before) = (shared.topology(), std::mem::take(self).links);
        for vhost in topology.vhosts_with_upstreams() {
            let (found, cluster_name) =
                (topology.links(vhost, shared.vhost_bytes_max()), shared.cluster_name());
            self.crowded_vhosts.extend(found.is_cut_off.then(|| vhost.to_owned()));
            for link in found.links {
                let (id, source_queue) = (link.id(), Some(link.source_queue(&cluster_name)));
                let old = before
                    .remove(&id)
                    .filter(|old| old.link() == Some(&link) && old.settings().source.queue == source_queue);
                let shovel = old.unwrap_or_else(|| {
                    let queue =
                        topology.queue(vhost, link.object()).filter(|_| link.kind() == LinkKind::Queue);
                    Arc::new(
                        link.into_shovel(&cluster_name, queue.map(|queue| (queue.durable, &queue.arguments))),
                    )
                });
                self.links.entry(id).or_insert(shovel);
            }
        }
        before.into_values().filter(|old| old.link().is_some_and(Link::cleans_up)).collect()
    }

    pub(in crate::shovels) fn iter(&self) -> impl Iterator<Item = &Arc<Shovel>> {
        self.links.values()
    }

    pub(in crate::shovels) fn contains(&self, id: &ShovelId) -> bool {
        self.links.contains_key(id)
    }

    /// Returns the vhosts that have more links than they may run.
    pub(in crate::shovels) fn crowded_vhosts(&self) -> &[String] {
        &self.crowded_vhosts
    }
}
