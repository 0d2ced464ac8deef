//! Lists and deletes the retained messages of MQTT, through any node. Operators use topics and topic filters, not routing keys.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use tokio::time::timeout;
use warren_broker::batch::Message;
use warren_broker::ids::TargetQueue;
use warren_broker::queue::{RetainedMessage, RetainedPage};
use warren_broker::rights::Right;
use warren_broker::role::QueueRole;
use warren_broker::source::Source;
use warren_node::base::requests::{QueueRequest, QueueResponse};
use warren_node::base::shared::Shared;
use warren_node::clients::auth::{Identity, ObjectKind, Place, Reader, VhostAccess, access_refused};
use warren_node::queues::transfer::TaskTransfers;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::translation::RetainedQuery;

use super::ControlError;
use crate::admin::messages::backup::saved_message::SavedMessage;

/// The time for reading or deleting one page. A leader without a majority holds its responses back.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Handle for the retained messages of a vhost, with the permissions of one user.
pub struct RetainedTopics<'a> {
    shared: &'a Shared,
    identity: Identity,
    vhost: &'a str,
}

#[derive(Debug, Default, Serialize)]
pub struct RetainedDeletion {
    pub deleted: u64,
    /// The matching messages that remain because the user may read their topics, but not publish to them.
    pub refused: u64,
}

impl<'a> RetainedTopics<'a> {
    pub(super) fn new(shared: &'a Shared, identity: &Identity, vhost: &'a str) -> Self {
        Self { shared, identity: identity.for_mqtt_topics(shared.config.protocols.mqtt.topic_mapping), vhost }
    }

    /// Returns the exchange whose permissions apply.
    #[must_use]
    pub fn exchange(&self) -> &str {
        &self.shared.config.protocols.mqtt.exchange
    }

    #[must_use]
    pub fn topic(&self, key: &str) -> String {
        self.shared.config.protocols.mqtt.topic_mapping.topic(key)
    }

    /// Returns the messages that match a topic filter and that the user may read, from the routing key `from` on. The list ends
    /// after `count` messages, or when it has reached `bytes_max`. Its times are those of the system clock.
    ///
    /// # Errors
    /// Fails if the filter is invalid, the user may not read the exchange, or the messages are not available.
    pub async fn list(
        &self,
        filter: &str,
        from: &str,
        count: usize,
        bytes_max: usize,
    ) -> Result<RetainedPage, ControlError> {
        let filter = self.begin(Right::Read, filter)?;
        let (mut messages, mut bytes, mut next) = (Vec::new(), 0, Some(from.to_owned()));
        while let Some(page) = self.next_page(&filter, &mut next).await? {
            for mut message in page.into_iter().filter(|message| self.may_read(&message.key)) {
                // The key at which a page of the queue ends is never returned, because the user may not be allowed to see it.
                if messages.len() >= count || bytes >= bytes_max {
                    return Ok(RetainedPage { messages, next: Some(message.key) });
                }
                bytes += message.header.len() + message.body.len();
                message.expires_at_ms =
                    message.expires_at_ms.map(|at_ms| self.shared.clock.to_unix_ms(at_ms));
                messages.push(message);
            }
        }
        Ok(RetainedPage { messages, next: None })
    }

    /// Deletes the messages that match a topic filter, if the user may publish to their topics. Subscribers are not told.
    /// This works during an alarm too, because it frees space.
    ///
    /// # Errors
    /// Fails if the filter is invalid, the user may not write to the exchange, or the messages are not available.
    pub async fn delete(&self, filter: &str) -> Result<RetainedDeletion, ControlError> {
        let (filter, header) = (self.begin(Right::Write, filter)?, encode_header(0, &Properties::default()));
        let empty = Message { header: &header, persistent: true, ..Message::default() };
        let (mut result, mut next) = (RetainedDeletion::default(), Some(String::new()));
        while let Some(page) = self.next_page(&filter, &mut next).await?
            && let Some(target) = self.queue()
        {
            let mut transfers = TaskTransfers::new(Source::Restore { first_offset: None });
            for RetainedMessage { key, .. } in &page {
                if self.may_write(key) {
                    transfers.add(&[target], &Message { routing_key: key.as_bytes(), ..empty }, 0);
                    result.deleted += 1;
                } else if self.may_read(key) {
                    result.refused += 1;
                }
            }
            if !transfers.store_at_once(&self.shared.queues, PAGE_TIMEOUT).await {
                return Err(self.unavailable());
            }
        }
        Ok(result)
    }

