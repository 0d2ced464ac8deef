//! Texts of the program name only settings that exist.

#![expect(clippy::unwrap_used, reason = "a failed test may panic")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Names of files that look like a setting.
const NO_SETTINGS: [&str; 1] = ["cluster.toml"];

#[test]
fn errors_and_log_lines_name_existing_settings() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let settings = settings(&fs::read_to_string(root.join("config/warren.toml")).unwrap());
    let mut problems = Vec::new();
    for file in ["src", "crates"].iter().flat_map(|folder| rust_files(&root.join(folder))) {
        let text = fs::read_to_string(&file).unwrap();
        // Tests also contain wrong names.
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        // Single words are names of files and events.
        for literal in string_literals(code).into_iter().filter(|literal| literal.contains(' ')) {
            let unknown = unknown_settings(&literal, &settings);
            problems.extend(unknown.into_iter().map(|name| format!("{}: {name}", file.display())));
        }
    }
    assert!(problems.is_empty(), "unknown settings:\n{}", problems.join("\n"));
}

#[test]
fn unknown_settings_are_found() {
    let settings = settings(
        "[tls]\nca = \"\"\n#[cluster]\n# The secret.\n#secret = \"\"\n#[security.oauth2]\n#keys = []\n",
    );
    for known in
        ["set tls.ca", "([cluster])", "cluster.secret", "[security.oauth2], cluster.", "no-tls.x a.tls.x"]
    {
        assert_eq!(unknown_settings(known, &settings), Vec::<String>::new(), "{known}");
    }
    assert_eq!(unknown_settings("set [cluster.tls] or tls.cert", &settings), ["cluster.tls", "tls.cert"]);
}

#[test]
fn string_literals_are_found() {
    let code = r##"let a = 'x'; // "comment"
        f("one \" two", '"', r#"three " four"#); /* 'a */ g("", "\\")"##;
    assert_eq!(string_literals(code), [r#"one \" two"#, r#"three " four"#, "", r"\\"]);
}

/// Returns the keys of each section of a configuration file, also of commented ones.
fn settings(text: &str) -> BTreeMap<String, Vec<String>> {
    let mut sections: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut section = String::new();
    for line in text.lines() {
        let line = line.strip_prefix('#').unwrap_or(line);
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            name.clone_into(&mut section);
            if let Some((parent, key)) = name.split_once('.') {
                sections.entry(parent.to_owned()).or_default().push(key.to_owned());
            }
            sections.entry(section.clone()).or_default();
        } else if let Some((key, _)) = line.split_once(" = ").filter(|(key, _)| !key.contains(' ')) {
            sections.entry(section.clone()).or_default().push(key.to_owned());
        }
    }
    sections
}

/// Returns the content of all string literals in Rust code.
fn string_literals(code: &str) -> Vec<String> {
    let token = r#"(?s)//[^\n]*|'(?:\\.|[^\\'])'|r(#*)"(.*?)"\1|"((?:\\.|[^\\"])*)""#;
    let token = fancy_regex::Regex::new(token).unwrap();
    let literals = token.captures_iter(code).map(Result::unwrap);
    literals
        .filter_map(|found| found.get(2).or_else(|| found.get(3)))
        .map(|literal| literal.as_str().to_owned())
        .collect()
}

/// Returns names in a text that begin with a section but are no setting.
fn unknown_settings(text: &str, settings: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let words = text.split(|c| !is_part(c)).map(|word| word.trim_matches('.'));
    let unknown = words.filter(|word| {
        let Some((section, key)) = word.split_once('.') else { return false };
        let Some(keys) = settings.get(section) else { return false };
        let key = key.split('.').next().unwrap_or_default();
        !NO_SETTINGS.contains(word) && !keys.iter().any(|known| known == key)
    });
    unknown.map(str::to_owned).collect()
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| match path.is_dir() {
        true => rust_files(&path),
        false => vec![path],
    });
    let is_code = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.ends_with(".rs") && !name.contains("tests") && !path.parent().unwrap().ends_with("tests")
    };
    files.filter(is_code).collect()
}
