//! Errors of the commands, and the exit codes of the program.

use std::fmt::Display;
use std::path::Path;

/// Exit codes, as shown by `--help`.
pub(crate) const EXIT_CODES: &str = "Exit codes: 0 success; 1 invalid usage or another error; 2 rejected by the node; \
     3 node unreachable; 4 object not found; 5 health check failed or data damaged; \
     6 import, restore or job incomplete.";

/// Why a command failed.
#[derive(Debug)]
pub(crate) struct CliError {
    pub(crate) code: u8,
    pub(crate) text: String,
}

impl CliError {
    pub(crate) const USAGE: u8 = 1;
    pub(crate) const REJECTED: u8 = 2;
    pub(crate) const UNREACHABLE: u8 = 3;
    pub(crate) const NOT_FOUND: u8 = 4;
    pub(crate) const UNHEALTHY: u8 = 5;
    pub(crate) const INCOMPLETE: u8 = 6;

    pub(crate) fn new(code: u8, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    pub(crate) fn usage(text: impl Into<String>) -> Self {
        Self::new(Self::USAGE, text)
    }

    /// For a file that cannot be read, written or understood.
    pub(crate) fn file(path: &Path, error: impl Display) -> Self {
        Self::usage(format!("{}: {error}", path.display()))
    }
}
