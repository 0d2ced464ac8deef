//! The way of new messages into a queue.
//!
//! A batch passes these steps, and each may divide it: requests for named messages or producer sequences,
//! deduplication, length limits, and the choice of lanes. [`Way::rules`] says which checks apply to it.

use bytes::Bytes;

use super::duplicates::log_ids;
use super::keyed::OVERFLOW_LANE;
use super::lanes::base_of;
use super::migration::{MigratedItem, UNCHECKED_BYTES_MAX};
use super::priorities::{split, split_by_priority, summarize_priorities};
use super::segment::to_usize;
use super::states::MessageStates;
use super::tables::Change;
use super::ways::{Way, WhenFull};
use super::{Effect, MigrationState, Priorities, Queue};
use crate::broker::batch::{self, Batch, Message, Role};
use crate::broker::exit::Exit;
use crate::broker::maps::Set;

impl Queue {
    /// Enqueues the messages of a publisher.
    #[inline]
    pub(super) fn enqueue_published(&mut self, batch: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.options.is_delay_queue {
            self.enqueue_named(batch, now_ms, effects);
        } else if self.tables.is_sealed() {
            effects.push(Effect::PublishRejected { position: 0, count: batch.count, records: batch.records });
        } else if self.awaits_ids() {
            self.enqueue_unchecked(batch, now_ms, effects);
        } else {
            self.admit(Way::Publish, &batch, 0, now_ms, effects);
        }
    }

    /// Enqueues the messages that pass the checks of their way. `position` is that of the first message in the
    /// original batch.
    #[inline]
    pub(super) fn admit(
        &mut self,
        way: Way,
        batch: &Batch,
        position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if !way.rules().drops_duplicates {
            self.enqueue_within_limits(way, batch, position, now_ms, effects);
        } else if self.options.settings().producers.is_some() {
            self.enqueue_in_sequence(way, batch, now_ms, effects);
        } else {
            self.enqueue_without_duplicates(way, batch, position, now_ms, effects);
        }
    }

    /// Enqueues messages from a backup. The log record has the number of the first one, so a gap in the offsets of a stream
    /// needs no record of its own.
    pub(super) fn enqueue_restored(
        &mut self,
        batch: Batch,
        first_offset: Option<u64>,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(offset) = first_offset {
            if !self.options.is_stream() || offset < self.states.lanes().get(0).next_seq {
                let Batch { count, records, .. } = batch;
                return effects.push(Effect::PublishRejected { position: 0, count, records });
            }
            self.states.messages.lanes.raise_floor(offset);
        }
        // New messages are offered to consumers before they can expire, but these may have expired long ago.
        self.has_overdue_messages = true;
        self.admit_from_operator(Way::Restore, batch, now_ms, effects);
        self.expire(now_ms, effects);
        self.serve_consumers(effects);
    }

    /// Enqueues the messages of a batch, and executes its requests.
    fn enqueue_named(&mut self, mut rest: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        let (count, hashes, mut in_run) = (rest.count, self.named().hashes(&rest), Set::default());
        loop {
            let of_rest = hashes.get(to_usize(count - rest.count)..).unwrap_or_default();
            let run = self.named().split_messages(&mut rest, of_rest, &mut in_run);
            if run.count > 0 {
                self.enqueue_all(&run, now_ms, effects);
            }
            let (position, mut is_first) = (count - rest.count, true);
            let request =
                rest.split_while(|message| std::mem::take(&mut is_first) || message.role == Role::Reason);
            if request.count == 0 {
                return;
            }
            let hash = hashes.get(to_usize(position)).copied().flatten();
            if self.named().execute(&request, hash, position, now_ms, effects) {
                self.enqueue_all(&request, now_ms, effects);
            }
            // The confirm of a repeated request waits for the first one.
            effects.push(Effect::DuplicatesDropped);
        }
    }

