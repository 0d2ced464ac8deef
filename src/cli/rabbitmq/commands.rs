//! `rabbitmqctl` and `rabbitmq-diagnostics`: the health checks and the commands with which scripts set up a container.
//! They use the control socket, so they need no login. Those that change something run the `warren` command for it.

use std::time::{Duration, Instant};

use clap::{CommandFactory, Parser};

use super::data_dir::DataDir;
use super::{EXIT_FAILED, EXIT_NO_USER, EXIT_UNAVAILABLE, EXIT_USAGE, GUIDE, equivalents};
use crate::cli::ClientCommand;
use crate::cli::access::Target;
use crate::cli::error::CliError;
use crate::cli::http::{ApiClient, encode_segment, reason};
use crate::cli::output::print_line;

/// Time for which a health check waits for the node's answer, unless `--timeout` is given.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which `await_startup` and `wait` wait, unless `--timeout` is given. It is that of RabbitMQ's `await_startup`.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);
/// Longest timeout, which also stands for `infinity`.
const TIMEOUT_S_MAX: u64 = 365 * 86_400;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The accepted commands with their arguments.
const USAGE: [&str; 17] = [
    "ping",
    "status",
    "check_running",
    "check_port_connectivity",
    "check_virtual_hosts",
    "node_health_check",
    "check_local_alarms",
    "check_alarms",
    "await_startup",
    "wait FILE",
    "add_user USER [PASSWORD]",
    "change_password USER [PASSWORD]",
    "set_user_tags USER [TAG...]",
    "add_vhost VHOST [--description TEXT] [--tags TAGS] [--default-queue-type TYPE]",
    "set_permissions [-p VHOST] USER CONFIGURE WRITE READ",
    "set_policy [-p VHOST] [--priority NUMBER] [--apply-to KIND] NAME PATTERN DEFINITION",
    "import_definitions [FILE]",
];

/// The command line of RabbitMQ's tools, whose options may be anywhere. Those with `_` are accepted without an effect.
#[derive(Parser)]
#[command(disable_help_flag = true, args_override_self = true)]
pub(super) struct Arguments {
    /// The command and its arguments.
    words: Vec<String>,
    #[arg(short, long, short_alias = 's', alias = "silent")]
    quiet: bool,
    #[arg(short, long, allow_hyphen_values = true, value_parser = timeout)]
    timeout: Option<Duration>,
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
    #[arg(long, default_value = "0", allow_hyphen_values = true)]
    priority: String,
    #[arg(long, default_value = "all")]
    apply_to: String,
    #[arg(long)]
    description: Option<String>,
    #[arg(long)]
    tags: Option<String>,
    #[arg(long)]
    default_queue_type: Option<String>,
    /// Options that select a node or a process. A container has only one.
    #[arg(short = 'n', long = "node", short_alias = 'P', aliases = ["pid", "erlang-cookie", "address"])]
    _node: Option<String>,
    #[arg(short = 'l', long = "longnames", aliases = ["offline", "online"])]
    _mode: bool,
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
    /// Parses the arguments of this process.
    pub(super) fn read() -> Result<Self, CliError> {
        Self::try_parse().map_err(|error| {
            let words: Vec<_> =
                std::env::args_os().skip(1).filter_map(|word| word.into_string().ok()).collect();
            let problem = error.to_string();
            let problem = problem.lines().next().unwrap_or_default().trim_start_matches("error: ");
            CliError::new(EXIT_USAGE, format!("{problem}; {}", hint(words.iter().map(String::as_str))))
        })
    }

    pub(super) fn words(&self) -> Vec<&str> {
        self.words.iter().map(String::as_str).collect()
    }

    /// Prints a message unless `--quiet` is given.
    pub(super) fn print(&self, line: &str) {
        if !self.quiet {
            print_line(line);
        }
    }
}

/// Runs a command of `rabbitmqctl` or `rabbitmq-diagnostics`.
pub(super) fn run(arguments: &Arguments) -> Result<(), CliError> {
    let node = LocalNode { data_dir: DataDir::find(), arguments };
    let timeout = arguments.timeout.unwrap_or(CHECK_TIMEOUT);
    let vhost = format!("--vhost={}", arguments.vhost);
    let password_option = |password: &[&str]| {
        password
            .first()
            .map_or_else(|| "--password-stdin".to_owned(), |text| format!("--new-password={text}"))
    };
    match *arguments.words().as_slice() {
        [
            "ping"
            | "status"
            | "check_running"
            | "check_port_connectivity"
            | "check_virtual_hosts"
            | "node_health_check",
        ] => node.check(None, timeout),
        ["check_local_alarms"] => node.check(Some("local-alarms"), timeout),
        ["check_alarms"] => node.check(Some("alarms"), timeout),
        // Warren writes no file with its process ID, and needs none to find the node.
        ["await_startup" | "wait"] | ["wait", _] => node.await_startup(),
        ["add_user", user, ref password @ ..] if password.len() <= 1 => {
            // `warren declare user` would replace the password. Scripts run `add_user` at each start of the container,
            // and rely on its failure to keep a password that was changed since.
            if node.has("users", user)? {
                let text = format!("user '{user}' already exists; change_password sets its password");
                return Err(CliError::new(EXIT_FAILED, text));
            }
            node.warren(&["declare", "user", &password_option(password), "--", user])
        }
        ["change_password", user, ref password @ ..] if password.len() <= 1 => {
            node.change_user(user, &password_option(password))
        }
        ["set_user_tags", user, ref tags @ ..] => {
            node.change_user(user, &format!("--tags={}", tags.join(",")))
        }
        ["add_vhost", name] => node.add_vhost(name),
        ["set_permissions", user, configure, write, read] => {
            node.warren(&["set", "permissions", &vhost, "--", user, configure, write, read])
        }
        ["set_policy", name, pattern, definition] => {
            let priority = format!("--priority={}", arguments.priority);
            let apply_to = format!("--apply-to={}", arguments.apply_to);
            node.warren(&["set", "policy", &vhost, &priority, &apply_to, "--", name, pattern, definition])
        }
        ["import_definitions"] => node.warren(&["import", "--", "-"]),
        ["import_definitions", file] => node.warren(&["import", "--", file]),
        ref words => Err(CliError::new(EXIT_USAGE, hint(words.iter().copied().take(1)))),
    }
}

