//! `warren log-level`: shows or changes the log filter of a node.

use clap::Args;
use serde_json::{Map, Value};

use super::access::Access;
use super::error::CliError;
use super::output::{field_text, print_object};

#[derive(Args, Debug)]
pub(crate) struct LogLevel {
    /// New filter: off, error, warn, info, debug, trace, or a list such as info,warren::node=debug
    filter: Option<String>,
    /// New filter for log lines published to the exchange amq.rabbitmq.log
    #[arg(long, value_name = "FILTER")]
    exchange: Option<String>,
    #[command(flatten)]
    access: Access,
}

pub(crate) fn run(args: &LogLevel) -> Result<(), CliError> {
    let node = args.access.client()?;
    let filters = [("filter", &args.filter), ("exchange", &args.exchange)].into_iter();
    let filters = filters.filter_map(|(name, value)| Some((name.to_owned(), value.clone()?.into())));
    let filters: Map<String, Value> = filters.collect();
    let response = if filters.is_empty() {
        node.get("log-level")?
    } else {
        node.call("PUT", "log-level", Some(&Value::Object(filters)))?
    };
    let pairs = ["node", "filter", "exchange"].map(|name| (name, field_text(&response, name)));
    print_object(&pairs, &response, args.access.output);
    Ok(())
}
