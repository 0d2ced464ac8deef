//! `warren delayed` and `warren transactions`: messages that wait in an exchange.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::access::{Output, VhostAccess, VhostCommand};
use super::error::CliError;
use super::http::encode_segment;
use super::messages::{JobArgs, run_job};
use super::output::{field, print_list, print_result, print_warning};

#[derive(Debug, Subcommand)]
pub(crate) enum DelayedCommand {
    /// Lists delayed messages, paginated in order of arrival
    List(PageArgs),
    /// Deletes delayed messages
    Delete(DelayedJob),
    /// Ends delays now, so that the exchange routes the messages
    Release(DelayedJob),
    /// Moves delayed messages to a queue now
    Move {
        #[command(flatten)]
        job: DelayedJob,
        /// Target queue
        queue: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct DelayedJob {
    exchange: String,
    /// Only messages with this header x-delay-id; * matches any text
    #[arg(long, value_name = "ID")]
    delay_id: Option<String>,
    #[command(flatten)]
    options: JobArgs,
}

#[derive(Args, Debug)]
pub(crate) struct PageArgs {
    exchange: String,
    /// Maximum number of messages
    #[arg(long, short = 'n', default_value_t = 50)]
    count: u32,
    /// Number of messages to skip
    #[arg(long, default_value_t = 0)]
    offset: u64,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TransactionCommand {
    /// Lists half messages
    List {
        #[command(flatten)]
        page: PageArgs,
        /// Only half messages in this state
        #[arg(long, value_parser = ["pending", "in_doubt"])]
        state: Option<String>,
    },
    /// Commits a half message, so that the exchange routes it; this cannot be undone
    Commit { exchange: String, id: String },
    /// Rolls back a half message, which deletes it; this cannot be undone
    Rollback { exchange: String, id: String },
    /// Sends a transaction check to the application now
    Check { exchange: String, id: String },
}

pub(crate) fn delayed(
    VhostCommand { command, scope }: &VhostCommand<DelayedCommand>,
) -> Result<(), CliError> {
    let (action, job, queue) = match command {
        DelayedCommand::List(page) => {
            let mut messages = fetch_page(scope, page, "delayed", "")?;
            for message in messages.as_array_mut().into_iter().flatten() {
                message["delay_id"] = field(message, "properties.headers.x-delay-id").clone();
            }
            let columns = ["id", "delay_id", "remaining_ms", "routing_key", "payload", "deliver_at_ms"];
            print_list(&messages, &columns, scope.access.output);
            return Ok(());
        }
        DelayedCommand::Delete(job) => ("delete", job, None),
        DelayedCommand::Release(job) => ("release", job, None),
        DelayedCommand::Move { job, queue } => ("move", job, Some(queue)),
    };
    let mut what = format!("{action} delayed messages of exchange '{}'", job.exchange);
    let mut body = json!({});
    if let Some(id) = &job.delay_id {
        body["filter"]["headers"]["x-delay-id"] = json!(id);
    }
    if let Some(queue) = queue {
        body["destination_queue"] = json!(queue);
        what = format!("{what} to queue '{queue}'");
    }
    let path = format!("{}/delayed/{action}", scope.path("exchanges", &job.exchange));
    run_job(&path, &what, body, &job.options, &scope.access)
}

pub(crate) fn transactions(
    VhostCommand { command, scope }: &VhostCommand<TransactionCommand>,
) -> Result<(), CliError> {
    let (exchange, id, action, question, result) = match command {
        TransactionCommand::List { page, state } => {
            let query = state.as_ref().map(|state| format!("&state={state}")).unwrap_or_default();
            let columns = ["transaction_id", "state", "checks", "routing_key", "payload", "arrived_ms"];
            print_list(&fetch_page(scope, page, "transactions", &query)?, &columns, scope.access.output);
            return Ok(());
        }
        TransactionCommand::Commit { exchange, id } => (exchange, id, "commit", Some("commit"), "committed"),
        TransactionCommand::Rollback { exchange, id } => {
            (exchange, id, "rollback", Some("roll back"), "rolled back")
        }
        TransactionCommand::Check { exchange, id } => (exchange, id, "check", None, "sent a check for"),
    };
    let object = format!("transaction '{id}' of exchange '{exchange}'");
    if let Some(verb) = question {
        scope.access.confirm(&format!("{verb} {object}"))?;
    }
    let path = format!("{}/transactions/{}/{action}", scope.path("exchanges", exchange), encode_segment(id));
    let node = scope.access.client()?;
    node.call("POST", &path, Some(&json!({}))).map_err(|error| scope.missing(&object, error))?;
    print_result(&format!("{result} {object}"), scope.access.output);
    Ok(())
}

fn fetch_page(scope: &VhostAccess, page: &PageArgs, subject: &str, query: &str) -> Result<Value, CliError> {
    let PageArgs { exchange, count, offset } = page;
    let path =
        format!("{}/{subject}?count={count}&offset={offset}{query}", scope.path("exchanges", exchange));
    fetch_messages(scope, &path)
}

/// Returns a page of messages, and warns if there are more.
pub(super) fn fetch_messages(scope: &VhostAccess, path: &str) -> Result<Value, CliError> {
    let response = scope.access.client()?.get(path)?;
    if field(&response, "timed_out") == true {
        print_warning("the list is incomplete: the search has reached its time limit");
    } else if scope.access.output == Output::Text && !field(&response, "next").is_null() {
        print_warning("there may be more messages: use --count or --offset");
    }
    Ok(field(&response, "messages").clone())
}
