//! Permissions from the scopes of a token: `read:VHOST/NAME`, `write:VHOST/EXCHANGE/KEY`,
//! `tag:administrator`, with the wildcard `*` (RabbitMQ: OAuth 2, Scope-to-Permission Translation).

use memchr::memmem;
use serde::{Deserialize, Serialize};

use super::Right;

/// Further scopes of a token are ignored, as in RabbitMQ.
const SCOPES_MAX: usize = 2048;

/// Permissions and tags of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scopes {
    grants: Vec<Grant>,
    /// User tags, such as `administrator`.
    pub tags: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Grant {
    right: Right,
    vhost: WildcardPattern,
    name: WildcardPattern,
    /// Without a key pattern, no routing key of a topic exchange is allowed.
    key: Option<WildcardPattern>,
}

impl Scopes {
    /// Parses scopes. Ignores unknown ones and those without the prefix.
    #[must_use]
    pub fn new<'a>(scopes: impl Iterator<Item = &'a str>, prefix: &str) -> Self {
        let mut found = Self::default();
        for scope in scopes.take(SCOPES_MAX).filter_map(|scope| scope.strip_prefix(prefix)) {
            if let Some(tag) = scope.strip_prefix("tag:") {
                found.tags.push(tag.to_owned());
            } else {
                found.grants.extend(Grant::parse(scope));
            }
        }
        found
    }

    /// Whether the token allows access to the vhost.
    #[must_use]
    pub fn may_access_vhost(&self, vhost: &str) -> bool {
        self.grants.iter().any(|grant| grant.vhost.matches(vhost))
    }

    #[must_use]
    pub fn allows(&self, vhost: &str, right: Right, name: &str) -> bool {
        self.grants.iter().any(|grant| grant.is_for(vhost, right, name))
    }

    /// Whether one scope allows reading all queues and exchanges of the vhost, without a pattern that limits the keys.
    #[must_use]
    pub fn reads_everything(&self, vhost: &str) -> bool {
        self.grants.iter().any(|grant| {
            grant.is_for(vhost, Right::Read, "")
                && grant.name.matches_all()
                && grant.key.as_ref().is_none_or(WildcardPattern::matches_all)
        })
    }

    /// Whether one scope allows reading all routing keys of a topic exchange.
    #[must_use]
    pub fn reads_every_key(&self, vhost: &str, exchange: &str) -> bool {
        self.grants.iter().any(|grant| {
            grant.is_for(vhost, Right::Read, exchange)
                && grant.key.as_ref().is_some_and(WildcardPattern::matches_all)
        })
    }

    /// Whether the user may use a routing key of a topic exchange.
    #[must_use]
    pub fn allows_key(&self, vhost: &str, right: Right, exchange: &str, key: &str) -> bool {
        self.grants.iter().any(|grant| {
            grant.is_for(vhost, right, exchange) && grant.key.as_ref().is_some_and(|keys| keys.matches(key))
        })
    }
}

impl Grant {
    fn parse(scope: &str) -> Option<Self> {
        let (right, rest) = scope.split_once(':')?;
        let rights = [Right::Configure, Right::Write, Right::Read];
        let right = rights.into_iter().find(|candidate| candidate.name() == right)?;
        let parts: Vec<_> = rest.split('/').map(WildcardPattern::new).collect();
        let (vhost, name, key) = match parts.as_slice() {
            [vhost, name] => (vhost, name, None),
            [vhost, name, key] => (vhost, name, Some(key)),
            _ => return None,
        };
        Some(Self { right, vhost: vhost.clone(), name: name.clone(), key: key.cloned() })
    }

    fn is_for(&self, vhost: &str, right: Right, name: &str) -> bool {
        self.right == right && self.vhost.matches(vhost) && self.name.matches(name)
    }
}

/// A name with the wildcard `*`. Other characters can be percent-encoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct WildcardPattern(Vec<Vec<u8>>);

impl WildcardPattern {
    fn new(pattern: &str) -> Self {
        Self(pattern.split('*').map(|part| percent_encoding::percent_decode_str(part).collect()).collect())
    }

    fn matches_all(&self) -> bool {
        self.0.len() > 1 && self.0.iter().all(Vec::is_empty)
    }

    fn matches(&self, name: &str) -> bool {
        let name = name.as_bytes();
        let Some((first, rest)) = self.0.split_first() else { return false };
        let Some((last, middle)) = rest.split_last() else { return name == first.as_slice() };
        let Some(mut left) = name.strip_prefix(first.as_slice()) else { return false };
        for part in middle {
            let Some(at) = memmem::find(left, part) else { return false };
            left = left.get(at + part.len()..).unwrap_or_default();
        }
        left.ends_with(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scopes(list: &[&str]) -> Scopes {
        Scopes::new(list.iter().copied(), "rabbitmq.")
    }

    #[test]
    fn only_stars_are_wildcards() {
        for (pattern, name, expected) in [
            ("*", "", true),
            ("*", "anything", true),
            ("a", "a", true),
            ("a", "ab", false),
            ("a*", "ab", true),
            ("*a", "ba", true),
            ("a*a", "a", false),
            ("a*a", "aa", true),
            ("a*b*c", "a-bb-c", true),
            ("a*b*c", "a-c-b", false),
            ("%2F", "/", true),
            ("%2*", "%2x", true),
            ("100%", "100%", true),
            ("", "x", false),
        ] {
            assert_eq!(WildcardPattern::new(pattern).matches(name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn scopes_grant_only_their_own_permissions() {
        let found =
            scopes(&["rabbitmq.read:%2F/q*", "rabbitmq.write:v/x/a.*", "other.write:*/*", "rabbitmq.read:"]);
        assert!(found.may_access_vhost("/") && found.may_access_vhost("v") && !found.may_access_vhost("w"));
        assert!(found.allows("/", Right::Read, "q1") && !found.allows("/", Right::Write, "q1"));
        assert!(!found.allows("v", Right::Read, "q1") && found.allows("v", Right::Write, "x"));
        assert!(found.allows_key("v", Right::Write, "x", "a.b"));
        assert!(
            !found.allows_key("v", Right::Write, "x", "b") && !found.allows_key("/", Right::Read, "q1", "a")
        );
    }

    #[test]
    fn tag_scopes_become_user_tags() {
        let found = scopes(&["rabbitmq.tag:administrator", "tag:monitoring", "rabbitmq.tag:management"]);
        assert_eq!(found.tags, ["administrator", "management"]);
    }
}
