//! The requests of a backup to each node, and their results.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_broker::ids::{Home, NodeId, QueueId};
use warren_broker::queue::Unfinished;
use warren_node::base::node_requests::Request;

use super::images;
use super::selection::BackupSelection;
use crate::admin::Admin;
use crate::admin::control::ControlError;
use crate::admin::messages::found_message::{decode_bytes, encode_bytes};
use crate::admin::messages::requests::QueueName;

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

/// The steps of a backup that have no result.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum BackupCommand {
    /// The first step of an attempt.
    HoldCommits,
    /// Precedes [`TakeImages`]. After images that did not fit each other, this also lets requests continue.
    HoldTransfers,
    /// Keeps the images of a node that is not being read.
    Renew,
    End,
}

/// Executes a [`BackupCommand`] on a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ControlBackup {
    pub(super) id: BackupId,
    pub(super) command: BackupCommand,
}

impl Request for ControlBackup {
    const NAME: &'static str = "backup.control";
    type Response = Result<(), BackupError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        images::control(admin, self.id, self.command)
    }
}

/// Holds all requests to the queues that a node leads, and takes their images.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct TakeImages {
    pub(super) id: BackupId,
    pub(super) selection: BackupSelection,
}

impl Request for TakeImages {
    const NAME: &'static str = "backup.take_images";
    type Response = Result<Vec<ImageSummary>, BackupError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        images::take_images(admin, self.id, &self.selection).await
    }
}

/// Confirms the images, and ends the barrier. The response has the homes whose queues did not change between the
/// images and their confirmation.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Release {
    pub(super) id: BackupId,
}

impl Request for Release {
    const NAME: &'static str = "backup.release";
    type Response = Result<Vec<Home>, BackupError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        images::release(admin, self.id).await
    }
}

/// Reads at most `bytes_max` bytes of a page, from the byte `start` on.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ReadPage {
    pub(crate) name: QueueName,
    pub(crate) position: ReadPosition,
    pub(crate) start: usize,
    pub(crate) bytes_max: usize,
}

impl Request for ReadPage {
    const NAME: &'static str = "backup.read_page";
    type Response = Result<Page, BackupError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        images::read_page(admin, self).await
    }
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

/// Sends a request to a node, which may be this one.
pub(crate) async fn ask<T>(
    admin: &Arc<Admin>,
    node: NodeId,
    request: impl Request<Responder = Admin, Response = Result<T, BackupError>>,
) -> Result<T, BackupError> {
    admin.ask(node, request).await.map_err(|_| no_response(admin, node))?
}

pub(crate) fn no_response(admin: &Admin, node: NodeId) -> BackupError {
    BackupError::Unavailable(format!("node '{}' does not respond", admin.shared.node_name(node)))
}
