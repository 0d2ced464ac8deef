//! An upper bound for the steps that one routing key can take in a trie.
//!
//! A key matches at most one plain word at each node. So 100,000 patterns such as `device.N.*.set` take no more steps than one
//! of them: they have the same *shape*, which counts once. A `#` with words behind it tries those words at each position of the
//! key. With two such `#`, one key can reach the second of many patterns, so only the words before the first are disregarded.

use super::split;
use crate::maps::PersistentSortedMap;

/// A routing key has at most 255 bytes, which may all be dots. One more round finds the matches after its last word.
const ROUNDS_MAX: usize = 257;
/// Patterns with at most this many words, and without a `#` before the last, have so few shapes that those are not recorded.
const SHORT_WORDS_MAX: usize = 8;
/// The steps for one such pattern, and for all of them together: a binary tree, with a `#` at each inner node.
const SHORT_STEPS: usize = SHORT_WORDS_MAX + 1;
const ALL_SHORT_STEPS: usize = 3 << SHORT_WORDS_MAX;

#[derive(Clone, Debug, Default)]
pub(super) struct Shapes {
    /// The number of bindings with each shape.
    counts: PersistentSortedMap<Box<str>, usize>,
    steps: usize,
}

impl Shapes {
    pub(super) fn add(&mut self, pattern: &str) {
        let Some((shape, steps)) = shape_of(pattern) else { return };
        let count = self.counts.get(&shape).map_or(1, |count| count + 1);
        self.counts.insert_mut(shape, count);
        self.steps += if count == 1 { steps } else { 0 };
    }

    pub(super) fn remove(&mut self, pattern: &str) {
        let Some((shape, steps)) = shape_of(pattern) else { return };
        match self.counts.get_mut(&shape) {
            Some(1) => {
                self.counts.remove_mut(&shape);
                self.steps -= steps;
            }
            Some(count) => *count -= 1,
            None => {}
        }
    }

    /// Returns the bound for a trie with this number of bindings.
    pub(super) fn steps_max(&self, bindings: usize) -> usize {
        self.steps + bindings.saturating_mul(SHORT_STEPS).min(ALL_SHORT_STEPS)
    }

    /// Returns the steps that a pattern would add because its shape is new.
    pub(super) fn steps_of_new(&self, pattern: &str) -> usize {
        shape_of(pattern).filter(|(shape, _)| !self.counts.contains_key(shape)).map_or(0, |(_, steps)| steps)
    }
}

/// Returns the shape of a pattern and its steps, or `None` for a short pattern.
fn shape_of(pattern: &str) -> Option<(Box<str>, usize)> {
    let words: Vec<_> = split(pattern).collect();
    let mut inner_hashes = (0..words.len().saturating_sub(1)).filter(|at| words[*at] == "#");
    let (first_hash, second_hash) = (inner_hashes.next(), inner_hashes.next());
    if first_hash.is_none() && words.len() <= SHORT_WORDS_MAX {
        return None;
    }
    let head = first_hash.unwrap_or(words.len());
    let is_kept = |at, word| matches!(word, "*" | "#") || second_hash.is_some() && at > head;
    let shape: Vec<_> =
        (0..).zip(&words).map(|(at, word)| if is_kept(at, *word) { *word } else { "" }).collect();
    Some((shape.join(".").into(), 1 + head + ROUNDS_MAX * (words.len() - head)))
}
