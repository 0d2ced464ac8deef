//! IDs for the words in topic patterns.

use crate::broker::maps::Map;

/// ID of a word. Reused when no edge uses the word any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct WordId(u32);

#[derive(Debug, Default)]
pub(super) struct WordTable {
    by_text: Map<Box<str>, WordUse>,
    free: Vec<WordId>,
    /// Highest ID that is in use or free.
    allocated: u32,
}

#[derive(Debug)]
struct WordUse {
    word: WordId,
    edges: u32,
}

impl WordTable {
    pub(super) fn find(&self, text: &str) -> Option<WordId> {
        self.by_text.get(text).map(|entry| entry.word)
    }

    /// Returns the ID of a word and counts one more edge that uses it.
    pub(super) fn acquire(&mut self, text: &str) -> WordId {
        if let Some(entry) = self.by_text.get_mut(text) {
            entry.edges += 1;
            return entry.word;
        }
        let word = self.free.pop().unwrap_or_else(|| {
            self.allocated += 1;
            WordId(self.allocated)
        });
        self.by_text.insert(text.into(), WordUse { word, edges: 1 });
        word
    }

    /// Counts one edge less, removes the word with its last edge, and returns its ID.
    pub(super) fn release(&mut self, text: &str) -> Option<WordId> {
        let entry = self.by_text.get_mut(text)?;
        let word = entry.word;
        entry.edges -= 1;
        if entry.edges == 0 {
            self.by_text.remove(text);
            self.free.push(word);
        }
        Some(word)
    }

    /// Frees the memory of removed words. Returns the function from old to new IDs.
    pub(super) fn compact(&mut self) -> impl Fn(WordId) -> WordId + use<> {
        let mut ids = vec![WordId(0); self.allocated as usize + 1];
        (self.free, self.allocated) = (Vec::new(), 0);
        self.by_text.shrink_to_fit();
        for entry in self.by_text.values_mut() {
            self.allocated += 1;
            ids[entry.word.0 as usize] = WordId(self.allocated);
            entry.word = WordId(self.allocated);
        }
        move |word| ids[word.0 as usize]
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_text.len()
    }
}
