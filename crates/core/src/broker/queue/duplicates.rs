//! Deduplication: drops messages whose ID is in the cache. They are confirmed when the first message is safe.

use bytes::Bytes;

use super::{Effect, Options, Queue};
use crate::broker::batch::{self, Batch};
use crate::broker::deduplication::{Deduplication, Id, IdCache, Lifetime};
use crate::broker::maps::Set;
use crate::protocol::properties::Properties;

impl Queue {
    pub(super) fn resize_id_cache(&mut self, options: &Options) {
        let size =
            options.deduplication.as_ref().map(|deduplication| deduplication.size).or(options.id_cache_size);
        match size {
            Some(size) => self.id_cache.get_or_insert_default().set_capacity(size),
            None => self.id_cache = None,
        }
    }

    /// Whether the queue drops messages with repeated IDs.
    #[must_use]
    pub fn drops_duplicates(&self) -> bool {
        self.options.deduplication.is_some()
            || self.settings().producers.is_some()
            || self.settings().transactions.is_some()
    }

    /// Whether a message with this ID is a duplicate.
    #[must_use]
    pub fn has_seen_id(&self, id: &[u8], now_ms: u64) -> bool {
        match self.id_cache.as_ref().and_then(|id_cache| id_cache.lifetime(id)) {
            Some(Lifetime::UntilMs(at_ms)) => at_ms > now_ms,
            // Clients have settled a message that is being dead-lettered. Its successor must not be lost.
            Some(Lifetime::WhileQueued(seq)) => {
                self.messages.is_alive(seq) && (!self.withheld.contains(&seq) || self.retries.contains(seq))
            }
            None => false,
        }
    }

    /// Enqueues the messages of a batch whose IDs are new. `position` is that of its first message in the original
    /// batch.
    pub(super) fn enqueue_without_duplicates(
        &mut self,
        batch: &Batch,
        position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.options.deduplication.is_none() {
            return self.enqueue_within_limits(batch, position, now_ms, effects);
        }
        let mut rest = batch.clone();
        while rest.count > 0 {
            let position = position + batch.count - rest.count;
            let (run, is_new) = self.split_new(&mut rest, now_ms);
            if is_new {
                self.enqueue_within_limits(&run, position, now_ms, effects);
            } else if self.options.durable {
                effects.push(Effect::DuplicatesDropped);
            }
        }
    }

    /// Removes the longest run from the start of `rest` whose messages are either all new or all duplicates.
    /// A new run contains each ID once.
    fn split_new(&self, rest: &mut Batch, now_ms: u64) -> (Batch, bool) {
        let (mut run, mut at, mut is_new) = (Batch::default(), 0, None);
        let mut ids = Set::default();
        while let Some(record) = rest.records.get(at..)
            && let Some((message, length)) = batch::read(record)
        {
            let id = self
                .options
                .deduplication
                .as_ref()
                .and_then(|deduplication| id_of(deduplication, message.header));
            let is_duplicate = id.as_ref().is_some_and(|id| self.has_seen_id(id, now_ms));
            let is_repeated_in_run = id.is_some_and(|id| !is_duplicate && !ids.insert(id));
            if is_repeated_in_run || *is_new.get_or_insert(!is_duplicate) == is_duplicate {
                break;
            }
            run.count += 1;
            run.persistent += u32::from(message.persistent);
            at += length;
        }
        debug_assert!(run.count > 0, "the batch contains fewer records than its count");
        run.has_excess_capacity = rest.has_excess_capacity || run.count < rest.count;
        run.records = rest.records.split_to(at);
        rest.count = if run.count == 0 { 0 } else { rest.count - run.count };
        rest.persistent -= run.persistent;
        (run, is_new.unwrap_or(true))
    }

