//! Compresses chunks with LZ4 before RocksDB receives them. RocksDB would copy them three times before it compresses
//! them.
//!
//! A compressed chunk, little endian:
//!
//! ```text
//!  0 magic | 8 length of the front u32 | 12 length of the records u32 | 16 the front, then the compressed records
//! ```

use lz4::block;

/// No uncompressed chunk begins like this, because it would be an impossible number of records.
const MAGIC: [u8; 8] = *b"\xff\xff\xff\xffLZ4\n";
const HEADER_BYTES: usize = 16;
/// Smaller chunks are left to RocksDB, which compresses them together with their neighbours.
pub(super) const COMPRESSED_BYTES_MIN: usize = 1024;

/// Returns the compressed chunk, or `None` if that would save less than an eighth. `buffer` is for reuse.
pub(super) fn compress(front: &[u8], records: &[u8], buffer: &mut Vec<u8>) -> Option<Vec<u8>> {
    if records.len() < COMPRESSED_BYTES_MIN {
        return None;
    }
    buffer.resize(buffer.len().max(block::compress_bound(records.len()).ok()?), 0);
    let length = block::compress_to_buffer(records, None, false, buffer).ok()?;
    if HEADER_BYTES + length > records.len() / 8 * 7 {
        return None;
    }
    let encode = |bytes: &[u8]| u32::try_from(bytes.len()).ok().map(u32::to_le_bytes);
    Some([&MAGIC[..], &encode(front)?, &encode(records)?, front, &buffer[..length]].concat())
}

/// Returns the original of a stored chunk, which need not be compressed, or `None` if it is damaged.
pub(super) fn decompress(stored: Vec<u8>) -> Option<Vec<u8>> {
    let Some(rest) = stored.strip_prefix(&MAGIC) else { return Some(stored) };
    let decode = |length: &[u8; 4]| usize::try_from(u32::from_le_bytes(*length)).ok();
    let (front_length, rest) = rest.split_first_chunk()?;
    let (records_length, rest) = rest.split_first_chunk()?;
    let (front, compressed) = rest.split_at_checked(decode(front_length)?)?;
    decompress_after(front, compressed, decode(records_length)?)
}

/// Returns `front` and the content of an LZ4 block, or `None` if that does not have `length` bytes.
fn decompress_after(front: &[u8], compressed: &[u8], length: usize) -> Option<Vec<u8>> {
    // LZ4 compresses at most 255 times.
    if length > compressed.len().saturating_mul(255) {
        return None;
    }
    let mut bytes = vec![0; front.len() + length];
    let (copy, rest) = bytes.split_at_mut(front.len());
    copy.copy_from_slice(front);
    let written = block::decompress_to_buffer(compressed, Some(i32::try_from(length).ok()?), rest).ok()?;
    (written == length).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_format_is_unchanged() {
        let stored = b"\xff\xff\xff\xffLZ4\n\x02\0\0\0\x00\x04\0\0ab\x1f7\x01\0\xff\xff\xff\xe9\x60777777";
        assert_eq!(decompress(stored.to_vec()).unwrap(), [&b"ab"[..], &[b'7'; 1024]].concat());
    }

    proptest! {
        #[test]
        fn chunks_are_restored_and_damaged_ones_cause_no_panic(
            front in prop::collection::vec(any::<u8>(), 0..50),
            word in prop::collection::vec(any::<u8>(), 1..100),
            count in 1024usize..3000,
            (position, flip) in any::<(prop::sample::Index, u8)>(),
        ) {
            let records = word.repeat(count);
            let mut stored = compress(&front, &records, &mut Vec::new()).unwrap();
            prop_assert!(decompress(stored.clone()) == Some([front, records].concat()));
            prop_assert!(decompress(stored[..stored.len() - 1].to_vec()).is_none());
            *position.get_mut(&mut stored) ^= flip;
            decompress(stored);
        }
    }
}
