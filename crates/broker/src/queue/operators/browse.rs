//! Browsing: reads messages without changing the queue.

use bytes::Bytes;

use crate::queue::states::MessageStates;
use crate::queue::store::{Segment, start_of_lane};

/// The range of messages for one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrowseRequest {
    /// First message number.
    pub from: u64,
    /// Number of unsettled messages to skip from there.
    pub skip: u64,
    pub messages_max: usize,
    /// The page ends when its records reach this size.
    pub bytes_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// Can be delivered now.
    Ready,
    /// Delivered and not settled.
    Unacked,
    /// Requeued and in a retry delay.
    Delayed,
    /// Being dead-lettered, or claimed by an operator.
    DeadLettering,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrowsedMessage {
    /// Message number in the queue.
    pub seq: u64,
    pub state: MessageState,
    /// Whether the message was delivered before and returned.
    pub redelivered: bool,
    /// Whether the queue may have sent it to another before a crash or a change of the leader.
    pub may_have_left: bool,
    /// How often consumers have returned the message.
    pub requeues: u32,
    pub record: RecordLocation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordLocation {
    InMemory(Bytes),
    /// First message number of the chunk in the cold store, and position in it, see
    /// [`crate::queue::records_in_chunk`].
    InChunk(u64, u32),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrowsePage {
    /// In the order of delivery, except that requeued messages are not moved to the front.
    pub messages: Vec<BrowsedMessage>,
    /// First message number of the next page; `None` at the end.
    pub next: Option<u64>,
    /// The next message number of each lane.
    pub ends: Vec<u64>,
}

impl BrowsePage {
    pub(in crate::queue) fn new(states: &MessageStates, request: BrowseRequest) -> Self {
        let lanes = states.lanes();
        let mut page = Self { ends: lanes.iter().map(|lane| lane.next_seq()).collect(), ..Self::default() };
        if states.store.layout().is_stream {
            // The offsets of a stream may extend over the numbers of several lanes.
            let ends = std::iter::successors(Some(lanes.get(0).next_seq()), |end| {
                start_of_lane(*end).checked_sub(1)
            });
            page.ends = ends.collect();
        }
        let (mut skip, mut bytes) = (request.skip, 0);
        for lane in (lanes.lane_of(request.from)..lanes.count()).map(|lane| lanes.get(lane)) {
            for segment in lane.segments().range(lane.position_from(request.from)..) {
                let is_complete = segment.first() >= request.from;
                if is_complete && u64::from(segment.alive()) <= skip {
                    skip -= u64::from(segment.alive());
                    continue;
                }
                let mut next = segment.next_alive(request.from.max(segment.first()));
                while let Some(seq) = next {
                    next = segment.next_alive(seq + 1);
                    if skip > 0 {
                        skip -= 1;
                        continue;
                    }
                    if page.messages.len() >= request.messages_max || bytes >= request.bytes_max {
                        page.next = Some(seq);
                        return page;
                    }
                    let message = BrowsedMessage::new(states, segment, seq);
                    if let RecordLocation::InMemory(record) = &message.record {
                        bytes += record.len();
                    }
                    page.messages.push(message);
                }
            }
        }
        page
    }
}

impl BrowsedMessage {
    pub(in crate::queue) fn find(states: &MessageStates, seqs: &[u64]) -> Vec<Self> {
        let found = seqs.iter().filter_map(|seq| {
            let segment = states.store.segment_of(*seq).filter(|segment| !segment.is_settled(*seq))?;
            Some(Self::new(states, segment, *seq))
        });
        found.collect()
    }

    fn new(states: &MessageStates, segment: &Segment, seq: u64) -> Self {
        let (state, requeues) = (states.message_state(seq), segment.requeues(seq));
        let record = match segment.share_record(seq) {
            Some(record) => RecordLocation::InMemory(record),
            None => RecordLocation::InChunk(segment.first(), segment.position(seq)),
        };
        let is_requeued = states.was_returned(seq) || state == MessageState::Delayed || requeues > 0;
        let redelivered = is_requeued || states.may_have_been_delivered(seq);
        Self { seq, state, redelivered, may_have_left: states.may_have_left(seq), requeues, record }
    }
}

/// Whether a message existed when the queue returned these [`BrowsePage::ends`].
#[must_use]
pub fn is_before_ends(seq: u64, ends: &[u64]) -> bool {
    ends.iter().any(|end| start_of_lane(*end) == start_of_lane(seq) && seq < *end)
}
