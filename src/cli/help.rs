//! Help that clap cannot give by itself: the commands of `warren --help` in groups, and tips for a newcomer's guesses.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// Width of the text, which fits every terminal.
const WIDTH: usize = 80;
/// Column in which the descriptions begin.
const INDENT: usize = 17;

const GROUPS: [(&str, &str); 7] = [
    ("Run a broker", "server demo config check"),
    ("Monitor and diagnose", "status doctor failures why top list route tail health"),
    ("Manage objects", "declare alter set delete pause resume close"),
    ("Work with messages", "publish get peek move copy redrive purge undeliverable retained"),
    ("Streams, delays and transactions", "offsets producers delayed transactions"),
    ("Operate", "cluster backup restore export import migrate log-level perf"),
    ("This program", "context completions man-pages"),
];

/// Returns the program with the groups instead of its list of commands.
pub(crate) fn with_groups(program: Command) -> Command {
    let mut groups = String::new();
    for (title, names) in GROUPS {
        groups += &format!("{title}:\n");
        for command in names.split(' ').filter_map(|name| program.find_subcommand(name)) {
            // The text after a semicolon is a detail, which the command's own help has.
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let start = format!("  {:1$}", command.get_name(), INDENT - 3);
            groups += &wrapped(start, about.split(';').next().unwrap_or_default(), INDENT);
        }
        groups.push('\n');
    }
    let exit_codes = wrapped(String::new(), super::EXIT_CODES, 2);
    let end = format!(
        "`warren COMMAND --help` shows the options of a command, with examples.\n\n{}",
        exit_codes.trim_start()
    );
    program.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}\n\n{end}"
    ))
}

/// Adds a tip to the error for a command line whose `first` argument is a likely guess, such as `warren start`. clap
/// suggests commands by their spelling, and would answer `start` with `transactions`, and `restart` with `restore`.
pub(crate) fn with_tip(mut error: clap::Error, first: Option<OsString>) -> clap::Error {
    let first = first.and_then(|first| first.into_string().ok()).unwrap_or_default();
    let tip = match first.split('=').next().unwrap_or_default() {
        "start" | "run" | "serve" | "up" => "to start a broker, run 'warren server'",
        "stop" | "restart" | "shutdown" => {
            "'warren server' runs in the foreground; stop it with Ctrl-C, SIGTERM or your service manager"
        }
        "--config" | "--data-dir" | "--bind" => {
            "options follow their command, as in 'warren server --config warren.toml'"
        }
        "version" => "run 'warren --version'",
        "create" | "add" => "to create a queue, an exchange or a user, run 'warren declare'",
        "send" => "to send a message, run 'warren publish'",
        "consume" | "receive" => "to receive a message, run 'warren get'",
        "queues" | "exchanges" => "to see queues or exchanges, run 'warren list'",
        other if other.contains('_') => {
            "for the commands of rabbitmqctl, see 'warren --help' and docs/guides/from-rabbitmq.md"
        }
        _ => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

/// Appends words to a line, and continues them on further lines in the column `indent`.
fn wrapped(mut line: String, text: &str, indent: usize) -> String {
    let mut lines = String::new();
    for word in text.split_whitespace() {
        if line.len() + 1 + word.len() > WIDTH {
            lines += &(std::mem::replace(&mut line, " ".repeat(indent - 1)) + "\n");
        }
        line = line + " " + word;
    }
    lines + &line + "\n"
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn each_command_is_in_one_group_and_the_text_fits_the_terminal() {
        let program = crate::Arguments::command();
        let mut commands: Vec<_> = program.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped);
        let help = with_groups(program.clone()).render_help().to_string();
        assert!(help.lines().all(|line| line.len() <= WIDTH), "{help}");
    }
}
