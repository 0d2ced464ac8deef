//! `warren doctor`, `failures`, `why` and `route`: what is wrong, why clients were refused or closed,
//! why a queue is waiting, and where a message would go.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Map, Value};
use warren_broker::readable::count;
use warren_server::statistics::FailureReason;

use super::access::{Access, Output, VhostAccess};
use super::declare::argument;
use super::error::CliError;
use super::http::encode_segment;
use super::output::{
    field, field_text, is_unavailable, items, print_cells, print_json, print_line, print_rows, print_warning,
    shown_text,
};

/// `warren why` names this number of consumers with unacknowledged messages.
const HOLDERS_MAX: usize = 5;
/// A line for several equal notes names this number of their objects.
const NAMES_MAX: usize = 3;

#[derive(Args, Debug)]
pub(crate) struct Doctor {
    /// Only findings about objects of this virtual host
    #[arg(long, short = 'V', value_name = "VHOST")]
    vhost: Option<String>,
    /// Only critical findings
    #[arg(long)]
    critical: bool,
    #[command(flatten)]
    access: Access,
}

#[derive(Args, Debug)]
pub(crate) struct Failures {
    /// Only failures whose client name, user, host, queue or exchange contains this text
    name: Option<String>,
    /// Only failures in this virtual host
    #[arg(long, short = 'V', value_name = "VHOST")]
    vhost: Option<String>,
    /// Only failures with this reason, such as missed_heartbeats
    #[arg(long, value_name = "REASON", value_parser = parse_reason)]
    reason: Option<String>,
    #[command(flatten)]
    access: Access,
}