    fn enqueue_in_sequence(&mut self, way: Way, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        let mut rest = batch.clone();
        while let Some(run) = self.sequences().next_run(batch, &mut rest, now_ms, effects) {
            let before = effects.len();
            self.enqueue_without_duplicates(way, &run.batch, run.position, now_ms, effects);
            self.sequences().finish_run(&run, before, now_ms, effects);
        }
    }

    /// Enqueues the messages of a batch whose IDs are new. `position` is that of its first message in the original
    /// batch.
    fn enqueue_without_duplicates(
        &mut self,
        way: Way,
        batch: &Batch,
        position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.options.deduplication.is_none() {
            return self.enqueue_within_limits(way, batch, position, now_ms, effects);
        }
        let mut rest = batch.clone();
        while rest.count > 0 {
            let position = position + batch.count - rest.count;
            let (run, is_new) = self.ids.split_new(&self.states, &self.options, &mut rest, now_ms);
            if is_new {
                self.enqueue_within_limits(way, &run, position, now_ms, effects);
            } else {
                self.states.messages.pass_through(Exit::Duplicate, run.count.into());
                effects.extend(self.options.durable.then_some(Effect::DuplicatesDropped));
            }
        }
    }

    /// Whether the queue lacks IDs or producers of its predecessor to recognise duplicates.
    #[inline]
    fn awaits_ids(&self) -> bool {
        self.options.migration == MigrationState::InProgress
            && self.drops_duplicates()
            && !self.tables.migration().is_some_and(|migration| migration.has_ids)
    }

    /// Whether there are unchecked messages. They must not displace others at a length limit.
    #[inline]
    pub(super) fn may_have_duplicates(&self) -> bool {
        !self.tables.unchecked().is_empty()
    }

    /// Enqueues publishes, and keeps their headers for [`Self::check_stored_publishes`].
    fn enqueue_unchecked(&mut self, batch: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.tables.unchecked().len() > UNCHECKED_BYTES_MAX {
            return effects.push(Effect::PublishRejected {
                position: 0,
                count: batch.count,
                records: batch.records,
            });
        }
        let (before, count, mut headers) = (effects.len(), batch.count, Vec::new());
        // The headers must keep their order, and each lane has its own log records.
        let run_max = if self.has_lanes() { 1 } else { count };
        let mut rest = batch.into_persistent();
        while rest.count > 0 {
            let (position, mut left) = (count - rest.count, 0..run_max);
            let run = rest.split_while(|_| left.next().is_some());
            self.enqueue_within_limits(Way::Publish, &run, position, now_ms, effects);
        }
        for effect in &effects[before..] {
            let Effect::LogEnqueue { first, records, .. } = effect else { continue };
            for (seq, Message { header, .. }) in (*first..).zip(batch::messages(records)) {
                let due_at_ms = Some(seq);
                Message { header, enqueued_ms: now_ms, due_at_ms, persistent: true, ..Message::default() }
                    .encode(&mut headers);
            }
        }
        self.tables.change(&mut self.states, &self.options, Change::Unchecked(headers));
    }

    /// Forgets all IDs at a purge, including those that are not recorded yet.
    pub(super) fn clear_ids(&mut self, effects: &mut Vec<Effect>) {
        self.ids.clear(&self.options, effects);
        if self.awaits_ids() {
            let mut purge = Vec::new();
            Message::default().encode(&mut purge);
            self.tables.change(&mut self.states, &self.options, Change::Unchecked(purge));
        }
    }

    /// Records the IDs and numbers of unchecked messages and drops the duplicates, as soon as that is possible. Each
    /// is checked as it would have been at its arrival.
    pub(super) fn check_stored_publishes(&mut self, effects: &mut Vec<Effect>) {
        if !self.may_have_duplicates() || self.awaits_ids() {
            return;
        }
        let mut rest = Batch::parse(self.tables.unchecked().to_vec().into()).unwrap_or_default();
        self.tables.change(&mut self.states, &self.options, Change::Checked);
        // Before the IDs, because a second check after a crash would find each message's own ID.
        self.tables.log_changes(effects);
        while let Some((Message { enqueued_ms, due_at_ms, .. }, _)) = batch::read(&rest.records) {
            let Some(first) = due_at_ms else {
                drop(rest.split_while(|message| message.due_at_ms.is_none()));
                self.ids.clear(&self.options, effects);
                continue;
            };
            let mut seqs = first..=u64::MAX;
            let run =
                rest.split_while(|next| next.enqueued_ms == enqueued_ms && next.due_at_ms == seqs.next());
            for seq in self.check_stored(first, &run, enqueued_ms, effects) {
                if self.states.is_ready(seq) {
                    self.states.discard_ready(seq, Exit::Duplicate);
                }
            }
        }
    }

