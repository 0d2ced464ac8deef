//! Rules for code: the order of the layers, their side effects, and the scripts that build and test them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::files::{
    all_rust_files, assert_none, entries, has_word, name, read, root, rust_files, source_files,
};

/// The crates that are layers, in their order. Each may use only those before it.
const LAYERS: [&str; 9] =
    ["protocol", "broker", "storage", "replication", "config", "node", "cluster", "server", "management"];

/// The modules of a crate in their order. Each may use only itself and those before it. `*` stands for all others.
const FLOORS: [(&str, &[&str]); 3] = [
    ("node", &["base", "queues", "clients"]),
    ("cluster", &["*", "metadata", "maintenance"]),
    ("server", &["shovels", "admin", "demo", "start"]),
];

/// Layers without side effects: the same inputs give the same results, so that simulations can be repeated.
const PURE_LAYERS: [&str; 3] = ["crates/protocol/src", "crates/broker/src", "crates/replication"];

/// These have no side effects either, and use only the first layer.
const TRANSLATORS: [&str; 3] = ["crates/amqp10", "crates/mqtt", "crates/stomp"];

/// Names that these layers must not use, because they stand for I/O, threads, clocks or random numbers.
const SIDE_EFFECTS: [&str; 8] =
    ["tokio::", "std::fs", "std::net", "std::thread", "std::env", "Instant", "SystemTime", "getrandom"];

/// Marks of unfinished work, which must not be committed.
const UNFINISHED: [&str; 9] =
    ["todo!", "unimplemented!", "dbg!", "#[ignore", "TODO", "FIXME", "XXX", "HACK", "WIP"];

const STORE: &str = "crates/broker/src/queue/store";

/// Structs that the store takes or returns by value. Their fields give no access to its state.
const STORE_VALUES: [&str; 14] = [
    "ChunkData",
    "ChunkWrite",
    "CommitKey",
    "Digest",
    "DuePosition",
    "Forward",
    "Layout",
    "LogRecord",
    "Prepared",
    "PublisherChange",
    "Retained",
    "SegmentPosition",
    "StoredOffset",
    "StoredReader",
];

#[test]
fn layers_depend_only_on_those_before_them() {
    let translators = TRANSLATORS.map(|folder| (folder.to_owned(), 0));
    let layers = LAYERS.iter().enumerate().map(|(rank, layer)| (format!("crates/{layer}"), rank));
    let mut problems = Vec::new();
    for (folder, rank) in layers.chain(translators) {
        let manifest = read(&root().join(&folder).join("Cargo.toml"));
        let later = LAYERS[rank + 1..].iter().filter(|later| has_word(&manifest, &format!("warren-{later}")));
        problems.extend(later.map(|later| format!("{folder} depends on crates/{later}")));
    }
    assert_none(&problems);
}

#[test]
fn floors_use_only_themselves_and_those_before_them() {
    let mut problems = Vec::new();
    for (layer, floors) in FLOORS {
        let position = |module: &str| floors.iter().position(|floor| *floor == module);
        let rank_of = |module: &str| position(module).or_else(|| position("*"));
        let folder = format!("crates/{layer}/src");
        for file in rust_files(&folder).into_iter().filter(|file| name(file) != "lib.rs") {
            let module = identifier(file.strip_prefix(root().join(&folder)).unwrap().to_str().unwrap());
            let Some(rank) = rank_of(module) else {
                problems.push(format!("{} is on no floor", file.display()));
                continue;
            };
            // A name that is on no floor is an export of the crate, and those are only for the layers above.
            let text = without_comments(&read(&file));
            let used = layers_named(&text, depth(&file));
            let above = used.iter().filter(|used| rank_of(used).is_none_or(|other| other > rank));
            problems.extend(above.map(|used| format!("{} uses {used}", file.display())));
        }
    }
    assert_none(&problems);
}

#[test]
fn src_has_only_the_program() {
    let unknown =
        entries("src").into_iter().filter(|path| !["main.rs", "cli", "process"].contains(&name(path)));
    assert_none(&unknown.map(|path| path.display().to_string()).collect::<Vec<_>>());
}

#[test]
fn pure_layers_have_no_side_effects() {
    let mut problems = Vec::new();
    for file in PURE_LAYERS.iter().chain(&TRANSLATORS).flat_map(|layer| rust_files(layer)) {
        let code = without_comments(&read(&file));
        let named = SIDE_EFFECTS.iter().filter(|word| has_word(&code, word));
        problems.extend(named.map(|word| format!("{} uses {word}", file.display())));
    }
    assert_none(&problems);
}

