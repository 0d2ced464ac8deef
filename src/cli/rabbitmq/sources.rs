//! Collects the settings of `rabbitmq-server` from RabbitMQ's files and environment variables.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::conf::{Entries, read_text};
use super::env_file::{self, EnvFile};
use super::harmless::is_harmless_plugin;
use super::{data_dir, erlang_settings, expected_files, node_name, plugins};
use crate::cli::access::variable;
use crate::process::load_definitions::files_in;

/// Variables that stand for one key. Those for TLS are from images before RabbitMQ 3.9; Testcontainers sets them.
const VARIABLES: [(&str, &str); 14] = [
    ("RABBITMQ_QUORUM_DIR", "raft.data_dir"),
    ("RABBITMQ_STREAM_DIR", "stream.data_dir"),
    ("RABBITMQ_DEFAULT_USER", "default_user"),
    ("RABBITMQ_DEFAULT_PASS", "default_pass"),
    ("RABBITMQ_DEFAULT_VHOST", "default_vhost"),
    ("RABBITMQ_SSL_CERTFILE", "ssl_options.certfile"),
    ("RABBITMQ_SSL_KEYFILE", "ssl_options.keyfile"),
    ("RABBITMQ_SSL_CACERTFILE", "ssl_options.cacertfile"),
    ("RABBITMQ_SSL_VERIFY", "ssl_options.verify"),
    ("RABBITMQ_SSL_FAIL_IF_NO_PEER_CERT", "ssl_options.fail_if_no_peer_cert"),
    ("RABBITMQ_MANAGEMENT_SSL_CERTFILE", "management.ssl.certfile"),
    ("RABBITMQ_MANAGEMENT_SSL_KEYFILE", "management.ssl.keyfile"),
    ("RABBITMQ_MANAGEMENT_SSL_VERIFY", "management.ssl.verify"),
    ("RABBITMQ_MANAGEMENT_SSL_FAIL_IF_NO_PEER_CERT", "management.ssl.fail_if_no_peer_cert"),
];

/// Keys that a variable implies unless they are set, with their values.
const IMPLIED: [(&str, &str, &str); 4] = [
    ("RABBITMQ_SSL_CERTFILE", "listeners.ssl.default", "5671"),
    ("RABBITMQ_SSL_CACERTFILE", "ssl_options.verify", "verify_peer"),
    ("RABBITMQ_SSL_CACERTFILE", "ssl_options.fail_if_no_peer_cert", "true"),
    ("RABBITMQ_MANAGEMENT_SSL_CERTFILE", "management.ssl.port", "15671"),
];

/// Variables that name a file with the value of a key. Without them the login would be `guest`.
const FILE_VARIABLES: [(&str, &str); 2] =
    [("RABBITMQ_DEFAULT_USER_FILE", "default_user"), ("RABBITMQ_DEFAULT_PASS_FILE", "default_pass")];

/// Variables with arguments for Erlang, in the order of their arguments on the command line.
const ARGUMENT_VARIABLES: [&str; 6] = [
    "ERL_AFLAGS",
    "RABBITMQ_SERVER_ERL_ARGS",
    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
    "RABBITMQ_SERVER_START_ARGS",
    "ERL_FLAGS",
    "ERL_ZFLAGS",
];

/// Everything that is configured for RabbitMQ.
pub(super) struct Sources {
    pub(super) entries: Entries,
    /// Variables and files that have no effect.
    pub(super) ignored: Vec<String>,
    /// Names of the enabled plugins.
    pub(super) plugins: Vec<String>,
    env_file: EnvFile,
}

impl Sources {
    /// Reads `rabbitmq.conf`, `conf.d` and the variables, in this order.
    pub(super) fn read() -> Result<Self, String> {
        let (ignored, env_file) = (variable_names(), EnvFile::read()?);
        let mut sources = Self { entries: Entries::default(), ignored, plugins: Vec::new(), env_file };
        // Other modules use these. The image itself sets the last one, for Dockerfiles that download plugins.
        for name in data_dir::VARIABLES.into_iter().chain([env_file::VARIABLE, "RABBITMQ_HOME"]) {
            sources.take_variable(name)?;
        }
        // Data and logins do not depend on these variables, so a value that only a shell could compute is ignored.
        for name in expected_files::VARIABLES.into_iter().chain([node_name::VARIABLE]) {
            if sources.take_variable(name).is_err() {
                sources.ignored.push(format!("{name} in rabbitmq-env.conf"));
            }
        }
        sources.entries.add_variable("the default of the image", "loopback_users.guest", "false");
        sources.read_files()?;
        sources.read_variables()?;
        sources.close_ports_without_plugin();
        sources.open_ports_of_protocols();
        sources.ignored.extend(sources.env_file.ignored());
        Ok(sources)
    }

