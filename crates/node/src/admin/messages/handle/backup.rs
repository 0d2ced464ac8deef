//! Reads and restores the messages of a backup, through any node.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use warren_core::broker::batch;
use warren_core::broker::rights::Right;
use warren_core::broker::topology::{Command, QueueEntry};

use super::jobs::job_error;
use super::{ControlError, Messages};
use crate::admin::messages::backup::plan::BackupPlan;
use crate::admin::messages::backup::read::{PART_BYTES, ReadPosition, ReadRequest, RecordPage};
use crate::admin::messages::backup::{BackupSource, convert};
use crate::admin::messages::queue_access::is_led_here;
use crate::admin::messages::requests::{
    MessageSearch, MessageSource, MessagesRequest, MessagesResponse, QueueName,
};
use crate::clients::auth::ObjectKind;

/// A leader without a majority holds its responses back. The command line program asks again after this time.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Below the timeout of the command line program for a request.
const STORE_TIMEOUT: Duration = Duration::from_secs(100);
/// The node of a predecessor may be gone for good.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Handle for backups, with the permissions of one user. [`ControlError::Invalid`] from a read may be temporary.
pub struct Backups(pub(super) Messages);

/// The result of restoring a block of messages.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum RestoreOutcome {
    /// The `stored` messages are on disk. The others were refused, or the queue has not confirmed them in time.
    Done {
        stored: u64,
        refused: u64,
        /// Why the first message was refused that a client could not have published.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// Nothing was stored because of a resource alarm, or because the disks lack the room. The request should be repeated.
    Blocked,
}

impl Backups {
    /// Plans the backup of one vhost, or of all.
    ///
    /// # Errors
    /// Fails if the vhost does not exist, or this node may not know all declarations.
    pub fn plan(&self, vhost: Option<&str>) -> Result<BackupPlan, ControlError> {
        self.check_up_to_date()?;
        let mut vhosts = self.0.shared.topology().vhosts();
        if let Some(vhost) = vhost {
            vhosts.retain(|other| **other == *vhost);
            vhosts.first().ok_or_else(|| ControlError::NotFound(format!("no vhost '{vhost}'")))?;
        }
        let mut plan = BackupPlan::default();
        vhosts.iter().for_each(|vhost| plan.add_vhost(&self.0.shared, vhost));
        let is_forbidden = |source: &usize| self.check_messages(&plan.sources[*source].name).is_err();
        plan.forbidden = (0..plan.sources.len()).filter(is_forbidden).collect();
        Ok(plan)
    }

    /// Reads the page at a position, or the first one. Returns the next position and the saved messages.
    ///
    /// # Errors
    /// [`ControlError::NotFound`] if the queue no longer exists. Otherwise fails if it cannot be read now.
    pub async fn read(
        &self,
        name: &QueueName,
        position: Option<ReadPosition>,
    ) -> Result<(ReadPosition, Vec<u8>), ControlError> {
        self.check_up_to_date()?;
        let entry = self.find(name)?;
        self.check_messages(name)?;
        let position = position.unwrap_or_else(|| ReadPosition::start_of(entry.id));
        if position.queue() != entry.id {
            return Err(ControlError::NotFound(format!("{name} was replaced by a new one")));
        }
        if !position.is_in_turn() && self.is_migrating(&entry).await {
            return Err(ControlError::Invalid(
                "its messages are being migrated to a replicated queue".to_owned(),
            ));
        }
        // Later turns read what has arrived during the backup. At a restore, other messages may have these offsets.
        let keeps_offsets = entry.settings.is_stream() && !position.has_finished_turn();
        let page = self.read_whole_page(name, &entry, position).await?;
        let invalid = || ControlError::Invalid("a record of the queue is invalid".to_owned());
        let mut messages = Vec::with_capacity(page.records.len());
        let mut records = batch::split_records(page.records);
        for seq in page.seqs {
            let (record, offset) = (records.next().ok_or_else(invalid)?, keeps_offsets.then_some(seq));
            convert::save(&self.0.shared.clock, &record, offset, &mut messages).ok_or_else(invalid)?;
        }
        Ok((page.next.ok_or_else(invalid)?, messages))
    }

    /// Returns why messages must not be restored to a source, or `None`. Changes nothing.
    ///
    /// # Errors
    /// Fails if the queue cannot be reached.
    pub async fn find_obstacle(
        &self,
        source: &BackupSource,
        appends: bool,
    ) -> Result<Option<String>, ControlError> {
        self.check_up_to_date()?;
        let name = &source.name;
        // The user who creates a vhost gets all permissions in it.
        if !self.0.shared.topology().has_vhost(&name.vhost) {
            return Ok(None);
        }
        if let Err(error) = self.authorize(Right::Write, name) {
            return Ok(Some(error.to_string()));
        }
        let Ok(entry) = self.find(name) else { return Ok(None) };
        let obstacle = if name.source == MessageSource::Queue && (!entry.durable || entry.exclusive.is_some())
        {
            "exists, but is not durable: delete it"
        } else if entry.settings.is_stream() != source.is_stream {
            "exists with another type: delete it"
        } else if appends && !source.is_stream || !self.has_messages(name, &entry).await? {
            return Ok(None);
        } else if source.is_stream {
            "has messages, but a stream must be new to get its offsets back: delete it, or leave it out with --queues"
        } else {
            "is not empty: use --append to add the messages of the backup, or leave it out with --queues"
        };
        Ok(Some(format!("{name}: {obstacle}")))
    }

