//! Reads the messages of a queue page by page. Messages in the cold store are read without loading them into
//! the queue, so its memory and the next deliveries do not change.
//!
//! Undeliverable messages are unwrapped here, so that searches and jobs treat them like all others. Messages that
//! the requester may not read never leave this module.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use warren_broker::queue::{
    BrowseRequest, BrowsedMessage, MessageState, Operation, OperationResult, RecordLocation, records_in_chunk,
};
use warren_broker::undeliverable::Undeliverable;
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;

use super::filter::MessageFilter;
use super::queue_access::{AccessError, QueueAccess};
use super::selection::Selection;

/// A full page from the beginning of a queue. A shard returns one in well under a millisecond.
pub(super) const FIRST_PAGE: BrowseRequest =
    BrowseRequest { from: 0, skip: 0, messages_max: 512, bytes_max: 1024 * 1024 };

/// A message with its record.
pub(super) struct PageMessage {
    pub(super) seq: u64,
    pub(super) state: MessageState,
    pub(super) redelivered: bool,
    /// See [`BrowsedMessage::may_have_left`].
    pub(super) may_have_left: bool,
    pub(super) requeues: u32,
    pub(super) record: Bytes,
    pub(super) undeliverable: Option<Box<Undeliverable>>,
}

/// Iterates over all messages of a queue.
pub(super) struct MessagePages {
    queue: QueueAccess,
    request: BrowseRequest,
    /// Messages from this number on are not read.
    before: u64,
    is_over: bool,
    /// For each lane, the next sequence number at the time of the first page.
    end_seqs: Option<Vec<u64>>,
    /// The last chunk read: its first sequence number, and its records by position.
    chunk: Option<(u64, Vec<(u32, Bytes)>)>,
    /// Bytes read for this page. A record keeps its whole chunk in memory.
    bytes: usize,
    /// Remaining IDs, if only certain messages are requested.
    remaining_ids: Option<VecDeque<u64>>,
    /// Present if the messages of the queue have different readers.
    selection: Option<Box<Selection>>,
}

impl MessagePages {
    pub(super) fn new(queue: QueueAccess, request: BrowseRequest) -> Self {
        Self {
            queue,
            request,
            before: u64::MAX,
            is_over: false,
            end_seqs: None,
            chunk: None,
            bytes: 0,
            remaining_ids: None,
            selection: None,
        }
    }

    /// Reads only up to the messages that existed when another node read the first page.
    pub(super) fn with_end_seqs(self, end_seqs: Option<Vec<u64>>) -> Self {
        Self { end_seqs, ..self }
    }

    /// Returns the number at which the next page begins.
    pub(super) fn position(&self) -> u64 {
        if self.is_over { u64::MAX } else { self.request.from }
    }

    /// Skips the messages that cannot match because of their position, or their source and reason if they are
    /// undeliverable.
    pub(super) async fn narrow(
        &mut self,
        filter: &MessageFilter,
        clock: &Clock,
        current_topology: &Arc<CurrentTopology>,
    ) -> Result<(), AccessError> {
        self.selection = Selection::of(current_topology, &self.queue.entry, filter).map(Box::new);
        let since_ms = filter
            .since_ms
            .filter(|_| self.queue.entry.settings.is_stream())
            .map(|at_ms| clock.node_ms_of(at_ms));
        let mut range = filter.from_offset.unwrap_or(0)..filter.before_offset.unwrap_or(u64::MAX);
        let locate = Operation::Locate { since_ms, tenant: filter.tenant.clone() };
        if (since_ms.is_some() || filter.tenant.is_some())
            && let OperationResult::Range(found) = self.queue.operate(locate, Vec::new()).await?
        {
            range = range.start.max(found.start)..range.end.min(found.end);
        }
        (self.request.from, self.before) = (self.request.from.max(range.start), range.end);
        Ok(())
    }

    /// For each lane, the next sequence number at the time of the first page.
    pub(super) fn end_seqs(&self) -> &[u64] {
        self.end_seqs.as_deref().unwrap_or_default()
    }

