//! The retained messages of MQTT.

use std::collections::BTreeMap;

use proptest::prelude::*;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::translation::{Fence, Marker, MqttOriginal, RetainedQuery};

use super::options;
use super::stored_queue::{Incident, StoredQueue, incident};
use crate::arguments::Features;
use crate::batch::{Batch, Message};
use crate::queue::{
    CommitPart, Effect, Forwards, MarkerAction, MarkerRequest, Options, QueueCommand, QuotaStatus,
};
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
fn the_table_has_a_limit_and_expired_messages_make_room() {
    let (mut stored, large) = (queue(), vec![0; 15 << 20]);
    let due_at_ms = Some(stored.now_ms + 5000);
    // The comparison with a follower would encode all messages after each step.
    let mut set = |key: &str, body, due_at_ms, after_ms| {
        let message = Message { routing_key: key.as_bytes(), body, due_at_ms, ..Message::default() };
        stored.now_ms += after_ms;
        let mut effects = Vec::new();
        stored.queue.apply(
            QueueCommand::Enqueue(Batch::of([message]), Source::Publisher),
            stored.now_ms,
            &mut effects,
        );
        usize::from(!effects.iter().any(|effect| matches!(effect, Effect::PublishRejected { .. })))
    };
    assert_eq!(["1", "2", "3", "4"].map(|key| set(key, &large[..], due_at_ms, 0)), [1; 4]);
    assert_eq!([set("a", b"old", None, 0), set("a", &large, None, 0)], [1, 0]);
    assert_eq!(set("a", &large, None, 5000), 1);
}

/// Returns a message for the key `k` from the client `c`, whose session has the token 1.
fn of_client(
    stored: &StoredQueue,
    token: u64,
    delivery_mode: u8,
    marker: Option<Marker>,
    body: &[u8],
) -> Batch {
    let fence = Fence { token, session: 1, expiry_s: 60 };
    let original =
        MqttOriginal { is_retained: true, marker, client_id: "c", fence, ..Default::default() }.encode();
    let properties =
        Properties { delivery_mode: Some(delivery_mode), original: Some(&original), ..Default::default() };
    let header = &encode_header(body.len() as u64, &properties);
    Batch::of([Message { routing_key: b"k", header, body, enqueued_ms: stored.now_ms, ..Message::default() }])
}

fn is_accepted(stored: &mut StoredQueue, batch: Batch) -> bool {
    stored.rejected_by(QueueCommand::Enqueue(batch, Source::Publisher)).is_empty()
}

#[test]
fn a_message_above_the_quota_is_refused_and_only_qos_0_deletes_the_old_value() {
    let mut stored = queue();
    let [old, longer, shorter, with_qos_0] = [(2, "old"), (2, "longer"), (2, "s"), (1, "longer")]
        .map(|(mode, body)| of_client(&stored, 1, mode, None, body.as_bytes()));
    assert!(is_accepted(&mut stored, old) && stored.queue.stored_bytes() > 0);
    stored.queue.replace_quota(Some(QuotaStatus { room_bytes: 0, dead_letters: None }));
    assert!(!is_accepted(&mut stored, longer));
    assert_eq!(read(&stored, "k"), [("k".to_owned(), 3)]);
    assert!(is_accepted(&mut stored, shorter) && !is_accepted(&mut stored, with_qos_0));
    assert_eq!((read(&stored, "k"), stored.queue.stored_bytes()), (Vec::new(), 0));
}

#[test]
fn an_older_connection_cannot_overwrite_a_newer_one_however_late_it_is() {
    let mut stored = queue();
    let (late, deletion) = (of_client(&stored, 1, 2, None, b"offline"), of_client(&stored, 2, 2, None, b""));
    assert!(is_accepted(&mut stored, deletion));
    stored.undergo(Incident::Crash);
    for after_ms in [0, 599_000, 86_400_000] {
        stored.now_ms += after_ms;
        assert!(!is_accepted(&mut stored, late.clone()));
    }
}

#[test]
fn a_marker_refuses_the_repetition_of_its_message_until_it_is_removed() {
    let (mut stored, marker) = (queue(), Marker { packet_id: 7, digest: 1 });
    let commit = |stored: &mut StoredQueue, token, marker| {
        let part =
            CommitPart { batch: of_client(stored, token, 2, Some(marker), b"m"), ..CommitPart::default() };
        let repetition = part.batch.clone();
        let Ok(reserved) = stored.reserve(part, Forwards::default()) else { return false };
        assert!(stored.queue.must_wait(&repetition));
        stored.finish_commit(reserved);
        true
    };
    let ask = |stored: &mut StoredQueue, token, session, action| {
        let (request, mut effects) = (
            MarkerRequest {
                client_id: "c".to_owned(),
                fence: Fence { token, session, expiry_s: 60 },
                action,
            },
            Vec::new(),
        );
        let found = stored.queue.handle_marker(&request, stored.now_ms, &mut effects);
        stored.finish_command(effects);
        found
    };
    assert!(commit(&mut stored, 1, marker));
    stored.undergo(Incident::Crash);
    assert!(!commit(&mut stored, 2, marker));
    assert_eq!(ask(&mut stored, 2, 1, MarkerAction::Find(marker)), Some(true));
    assert_eq!(ask(&mut stored, 1, 1, MarkerAction::Remove(7)), None);
    ask(&mut stored, 2, 1, MarkerAction::Remove(7));
    stored.undergo(Incident::Crash);
    // A late copy from the first connection, the next message, and one from a device that has lost its memory.
    assert!(!commit(&mut stored, 1, marker) && commit(&mut stored, 2, marker));
    let other = Marker { digest: 2, ..marker };
    assert!(commit(&mut stored, 3, other));
    assert_eq!(
        ask(&mut stored, 4, 4, MarkerAction::Find(other)),
        Some(false),
        "a new session has no markers"
    );
}
