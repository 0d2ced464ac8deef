//! Topic patterns: a table of RabbitMQ's results, and a comparison of the trie with a backtracking matcher.

use proptest::prelude::*;

use crate::exchange::Hop;
use crate::ids::{QueueId, TargetQueue};

use super::*;

fn binding(key: &str, queue: u64) -> BindingRef<'_> {
    BindingRef {
        key,
        arguments: &[],
        hop: Hop::Queue(TargetQueue {
            id: QueueId(queue),
            shard: 0,
            durable: false,
            drops_duplicates: false,
            is_best_effort: false,
        }),
    }
}

fn matching(topic: &Topic, key: &str) -> Vec<u64> {
    matching_any(topic, &[key])
}

fn matching_any(topic: &Topic, keys: &[&str]) -> Vec<u64> {
    let mut found = Vec::new();
    topic.visit(keys, &Steps::new(0), |hop_set| {
        hop_set.for_each(|hop| found.push(if let Hop::Queue(target) = hop { target.id.0 } else { u64::MAX }));
    });
    found.sort_unstable();
    found
}

#[test]
fn patterns_match_as_in_rabbitmq() {
    let keys = ["", "a", "a.b", "a.b.c", ".", "a.", ".a", "a..b", "b.a", "*", "#", "a.#"];
    let not_empty = &keys[1..];
    let table: &[(&str, &[&str])] = &[
        ("", &[""]),
        ("#", &keys),
        ("*", &["a", "*", "#"]),
        ("a.#", &["a", "a.b", "a.b.c", "a.", "a..b", "a.#"]),
        ("#.a", &["a", ".a", "b.a"]),
        ("a.*", &["a.b", "a.", "a.#"]),
        ("*.*", &["a.b", ".", "a.", ".a", "b.a", "a.#"]),
        ("a.#.b", &["a.b", "a..b"]),
        ("#.#", &keys),
        ("*.#", not_empty),
        ("#.*", not_empty),
        ("a.*.b", &["a..b"]),
        ("*.#.*", &["a.b", "a.b.c", ".", "a.", ".a", "a..b", "b.a", "a.#"]),
        ("a#", &[]),
        ("a.**", &[]),
    ];
    for (pattern, expected) in table {
        let mut topic = Topic::default();
        topic.add(binding(pattern, 1));
        let found: Vec<&str> = keys.into_iter().filter(|key| !matching(&topic, key).is_empty()).collect();
        assert_eq!(&found, expected, "pattern {pattern:?}");
    }
}

#[test]
fn removed_patterns_leave_nothing_behind() {
    let patterns = ["a.b.c", "a.*.c", "a.#", "#", "*.*", "", "a.b", "#.a", "#.b", "#.a.#.b"];
    let mut topic = Topic::default();
    patterns.iter().for_each(|pattern| topic.add(binding(pattern, 1)));
    patterns.iter().for_each(|pattern| topic.remove(binding(pattern, 1)));
    assert!(topic.root.is_unused() && topic.steps_max(0) == 0);
}

#[test]
fn the_memory_of_removed_patterns_is_freed() {
    let pattern = |number: u64| format!("a{}.*.b{number}.#", number % 7);
    let mut topic = Topic::default();
    for round in 0..2 {
        let is_kept = |number: &u64| number % 100 == 99;
        let added = (0..3000).filter(|number| round == 0 || !is_kept(number));
        added.for_each(|number| topic.add(binding(&pattern(number), number)));
        let removed = (0..3000).filter(|number| !is_kept(number));
        removed.for_each(|number| topic.remove(binding(&pattern(number), number)));
        assert_eq!(topic.hop_sets().count(), 1 + 7 * 2 + 30 * 2);
        for number in 0..3000 {
            let expected = Vec::from_iter(Some(number).filter(is_kept));
            assert_eq!(matching(&topic, &format!("a{}.x.b{number}.y.z", number % 7)), expected);
        }
    }
}

#[test]
fn many_wildcards_are_matched_quickly() {
    let mut topic = Topic::default();
    topic.add(binding(&["#"; 128].join("."), 1));
    topic.add(binding(&["#.a"; 60].join("."), 2));
    let key = ["a"; 127].join(".");
    assert_eq!(matching(&topic, &key), [1, 2]);
    assert_eq!(matching(&topic, &format!("{key}.b")), [1]);
}

