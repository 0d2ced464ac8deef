//! Lets Warren replace RabbitMQ's container image. The image has links to this program with the names of RabbitMQ's
//! programs, and the program acts by the name that it was called with.
//!
//! ```text
//! rabbitmq.conf, conf.d, RABBITMQ_*  --(sources, conf)-->  entries  --(translate)-->  overlays, like those of WARREN_*
//! ```
//!
//! The result is an ordinary configuration; the node knows nothing of this module.
//!
//! - `sources`: finds RabbitMQ's files and reads its variables; `conf`: the format of `rabbitmq.conf`
//! - `erlang`, `erlang_settings`: the format of `advanced.config`; `env_file`: values of variables from `rabbitmq-env.conf`
//! - `translate`: Warren's settings for RabbitMQ's; `harmless`: those that may be ignored; `refusals`: all others
//! - `definitions`: refuses a definitions file that Warren cannot import completely
//! - `data_dir`: the place of the data and its owner; `node_name`: RabbitMQ's name for this node
//! - `detached`: the server in the background; `expected_files`: files of RabbitMQ for which scripts look
//! - `ctl`: `rabbitmqctl` and the tools like it; `equivalents`: hints for their other commands
//! - `plugins`: `rabbitmq-plugins` and `enabled_plugins`

mod conf;
mod ctl;
mod data_dir;
mod definitions;
mod detached;
mod env_file;
mod equivalents;
mod erlang;
mod erlang_settings;
mod expected_files;
mod harmless;
mod node_name;
mod plugins;
mod refusals;
mod sources;
mod translate;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use tokio::task::JoinHandle;
use warren_config::{Config, LogFormat, Overlay};
use warren_server::Control;

use super::error::CliError;
use super::output::print_progress;
use crate::process::settings::{self, ServerArgs};
use conf::Entries;
use data_dir::DataDir;
pub(crate) use definitions::check as check_definitions;
use sources::Sources;
use translate::Translation;

/// RabbitMQ's exit code for an unknown command or wrong arguments. Its codes are those of `sysexits.h`.
const EXIT_USAGE: u8 = 64;
/// RabbitMQ's exit code for wrong credentials, and for many objects that do not exist.
const EXIT_BAD_DATA: u8 = 65;
/// RabbitMQ's exit code for a user that does not exist.
const EXIT_NO_USER: u8 = 67;
/// RabbitMQ's exit code for a node that does not run or is not healthy.
const EXIT_UNAVAILABLE: u8 = 69;
/// RabbitMQ's exit code for a command that has failed.
const EXIT_FAILED: u8 = 70;

/// The document for users, as errors and warnings name it.
const GUIDE: &str = "docs/guides/containers.md";
/// The document with all settings and commands.
const REFERENCE: &str = "docs/reference/rabbitmq-image.md";

/// A program of RabbitMQ.
#[derive(Clone, Copy)]
pub(crate) enum Program {
    Server,
    /// `rabbitmqctl` and the tools that accept the same commands.
    Control,
    Plugins,
}

impl Program {
    /// Returns the program by whose name this process was called.
    pub(crate) fn called() -> Option<Self> {
        match Path::new(&std::env::args_os().next()?).file_name()?.to_str()? {
            "rabbitmq-server" => Some(Self::Server),
            "rabbitmqctl" | "rabbitmq-diagnostics" | "rabbitmq-queues" | "rabbitmq-upgrade" => {
                Some(Self::Control)
            }
            "rabbitmq-plugins" => Some(Self::Plugins),
            _ => None,
        }
    }

    /// Runs the program with the arguments of this process. `serve` runs a broker.
    pub(crate) fn run(self, serve: impl FnOnce(ServerArgs) -> Result<(), CliError>) -> Result<(), CliError> {
        match self {
            Self::Server if std::env::args_os().any(|argument| argument == "-detached") => detached::start(),
            Self::Server => {
                let server = prepare_server()?;
                let _pid_file = expected_files::create(&DataDir::find());
                serve(server)
            }
            Self::Control => ctl::run(),
            Self::Plugins => plugins::run(),
        }
    }
}

/// Prepares the data directory and gives up the rights of root.
fn prepare_server() -> Result<ServerArgs, CliError> {
    if let Some(argument) = unknown_argument(std::env::args_os().skip(1)) {
        let text = format!(
            "rabbitmq-server has no option {}, because this is Warren; it accepts only -detached. See {GUIDE}",
            argument.display()
        );
        return Err(CliError::new(EXIT_USAGE, text));
    }
    let mut server = ServerArgs::default();
    server.acts_as_rabbitmq = true;
    // A start with an invalid configuration must not create the data directory: its existence ends the check for
    // RabbitMQ's data.
    settings::for_server(&server).map_err(CliError::usage)?;
    DataDir::find().prepare().map_err(CliError::usage)?;
    Ok(server)
}

