//! `rabbitmq-plugins` and the list of enabled plugins.
//!
//! Warren has no plugins: what it has built in is always on. It keeps the list all the same, because tools compare it with
//! the one that they want, and because it decides about the ports besides those of AMQP.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Parser;
use rustix::fs::OFlags;
use serde_json::{Value, json};
use warren_broker::policy::Pattern;
use warren_protocol::negotiation::COMPATIBLE_VERSION;

use super::conf::read_text;
use super::env_file::EnvFile;
use super::sources::{is_file, system_path};
use super::{EXIT_FAILED, EXIT_UNAVAILABLE, EXIT_USAGE, REFERENCE};
use crate::cli::access::variable;
use crate::cli::error::CliError;
use crate::cli::output::{print_line, print_warning};
use crate::cli::terminal::Line;

/// The plugins whose function Warren has built in, and those that they depend on.
const BUILT_IN: [&str; 25] = [
    "amqp_client",
    "rabbitmq_amqp1_0",
    "rabbitmq_auth_backend_oauth2",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_event_exchange",
    "rabbitmq_exchange_federation",
    "rabbitmq_federation",
    "rabbitmq_federation_common",
    "rabbitmq_federation_management",
    "rabbitmq_federation_prometheus",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_message_deduplication",
    "rabbitmq_mqtt",
    "rabbitmq_prometheus",
    "rabbitmq_queue_federation",
    "rabbitmq_random_exchange",
    "rabbitmq_shovel",
    "rabbitmq_shovel_management",
    "rabbitmq_stomp",
    "rabbitmq_web_dispatch",
    "rabbitmq_web_mqtt",
    "rabbitmq_web_stomp",
];

/// The plugins that open the two HTTP ports. They are also the list of the image `rabbitmq:management`.
pub(super) const HTTP_PLUGINS: [&str; 2] = ["rabbitmq_management", "rabbitmq_prometheus"];

/// The plugins of other protocols, with the ports that they open by default.
pub(super) const PROTOCOL_PLUGINS: [(&str, u16); 4] = [
    ("rabbitmq_stomp", 61613),
    ("rabbitmq_web_stomp", 15674),
    ("rabbitmq_mqtt", 1883),
    ("rabbitmq_web_mqtt", 15675),
];

/// The variables with the list, and with the name of its file.
pub(super) const VARIABLES: [&str; 2] = ["RABBITMQ_ENABLED_PLUGINS", "RABBITMQ_ENABLED_PLUGINS_FILE"];

/// Returns the place of `enabled_plugins`, which need not exist, and the enabled plugins. It reads no other settings,
/// because these may name secrets that do not exist while an image is built.
pub(super) fn read_list() -> Result<(PathBuf, Vec<String>), String> {
    let mut env_file = EnvFile::read()?;
    let (list, named) = (env_file.take(VARIABLES[0])?, env_file.take(VARIABLES[1])?);
    let without_file = if named.is_some() { String::new() } else { HTTP_PLUGINS.join(",") };
    let beside =
        env_file.take("RABBITMQ_CONFIG_FILE")?.map(|main| Path::new(&main).with_file_name("enabled_plugins"));
    let file = named.map(PathBuf::from).or_else(|| beside.filter(|path| path.exists()));
    let file = file.unwrap_or_else(|| system_path("etc/rabbitmq/enabled_plugins"));
    let list = match list {
        Some(list) if list == "ALL" => BUILT_IN.join(","),
        Some(list) => list,
        None if is_file(&file)? => read_text(&file)?,
        None => without_file,
    };
    Ok((file, names(&list)))
}

pub(super) fn is_built_in(plugin: &str) -> bool {
    BUILT_IN.contains(&plugin)
}

/// Returns whether the list enables `plugin`, which has a port. The ends of the names are compared, because
/// `rabbitmq_shovel_management` enables `rabbitmq_management` too, and `rabbitmq_web_stomp` enables `rabbitmq_stomp`.
pub(super) fn opens_port(listed: &[String], plugin: &str) -> bool {
    listed.iter().any(|name| name.ends_with(plugin.trim_start_matches("rabbitmq")))
}

fn with_ports() -> impl Iterator<Item = &'static str> {
    HTTP_PLUGINS.into_iter().chain(PROTOCOL_PLUGINS.map(|(plugin, _)| plugin))
}

