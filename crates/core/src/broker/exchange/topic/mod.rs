//! Topic exchanges (AMQP 0-9-1, section 3.1.3.3): in patterns `*` matches one word and `#` any number of
//! words.
//!
//! - `words`: IDs for the words of all patterns
//! - `node_set`: the trie nodes that match the first words of a key

mod node_set;
mod words;

use super::{BindingRef, HopSet, Steps};
use crate::broker::maps::Map;
use node_set::NodeSet;
use words::{WordId, WordTable};

/// Index of a node; `NO_NODE` means none.
type TrieNodeId = u32;

const ROOT: TrieNodeId = 0;
const NO_NODE: TrieNodeId = TrieNodeId::MAX;
/// Number of unused nodes that never cause a compaction.
const FREE_NODES_KEPT: usize = 16;

/// The bindings of a topic exchange: a trie of the words in their patterns.
///
/// All nodes share one vector and all edges one map, so that a new pattern needs few allocations.
#[derive(Debug)]
pub(crate) struct Topic {
    words: WordTable,
    nodes: Vec<TrieNode>,
    free: Vec<TrieNodeId>,
    edges: Map<Edge, TrieNodeId>,
}

#[derive(Debug)]
struct TrieNode {
    /// Child for `*`.
    star_child: TrieNodeId,
    /// Child for `#`.
    hash_child: TrieNodeId,
    /// Number of children for plain words.
    word_children: u32,
    /// The node was reached by `#`, so it also matches all following words.
    is_hash: bool,
    hops: HopSet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Edge {
    from: TrieNodeId,
    word: WordId,
}

impl Default for Topic {
    fn default() -> Self {
        Self {
            words: WordTable::default(),
            nodes: vec![TrieNode::new(false)],
            free: Vec::new(),
            edges: Map::default(),
        }
    }
}

impl Topic {
    pub(crate) fn add(&mut self, binding: BindingRef<'_>) {
        let end = split(binding.key).fold(ROOT, |node, word| self.child_or_new(node, word));
        self.nodes[end as usize].hops.add(binding.hop);
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        let mut path = Vec::new();
        let mut node = ROOT;
        for word in split(binding.key) {
            let Some(child) = self.child(node, word) else { return };
            path.push((node, word, child));
            node = child;
        }
        self.nodes[node as usize].hops.remove(binding.hop);
        for (parent, word, child) in path.into_iter().rev() {
            if !self.nodes[child as usize].is_unused() {
                break;
            }
            self.remove_child(parent, word, child);
        }
        if self.free.len() > 2 * (self.nodes.len() - self.free.len()) + FREE_NODES_KEPT {
            self.compact();
        }
    }

    /// Frees the memory of removed patterns, which no longer count against the memory of the vhost. The remaining
    /// nodes and words get new IDs.
    fn compact(&mut self) {
        let mut ids = vec![ROOT; self.nodes.len()];
        std::mem::take(&mut self.free).into_iter().for_each(|id| ids[id as usize] = NO_NODE);
        ids.iter_mut().filter(|id| **id != NO_NODE).zip(ROOT..).for_each(|(id, new)| *id = new);
        let new_id = |id: TrieNodeId| ids.get(id as usize).copied().unwrap_or(NO_NODE);
        let mut new_ids = ids.iter();
        self.nodes.retain_mut(|node| {
            (node.star_child, node.hash_child) = (new_id(node.star_child), new_id(node.hash_child));
            new_ids.next() != Some(&NO_NODE)
        });
        self.nodes.shrink_to_fit();
        let new_word = self.words.compact();
        let edges = self.edges.iter().map(|(edge, child)| {
            (Edge { from: new_id(edge.from), word: new_word(edge.word) }, new_id(*child))
        });
        self.edges = edges.collect();
    }

    /// Calls `visitor` for the hops of every pattern that matches any of the keys, once for each pattern.
    pub(crate) fn visit(&self, keys: &[&str], steps: &Steps, visitor: impl FnMut(&HopSet)) {
        let matched = match keys {
            [key] => self.matching(key, steps),
            keys => {
                let mut all = NodeSet::new();
                for key in keys.iter().take_while(|_| !steps.is_exceeded()) {
                    self.matching(key, steps).as_slice().iter().for_each(|&node| all.push(node));
                }
                all.deduplicate();
                all
            }
        };
        let hop_sets = matched.as_slice().iter().map(|&node| &self.nodes[node as usize].hops);
        hop_sets.filter(|hop_set| !hop_set.is_empty()).for_each(visitor);
    }

