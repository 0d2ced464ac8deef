//! Topic exchanges (AMQP 0-9-1, section 3.1.3.3): in patterns `*` matches one word and `#` any number of
//! words.
//!
//! - `node_set`: the trie nodes that match the first words of a key
//! - `shapes`: the most steps that a key can take

mod node_set;
mod shapes;

use std::sync::Arc;

use super::{BindingRef, Hop, HopSet, Steps};
use crate::maps::PersistentMap;
use node_set::NodeSet;
use shapes::Shapes;

/// The bindings of a topic exchange: a trie of the words in their patterns. Clones share their nodes. A pattern has at
/// most 255 bytes, which limits the recursion through the trie.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topic {
    root: Arc<TrieNode>,
    shapes: Shapes,
}

#[derive(Clone, Debug, Default)]
struct TrieNode {
    /// Child for `*`.
    star_child: Option<Arc<Self>>,
    /// Child for `#`.
    hash_child: Option<Arc<Self>>,
    /// Children for plain words; `None` instead of an empty map, which would need memory.
    word_children: Option<PersistentMap<Box<str>, Self>>,
    /// The node was reached by `#`, so it also matches all following words.
    is_hash: bool,
    hops: HopSet,
}

impl Topic {
    pub(crate) fn add(&mut self, binding: BindingRef<'_>) {
        split(binding.key).fold(Arc::make_mut(&mut self.root), TrieNode::child_or_new).hops.add(binding.hop);
        self.shapes.add(binding.key);
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        Arc::make_mut(&mut self.root).remove(&mut split(binding.key), binding.hop);
        self.shapes.remove(binding.key);
    }

    pub(crate) fn steps_max(&self, bindings: usize) -> usize {
        self.shapes.steps_max(bindings)
    }

    pub(crate) fn steps_of_new(&self, pattern: &str) -> usize {
        self.shapes.steps_of_new(pattern)
    }

    /// Calls `visitor` for the hops of every pattern that matches any of the keys, once for each pattern.
    pub(crate) fn visit(&self, keys: &[&str], steps: &Steps, visitor: impl FnMut(&HopSet)) {
        let matched = match keys {
            [key] => self.matching(key, steps),
            keys => {
                let mut all = NodeSet::new(&self.root);
                for key in keys.iter().take_while(|_| !steps.is_exceeded()) {
                    self.matching(key, steps).as_slice().iter().for_each(|&node| all.push(node));
                }
                all.deduplicate();
                all
            }
        };
        let hop_sets = matched.as_slice().iter().map(|node| &node.hops);
        hop_sets.filter(|hop_set| !hop_set.is_empty()).for_each(visitor);
    }

    /// Returns the last nodes of all patterns that match the key, among others. All patterns are matched at
    /// the same time, so the work is at most the number of words times the number of nodes. Patterns with many
    /// wildcards can come close to that, so it is limited.
    fn matching(&self, key: &str, steps: &Steps) -> NodeSet<'_> {
        let mut sets = (NodeSet::new(&self.root), NodeSet::new(&self.root));
        let (mut current, mut next) = (&mut sets.0, &mut sets.1);
        let mut finished = NodeSet::new(&self.root);
        self.root.add_with_hash_children(current, &mut finished);
        for word in split(key) {
            if !steps.take(current.as_slice().len()) {
                return NodeSet::new(&self.root);
            }
            next.clear();
            current.as_slice().iter().for_each(|node| node.step(word, next, &mut finished));
            next.deduplicate();
            (current, next) = (next, current);
            if current.as_slice().is_empty() {
                break;
            }
        }
        steps.take(current.as_slice().len() + finished.as_slice().len());
        finished.deduplicate();
        finished.as_slice().iter().for_each(|node| current.push(node));
        std::mem::replace(current, NodeSet::new(&self.root))
    }

    /// Returns the hops of each node, also the empty sets.
    pub(crate) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        let mut pending = vec![&*self.root];
        std::iter::from_fn(move || {
            let node = pending.pop()?;
            pending.extend(node.star_child.as_deref().into_iter().chain(node.hash_child.as_deref()));
            pending.extend(node.word_children.iter().flat_map(PersistentMap::values));
            Some(&node.hops)
        })
    }
}

impl TrieNode {
    /// Adds the nodes that the next word leads to.
    fn step<'t>(&'t self, word: &str, next: &mut NodeSet<'t>, finished: &mut NodeSet<'t>) {
        if self.is_hash {
            // The node's `#` child is already in the set.
            next.push(self);
        }
        if let Some(child) = &self.star_child {
            child.add_with_hash_children(next, finished);
        }
        if let Some(child) = self.word_children.as_ref().and_then(|children| children.get(word)) {
            child.add_with_hash_children(next, finished);
        }
    }

    /// Adds a node and its `#` children, because `#` also matches no word. A `#` without children matches whatever
    /// follows, so it is `finished`, and takes no step for the remaining words.
    fn add_with_hash_children<'t>(&'t self, set: &mut NodeSet<'t>, finished: &mut NodeSet<'t>) {
        for node in std::iter::successors(Some(self), |node| node.hash_child.as_deref()) {
            if node.is_hash && node.is_leaf() { finished.push(node) } else { set.push(node) }
        }
    }

    fn child_or_new(&mut self, word: &str) -> &mut Self {
        let new = || Self { is_hash: word == "#", ..Self::default() };
        match word {
            "*" => Arc::make_mut(self.star_child.get_or_insert_with(|| Arc::new(new()))),
            "#" => Arc::make_mut(self.hash_child.get_or_insert_with(|| Arc::new(new()))),
            word => {
                let children = self.word_children.get_or_insert_default();
                if !children.contains_key(word) {
                    children.insert_mut(word.into(), new());
                }
                children.get_mut(word).expect("the child was inserted")
            }
        }
    }

    /// Removes a binding with the remaining `words` of its pattern, and the nodes that only it has needed.
    fn remove<'w>(&mut self, words: &mut impl Iterator<Item = &'w str>, hop: Hop) {
        let Some(word) = words.next() else { return self.hops.remove(hop) };
        if self.is_unused() {
            return;
        }
        let child = self.child_or_new(word);
        child.remove(words, hop);
        if !child.is_unused() {
            return;
        }
        match word {
            "*" => self.star_child = None,
            "#" => self.hash_child = None,
            word => {
                drop(self.word_children.take_if(|children| children.remove_mut(word) && children.is_empty()));
            }
        }
    }

    fn is_unused(&self) -> bool {
        self.hops.is_empty() && self.is_leaf()
    }

    fn is_leaf(&self) -> bool {
        self.word_children.is_none() && self.star_child.is_none() && self.hash_child.is_none()
    }
}

/// Splits a key or pattern at its dots. An empty key has no words; empty words between dots count.
fn split(key: &str) -> impl Iterator<Item = &str> {
    Some(key).filter(|key| !key.is_empty()).into_iter().flat_map(|key| key.split('.'))
}

#[cfg(test)]
mod tests;
