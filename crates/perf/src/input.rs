//! A receive buffer whose frames are parsed in place, without copying.

use std::io::{self, Read};

use crate::wire::{Decoder, FRAME_END, FRAME_HEADER, FRAME_OVERHEAD};

const CAPACITY: usize = 256 * 1024;
const FRAME_MAX: usize = 64 << 20;

#[derive(Clone, Copy)]
pub(crate) struct Frame<'b> {
    pub(crate) kind: u8,
    pub(crate) channel: u16,
    pub(crate) payload: &'b [u8],
}

impl<'b> Frame<'b> {
    /// Returns class and method number of a method frame.
    pub(crate) fn method(&self) -> Option<u32> {
        Decoder(self.payload).u32()
    }

    /// Returns the arguments of a method frame.
    pub(crate) fn arguments(&self) -> &'b [u8] {
        self.payload.get(4..).unwrap_or_default()
    }

    /// Returns the size of the body that a header frame announces.
    pub(crate) fn body_size(&self) -> u64 {
        Decoder(self.arguments()).u64().unwrap_or(0)
    }
}

pub(crate) struct Input {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl Input {
    pub(crate) fn new() -> Self {
        Self { buffer: vec![0; 16 * 1024], start: 0, end: 0 }
    }

    /// Enlarges the buffer for reads of 256 KiB. Idle connections keep a small one.
    pub(crate) fn enlarge(&mut self) {
        self.buffer.resize(self.buffer.len().max(CAPACITY), 0);
    }

    /// Returns the next complete frame; `None` if more data is needed.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Frame<'_>>, &'static str> {
        let Some((frame, length)) = parse_frame(&self.buffer[self.start..self.end])? else { return Ok(None) };
        self.start += length;
        Ok(Some(frame))
    }

    /// Reads once and appends the data. 0 means that the peer has closed the connection.
    pub(crate) fn fill(&mut self, from: &mut impl Read) -> io::Result<usize> {
        self.compact();
        let read = from.read(&mut self.buffer[self.end..])?;
        self.end += read;
        Ok(read)
    }

    /// Moves the remaining bytes to the start and grows the buffer if it is full.
    fn compact(&mut self) {
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        if self.end == self.buffer.len() {
            self.buffer.resize(self.buffer.len() * 2, 0);
        }
    }
}

/// Parses the frame at the start of `bytes`; also returns its encoded length.
pub(crate) fn parse_frame(bytes: &[u8]) -> Result<Option<(Frame<'_>, usize)>, &'static str> {
    let Some(&[kind, c1, c0, s3, s2, s1, s0]) = bytes.first_chunk() else { return Ok(None) };
    let size = usize::try_from(u32::from_be_bytes([s3, s2, s1, s0])).unwrap_or(usize::MAX);
    if kind > 8 || kind == 0 || size > FRAME_MAX {
        return Err("received data that is not AMQP 0-9-1");
    }
    let Some(payload) = bytes.get(FRAME_HEADER..FRAME_HEADER + size) else { return Ok(None) };
    match bytes.get(FRAME_HEADER + size) {
        None => Ok(None),
        Some(&FRAME_END) => {
            let channel = u16::from_be_bytes([c1, c0]);
            Ok(Some((Frame { kind, channel, payload }, size + FRAME_OVERHEAD)))
        }
        Some(_) => Err("received a frame without an end octet"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Encoder;

    #[test]
    fn frames_are_complete_however_the_data_is_split() {
        let mut sent = Encoder::default();
        for size in [0_usize, 5, 40_000] {
            sent.frame(3, 9, |to| to.raw(&vec![7; size]));
        }
        for step in [1, 8, 1000, 100_000] {
            let mut input = Input::new();
            let mut sizes = Vec::new();
            for piece in sent.bytes.chunks(step) {
                let mut piece = piece;
                while !piece.is_empty() {
                    input.fill(&mut piece).unwrap();
                    while let Some(frame) = input.next_frame().unwrap() {
                        assert_eq!((frame.kind, frame.channel), (3, 9));
                        sizes.push(frame.payload.len());
                    }
                }
            }
            assert_eq!(sizes, [0, 5, 40_000], "in steps of {step}");
        }
    }

    #[test]
    fn invalid_frames_are_rejected() {
        assert!(parse_frame(b"HTTP/1.1 400").is_err());
        assert!(parse_frame(&[8, 0, 0, 0, 0, 0, 0, 0]).is_err());
        assert!(matches!(parse_frame(&[8, 0, 0, 0, 0, 0, 0, FRAME_END]), Ok(Some((_, 8)))));
    }
}
