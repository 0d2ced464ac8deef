//! Checks `docs/internals/behaviours.md`: the numbers are complete, and each line names existing tests or says what is
//! missing. Also checks the commands for single tests in the other documents.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::files::{files_below, read, root};

const LIST: &str = "docs/internals/behaviours.md";

/// Minimum number of lines; new ones are added at the end.
const LINES: usize = 284;

/// Directories with tests, and what their names begin with. The rest is the file's path in there, and the function.
const TEST_DIRS: [(&str, &str); 2] = [("amqp-tests", ""), ("crates/simulation/src", "simulation")];

/// A line of the list.
#[derive(Debug, Default, PartialEq)]
struct Behaviour {
    number: usize,
    tests: Vec<String>,
    /// Why a part is missing.
    not_yet: Option<String>,
    /// Why Warren differs from RabbitMQ.
    differs: Option<String>,
}

#[test]
fn line_numbers_are_complete_and_ordered() {
    let numbers: Vec<_> = list().iter().map(|line| line.number).collect();
    let gap = numbers.iter().zip(1..).find(|(number, expected)| *number != expected);
    assert_eq!(gap, None, "found, expected");
    assert!(numbers.len() >= LINES, "{LIST} ends at {}, not at {LINES}", numbers.len());
}

#[test]
fn every_line_names_a_test_or_a_missing_part() {
    let untested: Vec<_> =
        list().iter().filter(|line| line.is_untested()).map(|line| line.number.to_string()).collect();
    assert!(untested.is_empty(), "lines of {LIST} without a test: {}", untested.join(", "));
}

#[test]
fn differences_are_tested_and_have_reasons() {
    for Behaviour { number, tests, not_yet, differs } in list() {
        assert!(differs.is_none() || !tests.is_empty(), "line {number} differs, but has no test");
        for reason in not_yet.iter().chain(&differs) {
            assert!(reason.len() > 10, "line {number} has no proper reason: {reason:?}");
        }
    }
}

#[test]
fn named_tests_exist() {
    let known = tests();
    let mut missing = Vec::new();
    for line in list() {
        let unknown = line.tests.iter().filter(|name| !known.contains_key(*name));
        missing.extend(unknown.map(|name| format!("line {} names {name}", line.number)));
    }
    assert!(missing.is_empty(), "tests that do not exist:\n{}", missing.join("\n"));
}

/// `cargo test` succeeds without running anything if its filter matches no test.
#[test]
fn filters_in_documented_commands_match_tests() {
    let modules = ["src", "crates"]
        .iter()
        .flat_map(|folder| files_below(&root().join(folder)))
        .map(|file| module(file.strip_prefix(root()).unwrap()));
    let known: Vec<_> = tests().into_keys().chain(modules).collect();
    let is_unknown = |filter: &&str| filter.contains("::") && !known.iter().any(|name| name.contains(filter));
    let documents = files_below(&root().join("docs")).into_iter().chain([root().join("CONTRIBUTING.md")]);
    for file in documents.filter(|file| file.extension().is_some_and(|extension| extension == "md")) {
        let text = read(&file);
        let commands = text.lines().filter_map(|line| {
            line.split_once("cargo test ")
                .or_else(|| line.split_once("scripts/test "))?
                .1
                .split(['`', '#'])
                .next()
        });
        let wrong: Vec<_> = commands.flat_map(str::split_whitespace).filter(is_unknown).collect();
        assert!(wrong.is_empty(), "{} names tests that do not exist: {wrong:?}", file.display());
    }
}

#[test]
fn line_numbers_in_test_comments_exist() {
    let last = list().len();
    for (test, numbers) in tests() {
        let wrong: Vec<_> = numbers.into_iter().filter(|number| !(1..=last).contains(number)).collect();
        assert!(wrong.is_empty(), "{test} names missing lines {wrong:?}");
    }
}

/// Printed by `scripts/behaviours`.
#[test]
fn summary() {
    let lines = list();
    let known = tests();
    let count = |of: fn(&Behaviour) -> bool| lines.iter().filter(|line| of(line)).count();
    let numbers = |of: &dyn Fn(&Behaviour) -> bool| {
        let found = lines.iter().filter(|line| of(line)).map(|line| line.number.to_string());
        found.collect::<Vec<_>>().join(" ")
    };
    let named: BTreeSet<_> = lines.iter().flat_map(|line| &line.tests).collect();
    println!("{} lines, {} tests named, {} tests in total", lines.len(), named.len(), known.len());
    println!("{} fully tested", count(|line| !line.tests.is_empty() && line.not_yet.is_none()));
    println!(
        "{} partly tested, with a missing part",
        count(|line| !line.tests.is_empty() && line.not_yet.is_some())
    );
    println!(
        "{} differ from RabbitMQ: {}",
        count(|line| line.differs.is_some()),
        numbers(&|line| line.differs.is_some())
    );
    println!("{} missing: {}", count(Behaviour::is_missing), numbers(&Behaviour::is_missing));
    println!("without a test: {}", numbers(&Behaviour::is_untested));
    let shown: BTreeSet<_> = known.values().flatten().copied().collect();
    let tested = numbers(&|line| line.is_missing() && shown.contains(&line.number));
    println!("marked as missing, but named by a test: {tested}");
}

#[test]
fn entries_are_parsed() {
    let text = "# Head\n\n## 7. Not a line\n\n1. One => two.\n   `a::b` `python::c::d`\n   \
                Not yet: waits\n   for it.\n\n2. Over\n   two lines, with `x-y` => z.\n    `e::f`\n    Differs: because.\n";
    let expected = [
        Behaviour {
            number: 1,
            tests: vec!["a::b".to_owned(), "python::c::d".to_owned()],
            not_yet: Some("waits for it.".to_owned()),
            differs: None,
        },
        Behaviour {
            number: 2,
            tests: vec!["e::f".to_owned()],
            not_yet: None,
            differs: Some("because.".to_owned()),
        },
    ];
    assert_eq!(parse(text), expected);
}

