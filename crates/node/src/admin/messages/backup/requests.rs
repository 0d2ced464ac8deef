//! The requests of a backup to each node, and their results.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_core::broker::ids::{Home, NodeId, QueueId};
use warren_core::broker::queue::Unfinished;

use super::selection::BackupSelection;
use crate::admin::Admin;
use crate::admin::control::ControlError;
use crate::admin::control::cluster::ask_manager;
use crate::admin::messages::found_message::{decode_bytes, encode_bytes};
use crate::admin::messages::requests::QueueName;
use crate::admin::node_requests::{NodeRequest, read_response};

/// Identifies one attempt of a backup in the whole cluster.
pub type BackupId = u64;

/// The place of the next page of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReadPosition {
    pub(crate) backup: BackupId,
    /// The node that keeps the image. It need not lead the queue any more.
    pub(crate) node: NodeId,
    pub(crate) queue: QueueId,
    /// Number of the first message that is not read.
    pub(crate) from: u64,
}

/// In the order in which a backup sends them.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum BackupRequest {
    HoldCommits,
    /// After images that did not fit each other, this also lets requests continue.
    HoldTransfers,
    TakeImages(BackupSelection),
    /// Confirms the images, and ends the hold.
    Release,
    /// Reads at most `bytes_max` bytes of a page, from the byte `start` on.
    Read {
        name: QueueName,
        position: ReadPosition,
        start: usize,
        bytes_max: usize,
    },
    /// Keeps the images of a node that is not being read.
    Renew,
    End,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum BackupResponse {
    Done,
    Images(Vec<ImageSummary>),
    /// The homes whose queues did not change between the images and their confirmation.
    Confirmed(Vec<Home>),
    Page(Page),
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct ImageSummary {
    pub(super) queue: QueueId,
    pub(super) messages: u64,
    pub(super) offsets: BTreeMap<String, u64>,
    pub(super) next_offset: u64,
    pub(super) unfinished: Option<Unfinished>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Page {
    /// Saved messages, or a part of them.
    #[serde(serialize_with = "encode_bytes", deserialize_with = "decode_bytes")]
    pub(crate) bytes: Bytes,
    /// The size of all parts.
    pub(crate) length: usize,
    /// `None` after the last page.
    pub(crate) next: Option<ReadPosition>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum BackupError {
    /// The request may succeed later.
    Unavailable(String),
    /// The images are gone, but a new backup may succeed.
    Lost(String),
    /// An operator must act first.
    Failed(String),
}

impl From<BackupError> for ControlError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Unavailable(reason) => Self::Unavailable(reason),
            BackupError::Lost(reason) => Self::NotFound(reason),
            BackupError::Failed(reason) => Self::Invalid(reason),
        }
    }
}

pub(crate) type BackupResult = Result<BackupResponse, BackupError>;

/// Sends a request to a node, which may be this one.
pub(crate) async fn ask(
    admin: &Arc<Admin>,
    node: NodeId,
    id: BackupId,
    request: BackupRequest,
) -> BackupResult {
    if node == admin.shared.queues.own_node() {
        return super::images::respond(admin, id, request).await;
    }
    let response = ask_manager(admin, &NodeRequest::Backup(id, Box::new(request)).to(Some(node))).await;
    response.ok().as_ref().and_then(read_response).unwrap_or_else(|| Err(no_response(admin, node)))
}

pub(crate) fn no_response(admin: &Admin, node: NodeId) -> BackupError {
    BackupError::Unavailable(format!("node '{}' does not respond", admin.shared.node_name(node)))
}
