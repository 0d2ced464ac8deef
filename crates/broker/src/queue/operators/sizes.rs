//! Size statistics of a queue, summed over its segments without reading chunks.

use warren_protocol::properties::Properties;

use crate::queue::Options;
use crate::queue::states::MessageStates;
use crate::queue::store::Segment;

/// Size of a queue. Each segment knows the size of its bodies, also in the cold store. Only if some of its messages
/// were settled there, the others count with the average size until the chunk is loaded.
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
    pub(in crate::queue) fn new(states: &MessageStates, options: &Options) -> Self {
        if states.store.alive() == 0 {
            return Self::default();
        }
        let mut sizes = Self::default();
        for segment in states.store.segments().filter(|segment| segment.alive() > 0) {
            let alive = u64::from(segment.alive());
            let persistent = proportion(alive, u64::from(segment.persistent()), u64::from(segment.span()));
            sizes.persistent.0 += persistent;
            let bytes = body_bytes(segment);
            sizes.ready_bytes += ready_bytes(segment, states, bytes);
            sizes.bytes += bytes;
            sizes.persistent.1 += proportion(bytes, persistent, alive);
            if segment.is_hot() {
                sizes.in_memory = (sizes.in_memory.0 + alive, sizes.in_memory.1 + bytes);
            }
        }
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

/// Whether all messages of a segment are ready, and none has been delivered.
pub(super) fn is_undelivered(states: &MessageStates, segment: &Segment) -> bool {
    segment.first() >= states.cursor(segment.first())
        && states.withheld().range(segment.first()..segment.end()).next().is_none()
}

/// Returns the size of all unsettled bodies in a segment.
pub(super) fn body_bytes(segment: &Segment) -> u64 {
    let (measured_count, measured_bytes) = segment.measure();
    proportion(measured_bytes, segment.alive().into(), measured_count.into())
}

/// Returns the part of `bytes`, the size of all unsettled bodies, that belongs to ready messages.
fn ready_bytes(segment: &Segment, states: &MessageStates, bytes: u64) -> u64 {
    if is_undelivered(states, segment) || states.ready() == states.store.alive() {
        return bytes;
    }
    let ready = segment.alive_seqs().filter(|seq| states.is_ready(*seq));
    if segment.knows_body_lengths() {
        ready.map(|seq| segment.body_length(seq)).sum()
    } else {
        proportion(bytes, ready.count() as u64, segment.alive().into())
    }
}

/// Returns `amount * count / total`. If `total` is 0, callers pass an amount of 0.
fn proportion(amount: u64, count: u64, total: u64) -> u64 {
    let part = u128::from(amount) * u128::from(count) / u128::from(total.max(1));
    u64::try_from(part).unwrap_or(u64::MAX)
}
