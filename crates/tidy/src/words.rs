//! Rules for all texts: plain English, and no marks of unfinished work.

use crate::files::{all_rust_files, assert_none, has_word, read, root, text_files};

/// Marks of unfinished work, which must not be committed.
const UNFINISHED: [&str; 9] =
    ["todo!", "unimplemented!", "dbg!", "#[ignore", "TODO", "FIXME", "XXX", "HACK", "WIP"];

/// Words and phrases that make readers stop. Use plain English and the terms of AMQP, RabbitMQ and Raft
/// instead.
const REFUSED: [&str; 38] = [
    "whoever",
    "whom",
    "nobody",
    "somebody",
    "anybody",
    "everybody",
    "anew",
    "for ever",
    "so many",
    "so much",
    "is told",
    "are told",
    "was told",
    "were told",
    "be told",
    "hear",
    "hears",
    "heard",
    "in front of",
    "goes on",
    "go on",
    "looked at",
    "it is looked",
    "on its way",
    "on their way",
    "under way",
    "come to nothing",
    "comes to nothing",
    "in place of",
    "a lead",
    "the lead",
    "its lead",
    "heir",
    "heirs",
    "heritage",
    "surgery",
    "companion",
    "companions",
];

/// Words that are refused except in these phrases.
const REFUSED_EXCEPT: [(&str, &[&str]); 3] = [
    ("who", &["user who", "users who", "operator who", "operators who"]),
    ("letter", &["dead letter", "dead-letter", "letter-spacing"]),
    ("letters", &["dead letters", "dead-letters", "letters, digits", "letters and digits"]),
];

/// A comment begins with a noun or a verb, not with these words.
const REFUSED_FIRST: [&str; 2] = ["What ", "Who "];

#[test]
fn no_unfinished_work_is_committed() {
    let mut problems = Vec::new();
    for file in all_rust_files() {
        if file.ends_with("tidy/src/words.rs") {
            continue;
        }
        let text = read(&file);
        for (number, line) in text.lines().enumerate() {
            // `scripts/test --long` runs these, but only in this folder.
            if line.trim() == r#"#[ignore = "long"]"# && file.starts_with(root().join("amqp-tests")) {
                continue;
            }
            let found = UNFINISHED.iter().filter(|word| has_word(line, word));
            problems.extend(found.map(|word| format!("{}:{} has {word}", file.display(), number + 1)));
        }
    }
    assert_none(&problems);
}

/// Identifiers are checked too: `in_front_of` and `InFrontOf` are split into words.
#[test]
fn texts_and_names_are_in_plain_english() {
    let mut problems = Vec::new();
    // The golden files are random values in Base64, which can spell any short word.
    let exempt =
        ["crates/tidy/src/words.rs", "crates/test-support/fixtures/wire"].map(|path| root().join(path));
    for file in text_files().into_iter().filter(|file| !exempt.iter().any(|path| file.starts_with(path))) {
        for (number, line) in read(&file).lines().enumerate() {
            let place = format!("{}:{}", file.strip_prefix(root()).unwrap().display(), number + 1);
            problems.extend(refused_words(line).into_iter().map(|word| format!("{place} has {word:?}")));
        }
    }
    assert_none(&problems);
}

#[test]
fn refused_words_are_found_in_texts_and_names() {
    let cases: [(&str, &[&str]); 8] = [
        ("let in_front_of = OldHeir::new();", &["in front of", "heir"]),
        ("/// Users who log in get their dead letters.", &[]),
        ("the client who sent a letter", &["who", "letter"]),
        ("    // What waits here.", &["What "]),
        ("# Who may log in", &["who", "Who "]),
        ("What Warren does not do", &[]),
        ("the leader is heartless", &[]),
        ("fn whoami()", &[]),
    ];
    for (line, expected) in cases {
        assert_eq!(refused_words(line), expected, "{line}");
    }
}

/// Returns the refused words in a line of text or code.
fn refused_words(line: &str) -> Vec<&'static str> {
    let mut text = String::with_capacity(line.len());
    let mut previous = ' ';
    for c in line.chars() {
        if previous.is_ascii_lowercase() && c.is_ascii_uppercase() {
            text.push(' ');
        }
        text.push(if c == '_' { ' ' } else { c.to_ascii_lowercase() });
        previous = c;
    }
    let mut found: Vec<_> = REFUSED.into_iter().filter(|word| has_word(&text, word)).collect();
    for (word, phrases) in REFUSED_EXCEPT {
        let rest = phrases.iter().fold(text.clone(), |text, phrase| text.replace(phrase, ""));
        found.extend(has_word(&rest, word).then_some(word));
    }
    let comment = ["//! ", "/// ", "// ", "# "].iter().find_map(|sign| line.trim_start().strip_prefix(sign));
    found.extend(
        REFUSED_FIRST.into_iter().filter(|first| comment.is_some_and(|text| text.starts_with(first))),
    );
    found
}
