//! How far the leader has come in each lane.

use super::MessageStates;
use crate::queue::SeqRange;
use crate::queue::store::{Lane, SegmentPosition};
use crate::seq_set::SeqSet;

#[derive(Clone, Copy, Debug)]
pub(in crate::queue) struct LaneMarks {
    /// First message number that this leader has neither delivered nor passed.
    pub(in crate::queue) cursor: u64,
    /// Messages below this number may have been delivered before a restart or leader change.
    pub(in crate::queue) redelivered_below: u64,
    /// Messages below this number may have been delivered before that, or sent to another queue. A job or a length limit
    /// sends them without raising a high-water mark.
    pub(super) left_below: u64,
    /// Bodies below this number are not yet included in the byte count, because the limit for bytes is newer than the
    /// messages.
    pub(super) uncounted_below: u64,
}

impl LaneMarks {
    fn at_start(base: u64) -> Self {
        Self { cursor: base, redelivered_below: base, left_below: base, uncounted_below: 0 }
    }
}

#[derive(Debug, Default)]
pub(super) struct Cursors {
    /// Sorted by the base of the lane. An entry outlives its lane, which continues with higher numbers if it is used again.
    lanes: Box<[(u64, LaneMarks)]>,
    /// Messages that no earlier leader has delivered, although they are below `redelivered_below` of their lane.
    undelivered: Option<Box<SeqSet>>,
}

impl Cursors {
    #[inline]
    fn find(&self, base: u64) -> Result<usize, usize> {
        match *self.lanes {
            [(first, _), ..] if first == base => Ok(0),
            _ => self.lanes.binary_search_by_key(&base, |(base, _)| *base),
        }
    }

    pub(super) fn undelivered(&self) -> SeqSet {
        self.undelivered.as_deref().cloned().unwrap_or_default()
    }

    pub(super) fn set_undelivered(&mut self, ranges: &[SeqRange]) {
        self.undelivered = (!ranges.is_empty()).then(|| Box::new(ranges.to_vec().into()));
    }

    #[inline]
    pub(super) fn is_undelivered(&self, seq: u64) -> bool {
        self.undelivered.as_ref().is_some_and(|seqs| seqs.contains(seq, seq + 1))
    }
}

impl MessageStates {
    #[inline]
    pub(in crate::queue) fn marks(&self, lane: &Lane) -> LaneMarks {
        self.cursors
            .find(lane.base())
            .map_or_else(|_| LaneMarks::at_start(lane.base()), |at| self.cursors.lanes[at].1)
    }

    /// Returns the marks of the lane that contains a message.
    #[inline]
    pub(in crate::queue) fn marks_at(&self, seq: u64) -> LaneMarks {
        self.marks(self.lanes().containing(seq))
    }

    #[inline]
    pub(in crate::queue) fn marks_of(&self, lane: usize) -> LaneMarks {
        self.marks(self.lanes().get(lane))
    }

    #[inline]
    pub(super) fn marks_mut(&mut self, lane: usize) -> &mut LaneMarks {
        let base = self.lanes().get(lane).base();
        let at = self.cursors.find(base).unwrap_or_else(|at| {
            let (before, after) = self.cursors.lanes.split_at(at);
            self.cursors.lanes = [before, &[(base, LaneMarks::at_start(base))], after].concat().into();
            at
        });
        &mut self.cursors.lanes[at].1
    }

    /// Returns the first number in a message's lane that was never delivered.
    #[inline]
    pub(in crate::queue) fn cursor(&self, seq: u64) -> u64 {
        self.marks_at(seq).cursor
    }

    /// Returns the first message of a lane that the cursor has not passed, and its segment. It may be withheld.
    #[inline]
    pub(in crate::queue) fn first_undelivered(&self, lane: usize) -> Option<(SegmentPosition, u64)> {
        let state = self.lanes().get(lane);
        let cursor = Some(self.marks(state).cursor).filter(|cursor| *cursor < state.next_seq())?;
        state.next_alive(cursor).map(|(index, seq)| (SegmentPosition { lane, index }, seq))
    }

    /// Whether a consumer or another queue may have got a message before a restart or leader change.
    #[inline]
    pub(in crate::queue) fn may_have_left(&self, seq: u64) -> bool {
        seq < self.marks_at(seq).left_below && !self.cursors.is_undelivered(seq)
    }

    /// Whether a consumer may have got a message before a restart or leader change.
    #[inline]
    pub(in crate::queue) fn may_have_been_delivered(&self, seq: u64) -> bool {
        seq < self.marks_at(seq).redelivered_below && !self.cursors.is_undelivered(seq)
    }

    /// Lets a present message, and those before it in its lane, count as delivered before.
    pub(in crate::queue) fn mark_redelivered_up_to(&mut self, seq: u64) {
        if let Some(seqs) = &mut self.cursors.undelivered {
            seqs.remove(seq, seq + 1, drop);
        }
        let lane = self.lanes().lane_of(seq);
        let marks = self.marks_mut(lane);
        marks.redelivered_below = marks.redelivered_below.max(seq + 1);
        marks.left_below = marks.left_below.max(seq + 1);
    }
}
