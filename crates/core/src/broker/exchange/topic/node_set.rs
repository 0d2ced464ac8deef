//! A set of trie nodes that does not allocate while it is small.

use super::TrieNodeId;

/// Number of nodes that are stored without an allocation.
const INLINE_NODES: usize = 16;

pub(super) struct NodeSet {
    inline: [TrieNodeId; INLINE_NODES],
    inline_len: usize,
    /// Contains all nodes once the inline part is full.
    spilled: Vec<TrieNodeId>,
}

impl NodeSet {
    pub(super) fn new() -> Self {
        Self { inline: [0; INLINE_NODES], inline_len: 0, spilled: Vec::new() }
    }

    #[inline]
    pub(super) fn push(&mut self, node: TrieNodeId) {
        match self.inline.get_mut(self.inline_len) {
            Some(slot) if self.spilled.is_empty() => {
                *slot = node;
                self.inline_len += 1;
            }
            _ => self.spill(node),
        }
    }

    fn spill(&mut self, node: TrieNodeId) {
        self.spilled.extend_from_slice(&self.inline[..self.inline_len]);
        self.inline_len = 0;
        self.spilled.push(node);
    }

    pub(super) fn clear(&mut self) {
        self.inline_len = 0;
        self.spilled.clear();
    }

    pub(super) fn as_slice(&self) -> &[TrieNodeId] {
        if self.spilled.is_empty() { &self.inline[..self.inline_len] } else { &self.spilled }
    }

    pub(super) fn deduplicate(&mut self) {
        if self.spilled.is_empty() {
            self.deduplicate_inline();
        } else {
            self.spilled.sort_unstable();
            self.spilled.dedup();
        }
    }

    fn deduplicate_inline(&mut self) {
        let mut length = 0;
        for index in 0..self.inline_len {
            let node = self.inline[index];
            if !self.inline[..length].contains(&node) {
                self.inline[length] = node;
                length += 1;
            }
        }
        self.inline_len = length;
    }
}