/// One direct call would make the simulation unrepeatable, or let it touch the real machine.
#[test]
fn a_node_reaches_its_machine_only_through_the_platform() {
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
    const REAL_ONLY: [&str; 12] = [
        "cold/rocks",
        "scratch_copy.rs",
        "unreadable.rs",
        "build.rs",
        "benches",
        "base/tls",
        "control_socket.rs",
        "admin/logging",
        "src/demo",
        "definitions/import.rs",
        "health/expiry.rs",
        "tests",
    ];
    let mut problems = Vec::new();
    let layers = ["storage", "node", "cluster", "server", "management"];
    for file in layers.iter().flat_map(|layer| rust_files(&format!("crates/{layer}"))) {
        let path = file.strip_prefix(root()).unwrap().display().to_string();
        let text = read(&file);
        let code = without_comments(text.split("\nmod tests {").next().unwrap());
        let code: Vec<_> = code.lines().map(str::trim).collect();
        let is_direct = |line: &&&str| {
            DIRECT.iter().any(|call| line.contains(call)) && !line.starts_with("use warren_platform::")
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

/// The usual ways to create a file leave its mode to the umask, with which all users of the machine can read it.
#[test]
fn files_are_created_for_their_owner_alone() {
    const CREATING: [&str; 8] = [
        "File::create",
        ".create(true)",
        "create_new(",
        "fs::write",
        "fs::copy",
        "fs::create_dir",
        "create_dir_all",
        "DirBuilder",
    ];
    /// Code that implements the private way, or writes neither messages nor passwords.
    const EXEMPT: [&str; 4] = ["crates/platform/", "crates/perf/", "/benches/", "tests"];
    /// Folders that other users must be able to read, and RabbitMQ's list of plugins.
    const PUBLIC: [&str; 3] = ["ClientCommand::ManPages", "fs::create_dir_all(parent)?;", "list_options."];
    let mut problems = Vec::new();
    for file in source_files() {
        let path = file.strip_prefix(root()).unwrap().display().to_string();
        let code = without_comments(read(&file).split("\nmod tests {").next().unwrap());
        let is_public = |line: &str| path.starts_with("src/cli") && PUBLIC.iter().any(|it| line.contains(it));
        let creates = |line: &&str| CREATING.iter().any(|call| line.contains(call)) && !is_public(line);
        if !EXEMPT.iter().any(|part| path.contains(part)) {
            let code = code.replace("PrivateFile::create", "");
            let lines = code.lines().filter(creates);
            problems
                .extend(lines.map(|line| format!("{path}: use warren_platform::private: {}", line.trim())));
        }
    }
    assert_none(&problems);
}

/// Returns the lines of the program outside of comments, tests and the `exempt` files, each with its file.
fn program_lines(exempt: &[&str]) -> Vec<(String, String)> {
    let mut lines = Vec::new();
    for file in source_files() {
        let path = file.strip_prefix(root()).unwrap().display().to_string();
        if !["tests", "benches", "build.rs"].iter().chain(exempt).any(|part| path.contains(part)) {
            let text = read(&file);
            let code = text.lines().take_while(|line| *line != "mod tests {").map(str::trim);
            lines.extend(
                code.filter(|line| !line.starts_with("//")).map(|line| (path.clone(), line.to_owned())),
            );
        }
    }
    lines
}

/// Any other writer could pass the escape sequence in a name to the terminal of an operator.
#[test]
fn all_output_passes_the_writer_that_escapes() {
    const DIRECT: [&str; 6] = ["stdout()", "stderr()", "print!", "println!", "eprint!", "eprintln!"];
    let lines = program_lines(&["src/cli/terminal.rs", "src/process/logging.rs"]);
    let direct = lines.iter().filter(|(_, line)| DIRECT.iter().any(|call| has_word(line, call)));
    let problem = |(path, line): &(String, String)| format!("{path}: use src/cli/terminal.rs: {line}");
    assert_none(&direct.map(problem).collect::<Vec<_>>());
}

/// In a command from `format!`, a name could become an option or a second command.
#[test]
fn commands_with_names_come_from_the_table_of_advised_commands() {
    /// Texts that begin like a command, but are none.
    const SENTENCES: [&str; 3] = ["is ", "formats ", "refused "];
    let has_placeholder = |rest: &str| {
        let rest = rest.replace("{\\\"", "").replace("\\\"", "");
        let command = rest.split(['`', '"', ')']).next().unwrap();
        command.contains('{') && !SENTENCES.iter().any(|start| command.starts_with(start))
    };
    assert!(has_placeholder(r#"publish \"\" {name}")"#) && !has_placeholder("doctor` has {count}"));
    // The equivalents of `rabbitmqctl` contain only the path of the operator's own data directory.
    let lines = program_lines(&["advised_command.rs", "rabbitmq/equivalents.rs"]);
    let formatted = lines.iter().filter(|(_, line)| line.split("warren ").skip(1).any(has_placeholder));
    let problem = |(path, line): &(String, String)| format!("{path}: use AdvisedCommand: {line}");
    assert_none(&formatted.map(problem).collect::<Vec<_>>());
}

#[test]
fn no_unfinished_work_is_committed() {
    let mut problems = Vec::new();
    for file in all_rust_files() {
        if file.ends_with("tidy/src/code.rs") {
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
fn every_file_begins_with_documentation() {
    let undocumented: Vec<_> = all_rust_files()
        .into_iter()
        .filter(|file| !read(file).starts_with("//! "))
        .map(|file| file.display().to_string())
        .collect();
    assert_none(&undocumented);
}

#[test]
fn the_code_map_contains_every_crate() {
    let map = read(&root().join("ARCHITECTURE.md"));
    let folders = entries("crates").into_iter().map(|path| format!("crates/{}", name(&path)));
    let missing: Vec<_> = folders.filter(|folder| !map.contains(&format!("`{folder}"))).collect();
    assert_none(&missing);
}

/// `dist` inherits from `release`, so a crate that only `release` lists would be published without optimisation.
#[test]
fn the_published_program_is_optimised_throughout() {
    let manifest = read(&root().join("Cargo.toml"));
    let section = |profile: &str| {
        let (_, rest) = manifest.split_once(&format!("[profile.{profile}.package]\n")).unwrap();
        rest.lines().take_while(|line| !line.is_empty()).filter(|line| !line.starts_with('#'))
    };
    let package = |line: &str| line.split(['.', ' ']).next().unwrap().to_owned();
    let optimised: Vec<_> =
        section("dist").filter(|line| line.contains("opt-level = 3")).map(package).collect();
    assert_eq!(section("release").map(package).collect::<Vec<_>>(), optimised);
}

/// `cargo build --workspace` combines the features of all packages, so the program would get the limits for tests.
/// A release must be built by the compiler with which CI has tested, down to the patch level.
#[test]
fn workflows_and_images_use_one_version_of_rust() {
    let mut versions = Vec::new();
    for file in entries(".github/workflows").into_iter().chain([root().join("Dockerfile")]) {
        let text = read(&file);
        let rests = ["rust:", "rustup default "].into_iter().flat_map(|prefix| text.split(prefix).skip(1));
        versions.extend(rests.filter_map(|rest| rest.split(['-', '\n']).next()).map(str::to_owned));
    }
    versions.dedup();
    assert!(matches!(&versions[..], [version] if version.split('.').count() == 3), "{versions:?}");
}

#[test]
fn only_tests_have_small_limits() {
    let has_them = |package: &PathBuf| {
        let manifest = read(&package.join("Cargo.toml"));
        let mut sections = manifest.split("\n[").filter(|section| !section.starts_with("dev-dependencies]"));
        sections.any(|section| section.contains("small-limits\""))
    };
    assert_none(&packages().filter(has_them).map(|package| name(&package).to_owned()).collect::<Vec<_>>());
}

fn packages() -> impl Iterator<Item = PathBuf> {
    entries("crates")
        .into_iter()
        .chain(["", "amqp-tests", "examples/rust", "testkits/rust"].map(|path| root().join(path)))
}

/// The scripts run test programs by name, so they would only build a new one.
#[test]
fn the_scripts_run_every_test_program() {
    let scripts = ["scripts/suites.sh", "scripts/check"].map(|script| read(&root().join(script))).concat();
    let mut programs = Vec::new();
    for package in packages() {
        let manifest = read(&package.join("Cargo.toml"));
        programs
            .extend(manifest.split("[[test]]\nname = \"").skip(1).map(|rest| identifier(rest).to_owned()));
        let found = fs::read_dir(package.join("tests")).into_iter().flatten();
        programs.extend(found.map(|entry| identifier(name(&entry.unwrap().path())).to_owned()));
    }
    programs.retain(|program| !has_word(&scripts, &format!("--test {program}")));
    assert_none(&programs);
}

/// macOS has bash 3.2 and the BSD versions of the standard commands, and no test runs there.
#[test]
fn the_scripts_for_users_need_neither_gnu_options_nor_bash_4() {
    let scripts = ["run", "install", "cluster", "package", "env.sh", "rocksdb.sh"];
    let refused = [
        "mapfile",
        "readarray",
        "declare -A",
        "local -n",
        ",,}",
        "^^}",
        "|&",
        "&>>",
        ";;&",
        "realpath",
        "readlink -f",
        "sort -V",
        "sed -i",
        "sed -r",
        "grep -P",
        "xargs -r",
        "stat -c",
        "date -d",
        "install -D",
        " --strip",
        " --parents",
        " --transform",
    ];
    let mut problems = Vec::new();
    for script in scripts {
        let text = read(&root().join("scripts").join(script));
        let found = refused.iter().filter(|word| text.contains(**word));
        problems.extend(found.map(|word| format!("scripts/{script} has {word:?}")));
    }
    assert_none(&problems);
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

fn identifier(text: &str) -> &str {
    let text = text.trim_start();
    let end = text.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(text.len());
    &text[..end]
}

/// Returns the number of `super` from the file's module to the crate; 1 for `crates/node/src/base/mod.rs`.
fn depth(file: &Path) -> usize {
    let inside = file.iter().rev().take_while(|part| *part != "src").count();
    if file.ends_with("mod.rs") { inside - 1 } else { inside }
}

fn without_comments(text: &str) -> String {
    text.lines()
        .map(|line| line.split_once("//").map_or(line, |(code, _)| code))
        .collect::<Vec<_>>()
        .join("\n")
}
