//! Reads and restores the messages of a backup, through any node.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use warren_broker::rights::Right;
use warren_broker::role::QueueRole;
use warren_broker::topology::Topology;
use warren_broker::topology::{Command, QueueEntry};
use warren_node::clients::auth::ObjectKind;

use super::{ControlError, Messages};
use crate::admin::messages::backup::begin::{BackupPlan, begin, tell_all};
use crate::admin::messages::backup::pages::PART_BYTES;
use crate::admin::messages::backup::requests::{BackupCommand, BackupId, ReadPage, ReadPosition, ask};
use crate::admin::messages::backup::selection::{BackupSelection, name_of};
use crate::admin::messages::backup::{BackupSource, convert};
use crate::admin::messages::node_requests::Search;
use crate::admin::messages::requests::{MessageSearch, MessageSource, QueueName};

/// A leader without a majority holds its responses back. The command line program asks again after this time.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Below the timeout of the command line program for a request.
const STORE_TIMEOUT: Duration = Duration::from_secs(100);

/// Handle for backups, with the permissions of one user.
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
    /// Takes the images of a backup, and its declarations. All queues wait for that, usually for less than a tenth of a second.
    ///
    /// # Errors
    /// Fails if the vhost does not exist, or the user may not read a source. [`ControlError::Unavailable`] is temporary.
    pub async fn begin(
        &self,
        selection: &BackupSelection,
    ) -> Result<(BackupPlan, Arc<Topology>), ControlError> {
        self.check_up_to_date()?;
        if let Some(vhost) =
            selection.vhost.as_ref().filter(|vhost| !self.0.shared.topology().has_vhost(vhost))
        {
            return Err(ControlError::NotFound(format!("no vhost '{vhost}'")));
        }
        let entries = selection.entries(&self.0.shared.topology()).map_err(ControlError::Invalid)?;
        entries.iter().try_for_each(|queue| self.check_messages(&name_of(queue)))?;
        Ok(begin(&self.0.admin, selection).await?)
    }

    /// Tells all nodes that a backup still needs its images.
    pub async fn renew(&self, id: BackupId) {
        tell_all(&self.0.admin, id, BackupCommand::Renew).await;
    }

    /// Drops the images of a backup.
    pub async fn end(&self, id: BackupId) {
        tell_all(&self.0.admin, id, BackupCommand::End).await;
    }

    /// Reads a page. Returns the position of the next one, and the saved messages.
    ///
    /// # Errors
    /// [`ControlError::NotFound`] if the images are gone, [`ControlError::Unavailable`] if their node does not respond.
    pub async fn read(
        &self,
        name: &QueueName,
        position: ReadPosition,
    ) -> Result<(Option<ReadPosition>, Vec<u8>), ControlError> {
        self.check_messages(name)?;
        let (admin, mut messages) = (&self.0.admin, Vec::new());
        let bytes_max =
            if position.node == self.0.shared.queues.own_node() { usize::MAX } else { PART_BYTES };
        loop {
            let request = ReadPage { name: name.clone(), position, start: messages.len(), bytes_max };
            let page = ask(admin, position.node, request).await?;
            if page.bytes.len() == page.length {
                return Ok((page.next, page.bytes.into()));
            }
            messages.reserve_exact(page.length.saturating_sub(messages.len()));
            messages.extend_from_slice(&page.bytes);
            if messages.len() >= page.length {
                return Ok((page.next, messages));
            }
        }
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
        } else if appends && !source.is_stream {
            // That includes the rescued messages of a stream, which have no offsets.
            return Ok(None);
        } else if entry.settings.is_stream() != source.is_stream {
            "exists with a different queue type: delete it"
        } else if !self.has_messages(name, &entry).await? {
            return Ok(None);
        } else if name.source == MessageSource::Retained {
            "some topics already have a retained message: use --append to restore the other topics, or \
             first run `warren retained delete`"
        } else if source.is_stream {
            "has messages, but offsets can only be restored into a new stream: delete it, or leave it out \
             with --queues"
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
        let is_retained = name.source == MessageSource::Retained;
        if name.source.belongs_to_vhost() && self.find(name).is_err() {
            let (vhost, is_at_least_once) = (name.vhost.clone(), name.source == MessageSource::AtLeastOnce);
            let command = match is_retained {
                true => Command::CreateRetainedQueue { vhost },
                false => Command::CreateUndeliverableQueue { vhost, is_at_least_once },
            };
            self.0.control.apply(command).await?;
        }
        let entry = self.0.source_of_messages(name)?;
        let (messages, kept) = match is_retained {
            true => self.0.retained(&name.vhost).without_present_topics(messages).await?,
            false => (Cow::Borrowed(messages), 0),
        };
        let (transfers, left_out) =
            convert::prepare_restore(shared, &entry, &messages, restarts_ttl && !is_retained)
                .map_err(ControlError::Invalid)?;
        let interrupted = async {
            tokio::select! {
                biased;
                () = shared.shutdown.begun() => {}
                () = sleep(STORE_TIMEOUT) => {}
            }
        };
        let outcomes = transfers.store(&shared.queues, interrupted, Duration::ZERO).await;
        let stored = outcomes.iter().filter(|is_stored| **is_stored).count() as u64;
        let refused = outcomes.len() as u64 - stored + left_out.count;
        Ok(RestoreOutcome::Done { stored: stored + kept, refused, reason: left_out.reason })
    }

    /// A backup has all messages of a source, so it is refused if the user may read only some.
    fn check_messages(&self, name: &QueueName) -> Result<(), ControlError> {
        let checked = self.0.control.check_messages(&name.vhost, name.place());
        checked.map_err(|_| {
            ControlError::Refused(format!(
                "this user may not read {name}: set its permissions, or exclude it with --vhost or --queues"
            ))
        })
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
        Err(ControlError::Unavailable("this node cannot reach a majority of its cluster".to_owned()))
    }

    async fn has_messages(&self, name: &QueueName, entry: &QueueEntry) -> Result<bool, ControlError> {
        if entry.role == QueueRole::Retained {
            return self.0.retained(&name.vhost).has_messages().await;
        }
        // A search for no message stops at the first one. Unlike a count, it is no use of the queue for `x-expires`.
        let request = Search { name: name.clone(), search: MessageSearch::default() };
        match timeout(READ_TIMEOUT, self.0.ask_leader(entry, request)).await {
            Ok(Ok(found)) => Ok(found.next.is_some()),
            Ok(Err(ControlError::Stopping)) => Err(ControlError::Stopping),
            // A leader that does not know a queue may be behind with declarations, so that is no proof of a
            // deletion.
            Ok(Err(error)) => Err(ControlError::Unavailable(error.to_string())),
            Err(_) => Err(ControlError::Unavailable("its leader does not respond".to_owned())),
        }
    }
}