#[test]
fn a_pattern_that_matches_several_keys_is_found_once() {
    let mut topic = Topic::default();
    for (queue, pattern) in (1..).zip(["#", "a.*", "*.b", "c"]) {
        topic.add(binding(pattern, queue));
    }
    assert_eq!(matching_any(&topic, &["a.b", "a.c", "d"]), [1, 2, 3]);
    let keys: Vec<_> = (0..100).map(|index| format!("a.{index}")).collect();
    assert_eq!(matching_any(&topic, &keys.iter().map(String::as_str).collect::<Vec<_>>()), [1, 2]);
}

#[test]
fn work_is_limited_by_the_number_of_nodes() {
    let mut topic = Topic::default();
    for index in 0..1000 {
        topic.add(binding(&format!("a.{index}.*.#"), index));
    }
    let steps = Steps::new(100);
    topic.visit(&["a.7.b.c"], &steps, |_| {});
    assert!(!steps.is_exceeded(), "plain words lead to one node, however many patterns there are");
    for index in 0..1000 {
        topic.add(binding(&format!("#.{}", ["*.#"; 10].join(&format!(".{index}."))), index));
    }
    let key = ["a"; 100].join(".");
    let steps = Steps::new(100);
    topic.visit(&[&key], &steps, |_| {});
    assert!(steps.is_exceeded());
}

#[test]
fn common_patterns_count_once_however_many_plain_words_they_have() {
    for pattern in ["device.N.*.set", "N.#", "#.N", "#.N.#", "N.#.error.#.eu", "a.b.c.d.e.f.g.h.*.N"] {
        let mut topic = Topic::default();
        (0..1000).for_each(|index| topic.add(binding(&pattern.replace('N', &index.to_string()), index)));
        assert!(topic.steps_max(1000) < 2500, "{pattern}: {}", topic.steps_max(1000));
    }
}

/// Matches by backtracking.
fn is_match(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern, key) {
        ([], []) => true,
        (["#", rest @ ..], _) => {
            is_match(rest, key) || key.split_first().is_some_and(|(_, key)| is_match(pattern, key))
        }
        (["*", pattern @ ..], [_, key @ ..]) => is_match(pattern, key),
        ([word, pattern @ ..], [first, key @ ..]) => word == first && is_match(pattern, key),
        _ => false,
    }
}

fn any_words(words: &'static [&'static str]) -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(words), 0..6).prop_map(|words| words.join("."))
}

proptest! {
    #[test]
    fn no_key_takes_more_steps_than_the_bound(
        patterns in prop::collection::vec(prop::collection::vec(prop::sample::select(&["", "", "a", "*", "*", "#"][..]), 0..12), 1..200),
        key in prop::collection::vec(prop::sample::select(&["", "", "", "a"][..]), 0..256),
    ) {
        let (mut topic, steps, mut key) = (Topic::default(), Steps::new(0), key.join("."));
        (0..).zip(&patterns).for_each(|(id, words)| topic.add(binding(&words.join("."), id)));
        key.truncate(255);
        topic.visit(&[&key], &steps, |_| {});
        prop_assert!(steps.taken() <= topic.steps_max(patterns.len()));
    }

    #[test]
    fn the_trie_matches_like_backtracking(
        patterns in prop::collection::vec(any_words(&["a", "b", "", "*", "#"]), 1..20),
        removed in prop::collection::vec(any::<prop::sample::Index>(), 0..10),
        keys in prop::collection::vec(any_words(&["a", "b", "c", "", "*"]), 1..20),
    ) {
        let mut topic = Topic::default();
        let mut remaining: Vec<(u64, String)> = (0..).zip(patterns).collect();
        remaining.iter().for_each(|(id, pattern)| topic.add(binding(pattern, *id)));
        for index in removed {
            if remaining.is_empty() {
                break;
            }
            let (id, pattern) = remaining.swap_remove(index.index(remaining.len()));
            topic.remove(binding(&pattern, id));
        }
        remaining.sort_unstable();
        for key in keys {
            let words: Vec<&str> = split(&key).collect();
            let matches =
                remaining.iter().filter(|(_, pattern)| is_match(&split(pattern).collect::<Vec<_>>(), &words));
            let expected: Vec<u64> = matches.map(|(id, _)| *id).collect();
            prop_assert_eq!(matching(&topic, &key), expected, "key {:?}", key);
        }
    }
}
