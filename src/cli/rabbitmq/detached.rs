//! `rabbitmq-server -detached`, with which scripts start a broker, set it up, and stop it again.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use warren_platform::private::{Existing, open_private};

use super::data_dir::{DataDir, RABBITMQ_ID};
use super::{expected_files, node_name};
use crate::cli::access::Target;
use crate::cli::error::CliError;
use crate::cli::http::ApiClient;
use crate::cli::output::{field_text, print_warning};

/// Time for which the command waits for the start. A long recovery, or the wait for other nodes, continues after it.
const START_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the server in the background. Unlike RabbitMQ, this waits for a quick start, so that the next line of a script
/// finds the node, and a start that fails at once is an error.
pub(super) fn start() -> Result<(), CliError> {
    let data_dir = DataDir::find();
    // Without this check, the loop below would take the answer of a running server for the start of the new one.
    if let Some(running) = running_node(data_dir.path()) {
        let event =
            format!("node '{running}' is already running with the data in {}", data_dir.path().display());
        if !node_name::means(&node_name::configured(), &running) {
            return Err(CliError::usage(format!("{event}; set WARREN_NODE__DATA_DIR for a second node")));
        }
        print_warning(&format!("{event}; nothing was changed"));
        return Ok(());
    }
    let path = expected_files::log_path();
    let log = open_log(&path).map_err(|error| {
        CliError::usage(format!(
            "cannot write {}: {error}; set RABBITMQ_LOG_BASE to another directory",
            path.display()
        ))
    })?;
    let failed = |error: io::Error| CliError::usage(format!("cannot start the server: {error}"));
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.args(std::env::args_os().skip(1).filter(|argument| argument != "-detached"));
    // In a process group of its own, it does not end with Ctrl-C in the terminal.
    command.arg0("rabbitmq-server").process_group(0).stdin(Stdio::null());
    let mut server = command.stdout(log.try_clone().map_err(failed)?).stderr(log).spawn().map_err(failed)?;
    let end = Instant::now() + START_WAIT;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        if server.try_wait().map_err(failed)?.is_some() {
            let log = std::fs::read_to_string(&path).unwrap_or_default();
            let reason = log.lines().last().unwrap_or_default().trim_start_matches("warren: ");
            return Err(CliError::usage(format!("the server has exited: {reason} (see {})", path.display())));
        }
        if running_node(data_dir.path()).is_some() || Instant::now() >= end {
            return Ok(());
        }
    }
}

/// Returns the name of the node that answers on the control socket. That opens after the port for clients and the definitions.
fn running_node(data_dir: &Path) -> Option<String> {
    let overview = ApiClient::new(Target::local(data_dir)).get("overview?columns=node").ok()?;
    Some(field_text(&overview, "node"))
}

fn open_log(path: &Path) -> io::Result<File> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    let mut log = open_private(path, Existing::Keep)?;
    log.seek(SeekFrom::End(0))?;
    // An image may be built as root, and then run as the server's user.
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::fchown(&log, Some(RABBITMQ_ID), Some(RABBITMQ_ID))?;
    }
    Ok(log)
}
