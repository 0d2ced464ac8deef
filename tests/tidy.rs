//! Checks rules that no compiler knows: the order of the layers, the size of files and structs, plain English,
//! and documents whose links and paths exist.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The layers in their order. Each may use only itself and those before it.
const LAYERS: [&str; 7] = [
    "crates/core/src/protocol",
    "crates/core/src/broker",
    "crates/storage",
    "crates/replication",
    "src/config",
    "src/node",
    "src/management",
];

/// The folders of `src/node` in their order. Each may use only itself and those before it.
const FLOORS: [&str; 10] =
    ["base", "queues", "cluster", "metadata", "maintenance", "clients", "shovels", "admin", "demo", "start"];

/// The commands of the program. They are no part of the library and use nodes only over HTTP.
const CLI: &str = "cli";

/// Layers without side effects: the same inputs give the same results, so that simulations can be repeated.
const PURE_LAYERS: [&str; 3] = [LAYERS[0], LAYERS[1], LAYERS[3]];
/// Names that these layers must not use, because they stand for I/O, threads, clocks or random numbers.
const SIDE_EFFECTS: [&str; 8] =
    ["tokio::", "std::fs", "std::net", "std::thread", "std::env", "Instant", "SystemTime", "getrandom"];

/// Marks of unfinished work, which must not be committed.
const UNFINISHED: [&str; 9] =
    ["todo!", "unimplemented!", "dbg!", "#[ignore", "TODO", "FIXME", "XXX", "HACK", "WIP"];

/// Maximum length of a Rust file in `src` and `crates`, without the tests at its end.
const LINES_MAX: usize = 600;

/// Limits for a struct outside `protocol`, whose structs follow the AMQP specification. A larger one has parts that
/// deserve a name.
const FIELDS_MAX: usize = 20;

const STORE: &str = "crates/core/src/broker/queue/store";
/// Structs that the store takes or returns by value. Their fields give no access to its state.
const STORE_VALUES: [&str; 10] = [
    "ChunkData",
    "ChunkWrite",
    "CommitKey",
    "Digest",
    "DuePosition",
    "Forward",
    "Layout",
    "LogRecord",
    "SegmentPosition",
    "StoredOffset",
];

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

const README_WORDS_MAX: usize = 900;

