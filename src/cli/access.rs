//! The options that all commands share: node, login and output format. Options override environment
//! variables, which override the file of a context. `login` decides which credentials an address gets.

use std::fmt::Display;
use std::io::IsTerminal;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use ureq::tls::{Certificate, PemItem, parse_pem};
use warren_config::Config;
use warren_server::control_socket_path;

use super::contexts::Context;
use super::error::CliError;
use super::http::{ApiClient, encode_segment};
use super::login::{self, Source};
use super::rabbitmq;
use super::terminal::print_question;
use crate::process::settings;

const PACKAGED_CONFIG: &str = "/etc/warren/warren.toml";

/// Options that all commands share. No other argument may have the same field name, because clap identifies
/// arguments by field name.
#[derive(Args, Debug)]
#[command(next_help_heading = "Node and output")]
pub(crate) struct Access {
    /// Use the address and credentials stored with `warren context add` [env: WARREN_CONTEXT]
    #[arg(long = "context", global = true, value_name = "NAME", conflicts_with_all = ["data_dir", "config_file"])]
    context_name: Option<String>,
    /// HTTP address of the node [env: WARREN_NODE] [default: the installed node, or http://127.0.0.1:15672]
    #[arg(long = "node", global = true, value_name = "URL")]
    node_url: Option<String>,
    /// Data directory of a node on this machine; replaces --node and needs no login
    #[arg(long, global = true, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Like --data-dir, but reads the data directory from this configuration file
    #[arg(long = "config", global = true, value_name = "FILE")]
    config_file: Option<PathBuf>,
    /// User name [env: WARREN_USER] [default: guest]
    #[arg(long = "user", short = 'u', global = true, value_name = "NAME")]
    as_user: Option<String>,
    /// Password; the environment variable or a context is safer [env: WARREN_PASSWORD] [default: guest]
    #[arg(long = "password", short = 'p', global = true, value_name = "PASSWORD")]
    as_password: Option<String>,
    /// OAuth 2.0 token, used instead of user and password [env: WARREN_TOKEN]
    #[arg(long = "token", global = true, value_name = "TOKEN")]
    as_token: Option<String>,
    /// Send the password or token from the environment, a context or cli.toml even if it was stored for a
    /// different address
    #[arg(long, global = true)]
    send_stored_login: bool,
    /// PEM file with the CA certificate of an https:// node; used instead of the public CAs [env: WARREN_CA_CERT]
    #[arg(long = "ca-cert", global = true, value_name = "FILE")]
    ca_cert_file: Option<String>,
    /// Output format
    #[arg(long, short = 'o', global = true, value_enum, default_value = "text")]
    pub(crate) output: Output,
    /// Do not ask for confirmation
    #[arg(long, short = 'y', global = true)]
    yes: bool,
}

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text; tables are fitted to the terminal
    Text,
    /// JSON
    Json,
    /// One line per object with tab-separated columns
    Tsv,
}

/// The address of a node and the credentials to use.
pub(crate) struct Target {
    /// The URL, or the path of the socket.
    pub(crate) node: String,
    /// The control socket of a node on this machine. It needs no credentials.
    pub(crate) socket: Option<PathBuf>,
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) token: Option<String>,
    /// Trusted certificate authorities; `None` means the public ones.
    pub(crate) authorities: Option<Vec<Certificate<'static>>>,
}

impl Target {
    /// Returns the control socket of the node with this data directory.
    pub(crate) fn local(data_dir: &Path) -> Self {
        Self::of_socket(control_socket_path(data_dir))
    }

    fn of_socket(socket: PathBuf) -> Self {
        let (node, user, password) = (socket.display().to_string(), String::new(), String::new());
        Self { node, socket: Some(socket), user, password, token: None, authorities: None }
    }
}

/// Options of commands for objects in one virtual host.
#[derive(Args, Debug)]
pub(crate) struct VhostAccess {
    /// Virtual host
    #[arg(long, short = 'V', global = true, value_name = "VHOST", default_value = "/")]
    pub(crate) vhost: String,
    #[command(flatten)]
    pub(crate) access: Access,
}

/// A command with subcommands for objects in one virtual host.
#[derive(Args, Debug)]
pub(crate) struct VhostCommand<C: Subcommand> {
    #[command(subcommand)]
    pub(crate) command: C,
    #[command(flatten)]
    pub(crate) scope: VhostAccess,
}

impl VhostAccess {
    /// Returns the API path of an object. `kind` is `queues` or `exchanges`.
    pub(crate) fn path(&self, kind: &str, name: &str) -> String {
        format!("{kind}/{}/{}", encode_segment(&self.vhost), encode_segment(name))
    }

    /// Returns the API path of an exchange. That of the default exchange needs a name.
    pub(crate) fn exchange_path(&self, name: &str) -> String {
        self.path("exchanges", if name.is_empty() { "amq.default" } else { name })
    }

    /// Names an object of the virtual host for the user.
    pub(crate) fn describe(&self, kind: &str, name: &str) -> String {
        format!("{kind} '{name}' in vhost '{}'", self.vhost)
    }

