//! `warren doctor`, `why` and `route`: what is wrong, why a queue is waiting, and where a message would go.

use clap::Args;
use serde_json::{Map, Value};
use warren_core::broker::readable::count;

use super::access::{Access, Output, VhostAccess};
use super::declare::argument;
use super::error::CliError;
use super::http::encode_segment;
use super::output::{field_text, items, print_cells, print_json, print_line, print_rows, shown_text};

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
    let path = vhost
        .as_ref()
        .map_or_else(|| "findings".to_owned(), |vhost| format!("findings/{}", encode_segment(vhost)));
    let mut findings = access.client()?.list(&path)?;
    findings.retain(|finding| !critical || finding["severity"] == "critical");
    match access.output {
        Output::Text if findings.is_empty() => print_line("Nothing needs attention."),
        Output::Text => findings.iter().for_each(print_finding),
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
    if findings.is_empty() {
        return Ok(());
    }
    Err(CliError::new(CliError::UNHEALTHY, count(findings.len() as u64, "finding")))
}

fn print_finding(finding: &Value) {
    let text = |name| shown_text(finding, name);
    let vhost = finding["object"]["vhost"].as_str().filter(|vhost| *vhost != "/");
    let place = vhost.map(|vhost| format!(" in vhost '{vhost}'")).unwrap_or_default();
    let [severity, kind, object_type, name, since] =
        ["severity", "kind", "object.type", "object.name", "since"].map(text);
    print_line(&format!(
        "{}: {object_type} '{name}'{place} ({kind}, since {since})",
        severity.to_uppercase()
    ));
    print_line(&format!("  {}", text("summary")));
    print_line(&format!("  {}", text("evidence")));
    print_line(&format!("  Remedy: {}", text("remedy")));
    if finding["command"].is_string() {
        print_line(&format!("    {}", text("command")));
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
    if !matches!(queue["state"].as_str(), Some("down" | "minority")) {
        print_line(&format!(
            "{name}: {ready} ready, {unacked} unacknowledged, {delayed} in a retry delay; {consumers}"
        ));
    }
    print_line(&match &queue["waiting_for"] {
        Value::Null if queue["type"] == "stream" => {
            "The stream is not waiting. It keeps messages that were read.".to_owned()
        }
        Value::Null if ready == "0" => "The queue is not waiting: no message is ready.".to_owned(),
        Value::Null => "The queue is not waiting: it is delivering.".to_owned(),
        _ => text("waiting_for.text"),
    });
    if !queue["waiting_for"].is_null() {
        print_line(&format!("Remedy: {}", text("waiting_for.remedy")));
    }
    let [vhost, name] = [&scope.vhost, name].map(|part| encode_segment(part));
    let findings = node.list(&format!("findings/{vhost}?object_type=queue&name={name}"))?;
    if !findings.is_empty() {
        print_line("");
    }
    findings.iter().for_each(print_finding);
    Ok(())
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
