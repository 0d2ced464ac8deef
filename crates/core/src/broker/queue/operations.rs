//! Requests of operators for the features of a queue. They travel between nodes as JSON.

use serde::{Deserialize, Serialize};

use super::{FeatureStats, GroupInfo, OffsetInfo, ProducerInfo, TenantInfo};
use crate::broker::arguments::StreamStart;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Statistics,
    /// Find the message numbers that a search for this arrival time and tenant must examine.
    Locate {
        since_ms: Option<u64>,
        tenant: Option<String>,
    },
    Offsets,
    /// Store or delete the offset of a named consumer. A time is rounded down to the start of its segment.
    SetOffset(String, Option<StreamStart>),
    /// List up to this number of groups, those with most parked messages first.
    Groups(usize),
    /// List up to this number of tenants, those with most ready messages first.
    Tenants(usize),
    /// List up to this number of producers, those with most missing numbers first.
    Producers(usize),
    Producer(String),
    ForgetProducer(String),
    /// End the retry delays of the messages with these numbers.
    ReleaseRetries(Vec<u64>),
    /// Remove the delayed messages with this ID.
    Cancel(String),
    Commit(String),
    Rollback(String),
    /// Give the delayed messages with this ID a new delay in milliseconds.
    Reschedule(String, u64),
    /// Send a check for the half message with this ID.
    Check(String),
    /// Reject all further publishes, and return the IDs and producers for the successor.
    Seal,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OperationResult {
    /// This number of messages or entries has changed.
    Done(u64),
    NotFound,
    /// The current state does not allow the operation, for this reason.
    Conflict(String),
    /// The operation must be repeated with the records of these messages, because they may be on disk.
    NeedsRecords(Vec<u64>),
    Range(std::ops::Range<u64>),
    Statistics(Box<FeatureStats>),
    Offsets(Vec<OffsetInfo>),
    Groups(Vec<GroupInfo>),
    Tenants(Vec<TenantInfo>),
    Producers(Vec<ProducerInfo>),
    /// Records to send to the successor as dead letters.
    Sealed(Vec<u8>),
}

/// Returns the `count` items with the lowest keys, in order. There may be a million others.
pub(super) fn first_by_key<T, K: Ord>(
    items: impl Iterator<Item = T>,
    count: usize,
    key: impl Fn(&T) -> K,
) -> Vec<T> {
    // No item from this key on is among the first ones.
    let (mut first, mut end) = (Vec::new(), None);
    items.for_each(|item| {
        if end.as_ref().is_none_or(|end| key(&item) < *end) {
            first.push(item);
            if first.len() / 2 > count {
                end = Some(key(first.select_nth_unstable_by_key(count, &key).1));
                first.truncate(count);
            }
        }
    });
    first.sort_unstable_by_key(key);
    first.truncate(count);
    first
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn the_first_items_are_those_of_a_sorted_list(
        mut items in proptest::collection::vec(0..50u8, 0..200),
        count in 0..30usize,
    ) {
        let first = first_by_key(items.iter().copied(), count, |item| *item);
        items.sort_unstable();
        items.truncate(count);
        assert_eq!(first, items);
    }
}
