//! `warren publish`, `get`, `peek`, `move`, `copy` and `redrive`.

use std::io::Read;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Map, Value, json};
use warren_broker::readable::count;

use super::access::{Access, Output, VhostAccess};
use super::declare::property;
use super::error::CliError;
use super::http::encode_segment;
use super::output::{field, field_text, print_json, print_line, print_list, print_result, print_warning};

const JOB_POLL_INTERVAL: Duration = Duration::from_millis(200);
const JOB_WAIT_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Args, Debug)]
pub(crate) struct Publish {
    /// Exchange; "" is the default exchange, which routes to the queue named by the key
    exchange: String,
    /// Routing key
    key: String,
    /// Message body; default: standard input
    payload: Option<String>,
    /// Read the message body from a file
    #[arg(long, value_name = "FILE", conflicts_with = "payload")]
    payload_file: Option<PathBuf>,
    /// Property such as content_type=text/plain or delivery_mode=2; headers={"a":1} sets headers
    #[arg(long = "property", value_name = "NAME=VALUE", value_parser = property)]
    properties: Vec<(String, Value)>,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
pub(crate) struct Get {
    queue: String,
    /// Maximum number of messages
    #[arg(long, short = 'n', default_value_t = 1)]
    count: u32,
    /// Remove the messages from the queue; by default they are requeued and marked as redelivered
    #[arg(long)]
    ack: bool,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
pub(crate) struct Peek {
    queue: String,
    /// Maximum number of messages
    #[arg(long, short = 'n', default_value_t = 10)]
    count: u32,
    /// Number of messages to skip
    #[arg(long, default_value_t = 0)]
    offset: u64,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
pub(crate) struct Move {
    queue: String,
    /// Target queue
    destination: String,
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
pub(crate) struct CopyArgs {
    /// Stream or queue
    source: String,
    /// Target queue
    destination: String,
    /// First offset to copy from the stream
    #[arg(long, value_name = "OFFSET")]
    from_offset: Option<u64>,
    /// Offset at which to stop (exclusive)
    #[arg(long, value_name = "OFFSET")]
    before_offset: Option<u64>,
    /// Only messages that arrived at or after this time: Unix seconds, or an age such as 90s, 5m, 2h or 7D
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    since: Option<u64>,
    /// Only messages that arrived before this time
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    before: Option<u64>,
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
pub(crate) struct Redrive {
    /// Queue that contains the dead-lettered messages
    queue: String,
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
struct FilterArgs {
    /// Only the message with this ID, as `warren peek` shows it; can be repeated
    #[arg(long = "id", value_name = "ID")]
    ids: Vec<u64>,
    /// Only messages with this property message_id; * matches any text
    #[arg(long, value_name = "ID")]
    message_id: Option<String>,
    /// Only messages with this routing key; * matches any text
    #[arg(long, value_name = "KEY")]
    routing_key: Option<String>,
    /// Only messages whose body contains this text
    #[arg(long)]
    text: Option<String>,
}

impl FilterArgs {
    /// Adds the criteria to the body of a request.
    fn add_to(&self, body: &mut Value) {
        body["filter"]["routing_key"] = json!(self.routing_key);
        body["filter"]["text"] = json!(self.text);
        if let Some(id) = &self.message_id {
            body["filter"]["properties"]["message_id"] = json!(id);
        }
        if !self.ids.is_empty() {
            body["filter"]["ids"] = self.ids.iter().map(u64::to_string).collect();
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct JobArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Maximum number of messages
    #[arg(long)]
    limit: Option<u64>,
    /// Maximum number of messages per second
    #[arg(long)]
    rate: Option<u64>,
    /// Only count the matching messages
    #[arg(long)]
    dry_run: bool,
    /// Do not wait until the job is finished
    #[arg(long)]
    no_wait: bool,
}

pub(crate) fn publish(publish: Publish) -> Result<(), CliError> {
    let Publish { exchange, key, payload, payload_file, properties, scope } = publish;
    let VhostAccess { vhost, access } = &scope;
    let bytes = match (payload, payload_file) {
        (Some(text), _) => text.into_bytes(),
        (None, Some(file)) => std::fs::read(&file).map_err(|error| CliError::file(&file, error))?,
        (None, None) => {
            let mut bytes = Vec::new();
            let read = std::io::stdin().read_to_end(&mut bytes);
            read.map_err(|error| CliError::usage(format!("cannot read standard input: {error}")))?;
            bytes
        }
    };
    let body = json!({
        "properties": Map::from_iter(properties), "routing_key": key, "payload": STANDARD.encode(&bytes),
        "payload_encoding": "base64",
    });
    let node = access.client()?;
    let path = format!("{}/publish", scope.exchange_path(&exchange));
    let response = node.call("POST", &path, Some(&body))?;
    if access.output == Output::Json {
        print_json(&response);
    }
    if response["routed"] == false {
        let text =
            format!("not routed to any queue of vhost '{vhost}': exchange '{exchange}', routing key '{key}'");
        return Err(CliError::new(CliError::NOT_FOUND, text));
    }
    print_result("published and routed", access.output);
    Ok(())
}

pub(crate) fn get(get: &Get) -> Result<(), CliError> {
    let node = get.scope.access.client()?;
    let mode = if get.ack { "ack_requeue_false" } else { "ack_requeue_true" };
    let body = json!({"count": get.count, "ackmode": mode, "encoding": "auto"});
    let path = format!("{}/get", get.scope.path("queues", &get.queue));
    let response = node.call("POST", &path, Some(&body))?;
    let columns = ["exchange", "routing_key", "payload", "redelivered", "message_count"];
    print_list(&response, &columns, get.scope.access.output);
    Ok(())
}

pub(crate) fn peek(peek: &Peek) -> Result<(), CliError> {
    let node = peek.scope.access.client()?;
    let queue = peek.scope.path("queues", &peek.queue);
    let mut body = json!({"count": peek.count, "offset": peek.offset});
    peek.filter.add_to(&mut body);
    let response = node.call("POST", &format!("{queue}/messages/search"), Some(&body))?;
    if response["timed_out"] == true {
        print_warning(&format!("the search has timed out after {} messages", response["scanned"]));
    }
    let columns = ["id", "state", "exchange", "routing_key", "payload", "redelivered", "delivery_count"];
    print_list(&response["messages"], &columns, peek.scope.access.output);
    Ok(())
}

pub(crate) fn move_to(Move { queue, destination, job, scope }: &Move) -> Result<(), CliError> {
    let what = format!("move messages of queue '{queue}' to queue '{destination}'");
    let path = format!("{}/messages/move", scope.path("queues", queue));
    run_job(&path, &what, json!({"destination_queue": destination}), job, &scope.access)
}

pub(crate) fn copy_to(args: &CopyArgs) -> Result<(), CliError> {
    let what = format!("copy messages of '{}' to queue '{}'", args.source, args.destination);
    let path = format!("{}/messages/copy", args.scope.path("queues", &args.source));
    let filter = json!({
        "from_offset": args.from_offset, "before_offset": args.before_offset,
        "since_ms": args.since, "before_ms": args.before,
    });
    let body = json!({"destination_queue": args.destination, "filter": filter});
    run_job(&path, &what, body, &args.job, &args.scope.access)
}

/// Reads Unix seconds or an age.
fn unix_ms(text: &str) -> Result<u64, String> {
    let age_s = [('s', 1), ('m', 60), ('h', 3600), ('D', 24 * 3600)]
        .into_iter()
        .find_map(|(unit, unit_s)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(unit_s));
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let seconds = age_s.map(|age_s| now_s.saturating_sub(age_s)).or_else(|| text.parse().ok());
    Ok(seconds.ok_or("expected Unix seconds, or an age such as 90s, 5m, 2h or 7D")?.saturating_mul(1000))
}

pub(crate) fn redrive(Redrive { queue, job, scope }: &Redrive) -> Result<(), CliError> {
    let what = format!("return the dead-lettered messages of queue '{queue}' to the queues they came from");
    let path = format!("{}/messages/redrive", scope.path("queues", queue));
    run_job(&path, &what, json!({"to": "queue"}), job, &scope.access)
}

/// Adds the options of a job to its request body, starts it and reports the result.
pub(crate) fn run_job(
    path: &str,
    what: &str,
    mut body: Value,
    job: &JobArgs,
    access: &Access,
) -> Result<(), CliError> {
    if !job.dry_run {
        access.confirm(what)?;
    }
    let node = access.client()?;
    job.filter.add_to(&mut body);
    body["dry_run"] = json!(job.dry_run);
    body["limit"] = json!(job.limit);
    body["rate"] = json!(job.rate);
    let mut state = node.call("POST", path, Some(&body))?;
    let id = field_text(&state, "id");
    let started = Instant::now();
    while !job.no_wait && field(&state, "state") == "running" && started.elapsed() < JOB_WAIT_MAX {
        std::thread::sleep(JOB_POLL_INTERVAL);
        state = node.get(&format!("jobs/{}", encode_segment(&id)))?;
    }
    let in_delivery = state["in_delivery"].as_u64().unwrap_or(0);
    if access.output == Output::Json {
        print_json(&state);
    } else {
        let value = |name: &str| field_text(&state, name);
        let (matched, done, failed) = (value("matched"), value("done"), value("failed"));
        let result = match matched.as_str() {
            "0" if in_delivery > 0 => "no ready message matches".to_owned(),
            "0" => "no message matches".to_owned(),
            _ if job.dry_run => format!("{matched} messages match, nothing was changed"),
            _ => format!("{done} of {matched} matching messages done, {failed} failed"),
        };
        print_line(&format!("job {id} {}: {result}", value("state")));
    }
    if in_delivery > 0 {
        print_warning(&format!(
            "{} skipped (delivered, but not yet acknowledged); `warren close connection` requeues a \
             client's messages",
            count(in_delivery, "matching message")
        ));
    }
    let reason = field_text(&state, "reason");
    if field(&state, "state") == "failed" {
        return Err(CliError::new(CliError::REJECTED, format!("{what}: {reason}")));
    }
    match field(&state, "failed").as_u64() {
        None | Some(0) => Ok(()),
        Some(failed) => {
            let text = format!("{what}: {failed} messages failed and were left in place: {reason}");
            Err(CliError::new(CliError::INCOMPLETE, text))
        }
    }
}
