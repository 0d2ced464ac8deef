//! Named consumers of a stream. One consumer of a name is active, and its offset is stored.
//!
//! The active consumer keeps its deliveries when the leader changes, like the consumer of a queue. The log says which consumer
//! that is, and what it has settled. The new leader takes all other messages after the stored offset for requeued, until the
//! consumer's node reports which of them the client holds, and how far it has come:
//!
//! ```text
//! offset      3       4         5          6       7 ...
//! the log             settled
//! the node    held                         held    not received
//! result      kept    done      repeated   kept    delivered as new
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Reader, Stream, measure_lags, offset_of, retained_offsets};
use crate::arguments::{Partition, StreamStart};
use crate::debug_unreachable;
use crate::queue::core::Core;
use crate::queue::kinds::holders;
use crate::queue::states::MessageStates;
use crate::queue::store::{Change, StoredOffset, Tables};
use crate::queue::{CommitSettlement, ConsumerId, ConsumerSpec, OperationResult, SeqRange};

/// Changed offsets are stored after this time.
const STORE_DELAY_MS: u64 = 200;
/// Interval for marking offsets as used, and for deleting those that were not.
const CLEANUP_INTERVAL_MS: u64 = 3_600_000;
const UNUSED_MS_MAX: u64 = 30 * 24 * 3_600_000;
/// All offsets are in memory and in each checkpoint.
const NAMES_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(super) struct Names {
    in_use: BTreeMap<String, Name>,
    store_at_ms: u64,
    cleanup_at_ms: u64,
}

#[derive(Debug, Default)]
struct Name {
    /// The active consumer. If it was cancelled, its channel can acknowledge deliveries until another consumer takes
    /// over.
    active: Option<ConsumerId>,
    /// The highest priority first, then the oldest.
    members: Vec<Member>,
}

#[derive(Debug)]
struct Member {
    id: ConsumerId,
    priority: i32,
    /// The consumer was the active one under the previous leader.
    was_active: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetInfo {
    pub name: String,
    /// The lowest offset that was not acknowledged.
    pub offset: u64,
    /// Number of messages from there on.
    pub lag: u64,
    /// Age of the oldest of them.
    pub lag_seconds: u64,
    /// The active consumer.
    pub consumer: Option<ConsumerId>,
}

impl Names {
    pub(super) fn join(&mut self, name: &str, spec: &ConsumerSpec) {
        let ConsumerSpec { id, priority, .. } = *spec;
        let Name { active, members } = self.in_use.entry(name.to_owned()).or_default();
        let was_active = *active == Some(id);
        let at =
            members.partition_point(|other| (other.priority, other.was_active) >= (priority, was_active));
        members.insert(at, Member { id, priority, was_active });
    }

    pub(super) fn store_soon(&mut self, now_ms: u64) {
        if !self.in_use.is_empty() {
            self.store_at_ms = self.store_at_ms.min(now_ms + STORE_DELAY_MS);
        }
    }

    pub(super) fn due_at_ms(&self) -> u64 {
        self.store_at_ms
    }
}

impl Stream {
    /// Gives each name the reader that was active before the restart or the change of the leader. It counts as cancelled
    /// until its consumer returns.
    pub(in crate::queue) fn restore_readers(&mut self, states: &MessageStates) {
        let (tables, end) = (states.store.tables(), retained_offsets(states).end);
        for (name, stored) in tables.readers() {
            if let Some((id, from)) = stored.consumer.zip(tables.stored_offset(name)) {
                self.readers.insert(id, Reader::restore(id, name, stored, from.offset..end));
                self.names.in_use.entry(name.clone()).or_default().active = Some(id);
            }
        }
    }

    /// Whether a named consumer still has the messages that its transaction settles, and no other one has committed them.
    ///
    /// The next consumer of the name begins again at the stored offset. If a worker could still commit
    /// its earlier deliveries, these messages would get a second result.
    pub(in crate::queue) fn holds(&self, states: &MessageStates, settlement: &CommitSettlement) -> bool {
        let reader = settlement.consumer.and_then(|id| self.readers.get(&id));
        let Some((reader, name)) = reader.and_then(|reader| Some((reader, reader.name()?))) else {
            return false;
        };
        let reserved = states.store.reserved_changes().filter_map(|change| match change {
            Change::AdvanceOffset(other, stored) if other == name => Some(*stored),
            _ => None,
        });
        let done =
            reserved.chain(states.store.tables().stored_offset(name)).map(|it| it.offset).max().unwrap_or(0);
        settlement.ranges.iter().all(|range| range.0 >= done && reader.has_delivered(*range))
    }

