//! The names of all rules and excuses, and which of them a run has used.
//!
//! A rule whose conditions never hold finds nothing, and passes every seed. So each rule reports when it has had something to
//! decide, and `scripts/simulate` fails if one never has. An excuse reports when it has prevented a failure.

use std::cell::RefCell;
use std::collections::BTreeSet;

/// The error describes the problem.
pub(crate) type Verdict = Result<(), String>;

thread_local! {
    /// The clients and the model of a run share one thread.
    static USED: RefCell<(BTreeSet<Rule>, BTreeSet<Excuse>)> = RefCell::default();
}

macro_rules! names {
    ($kind:ident: $($name:ident),+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum $kind { $($name),+ }

        impl $kind {
            const ALL: &[Self] = &[$(Self::$name),+];
        }
    };
}

names! { Rule:
    AlarmBudget, AlterationIsStored, AutoDelete, BackupAddsUp, BlockedQueuesContinue, CommitIsAtomic, ConnectionsLast, Conservation,
    ConsumerTimeout, ConsumersGetMessages, Content, CopyIsComplete, Credit, DeathHasReason, DelayIsKept, DelayIsOnTime,
    DeletedTargetKeepsResult,
    DeliveryCount, DeliveryLimit, DrainFindsMessages, ExclusiveQueue, Expiry, FailoverIsQuick,
    ForgettingNeedsLeaders, GetFindsMessages, GlobalPrefetch, GroupHasOneConsumer, GroupOrder,
    HalfMessagesAreChecked, Heartbeats, JobAvoidsDeletedQueue, JobHasOneResult, LengthLimit, LinkCleansUp,
    LinkKeepsOrder, LinkLosesNothing, MaxUnacked, MovedOnce,
    NackHasReason, Offsets, OneHolder, Order, OrderOfRedeliveries, PartitionHasOneWorker,
    PartitionStays, PartitionsAreSpread, PolicyIsStored, Prefetch, Priorities, QueueDropsDuplicates, QuietLog,
    RateIsKept, RateIsReached, RefusalHasReason, RefusalsAreCounted, RefusedCommitStoresNothing, Release,
    RemovalLasts, RemovalsAreCounted, RepeatedDeathIsMarked, RepetitionIsMarked, RetryDelay, ReturnIsFinal,
    RevokedPermission, Route, SettlementLasts, ShovelsFinish, SingleActiveConsumer, StoredOnce,
    StreamsAreRead, TenantsTakeTurns, UnroutableIsReturned, WithdrawalIsFinal
}

names! { Excuse:
    BadDisk, Duplicate, EarlierOffset, Expired, ExpiredAsUndeliverable, FaultOfAnyNode, ForgottenIds,
    HeldByTransfer, LateDeadLetters, LostContact, NoAckInFlight, PurgedOrDeleted, PushedOut, Requeue,
    SecondCopy, StaleDelivery, Transient, Unavailable, UnreadSettlement
}

impl Rule {
    /// Counts the rule and returns its argument. Call it after all conditions of the rule.
    pub(crate) fn is_broken(self, is_broken: bool) -> bool {
        USED.with_borrow_mut(|used| used.0.insert(self));
        is_broken
    }

    pub(crate) fn require(self, holds: bool, problem: impl FnOnce() -> String) -> Verdict {
        if self.is_broken(!holds) { Err(problem()) } else { Ok(()) }
    }
}

impl Excuse {
    /// Returns its argument, and counts the excuse if that is true. Call it only when a rule would fail otherwise.
    pub(crate) fn covers(self, applies: bool) -> bool {
        if applies {
            USED.with_borrow_mut(|used| used.1.insert(self));
        }
        applies
    }
}

/// Returns each rule and excuse with 1 if it has applied since the last call, and with 0 otherwise.
pub(super) fn take() -> Vec<(String, u64)> {
    let (rules, excuses) = USED.take();
    let rules = Rule::ALL.iter().map(|it| (format!("rule {it:?}"), rules.contains(it).into()));
    rules
        .chain(Excuse::ALL.iter().map(|it| (format!("excuse {it:?}"), excuses.contains(it).into())))
        .collect()
}
