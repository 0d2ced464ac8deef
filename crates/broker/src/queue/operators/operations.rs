//! Requests of operators for the features of a queue, and their execution. They travel between nodes as JSON.

use bytes::Bytes;

use serde::{Deserialize, Serialize};

use super::forecast::{BacklogLimits, Forecast, forecast};
use crate::arguments::StreamStart;
use crate::named::{Action, Resolution};
use crate::queue::core::Core;
use crate::queue::incoming::producers;
use crate::queue::kinds::waiting::half_messages;
use crate::queue::kinds::{Kind, waiting};
use crate::queue::{Effect, FeatureStats, GroupInfo, OffsetInfo, ProducerInfo, TenantInfo};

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
    /// A job is about to move these delayed messages, which it has claimed. It must wait for the result.
    PrepareMove(Vec<u64>),
    /// Count the messages that these limits would remove at once.
    Forecast(BacklogLimits),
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
    Forecast(Forecast),
}

pub(in crate::queue) fn execute(
    core: &mut Core,
    kind: &mut Kind,
    operation: Operation,
    records: Vec<(u64, Bytes)>,
    now_ms: u64,
    to_unix_ms: &dyn Fn(u64) -> u64,
    effects: &mut Vec<Effect>,
) -> Option<OperationResult> {
    use OperationResult as Result;
    Some(match operation {
        Operation::Statistics => Result::Statistics(kind.feature_stats(core, now_ms, to_unix_ms)?),
        Operation::Locate { since_ms, tenant } => {
            let all = since_ms.map_or(0, |since_ms| kind.first_offset_since(core, since_ms))..u64::MAX;
            let of_tenant = tenant.and_then(|name| kind.tenants()?.seqs_of(&core.states, &name));
            Result::Range(of_tenant.unwrap_or(all))
        }
        Operation::Offsets => Result::Offsets(kind.stream_offsets(core, now_ms)?),
        Operation::SetOffset(name, start) => kind.set_offset(core, name, start, now_ms)?,
        Operation::Groups(count) => Result::Groups(kind.groups()?.list(count, to_unix_ms)),
        Operation::Tenants(count) => Result::Tenants(kind.tenants()?.list(&core.states, count, now_ms)),
        Operation::Producers(count) => Result::Producers(producers::list(core, count, now_ms, to_unix_ms)?),
        Operation::Producer(name) => {
            Result::Producers(vec![producers::describe(core, name.as_bytes(), now_ms, to_unix_ms)?])
        }
        Operation::ForgetProducer(name) => producers::forget(core, name.into()).then_some(Result::Done(1))?,
        Operation::ReleaseRetries(seqs) => {
            Result::Done(seqs.into_iter().filter(|seq| core.states.shorten_retry(*seq, now_ms)).count() as u64)
        }
        Operation::Cancel(id) => {
            waiting::request_by_operator(core, kind, Action::Cancel, id, now_ms, effects)
        }
        Operation::Commit(id) => {
            waiting::request_by_operator(core, kind, Action::Resolve(Resolution::Commit), id, now_ms, effects)
        }
        Operation::Rollback(id) => waiting::request_by_operator(
            core,
            kind,
            Action::Resolve(Resolution::Rollback),
            id,
            now_ms,
            effects,
        ),
        Operation::Reschedule(id, _) | Operation::Check(id) if records.is_empty() => waiting::find(core, &id),
        Operation::Reschedule(_, delay_ms) => {
            let waiting = records.iter().filter(|(seq, record)| {
                waiting::reschedule(core, kind, *seq, record, delay_ms, now_ms, effects)
            });
            Result::Done(waiting.count() as u64)
        }
        Operation::Check(_) => half_messages::check_now(core, records, effects),
        Operation::PrepareMove(seqs) => waiting::prepare_move(core, seqs),
        Operation::Forecast(limits) => Result::Forecast(forecast(core, limits, now_ms)),
    })
}

/// Returns the `count` items with the lowest keys, in order. There may be a million others.
pub(in crate::queue) fn first_by_key<T, K: Ord>(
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