    /// Whether these settlements leave out an earlier message of a named consumer.
    ///
    /// The stream stores only one offset. If a worker could commit message 5 with its result while 4 is open, a restart
    /// would deliver both again, and 5 would get a second result.
    pub(in crate::queue) fn skips_message(&self, settlements: &[CommitSettlement]) -> bool {
        final_ranges(settlements).into_iter().any(|(id, ranges)| {
            let reader = id.and_then(|id| self.readers.get(&id)).filter(|reader| reader.name().is_some());
            let open = reader.map_or(u64::MAX, |reader| reader.offset_after(&ranges));
            ranges.iter().any(|(first, _)| *first >= open)
        })
    }

    /// Returns the changes that store the offsets of named consumers after these settlements.
    pub(in crate::queue) fn offset_changes(
        &self,
        settlements: &[CommitSettlement],
        now_ms: u64,
    ) -> Vec<Change> {
        let changes = final_ranges(settlements).into_iter().filter_map(|(id, ranges)| {
            let reader = self.readers.get(&id?)?;
            let stored = StoredOffset { offset: reader.offset_after(&ranges), used_ms: now_ms };
            Some(Change::AdvanceOffset(reader.name()?.to_owned(), stored))
        });
        changes.collect()
    }

    pub(in crate::queue) fn cancel(&mut self, core: &mut Core, id: ConsumerId, now_ms: u64) {
        core.consumers.remove(id);
        let name = self.readers.get(&id).and_then(|reader| reader.name()).unwrap_or_default().to_owned();
        let Some(state) = self.names.in_use.get_mut(&name) else { return self.remove_reader(id) };
        state.members.retain(|member| member.id != id);
        if state.active == Some(id) {
            self.store_offset(core, &name, id, now_ms);
        } else {
            self.remove_reader(id);
        }
        self.elect(core, &name, now_ms);
    }

    pub(in crate::queue) fn first_member(&self, name: &str) -> Option<ConsumerId> {
        Some(self.names.in_use.get(name)?.members.first()?.id)
    }

    pub(in crate::queue) fn standby_readers(&self) -> impl Iterator<Item = ConsumerId> {
        let names = self.names.in_use.values();
        names.flat_map(|name| {
            name.members.iter().map(|member| member.id).filter(|id| name.active != Some(*id))
        })
    }

    pub(in crate::queue) fn elect_all(&mut self, core: &mut Core, now_ms: u64) {
        for name in self.names.in_use.keys().cloned().collect::<Vec<_>>() {
            self.elect(core, &name, now_ms);
        }
    }

    /// Activates the first consumer of a name, or the one that the partition belongs to. The previous one first settles
    /// its deliveries, if it is still there.
    pub(super) fn elect(&mut self, core: &mut Core, name: &str, now_ms: u64) {
        let Some(state) = self.names.in_use.get(name).filter(|_| !core.are_deliveries_recovering) else {
            return;
        };
        let may_start = |member: &&Member| member.was_active || !core.consumers.are_recovering();
        let mut candidates = state.members.iter().filter(may_start);
        let claim =
            |it: &Member| Some((it.id, it.priority, core.consumers.spec(it.id)?.partition.as_deref()?));
        let of_partition = Partition::choose(candidates.clone().filter_map(claim));
        let (old, new) = (state.active, of_partition.or_else(|| candidates.next().map(|member| member.id)));
        if let Some(id) = old.filter(|_| old != new) {
            let is_cancelled = core.consumers.can_receive(id).is_none();
            let Some(reader) = self.readers.get_mut(&id) else {
                return debug_unreachable!("the active consumer of a name has a reader");
            };
            reader.set_paused(true);
            // A worker that leaves still settles its messages, and the next one of a partition must not repeat them.
            let may_repeat = is_cancelled
                && new.is_some()
                && of_partition.is_none()
                && holders::prepared_by(core, id) == 0;
            if reader.has_unacked() && !may_repeat {
                return;
            }
            let delivered_below = reader.cursor();
            core.states.store.record(&Change::Reader {
                name: name.to_owned(),
                consumer: None,
                delivered_below,
            });
            self.store_offset(core, name, id, now_ms);
            if is_cancelled {
                self.remove_reader(id);
            }
        }
        if let Some((id, reader)) = new.and_then(|id| Some((id, self.readers.get_mut(&id)?))) {
            reader.set_paused(false);
            if old != new {
                let delivered_below = delivered_below(&core.states, name);
                if let Some(stored) = core.states.store.tables().stored_offset(name) {
                    reader.move_to(stored.offset, delivered_below);
                }
                core.states.store.record(&Change::Reader {
                    name: name.to_owned(),
                    consumer: new,
                    delivered_below,
                });
            }
            self.store_offset(core, name, id, now_ms);
            self.wake(id);
        }
        match self.names.in_use.get_mut(name) {
            Some(state) if !state.members.is_empty() => state.active = new,
            Some(_) | None => drop(self.names.in_use.remove(name)),
        }
    }

