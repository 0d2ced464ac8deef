//! Name patterns: regular expressions without implicit anchors.

use std::fmt;

use fancy_regex::{Error, Expr, ParseError, Regex, RegexBuilder};

/// Limits the time for a match to a fraction of a millisecond. Patterns such as `^((?!dlq).)*$` need about one
/// step for each character. A name that needs more steps does not match.
const BACKTRACK_LIMIT: usize = 2000;
/// Maximum length of a pattern.
const PATTERN_BYTES_MAX: usize = 4096;
/// Maximum memory for a compiled pattern. The time to compile it grows with its size.
const COMPILED_BYTES_MAX: usize = 8 << 20;
/// Measured memory for the parts of a compiled pattern. The classes `\w`, `\p` and `\d` cover all of Unicode.
const CHARACTER_BYTES: usize = 128;
const PART_BYTES: usize = 2 << 10;
const DIGIT_CLASS_BYTES: usize = 8 << 10;
const WORD_CLASS_BYTES: usize = 64 << 10;

/// A regular expression; patterns with equal text are equal.
#[derive(Clone)]
pub struct Pattern {
    text: String,
    regex: Regex,
    compiled_bytes: usize,
}

impl Pattern {
    /// Compiles a pattern of any size. A new one must have passed [`Self::check_size`].
    ///
    /// # Errors
    /// The problem in RabbitMQ's words.
    pub fn new(text: String) -> Result<Self, String> {
        let compiled_bytes = estimate_text_bytes(&text).min(COMPILED_BYTES_MAX);
        let regex = RegexBuilder::new(&text).backtrack_limit(BACKTRACK_LIMIT).build();
        let regex = regex.map_err(|error| {
            let (reason, at) = reason(&error, text.len());
            format!("pattern should be regular expression but is invalid: {{\"{reason}\",{at}}}")
        })?;
        Ok(Self { text, regex, compiled_bytes })
    }

    /// Estimates the memory for a pattern without compiling it: a few hundred characters can need gigabytes.
    ///
    /// # Errors
    /// If the pattern is too large. Other problems are found when it is compiled.
    pub fn check_size(text: &str) -> Result<(), String> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(format!("pattern must not exceed {PATTERN_BYTES_MAX} bytes"));
        }
        if estimate_text_bytes(text) > COMPILED_BYTES_MAX {
            return Err("pattern needs too much memory; use fewer or shorter repetitions".to_owned());
        }
        Ok(())
    }

    pub(in crate::broker) fn compiled_bytes(&self) -> usize {
        self.compiled_bytes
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

fn estimate_text_bytes(text: &str) -> usize {
    Expr::parse_tree(text).map_or(0, |tree| estimate_bytes(&tree.expr))
}

/// Returns the memory for a part of a compiled pattern. A repetition contains a copy for each count.
fn estimate_bytes(expr: &Expr) -> usize {
    let children = expr.children_iter().map(estimate_bytes).fold(0, usize::saturating_add);
    let bytes = match expr {
        Expr::Literal { val, .. } => return val.len() * CHARACTER_BYTES,
        Expr::Delegate { inner, .. } => {
            let class_bytes = |escape: &[u8]| match escape {
                [b'\\', b'w' | b'W' | b'p' | b'P'] => WORD_CLASS_BYTES,
                [b'\\', b'd' | b'D'] => DIGIT_CLASS_BYTES,
                _ => CHARACTER_BYTES,
            };
            inner.as_bytes().windows(2).map(class_bytes).sum()
        }
        Expr::Repeat { lo, hi: usize::MAX, .. } => children.saturating_mul(*lo.max(&1)),
        Expr::Repeat { hi, .. } => children.saturating_mul(*hi.max(&1)),
        // Each call is a copy of its group, which may contain further calls.
        Expr::SubroutineCall(_) => usize::MAX,
        _ => children,
    };
    bytes.saturating_add(PART_BYTES)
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
