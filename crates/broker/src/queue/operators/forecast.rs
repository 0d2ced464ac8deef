//! Counts the messages that stricter limits would remove at once, without changing the queue or reading from disk.

use serde::{Deserialize, Serialize};

use super::browse::MessageState;
use super::sizes::{body_bytes, is_undelivered};
use crate::arguments::{Overflow, QueueSettings};
use crate::queue::core::Core;
use crate::queue::states::{MessageStates, ttl_expiry_ms};
use crate::queue::store::Segment;

/// The limits by which a queue removes its oldest messages. For a stream, they are those of its retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BacklogLimits {
    age_ms: Option<u64>,
    length: Option<u64>,
    bytes: Option<u64>,
}

impl BacklogLimits {
    /// Returns those limits of `after` that are stricter than `before`. The others remove nothing that would have stayed.
    #[must_use]
    pub fn tightened(before: &QueueSettings, after: &QueueSettings) -> Self {
        let (old, new) = (Self::of(before), Self::of(after));
        let stricter =
            |old: Option<u64>, new: Option<u64>| new.filter(|new| old.is_none_or(|old| *new < old));
        Self {
            age_ms: stricter(old.age_ms, new.age_ms),
            length: stricter(old.length, new.length),
            bytes: stricter(old.bytes, new.bytes),
        }
    }

    fn of(settings: &QueueSettings) -> Self {
        if let Some(stream) = settings.features().stream {
            return Self { age_ms: stream.age_max_ms, length: None, bytes: stream.bytes_max };
        }
        let if_dropping = |limit: Option<u64>| limit.filter(|_| settings.overflow == Overflow::DropHead);
        let (length, bytes) = (if_dropping(settings.max_length), if_dropping(settings.max_length_bytes));
        Self { age_ms: settings.message_ttl_ms, length, bytes }
    }

    fn are_exceeded_by(self, count: u64, bytes: u64) -> bool {
        self.length.is_some_and(|max| count > max) || self.bytes.is_some_and(|max| bytes > max)
    }
}

/// The effect of [`BacklogLimits`] on a queue. Messages on disk count with the arrival time of their segment's first
/// message and with its average size, so the numbers can be wrong by a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forecast {
    /// All messages of the queue, also the unacknowledged ones.
    pub messages: u64,
    pub has_consumers: bool,
    pub expired: u64,
    /// The messages beyond a length limit, after the expired ones have left.
    pub dropped: u64,
    /// The further messages that expire or are dropped if consumers return their unacknowledged ones.
    pub endangered: u64,
}

pub(super) fn forecast(core: &Core, limits: BacklogLimits, now_ms: u64) -> Forecast {
    let (expired, dropped) = count_removed(core, limits, false, now_ms);
    let if_returned = count_removed(core, limits, true, now_ms);
    let endangered = (if_returned.0 + if_returned.1).saturating_sub(expired + dropped);
    Forecast {
        messages: core.states.store.alive(),
        has_consumers: core.consumers.len() > 0,
        expired,
        dropped,
        endangered,
    }
}

/// Returns the numbers of expired and of dropped messages.
fn count_removed(core: &Core, limits: BacklogLimits, with_unacked: bool, now_ms: u64) -> (u64, u64) {
    let (states, is_stream, mut expired, mut dropped) = (&core.states, core.options.is_stream(), 0, 0);
    let is_old =
        |arrival_ms: u64| limits.age_ms.is_some_and(|age_ms| ttl_expiry_ms(arrival_ms, age_ms) <= now_ms);
    let size_of = |segment: &Segment, seq| match segment.knows_body_lengths() {
        true => segment.body_length(seq),
        false => body_bytes(segment) / u64::from(segment.alive()),
    };
    // Only the segments at the border of a limit are examined message by message, because a backlog may have millions.
    let mut remaining = Vec::new();
    for segment in states.store.segments().filter(|segment| segment.alive() > 0) {
        let is_whole = is_stream || is_undelivered(states, segment);
        let all = if is_whole {
            segment.alive().into()
        } else {
            waiting(states, segment, with_unacked).count() as u64
        };
        let (count, bytes) = if is_old(segment.extent().1) {
            (0, 0)
        } else if is_whole && !is_old(segment.first_enqueued_ms()) {
            (all, body_bytes(segment))
        } else {
            let young =
                waiting(states, segment, with_unacked).filter(|seq| !is_old(segment.arrival_ms(*seq)));
            young.fold((0, 0), |(count, bytes), seq| (count + 1, bytes + size_of(segment, seq)))
        };
        expired += all - count;
        remaining.push((segment, count, if is_stream && count > 0 { segment.extent().0 } else { bytes }));
    }
    let (mut total, mut total_bytes) = remaining.iter().fold((0, 0), |sum, it| (sum.0 + it.1, sum.1 + it.2));
    // A stream deletes whole segments, and keeps its newest one.
    remaining.truncate(remaining.len().saturating_sub(is_stream.into()));
    for (segment, count, bytes) in remaining {
        if !limits.are_exceeded_by(total, total_bytes) {
            break;
        }
        if is_stream || limits.are_exceeded_by(total - count, total_bytes.saturating_sub(bytes)) {
            (total, total_bytes) = (total - count, total_bytes.saturating_sub(bytes));
            dropped += count;
            continue;
        }
        for seq in waiting(states, segment, with_unacked)
            .filter(|seq| count > 0 && !is_old(segment.arrival_ms(*seq)))
        {
            if limits.are_exceeded_by(total, total_bytes) {
                (total, total_bytes) =
                    (total.saturating_sub(1), total_bytes.saturating_sub(size_of(segment, seq)));
                dropped += 1;
            }
        }
    }
    (expired, dropped)
}

/// Returns the messages to which limits apply.
fn waiting<'a>(
    states: &'a MessageStates,
    segment: &'a Segment,
    with_unacked: bool,
) -> impl Iterator<Item = u64> + 'a {
    segment.alive_seqs().filter(move |seq| match states.message_state(*seq) {
        MessageState::Ready | MessageState::Delayed => true,
        MessageState::Unacked => with_unacked,
        MessageState::DeadLettering => false,
    })
}
