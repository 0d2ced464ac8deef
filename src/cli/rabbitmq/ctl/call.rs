//! A command with its arguments, and its requests to the node.

use std::cell::Cell;
use std::collections::HashMap;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use warren_broker::shovel::hide_passwords;

use super::super::node_name;
use super::arguments::{Arguments, CommandOptions, Formatter};
use super::{Command, DataDir, EXIT_UNAVAILABLE, EXIT_USAGE, Outcome};
use crate::cli::access::Target;
use crate::cli::error::CliError;
use crate::cli::http::{ApiClient, encode_segment};
use crate::cli::output::{field_text, items, print_line};
use crate::cli::terminal::Line;

/// Time for which a request waits for its response, unless `--timeout` is given.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Call<'a> {
    command: &'static Command,
    arguments: &'a Arguments,
    data_dir: DataDir,
    is_announced: Cell<bool>,
}

impl<'a> Call<'a> {
    pub(super) fn new(command: &'static Command, arguments: &'a Arguments) -> Self {
        Self { command, arguments, data_dir: DataDir::find(), is_announced: Cell::new(false) }
    }

    pub(super) fn arguments(&self) -> &'a Arguments {
        self.arguments
    }

    pub(super) fn options(&self) -> &'a CommandOptions {
        &self.arguments.options
    }

    /// Returns the arguments from the one with this name in the usage on.
    pub(super) fn rest(&self, name: &str) -> &'a [String] {
        let at = self.command.parameters().position(|it| it.trim_matches(['[', '.', ']']) == name);
        at.and_then(|at| self.arguments.words.get(at + 1..)).unwrap_or_default()
    }

    pub(super) fn optional(&self, name: &str) -> Option<&'a str> {
        self.rest(name).first().map(String::as_str)
    }

    pub(super) fn value(&self, name: &str) -> &'a str {
        self.optional(name).unwrap_or_default()
    }

    pub(super) fn usage_error(&self) -> CliError {
        CliError::new(EXIT_USAGE, format!("use: {}", self.command.usage))
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.data_dir.path()
    }

    pub(super) fn json(&self, name: &str) -> Result<Value, CliError> {
        // RabbitMQ prints its first line before it reads the JSON.
        self.announce(self.command.banner);
        let invalid =
            |error| CliError::new(EXIT_UNAVAILABLE, format!("Could not parse JSON document: {error}"));
        serde_json::from_str(self.value(name)).map_err(invalid)
    }

    /// Replaces each `{NAME}` by the argument with that name, and `{vhost}`, `{priority}`, `{timeout}` and `{node}` by
    /// their values for this command. `{NAME...}` becomes that argument and those after it.
    pub(super) fn text(&self, template: &str) -> String {
        self.expand(template, str::to_owned)
    }

    /// Like [`Self::text`], for a path of the API.
    pub(super) fn path(&self, template: &str) -> String {
        self.expand(template, encode_segment)
    }

    fn expand(&self, mut template: &str, encode: fn(&str) -> String) -> String {
        let mut expanded = String::new();
        while let Some((before, rest)) = template.split_once('{')
            && let Some((name, after)) = rest.split_once('}')
        {
            let value = match name {
                "vhost" => {
                    self.optional("VHOST").or(self.arguments.vhost.as_deref()).unwrap_or("/").to_owned()
                }
                "priority" => self.options().priority.to_string(),
                "timeout" => self.timeout().as_secs().to_string(),
                // Without a node, the command fails with its own request.
                "node" => self.node_name().unwrap_or_default(),
                _ => name
                    .strip_suffix("...")
                    .map_or_else(|| self.value(name).to_owned(), |it| self.rest(it).join(", ")),
            };
            expanded = expanded + before + &encode(&value);
            template = after;
        }
        expanded + template
    }

    pub(super) fn node_name(&self) -> Result<String, CliError> {
        Ok(field_text(&self.silent_client(self.timeout()).get("overview?columns=node")?, "node"))
    }

    /// Prints `template` as the banner, unless one has been printed already or the options suppress it.
    pub(super) fn announce(&self, template: &str) {
        if !self.is_announced.replace(true) && self.arguments.has_banner() {
            template.lines().for_each(|line| print_line(&self.text(line)));
        }
    }

    /// Prints a line that `--quiet` leaves out.
    pub(super) fn remark(&self, line: &str) {
        if self.arguments.has_banner() {
            print_line(line);
        }
    }

    /// Prints what a command has done.
    pub(super) fn print_message(&self, message: &str) {
        match self.arguments.formatter() {
            Formatter::Json => Line::json(&json!({"message": message})).print(),
            _ => print_line(message),
        }
    }

    /// In RabbitMQ, `-n` reaches any node. A script that means another one must neither change this node nor take its health
    /// for that of the other. Without a node, the command itself fails or waits.
    pub(super) fn require_own_node(&self) -> Outcome {
        let Some(name) = self.arguments.node.as_ref().filter(|_| !self.is_node_absent()) else {
            return Ok(());
        };
        let own = self.node_name()?;
        if node_name::means(name, &own) {
            return Ok(());
        }
        let text = format!(
            "{name} is not the node on this machine, which is {own}; run the command on that node's \
             machine, or omit -n"
        );
        Err(CliError::new(EXIT_UNAVAILABLE, text))
    }

    /// Returns whether the control socket is certainly closed, and not just forbidden or slow.
    pub(super) fn is_node_absent(&self) -> bool {
        let connected = UnixStream::connect(warren_server::control_socket_path(self.data_dir.path()));
        connected
            .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
    }

    /// Prints the result of a command that is no table.
    pub(super) fn print_value(&self, value: &str) {
        match self.arguments.formatter() {
            Formatter::Json => {
                Line::json(&json!({"node": self.text("{node}"), "result": "ok", "value": value})).print();
            }
            _ => print_line(value),
        }
    }

    fn timeout(&self) -> Duration {
        self.arguments.timeout.unwrap_or(REQUEST_TIMEOUT)
    }

    pub(super) fn client(&self) -> ApiClient {
        self.client_with_timeout(self.timeout())
    }

    pub(super) fn client_with_timeout(&self, timeout: Duration) -> ApiClient {
        self.announce(self.command.banner);
        self.silent_client(timeout)
    }

    fn silent_client(&self, timeout: Duration) -> ApiClient {
        ApiClient::with_timeout(Target::local(self.data_dir.path()), timeout)
    }

    pub(super) fn get(&self, path: &str) -> Result<Value, CliError> {
        self.client().get(&self.path(path))
    }

    /// Puts the passwords into the shovels and upstreams among these parameters. Ansible compares them with its own, and an export is a
    /// backup only with them. A parameter that names no vhost belongs to that of the command.
    pub(super) fn reveal_passwords(&self, parameters: &mut Value) -> Outcome {
        let (shovels, own_vhost) = (self.get("local/shovels")?, json!(self.text("{vhost}")));
        let key = |it: &Value| {
            json!([it["component"], it.get("vhost").unwrap_or(&own_vhost), it["name"]]).to_string()
        };
        let by_key: HashMap<_, _> = items(&shovels).iter().map(|shovel| (key(shovel), shovel)).collect();
        for parameter in parameters.as_array_mut().into_iter().flatten() {
            // A shovel that has changed between the two requests keeps its first value, which matches the rest of the list.
            if let Some(shovel) = by_key.get(&key(parameter))
                && hide_passwords(&shovel["value"].to_string()) == parameter["value"]
            {
                parameter["value"] = shovel["value"].clone();
            }
        }
        Ok(())
    }

    pub(super) fn exists(&self, path: &str) -> Result<bool, CliError> {
        match self.get(path) {
            Err(error) if error.code == CliError::NOT_FOUND => Ok(false),
            found => found.map(|_| true),
        }
    }

    pub(super) fn send(&self, method: &str, path: &str, body: &Value) -> Outcome {
        self.client().call(method, &self.path(path), Some(body).filter(|body| !body.is_null())).map(drop)
    }

    pub(super) fn put(&self, path: &str, body: &Value) -> Outcome {
        self.send("PUT", path, body)
    }

    pub(super) fn delete(&self, path: &str) -> Outcome {
        self.send("DELETE", path, &Value::Null)
    }

    /// Returns the argument `PASSWORD`, or else the first line of standard input.
    pub(super) fn password(&self) -> Result<String, CliError> {
        if let Some(password) = self.optional("PASSWORD") {
            return Ok(password.to_owned());
        }
        // An empty variable in a script must not remove the password of a user.
        let missing = || {
            CliError::new(EXIT_USAGE, "no password was given, neither as an argument nor on standard input")
        };
        Some(crate::cli::declare::read_password()?)
            .filter(|password| !password.is_empty())
            .ok_or_else(missing)
    }
}
