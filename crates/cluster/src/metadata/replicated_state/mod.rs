//! Replicated metadata of the cluster: topology and members, changed only by the entries of one Raft log.
//!
//! - `recent_replies`: results of recent commands, for repeated requests
//! - `rows`: rows of the cold store for members, results and the log index
//! - `state`: applies the entries
//!
//! This module is deterministic: it uses no clock, network or files, so all nodes compute the same state.

mod recent_replies;
mod rows;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use rows::{applied_row, restoring_row};
pub use state::{EntryEffects, MetadataState};