    /// Returns the value of a variable, which then does not count as ignored.
    fn take_variable(&mut self, name: &str) -> Result<Option<String>, String> {
        self.ignored.retain(|other| other != name);
        self.env_file.take(name)
    }

    fn read_files(&mut self) -> Result<(), String> {
        let folder = system_path("etc/rabbitmq");
        let named = self.take_variable("RABBITMQ_CONFIG_FILE")?;
        let main = named.as_ref().map_or_else(|| folder.join("rabbitmq"), PathBuf::from);
        let mut is_found = false;
        // The name may lack its extension, and then files of both formats may exist.
        for file in ["", ".config", ".conf"].map(|end| PathBuf::from(format!("{}{end}", main.display()))) {
            if !is_file(&file)? {
                continue;
            }
            is_found = true;
            self.entries.add_file(&file)?;
        }
        let missing = named.filter(|_| !is_found);
        self.ignored.extend(missing.map(|name| format!("RABBITMQ_CONFIG_FILE ({name} is not a file)")));
        let find = |named: Option<String>, name: &str| {
            let beside = Some(main.with_file_name(name)).filter(|path| path.exists());
            named.map(PathBuf::from).or(beside).unwrap_or_else(|| folder.join(name))
        };
        let additional = find(self.take_variable("RABBITMQ_CONFIG_FILES")?, "conf.d");
        for file in additional_files(&additional)? {
            self.entries.add_file(&file)?;
        }
        let advanced = find(self.take_variable("RABBITMQ_ADVANCED_CONFIG_FILE")?, "advanced.config");
        if is_file(&advanced)? {
            self.entries.add_file(&advanced)?;
        }
        for name in plugins::VARIABLES {
            self.take_variable(name)?;
        }
        self.plugins = plugins::read_list()?.1;
        // A plugin can change messages or their routes without a request, so an unknown plugin counts as a setting.
        for plugin in
            self.plugins.iter().filter(|name| !plugins::is_built_in(name) && !is_harmless_plugin(name))
        {
            self.entries.add(plugin, "true", "enabled_plugins");
        }
        Ok(())
    }

