//! The format of `rabbitmq.conf`: lines of `key = value`, comments after `#`, and `$(NAME)` for environment variables.
//! A value in single quotes may contain `#`. The line `include PATTERN` reads other files in its place.

use std::collections::BTreeMap;
use std::path::Path;

use super::erlang_settings;
use super::sources::additional_files;

/// Limit for files that include each other. It ends a cycle.
const INCLUDE_DEPTH_MAX: usize = 8;

/// A setting of RabbitMQ.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    key: String,
    value: String,
    origin: Origin,
    /// A variable that the value refers to, but that is not set. This is an error only if the entry is used.
    missing_variable: Option<String>,
}

#[derive(Clone, Debug)]
enum Origin {
    /// The file, with the number of the line if that is known, or a variable with several settings.
    Place(String),
    Variable(String),
}

impl Entry {
    pub(super) fn key(&self) -> &str {
        &self.key
    }

    pub(super) fn value(&self) -> &str {
        &self.value
    }

    /// Returns the name under which the user has set it.
    pub(super) fn name(&self) -> &str {
        match &self.origin {
            Origin::Place(_) => &self.key,
            Origin::Variable(name) => name,
        }
    }

    /// Names the key and the place where it is set.
    pub(super) fn describe(&self) -> String {
        let (Origin::Place(place) | Origin::Variable(place)) = &self.origin;
        format!("{} ({place})", self.key)
    }

    /// Returns an error that shows the value. Not for secrets.
    pub(super) fn invalid(&self, allowed: &str) -> String {
        format!(
            "configuration from {}: the value is {:?}, but must be {allowed}",
            self.describe(),
            self.value
        )
    }

    pub(super) fn flag(&self) -> Result<bool, String> {
        self.value.parse().map_err(|_| self.invalid("true or false"))
    }
}

/// Settings of RabbitMQ by their keys. A later entry replaces an earlier one. The translation takes out those that it
/// uses, so the rest are the ignored ones.
#[derive(Default)]
pub(super) struct Entries(BTreeMap<String, Entry>);

impl Entries {
    /// Adds the settings of a file. As in RabbitMQ, its content tells whether it has Erlang terms.
    pub(super) fn add_file(&mut self, file: &Path) -> Result<(), String> {
        self.add_included_file(file, 0)
    }

    fn add_included_file(&mut self, file: &Path, depth: usize) -> Result<(), String> {
        let text = read_text(file)?;
        let lines = || text.lines().map(str::trim);
        if lines()
            .find(|line| !line.is_empty() && !line.starts_with('%'))
            .is_some_and(|line| line.starts_with('['))
        {
            return erlang_settings::add_file(self, &file.display().to_string(), &text);
        }
        for (number, line) in (1..).zip(lines()) {
            // RabbitMQ refuses comments in the style of Erlang, but they do no harm.
            if line.is_empty() || line.starts_with(['#', '%']) {
                continue;
            }
            let place = format!("{}, line {number}", file.display());
            if let Some(pattern) = line.strip_prefix("include ").filter(|rest| !rest.contains('=')) {
                let files = additional_files(&file.with_file_name("").join(pattern.trim()))?;
                if depth == INCLUDE_DEPTH_MAX {
                    return Err(format!("configuration {place}: the files include each other"));
                } else if files.is_empty() && !pattern.contains('*') {
                    return Err(format!("configuration {place}: cannot find the file {pattern}"));
                }
                files.iter().try_for_each(|file| self.add_included_file(file, depth + 1))?;
                continue;
            }
            let pair = line.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
            let is_key = |key: &str| !key.is_empty() && !key.contains([' ', '\t', '{', '[', '#']);
            let Some((key, value)) = pair.filter(|(key, _)| is_key(key)) else {
                return Err(format!(
                    "configuration {place}: expected KEY = VALUE, the format of rabbitmq.conf"
                ));
            };
            let quoted = value.strip_prefix('\'').and_then(|rest| rest.split_once('\''));
            let value =
                quoted.map_or_else(|| value.split('#').next().unwrap_or_default().trim(), |(text, _)| text);
            let (value, missing_variable) = expand(value);
            let entry = Entry { key: key.to_owned(), value, origin: Origin::Place(place), missing_variable };
            self.0.insert(key.to_owned(), entry);
        }
        Ok(())
    }

    /// Adds a setting from a file or variable that has several.
    pub(super) fn add(&mut self, key: &str, value: &str, place: &str) {
        self.insert(key, value, Origin::Place(place.to_owned()));
    }

    /// Adds the value of an environment variable as the entry `key`.
    pub(super) fn add_variable(&mut self, name: &str, key: &str, value: &str) {
        self.insert(key, value, Origin::Variable(name.to_owned()));
    }

    fn insert(&mut self, key: &str, value: &str, origin: Origin) {
        let entry = Entry { key: key.to_owned(), value: value.to_owned(), origin, missing_variable: None };
        self.0.insert(key.to_owned(), entry);
    }

    pub(super) fn get(&self, key: &str) -> Option<&Entry> {
        self.0.get(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.0.values()
    }

    /// Returns the entries whose key is `prefix`, or begins with it and a dot.
    pub(super) fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Entry> {
        self.iter().filter(move |entry| is_below(&entry.key, prefix))
    }

    /// Removes the entries that [`Self::below`] returns.
    pub(super) fn remove_below(&mut self, prefix: &str) {
        self.0.retain(|key, _| !is_below(key, prefix));
    }

    pub(super) fn take(&mut self, key: &str) -> Result<Option<Entry>, String> {
        let Some(entry) = self.0.remove(key) else { return Ok(None) };
        match &entry.missing_variable {
            Some(name) => {
                Err(format!("configuration from {}: the variable {name} is not set", entry.describe()))
            }
            None => Ok(Some(entry)),
        }
    }

    /// Takes the first of these keys that is set.
    pub(super) fn take_first(&mut self, keys: &[impl AsRef<str>]) -> Result<Option<Entry>, String> {
        keys.iter()
            .find(|key| self.0.contains_key(key.as_ref()))
            .map_or(Ok(None), |key| self.take(key.as_ref()))
    }

    /// Takes the entries that [`Self::below`] returns.
    pub(super) fn take_below(&mut self, prefix: &str) -> Result<Vec<Entry>, String> {
        let keys: Vec<_> = self.below(prefix).map(|entry| entry.key.clone()).collect();
        keys.iter().filter_map(|key| self.take(key).transpose()).collect()
    }
}

pub(super) fn is_below(key: &str, prefix: &str) -> bool {
    key.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Reads a file without the byte order mark that some editors write. Comments may be in any encoding.
pub(super) fn read_text(file: &Path) -> Result<String, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned())
}

/// Replaces each `$(NAME)` by that environment variable. Also returns the name of one that is not set.
fn expand(mut text: &str) -> (String, Option<String>) {
    let (mut expanded, mut missing) = (String::new(), None);
    while let Some((before, rest)) = text.split_once("$(")
        && let Some((name, after)) = rest.split_once(')')
    {
        expanded.push_str(before);
        match std::env::var(name) {
            Ok(value) => expanded.push_str(&value),
            Err(_) => missing = Some(name.to_owned()),
        }
        text = after;
    }
    (expanded + text, missing)
}
