//! The records of a shard, and everything that waits until they are durable.
//!
//! They go to the node's log, or to the Raft group whose queues the shard owns. A group's records count as synced when
//! a majority has stored them. Until then, transfers and writes to the cold store wait in the shard; the group's task
//! holds back responses to sessions.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_storage::log::APPEND_DELAY_MS;
use warren_storage::{Append, LogHandle};

use crate::base::requests::{QueueResponse, ReplyTo};

/// Records that no client waits for are delayed only up to this number of bytes.
const DELAYED_APPEND_BYTES_MAX: usize = 1024 * 1024;

/// Destination of records.
pub enum RecordSink {
    Log(LogHandle),
    /// The group's task takes the records after each round.
    Group(Vec<Append>),
}

pub struct ShardLog {
    /// The shard's number in the log.
    number: u16,
    sink: RecordSink,
    /// The last index that was assigned.
    index: u64,
    synced: u64,
    /// Records that were not passed to the sink yet, and their size. In a group also when the oldest was added.
    delayed: Vec<Append>,
    delayed_bytes: usize,
    delayed_since_ms: Option<u64>,
    is_urgent: bool,
    /// Passed to the sink and not synced: (index, bytes).
    unsynced: VecDeque<(u64, usize)>,
    unsynced_bytes: usize,
    /// Senders of stored messages, ordered by index.
    unconfirmed: VecDeque<(u64, ReplyTo)>,
    /// Senders whose results are known: whether their messages were stored.
    results: Vec<(ReplyTo, bool)>,
    /// Other work, ordered by index.
    after_sync: VecDeque<(u64, Box<dyn FnOnce() + Send>)>,
}

impl ShardLog {
    /// `index` is that of the shard's last record.
    pub(super) fn new(number: u16, sink: RecordSink, index: u64) -> Self {
        Self {
            number,
            sink,
            index,
            synced: index,
            delayed: Vec::new(),
            delayed_bytes: 0,
            delayed_since_ms: None,
            is_urgent: false,

            unsynced: VecDeque::new(),
            unsynced_bytes: 0,
            unconfirmed: VecDeque::new(),
            results: Vec::new(),
            after_sync: VecDeque::new(),
        }
    }

    /// Whether records may still be lost after they were appended, because they are not committed.
    pub(super) fn is_group(&self) -> bool {
        matches!(self.sink, RecordSink::Group(_))
    }

    pub fn last_index(&self) -> u64 {
        self.index
    }

    pub(super) fn synced_index(&self) -> u64 {
        self.synced
    }

    pub(super) fn unsynced_bytes(&self) -> usize {
        self.unsynced_bytes
    }

    /// Adds a record and returns its index.
    pub fn append(&mut self, kind: u8, head: Vec<u8>, body: Bytes) -> u64 {
        self.index += 1;
        self.delayed_bytes += body.len();
        self.delayed.push(Append { shard: self.number, index: self.index, kind, head, body });
        self.index
    }

    /// Sends the records at the end of this round, because something waits for them.
    pub fn hurry(&mut self) {
        self.is_urgent = true;
    }

    /// Sends the records at the end of this round, unless the log is already synced up to this index.
    pub(super) fn hurry_up_to(&mut self, index: u64) {
        self.is_urgent |= index > self.synced;
    }

    /// Returns when the delayed records of a group must be sent.
    pub(super) fn due_at_ms(&self) -> Option<u64> {
        self.delayed_since_ms.map(|since_ms| since_ms + APPEND_DELAY_MS)
    }

    /// Passes the records on at the end of a round. Those that nothing waits for are delayed, to share the next sync.
    ///
    /// The node's log delays them itself, so that they can join the records of any shard. A group's records can only
    /// join later ones of that group, so they wait here.
    pub(super) fn flush_if_due(&mut self, now_ms: u64) {
        if self.is_urgent || self.due_at_ms().is_some_and(|due_ms| now_ms >= due_ms) {
            return self.flush();
        }
        if self.delayed.is_empty() {
            return;
        }
        // Records that the node's log delays count as unsynced.
        let waiting_bytes = self.delayed_bytes + if self.is_group() { 0 } else { self.unsynced_bytes };
        if waiting_bytes >= DELAYED_APPEND_BYTES_MAX {
            self.flush();
        } else if self.is_group() {
            self.delayed_since_ms.get_or_insert(now_ms);
        } else {
            self.flush_without_hurry();
        }
    }

    /// Passes the records to the node's log, which may delay them. They precede all records that it gets later.
    ///
    /// The transactions task writes to the same log, and must not pass these records. If a commit's acknowledgement of
    /// a message were in the log before the message itself, a replay would find nothing to settle, and then restore the
    /// message. The job would be delivered again although its result is stored.
    pub(super) fn flush_without_hurry(&mut self) {
        self.pass_on(LogHandle::append_later);
    }

