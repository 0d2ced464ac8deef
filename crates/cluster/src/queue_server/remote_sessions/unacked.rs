//! Unsettled deliveries of a session's consumers. Both ends of a session keep them.

use warren_broker::ids::QueueId;
use warren_broker::maps::Map;
use warren_broker::queue::{ConsumerId, SeqRange};
use warren_broker::seq_set::SeqSet;

/// Sequence numbers by queue and consumer.
#[derive(Debug, Default)]
pub(crate) struct UnackedDeliveries(Map<(QueueId, ConsumerId), SeqSet>);

impl UnackedDeliveries {
    pub(crate) fn add(&mut self, queue: QueueId, consumer: ConsumerId, seqs: impl Iterator<Item = u64>) {
        let numbers = self.0.entry((queue, consumer)).or_default();
        numbers.extend(seqs);
    }

    pub(super) fn add_ranges(&mut self, queue: QueueId, consumer: ConsumerId, ranges: &[SeqRange]) {
        self.0.entry((queue, consumer)).or_default().insert_ranges(ranges);
    }

    pub(crate) fn discard(&mut self, queue: QueueId, consumer: ConsumerId, ranges: &[SeqRange]) {
        // Deliveries of a home node are not recorded, and those that a leader has taken back are forgotten.
        let Some(numbers) = self.0.get_mut(&(queue, consumer)) else { return };
        numbers.remove_ranges(ranges, drop);
        if numbers.is_empty() {
            self.0.remove(&(queue, consumer));
        }
    }

    /// Removes ranges. Returns those that the consumer held, and the others.
    pub(super) fn remove(
        &mut self,
        queue: QueueId,
        consumer: ConsumerId,
        ranges: Vec<SeqRange>,
    ) -> (Vec<SeqRange>, Vec<SeqRange>) {
        let Some(numbers) = self.0.get_mut(&(queue, consumer)) else { return (Vec::new(), ranges) };
        let mut held = Vec::with_capacity(ranges.len());
        numbers.remove_ranges(&ranges, |range| held.push(range));
        if numbers.is_empty() {
            self.0.remove(&(queue, consumer));
        }
        let lengths = |ranges: &[SeqRange]| ranges.iter().map(|(_, count)| *count).sum::<u64>();
        if lengths(&held) == lengths(&ranges) {
            return (held, Vec::new());
        }
        let mut others = SeqSet::from(ranges);
        others.remove_ranges(&held, drop);
        (held, others.ranges())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns everything in a deterministic order.
    pub(crate) fn all(&self) -> Vec<((QueueId, ConsumerId), Vec<SeqRange>)> {
        let mut all: Vec<_> = self.0.iter().map(|(key, numbers)| (*key, numbers.ranges())).collect();
        all.sort_unstable_by_key(|(key, _)| *key);
        all
    }

    /// Removes and returns everything, in a deterministic order.
    pub(crate) fn take(&mut self) -> Vec<((QueueId, ConsumerId), Vec<SeqRange>)> {
        let all = self.all();
        self.0.clear();
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settled_deliveries_are_removed() {
        let mut unacked = UnackedDeliveries::default();
        unacked.add(QueueId(1), 5, 10..20);
        unacked.add(QueueId(1), 6, 20..21);
        assert_eq!(unacked.remove(QueueId(1), 5, vec![(10, 4), (18, 1)]), (vec![(10, 4), (18, 1)], vec![]));
        assert_eq!(unacked.remove(QueueId(1), 6, vec![(20, 1)]), (vec![(20, 1)], vec![]));
        assert_eq!(unacked.take(), [((QueueId(1), 5), vec![(14, 4), (19, 1)])]);
        assert_eq!(unacked.take(), []);
    }

    #[test]
    fn deliveries_of_other_consumers_are_returned_separately() {
        let mut unacked = UnackedDeliveries::default();
        unacked.add(QueueId(1), 5, 10..20);
        assert_eq!(unacked.remove(QueueId(1), 6, vec![(10, 2)]), (vec![], vec![(10, 2)]));
        assert_eq!(unacked.remove(QueueId(1), 5, vec![(8, 4)]), (vec![(10, 2)], vec![(8, 2)]));
        assert_eq!(unacked.remove(QueueId(1), 5, vec![(10, 20)]), (vec![(12, 8)], vec![(10, 2), (20, 10)]));
        assert!(unacked.is_empty());
    }
}
