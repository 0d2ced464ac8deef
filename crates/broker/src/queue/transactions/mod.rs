//! A queue's part in a `tx.commit`.
//!
//! - `commits`: reserves and applies its messages and settlements
//! - `promises`: settlements that another place decides

pub(super) mod commits;
pub(super) mod promises;