    /// Names the object in an error if it was not found.
    pub(crate) fn missing(&self, object: &str, mut error: CliError) -> CliError {
        if error.code == CliError::NOT_FOUND {
            error.text = format!("no {object} in vhost '{}'", self.vhost);
        }
        error
    }
}

impl Access {
    pub(crate) fn client(&self) -> Result<ApiClient, CliError> {
        self.target().map(ApiClient::new)
    }

    /// Asks for confirmation if standard input is a terminal.
    pub(crate) fn confirm(&self, what: &str) -> Result<(), CliError> {
        if self.yes || !std::io::stdin().is_terminal() {
            return Ok(());
        }
        print_question(&format!("Really {what}? [y/N] "));
        let mut line = String::new();
        let read = std::io::stdin().read_line(&mut line);
        if read.is_ok() && ["y", "yes"].contains(&line.trim().to_ascii_lowercase().as_str()) {
            return Ok(());
        }
        Err(CliError::usage("cancelled; use --yes to skip this question"))
    }

    /// Returns the configuration of the node on this machine.
    pub(super) fn node_config(&self) -> Result<Config, CliError> {
        let mut config = settings::for_file(self.config_file.as_deref()).map_err(CliError::usage)?;
        if let Some(data_dir) = &self.data_dir {
            config.node.data_dir.clone_from(data_dir);
        }
        Ok(config)
    }

    /// Returns the path of the control socket if the options select it.
    fn socket(&self) -> Result<Option<PathBuf>, CliError> {
        match (&self.node_url, &self.data_dir, &self.config_file) {
            (_, None, None) => Ok(None),
            (Some(_), ..) => Err(CliError::usage("--node cannot be combined with --data-dir or --config")),
            (None, Some(data_dir), _) => Ok(Some(control_socket_path(data_dir))),
            (None, None, Some(_)) => Ok(Some(control_socket_path(&self.node_config()?.node.data_dir))),
        }
    }

    /// Returns the node and the credentials. Options come first, then the environment, then the user's file.
    pub(crate) fn target(&self) -> Result<Target, CliError> {
        let Context { node, user, password, token, ca_cert } = Context::choose(self.context_name.as_deref())?;
        // A variable that is left from earlier work must neither send `--context test` to the production broker, nor the
        // password for that broker to the one for tests.
        let is_context_complete =
            (password.is_some() || token.is_some()) && variable("WARREN_NODE").is_none();
        let ignores_variables = self.context_name.is_some() || is_context_complete && Context::is_in_use();
        let variable = |name| variable(name).filter(|_| !ignores_variables);
        let ca_cert = self.ca_cert_file.clone().or_else(|| variable("WARREN_CA_CERT")).or(ca_cert);
        let authorities = ca_cert.as_deref().map(read_certificates).transpose()?;
        if let Some(path) = self.socket()? {
            return Ok(Target { authorities, ..Target::of_socket(path) });
        }
        let file = Source { node, user, password, token };
        let [node, user, password, token] =
            ["WARREN_NODE", "WARREN_USER", "WARREN_PASSWORD", "WARREN_TOKEN"].map(variable);
        let environment = Source { node, user, password, token };
        let [node, user, password, token] =
            [&self.node_url, &self.as_user, &self.as_password, &self.as_token].map(Clone::clone);
        let options = Source { node, user, password, token };
        if [&options, &environment, &file].into_iter().all(Source::is_empty)
            && let Some(socket) = installed_socket()
        {
            return Ok(Target::of_socket(socket));
        }
        let target = login::choose(&options, &environment, &file, self.send_stored_login)?;
        Ok(Target { authorities, ..target })
    }
}

/// Returns the control socket of the node that the package or one of the images runs on this machine, if this user may
/// open it. Such a node usually has no user `guest`, and may have no HTTP port.
fn installed_socket() -> Option<PathBuf> {
    let packaged = || Some(settings::for_file(Some(Path::new(PACKAGED_CONFIG))).ok()?.node.data_dir);
    let open = |data_dir: PathBuf| {
        Some(control_socket_path(&data_dir)).filter(|path| UnixStream::connect(path).is_ok())
    };
    open(rabbitmq::data_dir()).or_else(|| open(packaged()?))
}

fn read_certificates(file: &str) -> Result<Vec<Certificate<'static>>, CliError> {
    let failed = |reason: &dyn Display| CliError::usage(format!("--ca-cert {file}: {reason}"));
    let text = std::fs::read(file).map_err(|error| failed(&error))?;
    let mut certificates = Vec::new();
    for item in parse_pem(&text) {
        if let PemItem::Certificate(certificate) = item.map_err(|error| failed(&error))? {
            certificates.push(certificate);
        }
    }
    if certificates.is_empty() { Err(failed(&"no certificate in PEM format")) } else { Ok(certificates) }
}

/// Returns the value of an environment variable unless it is empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the directory for the user's files, usually `~/.config/warren`.
pub(super) fn config_dir() -> Option<PathBuf> {
    let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".config"));
    config.or_else(home).map(|config| config.join("warren"))
}
