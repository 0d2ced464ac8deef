//! `warren offsets` and `warren producers`: the positions of named consumers and of producers.

use clap::{Args, Subcommand};
use serde_json::json;

use super::access::{VhostAccess, VhostCommand};
use super::error::CliError;
use super::http::encode_segment;
use super::output::{print_list, print_result};

#[derive(Debug, Subcommand)]
pub(crate) enum OffsetCommand {
    /// Lists the stored offsets and their lag
    List { stream: String },
    /// Sets the offset at which a named consumer continues; stop the consumer first
    Set {
        stream: String,
        name: String,
        /// first, last, next, an offset, -N for the last N messages, or an age such as 1h or 7D
        #[arg(allow_negative_numbers = true)]
        offset: String,
    },
    /// Deletes a stored offset, so that the consumer starts at its x-stream-offset
    Delete { stream: String, name: String },
}

#[derive(Args, Debug)]
pub(crate) struct Producers {
    queue: String,
    /// Only this producer
    name: Option<String>,
    /// Forget the producer, so that the queue accepts all of its sequence numbers again
    #[arg(long, requires = "name")]
    forget: bool,
    /// Maximum number of producers; those with the most missing sequence numbers come first
    #[arg(long, short = 'n', default_value_t = 1000)]
    count: u32,
    #[command(flatten)]
    scope: VhostAccess,
}

pub(crate) fn offsets(VhostCommand { command, scope }: &VhostCommand<OffsetCommand>) -> Result<(), CliError> {
    let (node, output) = (scope.access.client()?, scope.access.output);
    let all = |stream| format!("{}/offsets", scope.path("queues", stream));
    let one = |stream, name| format!("{}/{}", all(stream), encode_segment(name));
    match command {
        OffsetCommand::List { stream } => {
            let columns = ["name", "offset", "lag", "lag_seconds", "consumer"];
            print_list(&node.get(&all(stream))?, &columns, output);
        }
        OffsetCommand::Set { stream, name, offset } => {
            let what = format!("set offset '{name}' of stream '{stream}' to {offset}");
            scope.access.confirm(&what)?;
            node.call("PUT", &one(stream, name), Some(&json!({"offset": offset})))
                .map_err(|error| scope.missing(&format!("stream '{stream}'"), error))?;
            print_result(&what, output);
        }
        OffsetCommand::Delete { stream, name } => {
            let object = format!("offset '{name}' of stream '{stream}'");
            scope.access.confirm(&format!("delete {object}"))?;
            node.call("DELETE", &one(stream, name), None).map_err(|error| scope.missing(&object, error))?;
            print_result(&format!("deleted {object}"), output);
        }
    }
    Ok(())
}

pub(crate) fn producers(Producers { queue, name, forget, count, scope }: &Producers) -> Result<(), CliError> {
    let (node, output) = (scope.access.client()?, scope.access.output);
    let all = format!("{}/producers", scope.path("queues", queue));
    let columns = [
        "name",
        "highest",
        "received",
        "duplicates",
        "missing_count",
        "missing",
        "connections",
        "last_seen_ms",
    ];
    let Some(name) = name else {
        print_list(&node.get(&format!("{all}?count={count}"))?, &columns, output);
        return Ok(());
    };
    let (path, object) =
        (format!("{all}/{}", encode_segment(name)), format!("producer '{name}' of queue '{queue}'"));
    let call = |method| node.call(method, &path, None).map_err(|error| scope.missing(&object, error));
    if *forget {
        scope.access.confirm(&format!("forget {object}"))?;
        call("DELETE")?;
        print_result(&format!("forgot {object}"), output);
    } else {
        print_list(&json!([call("GET")?]), &columns, output);
    }
    Ok(())
}
