//! Deduplication: drops messages whose ID is in the cache. They are confirmed when the first message is safe.

use bytes::Bytes;

use super::migration::MigratedItem;
use super::states::MessageStates;
use super::{Effect, MigrationState, Options};
use crate::broker::batch::{self, Batch, Message};
use crate::broker::deduplication::{Id, IdCache, Lifetime};
use crate::broker::maps::Set;
use crate::protocol::properties::Properties;

/// Stands for the number of a message that is still in the predecessor of a migrated queue.
const IN_PREDECESSOR: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(super) struct MessageIds {
    /// Present if the queue or its exchange uses deduplication.
    cache: Option<Box<IdCache>>,
    is_migration_complete: bool,
}

impl MessageIds {
    pub(super) fn resize(&mut self, options: &Options) {
        self.is_migration_complete = options.migration == MigrationState::Complete;
        let size =
            options.deduplication.as_ref().map(|deduplication| deduplication.size).or(options.id_cache_size);
        match size {
            Some(size) => self.cache.get_or_insert_default().set_capacity(size),
            None => self.cache = None,
        }
    }

    pub(super) fn contains(&self, states: &MessageStates, id: &[u8], now_ms: u64) -> bool {
        match self.cache.as_ref().and_then(|id_cache| id_cache.lifetime(id)) {
            Some(Lifetime::UntilMs(at_ms)) => at_ms > now_ms,
            Some(Lifetime::WhileQueued(IN_PREDECESSOR)) => !self.is_migration_complete,
            // Clients have settled a message that is being dead-lettered. Its successor must not be lost.
            Some(Lifetime::WhileQueued(seq)) => {
                states.messages.is_alive(seq)
                    && (!states.withheld().contains(&seq) || states.retries().contains(seq))
            }
            None => false,
        }
    }

    /// Returns the number of IDs that a restart would remember. Those of settled messages are removed at different
    /// times on each replica, so they do not count.
    pub(super) fn durable_count(&self, states: &MessageStates) -> usize {
        let counts = |lifetime| match lifetime {
            Lifetime::UntilMs(_) => true,
            Lifetime::WhileQueued(seq) => seq != IN_PREDECESSOR && states.messages.is_alive(seq),
        };
        self.cache
            .iter()
            .flat_map(|id_cache| id_cache.durable_ids())
            .filter(|(_, kept)| counts(*kept))
            .count()
    }

    /// Whether a message with this ID must be dropped. A persistent message is no duplicate of a transient one: its
    /// confirm promises that it survives a restart, which the first copy would not.
    fn is_duplicate(
        &self,
        states: &MessageStates,
        options: &Options,
        id: &[u8],
        message: &Message<'_>,
        now_ms: u64,
    ) -> bool {
        let is_first_durable = || self.cache.as_ref().is_some_and(|id_cache| id_cache.is_durable(id));
        self.contains(states, id, now_ms)
            && (!(options.durable && message.persistent) || is_first_durable())
            && !options.is_returning(message)
    }

    /// Removes the longest run from the start of `rest` whose messages are either all new or all duplicates.
    /// A new run contains each ID once.
    pub(super) fn split_new(
        &self,
        states: &MessageStates,
        options: &Options,
        rest: &mut Batch,
        now_ms: u64,
    ) -> (Batch, bool) {
        let (mut ids, mut is_new) = (Set::default(), None);
        let run = rest.split_while(|message| {
            let id =
                options.deduplication.as_ref().and_then(|settings| settings.message_id(headers_of(message)));
            let is_duplicate =
                id.as_ref().is_some_and(|id| self.is_duplicate(states, options, id, message, now_ms));
            let is_repeated_in_run = id.is_some_and(|id| !is_duplicate && !ids.insert(id));
            !is_repeated_in_run && *is_new.get_or_insert(!is_duplicate) != is_duplicate
        });
        (run, is_new.unwrap_or(true))
    }

    /// Adds the IDs of enqueued messages, whose numbers start with `first`, to the cache. Returns the entries
    /// for the log. IDs of migrated messages have arrived before them, and keep their age and expiry.
    pub(super) fn record_batch(
        &mut self,
        states: &MessageStates,
        options: &Options,
        first: u64,
        batch: &Batch,
        is_migrated: bool,
        now_ms: u64,
    ) -> Bytes {
        let (Some(deduplication), Some(id_cache)) = (&options.deduplication, &mut self.cache) else {
            return Bytes::new();
        };
        let mut log = Vec::new();
        for (seq, message) in (first..).zip(batch::messages(&batch.records)) {
            let headers = headers_of(&message);
            if let Some(id) = deduplication.message_id(headers) {
                let is_durable = options.durable && message.persistent;
                let lifetime = deduplication.lifetime(seq, headers, now_ms);
                if !is_migrated || lifetime == Lifetime::WhileQueued(seq) {
                    id_cache.record(id, lifetime, is_durable, &mut log);
                }
            }
        }
        self.remove_settled(states);
        log.into()
    }

