//! Permissions for routing keys of a topic exchange (RabbitMQ: Topic Authorisation).

use serde::{Deserialize, Serialize};

use super::Right;
use super::permission::NamePattern;

/// Stands for itself unless the client speaks MQTT, as in RabbitMQ.
const CLIENT_ID: &str = "{client_id}";

/// Patterns before validation. `{username}` and `{vhost}` are replaced by the user and vhost, and for clients
/// of MQTT `{client_id}` by their ID.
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
        [&self.write, &self.read].map(|pattern| substitute(pattern, user, vhost, CLIENT_ID))
    }
}

/// Compiled patterns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPermission {
    spec: TopicPermissionSpec,
    /// The user and the vhost.
    owner: (String, String),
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
        Ok(Self { write: write?, read: read?, spec, owner: (user.to_owned(), vhost.to_owned()) })
    }

    /// A pattern with `{client_id}` is compiled for each check, because a copy for each device would need more memory than
    /// its connection.
    #[must_use]
    pub fn allows_client(&self, right: Right, key: &str, client_id: &str) -> bool {
        let text = if right == Right::Write { &self.spec.write } else { &self.spec.read };
        if right == Right::Configure || !text.contains(CLIENT_ID) {
            return self.allows(right, key);
        }
        let (user, vhost) = &self.owner;
        // In a binding key, such an ID would be a wildcard for those of all other devices.
        !client_id.contains(['*', '#'])
            && NamePattern::new(substitute(text, user, vhost, client_id))
                .is_ok_and(|pattern| pattern.matches(key))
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
fn substitute(pattern: &str, user: &str, vhost: &str, client_id: &str) -> String {
    if !pattern.contains('{') {
        return pattern.to_owned();
    }
    let names = [("{username}", user), ("{vhost}", vhost), (CLIENT_ID, client_id)];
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
        assert!(
            topic.allows_client(Right::Read, "/c.", "c.") && !topic.allows_client(Right::Read, "/cd", "c.")
        );
        assert!(!topic.allows_client(Right::Read, "/*", "*"));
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