    /// Has all records so far written at once.
    pub fn flush(&mut self) {
        self.is_urgent = false;
        self.pass_on(LogHandle::append);
    }

    fn pass_on(&mut self, append: impl FnOnce(&LogHandle, Vec<Append>)) {
        if !self.delayed.is_empty() {
            self.unsynced_bytes += self.delayed_bytes;
            self.unsynced.push_back((self.index, std::mem::take(&mut self.delayed_bytes)));
            self.delayed_since_ms = None;
        }
        match &mut self.sink {
            // Without new records, this still hurries those that the log delays.
            RecordSink::Log(log) if !self.unsynced.is_empty() => {
                append(log, std::mem::take(&mut self.delayed));
            }
            RecordSink::Log(_) => {}
            RecordSink::Group(records) => records.append(&mut self.delayed),
        }
    }

    /// For groups: takes the records to replicate.
    pub fn take_appends(&mut self) -> Vec<Append> {
        match &mut self.sink {
            RecordSink::Log(_) => Vec::new(),
            RecordSink::Group(records) => std::mem::take(records),
        }
    }

    /// For groups: returns the size of the records that [`Self::take_appends`] would take; `None` if there are none.
    pub fn flushed_bytes(&self) -> Option<usize> {
        let RecordSink::Group(records) = &self.sink else { return None };
        records.iter().map(|record| record.head.len() + record.body.len()).reduce(usize::saturating_add)
    }

    /// For groups: whether there are records to replicate.
    pub fn has_appends(&self) -> bool {
        !self.delayed.is_empty() || matches!(&self.sink, RecordSink::Group(records) if !records.is_empty())
    }

    /// Confirms messages when the log is synced up to `index`, or at once without one. Only publishers make the sync
    /// urgent.
    ///
    /// This is the promise of a confirm. A publisher forgets its message when it gets one, so after a confirm that
    /// preceded the sync, a power failure would leave no copy anywhere. A dead letter's source is a publisher in this
    /// sense: it settles the message when its ticket completes.
    #[inline]
    pub(super) fn confirm_at(&mut self, index: Option<u64>, reply_to: ReplyTo) {
        debug_assert!(
            index.is_none_or(|index| index <= self.index),
            "no record would ever cause this confirm"
        );
        match (reply_to, index.filter(|index| *index > self.synced)) {
            (ReplyTo::None, _) => {}
            (reply_to, None) => self.results.push((reply_to, true)),
            (reply_to, Some(index)) => {
                self.is_urgent |= matches!(reply_to, ReplyTo::Publisher(..));
                // The commit of a half message arrives here after its transfer, and so after later records.
                let at = self.unconfirmed.partition_point(|(earlier, _)| *earlier <= index);
                self.unconfirmed.insert(at, (index, reply_to));
            }
        }
    }

    pub(super) fn reject(&mut self, reply_to: ReplyTo) {
        self.results.push((reply_to, false));
    }

    /// Calls `then` when all records so far are synced.
    pub(super) fn when_synced(&mut self, then: impl FnOnce() + Send + 'static) {
        if self.index > self.synced {
            self.after_sync.push_back((self.index, Box::new(then)));
        } else {
            then();
        }
    }

    /// Syncs all records so far without a delay, then sends the response.
    pub(super) fn respond_when_synced(&mut self, reply_to: ReplyTo, response: QueueResponse) {
        self.hurry();
        self.when_synced(move || {
            reply_to.respond(response);
        });
    }

    /// The records up to this index are durable.
    pub fn synced(&mut self, index: u64) {
        self.synced = self.synced.max(index);
        debug_assert!(self.delayed.iter().all(|append| append.index > index), "this record was not written");
        debug_assert!(self.unsynced.iter().map(|(_, bytes)| bytes).sum::<usize>() == self.unsynced_bytes);
        debug_assert!(
            self.unconfirmed.iter().is_sorted_by_key(|(index, _)| index),
            "a confirm would be late"
        );
        self.unsynced_bytes -= take_up_to(&mut self.unsynced, self.synced).sum::<usize>();
        self.results.extend(take_up_to(&mut self.unconfirmed, self.synced).map(|reply_to| (reply_to, true)));
        take_up_to(&mut self.after_sync, self.synced).for_each(|then| then());
    }

    /// Confirms or rejects messages whose outcome is known.
    pub fn send_results(&mut self) {
        if !self.results.is_empty() {
            self.results.drain(..).for_each(|(reply_to, is_stored)| reply_to.complete(is_stored));
        }
    }
}

/// Removes the first entries as long as their index is at most `index`.
pub fn take_up_to<T>(entries: &mut VecDeque<(u64, T)>, index: u64) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || {
        entries.front().filter(|(at, _)| *at <= index)?;
        entries.pop_front().map(|(_, entry)| entry)
    })
}
