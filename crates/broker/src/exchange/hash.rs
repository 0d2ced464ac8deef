//! Hash functions for routing. Their results never change, so that a restart or an upgrade does not reroute
//! messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Hashes bytes with FNV-1a and mixes the result.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    mix(bytes.iter().fold(OFFSET, |state, byte| (state ^ u64::from(*byte)).wrapping_mul(PRIME)))
}

/// Mixes all bits; the function is a bijection (the finalizer of SplitMix64).
pub(super) fn mix(mut state: u64) -> u64 {
    state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

/// Maps a hash evenly to an index below `count`. Returns `None` if `count` is 0.
pub(super) fn pick_index(hash: u64, count: usize) -> Option<usize> {
    let index = (u128::from(hash) * u128::try_from(count).ok()?) >> 64;
    usize::try_from(index).ok().filter(|_| count > 0)
}

/// Pseudo-random number generator for concurrent use. Clones continue the same sequence.
#[derive(Clone, Debug)]
pub(crate) struct SplitMix64(Arc<AtomicU64>);

impl SplitMix64 {
    pub(super) fn new(seed: u64) -> Self {
        Self(Arc::new(AtomicU64::new(seed)))
    }

    pub(super) fn next(&self) -> u64 {
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        mix(self.0.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_never_change() {
        assert_eq!(hash(b""), 0xf52a_15e9_a9b5_e89b);
        assert_eq!(hash(b"key"), 0x487e_b6f7_e0ea_7e7c);
    }

    #[test]
    fn indices_are_evenly_distributed() {
        assert_eq!(pick_index(u64::MAX, 0), None);
        assert_eq!((pick_index(0, 7), pick_index(u64::MAX, 7)), (Some(0), Some(6)));
        let numbers = SplitMix64::new(1);
        let mut counts = [0_u32; 7];
        (0..70_000).filter_map(|_| pick_index(numbers.next(), 7)).for_each(|index| counts[index] += 1);
        assert!(counts.iter().all(|count| count.abs_diff(10_000) < 500), "{counts:?}");
    }
}
