//! Size statistics of a queue, estimated from its segments without reading each message.

use super::Options;
use super::segment::Segment;
use super::states::MessageStates;
use crate::protocol::properties::Properties;

/// Size of a queue. Sizes are estimated if a segment contains bodies of different lengths or is only in the
/// cold store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Total body size.
    pub bytes: u64,
    /// Number and body size of messages in memory.
    pub in_memory: (u64, u64),
    /// Number and body size of persistent messages.
    pub persistent: (u64, u64),
    /// Body size of ready messages.
    pub ready_bytes: u64,
    /// Arrival time of the oldest ready message, Unix milliseconds.
    pub oldest_ms: Option<u64>,
    /// Property `timestamp` of the next message in seconds, if the message is in memory.
    pub head_timestamp_s: Option<u64>,
}

impl Sizes {
    pub(super) fn new(states: &MessageStates, options: &Options) -> Self {
        if states.messages.alive == 0 {
            return Self::default();
        }
        let mut sizes = Self::default();
        let (mut measured, mut unmeasured) = (0, Vec::new());
        for segment in states.messages.segments().filter(|segment| segment.alive > 0) {
            let alive = u64::from(segment.alive);
            let persistent = proportion(alive, u64::from(segment.persistent), u64::from(segment.span));
            sizes.persistent.0 += persistent;
            let Some(bytes) = segment.estimated_bytes() else {
                unmeasured.push((alive, persistent));
                continue;
            };
            measured += alive;
            sizes.bytes += bytes;
            sizes.persistent.1 += proportion(bytes, persistent, alive);
            if segment.is_hot() {
                sizes.in_memory = (sizes.in_memory.0 + alive, sizes.in_memory.1 + bytes);
            }
        }
        let estimated = sizes.bytes;
        for (alive, persistent) in unmeasured {
            sizes.bytes += proportion(estimated, alive, measured);
            sizes.persistent.1 += proportion(estimated, persistent, measured);
        }
        sizes.ready_bytes = proportion(sizes.bytes, states.ready(), states.messages.alive);
        // Old messages in a stream do not mean that consumers are behind.
        if !options.is_stream() {
            sizes.measure_heads(states);
        }
        sizes
    }

    /// Finds the oldest message among the next ones of all lanes. The first lane has the next message of the
    /// queue.
    fn measure_heads(&mut self, states: &MessageStates) {
        let mut heads = states.lanes().iter().filter_map(|lane| states.head_of(lane)).peekable();
        let next = heads.peek().copied().and_then(|(segment, seq)| segment.message(seq));
        self.head_timestamp_s = next.and_then(|message| Properties::parse(message.header).ok()?.timestamp);
        self.oldest_ms = heads.map(|(segment, seq)| segment.arrival_ms(seq)).min();
    }
}

impl Segment {
    /// Estimates the body size of unsettled messages from the first of them. Returns `None` if its length is
    /// unknown.
    fn estimated_bytes(&self) -> Option<u64> {
        let first = self.next_alive(self.first)?;
        let Some(record) = self.record(first).filter(|_| self.is_hot()) else {
            let bodies = self.has_body_lengths().then(|| self.body_length(first) * u64::from(self.alive));
            return bodies.or_else(|| Some(self.extras.as_ref()?.extent?.0));
        };
        let (record, body) = (record.len() as u64, self.body_length(first));
        let (records, count) = (self.bytes().len() as u64, self.offsets.len() as u64);
        let bodies = records.saturating_sub(count * (record - body));
        Some(proportion(bodies, u64::from(self.alive), count))
    }
}

/// Returns `amount * count / total`. If `total` is 0, callers pass an amount of 0.
fn proportion(amount: u64, count: u64, total: u64) -> u64 {
    let part = u128::from(amount) * u128::from(count) / u128::from(total.max(1));
    u64::try_from(part).unwrap_or(u64::MAX)
}
