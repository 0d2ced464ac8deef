//! Splits large messages into fragments, so that urgent messages can be sent in between.
//!
//! A fragment is a frame whose length has the highest bit set. The concatenated fragments form a normal
//! frame.

use std::collections::BTreeSet;
use std::io::{Error, ErrorKind};

use bytes::{Buf, Bytes, BytesMut};

use crate::peer::PeerMessage;
use crate::queue_requests::QueueHome;
use crate::transport::wire::FRAME_HEADER_BYTES;

/// Larger messages are split. A heartbeat waits for this many bytes, which is 20 ms at 100 Mbit/s. If it waited for an
/// election timeout, a busy link would depose a healthy leader, and then hold up the reports that the next one needs.
pub(super) const FRAGMENT_BYTES_MAX: usize = 256 << 10;

const FRAGMENT_FLAG: u32 = 1 << 31;

/// Returns the header of a fragment.
pub(super) fn fragment_header(bytes: usize) -> [u8; FRAME_HEADER_BYTES] {
    (u32::try_from(bytes).unwrap_or(0) | FRAGMENT_FLAG).to_le_bytes()
}

/// Decides which messages may pass a large one. It must see all later messages, in their order.
pub(super) struct Overtaking {
    /// The homes of the messages that wait.
    waiting: BTreeSet<QueueHome>,
}

impl Overtaking {
    pub(super) fn behind(home: Option<QueueHome>) -> Self {
        Self { waiting: home.into_iter().collect() }
    }

    /// A message without a home never passes, because it may build on any other.
    pub(super) fn allows(&mut self, message: &PeerMessage, bytes: usize) -> bool {
        if let PeerMessage::Leadership(groups) = message {
            self.waiting.extend(groups.iter().map(|(group, _)| QueueHome::Group(*group)));
        }
        let Some(home) = message.home() else { return false };
        if bytes > FRAGMENT_BYTES_MAX {
            self.waiting.insert(home);
        }
        !self.waiting.contains(&home)
    }
}

/// Received bytes, and the fragments of an incomplete message.
#[derive(Debug, Default)]
pub(super) struct ReceiveBuffer {
    pub(super) bytes: BytesMut,
    fragments: BytesMut,
}

impl ReceiveBuffer {
    /// Returns the next complete frame and the size of the buffer that it keeps in memory. `backing` is that
    /// size for frames in `bytes`.
    ///
    /// # Errors
    /// Fails if a frame is larger than `bytes_max`.
    pub(super) fn next(&mut self, backing: usize, bytes_max: usize) -> Result<Option<(Bytes, usize)>, Error> {
        while is_fragment(&self.bytes) {
            let Some(part) = next_frame(&mut self.bytes, FRAGMENT_BYTES_MAX)? else { return Ok(None) };
            self.fragments.extend_from_slice(&part);
            if let Some(frame) = next_frame(&mut self.fragments, bytes_max)? {
                self.fragments = BytesMut::new();
                let backing = frame.len();
                return Ok(Some((frame, backing)));
            }
            self.fragments.reserve(missing_bytes(&self.fragments));
        }
        Ok(next_frame(&mut self.bytes, bytes_max)?.map(|frame| (frame, backing)))
    }

    /// Returns the number of bytes missing from the next frame.
    pub(super) fn missing_bytes(&self) -> usize {
        missing_bytes(&self.bytes)
    }
}

/// Removes the next complete frame from the buffer.
fn next_frame(buffer: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, Error> {
    let Some(length) = length(buffer) else { return Ok(None) };
    if length > bytes_max {
        let text = format!("the node sent a message of {length} bytes; the limit is {bytes_max}");
        return Err(Error::new(ErrorKind::InvalidData, text));
    }
    if buffer.len() - FRAME_HEADER_BYTES < length {
        return Ok(None);
    }
    buffer.advance(FRAME_HEADER_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

fn missing_bytes(buffer: &BytesMut) -> usize {
    length(buffer).map_or(0, |length| (FRAME_HEADER_BYTES + length).saturating_sub(buffer.len()))
}

fn length(buffer: &BytesMut) -> Option<usize> {
    usize::try_from(head(buffer)? & !FRAGMENT_FLAG).ok()
}

fn is_fragment(buffer: &BytesMut) -> bool {
    head(buffer).is_some_and(|head| head & FRAGMENT_FLAG != 0)
}

fn head(buffer: &BytesMut) -> Option<u32> {
    buffer.first_chunk::<FRAME_HEADER_BYTES>().copied().map(u32::from_le_bytes)
}

#[test]
fn only_small_messages_of_other_homes_pass_a_large_one() {
    let of_group = |group| PeerMessage::Raft(group, Vec::new());
    let mut overtaking = Overtaking::behind(of_group(1).home());
    for (message, bytes, passes) in [
        (of_group(1), 10, false),
        (of_group(2), 10, true),
        (of_group(2), FRAGMENT_BYTES_MAX + 1, false),
        (of_group(2), 10, false),
        (PeerMessage::Leadership(vec![(3, 1)]), 10, false),
        (of_group(3), 10, false),
        (of_group(4), 10, true),
    ] {
        assert_eq!(overtaking.allows(&message, bytes), passes, "{message:?}");
    }
}
