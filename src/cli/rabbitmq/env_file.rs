//! `rabbitmq-env.conf`, a shell script that gives values to the variables that the environment does not set.
//!
//! It is not run. Only lines such as `MNESIA_BASE=/data` are understood, with or without the prefix `RABBITMQ_`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::conf::read_text;
use super::sources::{is_file, system_path};
use crate::cli::access::variable;

/// The variable that names the file.
pub(super) const VARIABLE: &str = "RABBITMQ_CONF_ENV_FILE";

/// The assignments of the file that have not been taken yet, by the names of their variables.
#[derive(Default)]
pub(super) struct EnvFile(BTreeMap<String, String>);

impl EnvFile {
    pub(super) fn read() -> Result<Self, String> {
        let file =
            variable(VARIABLE).map_or_else(|| system_path("etc/rabbitmq/rabbitmq-env.conf"), PathBuf::from);
        let text = if is_file(&file)? { read_text(&file)? } else { String::new() };
        let assignments = text.lines().filter_map(|line| {
            let (name, value) = line.trim().trim_start_matches("export ").split_once('=')?;
            let value = value.split(" #").next()?.trim();
            let unquoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
            let value = unquoted('"').or_else(|| unquoted('\'')).unwrap_or(value);
            let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
            (is_name && !value.is_empty())
                .then(|| (format!("RABBITMQ_{}", name.trim_start_matches("RABBITMQ_")), value.to_owned()))
        });
        Ok(Self(assignments.collect()))
    }

    /// Returns the value of a variable from the environment, or else from the file.
    ///
    /// # Errors
    /// If only a shell could compute the value. Without it, the data or the logins could be other than intended.
    pub(super) fn take(&mut self, name: &str) -> Result<Option<String>, String> {
        match (variable(name), self.0.remove(name)) {
            (None, Some(value)) if value.contains(['$', '`']) => Err(format!(
                "rabbitmq-env.conf computes {name}, but Warren does not run shell code: use a literal value, \
                 or set the variable for the container"
            )),
            (from_environment, from_file) => Ok(from_environment.or(from_file)),
        }
    }

    /// Describes the assignments that were not taken.
    pub(super) fn ignored(&self) -> impl Iterator<Item = String> {
        self.0.keys().map(|name| format!("{name} in rabbitmq-env.conf"))
    }
}
