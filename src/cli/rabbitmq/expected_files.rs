//! Files that RabbitMQ creates at its start. Warren does not need them, but start scripts do: one waits for the Erlang cookie
//! before it deletes `guest`, another takes the folder `mnesia` as the sign that it has run before, and a third ends with
//! `tail -f` on the log.
//!
//! They are created after the server has given up the rights of root, and only where RabbitMQ's folders can be written.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use warren_platform::private::{Existing, create_private_dirs, open_private};

use super::data_dir::DataDir;
use super::env_file::EnvFile;
use super::node_name;
use super::sources::system_path;
use crate::cli::access::variable;
use crate::cli::output::print_warning;

pub(super) const VARIABLES: [&str; 2] = ["RABBITMQ_PID_FILE", "RABBITMQ_LOG_BASE"];

/// Removes the file with the process ID when it is dropped, because the number may soon belong to another process.
pub(super) struct PidFile(Option<PathBuf>);

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = self.0.as_ref().map(fs::remove_file);
    }
}

/// Creates the missing files, and replaces the PID file. Only that one is asked for by name, so only it gets a warning.
pub(super) fn create(data_dir: &DataDir) -> PidFile {
    // For a server that stays root, `rabbitmq-env.conf` must not choose a file to overwrite: other users may have written it.
    if rustix::process::geteuid().is_root() {
        return write_pid(variable(VARIABLES[0]).map(PathBuf::from));
    }
    let _ = create_private_dirs(data_dir.mnesia());
    let _ = write(&log_path(), Existing::Refuse, "This is Warren, which writes its log to standard error.\n");
    // The cookie must be random, because RabbitMQ would use it after a return to RabbitMQ's image.
    let mut cookie = [0; 16];
    if getrandom::fill(&mut cookie).is_ok() {
        let text = format!("{:032X}", u128::from_le_bytes(cookie));
        let _ = write(&system_path("var/lib/rabbitmq/.erlang.cookie"), Existing::Refuse, &text);
    }
    write_pid(named(VARIABLES[0]))
}

fn write_pid(path: Option<PathBuf>) -> PidFile {
    PidFile(path.filter(|path| {
        let written = write(path, Existing::Truncate, &std::process::id().to_string());
        written
            .inspect_err(|error| print_warning(&format!("cannot write {}: {error}", path.display())))
            .is_ok()
    }))
}

/// Returns the place of RabbitMQ's log. Only a server in the background logs there.
pub(super) fn log_path() -> PathBuf {
    let folder = named(VARIABLES[1]).unwrap_or_else(|| system_path("var/log/rabbitmq"));
    folder.join(format!("{}.log", node_name::configured()))
}

fn named(name: &str) -> Option<PathBuf> {
    EnvFile::read().ok()?.take(name).ok()?.map(PathBuf::from)
}

fn write(path: &Path, existing: Existing, text: &str) -> io::Result<()> {
    open_private(path, existing)?.write_all(text.as_bytes())
}
