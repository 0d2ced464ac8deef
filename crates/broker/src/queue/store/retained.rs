//! The table of retained messages: the last one for each routing key.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retained {
    /// The payload of its content header.
    #[serde(with = "codec::bytes")]
    pub(crate) header: Bytes,
    #[serde(with = "codec::bytes")]
    pub(crate) body: Bytes,
    pub(crate) expires_at_ms: Option<u64>,
}

impl Retained {
    pub(crate) fn bytes(&self) -> usize {
        self.header.len() + self.body.len()
    }

    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RetainedTable {
    by_key: BTreeMap<String, Retained>,
    /// The size of all keys and messages.
    bytes: usize,
    /// When expired messages were last removed.
    swept_ms: u64,
}

impl RetainedTable {
    /// Returns the number and the size of the entries other than that of `key`.
    pub(crate) fn usage_without(&self, key: &str) -> (usize, usize) {
        let own = self.by_key.get(key);
        (
            self.by_key.len() - usize::from(own.is_some()),
            self.bytes - own.map_or(0, |it| key.len() + it.bytes()),
        )
    }

    pub(crate) fn swept_ms(&self) -> u64 {
        self.swept_ms
    }

    pub(crate) fn iter_from(&self, key: &str) -> impl Iterator<Item = (&String, &Retained)> {
        self.by_key.range::<str, _>((Bound::Included(key), Bound::Unbounded))
    }

    pub(super) fn set(&mut self, key: &str, message: Option<&Retained>) {
        self.bytes = self.usage_without(key).1 + message.map_or(0, |it| key.len() + it.bytes());
        match message {
            Some(message) => self.by_key.insert(key.to_owned(), message.clone()),
            None => self.by_key.remove(key),
        };
    }

    pub(super) fn remove_expired(&mut self, now_ms: u64) {
        self.by_key.retain(|_, message| !message.is_expired(now_ms));
        self.bytes = self.by_key.iter().map(|(key, message)| key.len() + message.bytes()).sum();
        self.swept_ms = now_ms;
    }
}
