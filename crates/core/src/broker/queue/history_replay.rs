//! History replay: a new binding of an `x-recent-history` exchange receives copies of all ready messages in
//! the exchange's internal queue. Internal queues have no priorities, so all messages are in the first lane.

use super::lanes::SegmentPosition;
use super::{Effect, Queue};

#[derive(Debug)]
pub(super) struct HistoryReplay {
    number: u64,
    /// Number of the next message to return.
    next: u64,
    /// Messages from this number on arrived after the request.
    end: u64,
}

impl Queue {
    pub(super) fn start_history_replay(&mut self, number: u64, effects: &mut Vec<Effect>) {
        self.history_replays.push_back(HistoryReplay {
            number,
            next: 0,
            end: self.messages.lanes.get(0).next_seq,
        });
        self.continue_history_replays(effects);
    }

    /// Returns the messages that are in memory, in order, and requests the next chunk.
    pub(super) fn continue_history_replays(&mut self, effects: &mut Vec<Effect>) {
        let mut replays = std::mem::take(&mut self.history_replays);
        replays.retain_mut(|replay| {
            let is_done = self.replay_history(replay, effects);
            if is_done {
                effects.push(Effect::HistoryReplayDone(replay.number));
            }
            !is_done
        });
        self.history_replays = replays;
    }

    fn replay_history(&mut self, replay: &mut HistoryReplay, effects: &mut Vec<Effect>) -> bool {
        let next = |queue: &Self, from| queue.messages.lanes.get(0).next_alive(from);
        while let Some((index, seq)) = next(self, replay.next).filter(|(_, seq)| *seq < replay.end) {
            let at = SegmentPosition { lane: 0, index };
            if !self.ensure_hot(at, effects) {
                return false;
            }
            let record = self.messages.get(at).and_then(|segment| segment.share_record(seq));
            effects.extend(record.map(|record| Effect::HistoryMessage(replay.number, record)));
            replay.next = seq + 1;
        }
        true
    }
}
