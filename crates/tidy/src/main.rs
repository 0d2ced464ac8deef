//! Checks the rules that no compiler knows, by reading the files of the repository as text. It has no dependencies, so
//! it is built and finds a wrong import or link within seconds.
//!
//! - `code`: layers, side effects and scripts
//! - `documents`: links, paths and examples; `behaviours`: each documented behaviour has a test
//! - `released`: the golden files of released formats never change
//! - `settings`: errors name only settings that exist

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod behaviours;
mod code;
mod documents;
mod files;
mod released;
mod settings;
