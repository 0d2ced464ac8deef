//! Claims of poison messages, which consumers return again and again.
//!
//! An ordinary claim withholds a ready message. A poison message is hardly ever ready, because the next consumer gets it
//! in the command that returns it. So its claim withholds nothing: the message keeps circling while the job copies it,
//! and is then removed in whichever state it is. A consumer that succeeds just then has processed a message that was also
//! moved. That is why the rule is limited to messages that have failed repeatedly.

use std::collections::BTreeSet;

use crate::exit::Exit;
use crate::queue::core::Core;
use crate::queue::kinds::{Kind, holders};
use crate::queue::{BASIC_GET_CONSUMER, Effect, MessageState, SeqRange};

/// A message that was returned this often can be claimed while it is delivered or in a retry delay.
pub const POISON_REQUEUES_MIN: u32 = 2;
/// A message that was returned this often is in a loop, even if no operator has pointed at it.
pub const LOOP_REQUEUES_MIN: u32 = 10;

#[derive(Debug, Default)]
pub(in crate::queue) struct PoisonClaims {
    claimed: BTreeSet<u64>,
    /// Messages that were removed while a consumer had them. They occupy its prefetch until it settles them.
    taken: BTreeSet<u64>,
}

pub(in crate::queue) fn claim(core: &mut Core, seqs: &[u64]) -> Vec<u64> {
    let states = &core.states;
    let is_circling = |seq: &u64| states.is_unacked(*seq) || states.retries().contains(*seq);
    let poison = seqs.iter().copied().filter(is_circling);
    let poison = poison.filter(|seq| states.store.requeues(*seq) >= POISON_REQUEUES_MIN);
    // A worker has finished a prepared message, and a moved copy would get a second result.
    let poison: Vec<_> = poison
        .filter(|seq| holders::split_prepared(core, BASIC_GET_CONSUMER, &[(*seq, 1)]).is_none())
        .collect();
    poison.into_iter().filter(|seq| core.poison.get_or_insert_default().claimed.insert(*seq)).collect()
}

pub(in crate::queue) fn settle_claimed(core: &mut Core, kind: &mut Kind, seqs: &[u64], exit: Exit) {
    core.states.settle_claimed(seqs, exit);
    let Some(poison) = &mut core.poison else { return };
    for seq in seqs.iter().copied().filter(|seq| poison.claimed.remove(seq)) {
        if core.states.has_left(seq) {
            continue;
        }
        core.states.watch.state_changed(seq);
        match core.states.message_state(seq) {
            MessageState::Ready => core.states.discard_ready(seq, exit),
            MessageState::Delayed => core.states.settle_withheld(seq, seq + 1, exit),
            MessageState::Unacked => {
                if let Some(tenants) = kind.tenants_mut() {
                    tenants.end_delivery(seq);
                }
                core.states.settle_deliveries(seq, seq + 1, exit);
                poison.taken.insert(seq);
            }
            MessageState::DeadLettering => {}
        }
    }
}

pub(in crate::queue) fn release_claims(core: &mut Core, seqs: &[u64], effects: &mut Vec<Effect>) {
    core.states.release_claims(seqs, effects);
    if let Some(poison) = &mut core.poison {
        poison.claimed.retain(|seq| !seqs.contains(seq));
    }
}

/// Returns how many of these deliveries an operator has taken, and forgets them.
#[inline]
pub(in crate::queue) fn forget_taken(core: &mut Core, ranges: &[SeqRange]) -> u64 {
    let Some(poison) = &mut core.poison else { return 0 };
    let before = poison.taken.len();
    let is_settled = |seq: u64| ranges.iter().any(|(first, count)| seq >= *first && seq - first < *count);
    poison.taken.retain(|seq| !is_settled(*seq));
    (before - poison.taken.len()) as u64
}