    /// Returns the last nodes of all patterns that match the key, among others. All patterns are matched at
    /// the same time, so the work is at most the number of words times the number of nodes. Patterns with many
    /// wildcards can come close to that, so it is limited.
    fn matching(&self, key: &str, steps: &Steps) -> NodeSet {
        let mut current = NodeSet::new();
        let mut next = NodeSet::new();
        self.add_with_hash_children(ROOT, &mut current);
        for word in split(key) {
            if !steps.take(current.as_slice().len()) {
                return NodeSet::new();
            }
            let number = self.words.find(word);
            next.clear();
            for &node in current.as_slice() {
                self.step(node, number, &mut next);
            }
            next.deduplicate();
            std::mem::swap(&mut current, &mut next);
            if current.as_slice().is_empty() {
                break;
            }
        }
        steps.take(current.as_slice().len());
        current
    }

    pub(crate) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        self.nodes.iter().map(|node| &node.hops)
    }

    /// Adds the nodes that the next word leads to.
    fn step(&self, node: TrieNodeId, word: Option<WordId>, next: &mut NodeSet) {
        let trie_node = &self.nodes[node as usize];
        if trie_node.is_hash {
            // The node's `#` child is already in the set.
            next.push(node);
        }
        if trie_node.star_child != NO_NODE {
            self.add_with_hash_children(trie_node.star_child, next);
        }
        if trie_node.word_children == 0 {
            return;
        }
        if let Some(&child) = word.and_then(|word| self.edges.get(&Edge { from: node, word })) {
            self.add_with_hash_children(child, next);
        }
    }

    /// Adds a node and its `#` children, because `#` also matches no word.
    fn add_with_hash_children(&self, mut node: TrieNodeId, set: &mut NodeSet) {
        while node != NO_NODE {
            set.push(node);
            node = self.nodes[node as usize].hash_child;
        }
    }

    fn child(&self, node: TrieNodeId, word: &str) -> Option<TrieNodeId> {
        let trie_node = &self.nodes[node as usize];
        match word {
            "*" => Some(trie_node.star_child).filter(|&child| child != NO_NODE),
            "#" => Some(trie_node.hash_child).filter(|&child| child != NO_NODE),
            word => {
                self.words.find(word).and_then(|word| self.edges.get(&Edge { from: node, word }).copied())
            }
        }
    }

    fn child_or_new(&mut self, node: TrieNodeId, word: &str) -> TrieNodeId {
        if let Some(child) = self.child(node, word) {
            return child;
        }
        let child = self.new_node(word == "#");
        let trie_node = &mut self.nodes[node as usize];
        match word {
            "*" => trie_node.star_child = child,
            "#" => trie_node.hash_child = child,
            word => {
                trie_node.word_children += 1;
                let word = self.words.acquire(word);
                self.edges.insert(Edge { from: node, word }, child);
            }
        }
        child
    }

    fn new_node(&mut self, is_hash: bool) -> TrieNodeId {
        if let Some(id) = self.free.pop() {
            self.nodes[id as usize] = TrieNode::new(is_hash);
            return id;
        }
        let id = TrieNodeId::try_from(self.nodes.len()).expect("more nodes than fit into memory");
        self.nodes.push(TrieNode::new(is_hash));
        id
    }

    fn remove_child(&mut self, parent: TrieNodeId, word: &str, child: TrieNodeId) {
        let trie_node = &mut self.nodes[parent as usize];
        match word {
            "*" => trie_node.star_child = NO_NODE,
            "#" => trie_node.hash_child = NO_NODE,
            word => {
                trie_node.word_children -= 1;
                if let Some(word) = self.words.release(word) {
                    self.edges.remove(&Edge { from: parent, word });
                }
            }
        }
        self.free.push(child);
    }
}

impl TrieNode {
    fn new(is_hash: bool) -> Self {
        Self { star_child: NO_NODE, hash_child: NO_NODE, word_children: 0, is_hash, hops: HopSet::default() }
    }

    fn is_unused(&self) -> bool {
        self.hops.is_empty()
            && self.word_children == 0
            && self.star_child == NO_NODE
            && self.hash_child == NO_NODE
    }
}

/// Splits a key or pattern at its dots. An empty key has no words; empty words between dots count.
fn split(key: &str) -> impl Iterator<Item = &str> {
    Some(key).filter(|key| !key.is_empty()).into_iter().flat_map(|key| key.split('.'))
}

#[cfg(test)]
mod tests;
