//! The retained messages of MQTT.

use std::collections::BTreeMap;

use proptest::prelude::*;
use warren_protocol::translation::RetainedQuery;

use super::options;
use super::stored_queue::{StoredQueue, incident};
use crate::arguments::Features;
use crate::batch::{Batch, Message};
use crate::queue::Options;
use crate::queue::QueueCommand;
use crate::role::QueueRole;
use crate::source::Source;

fn queue() -> StoredQueue {
    StoredQueue::new(Options { role: QueueRole::Retained, ..options(Features::default()) })
}

fn set(stored: &mut StoredQueue, key: &str, body: &[u8], due_at_ms: Option<u64>) {
    let message = Message { routing_key: key.as_bytes(), body, due_at_ms, ..Message::default() };
    stored.apply(QueueCommand::Enqueue(Batch::of([message]), Source::Publisher));
}

/// Returns the keys and the lengths of the bodies.
fn read(stored: &StoredQueue, filter: &str) -> Vec<(String, usize)> {
    let (mut all, mut next) = (Vec::new(), Some(String::new()));
    while let Some(from) = next {
        let page =
            stored.queue.read_retained(&RetainedQuery { filter: filter.to_owned(), from }, stored.now_ms);
        all.extend(page.messages.into_iter().map(|it| (it.key, it.body.len())));
        next = page.next;
    }
    all
}

const KEYS: [&str; 6] = ["a", "a.", "a.b", "a.b.c", "ab", "c.b"];

proptest! {
    #[test]
    fn the_last_message_of_each_key_outlasts_crashes(steps in prop::collection::vec((0..KEYS.len(), 0..3usize, incident()), 1..30)) {
        let (mut stored, mut model) = (queue(), BTreeMap::new());
        for (key, length, incident) in steps {
            set(&mut stored, KEYS[key], &vec![0; length], None);
            model.insert(KEYS[key].to_owned(), length);
            model.retain(|_, length| *length > 0);
            stored.undergo(incident);
            prop_assert_eq!(read(&stored, "#"), Vec::from_iter(model.clone()));
        }
    }
}

#[test]
fn filters_select_keys_across_pages() {
    let mut stored = queue();
    KEYS.iter().for_each(|key| set(&mut stored, key, &vec![0; 150_000], None));
    let cases: [(_, &[_]); 5] = [
        ("a", &["a"]),
        ("a.#", &KEYS[..4]),
        ("a.*", &["a.", "a.b"]),
        ("*.b", &["a.b", "c.b"]),
        ("*", &["a", "ab"]),
    ];
    for (filter, keys) in cases {
        assert_eq!(Vec::from_iter(read(&stored, filter).into_iter().map(|(key, _)| key)), keys, "{filter}");
    }
}

#[test]
fn a_message_that_does_not_fit_leaves_no_old_value_and_expired_ones_make_room() {
    let (mut stored, large) = (queue(), vec![0; 15 << 20]);
    let due_at_ms = Some(stored.now_ms + 5000);
    // The comparison with a follower would encode all messages after each step.
    let mut set = |key: &str, body, due_at_ms, after_ms| {
        let message = Message { routing_key: key.as_bytes(), body, due_at_ms, ..Message::default() };
        stored.now_ms += after_ms;
        stored.queue.apply(
            QueueCommand::Enqueue(Batch::of([message]), Source::Publisher),
            stored.now_ms,
            &mut Vec::new(),
        );
        read(&stored, key).len()
    };
    assert_eq!(["1", "2", "3", "4"].map(|key| set(key, &large[..], due_at_ms, 0)), [1; 4]);
    assert_eq!([set("a", b"old", None, 0), set("a", &large, None, 0)], [1, 0]);
    assert_eq!(set("a", &large, None, 5000), 1);
}
