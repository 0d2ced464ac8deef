//! `warren backup` and `warren restore`: definitions and messages of a running broker in one file. See
//! `docs/guides/backup.md` for the guarantees, and `node::admin::messages::backup` for the node's part.
//!
//! - `save`, `restore`: the two commands
//! - `definitions`: the part of the definitions that a command needs
//! - `progress`: the progress bar

mod definitions;
mod progress;
mod restore;
mod save;

use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use serde_json::{Value, json};
use ureq::http::StatusCode;
use warren_broker::policy::Pattern;
use warren_server::{BackupSource, MessageSource, QueueName};

pub(super) use restore::{Restore, restore};
pub(super) use save::{Backup, backup};

use super::error::CliError;
use super::http::reason;
use super::http::{ApiClient, encode_segment};

const PAGES_PATH: &str = "backup/messages";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The options that both commands have.
#[derive(Args, Debug)]
struct Selection {
    /// Only this virtual host
    #[arg(long, short = 'V', value_name = "VHOST")]
    vhost: Option<String>,
    /// Only the messages of queues and exchanges whose names match
    #[arg(long, value_name = "REGEX", value_parser = |text: &str| Pattern::new(text.to_owned()))]
    queues: Option<Pattern>,
    /// Fail if a queue or the node is unavailable for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
}

impl Selection {
    fn has_vhost(&self, vhost: &str) -> bool {
        self.vhost.as_ref().is_none_or(|selected| selected == vhost)
    }

    fn has_name(&self, name: &str) -> bool {
        self.queues.as_ref().is_none_or(|pattern| pattern.matches(name))
    }

    fn contains(&self, name: &QueueName) -> bool {
        self.has_vhost(&name.vhost) && self.has_name(name.object_name())
    }

    /// Sends a request that changes nothing, or nothing more if it is repeated. Repeats it while the node or a leader is
    /// missing. Returns the body of the response.
    fn call(&self, node: &ApiClient, method: &str, path: &str, body: &Value) -> Result<Vec<u8>, CliError> {
        call_within(Duration::from_secs(self.timeout), node, method, path, body)
    }
}

fn call_within(
    timeout: Duration,
    node: &ApiClient,
    method: &str,
    path: &str,
    body: &Value,
) -> Result<Vec<u8>, CliError> {
    let (started, body) = (Instant::now(), if body.is_null() { String::new() } else { body.to_string() });
    loop {
        let asked = Instant::now();
        let error = match node.request_bytes(method, path, body.as_bytes()) {
            Ok(Ok(bytes)) => return Ok(bytes),
            Ok(Err(response)) if response.status == StatusCode::SERVICE_UNAVAILABLE => {
                CliError::new(CliError::UNREACHABLE, reason(&response.body))
            }
            Ok(Err(response)) if response.status == StatusCode::NOT_FOUND && path == PAGES_PATH => {
                return Err(CliError::new(CliError::NOT_FOUND, reason(&response.body)));
            }
            Ok(Err(response)) => return Err(node.rejection(method, path, &response)),
            Err(error) => error,
        };
        if started.elapsed() >= timeout {
            return Err(error);
        }
        // The start of a backup holds all queues, so attempts that fail slowly must leave them time.
        std::thread::sleep(RETRY_INTERVAL.max(8 * asked.elapsed()).min(timeout / 2));
    }
}

fn parse_response<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, CliError> {
    serde_json::from_slice(bytes)
        .map_err(|error| CliError::usage(format!("the node has sent an unexpected response: {error}")))
}

fn queue_path(name: &QueueName) -> String {
    format!("queues/{}/{}", encode_segment(&name.vhost), encode_segment(&name.queue))
}

/// Returns the columns that name a source in the table of counts.
fn row_of(source: &BackupSource) -> Value {
    let kind = match source.name.source {
        MessageSource::Queue if source.is_stream => "stream",
        MessageSource::Queue => "queue",
        MessageSource::Delayed => "delayed",
        MessageSource::Transactions => "half",
        MessageSource::Undeliverable | MessageSource::AtLeastOnce => "undeliverable",
        MessageSource::Retained => "retained",
    };
    json!({"vhost": source.name.vhost, "name": source.name.object_name(), "kind": kind})
}

fn now_unix_ms() -> u64 {
    u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}
