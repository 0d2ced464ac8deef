//! Name patterns: regular expressions without implicit anchors, in the syntax of PCRE as RabbitMQ uses it.
//!
//! Patterns are compiled and matched while a committed entry is applied, and again at every start. A library must not
//! run there. If it panics for one pattern and one name, it does so on every node; and if its next release judges a
//! name differently, the nodes of a cluster disagree about a queue's settings during an upgrade. So this module has an
//! engine of its own, which is small because it only has to say yes or no for a short name:
//!
//! - `syntax`: parses the text into a tree, or says why it is invalid
//! - `program`: turns the tree into instructions
//! - `matcher`: runs the instructions, with a limit for its steps
//!
//! The result depends only on the pattern and the name. Nothing is indexed or unwrapped, and both recursion and memory
//! have limits. As in RabbitMQ, `\w`, `\d`, `\s` and `(?i)` know only ASCII, so no Unicode tables take part.
#![deny(clippy::indexing_slicing, clippy::string_slice, clippy::expect_used, clippy::panic)]

mod matcher;
mod program;
mod syntax;
#[cfg(test)]
mod tests;

use std::fmt;

use program::Program;

/// Maximum length of a pattern.
const PATTERN_BYTES_MAX: usize = 4096;
/// Each instruction counts as this much memory. It needs less, but the limit for the policies of a vhost then also
/// bounds the time to match a new name with all of them.
const INSTRUCTION_BYTES: usize = 1024;

/// A regular expression; patterns with equal text are equal.
#[derive(Clone)]
pub struct Pattern {
    text: String,
    program: Program,
}

impl Pattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// If the pattern is too large, or invalid. The latter is said in RabbitMQ's words.
    pub fn new(text: String) -> Result<Self, String> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(format!("pattern must not exceed {PATTERN_BYTES_MAX} bytes"));
        }
        let tree = syntax::parse(&text).map_err(|(reason, at)| {
            format!("pattern should be regular expression but is invalid: {{\"{reason}\",{at}}}")
        })?;
        let program = Program::compile(tree)
            .ok_or("pattern needs too much memory; use fewer or shorter repetitions")?;
        Ok(Self { text, program })
    }

    pub(crate) fn compiled_bytes(&self) -> usize {
        self.program.instructions().len() * INSTRUCTION_BYTES
    }

    /// Returns about how many [`Steps`](crate::exchange::Steps) a match with this name takes at most.
    pub(crate) fn steps(&self, name: &str) -> usize {
        1 + self.program.instructions().len() * name.len() / 8
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether the pattern occurs in a name, or `None` if finding out takes too long.
    #[must_use]
    pub fn try_match(&self, name: &str) -> Option<bool> {
        matcher::search(&self.program, name)
    }

    /// Returns whether the pattern occurs in a name. A name that takes too long does not match.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        self.try_match(name).unwrap_or(false)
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