#[test]
fn layers_use_only_themselves_and_those_before_them() {
    let mut problems = Vec::new();
    for (rank, layer) in LAYERS.iter().enumerate() {
        for file in rust_files(layer) {
            let text = read(&file);
            for named in layers_named(&text, depth(&file)) {
                if LAYERS
                    .iter()
                    .position(|known| name(Path::new(known)) == named)
                    .is_some_and(|other| other > rank)
                {
                    problems.push(format!("{} uses {named}", file.display()));
                }
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn floors_of_the_node_use_only_themselves_and_those_before_them() {
    let is_known = |path: &PathBuf| FLOORS.contains(&name(path)) || name(path) == "mod.rs";
    let unknown = entries("src/node").into_iter().filter(|path| !is_known(path));
    let mut problems: Vec<_> = unknown.map(|path| format!("{} is no floor", path.display())).collect();
    for (rank, floor) in FLOORS.iter().enumerate() {
        for file in rust_files(&format!("src/node/{floor}")) {
            // With this, `src/node` takes the place of the crate. Its exports are for other layers only.
            let text = without_comments(&read(&file))
                .replace("crate::", "other::")
                .replace("other::node::", "crate::");
            let used = layers_named(&text, depth(&file) - 1);
            let above = used.iter().filter(|used| !FLOORS[..=rank].contains(used) && **used != "lock");
            problems.extend(above.map(|used| format!("{} uses {used}", file.display())));
        }
    }
    assert_none(&problems);
}

#[test]
fn every_folder_of_src_is_a_layer() {
    let folders = entries("src").into_iter().filter(|path| path.is_dir());
    let known = |path: &PathBuf| LAYERS.iter().any(|layer| path.ends_with(layer)) || name(path) == CLI;
    let unknown: Vec<_> =
        folders.filter(|path| !known(path)).map(|path| path.display().to_string()).collect();
    assert_none(&unknown);
}

#[test]
fn pure_layers_have_no_side_effects() {
    let mut problems = Vec::new();
    for file in PURE_LAYERS.iter().flat_map(|layer| rust_files(layer)) {
        let code = without_comments(&read(&file));
        let named = SIDE_EFFECTS.iter().filter(|word| has_word(&code, word));
        problems.extend(named.map(|word| format!("{} uses {word}", file.display())));
    }
    assert_none(&problems);
}

/// One direct call would make the simulation unrepeatable, or let it touch the real machine.
#[test]
fn the_node_reaches_its_machine_only_through_one_crate() {
    const DIRECT: [&str; 8] = [
        "std::fs",
        "fs::{",
        "std::thread::Builder",
        "std::sync::mpsc",
        "tokio::net",
        "tokio::spawn",
        "tokio::task::spawn_blocking",
        "getrandom",
    ];
    /// Parts that the simulation does not run.
    const REAL_ONLY: [&str; 11] = [
        "cold/rocks",
        "scratch_copy.rs",
        "unreadable.rs",
        "build.rs",
        "base/tls",
        "control_socket.rs",
        "admin/logging",
        "node/demo",
        "definitions/import.rs",
        "health/expiry.rs",
        "tests",
    ];
    let mut problems = Vec::new();
    for file in [LAYERS[2], LAYERS[5], LAYERS[6]].iter().flat_map(|layer| rust_files(layer)) {
        let path = file.strip_prefix(root()).unwrap().display().to_string();
        let text = read(&file);
        let code = without_comments(text.split("\nmod tests {").next().unwrap());
        let code: Vec<_> = code.lines().map(str::trim).collect();
        let is_direct = |line: &&&str| {
            DIRECT.iter().any(|call| line.contains(call)) && !line.starts_with("use warren_machine::")
        };
        if !REAL_ONLY.iter().any(|part| path.contains(part)) {
            problems.extend(code.iter().filter(is_direct).map(|line| format!("{path}: {line}")));
            let is_random = |lines: &&[&str]| lines[0].ends_with("select! {") && lines[1] != "biased;";
            problems.extend(
                code.windows(2).filter(is_random).map(|_| format!("{path}: a select! is not biased")),
            );
        }
    }
    assert_none(&problems);
}

#[test]
fn files_are_small() {
    let sizes = source_files()
        .into_iter()
        .map(|file| (read(&file).lines().take_while(|line| *line != "mod tests {").count(), file));
    let large: Vec<_> = sizes
        .filter(|(lines, _)| *lines > LINES_MAX)
        .map(|(lines, file)| format!("{} has {lines} lines", file.display()))
        .collect();
    assert_none(&large);
}

#[test]
fn structs_are_small() {
    let is_checked = |file: &PathBuf| {
        !file.starts_with(root().join(LAYERS[0]))
            && !file.iter().any(|part| part == "tests" || part == "tests.rs")
    };
    let files: Vec<_> =
        source_files().into_iter().filter(is_checked).map(|file| (read(&file), file)).collect();
    let mut problems = Vec::new();
    for (text, file) in &files {
        for (name, fields) in structs(text) {
            if fields > FIELDS_MAX {
                problems.push(format!("{name} in {} has {fields} fields", file.display()));
            }
        }
    }
    assert_none(&problems);
}

/// A leader that could write a field would change its queue without a log record, and differ from its followers.
#[test]
fn the_store_of_a_queue_hides_its_fields_and_knows_nothing_of_the_leader() {
    let mut problems = Vec::new();
    for file in rust_files(STORE) {
        let text = without_comments(read(&file).split("\nmod tests {").next().unwrap());
        let is_top = file.ends_with("mod.rs");
        let outside = ["broker::queue", if is_top { "super::" } else { "super::super" }];
        let used = outside.iter().filter(|path| text.contains(**path));
        problems.extend(used.map(|path| format!("{} uses {path}", file.display())));
        let mut owner = "";
        for line in text.lines() {
            owner = line.split_once("struct ").map_or(owner, |(_, rest)| identifier(rest));
            let Some((visibility, rest)) = line.trim_start().split_once(' ') else { continue };
            let is_field = rest[identifier(rest).len()..].starts_with(": ");
            let is_visible = visibility.starts_with("pub") && (is_top || visibility != "pub(super)");
            if is_field && is_visible && !STORE_VALUES.contains(&owner) {
                problems.push(format!("{owner} in {} shows the field {}", file.display(), identifier(rest)));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn fields_are_found_in_code() {
    let text = "pub(crate) struct A<T> {\n    /// Unit: bytes.\n    pub(super) a: Map<\n        std::B,\n    >,\n    \
                #[serde(skip)]\n    b: T,\n}\nstruct B(u8);\n";
    assert_eq!(structs(text), [("A", 2), ("B", 0)]);
}

#[test]
fn every_file_begins_with_documentation() {
    let undocumented: Vec<_> = all_rust_files()
        .into_iter()
        .filter(|file| !read(file).starts_with("//! "))
        .map(|file| file.display().to_string())
        .collect();
    assert_none(&undocumented);
}

#[test]
fn no_unfinished_work_is_committed() {
    let mut problems = Vec::new();
    for file in all_rust_files() {
        if file.ends_with("tests/tidy.rs") {
            continue;
        }
        let text = read(&file);
        for (number, line) in text.lines().enumerate() {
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
    for file in text_files().into_iter().filter(|file| !file.ends_with("tests/tidy.rs")) {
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

#[test]
fn paths_in_documents_exist() {
    let folders =
        ["scripts/", "config/", "docs/", "examples/", "amqp-tests/", "crates/", "src/", "tests/", ".ci/"];
    let mut problems = Vec::new();
    for document in documents() {
        let text = read(&document);
        let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || "/._-".contains(c)));
        let paths = words.map(|word| word.trim_start_matches("./").trim_end_matches('.'));
        let missing = paths
            .filter(|path| folders.iter().any(|folder| path.starts_with(folder)))
            .filter(|path| !root().join(path).exists());
        problems.extend(missing.map(|path| format!("{} names {path}", document.display())));
    }
    assert_none(&problems);
}

#[test]
fn links_in_documents_exist() {
    let mut problems = Vec::new();
    for document in documents() {
        for target in links(&without_code_blocks(&read(&document))) {
            let (path, anchor) = target.split_once('#').unwrap_or((target.as_str(), ""));
            let file = if path.is_empty() { document.clone() } else { document.with_file_name(path) };
            let has_anchor =
                || anchors(&without_code_blocks(&read(&file))).iter().any(|known| known == anchor);
            if !file.exists() || !(anchor.is_empty() || has_anchor()) {
                problems.push(format!("{} links to {target}", document.display()));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn programs_in_user_documents_are_tested_examples() {
    let files = text_files().into_iter().filter(|file| file.starts_with(root().join("examples")));
    let examples: Vec<_> = files.map(|file| without_lint_settings(&read(&file))).collect();
    let mut problems = Vec::new();
    for document in documents().into_iter().filter(|file| is_for_users(file)) {
        for program in code_blocks(&read(&document), &["python", "rust", "java", "javascript", "go"]) {
            if !examples.contains(&program) {
                let first = program.lines().next().unwrap_or_default();
                problems.push(format!(
                    "{} shows a program that is not a tested example: {first}",
                    document.display()
                ));
            }
        }
    }
    assert_none(&problems);
}

/// The site contains only the pages of the summary.
#[test]
fn every_page_is_in_the_summary() {
    let docs = root().join("docs");
    let listed: Vec<_> = links(&read(&docs.join("SUMMARY.md"))).iter().map(|link| docs.join(link)).collect();
    let pages = documents().into_iter().filter(|page| page.starts_with(&docs) && name(page) != "SUMMARY.md");
    let missing = pages.filter(|page| !listed.contains(page));
    assert_none(&missing.map(|page| format!("docs/SUMMARY.md lacks {}", page.display())).collect::<Vec<_>>());
}

/// The guide of a feature is one that has a reference page of the same name.
#[test]
fn feature_guides_have_a_diagram_an_example_and_three_things_to_know() {
    let mut problems = Vec::new();
    for guide in entries("docs/guides") {
        if root().join("docs/reference").join(name(&guide)).exists() {
            let text = read(&guide);
            let parts = ["```mermaid", "## Example", "## Three things to know", "](../reference/"];
            let missing = parts.iter().filter(|part| !text.contains(**part));
            problems.extend(missing.map(|part| format!("{} lacks {part}", guide.display())));
        }
    }
    assert_none(&problems);
}

#[test]
fn the_readme_is_short_and_names_the_two_commands() {
    let readme = read(&root().join("README.md"));
    let words = readme.split_whitespace().count();
    assert!(words <= README_WORDS_MAX, "README.md has {words} words; move something to docs/");
    assert!(readme.contains("scripts/run") && readme.contains("scripts/test"));
}

#[test]
fn links_anchors_and_programs_are_found_in_documents() {
    let text =
        "# A `b` & c.d\n[x](y.md#z) [w](https://host/) ![i](i.png)\n```python\n# no heading\n```\n## E-f_g\n";
    assert_eq!(links(text), ["y.md#z", "i.png"]);
    assert_eq!(anchors(&without_code_blocks(text)), ["a-b--cd", "e-f_g"]);
    assert_eq!(code_blocks(text, &["python"]), ["# no heading\n"]);
}

#[test]
fn the_code_map_contains_every_layer() {
    let map = read(&root().join("ARCHITECTURE.md"));
    let missing: Vec<_> = LAYERS
        .iter()
        .map(|layer| format!("`{layer}`"))
        .filter(|layer| !map.contains(layer.as_str()))
        .collect();
    assert_none(&missing);
}

#[test]
fn scripts_can_be_executed() {
    for script in [
        "scripts/run",
        "scripts/test",
        "scripts/install",
        "scripts/check",
        "scripts/cargo",
        "scripts/bench",
        "scripts/behaviours",
        "scripts/conformance",
        "scripts/cluster",
        "scripts/certificates",
        ".ci/run",
    ] {
        let path = root().join(script);
        let mode = fs::metadata(&path).unwrap_or_else(|error| panic!("{script}: {error}")).permissions();
        assert!(mode.mode() & 0o111 != 0, "{script} is not executable");
        assert!(
            read(&path).starts_with("#!/usr/bin/env bash\n"),
            "{script} does not begin with `#!/usr/bin/env bash`"
        );
    }
}

#[test]
fn layers_are_found_in_paths() {
    let cases: [(&str, usize, &[&str]); 6] = [
        ("use crate::node::clock::Clock;", 1, &["node"]),
        ("use crate::{broker::{queue, node}, storage::Log, config};", 1, &["broker", "storage", "config"]),
        ("fn f(_: crate::broker::Queue) { super::super::node::run() }", 2, &["broker", "node"]),
        ("use super::node;", 2, &[]),
        ("use super::node;", 1, &["node"]),
        ("use super::super::node;", 3, &[]),
    ];
    for (text, depth, expected) in cases {
        assert_eq!(layers_named(text, depth), expected, "{text}");
    }
}

/// Returns the layers that a file uses: the first names after `crate::`, and after a chain of `super::` that
/// leaves the file's own layer. `depth` is the result of [`depth`].
fn layers_named(text: &str, depth: usize) -> Vec<&str> {
    let mut named = Vec::new();
    for (at, _) in text.match_indices("crate::") {
        let rest = &text[at + "crate::".len()..];
        match rest.strip_prefix('{') {
            Some(group) => named.extend(group_heads(group)),
            None => named.push(identifier(rest)),
        }
    }
    for (at, _) in text.match_indices("super::") {
        if text[..at].ends_with("super::") {
            continue;
        }
        let mut rest = &text[at..];
        let mut steps = 0;
        while let Some(further) = rest.strip_prefix("super::") {
            (rest, steps) = (further, steps + 1);
        }
        if steps >= depth {
            named.push(identifier(rest));
        }
    }
    named
}

/// Returns the first name of each member of a `use` group, up to its closing brace.
fn group_heads(group: &str) -> Vec<&str> {
    let (mut heads, mut nesting, mut start) = (Vec::new(), 0, 0);
    for (at, sign) in group.char_indices() {
        match sign {
            '{' => nesting += 1,
            '}' if nesting == 0 => {
                heads.push(identifier(&group[start..at]));
                break;
            }
            '}' => nesting -= 1,
            ',' if nesting == 0 => {
                heads.push(identifier(&group[start..at]));
                start = at + 1;
            }
            _ => {}
        }
    }
    heads.retain(|head| !head.is_empty());
    heads
}

/// Returns the structs of a formatted file with the number of their named fields.
fn structs(text: &str) -> Vec<(&str, usize)> {
    let (mut found, mut lines) = (Vec::new(), text.lines());
    while let Some(line) = lines.next() {
        let Some((visibility, rest)) = line.split_once("struct ") else { continue };
        if visibility.is_empty() || visibility.starts_with("pub") {
            let is_field = |line: &&str| {
                line.strip_prefix("    ").is_some_and(|rest| rest.starts_with(char::is_alphabetic))
            };
            let body = lines.by_ref().take_while(|line| *line != "}").filter(is_field);
            found.push((identifier(rest), if line.ends_with('{') { body.count() } else { 0 }));
        }
    }
    found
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

fn identifier(text: &str) -> &str {
    let text = text.trim_start();
    let end = text.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(text.len());
    &text[..end]
}

/// Returns the number of `super` from the file's module to the crate; 1 for `crates/core/src/broker/mod.rs`.
fn depth(file: &Path) -> usize {
    let inside = file.iter().rev().take_while(|part| *part != "src").count();
    if file.ends_with("mod.rs") { inside - 1 } else { inside }
}

/// Returns whether `text` contains `word`, but not only as part of a longer name.
fn has_word(text: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(at, _)| {
        let open = !text[..at].ends_with(part);
        let closed = !word.ends_with(part) || !text[at + word.len()..].starts_with(part);
        open && closed
    })
}

fn without_comments(text: &str) -> String {
    text.lines()
        .map(|line| line.split_once("//").map_or(line, |(code, _)| code))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Returns all Markdown files at the root and below `docs/`, and the list of the examples.
fn documents() -> Vec<PathBuf> {
    let mut files: Vec<_> = entries("").into_iter().filter(|path| path.is_file()).collect();
    files.push(root().join("examples/README.md"));
    let mut folders = vec![root().join("docs")];
    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() { folders.push(path) } else { files.push(path) }
        }
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "md"));
    files.sort();
    files
}

/// Returns whether users read the document: the README and the pages in `docs/`, except the internals.
fn is_for_users(document: &Path) -> bool {
    let docs = root().join("docs");
    document.starts_with(&docs) && !document.starts_with(docs.join("internals"))
        || document == root().join("README.md")
}

/// Returns the targets of Markdown links and images, except web addresses.
fn links(text: &str) -> Vec<String> {
    let targets = text.match_indices("](").filter_map(|(at, _)| text[at + 2..].split([')', '\n']).next());
    targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
}

/// Returns the anchors that GitHub creates for the headings of a document.
fn anchors(text: &str) -> Vec<String> {
    let is_kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let titles = headings.map(|line| line.trim_start_matches('#').trim().to_lowercase());
    titles.map(|title| title.chars().filter(is_kept).collect::<String>().replace(' ', "-")).collect()
}

fn without_code_blocks(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

/// Returns the fenced code blocks in these languages.
fn code_blocks(text: &str, languages: &[&str]) -> Vec<String> {
    let blocks = text.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    blocks.filter(|(language, _)| languages.contains(language)).map(|(_, code)| code.to_owned()).collect()
}

/// Returns an example as documents show it: without the attribute for the lints of this repository.
fn without_lint_settings(program: &str) -> String {
    match program.split_once("#![expect(") {
        Some((head, rest)) => format!("{head}{}", rest.split_once("\n\n").map_or("", |(_, rest)| rest)),
        None => program.to_owned(),
    }
}

/// Returns all text files that people write: code, documents, configuration, scripts and the web UI.
fn text_files() -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![root()];
    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            let is_generated =
                [".git", "target", "node_modules", "site", "data", "cluster-data", "proptest-regressions"]
                    .contains(&name(&path));
            if path.is_dir() && !is_generated {
                folders.push(path);
            } else if path.is_file() && !["LICENSE", "Cargo.lock"].contains(&name(&path)) {
                files.push(path);
            }
        }
    }
    // Skip images and keys.
    files.retain(|file| fs::read_to_string(file).is_ok_and(|text| !text.contains("-----BEGIN")));
    files.sort();
    files
}

fn source_files() -> Vec<PathBuf> {
    [rust_files("src"), rust_files("crates")].concat()
}

fn all_rust_files() -> Vec<PathBuf> {
    ["src", "crates", "tests", "amqp-tests", "benches", "examples"]
        .iter()
        .flat_map(|folder| rust_files(folder))
        .collect()
}

/// Returns the Rust files below a folder of the repository; none if the folder does not exist.
fn rust_files(folder: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![root().join(folder)];
    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path()) {
            if path.is_dir() && name(&path) != "target" {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

fn entries(folder: &str) -> Vec<PathBuf> {
    fs::read_dir(root().join(folder)).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}
