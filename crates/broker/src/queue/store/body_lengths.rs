//! Body lengths of messages that are not in memory, for queues with a limit of bytes.

use serde::{Deserialize, Serialize};

use super::segment::to_usize;

/// Body lengths by position in a segment. Settled messages may have a length of 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum BodyLengths {
    /// The queue had no limit of bytes.
    #[default]
    Unknown,
    /// All bodies have this length.
    Same(u32),
    Each(Box<[u32]>),
}

impl BodyLengths {
    /// Creates the table from pairs of position and length. All positions must be below `span`.
    pub(super) fn new(lengths: Vec<(u32, u32)>, span: u32) -> Self {
        let first = lengths.first().map_or(0, |(_, length)| *length);
        if lengths.iter().all(|(_, length)| *length == first) {
            return Self::Same(first);
        }
        let mut each = vec![0; to_usize(span)];
        for (position, length) in lengths {
            if let Some(slot) = each.get_mut(to_usize(position)) {
                *slot = length;
            }
        }
        Self::Each(each.into())
    }

    /// Returns the length at a position, or 0 if it is unknown.
    pub(super) fn get(&self, position: u32) -> u32 {
        match self {
            Self::Unknown => 0,
            Self::Same(length) => *length,
            Self::Each(each) => each.get(to_usize(position)).copied().unwrap_or(0),
        }
    }

    /// Returns the memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Unknown | Self::Same(_) => 0,
            Self::Each(each) => each.len() * 4,
        }
    }

    /// Returns whether a segment with this span can have these lengths.
    pub(super) fn fits(&self, span: u32) -> bool {
        !matches!(self, Self::Each(each) if each.len() != to_usize(span))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn lengths_are_found_by_position(
            lengths in prop::collection::btree_map(0u32..50, prop_oneof![Just(7u32), any::<u32>()], 0..20),
        ) {
            let body_lengths = BodyLengths::new(lengths.clone().into_iter().collect(), 50);
            prop_assert!(body_lengths.fits(50));
            for (position, length) in lengths {
                prop_assert_eq!(body_lengths.get(position), length);
            }
        }
    }
}
