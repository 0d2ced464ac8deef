//! Decoder for incoming frames.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use warren_broker::codec::{self, DecodeError};

/// Lists up to this length are allocated at once.
const SHORT_LIST: usize = 64;

/// Reads the content of a frame in order.
#[derive(Debug)]
pub(crate) struct FrameReader<'a> {
    frame: &'a Bytes,
    at: usize,
    /// Size of the buffer that contains `frame`.
    pub(crate) buffer_bytes: usize,
}

impl<'a> FrameReader<'a> {
    pub(crate) fn new(frame: &'a Bytes, buffer_bytes: usize) -> Self {
        Self { frame, at: 0, buffer_bytes }
    }

    /// Reads a derived value.
    pub(crate) fn value<T: DeserializeOwned>(&mut self) -> Result<T, DecodeError> {
        let mut rest = self.frame.get(self.at..).unwrap_or_default();
        let value = codec::take(&mut rest)?;
        self.at = self.frame.len() - rest.len();
        Ok(value)
    }

    /// Reads the result of `FrameBuffer::fixed`.
    pub(crate) fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let rest = self.frame.get(self.at..).unwrap_or_default();
        let bytes = rest.first_chunk().ok_or(DecodeError::Malformed)?;
        self.at += N;
        Ok(*bytes)
    }

    fn length(&mut self) -> Result<usize, DecodeError> {
        self.value::<u32>().and_then(|length| usize::try_from(length).map_err(|_| DecodeError::Malformed))
    }

    /// Reads a byte string as a slice of the frame.
    pub(crate) fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.length()?;
        let end = self
            .at
            .checked_add(length)
            .filter(|end| *end <= self.frame.len())
            .ok_or(DecodeError::Malformed)?;
        let bytes = self.frame.slice(self.at..end);
        self.at = end;
        Ok(bytes)
    }

    /// Reads a list.
    pub(crate) fn list<T>(
        &mut self,
        mut one: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.length()?;
        // A long list gets no more memory than the rest of the frame, whatever its count claims.
        let capacity_max = (self.frame.len() - self.at) / size_of::<T>().max(1);
        let mut list = Vec::with_capacity(count.min(capacity_max.max(SHORT_LIST)));
        for _ in 0..count {
            list.push(one(self)?);
        }
        Ok(list)
    }

    /// Checks that the whole frame was read.
    pub(crate) fn end(&self) -> Result<(), DecodeError> {
        if self.at == self.frame.len() { Ok(()) } else { Err(DecodeError::Malformed) }
    }
}