    pub(super) async fn has_messages(&self) -> Result<bool, ControlError> {
        let mut next = Some(String::new());
        while let Some(page) = self.next_page("#", &mut next).await? {
            if !page.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes the saved messages whose topics have a message now, and returns the others and the number of removed ones.
    ///
    /// A restore imports the users first. A device may connect at once and retain its status `online`, which the `offline`
    /// in the backup must not replace.
    pub(super) async fn without_present_topics(
        &self,
        block: &'a [u8],
    ) -> Result<(Cow<'a, [u8]>, u64), ControlError> {
        // The restore reports an invalid block.
        let Some(saved) = SavedMessage::decode_all(block).collect::<Option<Vec<_>>>() else {
            return Ok((block.into(), 0));
        };
        let keys = || saved.iter().map(|message| String::from_utf8_lossy(message.routing_key));
        let (mut next, last) = (keys().min().map(String::from), keys().max().unwrap_or_default());
        let mut present = BTreeSet::new();
        while let Some(page) = self.next_page("#", &mut next).await? {
            present.extend(page.into_iter().map(|message| message.key.into_bytes()));
            next.take_if(|next| **next > *last);
        }
        let (kept, missing): (Vec<_>, Vec<_>) = saved.iter().partition(|it| present.contains(it.routing_key));
        let mut block = Vec::new();
        missing.iter().for_each(|message| message.encode(&mut block));
        Ok((block.into(), kept.len() as u64))
    }

    /// Checks the permission for the exchange and the form of a topic filter, and returns the filter's binding key.
    fn begin(&self, right: Right, filter: &str) -> Result<String, ControlError> {
        if !self.access().allows(right, self.exchange()) {
            let user = &self.identity.name;
            return Err(access_refused(right, ObjectKind::Exchange, self.exchange(), self.vhost, user).into());
        }
        let mut levels = filter.strip_suffix("/#").unwrap_or(filter).split('/');
        if filter.is_empty()
            || filter != "#" && levels.any(|level| level != "+" && level.contains(['+', '#']))
        {
            return Err(ControlError::Invalid(format!(
                "the topic filter '{filter}' is invalid: it must not be empty, and may have + only as a whole level, and # \
                 only as the last one"
            )));
        }
        Ok(self.shared.config.protocols.mqtt.topic_mapping.key(filter))
    }

    /// Reads the page that begins at the key `next`, and advances that key. Returns `None` after the last page.
    async fn next_page(
        &self,
        filter: &str,
        next: &mut Option<String>,
    ) -> Result<Option<Vec<RetainedMessage>>, ControlError> {
        // The queue is created for the first retained message.
        let Some((from, target)) = next.take().zip(self.queue()) else { return Ok(None) };
        let request = QueueRequest::ReadRetained(Box::new(RetainedQuery { filter: filter.to_owned(), from }));
        let response = timeout(PAGE_TIMEOUT, self.shared.queues.request(target, request).wait()).await;
        let Ok(QueueResponse::Retained(page)) = response else { return Err(self.unavailable()) };
        *next = page.next;
        Ok(Some(page.messages))
    }

    fn queue(&self) -> Option<TargetQueue> {
        self.shared.topology().vhost_queue(self.vhost, QueueRole::Retained).map(|queue| queue.target())
    }

    fn access(&self) -> VhostAccess {
        VhostAccess::of(&self.identity, self.vhost, &self.shared.topology())
    }

    fn may_read(&self, key: &str) -> bool {
        let place = Place::Exchange(self.exchange(), Some(key));
        Reader::operator(&self.identity).check(&self.shared.topology(), self.vhost, place).is_ok()
    }

    fn may_write(&self, key: &str) -> bool {
        let (topology, user) = (self.shared.topology(), &self.identity.name);
        self.access().check_key(&topology, Right::Write, self.vhost, self.exchange(), key, user).is_ok()
    }

    fn unavailable(&self) -> ControlError {
        ControlError::Unavailable(format!(
            "the retained messages in vhost '{}' are not available, because their leader does not respond: try again, or \
             see `warren doctor`",
            self.vhost
        ))
    }
}
