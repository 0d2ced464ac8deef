//! Replays the messages kept by a recent-history exchange to a new binding.

use std::sync::Arc;

use warren_core::broker::batch::{self, Message};
use warren_core::broker::ids::QueueId;
use warren_core::broker::maps::Map;
use warren_core::broker::topology::{QueueEntry, ReplayTarget};

use super::dead_letters::Transfers;
use super::{Slot, transfer_routing};
use crate::base::inputs::ShardInput;
use crate::base::mailbox::Mailbox;
use crate::base::requests::{QueueResponse, ReplyTo};
use crate::base::resources::storage_accounts::Account;
use crate::base::shared::Shared;
use crate::base::ticket::{Origin, Ticket};

/// Replays in progress, by number.
#[derive(Default)]
pub(super) struct HistoryReplays {
    last_number: u64,
    replays: Map<u64, HistoryReplay>,
}

struct HistoryReplay {
    history: Arc<QueueEntry>,
    account: Arc<Account>,
    target: ReplayTarget,
    is_repeated: bool,
    reply_to: ReplyTo,
    /// For all messages together. The end of the history counts as one more target.
    ticket: Arc<Ticket>,
}

impl HistoryReplays {
    /// Returns the number of the replay.
    pub(super) fn begin(
        &mut self,
        history: &Slot,
        target: ReplayTarget,
        is_repeated: bool,
        reply_to: ReplyTo,
        shard: &Arc<Mailbox<ShardInput>>,
    ) -> u64 {
        self.last_number += 1;
        let ticket = Ticket::new(shard, Origin::HistoryReplay(self.last_number));
        self.replays.insert(
            self.last_number,
            HistoryReplay {
                history: Arc::clone(&history.entry),
                account: Arc::clone(&history.meter.account),
                target,
                is_repeated,
                reply_to,
                ticket,
            },
        );
        self.last_number
    }

    /// Transfers one message of the history.
    pub(super) fn transfer(
        &self,
        number: u64,
        record: &[u8],
        shared: &Shared,
        transfers: &mut Transfers,
        now_ms: u64,
    ) {
        let Some((replay, (message, _))) = self.replays.get(&number).zip(batch::read(record)) else { return };
        // Each new binding copies the history, so a client could fill the disk without a publish.
        if replay.account.room_bytes() == 0 {
            return;
        }
        let message = Message {
            enqueued_ms: now_ms,
            may_be_duplicate: message.may_be_duplicate || replay.is_repeated,
            ..message
        };
        let mut targets = Vec::new();
        match &replay.target {
            ReplayTarget::Queue(id) => {
                targets.extend(shared.topology().queue_by_id(*id).map(|queue| queue.target()));
            }
            // A kept message has already been delayed. If the exchange was deleted, there are no targets.
            ReplayTarget::Exchange(name) => drop(transfer_routing::route(
                &shared.config,
                &shared.current_topology,
                &replay.history.vhost,
                name,
                &message,
                true,
                &mut targets,
            )),
        }
        // On a single node, mailboxes keep later messages behind the history. Waiting would delay all declarations.
        let ticket = shared.cluster.is_some().then_some(&replay.ticket);
        ticket.inspect(|ticket| ticket.split_target(targets.len() + 1));
        transfers.add(&targets, &message, batch::copies(record), ticket);
    }

    /// No more messages follow.
    pub(super) fn finish(&self, number: u64) {
        if let Some(replay) = self.replays.get(&number) {
            replay.ticket.target_done();
        }
    }

    /// The targets have all messages.
    pub(super) fn respond(&mut self, number: u64) {
        if let Some(replay) = self.replays.remove(&number) {
            replay.reply_to.respond(QueueResponse::Done);
        }
    }

    /// The exchange with this internal queue was deleted.
    pub(super) fn forget(&mut self, history: QueueId) {
        self.replays.retain(|_, replay| replay.history.id != history);
    }
}
