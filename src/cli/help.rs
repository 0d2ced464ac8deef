//! The text of `warren --help`, with the commands in groups. clap can only list them as one.

use clap::Command;

/// Width of the text, which fits every terminal.
const WIDTH: usize = 80;
/// Column in which the descriptions begin.
const INDENT: usize = 17;

const GROUPS: [(&str, &str); 7] = [
    ("Run a broker", "server demo config check"),
    ("See what happens", "status doctor failures why top list route tail health"),
    ("Manage objects", "declare set delete pause resume close"),
    ("Work with messages", "publish get peek move copy redrive purge undeliverable"),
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
    let end = format!("`warren COMMAND --help` has its options and examples.\n\n{}", exit_codes.trim_start());
    program.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}\n\n{end}"
    ))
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