    /// Stores saved messages in their queue without routing them, and waits until they are durable.
    ///
    /// # Errors
    /// Fails if the queue does not exist, or the bytes are no messages for it. Nothing is stored then.
    pub async fn restore(
        &self,
        name: &QueueName,
        messages: &[u8],
        restarts_ttl: bool,
    ) -> Result<RestoreOutcome, ControlError> {
        let shared = &self.0.shared;
        self.authorize(Right::Write, name)?;
        if shared.resources.alarms.any_active()
            || !shared.resources.disk_budget.has_room_for(messages.len() as u64)
        {
            return Ok(RestoreOutcome::Blocked);
        }
        if name.source.is_undeliverable() && self.find(name).is_err() {
            let (vhost, is_at_least_once) = (name.vhost.clone(), name.source == MessageSource::AtLeastOnce);
            self.0.control.apply(Command::CreateUndeliverableQueue { vhost, is_at_least_once }).await?;
        }
        let entry = self.0.source_of_messages(name)?;
        let (transfers, left_out) = convert::prepare_restore(shared, &entry, messages, restarts_ttl)
            .map_err(ControlError::Invalid)?;
        let interrupted = async {
            tokio::select! {
                biased;
                () = shared.stopped() => {}
                () = sleep(STORE_TIMEOUT) => {}
            }
        };
        let outcomes = transfers.store(shared, interrupted, Duration::ZERO).await;
        let stored = outcomes.iter().filter(|is_stored| **is_stored).count() as u64;
        let refused = outcomes.len() as u64 - stored + left_out.count;
        Ok(RestoreOutcome::Done { stored, refused, reason: left_out.reason })
    }

    /// A backup has all messages of a source, so it is refused if the user may read only some.
    fn check_messages(&self, name: &QueueName) -> Result<(), ControlError> {
        let checked = self.0.control.check_messages(&name.vhost, name.place());
        checked.map_err(|error| ControlError::Refused(error.to_string()))
    }

    fn authorize(&self, right: Right, name: &QueueName) -> Result<(), ControlError> {
        let is_exchange = matches!(name.source, MessageSource::Delayed | MessageSource::Transactions);
        let kind = if is_exchange { ObjectKind::Exchange } else { ObjectKind::Queue };
        self.0.control.authorize(right, kind, &name.vhost, name.object_name())
    }

    fn find(&self, name: &QueueName) -> Result<Arc<QueueEntry>, ControlError> {
        name.find(&self.0.shared.topology()).map_err(ControlError::NotFound)
    }

    /// A node that is behind with declarations would leave out new queues, or take them for deleted.
    fn check_up_to_date(&self) -> Result<(), ControlError> {
        if self.0.shared.is_up_to_date(self.0.shared.clock.now_ms()) {
            return Ok(());
        }
        Err(ControlError::Invalid("this node has no contact with a majority of its cluster".to_owned()))
    }

    /// Whether a predecessor still has messages of this queue. It has no name, so a backup cannot read them there.
    async fn is_migrating(&self, entry: &QueueEntry) -> bool {
        let shared = &self.0.shared;
        if entry.awaits_older_messages() {
            return true;
        }
        let Some(predecessor) = shared.topology().predecessor_of(entry).cloned() else { return false };
        let counts = timeout(PREDECESSOR_TIMEOUT, shared.counts(&predecessor)).await;
        matches!(counts, Ok(Ok(Some(counts))) if counts.ready + counts.unacked + counts.delayed > 0)
    }

    async fn has_messages(&self, name: &QueueName, entry: &QueueEntry) -> Result<bool, ControlError> {
        // A search for no message stops at the first one. Unlike a count, it is no use of the queue for `x-expires`.
        match self.ask_leader(entry, MessagesRequest::Search(name.clone(), MessageSearch::default())).await? {
            MessagesResponse::Findings(found) => Ok(found.next.is_some()),
            other => Err(unavailable(other)),
        }
    }

    /// Reads a page, and the rest of a record that another node has cut.
    async fn read_whole_page(
        &self,
        name: &QueueName,
        entry: &QueueEntry,
        position: ReadPosition,
    ) -> Result<RecordPage, ControlError> {
        let is_local = is_led_here(&self.0.admin, entry).await;
        let bytes_max = if is_local { usize::MAX } else { PART_BYTES };
        let page = self.read_records(name, entry, ReadRequest::Page { position, bytes_max }).await?;
        let Some(seq) = page.seqs.first().copied().filter(|_| page.missing_bytes > 0) else {
            return Ok(page);
        };
        let length = page.records.len() + page.missing_bytes;
        let mut record = Vec::with_capacity(length);
        record.extend_from_slice(&page.records);
        while record.len() < length {
            let request = ReadRequest::Part { queue: entry.id, seq, start: record.len() };
            let part = self.read_records(name, entry, request).await?;
            if part.records.is_empty() {
                // The message was settled in the meantime.
                return Ok(RecordPage { next: page.next, ..RecordPage::default() });
            }
            record.extend_from_slice(&part.records);
        }
        Ok(RecordPage { records: record.into(), missing_bytes: 0, ..page })
    }

    async fn read_records(
        &self,
        name: &QueueName,
        entry: &QueueEntry,
        request: ReadRequest,
    ) -> Result<RecordPage, ControlError> {
        match self.ask_leader(entry, MessagesRequest::Read(name.clone(), request)).await? {
            MessagesResponse::Records(page) => Ok(page),
            other => Err(unavailable(other)),
        }
    }

    async fn ask_leader(
        &self,
        entry: &QueueEntry,
        request: MessagesRequest,
    ) -> Result<MessagesResponse, ControlError> {
        let response = timeout(READ_TIMEOUT, self.0.send_to_leader(entry, request)).await;
        response.map_err(|_| ControlError::Invalid("its leader does not respond".to_owned()))?
    }
}

/// A leader that does not know a queue may be behind with declarations, so that is no proof of a deletion.
fn unavailable(response: MessagesResponse) -> ControlError {
    ControlError::Invalid(job_error(response).to_string())
}
