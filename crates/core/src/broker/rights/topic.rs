//! Permissions for routing keys of a topic exchange (RabbitMQ: Topic Authorisation).

use serde::{Deserialize, Serialize};

use super::Right;
use super::permission::NamePattern;

/// Patterns before validation. `{username}` and `{vhost}` are replaced by the user and vhost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicPermissionSpec {
    /// Routing keys for publishing.
    pub write: String,
    /// Routing keys for bindings.
    pub read: String,
}

impl TopicPermissionSpec {
    /// Returns the patterns for writing and reading that apply to a user in a vhost.
    fn patterns(&self, user: &str, vhost: &str) -> [String; 2] {
        [&self.write, &self.read].map(|pattern| substitute(pattern, user, vhost))
    }
}

/// Compiled patterns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPermission {
    spec: TopicPermissionSpec,
    write: NamePattern,
    read: NamePattern,
}

impl TopicPermission {
    /// Compiles the patterns for a user in a vhost.
    ///
    /// # Errors
    /// The reason why a pattern is invalid.
    pub fn new(spec: TopicPermissionSpec, user: &str, vhost: &str) -> Result<Self, String> {
        let [write, read] = spec.patterns(user, vhost).map(NamePattern::new);
        Ok(Self { write: write?, read: read?, spec })
    }

    #[must_use]
    pub fn allows(&self, right: Right, key: &str) -> bool {
        match right {
            Right::Write => self.write.matches(key),
            Right::Read => self.read.matches(key),
            Right::Configure => true,
        }
    }

    /// Whether the pattern for reading is known to match all routing keys.
    #[must_use]
    pub fn reads_every_key(&self) -> bool {
        self.read.matches_all()
    }

    #[must_use]
    pub fn spec(&self) -> &TopicPermissionSpec {
        &self.spec
    }
}

/// Replaces the placeholders. Names are escaped, so that a user called `.*` does not match everything.
fn substitute(pattern: &str, user: &str, vhost: &str) -> String {
    if !pattern.contains('{') {
        return pattern.to_owned();
    }
    // RabbitMQ replaces `{client_id}` only for MQTT clients. For others it stands for itself.
    let names = [("{username}", user), ("{vhost}", vhost), ("{client_id}", "{client_id}")];
    names
        .into_iter()
        .fold(pattern.to_owned(), |text, (placeholder, name)| text.replace(placeholder, &escape(name)))
}

fn escape(name: &str) -> String {
    let mut text = String::with_capacity(name.len());
    for character in name.chars() {
        if r"\.+*?()|[]{}^$#&-~".contains(character) {
            text.push('\\');
        }
        text.push(character);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(write: &str, read: &str) -> TopicPermission {
        let spec = TopicPermissionSpec { write: write.to_owned(), read: read.to_owned() };
        TopicPermission::new(spec, "u.1", "/").unwrap()
    }

    #[test]
    fn placeholders_are_replaced_by_escaped_names() {
        let topic = topic(r"^{username}\.", "^{vhost}{client_id}$");
        assert!(topic.allows(Right::Write, "u.1.key") && !topic.allows(Right::Write, "uX1.key"));
        assert!(topic.allows(Right::Read, "/{client_id}") && !topic.allows(Right::Read, "/c"));
        assert_eq!(topic.spec().write, r"^{username}\.");
    }

    #[test]
    fn names_cannot_contain_placeholders() {
        let spec = TopicPermissionSpec { write: "^{username}$".to_owned(), read: String::new() };
        let topic = TopicPermission::new(spec, "{vhost}", "v").unwrap();
        assert!(!topic.allows(Right::Write, "v") && topic.allows(Right::Write, "{vhost}"));
    }

    #[test]
    fn an_empty_pattern_matches_no_key() {
        assert!(!topic("", ".*").allows(Right::Write, "a") && topic("", ".*").allows(Right::Read, "a"));
    }
}
