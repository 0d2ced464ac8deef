//! The state of a queue that a backup saves.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::queue::core::Core;
use crate::queue::kinds::Kind;
use crate::queue::transactions::commits;
use crate::queue::{RetainedMessage, SegmentImage};

/// A queue at one moment. Later commands do not change it.
#[derive(Debug, Default)]
pub struct QueueImage {
    /// Sorted by their message numbers.
    pub segments: Vec<SegmentImage>,
    /// The offsets of a stream's named consumers.
    pub offsets: BTreeMap<String, u64>,
    /// For a stream: the offset of its next message.
    pub next_offset: u64,
    /// The retained messages of MQTT, sorted by their keys. Some may have expired.
    pub retained: Vec<RetainedMessage>,
    pub unfinished: Option<Unfinished>,
}

/// Work that concerns other queues too, so that their images may not fit this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Unfinished {
    /// Messages may be both here and in their targets.
    Transfer,
    /// A commit may have taken effect in only some of its queues.
    Commit,
}

/// Returns all unsettled messages, in whichever state.
pub(in crate::queue) fn image(core: &Core, kind: &Kind) -> QueueImage {
    let (store, tables) = (&core.states.store, core.states.store.tables());
    let is_committing = commits::has_reservations(core)
        || commits::pending_commits(core) > 0
        || !tables.prepared().is_empty();
    let has_claims = core.counts().dead_lettering > core.dead_letter_count();
    let transfer = (core.awaits_targets() || has_claims).then_some(Unfinished::Transfer);
    let segments = store.segments().filter(|segment| segment.alive() > 0 && !tables.is_closed());
    let reached = |name: &str| kind.stream().and_then(|it| it.reached_offset(name)).unwrap_or(0);
    let retained = tables.retained().iter_from("").map(|(key, message)| RetainedMessage {
        key: key.clone(),
        header: message.header.clone(),
        body: message.body.clone(),
        expires_at_ms: message.expires_at_ms,
    });
    QueueImage {
        retained: retained.collect(),
        segments: segments.map(SegmentImage::of).collect(),
        offsets: tables
            .offsets()
            .iter()
            .map(|(name, stored)| (name.clone(), stored.offset.max(reached(name))))
            .collect(),
        next_offset: if core.has_stream_state() { store.next_seq(0) } else { 0 },
        unfinished: is_committing.then_some(Unfinished::Commit).or(transfer),
    }
}
