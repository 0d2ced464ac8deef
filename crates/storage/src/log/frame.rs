//! Arranges the records of a group for one vectored write.

use std::io::{self, IoSlice};

use bytes::Bytes;

use super::{
    Append,
    file::{self, LogFile},
    record::{BodyReference, Form, RECORD_HEADER_LEN, RecordHeader, record_size},
};

/// Payload parts up to this size are copied, because a separate slice would cost more.
const COPIED_BYTES_MAX: usize = 128;

/// Consecutive records. Headers, short parts and padding are in `scratch`; long parts are borrowed.
pub(super) struct Frame<'g> {
    seed: u32,
    scratch: Vec<u8>,
    parts: Vec<FramePart<'g>>,
    len: u64,
}

/// The scratch bytes up to `scratch_end`, followed by `payload`.
struct FramePart<'g> {
    scratch_end: usize,
    payload: &'g [u8],
}

impl<'g> Frame<'g> {
    /// Creates an empty frame that reuses the buffer `scratch`.
    pub(super) fn new(seed: u32, mut scratch: Vec<u8>) -> Self {
        scratch.clear();
        Self { seed, scratch, parts: Vec::new(), len: 0 }
    }

    /// Length of the frame in the segment, in bytes.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Adds a sync mark.
    pub(super) fn push_mark(&mut self, synced: u64, is_last: bool) {
        let mark = RecordHeader::sync_mark(synced, is_last, self.seed);
        self.scratch.extend_from_slice(&mark.encode(self.seed));
        self.len += mark.size();
    }

    /// Adds a record whose payload has `len` bytes.
    pub(super) fn push(&mut self, append: &'g Append, len: u32, form: Form) {
        let head = RecordHeader { form, ..RecordHeader::for_append(append, len, self.seed) };
        self.scratch.extend_from_slice(&head.encode(self.seed));
        self.push_part(&append.head);
        self.push_part(&append.body);
        let unpadded = RECORD_HEADER_LEN + append.head.len() + append.body.len();
        self.scratch.resize(self.scratch.len() + unpadded.next_multiple_of(8) - unpadded, 0);
        self.len += record_size(u64::from(len));
    }

    /// Adds a record whose body is in an earlier one.
    pub(super) fn push_reference(&mut self, append: &Append, reference: BodyReference) {
        let reference = Append { head: reference.encode(&append.head), body: Bytes::new(), ..*append };
        let len = u32::try_from(reference.head.len()).unwrap_or(u32::MAX);
        let header = RecordHeader::for_append(&reference, len, self.seed);
        let header = RecordHeader { form: Form::Reference, ..header };
        self.scratch.extend_from_slice(&header.encode(self.seed));
        self.scratch.extend_from_slice(&reference.head);
        let unpadded = RECORD_HEADER_LEN + reference.head.len();
        self.scratch.resize(self.scratch.len() + unpadded.next_multiple_of(8) - unpadded, 0);
        self.len += header.size();
    }

    /// Writes the frame and returns the scratch buffer.
    pub(super) fn write(mut self, file: &mut dyn LogFile) -> io::Result<Vec<u8>> {
        self.parts.push(FramePart { scratch_end: self.scratch.len(), payload: &[] });
        let mut slices = Vec::with_capacity(self.parts.len() * 2);
        let mut scratch_start = 0;
        for part in &self.parts {
            slices.push(IoSlice::new(&self.scratch[scratch_start..part.scratch_end]));
            slices.push(IoSlice::new(part.payload));
            scratch_start = part.scratch_end;
        }
        file::write_all(file, &mut slices)?;
        Ok(self.scratch)
    }

    fn push_part(&mut self, part: &'g [u8]) {
        if part.len() <= COPIED_BYTES_MAX {
            self.scratch.extend_from_slice(part);
        } else {
            self.parts.push(FramePart { scratch_end: self.scratch.len(), payload: part });
        }
    }
}