#[derive(Args, Debug)]
pub(crate) struct Why {
    queue: String,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
pub(crate) struct Route {
    /// Exchange; "" is the default exchange
    exchange: String,
    /// Routing key
    #[arg(default_value = "")]
    key: String,
    /// Header as NAME=VALUE; VALUE is JSON or plain text
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE", value_parser = argument)]
    headers: Vec<(String, Value)>,
    #[command(flatten)]
    scope: VhostAccess,
}

pub(crate) fn doctor(Doctor { vhost, critical, access }: &Doctor) -> Result<(), CliError> {
    let node = access.client()?;
    let mut findings = node.list(&path_in("findings", vhost.as_deref()))?;
    findings.retain(|finding| !critical || finding["severity"] == "critical");
    let urgent = findings.iter().filter(|finding| finding["severity"] != "note").count() as u64;
    match access.output {
        Output::Text => {
            print_findings(&findings);
            if urgent == 0 {
                print_line("Nothing needs attention.");
            }
            if !critical && let Some(last) = node.list(&path_in("failures", vhost.as_deref()))?.first() {
                print_line(&format!(
                    "The last failure of a client: {}; see `warren failures`.",
                    shown_text(last, "last_ms")
                ));
            }
        }
        output => {
            let columns = [
                "severity",
                "kind",
                "object.type",
                "object.vhost",
                "object.name",
                "since",
                "summary",
                "command",
            ];
            print_rows(&findings, &columns, false, output);
        }
    }
    if urgent == 0 {
        return Ok(());
    }
    Err(CliError::new(CliError::UNHEALTHY, count(urgent, "finding")))
}

fn parse_reason(name: &str) -> Result<String, String> {
    let reason = serde_json::from_value::<FailureReason>(name.into());
    reason.map(|_| name.to_owned()).map_err(|error| error.to_string().replace("variant", "reason"))
}

fn path_in(list: &str, vhost: Option<&str>) -> String {
    vhost.map_or_else(|| list.to_owned(), |vhost| format!("{list}/{}", encode_segment(vhost)))
}

pub(crate) fn failures(Failures { name, vhost, reason, access }: &Failures) -> Result<(), CliError> {
    const NAMES: [&str; 4] = ["user_provided_name", "user", "peer_host", "object.name"];
    let node = access.client()?;
    let mut rows = node.list(&path_in("failures", vhost.as_deref()))?;
    // Only monitoring users can list the nodes.
    for silent in node.list("nodes").iter().flatten().filter(|it| it["running"] == false) {
        print_warning(&format!(
            "node '{}' does not respond, so its client failures are not listed",
            field_text(silent, "name")
        ));
    }
    rows.retain(|row| {
        reason.as_ref().is_none_or(|reason| row["reason"] == *reason)
            && name
                .as_ref()
                .is_none_or(|name| NAMES.iter().any(|field| field_text(row, field).contains(name)))
    });
    match access.output {
        Output::Text if rows.is_empty() => print_line("No failures found."),
        // The latest one stays on the screen.
        Output::Text => rows.iter().rev().for_each(print_failure),
        output => {
            let columns =
                [&["reason", "count", "first_ms", "last_ms", "node", "vhost"][..], &NAMES, &["text", "hint"]];
            print_rows(&rows, &columns.concat(), false, output);
        }
    }
    Ok(())
}

fn print_failure(failure: &Value) {
    let text = |name: &str| shown_text(failure, name);
    let times = match failure["count"].as_u64() {
        Some(times @ 2..) => format!("{}, first {}, last ", count(times, "time"), text("first_ms")),
        _ => String::new(),
    };
    print_line(&format!("{}: {times}{}", text("reason"), text("last_ms")));
    let parts = [
        ("client", "user_provided_name"),
        ("user", "user"),
        ("host", "peer_host"),
        (&*text("object.type"), "object.name"),
        ("vhost", "vhost"),
        ("node", "node"),
    ]
    .map(|(label, path)| Some(format!("{label} '{}'", field(failure, path).as_str()?)));
    print_line(&format!("  {}", parts.into_iter().flatten().collect::<Vec<_>>().join(", ")));
    print_line(&format!("  {}", text("text")));
    print_line(&format!("  Hint: {}", text("hint")));
    print_line("");
}

/// Prints all findings, but equal notes as one line.
fn print_findings(findings: &[Value]) {
    let (notes, urgent): (Vec<_>, Vec<_>) = findings.iter().partition(|it| it["severity"] == "note");
    urgent.into_iter().for_each(print_finding);
    let mut equal = BTreeMap::<_, Vec<_>>::new();
    for note in notes {
        equal
            .entry(["kind", "object.type", "summary"].map(|name| field_text(note, name)))
            .or_default()
            .push(note);
    }
    for ([kind, object_type, summary], notes) in equal {
        match notes.iter().map(|note| 1 + note["omitted"].as_u64().unwrap_or(0)).sum() {
            1 => notes.into_iter().for_each(print_finding),
            all => {
                let names: Vec<_> = notes
                    .iter()
                    .take(NAMES_MAX)
                    .map(|it| format!("'{}'", field_text(it, "object.name")))
                    .collect();
                let more = if all > names.len() as u64 { ", ..." } else { "" };
                print_line(&format!(
                    "NOTE: {} ({kind}; {}{more}): {summary}",
                    count(all, &object_type),
                    names.join(", ")
                ));
                print_line("");
            }
        }
    }
}

fn print_finding(finding: &Value) {
    let text = |name| shown_text(finding, name);
    let vhost = finding["object"]["vhost"].as_str().filter(|vhost| *vhost != "/");
    let place = vhost.map(|vhost| format!(" in vhost '{vhost}'")).unwrap_or_default();
    let [severity, kind, object_type, name, since] =
        ["severity", "kind", "object.type", "object.name", "since"].map(text);
    // The name is that of a user or a host, and the summary has that of the client.
    let object_type = if object_type == "client" { "a client of" } else { &object_type };
    print_line(&format!(
        "{}: {object_type} '{name}'{place} ({kind}, noticed {since})",
        severity.to_uppercase()
    ));
    print_line(&format!("  {}", text("summary")));
    print_line(&format!("  {}", text("evidence")));
    print_line(&format!("  Remedy: {}", text("remedy")));
    if finding["command"].is_string() {
        print_line(&format!("    {}", text("command")));
    }
    if let Some(omitted @ 1..) = finding["omitted"].as_u64() {
        print_line(&format!("  Not shown: {} of this kind.", count(omitted, "further finding")));
    }
    print_line("");
}

pub(crate) fn why(Why { queue: name, scope }: &Why) -> Result<(), CliError> {
    let node = scope.access.client()?;
    let queue = node.get(&scope.path("queues", name))?;
    if scope.access.output != Output::Text {
        let columns = ["name", "waiting_for.reason", "waiting_for.text", "waiting_for.remedy"];
        match scope.access.output {
            Output::Json => print_json(&queue["waiting_for"]),
            output => print_rows(&[queue], &columns, true, output),
        }
        return Ok(());
    }
    let text = |name| field_text(&queue, name);
    let [ready, unacked, delayed] =
        ["messages_ready", "messages_unacknowledged", "messages_delayed"].map(text);
    let consumers = count(queue["consumers"].as_u64().unwrap_or(0), "consumer");
    if !is_unavailable(&queue) {
        print_line(&format!(
            "{name}: {ready} ready, {unacked} unacknowledged, {delayed} in a retry delay; {consumers}"
        ));
    }
    print_line(&match &queue["waiting_for"] {
        Value::Null if queue["type"] == "stream" => {
            "Nothing is blocking delivery. A stream keeps its messages after they are read.".to_owned()
        }
        Value::Null if ready == "0" => "No message is ready for delivery.".to_owned(),
        Value::Null => "Nothing is blocking delivery: the queue is delivering messages.".to_owned(),
        _ => text("waiting_for.text"),
    });
    let (mut findings, mention) =
        (node.list(&path_in("findings", Some(&scope.vhost)))?, format!("queue '{name}'"));
    let is_own = |it: &Value| it["object"]["type"] == "queue" && it["object"]["name"] == *name;
    findings.retain(|it| is_own(it) || field_text(it, "evidence").contains(&mention));
    // A finding knows more than the reason for the wait, so its remedy is the only one.
    if !queue["waiting_for"].is_null() && !findings.iter().any(is_own) {
        print_line(&format!("Remedy: {}", text("waiting_for.remedy")));
    }
    print_holders(&queue);
    if !findings.is_empty() {
        print_line("");
    }
    findings.iter().for_each(print_finding);
    Ok(())
}

/// Says which clients have the unacknowledged messages of a queue, those with the oldest first.
fn print_holders(queue: &Value) {
    let unacked = |row: &Value| row["messages_unacknowledged"].as_u64().unwrap_or(0);
    if unacked(queue) == 0 {
        return;
    }
    print_line(
        "Unacknowledged messages stay with their client until it settles them, closes its channel or times out:",
    );
    let mut holders: Vec<_> = items(&queue["consumer_details"]).iter().filter(|it| unacked(it) > 0).collect();
    holders.sort_by_key(|it| std::cmp::Reverse(it["oldest_unacknowledged_age_ms"].as_u64()));
    holders.truncate(HOLDERS_MAX);
    for holder in &holders {
        let [tag, channel, age, prefetch] =
            ["consumer_tag", "channel_details.name", "oldest_unacknowledged_age_ms", "prefetch_count"]
                .map(|name| shown_text(holder, name));
        let name = holder["channel_details"]["user_provided_name"].as_str().unwrap_or(&tag);
        let limit =
            if prefetch == "0" { "no prefetch limit".to_owned() } else { format!("prefetch {prefetch}") };
        print_line(&format!(
            "  {} held by '{name}' at {channel}, the oldest for {age}; {limit}",
            unacked(holder)
        ));
    }
    // Consumers and queues are counted at different moments, so a small difference means nothing.
    let named: u64 = holders.into_iter().map(unacked).sum();
    let others = unacked(queue).saturating_sub(named);
    if others > named.div_ceil(10) {
        print_line(&format!(
            "  {others} others: just delivered, held by other or cancelled consumers, fetched with \
             basic.get, or in transactions; see `warren list channels`"
        ));
    }
}

pub(crate) fn route(Route { exchange, key, headers, scope }: &Route) -> Result<(), CliError> {
    let headers = Value::from(Map::from_iter(headers.iter().cloned())).to_string();
    let [key_text, headers] = [key, &headers].map(|part| encode_segment(part));
    let path = format!("{}/route?routing_key={key_text}&headers={headers}", scope.exchange_path(exchange));
    let route = scope.access.client()?.get(&path)?;
    let queues = items(&route["queues"]).iter().filter_map(Value::as_str);
    match scope.access.output {
        Output::Json => print_json(&route),
        Output::Tsv => queues.for_each(|queue| print_cells(&[queue])),
        Output::Text => {
            items(&route["steps"]).iter().for_each(print_step);
            if route["routed"] == true {
                print_line(&format!("The message would reach: {}", queues.collect::<Vec<_>>().join(", ")));
            }
        }
    }
    if route["routed"] == true {
        return Ok(());
    }
    Err(CliError::new(
        CliError::NOT_FOUND,
        format!("a message with the routing key '{key}' would reach no queue"),
    ))
}

fn print_step(step: &Value) {
    let line = |text: String| print_line(&text);
    let describe = |binding: &Value| {
        let [key, arguments, kind, name] = ["routing_key", "arguments", "destination_type", "destination"]
            .map(|name| field_text(binding, name));
        format!("{} -> {kind} '{name}'", format!("'{key}' {arguments}").trim_end())
    };
    line(format!("exchange '{}' ({})", field_text(step, "exchange"), field_text(step, "type")));
    items(&step["bindings"]).iter().for_each(|binding| line(format!("  {}", describe(binding))));
    if items(&step["bindings"]).is_empty() {
        print_line("  no binding matches");
    }
    if step["nearest"].is_object() {
        line(format!("  nearly matches: {}", describe(&step["nearest"])));
    }
    if let Some(alternate) = step["alternate_exchange"].as_str() {
        line(format!("  -> alternate exchange '{alternate}'"));
    }
    if let Some(note) = step["note"].as_str() {
        line(format!("  {note}"));
    }
}
