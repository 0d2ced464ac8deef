//! Requests of operators for the features of a queue. They travel between nodes as JSON.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Effect, FeatureStats, GroupInfo, OffsetInfo, ProducerInfo, Queue, TenantInfo};
use crate::broker::arguments::StreamStart;
use crate::broker::batch::Role;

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
    /// End the delays or retry delays of the messages with these numbers.
    Release(Vec<u64>),
    /// Remove the delayed messages with this ID.
    Cancel(String),
    Commit(String),
    Rollback(String),
    /// Give the delayed messages with this ID a new delay in milliseconds.
    Reschedule(String, u64),
    /// Send a check for the half message with this ID.
    Check(String),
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
}

impl Queue {
    /// Executes an operation and appends its effects. `records` answer [`OperationResult::NeedsRecords`].
    /// `to_unix_ms` converts the times in the result. The caller sends [`super::QueueCommand::Tick`] before and after it.
    pub fn operate(
        &mut self,
        (operation, records): (Operation, Vec<(u64, Bytes)>),
        now_ms: u64,
        to_unix_ms: &dyn Fn(u64) -> u64,
        effects: &mut Vec<Effect>,
    ) -> OperationResult {
        use OperationResult as Result;
        let result = match operation {
            Operation::Statistics => self.feature_stats(now_ms, to_unix_ms).map(Result::Statistics),
            Operation::Locate { since_ms, tenant } => {
                let since = since_ms.filter(|_| self.is_stream()).map(StreamStart::TimeMs);
                let all = since.map_or(0, |since| self.offset_of(since))..u64::MAX;
                Some(Result::Range(tenant.and_then(|tenant| self.seqs_of_tenant(&tenant)).unwrap_or(all)))
            }
            Operation::Offsets => {
                self.with_stream(|stream, queue| Result::Offsets(stream.offsets(queue, now_ms)))
            }
            Operation::SetOffset(name, start) => {
                self.with_stream(|stream, queue| stream.set_offset(queue, name, start, now_ms))
            }
            Operation::Groups(count) => self.list_groups(count, to_unix_ms).map(Result::Groups),
            Operation::Tenants(count) => self.list_tenants(count, now_ms).map(Result::Tenants),
            Operation::Producers(count) => self.producers().map(|producers| {
                Result::Producers(producers.list(count, self.detects_gaps(), now_ms, to_unix_ms))
            }),
            Operation::Producer(name) => {
                let producer = self.producers().and_then(|producers| {
                    producers.describe(name.as_bytes(), self.detects_gaps(), now_ms, to_unix_ms)
                });
                producer.map(|producer| Result::Producers(vec![producer]))
            }
            Operation::ForgetProducer(name) => self.forget_producer(name.into()).then_some(Result::Done(1)),
            Operation::Release(seqs) => Some(Result::Done(self.release_now(&seqs, now_ms, effects))),
            Operation::Cancel(id) => Some(self.request_by_operator(Role::Cancel, &id, now_ms, effects)),
            Operation::Commit(id) => Some(self.request_by_operator(Role::Commit, &id, now_ms, effects)),
            Operation::Rollback(id) => Some(self.request_by_operator(Role::Rollback, &id, now_ms, effects)),
            Operation::Reschedule(id, _) | Operation::Check(id) if records.is_empty() => {
                Some(Result::NeedsRecords(self.waiting_under(&id)))
            }
            Operation::Reschedule(_, delay_ms) => {
                Some(Result::Done(self.reschedule(&records, delay_ms, now_ms, effects)))
            }
            Operation::Check(_) => Some(self.check_now(records, effects)),
        };
        result.unwrap_or(Result::NotFound)
    }
}

/// Returns the `count` items with the lowest keys, in order. There may be a million others.
pub(super) fn first_by_key<T, K: Ord>(
    items: impl Iterator<Item = T>,
    count: usize,
    key: impl Fn(&T) -> K,
) -> Vec<T> {
    let mut items: Vec<_> = items.collect();
    if count < items.len() {
        items.select_nth_unstable_by_key(count, &key);
        items.truncate(count);
    }
    items.sort_unstable_by_key(key);
    items
}
