//! `warren list`: lists objects of one type.

use std::cmp::Ordering;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use warren_broker::policy::Pattern;
use warren_broker::spelling::nearest_setting;

use super::access::Access;
use super::error::CliError;
use super::http::{ApiClient, encode_segment};
use super::output::{cell_text, field, field_text, heading, print_rows};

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
    FederationLinks,
    Limits,
    Nodes,
}

impl ObjectKind {
    fn default_columns(self) -> &'static str {
        match self {
            Self::Queues => {
                "vhost,name,type,state,messages,consumers,messages_ready,messages_unacknowledged,policy,\
                 leader,members,in_sync,waiting_for"
            }
            Self::Exchanges => {
                "vhost,name,type,durable,auto_delete,internal,policy,message_stats.unroutable,unroutable_keys"
            }
            Self::Bindings => "vhost,source,destination,destination_type,routing_key,arguments",
            Self::Connections => "user_provided_name,name,user,vhost,state,channels,protocol,ssl",
            Self::Channels => {
                "connection_details.user_provided_name,name,user,vhost,prefetch_count,\
                 messages_unacknowledged,consumer_count,confirm,link.role,link.address"
            }
            Self::Consumers => {
                "queue.vhost,queue.name,channel_details.user_provided_name,consumer_tag,messages_unacknowledged,\
                 oldest_unacknowledged_age_ms,channel_details.name,ack_required,prefetch_count,partition_index,active"
            }
            Self::Users => "name,tags,hashing_algorithm",
            Self::Vhosts => "name,description,tags,default_queue_type,messages",
            Self::Permissions => "user,vhost,configure,write,read",
            Self::TopicPermissions => "user,vhost,exchange,write,read",
            Self::Policies | Self::OperatorPolicies => "vhost,name,pattern,apply-to,priority,definition",
            Self::Parameters => "vhost,component,name,value",
            Self::GlobalParameters => "name,value",
            Self::Shovels => "vhost,name,state,forwarded,pending,node,reason",
            Self::FederationLinks => "vhost,upstream,exchange,queue,status,forwarded,pending,node,reason",
            Self::Limits => "kind,name,limits",
            Self::Nodes => "name,type,running,mem_used,mem_alarm,disk_free_alarm,uptime",
        }
    }

    /// Returns the field that has this heading on a terminal. The name of a field stays as it is.
    fn field_of(self, column: &str) -> &str {
        self.default_columns().split(',').find(|field| heading(field) == column).unwrap_or(column)
    }

    /// Fails for a column that objects of this type never have. Rows omit many fields that are not in use, so the
    /// description of the API decides about those that no row has.
    fn check_column(self, node: &ApiClient, rows: &[Value], column: &str) -> Result<(), CliError> {
        let is_default = self.default_columns().split(',').any(|known| known == column);
        if is_default || rows.iter().any(|row| !field(row, column).is_null()) {
            return Ok(());
        }
        let description = node.get("openapi.json")?;
        let schema_name = match self {
            Self::Policies | Self::OperatorPolicies => "Policy".to_owned(),
            Self::Limits => "Limits".to_owned(),
            _ => format!("{self:?}").trim_end_matches('s').to_owned(),
        };
        let mut schema = &description["components"]["schemas"][schema_name];
        for name in column.split('.') {
            let reference =
                schema["$ref"].as_str().and_then(|path| description.pointer(path.trim_start_matches('#')));
            // Arguments and other tables can have any field.
            let Some(fields) = reference.unwrap_or(schema)["properties"].as_object() else { return Ok(()) };
            schema = fields.get(name).ok_or_else(|| {
                let known = fields.keys().map(String::as_str);
                let hint = match nearest_setting(name, known.clone()) {
                    Some(near) => format!("did you mean '{near}'?"),
                    None => format!("there are: {}", known.collect::<Vec<_>>().join(", ")),
                };
                CliError::usage(format!("no column '{column}'; {hint}"))
            })?;
        }
        Ok(())
    }

    /// Fetches all objects, or those of one virtual host. The name of a type is also its path in the API.
    fn fetch(self, node: &ApiClient, vhost: Option<&str>) -> Result<Vec<Value>, CliError> {
        use ObjectKind::*;
        let mut path = self.to_possible_value().unwrap_or_default().get_name().to_owned();
        let has_vhost_path = matches!(
            self,
            Queues
                | Exchanges
                | Bindings
                | Consumers
                | Policies
                | OperatorPolicies
                | Shovels
                | FederationLinks
        );
        if let Some(vhost) = vhost.filter(|_| has_vhost_path) {
            path = format!("{path}/{}", encode_segment(vhost));
        }
        let mut rows = match self {
            Limits => limits(node)?,
            Queues | Exchanges | Connections | Channels => node.list_pages(&path)?,
            _ => node.list(&path)?,
        };
        if let Some(vhost) = vhost.filter(|_| !has_vhost_path) {
            let column = if self == Vhosts { "name" } else { "vhost" };
            rows.retain(|row| row[column].as_str().is_none_or(|found| found == vhost));
        }
        Ok(rows)
    }
}

pub(crate) fn run(list: &List) -> Result<(), CliError> {
    let node = list.access.client()?;
    let mut rows = list.kind.fetch(&node, list.vhost.as_deref())?;
    let selected: Vec<_> = list.columns.iter().map(|column| list.kind.field_of(column)).collect();
    let sorted = list
        .sort
        .as_deref()
        .map(|sort| (list.kind.field_of(sort.trim_start_matches('-')), sort.starts_with('-')));
    let filtered = list.filter.as_deref().and_then(|filter| filter.split_once('='));
    let filtered = filtered.map(|(column, value)| (list.kind.field_of(column), value));
    for column in selected.iter().copied().chain(sorted.map(|it| it.0)).chain(filtered.map(|it| it.0)) {
        list.kind.check_column(&node, &rows, column)?;
    }
    if let Some(filter) =
        filtered.map(|(column, value)| format!("{column}={value}")).or_else(|| list.filter.clone())
    {
        rows.retain(row_filter(&filter)?);
    }
    if let Some((column, is_reversed)) = sorted {
        rows.sort_by(|one, other| {
            let order = compare(field(one, column), field(other, column));
            if is_reversed { order.reverse() } else { order }
        });
    }
    let is_selected = !list.columns.is_empty();
    let columns: Vec<_> =
        if is_selected { selected } else { list.kind.default_columns().split(',').collect() };
    print_rows(&rows, &columns, is_selected, list.access.output);
    Ok(())
}

fn limits(node: &ApiClient) -> Result<Vec<Value>, CliError> {
    let mut rows = Vec::new();
    for kind in ["vhost", "user"] {
        for limit in node.list(&format!("{kind}-limits"))? {
            rows.push(json!({"kind": kind, "name": limit[kind], "limits": limit["value"]}));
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
    let regex = Pattern::new(filter.to_owned())
        .map_err(|error| CliError::usage(format!("--filter '{filter}': {error}")))?;
    let names = ["name", "user", "source", "consumer_tag"];
    Ok(Box::new(move |row| {
        let name = names.iter().find_map(|name| field(row, name).as_str()).unwrap_or_default();
        let client_names = [
            "user_provided_name",
            "connection_details.user_provided_name",
            "channel_details.user_provided_name",
        ];
        regex.matches(name)
            || client_names
                .iter()
                .filter_map(|path| field(row, path).as_str())
                .any(|name| regex.matches(name))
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
