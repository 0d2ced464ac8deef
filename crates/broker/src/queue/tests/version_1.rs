//! Tests of the merge of a successor and its predecessor from cluster version 1.

use std::collections::BTreeMap;

use super::test_queue::message;
use crate::batch::Batch;
use crate::deduplication::Lifetime;
use crate::queue::store::{Change, base_of, rank_of};
use crate::queue::{Options, Priorities, Queue, Renumbering};

/// A predecessor has skipped this many numbers at its last restart.
const SKIPPED: u64 = 3 << 50;

/// A queue in the cold store, whose chunks have names.
#[derive(Clone)]
struct Stored {
    row: Vec<u8>,
    chunks: BTreeMap<u64, (&'static str, Vec<u8>)>,
}

impl Stored {
    /// Each chunk has two messages, from the given number on.
    fn new(chunks: &[(&'static str, u64)], changes: &[Change]) -> Self {
        let mut queue = Queue::new(Options { durable: true, ..Options::default() }, 0);
        let mut stored = BTreeMap::new();
        for (name, first) in chunks {
            let batch = Batch::of([message(b"1", 0), message(b"2", 0)]).into_persistent();
            queue.core.states.store.record(&Change::append(*first, batch));
            stored
                .extend(queue.checkpoint().into_iter().map(|write| (write.first, (*name, write.descriptor))));
        }
        changes.iter().for_each(|change| queue.core.states.store.record(change));
        let mut row = queue.row();
        queue.append_tables(&mut row);
        Self { row, chunks: stored }
    }

    fn restore(&self) -> Queue {
        let mut queue = Queue::default();
        queue.restore_row(&self.row).unwrap();
        self.chunks
            .iter()
            .for_each(|(first, (_, descriptor))| queue.restore_chunk(*first, descriptor).unwrap());
        queue
    }

    fn merge(&self, options: &Options, predecessor: &Self) -> Self {
        let renumbering = Renumbering::new(options, &self.restore(), &predecessor.restore());
        let own = self.chunks.clone().into_iter().map(|(first, it)| (renumbering.of_successor(first), it));
        let older = predecessor.chunks.clone().into_iter();
        let older = older.map(|(first, it)| (renumbering.of_predecessor(first).unwrap(), it));
        let row = renumbering.merged_row(self.restore(), &predecessor.restore());
        Self { row: row.unwrap_or_else(|| self.row.clone()), chunks: own.chain(older).collect() }
    }

    fn order(&self) -> Vec<(u8, &'static str)> {
        self.chunks.iter().map(|(first, (name, _))| (rank_of(*first), *name)).collect()
    }

    fn first_of(&self, name: &str) -> u64 {
        *self.chunks.iter().find(|(_, chunk)| chunk.0 == name).unwrap().0
    }
}

#[test]
fn the_messages_of_the_predecessor_come_between_the_passed_ones_and_the_new_ones() {
    let successor = Stored::new(&[("passed", base_of(255)), ("own", base_of(0))], &[]);
    let predecessor = Stored::new(&[("before restart", 7), ("after restart", SKIPPED)], &[]);
    let merged = successor.merge(&Options::default(), &predecessor);
    let expected = ["passed", "before restart", "after restart", "own"];
    assert_eq!(merged.order(), expected.map(|name| (255, name)));
    let queue = merged.restore();
    assert_eq!(queue.stored_count(), 8);
    assert!(queue.core.states.store.next_seq(base_of(255)) >= merged.first_of("own") + 2);
}

#[test]
fn each_priority_gets_one_lane_and_a_repeated_merge_changes_nothing() {
    let options = Options { priorities: Some(Priorities::up_to(5)), ..Options::default() };
    let lanes = [("passed 5", 11), ("own 5", 10), ("passed 2", 5), ("own 2", 4), ("own 0", 0)];
    let successor = Stored::new(&lanes.map(|(name, rank)| (name, base_of(rank) + 3)), &[]);
    let predecessor = Stored::new(&[("old 2", base_of(2) + SKIPPED), ("old 0", base_of(0) + SKIPPED)], &[]);
    let merged = successor.merge(&options, &predecessor);
    let expected = [
        (5, "passed 5"),
        (5, "own 5"),
        (2, "passed 2"),
        (2, "old 2"),
        (2, "own 2"),
        (0, "old 0"),
        (0, "own 0"),
    ];
    assert_eq!(merged.order(), expected);
    assert!(merged.restore().core.states.store.next_seq(base_of(2)) >= merged.first_of("own 2") + 2);
    let interrupted = Stored { row: successor.row, chunks: merged.chunks.clone() };
    for again in [&interrupted, &merged].map(|it| it.merge(&options, &predecessor)) {
        assert_eq!((&again.row, &again.chunks), (&merged.row, &merged.chunks));
    }
}

#[test]
fn marks_and_tables_follow_their_messages() {
    let own = base_of(0);
    let id = Change::Id { id: b"id"[..].into(), lifetime: Lifetime::WhileQueued(own), is_durable: true };
    let changes = [Change::DeliveredBelow(2), Change::Rejected(own + 1), id];
    let successor = Stored::new(&[("passed", 0), ("own", own)], &changes);
    let predecessor =
        Stored::new(&[("old", SKIPPED)], &[Change::DeliveredBelow(SKIPPED + 1), Change::Rejected(SKIPPED)]);
    let merged = successor.merge(&Options::default(), &predecessor);
    let (queue, old, own) = (merged.restore(), merged.first_of("old"), merged.first_of("own"));
    let store = &queue.core.states.store;
    assert_eq!(store.high_water_marks().unwrap().delivered_below(0), old + 1);
    assert!(store.tables().rejected().iter().eq(&[old, own + 1]));
    assert_eq!(store.tables().ids().get(b"id"), Some((Lifetime::WhileQueued(own), true)));
}
