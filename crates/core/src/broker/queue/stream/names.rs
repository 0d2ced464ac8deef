//! Named consumers of a stream. One consumer of a name is active, and its offset is stored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Stream, StreamQueue, offset_of, retained_offsets};
use crate::broker::arguments::StreamStart;
use crate::broker::queue::states::MessageStates;
use crate::broker::queue::tables::{Change, QueueTables, StoredOffset};
use crate::broker::queue::{ConsumerId, ConsumerSpec, OperationResult};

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
    /// It may have been cancelled: its channel can acknowledge deliveries until another consumer takes over.
    active: Option<ConsumerId>,
    /// The highest priority first, then the oldest.
    members: Vec<Member>,
}

#[derive(Debug)]
struct Member {
    id: ConsumerId,
    priority: i32,
    /// It received messages from the previous leader.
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
        let ConsumerSpec { id, priority, was_active, .. } = *spec;
        let members = &mut self.in_use.entry(name.to_owned()).or_default().members;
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

impl StreamQueue<'_> {
    pub(super) fn offsets(&self) -> impl Iterator<Item = (&String, &StoredOffset)> {
        self.tables.offsets().into_iter().flatten()
    }

    fn change_offset(&mut self, name: String, offset: Option<StoredOffset>) {
        self.tables.change(self.states, self.options, Change::Offset(name, offset));
    }
}

impl Stream {
    pub(super) fn cancel(&mut self, queue: &mut StreamQueue<'_>, id: ConsumerId, now_ms: u64) {
        let name = self.readers.get(&id).and_then(|reader| reader.name()).unwrap_or_default().to_owned();
        let Some(state) = self.names.in_use.get_mut(&name) else { return self.remove_reader(id) };
        state.members.retain(|member| member.id != id);
        if state.active == Some(id) {
            self.store_offset(queue, &name, id, now_ms);
        } else {
            self.remove_reader(id);
        }
        self.elect(queue, &name, now_ms);
    }

    pub(super) fn elect_all(&mut self, queue: &mut StreamQueue<'_>, now_ms: u64) {
        for name in self.names.in_use.keys().cloned().collect::<Vec<_>>() {
            self.elect(queue, &name, now_ms);
        }
    }

    /// Activates the first consumer of a name. One that is still there first settles its deliveries.
    pub(super) fn elect(&mut self, queue: &mut StreamQueue<'_>, name: &str, now_ms: u64) {
        let Some(state) = self.names.in_use.get(name) else { return };
        let may_start = |member: &&Member| member.was_active || !queue.consumers.are_recovering();
        let (old, new) = (state.active, state.members.iter().find(may_start).map(|member| member.id));
        if let Some(id) = old.filter(|_| old != new) {
            let is_cancelled = queue.consumers.can_receive(id).is_none();
            let Some(reader) = self.readers.get_mut(&id) else { return };
            reader.set_paused(true);
            if reader.has_unacked() && !(is_cancelled && new.is_some()) {
                return;
            }
            self.store_offset(queue, name, id, now_ms);
            if is_cancelled {
                self.remove_reader(id);
            }
        }
        if let Some((id, reader)) = new.and_then(|id| Some((id, self.readers.get_mut(&id)?))) {
            reader.set_paused(false);
            if let Some(stored) = queue.tables.stored_offset(name).filter(|_| old != new) {
                reader.move_to(stored.offset);
            }
            self.store_offset(queue, name, id, now_ms);
            self.wake(id);
        }
        match self.names.in_use.get_mut(name) {
            Some(state) if !state.members.is_empty() => state.active = new,
            Some(_) | None => drop(self.names.in_use.remove(name)),
        }
    }

    fn store_offset(&self, queue: &mut StreamQueue<'_>, name: &str, id: ConsumerId, now_ms: u64) {
        let Some(offset) = self.readers.get(&id).map(|reader| reader.offset_to_store()) else { return };
        let is_current =
            |stored: StoredOffset| stored.offset == offset && now_ms < stored.used_ms + CLEANUP_INTERVAL_MS;
        if !queue.tables.stored_offset(name).is_some_and(is_current) {
            queue.change_offset(name.to_owned(), Some(StoredOffset { offset, used_ms: now_ms }));
        }
    }

    pub(super) fn store_due_offsets(&mut self, queue: &mut StreamQueue<'_>, now_ms: u64) {
        if now_ms < self.names.store_at_ms {
            return;
        }
        for (name, state) in &self.names.in_use {
            state.active.into_iter().for_each(|id| self.store_offset(queue, name, id, now_ms));
        }
        // The first cleanup waits for one interval, so that consumers can return after a long stop of the broker.
        if (1..=now_ms).contains(&self.names.cleanup_at_ms) {
            let unused = queue.offsets().filter(|(_, stored)| stored.used_ms + UNUSED_MS_MAX < now_ms);
            for name in unused.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
                queue.change_offset(name, None);
            }
        }
        if self.names.cleanup_at_ms <= now_ms {
            self.names.cleanup_at_ms = now_ms + CLEANUP_INTERVAL_MS;
        }
        self.names.store_at_ms = self.names.cleanup_at_ms;
    }

    pub(in crate::broker::queue) fn offsets(
        &self,
        states: &MessageStates,
        tables: &QueueTables,
        now_ms: u64,
    ) -> Vec<OffsetInfo> {
        let all = retained_offsets(states);
        let describe = |(name, stored): (&String, &StoredOffset)| {
            let next = stored.offset.clamp(all.start, all.end);
            let arrived_ms = states.messages.arrival_ms(next);
            OffsetInfo {
                name: name.clone(),
                offset: stored.offset,
                lag: all.end - next,
                lag_seconds: arrived_ms.map_or(0, |at_ms| now_ms.saturating_sub(at_ms) / 1000),
                consumer: self.names.in_use.get(name).and_then(|state| state.active),
            }
        };
        tables.offsets().into_iter().flatten().map(describe).collect()
    }

    /// Stores an offset for an operator, or deletes it.
    pub(in crate::broker::queue) fn set_offset(
        &self,
        queue: &mut StreamQueue<'_>,
        name: String,
        start: Option<StreamStart>,
        now_ms: u64,
    ) -> OperationResult {
        if self.names.in_use.contains_key(&name) {
            return OperationResult::Conflict(format!("a consumer uses the name '{name}': stop it first"));
        }
        if start.is_none() && queue.tables.stored_offset(&name).is_none() {
            return OperationResult::NotFound;
        }
        if !accepts_name(queue.tables, &name) {
            return OperationResult::Conflict(format!(
                "the stream has {NAMES_MAX} offsets: delete unused ones"
            ));
        }
        let stored =
            start.map(|start| StoredOffset { offset: offset_of(queue.states, start), used_ms: now_ms });
        queue.change_offset(name, stored);
        OperationResult::Done(1)
    }
}

/// Whether the stream can store an offset under this name.
pub(in crate::broker::queue) fn accepts_name(tables: &QueueTables, name: &str) -> bool {
    tables.offsets().is_none_or(|offsets| offsets.len() < NAMES_MAX || offsets.contains_key(name))
}