/// Returns the plugins that work on a node with these listeners.
pub(super) fn active(listeners: &[Value]) -> Vec<&'static str> {
    let has = |protocols: [&str; 2]| {
        listeners.iter().any(|it| protocols.iter().any(|name| it["protocol"] == *name))
    };
    let is_active = |plugin: &&str| match *plugin {
        "rabbitmq_management" => has(["http", "https"]),
        "rabbitmq_prometheus" => has(["http/prometheus", "https/prometheus"]),
        "rabbitmq_mqtt" => has(["mqtt", "mqtt/ssl"]),
        "rabbitmq_web_mqtt" => has(["http/web-mqtt", "https/web-mqtt"]),
        "rabbitmq_stomp" => has(["stomp", "stomp/ssl"]),
        "rabbitmq_web_stomp" => has(["http/web-stomp", "https/web-stomp"]),
        _ => true,
    };
    BUILT_IN.into_iter().filter(is_active).collect()
}

/// The state of a built-in plugin according to the list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Listed,
    /// The plugin works although the list does not name it.
    Implicit,
    /// The list closes the plugin's port. Tools must see this, or they would never enable it.
    Off,
}

impl State {
    fn of(plugin: &str, listed: &[String]) -> Self {
        if listed.iter().any(|name| name == plugin) {
            Self::Listed
        } else if with_ports().any(|name| name == plugin) && !opens_port(listed, plugin) {
            Self::Off
        } else {
            Self::Implicit
        }
    }

    /// Returns RabbitMQ's word for the state in JSON, and its mark in a table.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Listed => ("enabled", "E*"),
            Self::Implicit => ("implicit", "e*"),
            Self::Off => ("not_enabled", "  "),
        }
    }
}

/// Returns the names in a list such as `[rabbitmq_management,rabbitmq_mqtt].`, each once.
fn names(list: &str) -> Vec<String> {
    let lines = list.lines().filter_map(|line| line.split('%').next());
    let words = lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_'));
    let mut names: Vec<_> = words.filter(|word| !word.is_empty()).map(str::to_owned).collect();
    names.sort();
    names.dedup();
    names
}

/// Options with `_` are accepted without an effect.
#[derive(Parser)]
#[command(disable_help_flag = true, args_override_self = true)]
struct Arguments {
    words: Vec<String>,
    #[arg(short = 'q', long = "quiet", short_alias = 's', alias = "silent")]
    is_quiet: bool,
    #[arg(short = 'E', long = "enabled")]
    only_listed: bool,
    #[arg(short = 'e', long = "implicitly-enabled")]
    only_enabled: bool,
    #[arg(short = 'm', long = "minimal")]
    is_minimal: bool,
    #[arg(long = "all")]
    means_all: bool,
    #[arg(long, value_parser = ["json", "plugins"])]
    formatter: Option<String>,
    #[arg(short = 'n', long = "node", short_alias = 't', aliases = ["timeout", "erlang-cookie"])]
    _value: Option<String>,
    #[arg(short = 'l', long = "longnames", short_alias = 'v', aliases = ["verbose", "offline", "online"])]
    _flag: bool,
}

/// Runs `rabbitmq-plugins`. It needs no node, because images are built with it.
pub(super) fn run() -> Result<(), CliError> {
    let arguments = Arguments::try_parse().map_err(|_| usage())?;
    let (file, before) = read_list().map_err(|error| CliError::new(EXIT_FAILED, error))?;
    let (command, named) = arguments.words.split_first().ok_or_else(usage)?;
    let missing: Vec<_> = named.iter().filter(|plugin| !is_built_in(plugin)).cloned().collect();
    let lacks = |code| {
        CliError::new(
            code,
            format!(
                "this is Warren, which does not have these plugins: {}. See {REFERENCE}",
                missing.join(", ")
            ),
        )
    };
    let mut listed = before.clone();
    match (command.as_str(), named) {
        ("list", []) => return list(&arguments, ".*", &listed),
        ("list", [pattern]) => return list(&arguments, pattern, &listed),
        ("is_enabled", [_, ..]) if !missing.is_empty() => return Err(lacks(EXIT_UNAVAILABLE)),
        ("is_enabled", [_, ..]) => {
            let off = |plugin| Err(CliError::new(EXIT_UNAVAILABLE, format!("{plugin} is not enabled")));
            return named.iter().find(|plugin| State::of(plugin, &listed) == State::Off).map_or(Ok(()), off);
        }
        ("enable" | "set", _) if !missing.is_empty() => return Err(lacks(EXIT_FAILED)),
        ("enable", []) if arguments.means_all => listed.extend(BUILT_IN.map(str::to_owned)),
        ("enable", [_, ..]) => listed.extend_from_slice(named),
        ("set", _) => listed = named.to_vec(),
        ("disable", []) if arguments.means_all => listed.clear(),
        ("disable", [_, ..]) => listed.retain(|plugin| !named.contains(plugin)),
        _ => return Err(usage()),
    }
    let listed = names(&listed.join(","));
    let changes_port = with_ports().any(|it| opens_port(&before, it) != opens_port(&listed, it));
    if listed != before
        && let Err(error) = write_list(&file, &listed)
    {
        let text = format!("cannot write {}: {error}", file.display());
        if changes_port {
            return Err(CliError::new(EXIT_FAILED, text));
        }
        // The file is often mounted read-only, and the other plugins work without it.
        print_warning(&text);
    }
    if changes_port || before.iter().any(|plugin| is_built_in(plugin) && !listed.contains(plugin)) {
        print_warning(&format!(
            "Warren's built-in features stay enabled; listeners are opened or closed at the next start \
             ({REFERENCE})"
        ));
    }
    if !arguments.is_quiet {
        print_line(&format!("The following plugins have been configured: {}", listed.join(", ")));
    }
    Ok(())
}

