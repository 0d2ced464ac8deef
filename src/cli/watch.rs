//! `warren tail` and `warren top`: watch an exchange and the busiest queues.

use std::time::{Duration, SystemTime};

use clap::Args;
use serde_json::{Value, json};
use warren_broker::readable::{bytes, count};

use super::access::{Access, Output, VhostAccess};
use super::error::CliError;
use super::http::encode_segment;
use super::output::{field, field_text, items, print_progress, print_rows, print_warning};
use super::terminal::{Line, clear_screen, is_terminal};

const TAIL_INTERVAL: Duration = Duration::from_millis(200);
const TOP_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub(crate) struct Tail {
    /// Exchange; "" is the default exchange
    exchange: String,
    /// Only these routing keys; * matches one word and # any number of words
    #[arg(default_value = "#")]
    key: String,
    /// Stop after this number of messages
    #[arg(long, short = 'n')]
    count: Option<usize>,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
pub(crate) struct Top {
    /// Only queues of this virtual host
    #[arg(long, short = 'V', value_name = "VHOST")]
    vhost: Option<String>,
    /// Number of queues
    #[arg(long, short = 'n', default_value_t = 20)]
    count: usize,
    /// Print the list once; this is the default if the output is not a terminal
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    access: Access,
}

pub(crate) fn tail(Tail { exchange, key, count: limit, scope }: &Tail) -> Result<(), CliError> {
    let node = scope.access.client()?;
    let id = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let path = format!("{}/tail?id={id}&routing_key={}", scope.exchange_path(exchange), encode_segment(key));
    node.get(&path)?;
    print_progress(&format!(
        "Watching {}; times are UTC. Stop with Ctrl-C.",
        scope.describe("exchange", exchange)
    ));
    let mut left = limit.unwrap_or(usize::MAX);
    while left > 0 {
        std::thread::sleep(TAIL_INTERVAL);
        let response = node.get(&path)?;
        for message in items(&response["messages"]).iter().take(left) {
            left -= 1;
            if message_line(message, scope.access.output).try_print().is_err() {
                return Ok(());
            }
        }
        if let Some(skipped @ 1..) = response["skipped"].as_u64().filter(|_| left > 0) {
            print_warning(&format!(
                "{} not shown; use a more specific routing key to see fewer messages",
                count(skipped, "message")
            ));
        }
    }
    Ok(())
}

fn message_line(message: &Value, output: Output) -> Line {
    let text = |name| field_text(message, name);
    let ms = message["arrived_ms"].as_u64().unwrap_or(0) % 86_400_000;
    let time =
        format!("{:02}:{:02}:{:02}.{:03}", ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60, ms % 1000);
    let size = bytes(message["payload_bytes"].as_u64().unwrap_or(0));
    let unroutable = if message["routed"] == true { "" } else { ", unroutable" };
    let encoding = if message["payload_encoding"] == "base64" { ", base64" } else { "" };
    match output {
        Output::Json => Line::json(message),
        Output::Tsv => Line::cells(&["arrived_ms", "exchange", "routing_key", "routed", "payload"].map(text)),
        Output::Text => {
            let [key, payload] = ["routing_key", "payload"].map(text);
            Line::text(&format!("{time}  {key}  ({size}{encoding}{unroutable})  {payload}"))
        }
    }
}

pub(crate) fn top(Top { vhost, count, once, access }: &Top) -> Result<(), CliError> {
    const COLUMNS: [(&str, &str); 9] = [
        ("vhost", "vhost"),
        ("name", "name"),
        ("in/s", "message_stats.publish_details.rate"),
        ("out/s", "message_stats.deliver_get_details.rate"),
        ("ack/s", "message_stats.ack_details.rate"),
        ("ready", "messages_ready"),
        ("unacked", "messages_unacknowledged"),
        ("consumers", "consumers"),
        ("waiting for", "waiting_for.reason"),
    ];
    let node = access.client()?;
    let vhost = vhost.as_deref().map(|vhost| format!("/{}", encode_segment(vhost))).unwrap_or_default();
    let path = format!("queues{vhost}?columns={}", COLUMNS.map(|(_, path)| path).join(","));
    let repeats = !once && access.output == Output::Text && is_terminal();
    loop {
        let row = |queue: &Value| -> Value {
            let cell = |path: &str| match field(queue, path) {
                Value::Null if path.ends_with("rate") => json!(0.0),
                value => value.clone(),
            };
            COLUMNS.iter().map(|(name, path)| (*name, cell(path))).collect()
        };
        let mut rows: Vec<_> = node.list(&path)?.iter().map(row).collect();
        let number = |row: &Value, name: &str| row[name].as_f64().unwrap_or(0.0);
        let load = |row: &Value| {
            [number(row, "in/s") + number(row, "out/s"), number(row, "ready") + number(row, "unacked")]
        };
        rows.sort_by(|one, other| load(other).partial_cmp(&load(one)).unwrap_or(std::cmp::Ordering::Equal));
        rows.truncate(*count);
        if repeats {
            clear_screen();
        }
        print_rows(&rows, &COLUMNS.map(|(name, _)| name), false, access.output);
        if !repeats {
            return Ok(());
        }
        std::thread::sleep(TOP_INTERVAL);
    }
}
