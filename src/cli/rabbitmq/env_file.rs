//! `rabbitmq-env.conf`, a shell script that gives values to the variables that the environment does not set.
//!
//! It is not run. Only lines such as `MNESIA_BASE=/data` are understood, with or without the prefix `RABBITMQ_`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::conf::read_text;
use super::refusals::{is_waived, waiver};
use super::sources::{is_file, system_path};
use crate::cli::access::variable;

/// The variable that names the file.
pub(super) const VARIABLE: &str = "RABBITMQ_CONF_ENV_FILE";

/// The name of the file, which is also the key under which its shell code is refused.
pub(super) const NAME: &str = "rabbitmq-env.conf";

/// Shell commands that cannot set a variable.
const HARMLESS_COMMANDS: [&str; 4] = ["export", "set", "ulimit", "umask"];

#[derive(Default)]
pub(super) struct EnvFile {
    /// The assignments that have not been taken yet, by the [full names](full_name) of their variables.
    assignments: BTreeMap<String, String>,
    /// The number of the first line that only a shell could interpret, such as `. /etc/other.sh`.
    pub(super) first_shell_line: Option<usize>,
}

impl EnvFile {
    pub(super) fn read() -> Result<Self, String> {
        let file = variable(VARIABLE).map_or_else(|| system_path("etc/rabbitmq").join(NAME), PathBuf::from);
        if !is_file(&file)? {
            return Ok(Self::default());
        }
        let mut parsed = Self::parse(&read_text(&file)?);
        // The whole file is ignored then, because shell code such as `if` decides which of its assignments apply.
        if is_waived(NAME) {
            parsed.assignments.clear();
        }
        Ok(parsed)
    }

    fn parse(text: &str) -> Self {
        let mut file = Self::default();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            let line = line.split(" #").next().unwrap_or_default();
            match assignment(line) {
                Some((_, "")) => {}
                Some((name, value)) => {
                    // `ARGS="$ARGS +sbwt none"` appends to the earlier value.
                    let assigned = file.assignments.entry(full_name(name)).or_default();
                    let appended = [format!("${name} "), format!("${{{name}}} ")]
                        .iter()
                        .find_map(|own| value.strip_prefix(own));
                    *assigned =
                        appended.map_or_else(|| value.to_owned(), |rest| format!("{assigned} {rest}"));
                }
                None if line.is_empty() || line.starts_with('#') || is_harmless_command(line) => {}
                None => _ = file.first_shell_line.get_or_insert(number),
            }
        }
        file
    }

    /// Returns the text of a variable without taking it.
    pub(super) fn peek(&self, name: &str) -> Option<String> {
        variable(name).or_else(|| self.assignments.get(&full_name(name)).cloned())
    }

    /// Returns the value of a variable from the environment, or else from the file.
    ///
    /// # Errors
    /// If only a shell could compute the value. Without it, the data or the logins could be other than intended.
    pub(super) fn take(&mut self, name: &str) -> Result<Option<String>, String> {
        match (variable(name), self.assignments.remove(&full_name(name))) {
            (None, Some(value)) if value.contains(['$', '`']) => Err(format!(
                "rabbitmq-env.conf computes {name}, but Warren does not run shell code: use a literal value, \
                 set the variable for the container, or set {} to ignore the whole file",
                waiver(&[NAME])
            )),
            (from_environment, from_file) => Ok(from_environment.or(from_file)),
        }
    }

    /// Describes the assignments that were not taken.
    pub(super) fn ignored(&self) -> impl Iterator<Item = String> {
        self.assignments.keys().map(|name| format!("{name} in rabbitmq-env.conf"))
    }
}

/// The file may omit the prefix of a variable.
fn full_name(name: &str) -> String {
    format!("RABBITMQ_{}", name.trim_start_matches("RABBITMQ_"))
}

/// Returns the name and the value if the whole line is one assignment.
fn assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.trim_start_matches("export ").split_once('=')?;
    let value = value.trim().trim_end_matches(';');
    // A shell would remove the quotes in `"a"b`, and expand `~`. Values with `$` are refused when they are taken.
    let unquoted = |quote| {
        let inner = value.strip_prefix(quote)?.strip_suffix(quote)?;
        (!inner.replace("\\\"", "").contains(quote)).then_some(inner)
    };
    let is_literal = !value.contains([' ', '\t', ';', '"', '\'', '\\']) && !value.starts_with('~');
    let is_computed = value.starts_with('$') || value.contains('`') || value.contains("$(");
    let value =
        unquoted('"').or_else(|| unquoted('\'')).or_else(|| (is_literal || is_computed).then_some(value))?;
    name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_').then_some((name, value))
}

fn is_harmless_command(line: &str) -> bool {
    let command = line.split_whitespace().next().unwrap_or_default();
    HARMLESS_COMMANDS.contains(&command) && !line.contains(['=', ';', '&', '|'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assignment_can_append_to_its_variable() {
        let file = EnvFile::parse("A=\"$A +S 1\"\nA=\"${A} +K true\"");
        assert_eq!(file.assignments["RABBITMQ_A"], " +S 1 +K true");
    }

    #[test]
    fn a_line_that_could_set_variables_in_another_way_is_reported() {
        let plain =
            "#!/bin/sh\n\nulimit -n 65536\nexport A='b c' # d\nE=f;\nG=\nexport E\nH=i@$(hostname -s)\n";
        let file = EnvFile::parse(plain);
        assert_eq!(Vec::from_iter(file.assignments.values()), ["b c", "f", "i@$(hostname -s)"]);
        assert_eq!(file.first_shell_line, None);
        for line in [
            ". /etc/other.sh",
            "if true; then",
            "A=b; C=d",
            "export A=b C=d",
            "A=~/b",
            "A=\"b\"c",
            r"A='b'\''c'",
            "A=\"-rabbit \\",
        ] {
            assert_eq!(EnvFile::parse(&format!("{plain}{line}")).first_shell_line, Some(9), "{line}");
        }
    }
}
