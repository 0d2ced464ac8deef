//! Runs the command line program and returns its exit code and output.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::broker::{Broker, program};

/// Exit code and output of a command.
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandOutput {
    /// Parses the output as JSON.
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.code, 0, "{}", self.err);
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {}", self.out))
    }

    /// Checks the exit code.
    pub(crate) fn expect_success(self) -> Self {
        assert_eq!(self.code, 0, "{}{}", self.out, self.err);
        self
    }
}

/// Runs a command for a broker.
pub(crate) fn warren(broker: &Broker, arguments: &[&str]) -> CommandOutput {
    run(&[("WARREN_NODE", broker.management())], arguments, "")
}

/// Runs a command with these environment variables and this standard input.
pub(crate) fn run(variables: &[(&str, &str)], arguments: &[&str], input: &str) -> CommandOutput {
    let mut command = Command::new(program());
    command.args(arguments).env_remove("WARREN_USER").env_remove("WARREN_PASSWORD");
    command.env("XDG_CONFIG_HOME", "/nowhere").envs(variables.iter().copied());
    output_of(&mut command, input)
}

/// Runs any program with this standard input.
pub(crate) fn output_of(command: &mut Command, input: &str) -> CommandOutput {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the program starts");
    let mut stdin = child.stdin.take().expect("a pipe");
    // The program may end without reading its input.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().expect("the program ends");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("the output is text");
    CommandOutput {
        code: output.status.code().unwrap_or(-1),
        out: text(output.stdout),
        err: text(output.stderr),
    }
}