    /// Closes the HTTP port of a plugin that is neither enabled nor configured. Test runners start several brokers without
    /// plugins, and choose only the port for AMQP.
    fn close_ports_without_plugin(&mut self) {
        for (plugin, variable_prefix) in
            plugins::HTTP_PLUGINS.into_iter().zip(["WARREN_MANAGEMENT__", "WARREN_METRICS__"])
        {
            let (part, is_enabled) =
                (plugin.trim_start_matches("rabbitmq_"), plugins::opens_port(&self.plugins, plugin));
            let has_variable =
                std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with(variable_prefix));
            if !is_enabled && !has_variable && self.entries.below(part).next().is_none() {
                self.entries.add_variable("enabled_plugins", &format!("{part}.enabled"), "false");
            }
        }
    }

    /// Gives each enabled protocol its usual port unless it has another. The settings of the others have no effect.
    fn open_ports_of_protocols(&mut self) {
        for (plugin, port) in plugins::PROTOCOL_PLUGINS {
            let part = plugin.trim_start_matches("rabbitmq_");
            let key = format!("{part}.{}", if part.starts_with("web_") { "port" } else { "listeners.tcp" });
            if !plugins::opens_port(&self.plugins, plugin) {
                self.ignored.extend(self.entries.below(part).map(|entry| entry.name().to_owned()));
                self.entries.remove_below(part);
            } else if self.entries.below(&key).next().is_none() {
                self.entries.add_variable("enabled_plugins", &key, &port.to_string());
            }
        }
    }

    fn read_variables(&mut self) -> Result<(), String> {
        for name in ARGUMENT_VARIABLES {
            let Some(arguments) = self.take_variable(name)? else { continue };
            let has_harmless = erlang_settings::add_arguments(&mut self.entries, name, &arguments)?;
            self.ignored.extend(has_harmless.then(|| format!("parts of {name}")));
        }
        if self.env_file.peek("RABBITMQ_LOGS").is_some_and(|output| output.starts_with("exchange:")) {
            self.take_variable("RABBITMQ_LOGS")?;
            self.entries.add_variable("RABBITMQ_LOGS", "log.exchange", "true");
        }
        if let Some(number) = self.env_file.first_shell_line {
            self.entries.add(env_file::NAME, "", &format!("line {number}"));
        }
        let mut given = Vec::new();
        for (name, key) in VARIABLES {
            if let Some(value) = self.take_variable(name)? {
                self.entries.add_variable(name, key, &value);
                given.push(name);
            }
        }
        for (name, key, value) in IMPLIED {
            if given.contains(&name) && self.entries.get(key).is_none() {
                self.entries.add_variable(name, key, value);
            }
        }
        for (name, key) in FILE_VARIABLES {
            let Some(file) = self.take_variable(name)? else { continue };
            let text = read_text(Path::new(&file)).map_err(|error| format!("{name}: {error}"))?;
            self.entries.add_variable(name, key, text.trim_end_matches(['\r', '\n']));
        }
        let (host, port) =
            (self.take_variable("RABBITMQ_NODE_IP_ADDRESS")?, self.take_variable("RABBITMQ_NODE_PORT")?);
        if host.is_some() || port.is_some() {
            let name = if port.is_some() { "RABBITMQ_NODE_PORT" } else { "RABBITMQ_NODE_IP_ADDRESS" };
            let address =
                format!("{}:{}", host.as_deref().unwrap_or("0.0.0.0"), port.as_deref().unwrap_or("5672"));
            self.entries.remove_below("listeners.tcp");
            self.entries.add_variable(name, "listeners.tcp.default", &address);
        }
        Ok(())
    }
}

/// Returns the names of all variables for RabbitMQ that are set.
pub(super) fn variable_names() -> Vec<String> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let mut names: Vec<_> = names.filter(|name| name.starts_with("RABBITMQ_")).collect();
    names.sort();
    names
}

/// Returns one of RabbitMQ's fixed paths. As in RabbitMQ, the variable `SYS_PREFIX` moves all of them.
pub(super) fn system_path(path: &str) -> PathBuf {
    Path::new(variable("SYS_PREFIX").as_deref().unwrap_or("/")).join(path)
}

/// Returns whether a file exists.
///
/// # Errors
/// If its folder is closed. The server reads its settings as root, and again as the user 999. If a closed folder counted
/// as empty, it would then start with the defaults, which admit `guest` from anywhere.
pub(super) fn is_file(path: &Path) -> Result<bool, String> {
    match path.metadata() {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(format!(
            "cannot read {}: {error}. Give the user {} access to its parent directories",
            path.display(),
            rustix::process::geteuid().as_raw()
        )),
        found => Ok(found.is_ok_and(|found| found.is_file())),
    }
}

/// Returns the files `*.conf` of a folder, or the files that match a path with one `*` in its last part.
///
/// # Errors
/// For other wildcards. Without the files that they match, the server would start with the login `guest`.
pub(super) fn additional_files(path: &Path) -> Result<Vec<PathBuf>, String> {
    let path = if path.is_dir() { path.join("*.conf") } else { path.to_owned() };
    let name_of = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let (pattern, text) = (name_of(&path), path.to_string_lossy());
    if !path.exists()
        && (text.contains(['?', '[', '{']) || text.matches('*').count() > usize::from(pattern.contains('*')))
    {
        return Err(format!(
            "cannot expand {text}: the only wildcard that Warren supports is one * in the file name"
        ));
    }
    let (Some(folder), Some((start, end))) = (path.parent(), pattern.split_once('*')) else {
        return Ok(Vec::from_iter(is_file(&path)?.then_some(path)));
    };
    let mut files = files_in(folder).map_err(|error| format!("cannot read {}: {error}", folder.display()))?;
    files.retain(|file| name_of(file).strip_prefix(start).is_some_and(|rest| rest.ends_with(end)));
    Ok(files)
}
