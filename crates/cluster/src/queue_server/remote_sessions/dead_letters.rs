//! Dead letters of a session that are not durable yet.
//!
//! A dead letter that a queue stores is in the log together with the progress of the session, so a repeated
//! request only gets a response. A dead letter that a full queue rejects is dead-lettered again without a log
//! record. The progress then contains its position in the batch, and a repeated request sends it again.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::batch::{self, Batch};
use warren_node::base::inputs::ShardInput;
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::ReplyTo;
use warren_node::base::ticket::{Origin, Ticket};

use super::table::BatchRanges;

/// Requests with dead letters, by number.
#[derive(Debug)]
pub(super) struct SessionDeadLetters {
    /// Receives a notice for each dead letter that has arrived.
    pub(super) mailbox: Arc<Mailbox<ShardInput>>,
    pending: BTreeMap<u64, Vec<(u32, Arc<Ticket>)>>,
}

impl SessionDeadLetters {
    pub(super) fn new() -> Self {
        Self { mailbox: Arc::new(Mailbox::new(usize::MAX)), pending: BTreeMap::new() }
    }

    /// Starts a request. Its messages have consecutive numbers from `first` and these positions in the batch.
    /// Returns the reply channel for the shard.
    pub(super) fn begin(
        &mut self,
        number: u64,
        first: u64,
        positions: impl Iterator<Item = u32>,
        is_at_least_once: bool,
    ) -> ReplyTo {
        let ticket = |(message, position)| {
            (position, Ticket::with_sender(&self.mailbox, Origin::Task(message), None, is_at_least_once))
        };
        let tickets: Vec<_> = (first..).zip(positions).map(ticket).collect();
        let reply_to = ReplyTo::Tickets(tickets.iter().map(|(_, ticket)| Some(Arc::clone(ticket))).collect());
        self.pending.insert(number, tickets);
        reply_to
    }

    /// Returns the positions of rejected messages for each pending request.
    pub(super) fn rejected(&self) -> impl Iterator<Item = (u64, BatchRanges)> {
        self.pending.iter().map(|(number, tickets)| {
            let was_rejected = |(_, ticket): &&(u32, Arc<Ticket>)| ticket.has_missed_target();
            (*number, tickets.iter().filter(was_rejected).map(|(position, _)| (*position, 1)).collect())
        })
    }

    /// Ends a request whose tickets are complete. Returns the positions of the dead letters that no queue has stored,
    /// which their sources must take back; `None` if the request had no dead letters.
    pub(super) fn end(&mut self, number: u64) -> Option<BatchRanges> {
        let refused = self.pending.remove(&number)?.into_iter().filter(|(_, ticket)| ticket.is_refused());
        Some(refused.map(|(position, _)| (position, 1)).collect())
    }

    /// Drops all pending requests.
    pub(super) fn forget(&mut self) {
        self.pending.clear();
    }
}

/// Returns the messages at these positions of a batch.
pub(super) fn select(batch: &Batch, positions: &[u32]) -> Batch {
    let (mut all, mut records, mut persistent) = (&batch.records[..], Vec::new(), 0);
    let mut position = 0;
    while let Some(record) = batch::summarize(all) {
        let (one, rest) = all.split_at(record.length.min(all.len()));
        if positions.contains(&position) {
            records.extend_from_slice(one);
            persistent += u32::from(batch::read(one).is_some_and(|(message, _)| message.persistent));
        }
        (all, position) = (rest, position + 1);
    }
    let count = u32::try_from(positions.len()).unwrap_or(u32::MAX);
    Batch::new(records, count.min(position), persistent)
}
