//! Errors of a run.

use std::fmt;

/// Why a run failed: one line that names the broker.
#[derive(Debug)]
pub struct Error(String);

impl Error {
    /// Creates an error.
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(&self.0)
    }
}

impl std::error::Error for Error {}

/// A result with this error type.
pub(crate) type Result<T> = std::result::Result<T, Error>;
