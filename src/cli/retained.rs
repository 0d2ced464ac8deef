//! `warren retained`: the retained messages of MQTT.

use clap::Subcommand;
use serde_json::Value;

use super::access::{Output, VhostAccess, VhostCommand};
use super::error::CliError;
use super::http::encode_segment;
use super::output::{items, print_json, print_object, print_result, print_rows, print_warning, shown_text};

#[derive(Debug, Subcommand)]
pub(crate) enum RetainedCommand {
    /// Lists the topics with the size and a preview of each payload
    List {
        /// MQTT topic filter
        #[arg(default_value = "#")]
        filter: String,
        /// Maximum number of topics
        #[arg(long, short = 'n', default_value_t = 1000)]
        count: usize,
    },
    /// Shows the whole message of a topic
    Get {
        /// MQTT topic
        topic: String,
    },
    /// Deletes the messages of all matching topics
    Delete {
        /// MQTT topic or topic filter; '#' deletes all
        filter: String,
    },
}

pub(crate) fn run(VhostCommand { command, scope }: &VhostCommand<RetainedCommand>) -> Result<(), CliError> {
    match command {
        RetainedCommand::List { filter, count } => list(scope, filter, *count),
        RetainedCommand::Get { topic } => get(scope, topic),
        RetainedCommand::Delete { filter } => delete(scope, filter),
    }
}

fn path(scope: &VhostAccess, filter: &str) -> String {
    format!("retained/{}?filter={}", encode_segment(&scope.vhost), encode_segment(filter))
}

fn list(scope: &VhostAccess, filter: &str, count: usize) -> Result<(), CliError> {
    let (node, path) = (scope.access.client()?, path(scope, filter));
    let (mut rows, mut next) = (Vec::new(), Some(String::new()));
    while let Some(from) = next.take_if(|_| rows.len() < count) {
        let page =
            node.get(&format!("{path}&count={}&from={}", count - rows.len(), encode_segment(&from)))?;
        rows.extend_from_slice(items(&page["messages"]));
        next = page["next"].as_str().map(str::to_owned);
    }
    print_rows(
        &rows,
        &["topic", "qos", "payload_bytes", "expires_ms", "payload"],
        false,
        scope.access.output,
    );
    if next.is_some() {
        print_warning("there are more retained messages: raise --count, or use a narrower filter");
    }
    Ok(())
}

fn get(scope: &VhostAccess, topic: &str) -> Result<(), CliError> {
    if topic.contains(['+', '#']) {
        return Err(CliError::usage(format!(
            "'{topic}' is a topic filter: use `warren retained list` for it"
        )));
    }
    let page = scope.access.client()?.get(&format!("{}&truncate={}", path(scope, topic), u32::MAX))?;
    let missing =
        || format!("topic '{topic}' in vhost '{}' has no retained message that you may read", scope.vhost);
    let message =
        items(&page["messages"]).first().ok_or_else(|| CliError::new(CliError::NOT_FOUND, missing()))?;
    let fields = ["topic", "qos", "expires_ms", "properties", "payload_bytes", "payload_encoding", "payload"];
    print_object(&fields.map(|name| (name, shown_text(message, name))), message, scope.access.output);
    Ok(())
}

fn delete(scope: &VhostAccess, filter: &str) -> Result<(), CliError> {
    let what = scope.describe("retained messages that match", filter);
    scope.access.confirm(&format!("delete the {what}"))?;
    let result = scope.access.client()?.call("DELETE", &path(scope, filter), None)?;
    print_result(&format!("deleted {} {what}", result["deleted"]), scope.access.output);
    if scope.access.output == Output::Json {
        print_json(&result);
    }
    match &result["refused"] {
        Value::Number(refused) if refused.as_u64() > Some(0) => Err(CliError::new(
            CliError::INCOMPLETE,
            format!(
                "{refused} {what} remain, because your topic permissions do not allow publishing to them"
            ),
        )),
        _ => Ok(()),
    }
}