#[test]
fn tests_are_found_in_rust_and_python() {
    let rust = "// behaviours 3, 5-7: why\n#[test]\nfn one() {}\nfn helper() {}\n#[x::test(a = \"b\")]\n#[should_panic]\n    async fn two() {}\n";
    let expected = [("one".to_owned(), vec![3, 5, 6, 7]), ("two".to_owned(), vec![])];
    assert_eq!(rust_tests(rust), expected);
    assert_eq!(python_tests("import x\n\ndef test_a(b):\n    def test_not(): pass\n"), ["test_a".to_owned()]);
}

impl Behaviour {
    fn is_untested(&self) -> bool {
        self.tests.is_empty() && self.not_yet.is_none()
    }

    fn is_missing(&self) -> bool {
        self.tests.is_empty() && self.not_yet.is_some()
    }
}

fn list() -> Vec<Behaviour> {
    parse(&read(&root().join(LIST)))
}

fn parse(text: &str) -> Vec<Behaviour> {
    text.split("\n\n").flat_map(entries_of_block).map(|(number, text)| behaviour(number, &text)).collect()
}

/// Returns the entries of a block, each with its number and its text on one line.
fn entries_of_block(block: &str) -> Vec<(usize, String)> {
    let mut entries: Vec<(usize, String)> = Vec::new();
    for line in block.lines() {
        let head = line.split_once(". ").and_then(|(number, text)| Some((number.parse().ok()?, text)));
        match (head, entries.last_mut()) {
            (Some((number, text)), _) => entries.push((number, text.to_owned())),
            (None, Some((_, text))) if line.starts_with("   ") => *text += &format!(" {}", line.trim()),
            _ => {}
        }
    }
    entries
}

fn behaviour(number: usize, text: &str) -> Behaviour {
    let is_test =
        |word: &&str| word.contains("::") && word.chars().all(|c| c.is_alphanumeric() || "_:".contains(c));
    let quoted = text.split('`').skip(1).step_by(2);
    let mark = |mark: &str| {
        let (_, reason) = text.split_once(mark)?;
        let end = ["Not yet: ", "Differs: "].iter().filter_map(|next| reason.find(next)).min();
        Some(reason[..end.unwrap_or(reason.len())].trim().to_owned())
    };
    Behaviour {
        number,
        tests: quoted.filter(is_test).map(str::to_owned).collect(),
        not_yet: mark("Not yet: "),
        differs: mark("Differs: "),
    }
}

/// Returns all tests by name, with the line numbers in their comments.
fn tests() -> BTreeMap<String, Vec<usize>> {
    let mut all = BTreeMap::new();
    for (folder, prefix) in TEST_DIRS {
        for file in files_below(&root().join(folder)) {
            let found = match file.extension().and_then(|extension| extension.to_str()) {
                Some("rs") => rust_tests(&read(&file)),
                Some("py") => python_tests(&read(&file)).into_iter().map(|name| (name, Vec::new())).collect(),
                _ => continue,
            };
            let module = module(&Path::new(prefix).join(file.strip_prefix(root().join(folder)).unwrap()));
            all.extend(found.into_iter().map(|(name, lines)| (format!("{module}::{name}"), lines)));
        }
    }
    all
}

/// Returns the module path: `python::test_errors` for `python/test_errors.py`.
fn module(file: &Path) -> String {
    let file = file.with_extension("");
    let parts = file.components().map(|part| part.as_os_str().to_str().unwrap());
    parts.filter(|part| !["mod", "main"].contains(part)).collect::<Vec<_>>().join("::")
}

fn rust_tests(text: &str) -> Vec<(String, Vec<usize>)> {
    let (mut found, mut is_test, mut numbers) = (Vec::new(), false, Vec::new());
    // This module is the last item of its file.
    let mut module = "";
    for line in text.lines().map(str::trim) {
        if line == "mod measurements {" {
            module = "measurements::";
        } else if let Some(comment) = line.strip_prefix("// behaviour") {
            numbers.extend(numbers_in(comment.trim_start_matches('s')));
        } else if is_test_attribute(line) {
            is_test = true;
        } else if let Some((_, signature)) = line.split_once("fn ") {
            let name: String = signature.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
            let lines = std::mem::take(&mut numbers);
            if std::mem::take(&mut is_test) {
                found.push((format!("{module}{name}"), lines));
            }
        } else if !line.starts_with("//") && !line.starts_with("#[") {
            (is_test, numbers) = (false, Vec::new());
        }
    }
    found
}

/// Recognises `#[test]` and test attributes of other crates, with or without arguments.
fn is_test_attribute(line: &str) -> bool {
    let name = line.strip_prefix("#[").and_then(|rest| rest.split(['(', ']']).next()).unwrap_or_default();
    name == "test" || name.ends_with("::test")
}

/// Parses line numbers: `3, 5-7: why` is 3, 5, 6 and 7.
fn numbers_in(comment: &str) -> Vec<usize> {
    let list = comment.split(':').next().unwrap_or_default();
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
    };
    list.split(',').filter_map(range).flatten().collect()
}

fn python_tests(text: &str) -> Vec<String> {
    let signatures = text.lines().filter_map(|line| line.strip_prefix("def test_"));
    signatures.filter_map(|rest| Some(format!("test_{}", rest.split_once('(')?.0))).collect()
}
