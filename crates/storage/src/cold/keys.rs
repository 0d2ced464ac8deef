//! Keys of the cold store. Numbers are big endian, so that keys sort like numbers.

/// One byte more than the longest key of a queue.
const QUEUE_END_BYTES: usize = 17;

/// Key of a queue's row.
pub(super) fn queue(queue: u64) -> [u8; 8] {
    queue.to_be_bytes()
}

/// Key of a chunk, in `chunks` and `data`.
pub(super) fn chunk(queue: u64, first_seq: u64) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&queue.to_be_bytes());
    key[8..].copy_from_slice(&first_seq.to_be_bytes());
    key
}

/// Splits the key of a chunk into queue and first sequence number.
pub(super) fn split_chunk_key(key: &[u8]) -> Option<(u64, u64)> {
    number(key, 0).zip(number(key, 1))
}

/// A key greater than all keys of a queue.
pub(super) fn queue_end(queue: u64) -> [u8; QUEUE_END_BYTES] {
    let mut key = [0xff; QUEUE_END_BYTES];
    key[..8].copy_from_slice(&queue.to_be_bytes());
    key
}

/// Key of the mark that ties the store to its log.
pub(super) const MARK: &[u8] = b"mark";

/// Prefix of the keys for applied indexes.
pub(super) const APPLIED_PREFIX: &[u8; 8] = b"applied/";
/// End of these keys: `0` follows `/`.
pub(super) const APPLIED_END: &[u8; 8] = b"applied0";

/// Key of a shard's applied index.
pub(super) fn applied(shard: u16) -> [u8; 10] {
    let mut key = [0; 10];
    key[..8].copy_from_slice(APPLIED_PREFIX);
    key[8..].copy_from_slice(&shard.to_be_bytes());
    key
}

/// Prefix of the keys for rows of groups.
pub(super) const GROUP_PREFIX: &[u8; 6] = b"group/";
/// End of these keys: `0` follows `/`.
pub(super) const GROUPS_END: &[u8; 6] = b"group0";

/// Key of a named row of a group.
pub(super) fn group(group: u16, name: &str) -> Vec<u8> {
    [GROUP_PREFIX, group.to_be_bytes().as_slice(), name.as_bytes()].concat()
}

/// Splits the key of a group's row into group and name.
pub(super) fn split_group_key(key: &[u8]) -> Option<(u16, &[u8])> {
    let (group, name) = key.strip_prefix(GROUP_PREFIX)?.split_first_chunk()?;
    Some((u16::from_be_bytes(*group), name))
}

/// Returns the `index`-th `u64` of a key or value.
pub(super) fn number(bytes: &[u8], index: usize) -> Option<u64> {
    let number = bytes.get(index * 8..)?.first_chunk()?;
    Some(u64::from_be_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_like_numbers() {
        assert!(chunk(1, 255) < chunk(1, 256));
        assert!(chunk(u64::MAX, u64::MAX).as_slice() < queue_end(u64::MAX).as_slice());
        assert!(queue_end(7).as_slice() < queue(8).as_slice());
        assert_eq!(number(&chunk(1, 2), 1), Some(2));
        assert_eq!(number(&chunk(1, 2), 2), None);
        let key = group(258, "state");
        assert_eq!(split_group_key(&key), Some((258, b"state".as_slice())));
        assert!(
            key.as_slice() > GROUP_PREFIX.as_slice()
                && group(u16::MAX, "z").as_slice() < GROUPS_END.as_slice()
        );
    }
}