    /// Returns the offset that the active consumer of a name has reached. It is stored only a moment later.
    pub(in crate::queue) fn reached_offset(&self, name: &str) -> Option<u64> {
        Some(self.readers.get(&self.names.in_use.get(name)?.active?)?.offset_after(&[]))
    }

    fn store_offset(&self, core: &mut Core, name: &str, id: ConsumerId, now_ms: u64) {
        let Some(offset) = self.readers.get(&id).map(|reader| reader.offset_after(&[])) else {
            return debug_unreachable!("the active consumer of a name has a reader");
        };
        let is_current =
            |stored: StoredOffset| stored.offset >= offset && now_ms < stored.used_ms + CLEANUP_INTERVAL_MS;
        if !core.states.store.tables().stored_offset(name).is_some_and(is_current) {
            core.states
                .store
                .record(&Change::AdvanceOffset(name.to_owned(), StoredOffset { offset, used_ms: now_ms }));
        }
    }

    pub(super) fn store_due_offsets(&mut self, core: &mut Core, now_ms: u64) {
        if now_ms < self.names.store_at_ms {
            return;
        }
        for (name, state) in &self.names.in_use {
            if let Some(id) = state.active {
                self.store_offset(core, name, id, now_ms);
            }
        }
        // The first cleanup waits for one interval, so that consumers can return after a long stop of the broker.
        if (1..=now_ms).contains(&self.names.cleanup_at_ms) {
            let unused = core
                .states
                .store
                .tables()
                .offsets()
                .iter()
                .filter(|(_, stored)| stored.used_ms + UNUSED_MS_MAX < now_ms);
            for name in unused.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
                core.states.store.record(&Change::SetOffset(name, None));
            }
        }
        if self.names.cleanup_at_ms <= now_ms {
            self.names.cleanup_at_ms = now_ms + CLEANUP_INTERVAL_MS;
        }
        self.names.store_at_ms = self.names.cleanup_at_ms;
    }

    pub(in crate::queue) fn offsets(&self, states: &MessageStates, now_ms: u64) -> Vec<OffsetInfo> {
        let lag_of = measure_lags(states);
        let describe = |(name, stored): (&String, &StoredOffset)| {
            let (lag, arrived_ms) = lag_of(stored.offset);
            OffsetInfo {
                name: name.clone(),
                offset: stored.offset,
                lag,
                lag_seconds: arrived_ms.map_or(0, |at_ms| now_ms.saturating_sub(at_ms) / 1000),
                consumer: self.names.in_use.get(name).and_then(|state| state.active),
            }
        };
        states.store.tables().offsets().iter().map(describe).collect()
    }

    /// Stores an offset for an operator, or deletes it.
    pub(in crate::queue) fn set_offset(
        &self,
        core: &mut Core,
        name: String,
        start: Option<StreamStart>,
        now_ms: u64,
    ) -> OperationResult {
        if self.names.in_use.contains_key(&name) {
            return OperationResult::Conflict(format!("a consumer uses the name '{name}': stop it first"));
        }
        if start.is_none() && core.states.store.tables().stored_offset(&name).is_none() {
            return OperationResult::NotFound;
        }
        if !accepts_name(core.states.store.tables(), &name) {
            return OperationResult::Conflict(format!(
                "the stream has {NAMES_MAX} offsets: delete unused ones"
            ));
        }
        let stored =
            start.map(|start| StoredOffset { offset: offset_of(&core.states, start), used_ms: now_ms });
        core.states.store.record(&Change::SetOffset(name, stored));
        OperationResult::Done(1)
    }
}

/// Returns the offset from which no former consumer of this name has got a message. It is at least the stored one.
pub(super) fn delivered_below(states: &MessageStates, name: &str) -> u64 {
    let tables = states.store.tables();
    let delivered = tables.readers().get(name).map_or(0, |stored| stored.delivered_below);
    delivered.min(retained_offsets(states).end).max(tables.stored_offset(name).map_or(0, |it| it.offset))
}

/// Whether the stream can store an offset under this name.
pub(in crate::queue) fn accepts_name(tables: &Tables, name: &str) -> bool {
    tables.offsets().len() < NAMES_MAX || tables.offsets().contains_key(name)
}

/// Returns the messages that these settlements acknowledge or reject, by consumer.
fn final_ranges(settlements: &[CommitSettlement]) -> BTreeMap<Option<ConsumerId>, Vec<SeqRange>> {
    let mut finals = BTreeMap::<_, Vec<_>>::new();
    for settlement in settlements.iter().filter(|settlement| settlement.is_final()) {
        finals.entry(settlement.consumer).or_default().extend_from_slice(&settlement.ranges);
    }
    finals
}
