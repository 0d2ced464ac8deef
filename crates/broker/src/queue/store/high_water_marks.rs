//! Upper bounds for the messages that have left a queue. `queue/states/high_water.rs` raises and uses them.

use serde::{Deserialize, Serialize};

use super::start_of_lane;

/// The marks only rise, so a replay may apply their changes again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HighWaterMarks {
    /// For each lane that has delivered, a number from which none of its messages was delivered. Sorted.
    delivered_below: Vec<u64>,
    /// No message with a later due time has been sent to another queue, Unix milliseconds.
    expired_until_ms: u64,
}

impl HighWaterMarks {
    #[inline]
    fn position(&self, seq: u64) -> Result<usize, usize> {
        self.delivered_below.binary_search_by_key(&start_of_lane(seq), |mark| start_of_lane(*mark))
    }

    /// Returns the mark of the lane that contains `seq`.
    #[inline]
    pub(crate) fn delivered_below(&self, seq: u64) -> u64 {
        self.position(seq).map_or_else(|_| start_of_lane(seq), |at| self.delivered_below[at])
    }

    #[inline]
    pub(crate) fn expired_until_ms(&self) -> u64 {
        self.expired_until_ms
    }

    pub(super) fn raise_expiry(&mut self, at_ms: u64) {
        self.expired_until_ms = self.expired_until_ms.max(at_ms);
    }

    /// Raises the mark of the lane that contains `mark`.
    pub(super) fn raise(&mut self, mark: u64) {
        match self.position(mark) {
            Ok(at) => self.delivered_below[at] = self.delivered_below[at].max(mark),
            Err(at) => self.delivered_below.insert(at, mark),
        }
    }
}
