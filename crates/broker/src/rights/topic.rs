//! Permissions for routing keys of a topic exchange (RabbitMQ: Topic Authorisation).

use serde::{Deserialize, Serialize};
use warren_protocol::translation::TopicMapping;

use super::Right;
use super::permission::NamePattern;

const USER: &str = "{username}";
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

/// What a topic permission needs to know about a client of MQTT.
#[derive(Debug, PartialEq, Eq)]
pub struct MqttClient {
    pub id: String,
    pub mapping: TopicMapping,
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

    /// Names are mapped like the topic in which they stand. Otherwise the user `jo.smith` could not use `sensors/jo.smith`,
    /// and would get the topics below `sensors/jo/smith`, which belong to the user `jo`.
    ///
    /// A pattern that differs from that for AMQP is compiled for each check, because a copy for each device would need more
    /// memory than its connection.
    #[must_use]
    pub fn allows_client(&self, right: Right, key: &str, client: &MqttClient) -> bool {
        let text = if right == Right::Write { &self.spec.write } else { &self.spec.read };
        if right == Right::Configure || !text.contains('{') {
            return self.allows(right, key);
        }
        let (user, id) = (client.mapping.key(&self.owner.0), client.mapping.key(&client.id));
        // In a binding key, such a name would be a wildcard for those of all other devices.
        let is_wildcard = |placeholder, name: &str| text.contains(placeholder) && name.contains(['*', '#']);
        if is_wildcard(USER, &user) || is_wildcard(CLIENT_ID, &id) {
            return false;
        }
        if user == self.owner.0 && !text.contains(CLIENT_ID) {
            return self.allows(right, key);
        }
        NamePattern::new(substitute(text, &user, &self.owner.1, &id))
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
    let names = [(USER, user), ("{vhost}", vhost), (CLIENT_ID, client_id)];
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
    fn names_are_mapped_like_topics_for_a_client_of_mqtt() {
        let topic = topic(r"^{username}\.", "^{client_id}$");
        let allows = |right, key, id: &str| {
            topic.allows_client(right, key, &MqttClient { id: id.to_owned(), mapping: TopicMapping::Exact })
        };
        assert!(allows(Right::Write, "u/1.key", "c") && !allows(Right::Write, "u.1.key", "c"));
        assert!(allows(Right::Read, "c/d", "c.d") && !allows(Right::Read, "c.d", "c.d"));
        assert!(!allows(Right::Read, "*", "+") && !allows(Right::Read, "#", "#"));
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
