//! Errors of the configuration, for the operator who wrote it.

use std::fmt;
use std::io;
use std::path::PathBuf;

/// An invalid configuration. The error text contains the file, the key, its value and the allowed values.
#[derive(Debug)]
pub enum ConfigError {
    /// The file cannot be read.
    Unreadable {
        /// The configuration file.
        file: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file is not valid TOML.
    Malformed {
        /// The configuration file.
        file: PathBuf,
        /// Line and reason.
        detail: String,
    },
    /// A value is not allowed. The key consists of table and name, separated by a dot.
    InvalidValue { origin: ValueOrigin, key: String, found: String, allowed: String },
    /// A key does not exist. `known` are the names that exist at its place.
    UnknownKey { origin: ValueOrigin, key: String, known: Vec<String> },
}

/// The place where a value was set.
#[derive(Debug)]
pub enum ValueOrigin {
    Default,
    /// The configuration file, and the line of the key or its table.
    File(PathBuf, Option<usize>),
    /// This environment variable or option.
    Overlay(String),
}

impl fmt::Display for ValueOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("configuration"),
            Self::File(file, None) => write!(f, "configuration {}", file.display()),
            Self::File(file, Some(line)) => write!(f, "configuration {}, line {line}", file.display()),
            Self::Overlay(setting) => write!(f, "configuration by {setting}"),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable { file, source } => {
                write!(f, "cannot read the configuration {}: {source}", file.display())
            }
            Self::Malformed { file, detail } => {
                write!(f, "configuration {}: {}", file.display(), detail.trim_end())
            }
            Self::InvalidValue { origin, key, found, allowed } => {
                write!(f, "{origin}: {key} is {found}, allowed is {allowed}")
            }
            Self::UnknownKey { origin, key, known } => {
                write!(f, "{origin}: unknown key {key}, allowed is one of {}", known.join(", "))
            }
        }
    }
}

impl std::error::Error for ConfigError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Unreadable { source, .. } => Some(source),
            Self::Malformed { .. } | Self::InvalidValue { .. } | Self::UnknownKey { .. } => None,
        }
    }
}
