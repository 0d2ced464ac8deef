//! One small buffer for each thread, which connections borrow for a turn.
//!
//! Most turns read or write one small message. Allocating a buffer for each costs more than parsing the message, and
//! thousands of connections that each kept one would fill the memory and the processor's caches.

use std::cell::Cell;

pub(super) const SPARE_BYTES: usize = 4 * 1024;

thread_local! {
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Gives `buffer` a capacity of [`SPARE_BYTES`] if it has none.
#[inline]
pub(super) fn borrow(buffer: &mut Vec<u8>) {
    if buffer.capacity() == 0 {
        SPARE.with(|spare| spare.swap(Cell::from_mut(buffer)));
        if buffer.capacity() == 0 {
            buffer.reserve_exact(SPARE_BYTES);
        }
    }
}

/// Leaves `buffer` without content and capacity.
#[inline]
pub(super) fn release(buffer: &mut Vec<u8>) {
    let mut released = std::mem::take(buffer);
    if released.capacity() == SPARE_BYTES {
        released.clear();
        SPARE.set(released);
    }
}