/// The file is written by root while an image is built, and read by the server's user. Any user of the image can
/// put a symbolic link in its place, which must not choose the file that root overwrites.
fn write_list(file: &Path, plugins: &[String]) -> io::Result<()> {
    // Any user of the image can also create `rabbitmq-env.conf`, and name a file such as `/etc/passwd` there.
    if rustix::process::geteuid().is_root()
        && !file.ends_with("enabled_plugins")
        && variable(VARIABLES[1]).is_none()
    {
        return Err(io::Error::other(format!(
            "when running as root, the file must be named enabled_plugins, or you must set the variable {}",
            VARIABLES[1]
        )));
    }
    if let Some(parent) = file.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut list_options = fs::File::options();
    list_options.write(true).create(true).truncate(true).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    list_options.open(file)?.write_all(format!("[{}].\n", plugins.join(",")).as_bytes())
}

/// Shows the plugins of the list as explicitly enabled, and the others that work as implicitly enabled.
fn list(arguments: &Arguments, pattern: &str, listed: &[String]) -> Result<(), CliError> {
    let regex = Pattern::new(pattern.to_owned())
        .map_err(|error| CliError::new(EXIT_USAGE, format!("{pattern}: {error}")))?;
    let is_shown = |state| match state {
        State::Listed => true,
        State::Implicit => !arguments.only_listed,
        State::Off => !arguments.only_listed && !arguments.only_enabled,
    };
    let plugins = BUILT_IN.iter().map(|name| (*name, State::of(name, listed)));
    let plugins: Vec<_> = plugins.filter(|(name, state)| regex.matches(name) && is_shown(*state)).collect();
    if arguments.formatter.as_deref() == Some("json") {
        let objects = plugins.iter().map(|(name, state)| {
            let (enabled, is_running, version) = (state.texts().0, *state != State::Off, COMPATIBLE_VERSION);
            json!({"name": name, "enabled": enabled, "running": is_running, "version": version, "running_version": version})
        });
        Line::json(&json!({"status": "running", "format": "normal", "plugins": objects.collect::<Vec<_>>()}))
            .print();
        return Ok(());
    }
    if !arguments.is_quiet {
        print_line(&format!("Listing plugins with pattern \"{pattern}\" ..."));
    }
    if arguments.is_minimal {
        plugins.iter().for_each(|(name, _)| print_line(name));
        return Ok(());
    }
    if !arguments.is_quiet {
        let legend = [
            " Configured: E = explicitly enabled; e = implicitly enabled",
            " | Status: * = built into Warren and active",
            " |/",
        ];
        legend.into_iter().for_each(print_line);
    }
    let width = plugins.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    for (name, state) in plugins {
        print_line(&format!("[{}] {name:width$} {COMPATIBLE_VERSION}", state.texts().1));
    }
    Ok(())
}

fn usage() -> CliError {
    let text = format!(
        "this is Warren, where rabbitmq-plugins accepts list, is_enabled, enable, disable and set. See {REFERENCE}"
    );
    CliError::new(EXIT_USAGE, text)
}
