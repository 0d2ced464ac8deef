//! Name patterns: regular expressions without implicit anchors.

use std::fmt;

use fancy_regex::{Error, ParseError, Regex, RegexBuilder};

/// Limits the time for a match to a fraction of a millisecond. Patterns such as `^((?!dlq).)*$` need about one
/// step for each character. A name that needs more steps does not match.
const BACKTRACK_LIMIT: usize = 2000;
/// Maximum length of a pattern.
const PATTERN_BYTES_MAX: usize = 4096;

/// A regular expression; patterns with equal text are equal.
#[derive(Clone)]
pub struct Pattern {
    text: String,
    regex: Regex,
}

impl Pattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// The problem in RabbitMQ's words.
    pub fn new(text: String) -> Result<Self, String> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(format!("pattern must not exceed {PATTERN_BYTES_MAX} bytes"));
        }
        let regex = RegexBuilder::new(&text).backtrack_limit(BACKTRACK_LIMIT).build();
        let regex = regex.map_err(|error| {
            let (reason, at) = reason(&error, text.len());
            format!("pattern should be regular expression but is invalid: {{\"{reason}\",{at}}}")
        })?;
        Ok(Self { text, regex })
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether the pattern occurs in a name, or `None` if finding out takes too long.
    #[must_use]
    pub fn try_match(&self, name: &str) -> Option<bool> {
        self.regex.is_match(name).ok()
    }

    /// Returns whether the pattern occurs in a name. A name that takes too long does not match.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        self.try_match(name).unwrap_or(false)
    }
}

/// Returns the error text and the position of the error in a pattern of this length.
fn reason(error: &Error, length: usize) -> (String, usize) {
    match error {
        Error::ParseError(_, ParseError::UnclosedOpenParen) => {
            ("missing closing parenthesis".to_owned(), length)
        }
        Error::ParseError(at, reason) => (reason.to_string().to_lowercase(), *at),
        other => (other.to_string().lines().last().unwrap_or_default().to_lowercase(), 0),
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Pattern {}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}