/// Says what to run instead of a command line that is not accepted. Its command is one of `words`.
fn hint<'a>(mut words: impl Iterator<Item = &'a str>) -> String {
    let data_dir = DataDir::find();
    let name_of = |usage: &&'static str| usage.split(' ').next().unwrap_or_default();
    let specific = words.find_map(|word| match USAGE.iter().find(|usage| name_of(usage) == word) {
        Some(usage) => Some(format!("use: {usage}")),
        None => {
            equivalents::of(word, data_dir.path()).map(|command| format!("instead of {word}, run: {command}"))
        }
    });
    let general = || {
        let names: Vec<_> = USAGE.iter().map(name_of).collect();
        format!("it accepts only these commands: {}. See `warren --help` and {GUIDE}", names.join(", "))
    };
    format!("this is Warren, not RabbitMQ; {}", specific.unwrap_or_else(general))
}

/// A command line of `warren`.
#[derive(Parser)]
struct WarrenLine {
    #[command(subcommand)]
    command: ClientCommand,
}

/// The node in this container, and the options of the command for it.
struct LocalNode<'a> {
    data_dir: DataDir,
    arguments: &'a Arguments,
}

impl LocalNode<'_> {
    fn client(&self, timeout: Duration) -> ApiClient {
        ApiClient::with_timeout(Target::local(self.data_dir.path()), timeout)
    }

    /// Succeeds if the node accepts clients and passes `further_check`. The control socket opens after the port for
    /// clients and after the import of definitions.
    fn check(&self, further_check: Option<&str>, timeout: Duration) -> Result<(), CliError> {
        let client = self.client(timeout);
        for check in ["is-in-service"].into_iter().chain(further_check) {
            let response = client.request("GET", &format!("health/checks/{check}"), None);
            let response = response.map_err(|error| CliError::new(EXIT_UNAVAILABLE, error.text))?;
            if !response.status.is_success() {
                return Err(CliError::new(EXIT_UNAVAILABLE, reason(&response.body)));
            }
        }
        self.arguments.print(concat!(
            "Warren ",
            env!("CARGO_PKG_VERSION"),
            " is running and accepts clients"
        ));
        Ok(())
    }

    fn await_startup(&self) -> Result<(), CliError> {
        let end = Instant::now() + self.arguments.timeout.unwrap_or(STARTUP_TIMEOUT);
        loop {
            let result = self.check(None, end.saturating_duration_since(Instant::now()).max(POLL_INTERVAL));
            if result.is_ok() || Instant::now() >= end {
                return result;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns whether an object exists. `kind` is `users` or `vhosts`.
    fn has(&self, kind: &str, name: &str) -> Result<bool, CliError> {
        let client = self.client(self.arguments.timeout.unwrap_or(CHECK_TIMEOUT));
        match client.get(&format!("{kind}/{}", encode_segment(name))) {
            Ok(_) => Ok(true),
            Err(error) if error.code == CliError::NOT_FOUND => Ok(false),
            Err(error) => Err(with_rabbitmq_code(error)),
        }
    }

    /// Changes a user. Unlike `warren set user`, this does not create one.
    fn change_user(&self, user: &str, option: &str) -> Result<(), CliError> {
        if !self.has("users", user)? {
            return Err(CliError::new(
                EXIT_NO_USER,
                format!("user '{user}' does not exist; add_user creates it"),
            ));
        }
        self.warren(&["set", "user", option, "--", user])
    }

    fn add_vhost(&self, name: &str) -> Result<(), CliError> {
        let Arguments { description, tags, default_queue_type, .. } = self.arguments;
        let options =
            [("description", description), ("tags", tags), ("default-queue-type", default_queue_type)];
        let options: Vec<_> = options
            .iter()
            .filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)))
            .collect();
        // `warren declare vhost` would remove the description and the tags.
        if options.is_empty() && self.has("vhosts", name)? {
            return Ok(());
        }
        let options = options.iter().map(String::as_str);
        self.warren(&["declare", "vhost"].into_iter().chain(options).chain(["--", name]).collect::<Vec<_>>())
    }

    /// Runs `warren` with these arguments in this process.
    fn warren(&self, words: &[&str]) -> Result<(), CliError> {
        let data_dir = format!("--data-dir={}", self.data_dir.path().display());
        let output = if self.arguments.quiet { "--output=tsv" } else { "--output=text" };
        let (command, rest) = words.split_at(1);
        let line = WarrenLine::try_parse_from([&["warren"], command, &[&data_dir, output], rest].concat());
        let line = line.map_err(|error| {
            CliError::new(EXIT_USAGE, error.to_string().lines().next().unwrap_or_default())
        })?;
        crate::cli::run(line.command, WarrenLine::command()).map_err(with_rabbitmq_code)
    }
}

fn with_rabbitmq_code(error: CliError) -> CliError {
    CliError::new(
        if error.code == CliError::UNREACHABLE { EXIT_UNAVAILABLE } else { EXIT_FAILED },
        error.text,
    )
}
