//! Encodes the members, recent results and the log index as rows, stored next to the topology's rows.

use serde::{Deserialize, Serialize};
use warren_broker::codec::{self, DecodeError};
use warren_broker::ids::NodeId;
use warren_broker::topology::{Change, Row};
use warren_node::base::cluster::members::{ClusterMembers, MemberNode};
use warren_protocol::wire::{put_u16, put_u64};

use super::recent_replies::{CommandResult, NodeReplies};
use crate::metadata_command::NodeRun;

const VERSION: u8 = 1;

const APPLIED: u8 = 1;
const CLUSTER: u8 = 2;
const MEMBER: u8 = 3;
const NODE_REPLIES: u8 = 4;
const REPLY: u8 = 5;
const RESTORING: u8 = 6;

/// The value of a row. It contains the whole object, so the key need not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum MetadataRow {
    Applied(u64),
    Restoring,
    Cluster { cluster_id: u64, groups: u16, next_node: NodeId },
    Member(NodeId, MemberNode),
    NodeReplies { node_run: NodeRun, settled_below: u64 },
    Reply(NodeRun, u64, CommandResult),
}

impl MetadataRow {
    pub(super) fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(VERSION, value)
    }

    fn with_key(&self, key: Vec<u8>) -> Row {
        Row::Cluster { key, value: codec::encode(VERSION, self) }
    }
}

/// The state includes all log entries up to this index.
pub(crate) fn applied_row(index: u64) -> Row {
    MetadataRow::Applied(index).with_key(vec![APPLIED])
}

/// Marks the rows as an incomplete snapshot that does not match the log yet.
pub(crate) fn restoring_row() -> Row {
    MetadataRow::Restoring.with_key(vec![RESTORING])
}

pub(super) fn cluster_row(members: &ClusterMembers) -> Row {
    let ClusterMembers { cluster_id, groups, next_node, .. } = *members;
    MetadataRow::Cluster { cluster_id, groups, next_node }.with_key(vec![CLUSTER])
}

pub(super) fn member_row(node: NodeId, member: &MemberNode) -> Row {
    MetadataRow::Member(node, member.clone()).with_key(node_key(MEMBER, node))
}

pub(super) fn node_replies_row(node: NodeId, node_replies: &NodeReplies) -> Row {
    let node_run = NodeRun { node, run: node_replies.run };
    let row = MetadataRow::NodeReplies { node_run, settled_below: node_replies.settled_below };
    row.with_key(node_key(NODE_REPLIES, node))
}

pub(super) fn reply_row(node_run: NodeRun, number: u64, result: &CommandResult) -> Row {
    MetadataRow::Reply(node_run, number, result.clone()).with_key(reply_key(node_run, number))
}

/// Deletes the row of a result.
pub(super) fn delete_reply(node_run: NodeRun, number: u64) -> Change {
    Change::Delete(Row::Cluster { key: reply_key(node_run, number), value: Vec::new() }.key())
}

fn node_key(kind: u8, node: NodeId) -> Vec<u8> {
    let mut key = vec![kind];
    put_u16(&mut key, node);
    key
}

fn reply_key(node_run: NodeRun, number: u64) -> Vec<u8> {
    let mut key = node_key(REPLY, node_run.node);
    put_u64(&mut key, node_run.run);
    put_u64(&mut key, number);
    key
}
