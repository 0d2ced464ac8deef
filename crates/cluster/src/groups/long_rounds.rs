//! Keeps the leaders of a node in office while a group copies many megabytes, or takes very many messages at once.
//!
//! A commit of 60 MB is copied several times within one round. On a busy machine, that takes longer than the election timeout,
//! and meanwhile neither this group nor the other tasks of its thread send heartbeats. The followers would elect new leaders
//! for all groups of the node. The request would then be repeated on the next leader, which would fall in the same way.
//!
//! So such rounds give their thread's other tasks to another thread, and a task sends the group's heartbeats.

use std::time::Duration;

use tokio::time::sleep;
use warren_platform::task;

use super::GroupTask;
use crate::inputs::GroupInput;
use crate::peer::PeerMessage;

/// After an input of this size, the rounds of the next [`LONG_ROUNDS_MS`] may be long: they execute, replicate and store it.
const LARGE_INPUT_BYTES: usize = 8 << 20;
/// The same after this number of messages in one round. With message groups, each takes some microseconds.
const MANY_MESSAGES: u64 = 32 * 1024;
const LONG_ROUNDS_MS: u64 = 10_000;

impl GroupTask {
    pub(super) fn note_input_size(&mut self, bytes: usize) {
        if bytes >= LARGE_INPUT_BYTES {
            self.long_rounds_until_ms = self.now_ms + LONG_ROUNDS_MS;
        }
    }

    /// Counts all inputs of a round together, because a new leader gets every request in flight at once.
    pub(super) fn note_message_count(&mut self, inputs: &[GroupInput]) {
        let count =
            |input: &GroupInput| if let GroupInput::Requests(it) = input { it.message_count() } else { 0 };
        if inputs.iter().map(count).sum::<u64>() >= MANY_MESSAGES {
            self.long_rounds_until_ms = self.now_ms + LONG_ROUNDS_MS;
        }
    }

    /// Runs `work` while another task sends heartbeats. These end in time, so that a round that hangs is a failure of the leader.
    #[cold]
    #[expect(clippy::disallowed_methods, reason = "the task ends with the round")]
    pub(super) fn with_heartbeats(&mut self, work: impl FnOnce(&mut Self)) {
        let (heartbeats, peers) =
            (self.raft.group.idle_heartbeats(), std::sync::Arc::clone(&self.cluster.peers));
        let (group, tick_ms) = (self.raft.number(), self.raft.tick_ms());
        let sender = task::spawn(async move {
            for _ in 0..LONG_ROUNDS_MS / tick_ms {
                sleep(Duration::from_millis(tick_ms)).await;
                for (to, heartbeat) in &heartbeats {
                    peers.send(*to, PeerMessage::Raft(group, vec![heartbeat.clone()]));
                }
            }
        });
        task::block_in_place(|| work(self));
        sender.abort();
    }
}
