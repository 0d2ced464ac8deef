//! The configuration of this process. Options override environment variables, which override the file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, Subcommand};
use warren_config::{Config, EffectiveConfig, Overlay};
use warren_server::Tls;

use crate::cli::{rabbitmq, variable};
use crate::process::temporary;

/// Options of `warren server`. They override the configuration file.
#[derive(Args, Default)]
pub(crate) struct ServerArgs {
    /// Directory for all persistent data [default: ./data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address and port for AMQP clients [default: 0.0.0.0:5672]
    #[arg(long, value_name = "ADDR:PORT")]
    bind: Option<String>,
    /// Address and port of the HTTP API and the web UI, or off [default: 0.0.0.0:15672]
    #[arg(long, value_name = "ADDR:PORT|off")]
    management_bind: Option<String>,
    /// Address and port of the Prometheus metrics, or off [default: 0.0.0.0:15692]
    #[arg(long, value_name = "ADDR:PORT|off")]
    metrics_bind: Option<String>,
    /// Configuration file; without it, the defaults apply
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Log filter: a level or a list such as warn,warren=debug [default: info]
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Format of log lines: text or json [default: text]
    #[arg(long, value_name = "FORMAT", value_parser = log_format)]
    log_format: Option<String>,
    /// Start even if data is damaged: skip and report damaged log records, and accept a missing log/ or
    /// cold/ directory. Run `warren check` first to see what would be lost
    #[arg(long)]
    pub(crate) salvage: bool,
    /// Set if the program was called as `rabbitmq-server`: RabbitMQ's files and variables then come before all others.
    #[arg(skip)]
    pub(crate) acts_as_rabbitmq: bool,
    /// Start a broker for tests: with a temporary data directory, free ports on 127.0.0.1 and a clock that
    /// tests can advance. The broker prints its addresses as JSON, and exits when its standard input is
    /// closed
    #[arg(long, conflicts_with_all = ["data_dir", "salvage"])]
    temporary: bool,
    /// Set by `warren demo`.
    #[arg(skip)]
    pub(crate) demo: Option<Demo>,
    /// Values that were set through the control socket. They win over all others.
    #[arg(skip)]
    pub(crate) overrides: Vec<Overlay>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demo {
    Healthy,
    Incident,
}

/// Options of `warren demo`.
#[derive(Args)]
pub(crate) struct DemoArgs {
    /// Address and port for AMQP clients [default: 127.0.0.1:5672, or a free port if that is in use]
    #[arg(long, value_name = "HOST:PORT")]
    bind: Option<String>,
    /// Address and port of the web UI [default: 127.0.0.1:15672, or a free port if that is in use]
    #[arg(long, value_name = "HOST:PORT")]
    management_bind: Option<String>,
    /// Simulate three faulty clients, which you can diagnose with `warren doctor` and the web UI
    #[arg(long)]
    incident: bool,
}

impl From<DemoArgs> for ServerArgs {
    fn from(demo: DemoArgs) -> Self {
        // The images set this: a published port does not reach the loopback address of its container.
        let host = variable("WARREN_DEMO_HOST");
        let if_free = |port: u16| {
            let address = format!("{}:{port}", host.as_deref().unwrap_or("127.0.0.1"));
            std::net::TcpListener::bind(&address).is_ok().then_some(address)
        };
        Self {
            bind: demo.bind.or_else(|| if_free(5672)),
            management_bind: demo.management_bind.or_else(|| if_free(15672)),
            temporary: true,
            demo: Some(if demo.incident { Demo::Incident } else { Demo::Healthy }),
            ..Self::default()
        }
    }
}

fn log_format(text: &str) -> Result<String, &'static str> {
    matches!(text, "text" | "json").then(|| text.to_owned()).ok_or("\"text\" or \"json\"")
}

/// Subcommands of `warren config`.
#[derive(Subcommand)]
pub(crate) enum ConfigCommand {
    /// Checks a configuration file, the environment variables that override it, and its certificates
    Check {
        /// Configuration file; without it, the defaults are checked
        file: Option<PathBuf>,
    },
    /// Shows the effective settings without secrets
    Show {
        /// Configuration file; without it, the defaults are shown
        file: Option<PathBuf>,
    },
    /// Prints the JSON schema of warren.toml, for completion and validation in editors
    #[command(after_help = "Examples:\n  warren config schema > warren.schema.json")]
    Schema,
    /// Translates RabbitMQ's configuration and prints it as warren.toml, with ignored keys as comments
    #[command(
        after_help = "Examples:\n  warren config from-rabbitmq /etc/rabbitmq/rabbitmq.conf > warren.toml\n  \
        warren config from-rabbitmq rabbitmq.conf conf.d/*.conf"
    )]
    FromRabbitmq {
        /// Files in the format of rabbitmq.conf; later files override earlier ones
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
    },
}

