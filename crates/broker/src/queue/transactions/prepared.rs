//! Settlements of a transaction that another participant decides.
//!
//! A worker commits jobs of two partitions, which are in different groups. Only one group can log the results. If the other
//! one delivered its job again, because the worker's node failed just then, that job would get a second result. So it first
//! *prepares* the settlement: the job stays unacknowledged, whatever happens to its consumer or its leader, until the
//! outcome is known.
//!
//! ```text
//!  client's node              participant                    coordinator
//!     |-- settlements ------> logs them as prepared
//!     |-- the rest ----------------------------------------> logs the decision
//!                             settles <--------------------- repeats the outcome until it is logged
//!
//!  without an outcome:        asks ------------------------> logs that it abandons the transaction
//!                             requeues <-------------------- and refuses it if it arrives after all
//! ```
//!
//! No timer ends the prepared state; it only causes the question. The coordinator forgets a transaction when all
//! participants have logged the outcome, so a prepared transaction that it does not know can only be one that was never
//! decided.

use serde::{Deserialize, Serialize};

use crate::ids::QueueId;
use crate::queue::core::Core;
use crate::queue::kinds::Kind;
use crate::queue::store::{Change, Prepared};
use crate::queue::transactions::commits;
use crate::queue::{Effect, Settlement};

/// The time until a queue asks for an outcome, and between its questions. A question fails a transaction that is not decided
/// yet, so this is longer than a change of the leader.
pub(in crate::queue) const QUESTION_DELAY_MS: u64 = 5000;

/// Identifies a transaction, and the queue that knows its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionId {
    pub coordinator: QueueId,
    /// Unique in the cluster.
    pub token: u64,
}

/// Returns false if the queue has decided the transaction already.
pub(in crate::queue) fn abandon(core: &mut Core, token: u64) -> bool {
    let decides = |change: &Change| matches!(change, Change::Forward(it) if it.token == token);
    let is_known = commits::is_forwarding(core, token) || core.states.store.reserved_changes().any(decides);
    if !is_known {
        core.states.store.record(&Change::Abandon(token));
    }
    !is_known
}

/// Settles the prepared messages as their transaction has asked, or requeues them if it has failed.
///
/// This is logged even if nothing is prepared. A former leader may lack that record, and must not be able to tell
/// the coordinator that it can forget the transaction.
pub(in crate::queue) fn resolve(
    core: &mut Core,
    kind: &mut Kind,
    token: u64,
    is_committed: bool,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let prepared = core.states.store.tables().prepared().get(&token);
    let mut settlements = prepared.map(|it| it.settlements.clone()).unwrap_or_default();
    core.states.store.record(&Change::Prepare(token, None));
    if !is_committed {
        settlements.iter_mut().for_each(|settlement| settlement.kind = Settlement::Withdraw);
    }
    for change in kind.settlement_changes(&settlements, now_ms) {
        match change {
            // The settlement below removes and counts them.
            Change::Settle(_) => {}
            // A transient message does not survive a restart, but its prepared settlement does.
            Change::Rejected(seq) if !core.contains(seq) => {}
            change => core.states.store.record(&change),
        }
    }
    commits::apply_settlements(core, kind, &settlements, now_ms, effects);
}

pub(in crate::queue) fn next_question_ms(core: &Core) -> Option<u64> {
    core.states.store.tables().prepared().values().map(|it| it.since_ms + QUESTION_DELAY_MS).min()
}

/// Asks for the outcomes that are overdue, also if the clock was set back.
pub(in crate::queue) fn ask_for_outcomes(core: &mut Core, now_ms: u64, effects: &mut Vec<Effect>) {
    let prepared = core.states.store.tables().prepared().iter();
    let overdue = prepared.filter(|(_, prepared)| prepared.since_ms.abs_diff(now_ms) >= QUESTION_DELAY_MS);
    for (token, prepared) in overdue.map(|(token, it)| (*token, it.clone())).collect::<Vec<_>>() {
        effects.push(Effect::AskForOutcome(TransactionId { coordinator: prepared.coordinator, token }));
        let prepared = Box::new(Prepared { since_ms: now_ms, ..prepared });
        core.states.store.record(&Change::Prepare(token, Some(prepared)));
    }
}
