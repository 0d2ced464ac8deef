//! The content of the image `warren:rabbitmq` in a temporary folder: links to the program with the names of RabbitMQ's
//! programs, `etc/rabbitmq` and `var/lib/rabbitmq`. It needs no container engine.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use super::broker::program;
use super::conn::Dial;
use super::http_api::HttpApi;
use super::program::{CommandOutput, output_of};
use super::wait::eventually;

/// The text for which Testcontainers waits.
pub(crate) const STARTUP_LINE: &str = "Server startup complete;";

const FREE_PORTS: &str = "listeners.tcp.default = 127.0.0.1:0\nmanagement.tcp.ip = 127.0.0.1\n\
                          management.tcp.port = 0\nprometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n";

pub(crate) struct Container {
    root: TempDir,
    variables: Vec<(String, String)>,
    server: Option<Child>,
}

impl Container {
    /// Returns a container that is not started, with free ports in `conf.d`.
    pub(crate) fn new() -> Self {
        let root = TempDir::with_prefix("warren-test-").expect("a temporary directory");
        // Started as root, the server continues as another user.
        fs::set_permissions(root.path(), Permissions::from_mode(0o755)).expect("our own directory");
        for name in
            ["rabbitmq-server", "rabbitmqctl", "rabbitmq-diagnostics", "rabbitmq-plugins", "rabbitmq-queues"]
        {
            symlink(program(), root.path().join(name)).expect("a link");
        }
        let container = Self { root, variables: Vec::new(), server: None };
        container.put("etc/rabbitmq/conf.d/00-ports.conf", FREE_PORTS);
        container
    }

    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    /// Writes a file that all users can read, and returns its complete path.
    pub(crate) fn put(&self, path: &str, text: &str) -> String {
        let file = self.path(path);
        fs::create_dir_all(file.parent().expect("a folder")).expect("a folder");
        fs::write(&file, text).expect("a file");
        for path in file.ancestors().take_while(|path| *path != self.root.path()) {
            fs::set_permissions(path, Permissions::from_mode(0o755)).expect("our own file");
        }
        file.display().to_string()
    }

    /// Sets an environment variable for all later programs.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    /// Returns the command for a program, with only the variables of the container.
    pub(crate) fn command(&self, name: &str) -> Command {
        self.with_variables(Command::new(self.path(name)))
    }

    /// Returns the command for a shell that finds the programs by their names.
    pub(crate) fn shell(&self) -> Command {
        let mut shell = self.with_variables(Command::new("sh"));
        shell.env("PATH", format!("{}:/usr/bin:/bin", self.root.path().display()));
        shell
    }

    pub(crate) fn with_variables(&self, mut command: Command) -> Command {
        let inherited = std::env::vars_os().map(|(name, _)| name);
        for name in inherited
            .filter(|name| ["RABBITMQ_", "WARREN_"].iter().any(|it| name.to_string_lossy().starts_with(it)))
        {
            command.env_remove(name);
        }
        command.env("SYS_PREFIX", self.root.path()).envs(self.variables.iter().cloned());
        command
    }

    /// Runs a program with arguments that are separated by spaces.
    pub(crate) fn run(&self, line: &str) -> CommandOutput {
        self.run_with_input(line, "")
    }

    pub(crate) fn run_with_input(&self, line: &str, input: &str) -> CommandOutput {
        let mut words = line.split(' ');
        output_of(self.command(words.next().expect("a program")).args(words), input)
    }

    /// Starts `rabbitmq-server` and waits until it has printed its addresses.
    pub(crate) fn start(&mut self) {
        self.start_with(self.command("rabbitmq-server"));
    }

    pub(crate) fn start_with(&mut self, command: Command) {
        assert!(self.try_start(command), "the server has ended");
    }

    /// Starts `rabbitmq-server`, expects it to fail, and returns its output.
    pub(crate) fn refusal(&mut self) -> String {
        assert!(!self.try_start(self.command("rabbitmq-server")), "the server has started");
        assert!(!self.server.take().expect("a server").wait().expect("its status").success());
        self.log()
    }

    fn try_start(&mut self, mut command: Command) -> bool {
        self.kill();
        let log = File::create(self.path("log")).expect("a log file");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a log file")).stderr(log);
        self.server = Some(command.spawn().expect("the server starts"));
        eventually("the server to start or end", || {
            let has_ended = self.server.as_mut()?.try_wait().expect("a child of ours").is_some();
            (has_ended || self.log().contains(" (AMQP 0-9-1)\n")).then_some(!has_ended)
        })
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut server) = self.server.take() {
            let _ = server.kill();
            let _ = server.wait();
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.server.as_ref().expect("a running server").id()
    }

    /// Returns standard output and standard error of the last start.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    /// Waits for a line of the log with this text, and returns all such lines.
    pub(crate) fn lines_with(&self, text: &str) -> Vec<String> {
        eventually(&format!("{text:?} in the log"), || {
            let lines: Vec<_> =
                self.log().lines().filter(|line| line.contains(text)).map(str::to_owned).collect();
            (!lines.is_empty()).then_some(lines)
        })
    }

    /// Returns the address of a listener, such as `HTTP, management`.
    pub(crate) fn address(&self, protocol: &str) -> String {
        let line = &self.lines_with(&format!(" ({protocol})"))[0];
        line.trim_start_matches("warren is listening on ").split(' ').next().expect("an address").to_owned()
    }

    pub(crate) fn dial(&self, user: &str, password: &str, vhost: &str) -> Dial {
        let (user, password, vhost) = (user.to_owned(), password.to_owned(), vhost.to_owned());
        Dial { user, password, vhost, ..Dial::to(&self.address("AMQP 0-9-1")) }
    }

    pub(crate) fn http(&self) -> HttpApi {
        HttpApi::at(&self.address("HTTP, management"))
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("the server's log:\n{}", self.log());
        }
    }
}
