//! Finds and reads the files of the repository.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns whether `text` contains `word`, but not only as part of a longer name.
pub(crate) fn has_word(text: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(at, _)| {
        let open = !text[..at].ends_with(part);
        let closed = !word.ends_with(part) || !text[at + word.len()..].starts_with(part);
        open && closed
    })
}

/// Returns the files below a folder, sorted and without generated ones; none if the folder does not exist.
pub(crate) fn files_below(folder: &Path) -> Vec<PathBuf> {
    let generated =
        [".git", "target", "node_modules", "site", "data", "cluster-data", "proptest-regressions"];
    let (mut files, mut folders) = (Vec::new(), vec![folder.to_owned()]);
    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path()) {
            if path.is_file() {
                files.push(path);
            } else if !generated.contains(&name(&path)) {
                folders.push(path);
            }
        }
    }
    files.sort();
    files
}

/// Returns all text files that people write: code, documents, configuration, scripts and the web UI.
pub(crate) fn text_files() -> Vec<PathBuf> {
    let mut files = files_below(&root());
    files.retain(|file| !["LICENSE", "Cargo.lock"].contains(&name(file)));
    // Skip images and keys.
    files.retain(|file| fs::read_to_string(file).is_ok_and(|text| !text.contains("-----BEGIN")));
    files
}

/// Returns the Rust files of the program and its libraries, with their unit tests.
pub(crate) fn source_files() -> Vec<PathBuf> {
    let for_tests = ["simulation", "test-support", "tidy"].map(|name| root().join("crates").join(name));
    let mut files = [rust_files("src"), rust_files("crates")].concat();
    files.retain(|file| !for_tests.iter().any(|folder| file.starts_with(folder)));
    files
}

pub(crate) fn all_rust_files() -> Vec<PathBuf> {
    ["src", "crates", "amqp-tests", "examples", "testkits"]
        .iter()
        .flat_map(|folder| rust_files(folder))
        .collect()
}

/// Returns the Rust files below a folder of the repository; none if the folder does not exist.
pub(crate) fn rust_files(folder: &str) -> Vec<PathBuf> {
    let mut files = files_below(&root().join(folder));
    files.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
    files
}

pub(crate) fn entries(folder: &str) -> Vec<PathBuf> {
    fs::read_dir(root().join(folder)).unwrap().map(|entry| entry.unwrap().path()).collect()
}

pub(crate) fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

pub(crate) fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

pub(crate) fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}
