//! Marks that prove that log and cold store are from the same moment.
//!
//! Each of the two can be complete in itself, and still lack messages together with the other. A file backup of a
//! running node copies `cold/`, then a checkpoint moves messages there and releases their segments, then the backup
//! copies `log/`. The messages are in neither copy. In the opposite order, a message that has moved to another queue
//! meanwhile is gone from the first one in `cold/`, and has not reached the second one in `log/`.
//!
//! Therefore each part names the state of the other that it relies on. Every batch of the cold store contains a
//! [`StoreMark`]: its own number, and how far the log was synced. Before the log removes segments, it records the
//! number of the last flushed batch. Both facts were durable when they were written down, so no crash makes them false.

/// A place in a log, up to which it is synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogMark {
    /// Identifies the log.
    pub(crate) salt: u32,
    /// Number of the segment.
    pub(crate) number: u64,
    /// All records before this offset were synced.
    pub(crate) synced_end: u64,
}

impl LogMark {
    pub(crate) fn position(&self) -> (u64, u64) {
        (self.number, self.synced_end)
    }
}

/// The last batch of a cold store, and the log when that batch was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreMark {
    pub(crate) batch: u64,
    pub(crate) log: LogMark,
}

impl StoreMark {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [self.batch, self.log.salt.into(), self.log.number, self.log.synced_end]
            .map(u64::to_be_bytes)
            .concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ([batch, salt, number, synced_end], []) = bytes.as_chunks() else { return None };
        let [batch, salt, number, synced_end] =
            [batch, salt, number, synced_end].map(|n| u64::from_be_bytes(*n));
        Some(Self { batch, log: LogMark { salt: u32::try_from(salt).ok()?, number, synced_end } })
    }
}

/// The marks of a running log, which it shares with the cold store.
#[derive(Debug, Default)]
pub struct SharedMarks(std::sync::Mutex<(LogMark, u64)>);

impl SharedMarks {
    pub(crate) fn synced(&self) -> LogMark {
        crate::lock(&self.0).0
    }

    pub(crate) fn set_synced(&self, mark: LogMark) {
        crate::lock(&self.0).0 = mark;
    }

    /// Returns the number of the last batch that the cold store is known to have flushed.
    pub(crate) fn flushed_batch(&self) -> u64 {
        crate::lock(&self.0).1
    }

    pub(crate) fn raise_flushed_batch(&self, number: u64) {
        let flushed = &mut crate::lock(&self.0).1;
        *flushed = number.max(*flushed);
    }
}
