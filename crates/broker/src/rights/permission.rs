//! Permissions for queues and exchanges whose names match a pattern.

use serde::{Deserialize, Serialize};

use super::Right;
use crate::policy::Pattern;

/// Patterns before validation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermissionSpec {
    pub configure: String,
    pub write: String,
    pub read: String,
}

impl PermissionSpec {
    #[must_use]
    pub fn all() -> Self {
        let all = || ".*".to_owned();
        Self { configure: all(), write: all(), read: all() }
    }
}

/// Compiled patterns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    configure: NamePattern,
    write: NamePattern,
    read: NamePattern,
}

impl Permission {
    /// Compiles the patterns.
    ///
    /// # Errors
    /// The reason why a pattern is invalid.
    pub fn new(spec: PermissionSpec) -> Result<Self, String> {
        let PermissionSpec { configure, write, read } = spec;
        Ok(Self {
            configure: NamePattern::new(configure)?,
            write: NamePattern::new(write)?,
            read: NamePattern::new(read)?,
        })
    }

    #[must_use]
    pub fn allows(&self, right: Right, name: &str) -> bool {
        self.pattern_for(right).matches(name)
    }

    /// Whether the pattern is `.*` or another usual way to write that. Other patterns that match all names are not detected.
    #[must_use]
    pub fn allows_all(&self, right: Right) -> bool {
        self.pattern_for(right).matches_all()
    }

    /// Returns the patterns as text.
    #[must_use]
    pub fn spec(&self) -> PermissionSpec {
        let text = |right| self.pattern_for(right).as_str().to_owned();
        PermissionSpec {
            configure: text(Right::Configure),
            write: text(Right::Write),
            read: text(Right::Read),
        }
    }

    fn pattern_for(&self, right: Right) -> &NamePattern {
        match right {
            Right::Configure => &self.configure,
            Right::Write => &self.write,
            Right::Read => &self.read,
        }
    }
}

/// A pattern without implicit anchors. An empty pattern matches no name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NamePattern {
    None,
    /// `.*`, which is the most common pattern and needs no regular expression.
    All,
    Regex(Pattern),
}

impl NamePattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// The reason why the pattern is invalid.
    pub(super) fn new(pattern: String) -> Result<Self, String> {
        Ok(match pattern.as_str() {
            "" => Self::None,
            ".*" => Self::All,
            _ => Self::Regex(Pattern::new(pattern)?),
        })
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        match self {
            Self::None => false,
            Self::All => true,
            Self::Regex(pattern) => pattern.matches(name),
        }
    }

    pub(super) fn matches_all(&self) -> bool {
        matches!(self.as_str(), ".*" | "^.*" | ".*$" | "^.*$" | ".+" | "^.+" | "^.+$" | "." | "^")
    }

    pub(super) fn as_str(&self) -> &str {
        match self {
            Self::None => "",
            Self::All => ".*",
            Self::Regex(pattern) => pattern.as_str(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(configure: &str, write: &str, read: &str) -> Permission {
        let [configure, write, read] = [configure, write, read].map(str::to_owned);
        Permission::new(PermissionSpec { configure, write, read }).unwrap()
    }

    #[test]
    fn patterns_are_unanchored_and_an_empty_one_matches_nothing() {
        let permission = permission("^mine-", "a", "");
        assert!(permission.allows(Right::Configure, "mine-1"));
        assert!(!permission.allows(Right::Configure, "not-mine-1"));
        assert!(permission.allows(Right::Write, "bab"));
        assert!(!permission.allows(Right::Read, "a") && !permission.allows(Right::Read, ""));
        assert!(Permission::new(PermissionSpec::all()).unwrap().allows(Right::Read, "\n"));
    }

    #[test]
    fn permissions_return_their_patterns() {
        let spec = permission("^$", ".*", "a|b").spec();
        assert_eq!([&*spec.configure, &*spec.write, &*spec.read], ["^$", ".*", "a|b"]);
        assert_eq!(Permission::new(PermissionSpec::all()).unwrap().spec(), PermissionSpec::all());
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        let spec = PermissionSpec { write: "(".to_owned(), ..PermissionSpec::default() };
        assert!(Permission::new(spec).unwrap_err().contains("missing closing parenthesis"));
    }
}