    /// Removes IDs of messages that are not in the queue any more.
    pub(super) fn remove_settled(&mut self, states: &MessageStates) {
        if let Some(id_cache) = &mut self.cache {
            id_cache.remove_settled(|seq| match seq {
                IN_PREDECESSOR => !self.is_migration_complete,
                seq => states.messages.is_alive(seq),
            });
        }
    }

    /// Adds the IDs of messages that were stored without a check. Returns the numbers of duplicates.
    pub(super) fn record_stored<'a>(
        &mut self,
        states: &MessageStates,
        options: &Options,
        mut messages: impl Iterator<Item = (u64, Message<'a>)>,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Vec<u64> {
        let (mut log, mut duplicates) = (Vec::new(), Vec::new());
        while let Some(deduplication) = &options.deduplication
            && let Some((seq, message)) = messages.next()
        {
            let headers = headers_of(&message);
            let Some(id) = deduplication.message_id(headers) else { continue };
            if self.is_duplicate(states, options, &id, &message, now_ms) {
                duplicates.push(seq);
            } else if let Some(id_cache) = &mut self.cache {
                let lifetime = deduplication.lifetime(seq, headers, now_ms);
                id_cache.record(id, lifetime, options.durable && message.persistent, &mut log);
            }
        }
        self.remove_settled(states);
        log_ids(options, log, effects);
        duplicates
    }

    /// Adds an ID for an exchange that checks for duplicates itself.
    pub(super) fn record(
        &mut self,
        options: &Options,
        id: Id,
        expires_at_ms: u64,
        is_durable: bool,
        effects: &mut Vec<Effect>,
    ) {
        let Some(id_cache) = &mut self.cache else { return };
        let mut log = Vec::new();
        let is_durable = is_durable && options.durable;
        id_cache.record(id, Lifetime::UntilMs(expires_at_ms), is_durable, &mut log);
        log_ids(options, log, effects);
    }

    /// Returns the IDs for a successor, the oldest first. Expired ones may have been valid when an unchecked publish
    /// arrived. IDs that could outlast their validity there are omitted: those of transient messages, which a crash
    /// loses, and those that end when their message expires.
    pub(super) fn export(
        &self,
        states: &MessageStates,
        options: &Options,
    ) -> impl Iterator<Item = MigratedItem> {
        let may_expire = |seq| {
            let segment = states.messages.segment_of(seq);
            options.message_ttl_ms.is_some() || segment.is_some_and(|segment| segment.has_due_times)
        };
        self.cache.iter().flat_map(|id_cache| id_cache.durable_ids()).filter_map(move |(id, lifetime)| {
            match lifetime {
                Lifetime::UntilMs(at_ms) => Some(MigratedItem::Id(id.to_vec(), Some(at_ms))),
                Lifetime::WhileQueued(seq) => (self.contains(states, id, 0) && !may_expire(seq))
                    .then(|| MigratedItem::Id(id.to_vec(), None)),
            }
        })
    }

    /// Adds an ID of the predecessor, and appends an entry to `log`.
    pub(super) fn import(&mut self, id: Id, expires_at_ms: Option<u64>, log: &mut Vec<u8>) {
        if let Some(id_cache) = &mut self.cache {
            let lifetime = expires_at_ms.map_or(Lifetime::WhileQueued(IN_PREDECESSOR), Lifetime::UntilMs);
            id_cache.record(id, lifetime, true, log);
        }
    }

    /// Forgets the oldest IDs until the others need at most this much memory.
    pub(super) fn forget(&mut self, options: &Options, bytes_max: usize, effects: &mut Vec<Effect>) {
        let Some(id_cache) = &mut self.cache else { return };
        let mut log = Vec::new();
        id_cache.shrink(bytes_max, &mut log);
        log_ids(options, log, effects);
    }

    /// Clears the cache, so that purged messages can be published again.
    pub(super) fn clear(&mut self, options: &Options, effects: &mut Vec<Effect>) {
        let Some(id_cache) = &mut self.cache else { return };
        let mut log = Vec::new();
        id_cache.clear(&mut log);
        log_ids(options, log, effects);
    }

    #[cfg(test)]
    pub(super) fn has_cache(&self) -> bool {
        self.cache.is_some()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.cache.as_ref().map_or(0, |id_cache| id_cache.memory_bytes())
    }

    pub(super) fn is_unsaved(&self) -> bool {
        self.cache.as_ref().is_some_and(|id_cache| id_cache.has_changed())
    }

    pub(super) fn save(&mut self, row: &mut Vec<u8>) {
        if let Some(id_cache) = &mut self.cache {
            id_cache.save(row);
        }
    }

    /// Returns `None` if the entries are damaged.
    pub(super) fn replay(&mut self, entries: &[u8]) -> Option<()> {
        self.cache.get_or_insert_default().replay(entries)
    }
}

pub(super) fn log_ids(options: &Options, log: Vec<u8>, effects: &mut Vec<Effect>) {
    if options.durable && !log.is_empty() {
        effects.push(Effect::LogIds(log));
    }
}

fn headers_of<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    Properties::parse(message.header).ok()?.headers
}
