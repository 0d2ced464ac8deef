//! `rabbitmqctl`, `rabbitmq-diagnostics`, `rabbitmq-queues` and `rabbitmq-upgrade`, which all accept the same commands.
//!
//! Each command is a row of a table. It has RabbitMQ's arguments, first line of output and exit codes, and sends requests to
//! the HTTP API on the control socket, which needs no login. `amqp-tests/differential/rabbitmqctl.txt` has what RabbitMQ
//! prints for them.
//!
//! - `changes`: the commands that change objects; `lists`: those that list them; `node`: health, status and stopping
//! - `settings`: the log level and the thresholds of the alarms
//! - `arguments`: the command line; `call`: a command with its arguments, and its requests
//! - `format`: tables, JSON and CSV as RabbitMQ writes them

mod arguments;
mod call;
mod changes;
mod format;
mod lists;
mod node;
mod settings;

use super::data_dir::DataDir;
use super::{EXIT_BAD_DATA, EXIT_FAILED, EXIT_NO_USER, EXIT_UNAVAILABLE, EXIT_USAGE, REFERENCE, equivalents};
use crate::cli::error::CliError;
use crate::cli::output::print_line;
use arguments::Arguments;
use call::Call;

type Outcome = Result<(), CliError>;

/// A command of RabbitMQ's tools.
#[derive(Clone, Copy)]
struct Command {
    /// The name and the arguments, such as `set_user_tags USER [TAGS...]`.
    usage: &'static str,
    /// RabbitMQ's first line of output. [`Call::text`] replaces the names in braces.
    banner: &'static str,
    run: fn(&Call<'_>) -> Outcome,
    /// Exit codes if the user, the vhost or another object does not exist. They differ among RabbitMQ's commands, and
    /// are 0 for some of those that delete.
    no_user: u8,
    no_vhost: u8,
    no_object: u8,
}

const fn command(usage: &'static str, banner: &'static str, run: fn(&Call<'_>) -> Outcome) -> Command {
    Command {
        usage,
        banner,
        run,
        no_user: EXIT_NO_USER,
        no_vhost: EXIT_BAD_DATA,
        no_object: EXIT_UNAVAILABLE,
    }
}

impl Command {
    fn all() -> impl Iterator<Item = &'static Self> {
        changes::COMMANDS.iter().chain(lists::COMMANDS).chain(node::COMMANDS).chain(settings::COMMANDS)
    }

    fn named(name: &str) -> Option<&'static Self> {
        Self::all().find(|command| command.usage.split(' ').next() == Some(name))
    }

    const fn if_no_user(self, no_user: u8) -> Self {
        Self { no_user, ..self }
    }

    const fn if_no_vhost(self, no_vhost: u8) -> Self {
        Self { no_vhost, ..self }
    }

    const fn if_no_object(self, no_object: u8) -> Self {
        Self { no_object, ..self }
    }

    /// For a command that succeeds if there is nothing to delete.
    const fn ignoring_missing(self) -> Self {
        Self { no_user: 0, no_vhost: 0, no_object: 0, ..self }
    }

    fn parameters(&self) -> impl Iterator<Item = &'static str> {
        self.usage.split(' ').skip(1)
    }

    fn accepts(&self, count: usize) -> bool {
        let required = self.parameters().filter(|parameter| !parameter.starts_with('[')).count();
        count >= required && (count <= self.parameters().count() || self.usage.ends_with("...]"))
    }

    /// Gives an error of the API client the exit code of RabbitMQ.
    fn explain(&self, call: &Call<'_>, error: CliError) -> Outcome {
        let is_about_vhost = self.banner.contains("{vhost}") && !call.options().is_global;
        let (code, text) = match error.code {
            EXIT_USAGE.. => return Err(error),
            CliError::UNREACHABLE => (EXIT_UNAVAILABLE, error.text),
            CliError::USAGE | CliError::INCOMPLETE => (EXIT_FAILED, error.text),
            _ if call.optional("USER").is_some() && !call.exists("users/{USER}")? => {
                (self.no_user, call.text("User \"{USER}\" does not exist"))
            }
            _ if is_about_vhost && !call.exists("vhosts/{vhost}")? => {
                (self.no_vhost, call.text("Virtual host '{vhost}' does not exist"))
            }
            CliError::NOT_FOUND => (self.no_object, error.text),
            _ => (EXIT_UNAVAILABLE, error.text),
        };
        if code == 0 { Ok(()) } else { Err(CliError::new(code, text)) }
    }
}

/// Runs the command in the arguments of this process.
pub(super) fn run() -> Outcome {
    let arguments = Arguments::read()?;
    let name = arguments.words.first().map_or("help", String::as_str);
    if name == "help" || arguments.wants_help {
        print_line("Usage: rabbitmqctl [OPTIONS] COMMAND [ARGUMENTS]");
        print_line(&format!(
            "This is Warren. These commands of RabbitMQ's tools work; {REFERENCE} has their options."
        ));
        let named = arguments.words.iter().find_map(|word| Command::named(word));
        for command in Command::all().filter(|it| named.is_none_or(|named| named.usage == it.usage)) {
            print_line(&format!("  {}", command.usage));
        }
        return Ok(());
    }
    let command = Command::named(name).filter(|command| command.accepts(arguments.words.len() - 1));
    let command = command.ok_or_else(|| CliError::new(EXIT_USAGE, hint([name].into_iter())))?;
    let call = Call::new(command, &arguments);
    call.require_own_node().and_then(|()| (command.run)(&call)).or_else(|error| command.explain(&call, error))
}

/// Says what to run instead of a command line that is not accepted. Its command is one of `words`.
fn hint<'a>(mut words: impl Iterator<Item = &'a str>) -> String {
    let specific = words.find_map(|word| match Command::named(word) {
        Some(command) => Some(format!("use: {}", command.usage)),
        None => {
            equivalents::of(word, DataDir::find().path()).map(|other| format!("instead of {word}, {other}"))
        }
    });
    let general = || format!("`rabbitmqctl help` lists the commands that work. See also {REFERENCE}");
    format!("this is Warren, not RabbitMQ; {}", specific.unwrap_or_else(general))
}
