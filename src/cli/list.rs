//! `warren list`: lists objects of one type.

use std::cmp::Ordering;

use clap::{Args, ValueEnum};
use fancy_regex::Regex;
use serde_json::{Value, json};

use super::access::Access;
use super::error::CliError;
use super::http::{ApiClient, encode_segment};
use super::output::{cell_text, field, field_text, print_rows};

const PAGE_SIZE: usize = 500;

/// Lists objects of one type.
#[derive(Args, Debug)]
pub(crate) struct List {
    /// Type of the objects
    #[arg(value_enum)]
    kind: ObjectKind,
    /// Only objects of this virtual host
    #[arg(long, short = 'V', value_name = "VHOST")]
    vhost: Option<String>,
    /// Comma-separated columns; dots select nested fields, such as message_stats.publish_details.rate
    #[arg(long, short, value_name = "COLUMNS", value_delimiter = ',')]
    columns: Vec<String>,
    /// Column to sort by; a leading minus reverses the order
    #[arg(long, short, value_name = "COLUMN", allow_hyphen_values = true)]
    sort: Option<String>,
    /// Only matching objects: a regular expression for the name, or COLUMN=VALUE
    #[arg(long, short, value_name = "FILTER")]
    filter: Option<String>,
    #[command(flatten)]
    access: Access,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ObjectKind {
    Queues,
    Exchanges,
    Bindings,
    Connections,
    Channels,
    Consumers,
    Users,
    Vhosts,
    Permissions,
    TopicPermissions,
    Policies,
    OperatorPolicies,
    Parameters,
    GlobalParameters,
    Shovels,
    Limits,
    Nodes,
}

impl ObjectKind {
    /// Returns the path, whether it accepts a virtual host, whether it is paginated, and the default columns.
    fn endpoint(self) -> (&'static str, bool, bool, &'static str) {
        match self {
            Self::Queues => (
                "queues",
                true,
                true,
                "vhost,name,type,state,messages,consumers,messages_ready,messages_unacknowledged,policy",
            ),
            Self::Exchanges => {
                ("exchanges", true, true, "vhost,name,type,durable,auto_delete,internal,policy")
            }
            Self::Bindings => {
                ("bindings", true, false, "vhost,source,destination,destination_type,routing_key,arguments")
            }
            Self::Connections => ("connections", false, true, "name,user,vhost,state,channels,protocol,ssl"),
            Self::Channels => (
                "channels",
                false,
                true,
                "name,user,vhost,prefetch_count,messages_unacknowledged,consumer_count,confirm",
            ),
            Self::Consumers => (
                "consumers",
                true,
                false,
                "queue.vhost,queue.name,consumer_tag,channel_details.name,ack_required,prefetch_count,active",
            ),
            Self::Users => ("users", false, false, "name,tags,hashing_algorithm"),
            Self::Vhosts => ("vhosts", false, false, "name,description,tags,default_queue_type,messages"),
            Self::Permissions => ("permissions", false, false, "user,vhost,configure,write,read"),
            Self::TopicPermissions => ("topic-permissions", false, false, "user,vhost,exchange,write,read"),
            Self::Policies => ("policies", true, false, "vhost,name,pattern,apply-to,priority,definition"),
            Self::OperatorPolicies => {
                ("operator-policies", true, false, "vhost,name,pattern,apply-to,priority,definition")
            }
            Self::Parameters => ("parameters", false, false, "vhost,component,name,value"),
            Self::GlobalParameters => ("global-parameters", false, false, "name,value"),
            Self::Shovels => ("shovels", true, false, "vhost,name,state,forwarded,pending,node,reason"),
            Self::Limits => ("", false, false, "kind,name,limits"),
            Self::Nodes => {
                ("nodes", false, false, "name,type,running,mem_used,mem_alarm,disk_free_alarm,uptime")
            }
        }
    }
}

pub(crate) fn run(list: &List) -> Result<(), CliError> {
    let node = list.access.client()?;
    let (path, has_vhost, has_pages, default_columns) = list.kind.endpoint();
    let mut rows = match (list.kind, &list.vhost) {
        (ObjectKind::Limits, _) => limits(&node)?,
        (_, Some(vhost)) if has_vhost => {
            fetch_all(&node, &format!("{path}/{}", encode_segment(vhost)), has_pages)?
        }
        _ => fetch_all(&node, path, has_pages)?,
    };
    if let Some(vhost) = list.vhost.as_deref().filter(|_| !has_vhost) {
        let vhost_column = if list.kind == ObjectKind::Vhosts { "name" } else { "vhost" };
        rows.retain(|row| field(row, vhost_column).as_str().is_none_or(|found| found == vhost));
    }
    if let Some(filter) = &list.filter {
        let keeps = row_filter(filter)?;
        rows.retain(|row| keeps(row));
    }
    if let Some(sort) = &list.sort {
        let (column, is_reversed) =
            sort.strip_prefix('-').map_or((sort.as_str(), false), |name| (name, true));
        rows.sort_by(|one, other| {
            let order = compare(field(one, column), field(other, column));
            if is_reversed { order.reverse() } else { order }
        });
    }
    let is_selected = !list.columns.is_empty();
    let selected = || list.columns.iter().map(String::as_str).collect();
    let columns: Vec<_> = if is_selected { selected() } else { default_columns.split(',').collect() };
    print_rows(&rows, &columns, is_selected, list.access.output);
    Ok(())
}

/// Fetches all objects of a path, page by page if it is paginated.
pub(crate) fn fetch_all(node: &ApiClient, path: &str, has_pages: bool) -> Result<Vec<Value>, CliError> {
    if !has_pages {
        return Ok(as_rows(node.get(path)?));
    }
    let mut rows = Vec::new();
    for page in 1.. {
        let response = node.get(&format!("{path}?page={page}&page_size={PAGE_SIZE}"))?;
        let pages = response.get("page_count").and_then(Value::as_u64);
        let Some(items) = response.get("items").cloned() else { return Ok(as_rows(response)) };
        rows.extend(as_rows(items));
        if pages.is_none_or(|pages| page >= pages) {
            break;
        }
    }
    Ok(rows)
}

fn as_rows(response: Value) -> Vec<Value> {
    match response {
        Value::Array(rows) => rows,
        Value::Null => Vec::new(),
        one => vec![one],
    }
}

fn limits(node: &ApiClient) -> Result<Vec<Value>, CliError> {
    let mut rows = Vec::new();
    for (path, kind, name) in [("vhost-limits", "vhost", "vhost"), ("user-limits", "user", "user")] {
        for limit in fetch_all(node, path, false)? {
            rows.push(json!({"kind": kind, "name": field(&limit, name), "limits": field(&limit, "value")}));
        }
    }
    Ok(rows)
}

/// Decides whether a row is shown.
type RowFilter = Box<dyn Fn(&Value) -> bool>;

fn row_filter(filter: &str) -> Result<RowFilter, CliError> {
    if let Some((column, expected)) = filter.split_once('=') {
        let (column, expected) = (column.to_owned(), expected.to_owned());
        return Ok(Box::new(move |row| field_text(row, &column) == expected));
    }
    let regex =
        Regex::new(filter).map_err(|error| CliError::usage(format!("--filter '{filter}': {error}")))?;
    let names = ["name", "user", "source", "consumer_tag"];
    Ok(Box::new(move |row| {
        let name = names.iter().find_map(|name| field(row, name).as_str()).unwrap_or_default();
        regex.is_match(name).unwrap_or(false)
    }))
}

fn compare(one: &Value, other: &Value) -> Ordering {
    match (one.as_f64(), other.as_f64()) {
        (Some(one), Some(other)) => one.total_cmp(&other),
        (Some(_), None) => Ordering::Greater,
        (None, Some(_)) => Ordering::Less,
        (None, None) => cell_text(one).cmp(&cell_text(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_matches_names_or_column_values() {
        let row = json!({"name": "orders.eu", "vhost": "/", "durable": true, "messages": 3});
        assert!(row_filter("^orders").unwrap()(&row));
        assert!(!row_filter("^eu").unwrap()(&row));
        assert!(row_filter("durable=true").unwrap()(&row));
        assert!(!row_filter("messages=4").unwrap()(&row));
        assert!(row_filter("(").is_err());
    }

    #[test]
    fn numbers_sort_numerically_and_missing_values_first() {
        let mut values = [json!(10), json!(9), json!(null), json!(10.5)];
        values.sort_by(compare);
        assert_eq!(values, [json!(null), json!(9), json!(10), json!(10.5)]);
    }
}
