//! Records which messages were received, with one bit per sequence number and stream.

use std::collections::HashMap;

/// Larger sequence numbers are never sent.
const SEQUENCE_MAX: u32 = 1 << 30;
const UNKNOWN: u32 = u32::MAX;

/// The messages that one consumer received from one queue. A stream is a numbered sequence of messages from
/// one producer.
#[derive(Default)]
pub(crate) struct Ledger {
    /// Index in `tracks` by stream.
    track_indexes: Vec<u32>,
    tracks: Vec<Track>,
    damaged: u64,
    duplicated: u64,
    out_of_order: u64,
}

struct Track {
    stream: u32,
    /// One more than the highest sequence number so far.
    next: u32,
    seen: Bits,
}

impl Ledger {
    /// Records a received message.
    pub(crate) fn note(&mut self, stream: u32, sequence: u32) {
        let index = match self.track_indexes.get(stream as usize) {
            Some(&index) if index != UNKNOWN => index as usize,
            _ => self.new_track(stream),
        };
        let Some(track) = self.tracks.get_mut(index).filter(|_| sequence < SEQUENCE_MAX) else {
            self.damaged += 1;
            return;
        };
        let is_duplicate = track.seen.set(sequence);
        self.duplicated += u64::from(is_duplicate);
        if sequence >= track.next {
            track.next = sequence + 1;
        } else {
            self.out_of_order += u64::from(!is_duplicate);
        }
    }

    /// Records a message that does not have the expected format.
    pub(crate) fn note_damaged(&mut self) {
        self.damaged += 1;
    }

    /// Adds a track for a new stream. Returns an invalid index for an impossible stream number.
    fn new_track(&mut self, stream: u32) -> usize {
        if stream >= 1 << 24 {
            return usize::MAX;
        }
        let needed = stream as usize + 1;
        if self.track_indexes.len() < needed {
            self.track_indexes.resize(needed.next_power_of_two(), UNKNOWN);
        }
        let index = self.tracks.len();
        self.track_indexes[stream as usize] = u32::try_from(index).unwrap_or(UNKNOWN);
        self.tracks.push(Track { stream, next: 0, seen: Bits::default() });
        index
    }
}

#[derive(Default)]
struct Bits(Vec<u64>);

impl Bits {
    /// Sets a bit and returns whether it was set before.
    fn set(&mut self, number: u32) -> bool {
        let word = (number / 64) as usize;
        if word >= self.0.len() {
            self.0.resize((word + 1).next_power_of_two(), 0);
        }
        let bit = 1 << (number % 64);
        let before = self.0[word] & bit != 0;
        self.0[word] |= bit;
        before
    }

    /// Adds another set and returns how many numbers both contained.
    fn merge(&mut self, other: &Self) -> u64 {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        let mut common = 0;
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            common += u64::from((*own & other).count_ones());
            *own |= other;
        }
        common
    }

    /// Counts the numbers below `end`, and from `end` on.
    fn count(&self, end: u64) -> (u64, u64) {
        let total: u64 = self.0.iter().map(|word| u64::from(word.count_ones())).sum();
        let full_words = usize::try_from(end / 64).unwrap_or(usize::MAX).min(self.0.len());
        let mut below: u64 = self.0[..full_words].iter().map(|word| u64::from(word.count_ones())).sum();
        if let Some(word) = self.0.get(full_words) {
            below += u64::from((word & ((1 << (end % 64)) - 1)).count_ones());
        }
        (below, total - below)
    }
}

/// Errors in the delivery of messages; all zero if there were none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryErrors {
    pub(crate) lost: u64,
    pub(crate) duplicated: u64,
    pub(crate) out_of_order: u64,
    /// Wrong size, invalid sequence number, or never sent to this queue.
    pub(crate) damaged: u64,
    /// Rejected with basic.nack.
    pub(crate) rejected: u64,
    /// Delivered before the end of the delay.
    pub(crate) early: u64,
}

impl DeliveryErrors {
    /// Describes the errors; `None` if there are none.
    pub(crate) fn summary(&self) -> Option<String> {
        let counts = [
            (self.lost, "lost"),
            (self.duplicated, "duplicated"),
            (self.out_of_order, "out of order"),
            (self.damaged, "damaged"),
            (self.rejected, "rejected with basic.nack"),
            (self.early, "early"),
        ];
        let found: Vec<_> =
            counts.iter().filter(|(n, _)| *n > 0).map(|(n, name)| format!("{n} {name}")).collect();
        (!found.is_empty()).then(|| format!("messages: {}", found.join(", ")))
    }
}

