//! History replay: a new binding of an `x-recent-history` exchange receives copies of all ready messages in
//! the exchange's internal queue. Internal queues have no priorities, so all messages are in the first lane.

use super::Effect;
use super::states::MessageStates;
use super::store::SegmentPosition;

/// The oldest request first.
#[derive(Debug, Default)]
pub(super) struct HistoryReplays(Vec<HistoryReplay>);

#[derive(Debug)]
struct HistoryReplay {
    number: u64,
    /// Number of the next message to return.
    next: u64,
    /// Messages from this number on arrived after the request.
    end: u64,
}

impl HistoryReplays {
    pub(super) fn start(&mut self, states: &mut MessageStates, number: u64, effects: &mut Vec<Effect>) {
        self.0.push(HistoryReplay { number, next: 0, end: states.lanes().get(0).next_seq() });
        self.advance(states, effects);
    }

    /// Returns the messages that are in memory, in order, and requests the next chunk.
    #[inline]
    pub(super) fn advance(&mut self, states: &mut MessageStates, effects: &mut Vec<Effect>) {
        self.0.retain_mut(|replay| !replay.advance(states, effects));
    }
}

impl HistoryReplay {
    /// Returns whether the replay is complete.
    fn advance(&mut self, states: &mut MessageStates, effects: &mut Vec<Effect>) -> bool {
        while let Some((index, seq)) =
            states.lanes().get(0).next_alive(self.next).filter(|(_, seq)| *seq < self.end)
        {
            let at = SegmentPosition { lane: 0, index };
            if !states.ensure_hot(at, effects) {
                return false;
            }
            let record = states.store.get(at).and_then(|segment| segment.share_record(seq));
            effects.extend(record.map(|record| Effect::HistoryMessage(self.number, record)));
            self.next = seq + 1;
        }
        effects.push(Effect::HistoryReplayDone(self.number));
        true
    }
}
