//! Events about cluster nodes. Only the leader of the metadata group emits them, so that each event is
//! published once.

use super::emit::text;
use crate::base::cluster::members::{ClusterMembers, MemberNode};
use crate::base::events::Events;

/// Publishes the differences between two member lists.
pub fn publish_member_changes(events: &Events, before: &ClusterMembers, now: &ClusterMembers) {
    let emit = |event: &str, member: &MemberNode| {
        events.emit(event, || vec![("node", text(&member.name))]);
    };
    for (node, member) in &now.nodes {
        let previous = before.nodes.get(node);
        if previous.is_none() {
            emit("node.added", member);
        }
        let was = previous.map_or((0, false), |previous| (previous.run, previous.is_up));
        match (was, member.is_up) {
            ((run, was_up), true) if !was_up || run != member.run => emit("node.up", member),
            ((_, true), false) => emit("node.down", member),
            _ => {}
        }
    }
    for (_, member) in before.nodes.iter().filter(|(node, _)| !now.nodes.contains_key(node)) {
        emit("node.deleted", member);
    }
}
