//! Limit on the work for routing one message, or for a search in the topology.

use std::cell::Cell;

/// A budget of work. A step compares one word, header, key or destination.
#[derive(Debug)]
pub struct Steps {
    max: usize,
    left: Cell<usize>,
    is_exceeded: Cell<bool>,
}

impl Steps {
    /// Allows `max` steps; 0 means no limit.
    #[must_use]
    pub fn new(max: usize) -> Self {
        let max = if max == 0 { usize::MAX } else { max };
        Self { max, left: Cell::new(max), is_exceeded: Cell::new(false) }
    }

    /// Takes steps. Returns false if the limit does not allow them. The caller must stop then, and the result
    /// of its work is void.
    #[inline]
    pub fn take(&self, count: usize) -> bool {
        let left = self.left.get().checked_sub(count);
        self.left.set(left.unwrap_or(0));
        if left.is_none() {
            self.is_exceeded.set(true);
        }
        left.is_some()
    }

    #[must_use]
    pub fn taken(&self) -> usize {
        self.max - self.left.get()
    }

    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.is_exceeded.get()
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
