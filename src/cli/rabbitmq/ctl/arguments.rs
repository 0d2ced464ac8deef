//! The command line of RabbitMQ's tools, whose options may be anywhere.

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Parser, ValueEnum};

use super::{EXIT_USAGE, hint};
use crate::cli::error::CliError;

/// Longest timeout. `infinity` gets this value too.
const TIMEOUT_S_MAX: u64 = 365 * 86_400;

/// Options with `_` are accepted without an effect.
#[derive(Parser)]
#[command(disable_help_flag = true, args_override_self = true, allow_negative_numbers = true)]
pub(super) struct Arguments {
    /// The command and its arguments.
    pub(super) words: Vec<String>,
    #[arg(short = '?', long = "help")]
    pub(super) wants_help: bool,
    #[arg(long = "version", conflicts_with = "words")]
    wants_version: bool,
    /// Leaves out the first line.
    #[arg(short = 'q', long = "quiet")]
    pub(super) is_quiet: bool,
    /// Leaves out the first line and the headers of tables.
    #[arg(short = 's', long = "silent")]
    pub(super) is_silent: bool,
    #[arg(long = "no-table-headers")]
    pub(super) omits_headers: bool,
    #[arg(long, value_enum)]
    pub(super) formatter: Option<Formatter>,
    #[arg(short, long, allow_hyphen_values = true, value_parser = timeout)]
    pub(super) timeout: Option<Duration>,
    #[arg(short = 'p', long, value_parser = NonEmptyStringValueParser::new())]
    pub(super) vhost: Option<String>,
    /// All commands go to the node on this machine. They fail if this is not its name.
    #[arg(short, long)]
    pub(super) node: Option<String>,
    #[command(flatten)]
    pub(super) options: CommandOptions,
    #[arg(short = 'P', long = "pid", aliases = ["erlang-cookie", "address"])]
    _process: Option<String>,
    #[arg(short = 'l', long = "longnames", aliases = ["table-headers", "wait", "no-wait", "opt-in", "experimental"])]
    _flag: bool,
    #[arg(long = "format", value_parser = ["json"])]
    _format: Option<String>,
}

/// The options of single commands.
#[derive(Args)]
pub(super) struct CommandOptions {
    #[arg(long, default_value = "0", allow_hyphen_values = true)]
    pub(super) priority: i64,
    #[arg(long, default_value = "all")]
    pub(super) apply_to: String,
    #[arg(long)]
    pub(super) description: Option<String>,
    #[arg(long)]
    pub(super) tags: Option<String>,
    #[arg(long)]
    pub(super) default_queue_type: Option<String>,
    #[arg(long = "pre-hashed-password")]
    pub(super) is_password_hashed: bool,
    #[arg(long)]
    pub(super) user: Option<String>,
    #[arg(long = "global", alias = "across-all-vhosts")]
    pub(super) is_global: bool,
    #[arg(short = 'e', long)]
    pub(super) if_empty: bool,
    #[arg(short = 'u', long)]
    pub(super) if_unused: bool,
    #[arg(long = "online")]
    pub(super) only_online: bool,
    #[arg(long = "offline")]
    pub(super) only_offline: bool,
    #[arg(long = "local")]
    pub(super) only_local: bool,
    #[arg(long)]
    pub(super) only_down: bool,
    #[arg(long = "idempotent")]
    pub(super) is_idempotent: bool,
    /// The most connections to close; 0 means all.
    #[arg(long, default_value = "0")]
    pub(super) limit: usize,
    #[arg(long, default_value = "4")]
    pub(super) within: u32,
    /// The unit of `--within`, or of the sizes in the status.
    #[arg(long)]
    pub(super) unit: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Formatter {
    /// Cells with tabs between them.
    #[value(alias = "plain")]
    Table,
    #[value(name = "pretty_table")]
    PrettyTable,
    Json,
    Csv,
}

fn timeout(text: &str) -> Result<Duration, &'static str> {
    match text {
        "infinity" | "-1" | "0" => Ok(Duration::from_secs(TIMEOUT_S_MAX)),
        _ => match text.parse::<u64>() {
            Ok(seconds) => Ok(Duration::from_secs(seconds.min(TIMEOUT_S_MAX))),
            Err(_) => Err("expected a number of seconds"),
        },
    }
}

impl Arguments {
    pub(super) fn formatter(&self) -> Formatter {
        self.formatter.unwrap_or(Formatter::Table)
    }

    /// Parses the arguments of this process.
    pub(super) fn read() -> Result<Self, CliError> {
        let mut arguments = Self::try_parse().map_err(|error| {
            let words: Vec<_> =
                std::env::args_os().skip(1).filter_map(|word| word.into_string().ok()).collect();
            let problem = error.to_string();
            let problem = problem.lines().next().unwrap_or_default().trim_start_matches("error: ");
            CliError::new(EXIT_USAGE, format!("{problem}; {}", hint(words.iter().map(String::as_str))))
        })?;
        arguments.words.extend(arguments.wants_version.then(|| "version".to_owned()));
        Ok(arguments)
    }

    /// Whether the output is for people, and begins with a line that says what the command does.
    pub(super) fn has_banner(&self) -> bool {
        !self.is_quiet
            && !self.is_silent
            && matches!(self.formatter(), Formatter::Table | Formatter::PrettyTable)
    }
}