    /// Adds the IDs of enqueued messages, whose numbers start with `first`, to the cache. Returns the entries
    /// for the log.
    pub(super) fn record_ids(&mut self, first: u64, batch: &Batch, now_ms: u64) -> Bytes {
        let Self { options, id_cache, .. } = self;
        let (Some(deduplication), Some(id_cache)) = (&options.deduplication, id_cache) else {
            return Bytes::new();
        };
        let mut log = Vec::new();
        let (mut records, mut seq): (&[u8], _) = (&batch.records, first);
        while let Some((message, length)) = batch::read(records) {
            let headers = Properties::parse(message.header).ok().and_then(|properties| properties.headers);
            if let Some(id) = deduplication.message_id(headers) {
                let is_durable = options.durable && message.persistent;
                id_cache.record(id, deduplication.lifetime(seq, headers, now_ms), is_durable, &mut log);
            }
            records = records.get(length..).unwrap_or_default();
            seq += 1;
        }
        self.remove_settled_ids();
        log.into()
    }

    /// Removes IDs of messages that are not in the queue any more.
    pub(super) fn remove_settled_ids(&mut self) {
        let Self { id_cache, messages, .. } = self;
        if let Some(id_cache) = id_cache {
            id_cache.remove_settled(|seq| messages.is_alive(seq));
        }
    }

    /// Adds the IDs of a transaction's messages, whose numbers start with `first`. Returns the numbers of
    /// duplicates.
    pub(super) fn record_transaction_ids(
        &mut self,
        first: u64,
        batch: &Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Vec<u64> {
        let (mut log, mut duplicates) = (Vec::new(), Vec::new());
        let (mut records, mut seq): (&[u8], _) = (&batch.records, first);
        while let Some(deduplication) = &self.options.deduplication
            && let Some((message, length)) = batch::read(records)
        {
            let headers = Properties::parse(message.header).ok().and_then(|properties| properties.headers);
            match deduplication.message_id(headers) {
                Some(id) if self.has_seen_id(&id, now_ms) => duplicates.push(seq),
                Some(id) => {
                    let is_durable = self.options.durable && message.persistent;
                    let lifetime = deduplication.lifetime(seq, headers, now_ms);
                    if let Some(id_cache) = &mut self.id_cache {
                        id_cache.record(id, lifetime, is_durable, &mut log);
                    }
                }
                None => {}
            }
            records = records.get(length..).unwrap_or_default();
            seq += 1;
        }
        self.remove_settled_ids();
        self.log_ids(log, effects);
        duplicates
    }

    /// Adds an ID for an exchange that checks for duplicates itself.
    pub(super) fn record_id(
        &mut self,
        id: Id,
        expires_at_ms: u64,
        is_durable: bool,
        effects: &mut Vec<Effect>,
    ) {
        let Some(id_cache) = &mut self.id_cache else { return };
        let mut log = Vec::new();
        let is_durable = is_durable && self.options.durable;
        id_cache.record(id, Lifetime::UntilMs(expires_at_ms), is_durable, &mut log);
        self.log_ids(log, effects);
    }

    /// Returns the approximate memory for message IDs.
    #[must_use]
    pub fn id_bytes(&self) -> usize {
        self.id_cache.as_ref().map_or(0, |id_cache| id_cache.memory_bytes())
    }

    /// Forgets the oldest IDs until the others need at most this much memory.
    pub(super) fn forget_ids(&mut self, bytes_max: usize, effects: &mut Vec<Effect>) {
        let Some(id_cache) = &mut self.id_cache else { return };
        let mut log = Vec::new();
        id_cache.shrink(bytes_max, &mut log);
        self.log_ids(log, effects);
    }

    /// Clears the cache, so that purged messages can be published again.
    pub(super) fn clear_ids(&mut self, effects: &mut Vec<Effect>) {
        let Some(id_cache) = &mut self.id_cache else { return };
        let mut log = Vec::new();
        id_cache.clear(&mut log);
        self.log_ids(log, effects);
    }

    fn log_ids(&self, log: Vec<u8>, effects: &mut Vec<Effect>) {
        if self.options.durable && !log.is_empty() {
            effects.push(Effect::LogIds(log));
        }
    }

    /// Applies logged changes of tables, followed by IDs. Returns `None` if they are damaged.
    pub fn replay_ids(&mut self, ids: &[u8]) -> Option<()> {
        let ids = self.replay_tables(ids)?;
        if ids.is_empty() {
            return Some(());
        }
        self.id_cache.get_or_insert_with(Box::<IdCache>::default).replay(ids)
    }
}

fn id_of(deduplication: &Deduplication, header: &[u8]) -> Option<Id> {
    deduplication.message_id(Properties::parse(header).ok()?.headers)
}
