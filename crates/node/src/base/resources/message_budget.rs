//! The node's memory for messages, `memory.messages_bytes`, which all shards and replicas share.
//!
//! Each of them has an account, and may use whatever the others leave free. When the sum exceeds the budget, all accounts
//! get the same limit, which is chosen so that the sum would just fit (max-min fairness). For example, with a budget of
//! 48 MiB and accounts of 2, 20 and 40 MiB, the limit is 26 MiB: only the largest account must spill.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use warren_platform::sync::lock;

use crate::base::inputs::ShardInput;
use crate::base::mailbox::Mailbox;

/// An account reports when its memory has changed by this much, or by less if the budget is small.
const STEP_BYTES_MAX: usize = 256 * 1024;
/// While the budget is exceeded, the owner of an account above the limit is woken at this interval.
const WAKE_INTERVAL_MS: u64 = 100;
/// The owners of all other accounts are woken at this interval, to give back the memory of idle queues.
pub(crate) const SWEEP_INTERVAL_MS: u64 = 1000;

#[derive(Debug)]
pub struct MessageBudget {
    bytes: usize,
    step_bytes: usize,
    accounts: Mutex<Accounts>,
}

#[derive(Debug, Default)]
struct Accounts {
    by_number: BTreeMap<u64, AccountState>,
    next_number: u64,
}

#[derive(Debug)]
struct AccountState {
    bytes: usize,
    owner: Arc<Mailbox<ShardInput>>,
    woken_ms: u64,
}

/// The part of the budget that a shard or a replica uses. Dropping it returns that part.
#[derive(Debug)]
pub struct Account {
    budget: Arc<MessageBudget>,
    number: u64,
}

/// The memory that an account may use until its next report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) limit_bytes: usize,
    /// An equal part of the budget for each account that uses any. The limit does not fall below it, unless more
    /// accounts begin to use memory.
    pub(crate) guaranteed_bytes: usize,
    /// Whether the node as a whole exceeds the budget.
    pub(crate) is_exceeded: bool,
}

impl MessageBudget {
    /// `owners` is the number of shards and groups.
    pub fn new(bytes: usize, owners: usize) -> Self {
        let step_bytes = (bytes / 4 / owners.max(1)).clamp(1, STEP_BYTES_MAX);
        Self { bytes, step_bytes, accounts: Mutex::default() }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// `owner` gets [`ShardInput::MemoryShort`] when it should report, although its own memory has not changed.
    pub fn open_account(self: &Arc<Self>, owner: &Arc<Mailbox<ShardInput>>) -> Account {
        let mut accounts = lock(&self.accounts);
        accounts.next_number += 1;
        let number = accounts.next_number;
        accounts.by_number.insert(number, AccountState { bytes: 0, owner: Arc::clone(owner), woken_ms: 0 });
        Account { budget: Arc::clone(self), number }
    }

    /// Returns the limit at which accounts of these sizes fit into the budget, which they exceed now.
    fn common_limit(&self, mut sizes: Vec<usize>) -> usize {
        sizes.sort_unstable();
        let mut bytes_left = self.bytes;
        for (index, bytes) in sizes.iter().enumerate() {
            let equal_part = bytes_left / (sizes.len() - index);
            if *bytes > equal_part {
                return equal_part;
            }
            bytes_left -= bytes;
        }
        self.bytes
    }
}

impl Account {
    /// Returns the change of memory after which the owner must report.
    pub(crate) fn step_bytes(&self) -> usize {
        self.budget.step_bytes
    }

    /// Reports the memory in use. If the node exceeds its budget, wakes the other owners, because one that has borrowed
    /// memory and has no work would otherwise keep it.
    pub(crate) fn report(&self, bytes: usize, now_ms: u64) -> Grant {
        let budget = &*self.budget;
        let mut accounts = lock(&budget.accounts);
        let (mut other_bytes, mut in_use) = (0, 1);
        for (number, account) in &mut accounts.by_number {
            if *number == self.number {
                account.bytes = bytes;
            } else {
                other_bytes += account.bytes;
                in_use += usize::from(account.bytes >= budget.step_bytes);
            }
        }
        let guaranteed_bytes = budget.bytes / in_use;
        if other_bytes + bytes <= budget.bytes {
            return Grant { limit_bytes: budget.bytes - other_bytes, guaranteed_bytes, is_exceeded: false };
        }
        let limit_bytes = budget.common_limit(accounts.by_number.values().map(|it| it.bytes).collect());
        for (number, account) in &mut accounts.by_number {
            let interval_ms = if account.bytes > limit_bytes { WAKE_INTERVAL_MS } else { SWEEP_INTERVAL_MS };
            if *number != self.number
                && account.bytes >= budget.step_bytes
                && now_ms >= account.woken_ms + interval_ms
            {
                account.woken_ms = now_ms;
                account.owner.push(ShardInput::MemoryShort);
            }
        }
        Grant { limit_bytes, guaranteed_bytes, is_exceeded: true }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let _closed = lock(&self.budget.accounts).by_number.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn an_account_borrows_free_memory_until_another_needs_it() {
        let budget = Arc::new(MessageBudget::new(48 * MIB, 32));
        let owners: Vec<_> = (0..32).map(|_| Arc::new(Mailbox::new(usize::MAX))).collect();
        let mut accounts: Vec<_> = owners.iter().map(|owner| budget.open_account(owner)).collect();
        assert_eq!(accounts[0].report(40 * MIB, 1000).limit_bytes, 48 * MIB);
        assert_eq!(accounts[1].report(2 * MIB, 1000).limit_bytes, 8 * MIB);
        assert!(owners.iter().all(|owner| owner.is_empty()));
        let short = Grant { limit_bytes: 26 * MIB, guaranteed_bytes: 16 * MIB, is_exceeded: true };
        assert_eq!(accounts[2].report(20 * MIB, 1000), short);
        let woken: Vec<_> = (0..32).filter(|index| !owners[*index].is_empty()).collect();
        assert_eq!(woken, [0, 1]);
        drop(accounts.remove(0));
        assert_eq!(accounts[1].report(20 * MIB, 1000).limit_bytes, 46 * MIB);
    }
}
