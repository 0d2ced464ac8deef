//! Changes of rows, as written to the log.

use serde::{Deserialize, Serialize};

use crate::broker::codec::{self, DecodeError};

use super::row::{Row, RowKey, VERSION};

/// One change of the persisted topology.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Inserts the row, or replaces the row with the same key.
    Put(Row),
    /// Deletes the row with this key.
    Delete(RowKey),
}

impl Change {
    pub(super) fn delete(row: &Row) -> Self {
        Self::Delete(row.key())
    }

    /// Returns the change of a row that exists only while it has content.
    pub(super) fn between(before: Option<Row>, after: Option<Row>) -> Option<Self> {
        after.map(Self::Put).or_else(|| before.as_ref().map(Self::delete))
    }

    /// The key of the inserted or deleted row.
    #[must_use]
    pub fn key(&self) -> RowKey {
        match self {
            Self::Put(row) => row.key(),
            Self::Delete(key) => key.clone(),
        }
    }

    /// Appends the encoded change. Changes may follow each other without a separator.
    pub fn encode(&self, out: &mut Vec<u8>) {
        codec::append(out, VERSION, self);
    }

    /// Decodes the first change in `bytes` and removes it.
    ///
    /// # Errors
    /// If `bytes` do not begin with the output of [`encode`](Self::encode).
    pub fn decode(bytes: &mut &[u8]) -> Result<Self, DecodeError> {
        codec::decode_first(VERSION, bytes)
    }
}
