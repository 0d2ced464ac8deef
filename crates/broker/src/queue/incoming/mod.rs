//! New messages, from their arrival until they are ready.
//!
//! - `publishing`: their way into the queue; `priorities`: their lanes
//! - `admission`: their checks; `duplicates`, `producers`: IDs and sequence numbers
//! - `quota`: storage outside the queue that limits them

pub(super) mod admission;
pub(super) mod duplicates;
pub(super) mod priorities;
pub(super) mod producers;
pub(super) mod publishing;
pub(super) mod quota;
