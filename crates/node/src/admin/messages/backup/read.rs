//! Reads pages for a backup on the node that leads the queue.
//!
//! A *turn* reads a queue up to the last message that it had at the turn's first page. Message numbers are the same on
//! all replicas and after a restart, so a [`ReadPosition`] is valid for the next leader too.
//!
//! The queues of exchanges need more. A half message gets a new number at each check, and a delayed message when it is
//! rescheduled. One that has not been read yet would jump beyond the end of the turn, and be missing although it never
//! left. So their turn continues to the present end of the queue, but takes only such copies from there, which still
//! have their arrival time. The caller drops those that it has already. The test is
//! `backup::half_messages_that_are_checked_meanwhile_are_saved_once`.

use std::iter::once;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_core::broker::ids::QueueId;
use warren_core::broker::queue::{BrowseRequest, first_before_ends, is_before_ends};
use warren_core::broker::{batch, named};

use crate::admin::messages::found_message::{decode_bytes, encode_bytes};
use crate::admin::messages::pages::{FIRST_PAGE, MessagePages};
use crate::admin::messages::queue_access::{AccessError, QueueAccess};
use crate::base::clock::Clock;
use crate::base::containment::QueueStop;
use crate::base::shared::Shared;

/// A page ends at this size. A larger message has a page of its own.
const PAGE_BYTES: usize = 2 << 20;
/// A page ends after this time even if it is empty.
const PAGE_TIME_MS: u64 = 500;
/// Large messages travel between nodes in parts of this size. As one JSON text they would need several times their size
/// in memory, and miss the timeout of the request.
pub(crate) const PART_BYTES: usize = 8 << 20;
/// Number of messages that the queue of an exchange lists at once. It exceeds what a shard enqueues in one round, so that
/// a turn reaches the end of that queue under load.
const EXCHANGE_MESSAGES_MAX: usize = 8192;
/// The clock of the node that has received a message may be ahead by this much.
const CLOCK_DIFFERENCE_MS: u64 = 1000;

/// How far a backup has read a queue.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReadPosition {
    /// The numbers mean nothing in another queue of the same name.
    queue: QueueId,
    /// Number of the first message that is not read.
    from: u64,
    /// `None` before a turn.
    turn: Option<Turn>,
    has_finished_turn: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Turn {
    /// For each lane, the next number at the first page.
    end_seqs: Vec<u64>,
    began_ms: u64,
}

impl ReadPosition {
    pub(crate) fn start_of(queue: QueueId) -> Self {
        Self { queue, from: 0, turn: None, has_finished_turn: false }
    }

    pub(crate) fn queue(&self) -> QueueId {
        self.queue
    }

    /// Whether the turn has further pages. Otherwise the next request begins a turn for the messages since then.
    #[must_use]
    pub fn is_in_turn(&self) -> bool {
        self.turn.is_some()
    }

