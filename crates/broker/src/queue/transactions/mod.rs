//! A queue's part in a `tx.commit`.
//!
//! - `commits`: reserves and applies its messages and settlements
//! - `prepared`: settlements that another participant decides

pub(super) mod commits;
pub(super) mod prepared;