    /// Returns the next page, or `None` at the end. With `ids`, only messages with these IDs.
    ///
    /// # Errors
    /// When the queue can no longer be reached.
    pub(super) async fn next(
        &mut self,
        ids: Option<&[u64]>,
    ) -> Result<Option<Vec<PageMessage>>, AccessError> {
        if self.is_over || self.request.from >= self.before {
            return Ok(None);
        }
        let mut browsed = match ids {
            Some(ids) => self.next_by_id(ids).await?,
            None => self.next_in_order().await?,
        };
        browsed.retain(|message| message.seq < self.before);
        let (mut page, mut browsed) = (Vec::new(), browsed.into_iter());
        self.bytes = 0;
        // The queue has limited only the bytes that it has in memory.
        while self.bytes < self.request.bytes_max
            && let Some(message) = browsed.next()
        {
            if let Some((undeliverable, record)) =
                self.record(&message).await?.and_then(|record| self.open(record))
            {
                let BrowsedMessage { seq, state, redelivered, may_have_left, requeues, .. } = message;
                page.push(PageMessage {
                    seq,
                    state,
                    redelivered,
                    may_have_left,
                    requeues,
                    record,
                    undeliverable,
                });
            }
        }
        self.rewind_to(browsed.map(|message| message.seq));
        Ok(Some(page))
    }

    /// Unwraps an undeliverable message. Returns `None` for a message that is not selected.
    fn open(&self, record: Bytes) -> Option<(Option<Box<Undeliverable>>, Bytes)> {
        let Some(selection) = &self.selection else { return Some((None, record)) };
        selection.open(record)
    }

    /// Makes the next page begin with these messages. They must be the last ones of the current page.
    pub(super) fn rewind_to(&mut self, seqs: impl DoubleEndedIterator<Item = u64>) {
        for seq in seqs.rev() {
            self.request.from = seq;
            self.is_over = false;
            if let Some(remaining_ids) = &mut self.remaining_ids {
                remaining_ids.push_front(seq);
            }
        }
    }

    async fn next_in_order(&mut self) -> Result<Vec<BrowsedMessage>, AccessError> {
        let result = self.queue.browse(self.request).await?;
        self.end_seqs.get_or_insert(result.ends);
        self.request.skip = 0;
        match result.next {
            Some(next) => self.request.from = next,
            None => self.is_over = true,
        }
        Ok(result.messages)
    }

    async fn next_by_id(&mut self, ids: &[u64]) -> Result<Vec<BrowsedMessage>, AccessError> {
        let from = self.request.from;
        if self.end_seqs.is_none() {
            let request = BrowseRequest { messages_max: 0, ..self.request };
            self.end_seqs = Some(self.queue.browse(request).await?.ends);
        }
        let remaining_ids = self
            .remaining_ids
            .get_or_insert_with(|| ids.iter().copied().filter(|seq| *seq >= from).collect());
        let page_ids: Vec<_> =
            remaining_ids.drain(..remaining_ids.len().min(self.request.messages_max)).collect();
        match remaining_ids.front() {
            Some(next) => self.request.from = *next,
            None => self.is_over = true,
        }
        let mut found = self.queue.browse_messages(page_ids).await?;
        let skipped = found.len().min(usize::try_from(self.request.skip).unwrap_or(usize::MAX));
        self.request.skip -= skipped as u64;
        Ok(found.split_off(skipped))
    }

    /// Returns a message's record, or `None` if the message is gone.
    async fn record(&mut self, message: &BrowsedMessage) -> Result<Option<Bytes>, AccessError> {
        let (first, position) = match &message.record {
            RecordLocation::InMemory(record) => {
                self.bytes += record.len();
                return Ok(Some(record.clone()));
            }
            RecordLocation::InChunk(first, position) => (*first, *position),
        };
        if self.chunk.as_ref().is_none_or(|(loaded, _)| *loaded != first) {
            self.chunk = None;
            let chunk = self.queue.read_chunk(first).await;
            self.bytes += chunk.as_ref().map_or(0, Bytes::len);
            let records = chunk.as_ref().and_then(records_in_chunk);
            self.chunk = Some((first, records.unwrap_or_default()));
        }
        let found = self.chunk.as_ref().and_then(|(_, records)| {
            let index = records.binary_search_by_key(&position, |(position, _)| *position).ok()?;
            records.get(index).map(|(_, record)| record.clone())
        });
        if found.is_some() {
            return Ok(found);
        }
        // The chunk was deleted or rewritten after the first request. A message that still exists is in
        // memory now.
        let (queue, seq) = (self.queue.entry.id, message.seq);
        let messages = self.queue.browse_messages(vec![seq]).await?;
        match messages.into_iter().next().map(|message| message.record) {
            Some(RecordLocation::InMemory(record)) => Ok(Some(record)),
            Some(RecordLocation::InChunk(first, _)) => {
                tracing::warn!(queue = queue.0, seq, first, "cannot read a message: its chunk is missing");
                Ok(None)
            }
            None => Ok(None),
        }
    }
}
