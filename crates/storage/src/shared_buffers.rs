//! Buffers whose bytes several queues store. The log and the cold store recognize them and write them once.

use std::{collections::BTreeMap, sync::Mutex};

use bytes::Bytes;

use crate::lock;

/// Minimum size of a shared buffer in bytes. Smaller ones are not worth the effort.
pub const SHARED_BYTES_MIN: usize = 16 * 1024;

/// The cold store keeps chunks of this size as one file for all queues, if at least [`SHARING_QUEUES_MIN`] store them.
pub const SHARED_CHUNK_BYTES: usize = 64 << 10;
/// For fewer queues, the sync of a file costs more than copies in RocksDB.
pub const SHARING_QUEUES_MIN: u32 = 8;

/// All shared buffers that are in use.
static BUFFERS: Mutex<SharedBuffers> = Mutex::new(SharedBuffers { by_address: BTreeMap::new(), last: 0 });

struct SharedBuffers {
    /// Length and identity of each buffer.
    by_address: BTreeMap<usize, (usize, Sharing)>,
    last: u64,
}

/// Identity of a shared buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sharing {
    /// Unique in this process.
    pub(super) number: u64,
    /// Number of queues that store the buffer.
    pub(super) queues: u32,
}

/// Keeps a buffer registered until its last reference is dropped.
struct SharedBuffer(Bytes);

impl AsRef<[u8]> for SharedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for SharedBuffer {
    fn drop(&mut self) {
        lock(&BUFFERS).by_address.remove(&self.0.as_ptr().addr());
    }
}

/// Returns the same bytes as a buffer that this number of queues will store.
#[must_use]
pub fn share(bytes: Bytes, queues: usize) -> Bytes {
    if bytes.len() < SHARED_BYTES_MIN || queues < 2 {
        return bytes;
    }
    register(bytes, u32::try_from(queues).unwrap_or(u32::MAX)).0
}

/// Returns the same bytes as a buffer that the log recognizes, with its number.
pub(super) fn identify(bytes: Bytes) -> (Bytes, u64) {
    match sharing_of(&bytes) {
        Some(sharing) => (bytes, sharing.number),
        None => register(bytes, 1),
    }
}

fn register(bytes: Bytes, queues: u32) -> (Bytes, u64) {
    let mut buffers = lock(&BUFFERS);
    buffers.last += 1;
    let sharing = Sharing { number: buffers.last, queues };
    buffers.by_address.insert(bytes.as_ptr().addr(), (bytes.len(), sharing));
    drop(buffers);
    (Bytes::from_owner(SharedBuffer(bytes)), sharing.number)
}

/// Returns the number of queues that store these bytes: 1, unless they are a shared buffer.
#[must_use]
pub fn sharing_queues(bytes: &Bytes) -> u32 {
    sharing_of(bytes).map_or(1, |sharing| sharing.queues)
}

/// Returns the identity of a shared buffer. Parts of a buffer have none.
pub(super) fn sharing_of(bytes: &Bytes) -> Option<Sharing> {
    if bytes.len() < SHARED_BYTES_MIN {
        return None;
    }
    let (length, sharing) = *lock(&BUFFERS).by_address.get(&bytes.as_ptr().addr())?;
    (length == bytes.len()).then_some(sharing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_recognized_until_the_last_reference_is_dropped() {
        let buffer = Bytes::from(vec![7; SHARED_BYTES_MIN + 1]);
        let shared = share(buffer.slice(1..), 5);
        let sharing = sharing_of(&shared);
        assert_eq!((&shared[..], sharing_of(&shared.clone())), (&buffer[1..], sharing));
        assert_eq!(sharing.map(|sharing| sharing.queues), Some(5));
        assert_ne!(sharing, sharing_of(&share(Bytes::copy_from_slice(&shared), 5)));
        assert_eq!((sharing_of(&shared.slice(1..)), sharing_of(&buffer)), (None, None));
        drop(shared);
        assert_eq!(sharing_of(&buffer.slice(1..)), None);
    }
}
