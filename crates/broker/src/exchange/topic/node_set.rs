//! A set of trie nodes that does not allocate while it is small.

use super::TrieNode;
use crate::maps::Set;

/// Number of nodes that are stored without an allocation.
const INLINE_NODES: usize = 16;

pub(super) struct NodeSet<'t> {
    inline: [&'t TrieNode; INLINE_NODES],
    inline_len: usize,
    /// Contains all nodes once the inline part is full.
    spilled: Vec<&'t TrieNode>,
}

impl<'t> NodeSet<'t> {
    /// Creates an empty set. Any node can serve as the `filler` of its unused places.
    pub(super) fn new(filler: &'t TrieNode) -> Self {
        Self { inline: [filler; INLINE_NODES], inline_len: 0, spilled: Vec::new() }
    }

    #[inline]
    pub(super) fn push(&mut self, node: &'t TrieNode) {
        match self.inline.get_mut(self.inline_len) {
            Some(slot) if self.spilled.is_empty() => {
                *slot = node;
                self.inline_len += 1;
            }
            _ => self.spill(node),
        }
    }

    fn spill(&mut self, node: &'t TrieNode) {
        self.spilled.extend_from_slice(&self.inline[..self.inline_len]);
        self.inline_len = 0;
        self.spilled.push(node);
    }

    pub(super) fn clear(&mut self) {
        self.inline_len = 0;
        self.spilled.clear();
    }

    pub(super) fn as_slice(&self) -> &[&'t TrieNode] {
        if self.spilled.is_empty() { &self.inline[..self.inline_len] } else { &self.spilled }
    }

    pub(super) fn deduplicate(&mut self) {
        if self.spilled.is_empty() {
            self.deduplicate_inline();
        } else {
            // Not by sorting, because the order of addresses differs between runs.
            let mut seen = Set::default();
            seen.reserve(self.spilled.len());
            self.spilled.retain(|node| seen.insert(std::ptr::from_ref(*node)));
        }
    }

    fn deduplicate_inline(&mut self) {
        let mut length = 0;
        for index in 0..self.inline_len {
            let node = self.inline[index];
            if !self.inline[..length].iter().any(|known| std::ptr::eq(*known, node)) {
                self.inline[length] = node;
                length += 1;
            }
        }
        self.inline_len = length;
    }
}
