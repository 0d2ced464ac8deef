//! Derives the states of messages after a restart or leader change.

use serde::{Deserialize, Serialize};

use super::MessageStates;
use super::high_water::Gate;
use crate::queue::store::{Change, Lane, Store, start_of_lane};
use crate::queue::{Options, SeqRange};
use crate::seq_set::SeqSet;

/// Three times as many messages as a queue can receive in a millisecond.
const SEQS_PER_MS: u64 = 1 << 15;
/// 2025-01-01, Unix milliseconds. 41 bits are enough for 69 years from this date.
const EPOCH_MS: u64 = 1_735_689_600_000;
const MS_SINCE_EPOCH_MAX: u64 = (1 << 41) - 1;

/// The messages that a queue may have delivered or sent to another queue. It logs this at a clean stop and before a planned
/// change of the leader, so that the others need no flag `redelivered`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivered {
    /// For each lane, the number from which no message was delivered or sent.
    below: Vec<u64>,
    /// The same, but including what an earlier leader may have sent before its crash.
    left_below: Vec<u64>,
    /// Messages below these numbers that were never delivered, because they have waited for their group or tenant.
    except: Vec<SeqRange>,
}

#[cfg(test)]
impl Delivered {
    pub(crate) fn below(&self) -> &[u64] {
        &self.below
    }
}

impl MessageStates {
    /// Returns the messages that may have left. `unsent` are the dead letters that still wait for their turn. At most
    /// `ranges_left` ranges of parked messages are listed, and subtracted from it; further ones count as delivered.
    pub(in crate::queue) fn delivered(&self, unsent: &SeqSet, ranges_left: &mut usize) -> Delivered {
        let below = |lane: &Lane| {
            let mut withheld = self.withheld.range(lane.base()..lane.next_seq());
            let sent_below =
                withheld.rfind(|seq| !unsent.contains(**seq, **seq + 1)).map_or(0, |seq| seq + 1);
            let marks = self.marks(lane);
            marks.cursor.max(marks.redelivered_below).max(sent_below)
        };
        // This leader knows about the messages behind its cursors. For the others, the previous one's knowledge still holds.
        let mut except = self.cursors.undelivered();
        self.lanes().iter().for_each(|lane| except.remove(lane.base(), self.marks(lane).cursor, drop));
        self.withheld.iter().for_each(|seq| except.remove(*seq, *seq + 1, drop));
        except
            .extend(self.requeued.iter().filter(|seq| !self.was_returned(*seq) && !self.may_have_left(*seq)));
        let mut except = except.ranges();
        except.truncate(*ranges_left);
        *ranges_left -= except.len();
        let below: Vec<_> = self.lanes().iter().map(below).collect();
        let left_below = below.iter().map(|mark| self.marks_at(*mark).left_below.max(*mark)).collect();
        Delivered { below, left_below, except }
    }

    /// All messages are ready, except those in a retry delay. `delivered` is known if the last leader has stopped cleanly.
    /// Otherwise any message below the high-water mark of its lane may have been delivered.
    pub(in crate::queue) fn new(
        store: Store,
        options: &Options,
        delivered: Option<&Delivered>,
        now_ms: u64,
    ) -> Self {
        let mut states = Self { ready: store.alive(), entered: store.alive(), store, ..Self::default() };
        states.set_limits(options);
        for index in 0..states.lanes().count() {
            let lane = states.lanes().get(index);
            let (base, end) = (lane.base(), lane.next_seq());
            let of_lane = |marks: &[u64]| marks.iter().copied().find(|mark| start_of_lane(*mark) == base);
            let logged = || states.store.high_water_marks().map(|marks| marks.delivered_below(base));
            let redelivered_below = delivered.and_then(|it| of_lane(&it.below)).or_else(logged);
            let left_below = delivered.and_then(|it| of_lane(&it.left_below));
            if lane.alive() > 0 {
                let marks = states.marks_mut(index);
                [marks.redelivered_below, marks.left_below] =
                    [redelivered_below, left_below].map(|below| below.map_or(end, |below| below.min(end)));
            }
        }
        states.gate = states.store.high_water_marks().filter(|_| !options.replicated).cloned().map(Gate::new);
        states.cursors.set_undelivered(delivered.map_or(&[], |it| &it.except));
        states.restore_retries(now_ms);
        for at in states.store.positions() {
            states.record_segment_due_times(at);
        }
        states
    }

    /// Lets all messages that may have left count as delivered.
    pub(in crate::queue) fn assume_delivered(&mut self) {
        for lane in 0..self.lanes().count() {
            let marks = self.marks_mut(lane);
            marks.redelivered_below = marks.left_below;
        }
    }

    /// Makes sure that new messages get higher numbers than all before the restart.
    ///
    /// The log does not contain the numbers of transient messages, but operators may have seen them. A job that names
    /// such a number would move or delete another message. The gap is larger than any run can use.
    pub(in crate::queue) fn skip_used_seqs(&mut self, now_ms: u64) {
        let since_ms = now_ms.wrapping_sub(EPOCH_MS) & MS_SINCE_EPOCH_MAX;
        self.store.record(&Change::SkipInAllLanes(since_ms * SEQS_PER_MS));
    }

    /// Makes the ready messages in `from..to` unacknowledged, and returns their numbers.
    ///
    /// The end of a retry delay is not logged. The former leader may have delivered a message whose delay is not over by
    /// this leader's clock, so such a message is taken too. Otherwise its consumer would get it a second time.
    pub(in crate::queue) fn recover_range(&mut self, from: u64, to: u64) -> Vec<u64> {
        self.move_cursor_to(from, to);
        let mut seqs = self.ready_in(from, to);
        seqs.iter().for_each(|seq| self.withdraw_ready(*seq));
        seqs.extend(self.withdraw_retries(from..to));
        seqs.sort_unstable();
        self.unacked += seqs.len() as u64;
        seqs
    }

    /// Moves the cursor of the lane that contains `first` up to `end`. Ready messages that it passes count as
    /// requeued.
    fn move_cursor_to(&mut self, first: u64, end: u64) {
        let lane = self.store.lanes().lane_of(first);
        let state = self.store.lanes().get(lane);
        let (mut from, end) = (self.marks(state).cursor, end.min(state.next_seq()));
        while let Some((_, seq)) = state.next_alive(from).filter(|(_, seq)| *seq < end) {
            if !self.withheld.contains(&seq) {
                self.requeued.insert(seq, !self.cursors.is_undelivered(seq));
            }
            self.watch.examine(seq);
            from = seq + 1;
        }
        let state = self.marks_mut(lane);
        state.cursor = state.cursor.max(end);
    }

    pub(in crate::queue) fn ready_in(&self, from: u64, to: u64) -> Vec<u64> {
        let end = to.min(self.lanes().containing(from).next_seq());
        (from..end).filter(|seq| self.is_ready(*seq)).collect()
    }
}
