//! Texts of the program name only settings that exist.

use std::collections::BTreeMap;

use crate::files::{name, read, root, source_files};

/// Names of files that look like a setting.
const NO_SETTINGS: [&str; 1] = ["cluster.toml"];

#[test]
fn errors_and_log_lines_name_existing_settings() {
    let settings = settings(&read(&root().join("config/warren.toml")));
    let mut problems = Vec::new();
    for file in source_files() {
        if name(&file).contains("tests") || file.parent().unwrap().ends_with("tests") {
            continue;
        }
        // This file has no messages, only lists of RabbitMQ's settings.
        if file.ends_with("src/cli/rabbitmq/harmless.rs") {
            continue;
        }
        let text = read(&file);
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
    let (mut literals, mut rest) = (Vec::new(), code);
    while let Some(first) = rest.chars().next() {
        let raw = rest
            .strip_prefix('r')
            .map(|after| after.split_at(after.len() - after.trim_start_matches('#').len()));
        if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
        } else if let Some(after) = ["'\"'", "'\\\"'"].iter().find_map(|quote| rest.strip_prefix(quote)) {
            rest = after;
        } else if let Some((hashes, after)) = raw.filter(|(_, after)| after.starts_with('"')) {
            let literal;
            (literal, rest) = after[1..].split_once(&format!("\"{hashes}")).unwrap_or_default();
            literals.push(literal.to_owned());
        } else if first == '"' {
            let mut is_escaped = false;
            let is_end = |c| {
                let was_escaped = is_escaped;
                is_escaped = c == '\\' && !was_escaped;
                c == '"' && !was_escaped
            };
            let literal;
            (literal, rest) = rest[1..].split_once(is_end).unwrap_or_default();
            literals.push(literal.to_owned());
        } else {
            rest = &rest[first.len_utf8()..];
        }
    }
    literals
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