/// Compares received with sent messages. `ledgers` are pairs of queue and ledger, `sent` contains the number
/// of messages per stream, `target_queues` returns the queues of a stream.
pub(crate) fn find_errors(
    ledgers: Vec<(usize, Ledger)>,
    sent: &[u32],
    target_queues: impl Fn(usize) -> Vec<usize>,
) -> DeliveryErrors {
    let mut errors = DeliveryErrors::default();
    let mut received: HashMap<(usize, u32), Bits> = HashMap::new();
    for (queue, ledger) in ledgers {
        errors.damaged += ledger.damaged;
        errors.duplicated += ledger.duplicated;
        errors.out_of_order += ledger.out_of_order;
        for track in ledger.tracks {
            errors.duplicated += received.entry((queue, track.stream)).or_default().merge(&track.seen);
        }
    }
    for (stream, &count) in (0_u32..).zip(sent) {
        for queue in target_queues(stream as usize) {
            let bits = received.remove(&(queue, stream)).unwrap_or_default();
            let (below, above) = bits.count(u64::from(count));
            errors.lost += u64::from(count) - below;
            errors.damaged += above;
        }
    }
    errors.damaged += received.values().map(|bits| bits.count(0).1).sum::<u64>();
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the errors if `sent` messages were sent to queue 0 and only these were received.
    fn errors_of(sent: u32, received: &[u32]) -> DeliveryErrors {
        let mut ledger = Ledger::default();
        received.iter().for_each(|number| ledger.note(0, *number));
        find_errors(vec![(0, ledger)], &[sent], |_| vec![0])
    }

    #[test]
    fn complete_ordered_messages_have_no_errors() {
        let all: Vec<u32> = (0..1000).collect();
        assert_eq!(errors_of(1000, &all), DeliveryErrors::default());
        assert_eq!(errors_of(1000, &all).summary(), None);
    }

    #[test]
    fn each_error_is_counted_separately() {
        assert_eq!(errors_of(4, &[0, 1, 3]), DeliveryErrors { lost: 1, ..DeliveryErrors::default() });
        assert_eq!(errors_of(4, &[0, 1, 2]), DeliveryErrors { lost: 1, ..DeliveryErrors::default() });
        assert_eq!(
            errors_of(3, &[0, 1, 1, 2]),
            DeliveryErrors { duplicated: 1, ..DeliveryErrors::default() }
        );
        assert_eq!(errors_of(3, &[0, 2, 1]), DeliveryErrors { out_of_order: 1, ..DeliveryErrors::default() });
        assert_eq!(errors_of(3, &[0, 1, 2, 3]), DeliveryErrors { damaged: 1, ..DeliveryErrors::default() });
        assert_eq!(errors_of(1, &[0, u32::MAX]), DeliveryErrors { damaged: 1, ..DeliveryErrors::default() });
        assert_eq!(errors_of(128, &[]).summary().unwrap(), "messages: 128 lost");
    }

    /// Returns the summary for 5,500 messages, if `fault` changes the deliveries at every thousandth message.
    fn summary_with_fault(fault: impl Fn(&mut Vec<u32>, usize)) -> String {
        let mut received: Vec<u32> = (0..5500).collect();
        for at in [4999, 3999, 2999, 1999, 999] {
            fault(&mut received, at);
        }
        errors_of(5500, &received).summary().unwrap()
    }

    #[test]
    fn lost_messages_are_detected() {
        assert_eq!(summary_with_fault(|received, at| _ = received.remove(at)), "messages: 5 lost");
    }

    #[test]
    fn repeated_messages_are_detected() {
        let summary = summary_with_fault(|received, at| received.insert(at, received[at]));
        assert_eq!(summary, "messages: 5 duplicated");
    }

    #[test]
    fn swapped_messages_are_detected() {
        assert_eq!(summary_with_fault(|received, at| received.swap(at, at + 1)), "messages: 5 out of order");
    }

    #[test]
    fn a_message_received_by_two_consumers_is_a_duplicate() {
        let (mut one, mut two) = (Ledger::default(), Ledger::default());
        [0, 2, 4].iter().for_each(|number| one.note(0, *number));
        [1, 3, 4].iter().for_each(|number| two.note(0, *number));
        let errors = find_errors(vec![(0, one), (0, two)], &[5], |_| vec![0]);
        assert_eq!(errors, DeliveryErrors { duplicated: 1, ..DeliveryErrors::default() });
    }

    #[test]
    fn a_message_must_reach_exactly_its_target_queues() {
        let mut ledger = Ledger::default();
        ledger.note(0, 0);
        ledger.note(1, 0);
        ledger.note(u32::MAX, 0);
        let errors = find_errors(vec![(0, ledger)], &[1, 0], |_| vec![0, 1]);
        assert_eq!(errors, DeliveryErrors { lost: 1, damaged: 2, ..DeliveryErrors::default() });
    }
}