    pub(crate) fn has_finished_turn(&self) -> bool {
        self.has_finished_turn
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum ReadRequest {
    /// The records from this position on, cut after `bytes_max`. That must not be less than [`PART_BYTES`].
    Page { position: ReadPosition, bytes_max: usize },
    /// The next part of a record that was cut.
    Part { queue: QueueId, seq: u64, start: usize },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct RecordPage {
    /// The number of each record. Empty if the message whose part was requested has left.
    pub(crate) seqs: Vec<u64>,
    #[serde(serialize_with = "encode_bytes", deserialize_with = "decode_bytes")]
    pub(crate) records: Bytes,
    /// The bytes that were cut from the only record.
    pub(crate) missing_bytes: usize,
    /// The position after a page.
    pub(crate) next: Option<ReadPosition>,
}

impl RecordPage {
    fn of_part(seq: u64, record: &Bytes, start: usize, bytes_max: usize) -> Self {
        let end = start.saturating_add(bytes_max).min(record.len());
        let records = record.slice(start.min(end)..end);
        Self { seqs: vec![seq], records, missing_bytes: record.len() - end, next: None }
    }
}

/// # Errors
/// If the queue is no longer led by this node, or has a message that cannot be read.
pub(crate) async fn read(
    shared: &Shared,
    queue: QueueAccess,
    request: ReadRequest,
) -> Result<RecordPage, String> {
    // After a panic the queue's memory may lack messages that only a restart finds again.
    if shared.stopped_parts.queue(queue.entry.id) == Some(QueueStop::Broken) {
        return Err("it has stopped after an internal error: restart its node".to_owned());
    }
    match request {
        ReadRequest::Page { position, bytes_max } if position.queue == queue.entry.id => {
            read_page(&shared.clock, queue, position, bytes_max).await
        }
        ReadRequest::Part { queue: id, seq, start } if id == queue.entry.id => {
            let mut pages = MessagePages::new(queue, FIRST_PAGE);
            let found = pages.next(Some(&[seq])).await?.unwrap_or_default();
            check_readable(&pages)?;
            let part = found.first().map(|found| RecordPage::of_part(seq, &found.record, start, PART_BYTES));
            Ok(part.unwrap_or_default())
        }
        ReadRequest::Page { .. } | ReadRequest::Part { .. } => Err(AccessError::Deleted.into()),
    }
}

async fn read_page(
    clock: &Clock,
    queue: QueueAccess,
    mut position: ReadPosition,
    bytes_max: usize,
) -> Result<RecordPage, String> {
    let (now_ms, is_exchange) = (clock.now_ms(), queue.entry.delay_queue_of.is_some());
    let messages_max = if is_exchange { EXCHANGE_MESSAGES_MAX } else { FIRST_PAGE.messages_max };
    let request = BrowseRequest { from: position.from, messages_max, ..FIRST_PAGE };
    let mut pages = MessagePages::new(queue, request);
    // Small records are copied, because each would keep its whole chunk in memory.
    let (mut seqs, mut records) = (Vec::new(), Vec::new());
    'page: loop {
        let gone_before = pages.gone_count();
        let found = pages.next(None).await?.unwrap_or_default();
        check_readable(&pages)?;
        let turn = position
            .turn
            .get_or_insert_with(|| Turn { end_seqs: pages.end_seqs().to_vec(), began_ms: now_ms });
        for message in found {
            if is_before_ends(message.seq, &turn.end_seqs) || is_exchange && turn.may_be_copy(&message.record)
            {
                if !seqs.is_empty() && records.len() + message.record.len() > PAGE_BYTES {
                    position.from = message.seq;
                    break 'page;
                }
                if message.record.len() > PAGE_BYTES {
                    let next = Some(ReadPosition { from: message.seq + 1, ..position });
                    return Ok(RecordPage {
                        next,
                        ..RecordPage::of_part(message.seq, &message.record, 0, bytes_max)
                    });
                }
                seqs.push(message.seq);
                records.extend_from_slice(&message.record);
            }
            position.from = message.seq + 1;
        }
        let next = match pages.position() {
            next if !is_exchange => first_before_ends(next, &turn.end_seqs),
            // A message that has left since the queue listed it may have a copy after this page.
            u64::MAX => (pages.gone_count() > gone_before).then_some(position.from),
            next => Some(next),
        };
        let Some(next) = next else {
            let from = turn.end_seqs.iter().copied().max().unwrap_or_default();
            position = ReadPosition { from, turn: None, has_finished_turn: true, ..position };
            break;
        };
        position.from = next;
        if clock.now_ms() >= now_ms + PAGE_TIME_MS {
            break;
        }
        pages.rewind_to(once(next));
    }
    Ok(RecordPage { seqs, records: records.into(), missing_bytes: 0, next: Some(position) })
}

impl Turn {
    /// Whether a record after the end of the turn may be a message that had a lower number when the turn began.
    fn may_be_copy(&self, record: &[u8]) -> bool {
        batch::read(record).is_some_and(|(message, _)| {
            message.enqueued_ms <= self.began_ms.saturating_add(CLOCK_DIFFERENCE_MS)
                && named::id_of(&message).is_some()
        })
    }
}

/// A search skips messages that cannot be read. A backup must not, because its success says that it has them all.
fn check_readable(pages: &MessagePages) -> Result<(), String> {
    match pages.first_unreadable() {
        Some(seq) => {
            Err(format!("message {seq} cannot be read from the disk; see the log of the queue's node"))
        }
        None => Ok(()),
    }
}
