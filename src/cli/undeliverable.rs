//! `warren undeliverable`: messages that the broker could not place.

use clap::{Args, Subcommand};
use serde_json::json;

use super::access::{VhostAccess, VhostCommand};
use super::error::CliError;
use super::http::encode_segment;
use super::messages::{JobArgs, run_job};
use super::output::{field, print_list, print_warning};
use super::waiting::fetch_messages;

#[derive(Debug, Subcommand)]
pub(crate) enum UndeliverableCommand {
    /// Counts the messages by source and reason, and suggests a remedy
    List {
        #[command(flatten)]
        selection: Selection,
        /// Show individual messages instead of the summary
        #[arg(long)]
        messages: bool,
        /// Maximum number of messages
        #[arg(long, short = 'n', default_value_t = 50)]
        count: u32,
        /// Number of messages to skip
        #[arg(long, default_value_t = 0)]
        offset: u64,
    },
    /// Retries the routing that failed; messages that fail again are kept
    Retry(UndeliverableJob),
    /// Moves messages to a queue
    Move {
        /// Target queue
        queue: String,
        #[command(flatten)]
        job: UndeliverableJob,
    },
    /// Deletes messages
    Delete(UndeliverableJob),
}

#[derive(Args, Debug)]
pub(crate) struct UndeliverableJob {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    options: JobArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Selection {
    /// Only messages from this queue or exchange
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// Only messages with this reason, such as no_route
    #[arg(long)]
    reason: Option<String>,
    /// Select only the messages that the broker retries automatically; by default they are excluded
    #[arg(long)]
    at_least_once: bool,
}

impl Selection {
    fn path(&self, scope: &VhostAccess) -> String {
        scope.path("undeliverable", if self.at_least_once { "at-least-once" } else { "messages" })
    }

    /// Returns the given criteria with their names in the HTTP API.
    fn criteria(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let criteria = [("source", self.source.as_deref()), ("reason", self.reason.as_deref())];
        criteria.into_iter().filter_map(|(name, value)| Some((name, value?)))
    }
}

pub(crate) fn run(
    VhostCommand { command, scope }: &VhostCommand<UndeliverableCommand>,
) -> Result<(), CliError> {
    let (action, job, queue) = match command {
        UndeliverableCommand::List { selection, messages: false, .. } => {
            return list_groups(scope, selection);
        }
        UndeliverableCommand::List { selection, count, offset, .. } => {
            return list_messages(scope, selection, *count, *offset);
        }
        UndeliverableCommand::Retry(job) => ("retry", job, None),
        UndeliverableCommand::Delete(job) => ("delete", job, None),
        UndeliverableCommand::Move { queue, job } => ("move", job, Some(queue)),
    };
    let mut what = format!("{action} undeliverable messages of vhost '{}'", scope.vhost);
    let mut body = json!({});
    for (name, value) in job.selection.criteria() {
        body["filter"][name] = json!(value);
        what = format!("{what}, {name} '{value}'");
    }
    if let Some(queue) = queue {
        body["destination_queue"] = json!(queue);
        what = format!("{what} to queue '{queue}'");
    }
    run_job(&format!("{}/{action}", job.selection.path(scope)), &what, body, &job.options, &scope.access)
}

fn list_groups(scope: &VhostAccess, selection: &Selection) -> Result<(), CliError> {
    let mut groups =
        scope.access.client()?.get(&format!("undeliverable/{}", encode_segment(&scope.vhost)))?;
    if let Some(groups) = groups.as_array_mut() {
        if groups.iter().any(|group| field(group, "is_complete") == false) {
            print_warning("there are more messages than could be counted");
        }
        groups.retain(|group| {
            selection.criteria().all(|(name, value)| field(group, name) == value)
                && (!selection.at_least_once || field(group, "at_least_once") == true)
        });
    }
    let columns =
        ["source", "reason", "count", "at_least_once", "exchange", "routing_key", "queue", "remedy"];
    print_list(&groups, &columns, scope.access.output);
    Ok(())
}

fn list_messages(
    scope: &VhostAccess,
    selection: &Selection,
    count: u32,
    offset: u64,
) -> Result<(), CliError> {
    let mut path = format!("{}?count={count}&offset={offset}", selection.path(scope));
    for (name, value) in selection.criteria() {
        path = format!("{path}&{name}={}", encode_segment(value));
    }
    let columns =
        ["id", "undeliverable.source", "undeliverable.reason", "exchange", "routing_key", "payload"];
    print_list(&fetch_messages(scope, &path)?, &columns, scope.access.output);
    Ok(())
}
