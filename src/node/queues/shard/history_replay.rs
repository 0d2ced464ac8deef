//! Replays the messages kept by a recent-history exchange to a new binding.

use tokio::sync::oneshot;

use super::Shard;
use super::inputs::send_reply;
use crate::broker::batch::{self, Message};
use crate::broker::ids::QueueId;
use crate::broker::queue::QueueCommand;
use crate::broker::topology::{ReplayTarget, RouteQuery, remove_repeated_keys};
use crate::protocol::properties::Properties;
use crate::protocol::table;

/// A replay in progress.
pub(super) struct HistoryReplay {
    number: u64,
    internal_queue: QueueId,
    destination: ReplayTarget,
    reply: oneshot::Sender<()>,
}

impl Shard {
    pub(super) fn replay_history(
        &mut self,
        internal_queue: QueueId,
        destination: ReplayTarget,
        reply: oneshot::Sender<()>,
        now_ms: u64,
    ) {
        self.last_history_replay += 1;
        let number = self.last_history_replay;
        self.history_replays.push(HistoryReplay { number, internal_queue, destination, reply });
        if self.apply(internal_queue, QueueCommand::ReplayHistory(number), now_ms).is_none() {
            self.drop_history_replays(internal_queue);
        }
    }

    /// Transfers one message of the history.
    pub(super) fn replay_message(&mut self, number: u64, record: &[u8], now_ms: u64) {
        let Some(replay) = self.history_replays.iter().find(|replay| replay.number == number) else { return };
        let Some((message, _)) = batch::read(record) else { return };
        let message = Message { enqueued_ms: now_ms, ..message };
        let mut targets = Vec::new();
        match &replay.destination {
            ReplayTarget::Queue(target) => targets.push(*target),
            ReplayTarget::Exchange { vhost, name } => {
                let properties = Properties::parse(message.header).unwrap_or_default();
                let cc = properties.headers.and_then(|headers| table::find(headers, b"CC"));
                let keys = cc.iter().flat_map(|cc| cc.items()).filter(|(kind, _)| *kind == b'S');
                let keys = keys.filter_map(|(_, key)| std::str::from_utf8(key.get(4..)?).ok());
                let routing_key = std::str::from_utf8(message.routing_key).unwrap_or_default();
                let mut keys: Vec<_> = std::iter::once(routing_key).chain(keys).collect();
                remove_repeated_keys(&mut keys);
                let properties = Some(&properties);
                let query = RouteQuery {
                    vhost,
                    exchange: name,
                    keys: &keys,
                    properties,
                    allow_internal: true,
                    // A kept message has already been delayed, if it asked for a delay.
                    is_delay_over: true,
                    steps_max: self.shared.config.limits.routing_steps_max,
                };
                // If the exchange was deleted, there are no targets.
                let _ = self.shared.topology().route(&query, &mut targets);
            }
        }
        self.transfers.add(&targets, &message, batch::copies(record), None);
    }

    /// Completes a replay. Messages published from now on follow the history.
    pub(super) fn finish_history_replay(&mut self, number: u64) {
        let Some(position) = self.history_replays.iter().position(|replay| replay.number == number) else {
            return;
        };
        let replay = self.history_replays.remove(position);
        self.send_transfers();
        send_reply(replay.reply, ());
    }

    /// The exchange was deleted.
    pub(super) fn drop_history_replays(&mut self, internal_queue: QueueId) {
        self.history_replays.retain(|replay| replay.internal_queue != internal_queue);
    }
}
