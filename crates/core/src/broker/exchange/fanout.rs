//! Fanout exchanges (AMQP 0-9-1, section 3.1.3.2): keys and arguments are ignored.

use super::{BindingRef, HopSet};

#[derive(Debug, Default)]
pub(crate) struct Fanout {
    all: HopSet,
}

impl Fanout {
    pub(crate) fn add(&mut self, binding: BindingRef<'_>) {
        self.all.add(binding.hop);
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        self.all.remove(binding.hop);
    }

    pub(crate) fn matching(&self) -> &HopSet {
        &self.all
    }
}
