//! A queue that deletes itself, because of auto-delete or `x-expires`.
//!
//! - `pending_deletion`: waits for the last dead letters
//! - `grace_period`: the time for which a transient auto-delete queue waits for lost consumers

pub(super) mod grace_period;
pub(super) mod pending_deletion;
