//! A group in which this node takes no more part, after a panic outside its queues or because `recovery.without_groups`
//! names it.
//!
//! For the other members this is a node that is down, and they continue if they are a majority. The node keeps its
//! replica: it writes nothing to it, and releases none of the group's log records.

use std::sync::Arc;

use warren_broker::debug_unreachable;
use warren_broker::ids::GroupId;

use crate::handle::Cluster;
use crate::inputs::{GroupControl, GroupInput, GroupStatus, QueueClientInput};
use crate::queue_server::remote_sessions::not_leader;

/// Answers the inputs that other tasks wait for, until the runtime shuts down.
pub async fn run(cluster: Arc<Cluster>, group: GroupId) {
    let Some(mailbox) = cluster.group(group) else {
        return debug_unreachable!("each group has a mailbox on each node");
    };
    super::notify_queue_client(&cluster, group, QueueClientInput::Leader(None, 0));
    let mut inputs = Vec::new();
    loop {
        mailbox.wait_until_filled().await;
        mailbox.take(&mut inputs);
        for input in inputs.drain(..) {
            // A requester may be gone, which is no error.
            match input {
                GroupInput::Requests(requests) => {
                    super::send_response(&cluster, group, not_leader(&requests));
                }
                GroupInput::Checkpoint(reply) | GroupInput::Flushed(reply) => _ = reply.send(0),
                GroupInput::Control(GroupControl::Status(reply)) => {
                    _ = reply.send(GroupStatus { group, ..GroupStatus::default() });
                }
                _ => {}
            }
        }
        tokio::task::consume_budget().await;
    }
}