/// Runs `warren config` and returns its output.
pub(crate) fn run_config_command(command: &ConfigCommand) -> Result<String, String> {
    match command {
        ConfigCommand::Check { file } => {
            load_certificates(&for_file(file.as_deref())?, file.as_deref())?;
            Ok(match file {
                Some(file) => format!("configuration {} is valid", file.display()),
                None => "the default configuration is valid".to_owned(),
            })
        }
        ConfigCommand::Show { file } => {
            Ok(read(file.as_deref(), Vec::new(), Vec::new())?.1.to_toml().trim_end().to_owned())
        }
        ConfigCommand::Schema => Ok(format!("{:#}", warren_config::json_schema())),
        ConfigCommand::FromRabbitmq { files } => rabbitmq::translate_to_toml(files),
    }
}

/// Returns the configuration of `warren server`.
pub(crate) fn for_server(server: &ServerArgs) -> Result<(Config, EffectiveConfig), String> {
    let overlay = |option: &str, key: &str, value: Option<String>| {
        Some(Overlay { setting: option.to_owned(), key: key.to_owned(), value: value? })
    };
    let http = |table: &str, bind: &Option<String>| {
        let (key, value) = match bind.as_deref()? {
            "off" => ("enabled", "false"),
            address => ("bind", address),
        };
        overlay(&format!("--{table}-bind"), &format!("{table}.{key}"), Some(value.to_owned()))
    };
    let options = [
        overlay("--data-dir", "node.data_dir", server.data_dir.as_ref().map(|dir| dir.display().to_string())),
        overlay("--bind", "listener.bind", server.bind.clone()),
        http("management", &server.management_bind),
        http("metrics", &server.metrics_bind),
        overlay("--log", "logging.filter", server.log.clone()),
        overlay("--log-format", "logging.format", server.log_format.clone()),
        // In a container, visitors of the demo do not come from loopback, and `guest` would be refused.
        overlay("warren demo", "security.loopback_users", server.demo.map(|_| "[]".to_owned())),
    ];
    let translated = if server.acts_as_rabbitmq { rabbitmq::overlays()? } else { Vec::new() };
    let options: Vec<_> = options.into_iter().flatten().chain(server.overrides.clone()).collect();
    let (config, effective) = read(server.config.as_deref(), translated.clone(), options.clone())?;
    if !server.temporary {
        return Ok((config, effective));
    }
    let (mut config, effective) =
        read(server.config.as_deref(), translated, temporary::overlays(&config, options)?)?;
    config.node.is_temporary = true;
    Ok((config, effective))
}

/// Loads the TLS certificates of a configuration, if any. Errors name the configuration file.
pub(crate) fn load_certificates(config: &Config, file: Option<&Path>) -> Result<Option<Arc<Tls>>, String> {
    let loaded = config.tls.as_ref().map(Tls::load).transpose();
    loaded.map_err(|problem| match file {
        Some(file) => format!("{}: {problem}", file.display()),
        None => problem,
    })
}

/// Returns the configuration in a file, overridden by the environment.
pub(crate) fn for_file(file: Option<&Path>) -> Result<Config, String> {
    Ok(read(file, Vec::new(), Vec::new())?.0)
}

/// Later sources win: the file, settings that were translated from RabbitMQ's, the environment, options.
fn read(
    file: Option<&Path>,
    translated: Vec<Overlay>,
    options: Vec<Overlay>,
) -> Result<(Config, EffectiveConfig), String> {
    let texts = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let overlays = [translated, Overlay::from_environment(texts), options].concat();
    Config::load_with_overlays(file, &overlays).map_err(|error| match file {
        Some(file) if may_be_for_rabbitmq(file) => format!(
            "{error}. If this file was written for RabbitMQ, convert it first: \
             'warren config from-rabbitmq FILE' prints it in Warren's format"
        ),
        _ => error.to_string(),
    })
}

/// Returns whether a file has RabbitMQ's syntax, and is neither named like a configuration of Warren nor valid as one.
/// The syntax alone does not tell the formats apart: RabbitMQ's `listeners.tcp.default = 5672` is valid TOML too.
fn may_be_for_rabbitmq(file: &Path) -> bool {
    let is_toml = file.extension().is_some_and(|extension| extension == "toml");
    !is_toml && rabbitmq::can_parse(file) && Config::load(Some(file)).is_err()
}
