//! Rules for documents: their links, paths and programs exist.

use std::path::{Path, PathBuf};

use crate::files::{assert_none, entries, files_below, name, read, root, text_files};

/// Without code, which a visitor copies instead of reading it.
const README_WORDS_MAX: usize = 1000;

#[test]
fn paths_in_documents_exist() {
    let folders = [
        "scripts/",
        "config/",
        "deploy/",
        "testkits/",
        "docs/",
        "examples/",
        "amqp-tests/",
        "crates/",
        "src/",
        "tests/",
        "benches/",
        ".ci/",
    ];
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

/// A page shows a whole example, or parts of one to which it links.
#[test]
fn programs_in_user_documents_are_tested_examples() {
    let files = text_files().into_iter().filter(|file| file.starts_with(root().join("examples")));
    let examples: Vec<_> = files.map(|file| (without_lint_settings(&read(&file)), file)).collect();
    let mut problems = Vec::new();
    for document in documents().into_iter().filter(|file| is_for_users(file)) {
        let text = read(&document);
        let is_linked =
            |file: &Path| links(&text).iter().any(|link| file.ends_with(link.trim_start_matches("../")));
        for program in code_blocks(&text, &["python", "rust", "java", "javascript", "go"]) {
            let is_from = |(example, file): &(String, PathBuf)| {
                *example == program || example.contains(&program) && is_linked(file)
            };
            if !examples.iter().any(is_from) {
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

#[test]
fn no_subject_has_both_a_guide_and_a_reference_page() {
    let guides = entries("docs/guides").into_iter();
    let doubled = guides.filter(|guide| root().join("docs/reference").join(name(guide)).exists());
    assert_none(&doubled.map(|guide| format!("{} has a second page", guide.display())).collect::<Vec<_>>());
}

#[test]
fn the_readme_is_short_and_names_the_two_commands() {
    let readme = read(&root().join("README.md"));
    let text = without_code_blocks(&readme);
    let words = text.lines().filter(|line| !line.starts_with("    ")).flat_map(str::split_whitespace).count();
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

/// Returns all Markdown files at the root and below `docs/`, and the list of the examples.
fn documents() -> Vec<PathBuf> {
    let mut files: Vec<_> = entries("").into_iter().filter(|path| path.is_file()).collect();
    files.push(root().join("examples/README.md"));
    files.extend(files_below(&root().join("docs")));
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
