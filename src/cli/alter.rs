//! `warren alter`: changes the arguments of an existing queue.

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use warren_broker::readable::count;

use super::access::{Output, VhostCommand};
use super::declare::argument;
use super::error::CliError;
use super::output::{cell_text, items, print_json, print_line, print_rows};

#[derive(Debug, Subcommand)]
pub(crate) enum AlteredObject {
    /// Sets and removes arguments of a queue; the queue keeps its messages and consumers, and still accepts
    /// declarations with its previous arguments
    Queue(AlterQueue),
}

#[derive(Args, Debug)]
pub(crate) struct AlterQueue {
    name: String,
    /// Set an argument, as NAME=VALUE; VALUE is JSON or plain text
    #[arg(long = "argument", short, value_name = "NAME=VALUE", value_parser = argument)]
    arguments: Vec<(String, Value)>,
    /// Remove an argument
    #[arg(long = "remove", value_name = "NAME")]
    removed: Vec<String>,
    /// From now on, refuse declarations that have the queue's previous arguments
    #[arg(long)]
    forget_previous: bool,
    /// Make the change even if it discards messages instead of dead-lettering them
    #[arg(long)]
    discard_messages: bool,
    /// Only show the old and new settings, and how many messages would expire or be dropped
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn run(VhostCommand { command, scope }: VhostCommand<AlteredObject>) -> Result<(), CliError> {
    let AlteredObject::Queue(AlterQueue {
        name,
        arguments,
        removed,
        forget_previous,
        discard_messages,
        dry_run,
    }) = command;
    let mut patch = Map::new();
    for (key, value) in arguments.into_iter().chain(removed.into_iter().map(|key| (key, Value::Null))) {
        if patch.insert(key.clone(), value).is_some() {
            return Err(CliError::usage(format!("the argument '{key}' is given twice")));
        }
    }
    if patch.is_empty() && !forget_previous {
        return Err(CliError::usage("nothing to change: give --argument, --remove or --forget-previous"));
    }
    let body =
        json!({"arguments": patch, "forget_previous": forget_previous, "discard_messages": discard_messages});
    let path = format!("{}?dry_run={dry_run}", scope.path("queues", &name));
    let effects = scope.access.client()?.call("PATCH", &path, Some(&body));
    let effects = effects.map_err(|error| scope.missing(&format!("queue '{name}'"), error))?;
    let (output, changes) = (scope.access.output, items(&effects["changes"]));
    if output == Output::Json {
        print_json(&effects);
    } else if !changes.is_empty() {
        let shown = |value: &Value| if value.is_null() { "(none)".to_owned() } else { value.to_string() };
        let row = |it: &Value| json!({"argument": it["argument"], "old": shown(&it["old"]), "new": shown(&it["new"])});
        print_rows(&changes.iter().map(row).collect::<Vec<_>>(), &["argument", "old", "new"], true, output);
    }
    if output != Output::Text {
        return Ok(());
    }
    if let (Some(expired), Some(dropped)) =
        (effects["messages_expired"].as_u64(), effects["messages_dropped"].as_u64())
        && !changes.is_empty()
    {
        print_line(&format!(
            "Immediate effect: {} expired, {dropped} dropped by a length limit.",
            count(expired, "message")
        ));
    }
    let loss = Some(&effects["loss"]).filter(|loss| !loss.is_null());
    items(&effects["notes"]).iter().chain(loss).for_each(|note| print_line(&cell_text(note)));
    let queue = scope.describe("queue", &name);
    print_line(&match () {
        () if dry_run && loss.is_some() => {
            "dry run, nothing was changed; the change needs --discard-messages".to_owned()
        }
        () if dry_run => "dry run, nothing was changed".to_owned(),
        () if forget_previous => format!("{queue} now accepts only declarations with its current arguments"),
        () if changes.is_empty() => format!("{queue} already has these arguments"),
        () => format!("altered {queue}; it also accepts declarations with its previous arguments"),
    });
    Ok(())
}
