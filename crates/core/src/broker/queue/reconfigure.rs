//! Changes of queue options at runtime. Large amounts of work are done in steps, so that other queues of the
//! shard are not delayed.

use super::expiry::DEAD_LETTERS_IN_FLIGHT_MAX;
use super::lanes::SegmentPosition;
use super::limits::Limits;
use super::{Effect, Options, Queue};

/// Maximum number of messages that one command expires, counts or drops in addition to its own. This takes a
/// fraction of a millisecond.
pub(super) const MESSAGES_PER_STEP: u64 = if crate::HAS_SMALL_LIMITS { 80 } else { 4096 };

impl Queue {
    /// Applies new options, for example from a policy. New limits are enforced in steps.
    pub(super) fn change_options(&mut self, options: Options, now_ms: u64) {
        if options.expires_ms != self.options.expires_ms {
            self.last_used_ms = now_ms;
        }
        let (was_counted, ready_bytes) = (self.limits.counts_bytes(), self.limits.ready_bytes);
        self.limits = Limits::new(&options);
        if was_counted && self.limits.counts_bytes() {
            self.limits.ready_bytes = ready_bytes;
        } else {
            let is_counted = !self.limits.counts_bytes();
            for lane in self.messages.lanes.iter_mut() {
                lane.uncounted_below = if is_counted { 0 } else { lane.next_seq };
            }
        }
        self.is_enforcing_limits = true;
        self.resize_id_cache(&options);
        self.messages.lanes.set_keep_idle(options.replicated);
        self.options = options;
        self.configure_features(now_ms);
    }

    /// Performs one step towards the new limits. It may also drop as many messages as have just arrived, so
    /// that publishers cannot outpace it.
    pub(super) fn enforce_limits(&mut self, arrived: u64, effects: &mut Vec<Effect>) {
        self.count_older_bodies(effects);
        if !self.is_waiting_for_dead_letters() {
            self.drop_excess(MESSAGES_PER_STEP + arrived, effects);
        }
        let is_counted = self.next_uncounted().is_none();
        if is_counted {
            self.messages.lanes.iter_mut().for_each(|lane| lane.uncounted_below = 0);
        }
        self.is_enforcing_limits = !is_counted || self.has_excess();
    }

    /// Whether messages must be dropped now. Messages in a retry delay cannot be dropped before it ends.
    fn has_excess(&self) -> bool {
        self.ready > 0 && self.limits.must_drop(self.limited_count())
    }

    /// Whether publishers should wait, because messages above a limit arrive faster than they can be dead-lettered.
    #[must_use]
    pub fn is_outpaced(&self) -> bool {
        self.is_enforcing_limits && self.options.dead_letters && self.has_excess()
    }

    /// Whether another step is possible without waiting for a chunk or for dead letters in flight.
    pub(super) fn can_enforce_limits(&self) -> bool {
        if self.has_excess() {
            return !self.is_waiting_for_dead_letters();
        }
        let segment = self.next_uncounted().and_then(|at| self.messages.get(at));
        segment.is_some_and(|segment| !segment.is_loading)
    }

    /// Whether new dead letters must wait because too many are in flight.
    pub(super) fn is_waiting_for_dead_letters(&self) -> bool {
        self.has_many_dead_letters() || !self.may_send_dead_letters() || self.features.are_checks_paused
    }

    /// Whether the maximum number of dead letters is in flight. Further messages above a limit then stay ready, where
    /// they can leave memory.
    pub(super) fn has_many_dead_letters(&self) -> bool {
        self.options.dead_letters && self.dead_letter_count() >= DEAD_LETTERS_IN_FLIGHT_MAX as u64
    }

    /// Counts bodies that are older than the limit of bytes, starting with those delivered last. Once they
    /// exceed the limit, all messages before them must be dropped and need not be counted or loaded.
    fn count_older_bodies(&mut self, effects: &mut Vec<Effect>) {
        let mut left = MESSAGES_PER_STEP;
        while left > 0 && !self.has_excess() {
            let Some(at) = self.next_uncounted() else { return };
            let is_measured = self.messages.get(at).is_some_and(|segment| segment.knows_body_lengths());
            if !is_measured {
                self.ensure_hot(at, effects);
                return;
            }
            left = self.count_bodies_in(at, left);
        }
    }

    /// Counts bodies in one segment. Returns how many more messages this step may count.
    fn count_bodies_in(&mut self, at: SegmentPosition, left: u64) -> u64 {
        let Some(segment) = self.messages.get(at) else { return 0 };
        let end = self.messages.lanes.get(at.lane).uncounted_below.min(segment.end());
        let from = end.saturating_sub(left).max(segment.first);
        let counted = (from..end).filter(|seq| self.is_ready(*seq) || self.retries.contains(*seq));
        let bytes: u64 = counted.map(|seq| segment.body_length(seq)).sum();
        self.limits.ready_bytes += bytes;
        self.messages.lanes.get_mut(at.lane).uncounted_below = from;
        left - (end - from)
    }

    /// Returns the last segment, in the order of delivery, with bodies that are not counted yet.
    fn next_uncounted(&self) -> Option<SegmentPosition> {
        let lanes = &self.messages.lanes;
        (0..lanes.count()).rev().find_map(|lane| {
            let state = lanes.get(lane);
            let below = state.uncounted_below;
            // The last segment of a lane may be empty.
            let has_uncounted = |index: &usize| {
                state.segments.get(*index).is_some_and(|segment| segment.first < below && segment.span > 0)
            };
            let index = (0..=state.position_from(below)).rev().find(has_uncounted)?;
            Some(SegmentPosition { lane, index })
        })
    }
}