/// Many scripts pass `start` or `--hostname NAME`, which RabbitMQ ignores. Other arguments may be settings, such as a login.
fn unknown_argument(mut arguments: impl Iterator<Item = OsString>) -> Option<OsString> {
    loop {
        let argument = arguments.next()?;
        if argument == "--hostname" {
            arguments.next();
        } else if argument != "start" {
            return Some(argument);
        }
    }
}

/// Returns the data directory that `rabbitmq-server` has on this machine.
pub(super) fn data_dir() -> PathBuf {
    DataDir::find().path().to_owned()
}

/// Returns the settings of `rabbitmq-server`, except those of `WARREN_*`.
pub(crate) fn overlays() -> Result<Vec<Overlay>, String> {
    let mut overlays = Translation::of(Sources::read()?.entries)?.overlays;
    let data_dir = DataDir::find().path().display().to_string();
    for (key, value) in [("node.data_dir", data_dir), ("node.name", node_name::configured())] {
        overlays.push(Overlay { setting: "rabbitmq-server".to_owned(), key: key.to_owned(), value });
    }
    Ok(overlays)
}

/// Runs `warren config from-rabbitmq`.
pub(crate) fn translate_to_toml(files: &[PathBuf]) -> Result<String, String> {
    let mut entries = Entries::default();
    files.iter().try_for_each(|file| entries.add_file(file))?;
    Translation::of(entries)?.to_toml()
}

/// Returns whether a file has the syntax of `rabbitmq.conf` or of `advanced.config`.
pub(crate) fn can_parse(file: &Path) -> bool {
    Entries::default().add_file(file).is_ok()
}

/// Logs which of RabbitMQ's settings have no effect. Only names are logged, because values may be secrets.
pub(crate) fn warn_about_ignored_settings(acts_as_rabbitmq: bool) {
    if !acts_as_rabbitmq {
        let variables = sources::variable_names().join(", ");
        if !variables.is_empty() {
            tracing::warn!(
                variables,
                "`warren server` ignores RabbitMQ's variables; set WARREN_* variables, or start the program as \
                 rabbitmq-server, as the image warren:rabbitmq does ({GUIDE})"
            );
        }
        return;
    }
    // The start has read the same sources a moment ago, and has reported their errors.
    let Ok(Sources { entries, ignored, plugins, .. }) = Sources::read() else { return };
    let Ok(translation) = Translation::of(entries) else { return };
    let keys = translation.ignored.iter().map(|entry| entry.name());
    let settings = keys.chain(ignored.iter().map(String::as_str)).collect::<Vec<_>>().join(", ");
    if !settings.is_empty() {
        tracing::warn!(settings, "these RabbitMQ settings are ignored ({REFERENCE})");
    }
    for plugin in plugins.iter().filter(|plugin| !plugins::is_built_in(plugin)) {
        tracing::warn!(plugin, "this RabbitMQ plugin is enabled, but Warren does not have it ({GUIDE})");
    }
}

/// Writes the line for which Testcontainers and many scripts wait. The node must accept clients already. `import` is
/// the task that still imports the definitions; the line follows its end.
pub(crate) async fn announce_start(control: &Control, config: &Config, import: Option<JoinHandle<()>>) {
    let is_guest_remote = !config.security.loopback_users.iter().any(|user| user == "guest");
    let (control, format) = (control.clone(), config.logging.format);
    let announce = async move {
        if is_guest_remote && control.has_login("guest", "guest").await {
            tracing::warn!(
                "the user guest has the password guest and may log in from other machines; set RABBITMQ_DEFAULT_USER and \
                 RABBITMQ_DEFAULT_PASS before the first start, or run `rabbitmqctl change_password guest PASSWORD`"
            );
        }
        // The line bypasses the log filter: with the level `warning`, programs would otherwise wait for it forever.
        let message =
            concat!("Server startup complete; this is Warren ", env!("CARGO_PKG_VERSION"), ", not RabbitMQ");
        print_progress(&match format {
            LogFormat::Text => message.to_owned(),
            LogFormat::Json => {
                serde_json::json!({"level": "INFO", "fields": {"message": message}}).to_string()
            }
        });
    };
    let Some(import) = import else { return announce.await };
    tokio::spawn(async move {
        if import.await.is_ok() {
            announce.await;
        }
    });
}
