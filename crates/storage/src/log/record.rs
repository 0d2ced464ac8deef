//! Format of a log record, little endian, aligned to 8 bytes:
//!
//! ```text
//!  0 payload length u32 | 4 shard u16 | 6 kind u8 | 7 flags u8
//!  8 index u64          | 16 CRC32C of the payload | 20 CRC32C of bytes 0..20
//! 24 payload, zeros up to the next multiple of 8
//! ```
//! If several records have the same large body, only the first one in a segment contains it. The payload of the
//! others is their head, the offset of that record u64, the length of the body u32 and the number of queues that
//! store it u32.
//!
//! A very large body precedes its record in *pieces*, with other records between them. The index of a piece is the offset
//! of the piece before it, or 0. The record refers to the last piece in the same way as to a shared body.
//!
//! Both checksums are seeded with the segment's seed. The header has its own checksum, so that a scan of a
//! damaged segment can find the next record without trusting an unverified length.

use bytes::Bytes;
use crc32c::crc32c_append;

use super::{Append, Entry};

/// Length of a record's header in bytes.
pub(super) const RECORD_HEADER_LEN: usize = 24;
/// Alignment of records in bytes.
pub(super) const RECORD_ALIGNMENT: u64 = 8;
/// Maximum payload of a record in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 30;

/// Set in every record, so that zeros are never a valid record.
const WRITTEN: u8 = 0x80;
/// A sync mark. It has no payload; `index` is the offset up to which the segment was synced before; `kind` is
/// 1 in the final mark of a clean stop.
const SYNC_MARK: u8 = 0x01;

/// Set if the body is in an earlier record.
const SHARED_BODY: u8 = 0x02;
/// Length of the reference to that record.
const REFERENCE_LEN: usize = 16;

/// Set in a piece of a body.
const PIECE: u8 = 0x04;

/// The meaning of a record's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// A head and a body.
    Whole,
    /// A head and a [`BodyReference`].
    Reference,
    Piece,
    SyncMark,
}

/// The header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) len: u32,
    pub(super) shard: u16,
    pub(super) kind: u8,
    pub(super) form: Form,
    pub(super) index: u64,
    pub(super) payload_crc: u32,
}

impl RecordHeader {
    /// Returns the header of `append`, whose payload must not exceed [`PAYLOAD_BYTES_MAX`].
    pub(super) fn for_append(append: &Append, len: u32, seed: u32) -> Self {
        let payload_crc = crc32c_append(crc32c_append(seed, &append.head), &append.body);
        Self {
            len,
            shard: append.shard,
            kind: append.kind,
            form: Form::Whole,
            index: append.index,
            payload_crc,
        }
    }

    /// Returns a mark that everything before `synced` was synced before this mark was written. Nothing
    /// follows a final mark.
    pub(super) fn sync_mark(synced: u64, is_final: bool, seed: u32) -> Self {
        let kind = u8::from(is_final);
        Self { len: 0, shard: 0, kind, form: Form::SyncMark, index: synced, payload_crc: seed }
    }

    pub(super) fn is_final_mark(&self) -> bool {
        self.form == Form::SyncMark && self.kind == 1
    }

    /// A cheap check that may have false positives.
    pub(super) fn may_be_mark(bytes: &[u8]) -> bool {
        bytes.get(7) == Some(&(WRITTEN | SYNC_MARK))
    }

