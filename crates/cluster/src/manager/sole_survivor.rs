//! Lets this node continue alone after most nodes were lost for good.

use std::collections::BTreeSet;

use warren_broker::arguments::describe_object;
use warren_broker::ids::METADATA_GROUP;

use super::local_node::LocalNode;
use super::membership::{name_queues, report_deleted};
use super::{Environment, describe_node};
use crate::manager::admin_requests::AdminResponse;
use crate::metadata_command::MetadataCommand;

impl<E: Environment> LocalNode<E> {
    /// Makes this node the only member of all groups and removes the other nodes. Can be repeated after a
    /// failure.
    pub(super) async fn continue_alone(&self) -> AdminResponse {
        let mut others = self.environment.members();
        let own = others.remove(&self.own.node);
        let mut up = Vec::new();
        for (node, known) in &others {
            if let Err(rejection) = self.check_not_on_earlier_release(known).await {
                return AdminResponse::Rejected(rejection);
            }
            let is_up =
                self.environment.is_linked(*node) || self.member_at(&known.peer_address).await.is_some();
            up.extend(is_up.then(|| describe_node(known)));
        }
        if own.is_none() || 2 * (up.len() + 1) > others.len() + 1 {
            return AdminResponse::reject(
                "a majority of the nodes is up; remove lost nodes with `warren cluster forget`. If that is \
                 refused too, follow the steps for a lost majority in docs/guides/disasters.md",
            );
        }
        if !up.is_empty() {
            return AdminResponse::reject(format!(
                "only one node can continue alone, but other nodes are also up: {}. Choose the node with \
                 the latest data and stop the others",
                up.join(", ")
            ));
        }
        if self.environment.groups().await.iter().any(|group| group.has_diverged) {
            self.environment.rescue_node();
            return AdminResponse::reject(
                "this node has diverged from the other nodes, so it cannot continue their cluster. It saves its messages \
                 in the folder `rescued` of its data directory. Start the other nodes, or a new cluster, and add each \
                 backup file with `warren restore --append`",
            );
        }
        if self.environment.continue_alone(METADATA_GROUP).await != Some(true) {
            return AdminResponse::reject("this node has not received the metadata of the cluster");
        }
        let mut empty_groups = BTreeSet::new();
        for group in 1..=self.own.groups {
            match self.environment.continue_alone(group).await {
                Some(has_data) => empty_groups.extend((!has_data).then_some(group)),
                None => {
                    return AdminResponse::retry_later(format!("group {group} does not respond; try again"));
                }
            }
        }
        let queues = self.environment.replicated_queues();
        let emptied = queues.iter().filter(|queue| empty_groups.contains(&queue.group));
        let emptied: Vec<_> =
            emptied.map(|queue| describe_object("queue", &queue.name, &queue.vhost)).collect();
        let names = others.values().map(|known| known.name.as_str()).collect::<Vec<_>>().join(", ");
        // The step cannot be undone any more, so the log must show it even if a removal below fails.
        tracing::warn!(removed = names, "continuing alone with the data of this node");
        for queue in &emptied {
            tracing::warn!("{queue} is empty, because it had no replica on the node that continues alone");
        }
        let mut deleted = Vec::new();
        for (node, known) in &others {
            let queues = self.environment.unreplicated_queues(*node);
            if let Err(problem) =
                self.environment.propose(MetadataCommand::RemoveMember { node: *node }).await
            {
                let deleted = report_deleted(&deleted);
                return AdminResponse::retry_later(format!(
                    "{} is not removed yet: {problem}. Run the command again.{deleted}",
                    describe_node(known)
                ));
            }
            deleted.extend(queues);
        }
        AdminResponse::Done(format!(
            "{} continues alone. Messages and changes that it had not received are lost.{}{} Never start the other \
             nodes ({names}) with their old data.",
            self.own.name,
            name_queues("These queues had no replica here and are now empty", &emptied),
            report_deleted(&deleted)
        ))
    }
}
