//! Starts `warren server --temporary` for a test, with lapin or any other client. See `docs/guides/testing.md`.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A broker that ends and deletes its data when it is dropped, or when this process is killed.
#[derive(Debug)]
pub struct Broker {
    child: Child,
    /// The line of JSON that the broker has printed.
    addresses: String,
}

impl Broker {
    /// Starts the program that `WARREN_BIN` names, or else the `warren` in `PATH`.
    pub fn start() -> io::Result<Self> {
        Self::start_with(&[])
    }

    /// Like [`Self::start`], with further options such as `--config`. The user `guest` must remain an administrator.
    pub fn start_with(options: &[&str]) -> io::Result<Self> {
        let mut command = Command::new(std::env::var_os("WARREN_BIN").unwrap_or_else(|| "warren".into()));
        command.args(["server", "--temporary"]).args(options).stdin(Stdio::piped()).stdout(Stdio::piped());
        if std::env::var_os("WARREN_LOGGING__FILTER").is_none() {
            command.env("WARREN_LOGGING__FILTER", "warn");
        }
        // A signal for the whole group of the test must not kill the broker before it has deleted its directory.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let missing =
            |error| io::Error::other(format!("cannot start warren: {error}; set WARREN_BIN to its path"));
        let child = command.spawn().map_err(missing)?;
        let mut broker = Self { child, addresses: String::new() };
        if let Some(output) = broker.child.stdout.take() {
            BufReader::new(output).read_line(&mut broker.addresses)?;
        }
        broker.url("amqp").ok_or_else(|| io::Error::other("warren did not start"))?;
        Ok(broker)
    }

    /// Returns the URL for clients, with user, password and vhost.
    pub fn amqp_url(&self) -> &str {
        self.url("amqp").unwrap_or_default()
    }

    /// Returns the URL of the HTTP API and the web UI.
    pub fn http_url(&self) -> &str {
        self.url("http").unwrap_or_default()
    }

    /// Returns the URL for a protocol, such as `stomp` or `web_stomp`. Only that for `amqp` has a login.
    pub fn url(&self, protocol: &str) -> Option<&str> {
        // The URLs contain nothing that JSON must escape.
        self.addresses.split_once(&format!(r#""{protocol}_url":""#))?.1.split('"').next()
    }

    /// Skips time. Blocks until everything that became due has reached its queue.
    pub fn advance(&self, by: Duration) -> io::Result<()> {
        self.request("POST", "clock", &format!(r#"{{"advance_ms": {}}}"#, by.as_millis()))
    }

    /// Closes all connections and returns to the state after the start.
    pub fn reset(&self) -> io::Result<()> {
        self.request("POST", "reset", "")
    }

    /// Starts or ends the alarm `memory` or `disk`, which blocks publishers.
    pub fn alarm(&self, resource: &str, is_on: bool) -> io::Result<()> {
        self.request(if is_on { "PUT" } else { "DELETE" }, &format!("alarms/{resource}"), "")
    }

    fn request(&self, method: &str, path: &str, body: &str) -> io::Result<()> {
        let (host, length) = (self.http_url().trim_start_matches("http://"), body.len());
        let request = format!(
            "{method} /api/test/{path} HTTP/1.0\r\nhost: {host}\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\
             content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        let (mut socket, mut response) = (TcpStream::connect(host)?, String::new());
        socket.write_all(request.as_bytes())?;
        socket.read_to_string(&mut response)?;
        let is_success = response.split(' ').nth(1).is_some_and(|status| status.starts_with('2'));
        if is_success { Ok(()) } else { Err(io::Error::other(format!("warren refused {path}: {response}"))) }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        // This closes the standard input first.
        let _ = self.child.wait();
    }
}