    pub(super) fn encode(&self, seed: u32) -> [u8; RECORD_HEADER_LEN] {
        let mut bytes = [0; RECORD_HEADER_LEN];
        bytes[0..4].copy_from_slice(&self.len.to_le_bytes());
        bytes[4..6].copy_from_slice(&self.shard.to_le_bytes());
        bytes[6] = self.kind;
        bytes[7] = WRITTEN
            | match self.form {
                Form::Whole => 0,
                Form::Reference => SHARED_BODY,
                Form::Piece => PIECE,
                Form::SyncMark => SYNC_MARK,
            };
        bytes[8..16].copy_from_slice(&self.index.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.payload_crc.to_le_bytes());
        let crc = crc32c_append(seed, &bytes[..20]);
        bytes[20..24].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a header. Returns `None` if there is none or it belongs to another segment.
    pub(super) fn decode(bytes: &[u8], seed: u32) -> Option<Self> {
        let bytes: &[u8; RECORD_HEADER_LEN] = bytes.first_chunk()?;
        let flags = bytes[7];
        if flags & WRITTEN == 0 || crc32c_append(seed, &bytes[..20]) != u32_at(bytes, 20) {
            return None;
        }
        Some(Self {
            len: u32_at(bytes, 0),
            shard: u16::from_le_bytes([bytes[4], bytes[5]]),
            kind: bytes[6],
            form: match flags & !WRITTEN {
                0 => Form::Whole,
                SHARED_BODY => Form::Reference,
                PIECE => Form::Piece,
                SYNC_MARK => Form::SyncMark,
                _ => return None,
            },
            index: u64::from(u32_at(bytes, 8)) | u64::from(u32_at(bytes, 12)) << 32,
            payload_crc: u32_at(bytes, 16),
        })
    }

    /// Length of the whole record in the segment, in bytes.
    pub(super) fn size(&self) -> u64 {
        record_size(u64::from(self.len))
    }

    pub(super) fn matches(&self, payload: &[u8], seed: u32) -> bool {
        crc32c_append(seed, payload) == self.payload_crc
    }

    pub(super) fn entry<'a>(&self, payload: &'a [u8], shared_body: Option<&'a Bytes>) -> Entry<'a> {
        Entry { shard: self.shard, index: self.index, kind: self.kind, payload, shared_body }
    }
}

/// Length of a record with a reference instead of its body.
pub(super) fn reference_size(append: &Append) -> u64 {
    record_size((append.head.len() + REFERENCE_LEN) as u64)
}

/// Reference to an earlier record that contains the same body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BodyReference {
    /// Offset of the record in the segment.
    pub(super) offset: u64,
    /// Length of the body.
    pub(super) len: u32,
    /// Number of queues that store the body.
    pub(super) queues: u32,
}

impl BodyReference {
    /// Returns the payload of a record with this head.
    pub(super) fn encode(self, head: &[u8]) -> Vec<u8> {
        let mut payload = Vec::with_capacity(head.len() + REFERENCE_LEN);
        payload.extend_from_slice(head);
        payload.extend_from_slice(&self.offset.to_le_bytes());
        payload.extend_from_slice(&self.len.to_le_bytes());
        payload.extend_from_slice(&self.queues.to_le_bytes());
        payload
    }

    /// Returns the head of a record, and the reference after it.
    pub(super) fn decode(payload: &[u8]) -> Option<(&[u8], Self)> {
        let (rest, queues) = payload.split_last_chunk::<4>()?;
        let (rest, len) = rest.split_last_chunk::<4>()?;
        let (head, offset) = rest.split_last_chunk::<8>()?;
        let (len, queues) = (u32::from_le_bytes(*len), u32::from_le_bytes(*queues));
        Some((head, Self { offset: u64::from_le_bytes(*offset), len, queues }))
    }
}

/// Length of a record with a payload of `len` bytes in the segment.
pub(super) fn record_size(len: u64) -> u64 {
    (RECORD_HEADER_LEN as u64 + len).next_multiple_of(RECORD_ALIGNMENT)
}

fn u32_at(bytes: &[u8; RECORD_HEADER_LEN], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn headers_round_trip(shard: u16, index: u64, kind: u8, head: Vec<u8>, body: Vec<u8>, seed: u32) {
            let payload = [head.clone(), body.clone()].concat();
            let append = Append { shard, index, kind, head, body: body.into() };
            let written = RecordHeader::for_append(&append, u32::try_from(payload.len()).unwrap(), seed);
            let read = RecordHeader::decode(&written.encode(seed), seed).unwrap();
            prop_assert_eq!(written, read);
            prop_assert!(read.matches(&payload, seed));
        }

        #[test]
        fn header_with_another_seed_is_invalid(index: u64, seed: u32, other: u32) {
            prop_assume!(seed != other);
            let bytes = RecordHeader::sync_mark(index, false, seed).encode(seed);
            prop_assert_eq!(RecordHeader::decode(&bytes, other), None);
        }

        #[test]
        fn any_flipped_bit_is_detected(index: u64, seed: u32, bit in 0..RECORD_HEADER_LEN * 8) {
            let mut bytes = RecordHeader::sync_mark(index, false, seed).encode(seed);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(RecordHeader::decode(&bytes, seed), None);
        }
    }

    #[test]
    fn zeros_are_not_a_record() {
        assert!((0..100_000).all(|seed| RecordHeader::decode(&[0; RECORD_HEADER_LEN], seed).is_none()));
    }
}
