//! Buffer for outgoing frames.

use std::io::IoSlice;

use bytes::Bytes;
use serde::Serialize;
use warren_broker::codec;

use super::FRAME_HEADER_BYTES;

/// Shorter pieces are copied, which is cheaper than another slice in a vectored write.
const COPY_BYTES_MAX: usize = 2048;

/// Encoded frames. Small fields share one buffer; large byte strings are referenced.
#[derive(Debug, Default)]
pub(crate) struct FrameBuffer {
    small: Vec<u8>,
    /// Referenced bytes and the position in `small` before which they belong, in order.
    large: Vec<(usize, Bytes)>,
    large_bytes: usize,
    /// Position of the next write: offset in `small`, index in `large`, offset in that piece.
    written: (usize, usize, usize),
}

impl FrameBuffer {
    /// Appends a frame whose content `write` appends.
    pub(crate) fn frame(&mut self, write: impl FnOnce(&mut Self)) {
        let at = self.small.len();
        self.fixed([0; FRAME_HEADER_BYTES]);
        let before = self.len();
        write(self);
        let length = self.len() - before;
        if let Some(head) = self.small.get_mut(at..at + FRAME_HEADER_BYTES) {
            head.copy_from_slice(&to_u32(length).to_le_bytes());
        }
    }

    /// Appends a derived value.
    pub(crate) fn value<T: Serialize>(&mut self, value: &T) {
        codec::put(&mut self.small, value);
    }

    /// Appends bytes whose length the receiver knows.
    pub(crate) fn fixed<const N: usize>(&mut self, bytes: [u8; N]) {
        self.small.extend_from_slice(&bytes);
    }

    pub(crate) fn count(&mut self, count: usize) {
        self.value(&to_u32(count));
    }

    /// Appends the length and the bytes without copying large ones.
    pub(crate) fn bytes(&mut self, bytes: &Bytes) {
        self.count(bytes.len());
        self.part(bytes, 0, bytes.len());
    }

    /// Appends part of a shared buffer, without its length.
    pub(crate) fn part(&mut self, bytes: &Bytes, at: usize, length: usize) {
        if length < COPY_BYTES_MAX {
            self.small.extend_from_slice(bytes.get(at..at + length).unwrap_or_default());
        } else {
            self.large.push((self.small.len(), bytes.slice(at..at + length)));
            self.large_bytes += length;
        }
    }

    /// Returns the total size, including bytes that were already written.
    pub(crate) fn len(&self) -> usize {
        self.small.len() + self.large_bytes
    }

    /// Fills `slices` with the next bytes to write, at most `bytes_max`. Returns the number of slices.
    pub(crate) fn slices<'a>(&'a self, mut bytes_max: usize, slices: &mut [IoSlice<'a>]) -> usize {
        let (mut small, first, mut skip) = self.written;
        let mut filled = 0;
        let mut put = |bytes: &'a [u8]| {
            let bytes = bytes.get(..bytes_max).unwrap_or(bytes);
            bytes_max -= bytes.len();
            let slice = if bytes.is_empty() { None } else { slices.get_mut(filled) };
            if let Some(slice) = slice {
                *slice = IoSlice::new(bytes);
                filled += 1;
            }
        };
        for (at, piece) in self.large.get(first..).unwrap_or_default().iter().take(PIECES_PER_WRITE) {
            put(self.small.get(small..*at).unwrap_or_default());
            put(piece.get(skip..).unwrap_or_default());
            (small, skip) = (*at, 0);
        }
        if self.large.len() - first <= PIECES_PER_WRITE {
            put(self.small.get(small..).unwrap_or_default());
        }
        filled
    }

    /// Marks bytes returned by [`Self::slices`] as written.
    pub(crate) fn advance(&mut self, mut bytes: usize) {
        let (mut small, mut first, mut skip) = self.written;
        while bytes > 0 {
            let piece = self.large.get(first);
            let front = piece.map_or(self.small.len(), |(at, _)| *at) - small;
            let step = front.min(bytes);
            small += step;
            bytes -= step;
            let Some((_, piece)) = piece.filter(|_| bytes > 0) else { break };
            let step = (piece.len() - skip).min(bytes);
            skip += step;
            bytes -= step;
            if skip == piece.len() {
                (first, skip) = (first + 1, 0);
            }
        }
        self.written = (small, first, skip);
    }

    /// Clears the buffer and keeps at most `keep` bytes of capacity.
    pub(crate) fn clear(&mut self, keep: usize) {
        self.small.clear();
        self.small.shrink_to(keep);
        self.large.clear();
        self.large_bytes = 0;
        self.written = (0, 0, 0);
    }
}

/// Each piece needs up to two slices.
const PIECES_PER_WRITE: usize = 64;

/// Maximum number of slices that [`FrameBuffer::slices`] fills.
pub(crate) const SLICES_MAX: usize = 2 * PIECES_PER_WRITE + 1;

/// Frames are limited to a much smaller size.
fn to_u32(length: usize) -> u32 {
    debug_assert!(u32::try_from(length).is_ok(), "the length of a frame fits into 32 bits");
    u32::try_from(length).unwrap_or(u32::MAX)
}