    /// Records the sequence numbers and IDs of stored messages, whose numbers start with `first`. Returns the numbers
    /// of duplicates. A message that repeats a sequence number does not use up its ID.
    pub(super) fn check_stored(
        &mut self,
        first: u64,
        batch: &Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Vec<u64> {
        let mut duplicates = self.sequences().record_transaction(first, batch, now_ms, effects);
        let others = (first..)
            .zip(batch::messages(&batch.records))
            .filter(|(seq, _)| duplicates.binary_search(seq).is_err());
        let by_id = self.ids.record_stored(&self.states, &self.options, others, now_ms, effects);
        duplicates.extend(by_id);
        duplicates
    }

    fn has_lanes(&self) -> bool {
        self.options.lane_priorities().is_some() || self.options.settings().tenants.is_some()
    }

    /// Enqueues dead letters and messages that have waited in an exchange.
    pub(super) fn enqueue_transferred(&mut self, mut rest: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        let count = rest.count;
        loop {
            let committed = rest.split_while(|message| message.role == Role::Committed);
            self.enqueue_committed(committed, now_ms, effects);
            let migrated = rest.split_while(|message| message.role == Role::Migrated);
            if migrated.count > 0 {
                self.receive_migrated(&migrated, now_ms, effects);
                continue;
            }
            let position = count - rest.count;
            let batch = rest.split_while(|message| !matches!(message.role, Role::Committed | Role::Migrated));
            if batch.count == 0 {
                return;
            }
            match self.options.migration {
                MigrationState::InProgress => self.enqueue_migrated(&batch, 0, now_ms, effects),
                MigrationState::Complete | MigrationState::None => {
                    self.admit(Way::DeadLetter, &batch, position, now_ms, effects);
                }
            }
        }
    }

    /// Enqueues committed messages, unless they have arrived before. A full queue cannot reject them, because the
    /// producer's transaction is final.
    fn enqueue_committed(&mut self, mut rest: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        if rest.count == 0 {
            return;
        }
        self.tables.prefetch_committed(batch::messages(&rest.records).map(|message| message.enqueued_ms));
        // A key must be in the same log record as its message, and each lane has its own records.
        let run_max = if self.has_lanes() || self.options.is_delay_queue { 1 } else { rest.count };
        loop {
            let repeated = rest.split_while(|message| self.tables.has_committed(message.enqueued_ms));
            self.states.messages.pass_through(Exit::Duplicate, repeated.count.into());
            let mut count = 0;
            let run = rest.split_while(|message| {
                let key = message.enqueued_ms;
                count += 1;
                let is_new = count <= run_max && !self.tables.has_committed(key);
                // A transient message may be lost while its key is not.
                if is_new && (message.persistent || !self.options.durable) {
                    self.tables.change(&mut self.states, &self.options, Change::Committed(key, now_ms));
                }
                is_new
            });
            if run.count == 0 {
                return effects.extend([Effect::DuplicatesDropped, Effect::SyncNow]);
            }
            let mut run = run.into_arrived(now_ms);
            if self.options.is_delay_queue
                && let Some((message, _)) = batch::read(&run.records)
            {
                run = self.named().delay_committed(message);
            }
            self.admit(Way::Commit, &run, 0, now_ms, effects);
        }
    }

    /// Adds the messages, IDs and producers that the predecessor has sent. Any of them may be repeated.
    fn receive_migrated(&mut self, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        // Consecutive messages with the same requeue count.
        let mut runs = Vec::<(u16, Vec<u8>)>::new();
        let (mut seqs, mut ids, awaits_ids) = (Vec::new(), Vec::new(), self.awaits_ids());
        for Message { header, body, .. } in batch::messages(&batch.records) {
            let Self { options, states, tables, .. } = self;
            match MigratedItem::read(header) {
                Some(MigratedItem::Message { seq, requeues }) => {
                    if tables.migration().is_some_and(|migration| migration.arrived.get(&seq).is_some()) {
                        continue;
                    }
                    seqs.push(seq);
                    match runs.last_mut() {
                        Some((last, records)) if *last == requeues => records.extend_from_slice(body),
                        _ => runs.push((requeues, body.to_vec())),
                    }
                }
                _ if !awaits_ids => {}
                Some(MigratedItem::Id(id, expires_at_ms)) => {
                    self.ids.import(id.into(), expires_at_ms, &mut ids);
                }
                Some(MigratedItem::Producer(name, producer)) => {
                    tables.change(states, options, Change::MigratedProducer(name, producer));
                }
                Some(MigratedItem::EndOfIds) => {
                    tables.change(states, options, Change::MigratedIds);
                    // The next command follows at once. It finds the new gaps, and checks the stored publishes.
                    self.reconfigure_features();
                }
                None => {}
            }
        }
        log_ids(&self.options, ids, effects);
        self.counters.messages.publish -= u64::from(batch.count) - seqs.len() as u64;
        if self.drops_duplicates() {
            self.tables.change(&mut self.states, &self.options, Change::MigratedMessages(seqs, now_ms));
        }
        for (requeues, records) in runs {
            if let Some(run) = Batch::parse(records.into()) {
                let run = Batch { has_excess_capacity: true, ..run.into_persistent() };
                self.enqueue_migrated(&run, requeues, now_ms, effects);
            }
        }
    }

    /// Enqueues messages of the predecessor. They ignore length limits and count as redelivered, because the
    /// predecessor may have delivered them.
    fn enqueue_migrated(&mut self, batch: &Batch, requeues: u16, now_ms: u64, effects: &mut Vec<Effect>) {
        let parts = match self.options.priorities {
            Some(priorities) => split_by_priority(batch, priorities),
            // This selects the first lane, which existing queues on disk use for migrated messages.
            None => vec![(u8::MAX, batch.clone())],
        };
        let mut enqueued = Vec::with_capacity(parts.len());
        for (priority, part) in parts {
            let lane = self.states.messages.lanes.lane_or_new(self.options.lane_base(priority, true));
            let (first, count) = (self.store(lane, &part, true, now_ms, effects), u64::from(part.count));
            if requeues > 0 {
                self.states.messages.record_requeues(first, first + count, requeues.into());
                effects.push(Effect::LogRequeues(vec![(first, count, requeues.into())]));
            }
            enqueued.push((first, part));
            let lane = self.states.messages.lanes.get_mut(lane);
            lane.redelivered_below = lane.next_seq;
        }
        self.serve_consumers(effects);
        enqueued.iter().for_each(|(first, part)| self.states.record_due_times(*first, part));
        self.expire(now_ms, effects);
    }

    /// Enqueues the messages of a batch that fit and rejects the others. `position` is the index of the first
    /// message in the original batch.
    fn enqueue_within_limits(
        &mut self,
        way: Way,
        batch: &Batch,
        position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if !self.may_refuse(way) {
            return self.enqueue_all(batch, now_ms, effects);
        }
        let mut rest = batch.clone();
        while rest.count > 0 {
            let position = position + batch.count - rest.count;
            let (run, fits) = match self.usage() {
                Some(usage) => self.states.split_fitting(&mut rest, usage, self.share_check(way)),
                None => (std::mem::take(&mut rest), false),
            };
            if fits {
                self.enqueue_all(&run, now_ms, effects);
            } else {
                effects.push(Effect::PublishRejected { position, count: run.count, records: run.records });
            }
        }
    }

    /// Whether a length limit can refuse messages that come this way.
    #[inline]
    fn may_refuse(&self, way: Way) -> bool {
        match way.rules().when_full {
            WhenFull::Overflow => self.states.limits().may_reject(),
            WhenFull::Refuse => {
                self.options.max_length.or(self.options.max_length_bytes).is_some()
                    && !self.options.is_stream()
            }
            WhenFull::Store => false,
        }
    }

    /// Returns the number and body size of the messages that leave no room for new ones. With `drop-head` an estimate
    /// that is too low would lose messages, so the result is `None` while some are not counted or still migrating.
    fn usage(&self) -> Option<(u64, u64)> {
        if self.states.limits().may_reject() {
            return Some(self.states.usage_with_reservations());
        }
        self.states.usage_with_claims().filter(|_| self.options.migration != MigrationState::InProgress)
    }

    /// Returns a function that counts a message for its tenant, and returns false if that has more than its share.
    fn share_check(&self, way: Way) -> impl FnMut(&Message<'_>) -> bool {
        let applies = way.rules().limits_tenants && self.states.limits().may_reject();
        let tenants = self.features.tenants().filter(|_| applies).zip(self.options.max_length);
        let mut shares = tenants.map(|(tenants, limit)| tenants.shares(&self.states, limit));
        move |message: &Message<'_>| shares.as_mut().is_none_or(|shares| shares.take(message))
    }

    fn enqueue_all(&mut self, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.options.settings().tenants.is_some() {
            let parts = self.split_by_tenant(batch).into_iter().map(|(lane, part)| (base_of(lane), part));
            self.enqueue_parts(parts.collect(), now_ms, effects);
        } else if let Some(priorities) = self.options.lane_priorities() {
            self.enqueue_by_priority(batch, priorities, now_ms, effects);
        } else {
            let lane = self.states.messages.publish_lane(&self.options);
            let first = self.enqueue(lane, batch, now_ms, effects);
            // Deliver before expiring messages, because the time to live may be 0.
            self.serve_consumers(effects);
            self.states.record_due_times(first, batch);
        }
        self.expire(now_ms, effects);
    }

    /// Enqueues each message in the lane of its priority.
    fn enqueue_by_priority(
        &mut self,
        batch: &Batch,
        priorities: Priorities,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let parts = summarize_priorities(batch, priorities);
        if let [only] = parts.as_slice() {
            let lane = self.states.messages.lanes.lane_or_new(self.options.lane_base(only.priority, false));
            let first = self.enqueue(lane, batch, now_ms, effects);
            self.serve_consumers(effects);
            return self.states.record_due_times(first, batch);
        }
        let parts = split(batch, priorities, &parts)
            .into_iter()
            .map(|(priority, part)| (self.options.lane_base(priority, false), part));
        self.enqueue_parts(parts.collect(), now_ms, effects);
    }

    /// Enqueues each batch in the lane with its base.
    fn enqueue_parts(&mut self, parts: Vec<(u64, Batch)>, now_ms: u64, effects: &mut Vec<Effect>) {
        let mut enqueued = Vec::with_capacity(parts.len());
        for (base, part) in parts {
            let lane = self.states.messages.lanes.lane_or_new(base);
            enqueued.push((self.enqueue(lane, &part, now_ms, effects), part));
        }
        self.serve_consumers(effects);
        enqueued.iter().for_each(|(first, part)| self.states.record_due_times(*first, part));
    }

    /// Enqueues a waiting message again. It is neither delivered nor expired in this call.
    pub(super) fn enqueue_copy(&mut self, copy: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        let first = self.enqueue(0, copy, now_ms, effects);
        self.states.record_due_times(first, copy);
    }

    fn enqueue(&mut self, lane: usize, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) -> u64 {
        self.store(lane, batch, false, now_ms, effects)
    }

    /// Adds messages to a lane and logs them. Returns the number of the first one.
    fn store(
        &mut self,
        lane: usize,
        batch: &Batch,
        is_migrated: bool,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> u64 {
        let first = self.states.push(lane, batch, self.has_ready_consumer());
        let ids = if self.awaits_ids() {
            Bytes::new()
        } else {
            self.ids.record_batch(&self.states, &self.options, first, batch, is_migrated, now_ms)
        };
        if self.has_features() {
            self.on_arrival(first, batch, now_ms, effects);
        }
        if self.options.durable && batch.persistent > 0 {
            let (records, ids) = (batch.records.clone(), self.tables.with_changes(ids));
            effects.push(Effect::LogEnqueue { first, count: batch.count, records, ids });
            // A group delivers nothing before its commit anyway.
            if let Some(stream) = self.features.stream.as_mut().filter(|_| !self.options.replicated) {
                stream.hide_until_synced(first, effects);
            }
        }
        first
    }

    fn split_by_tenant(&mut self, batch: &Batch) -> Vec<(u8, Batch)> {
        match self.features.tenants_mut() {
            Some(tenants) => tenants.split(&mut self.states, &self.options, &mut self.tables, batch),
            None => vec![(OVERFLOW_LANE, batch.clone())],
        }
    }

    /// Checks whether the queue takes all messages of a transaction. The caller of a queue with producers sends a tick
    /// afterwards.
    ///
    /// # Errors
    ///
    /// Returns why the queue refuses the messages, as a text that follows its name.
    pub fn check_transaction(&mut self, batch: &Batch, body_bytes: u64) -> Result<(), String> {
        if self.tables.is_sealed() {
            return Err("has just been replaced by a replicated queue".to_owned());
        }
        if self.awaits_ids() && self.tables.unchecked().len() > UNCHECKED_BYTES_MAX {
            return Err(
                "takes no more messages until it has the IDs of the queue that it replaces".to_owned()
            );
        }
        let (ready, bytes) = self.states.usage_with_reservations();
        let (ready, bytes) = (ready.saturating_add(batch.count.into()), bytes.saturating_add(body_bytes));
        if self.may_refuse(Way::Transaction) {
            if self.states.limits().exceeded_by(ready, bytes) {
                return Err("is full and rejects publishes".to_owned());
            }
            let mut has_share = self.share_check(Way::Transaction);
            if !batch::messages(&batch.records).all(|message| has_share(&message)) {
                return Err("rejects publishes of a tenant that has more than its share".to_owned());
            }
        }
        let refusal = self.sequences().refuse_transaction(batch);
        refusal.map_or(Ok(()), |reason| Err(format!("refuses a producer: {reason}")))
    }

    /// Reserves numbers for the messages of a transaction. Returns batches with their first numbers, in the
    /// order in which they must be filled. The caller of a queue with tenants or producers sends a tick afterwards.
    ///
    /// # Errors
    ///
    /// Like [`Self::check_transaction`].
    pub fn reserve(&mut self, batch: &Batch, body_bytes: u64) -> Result<Vec<(u64, Batch)>, String> {
        self.check_transaction(batch, body_bytes)?;
        let adapted = self.adapt_batch(batch.clone());
        let parts = if self.options.settings().tenants.is_some() {
            Some(self.split_by_tenant(&adapted))
        } else {
            self.options.lane_priorities().map(|priorities| split_by_priority(&adapted, priorities))
        };
        let MessageStates { messages, reservations, .. } = &mut self.states;
        let mut numbered = if let Some(parts) = parts {
            reservations.reserve_parts(messages, parts)
        } else {
            let lane = messages.publish_lane(&self.options);
            reservations.reserve_pieces(messages, lane, adapted)
        };
        // The highest priority is delivered first.
        numbered.sort_unstable_by_key(|(first, _)| *first);
        reservations.record_bytes(body_bytes);
        // The lanes are created again, with higher numbers, when the messages arrive.
        messages.drop_idle_lanes();
        numbered.iter_mut().for_each(|(_, part)| part.publisher = batch.publisher);
        Ok(numbered)
    }
}
