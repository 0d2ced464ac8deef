//! Limit on the work for routing one message, or for a search in the topology.

use std::cell::Cell;

/// A budget of work. A step compares one word, header, key or destination.
#[derive(Debug)]
pub struct Steps {
    max: Cell<usize>,
    taken: Cell<usize>,
}

impl Steps {
    /// Allows `max` steps; 0 means no limit.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self { max: Cell::new(if max == 0 { usize::MAX } else { max }), taken: Cell::new(0) }
    }

    /// Allows further steps, unless the limit is exceeded already.
    #[inline]
    pub(crate) fn raise_limit(&self, count: usize) {
        if !self.is_exceeded() {
            self.max.set(self.max.get().saturating_add(count));
        }
    }

    /// Takes steps. Returns false if the limit does not allow them. The caller must stop then, and the result
    /// of its work is void.
    #[inline]
    pub fn take(&self, count: usize) -> bool {
        self.taken.set(self.taken.get().saturating_add(count));
        !self.is_exceeded()
    }

    #[must_use]
    pub fn taken(&self) -> usize {
        self.taken.get().min(self.max.get())
    }

    #[inline]
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.taken > self.max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_beyond_the_limit_are_refused() {
        let steps = Steps::new(10);
        assert!(steps.take(10) && !steps.is_exceeded());
        assert!(!steps.take(1) && steps.is_exceeded());
        assert_eq!(steps.taken(), 10);
        assert!(Steps::new(0).take(usize::MAX), "0 means no limit");
    }
}
