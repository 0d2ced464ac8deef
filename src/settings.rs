//! The configuration of this process. Options override environment variables, which override the file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, Subcommand};
use warren::config::{Config, EffectiveConfig, Overlay};
use warren::node::Tls;

/// Options of `warren server`. They override the configuration file.
#[derive(Args)]
pub(crate) struct ServerArgs {
    /// Directory for all persistent data [default: ./data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address and port for AMQP clients [default: 0.0.0.0:5672]
    #[arg(long, value_name = "ADDR:PORT")]
    bind: Option<SocketAddr>,
    /// Address and port of the HTTP API and the web UI, or off [default: 0.0.0.0:15672]
    #[arg(long, value_name = "ADDR:PORT|off", value_parser = address_or_off)]
    management_bind: Option<String>,
    /// Address and port of the Prometheus metrics, or off [default: 0.0.0.0:15692]
    #[arg(long, value_name = "ADDR:PORT|off", value_parser = address_or_off)]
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
    /// Start although data is damaged: skip and report damaged log records, and accept a missing log/ or
    /// cold/ directory. `warren check` says beforehand what is lost
    #[arg(long)]
    pub(crate) salvage: bool,
}

fn address_or_off(text: &str) -> Result<String, &'static str> {
    if text == "off" {
        return Ok(text.to_owned());
    }
    let address: SocketAddr = text.parse().map_err(|_| "expected an IP address and a port, or off")?;
    Ok(address.to_string())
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
}

/// Runs `warren config` and returns its output.
pub(crate) fn run_config_command(command: &ConfigCommand) -> Result<String, String> {
    match command {
        ConfigCommand::Check { file } => {
            load_certificates(&for_file(file.as_deref())?, file.as_deref())?;
            let name =
                file.as_ref().map_or_else(|| "the defaults".to_owned(), |file| file.display().to_string());
            Ok(format!("configuration {name} is valid"))
        }
        ConfigCommand::Show { file } => {
            Ok(read(file.as_deref(), Vec::new())?.1.to_toml().trim_end().to_owned())
        }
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
        overlay("--bind", "listener.bind", server.bind.map(|bind| bind.to_string())),
        http("management", &server.management_bind),
        http("metrics", &server.metrics_bind),
        overlay("--log", "logging.filter", server.log.clone()),
        overlay("--log-format", "logging.format", server.log_format.clone()),
    ];
    read(server.config.as_deref(), options.into_iter().flatten().collect())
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
    Ok(read(file, Vec::new())?.0)
}

fn read(file: Option<&Path>, options: Vec<Overlay>) -> Result<(Config, EffectiveConfig), String> {
    let texts = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let overlays: Vec<_> = Overlay::from_environment(texts).into_iter().chain(options).collect();
    Config::load_with_overlays(file, &overlays).map_err(|error| error.to_string())
}
