//! Compares the limits of the two brokers: message size, consumer timeout, delivery limits and connections.

use serde_json::{Value, json};

use super::check::{DIFFERS, OK, finding};
use super::{Migration, is_warren, links};
use crate::cli::error::CliError;
use crate::cli::output::{cell_text, items};

/// Connections of the links to one vhost: on the old broker, and in Warren.
const LINK_CONNECTIONS: u64 = 1;
/// The default of Warren, and of RabbitMQ since 4.0.
const DEFAULT_DELIVERY_LIMIT: u64 = 20;

/// Returns rows of the check. `old` and `new` are the overviews of the brokers.
pub(super) fn findings(
    migration: &Migration,
    [old, new]: [&Value; 2],
    queues: &[Value],
) -> Result<Vec<Value>, CliError> {
    let api = migration.old.api();
    // RabbitMQ shows its configuration as Erlang terms.
    let terms = if is_warren(old) { Value::Null } else { api.get("config/effective").unwrap_or_default() };
    let of_old = |name: &str| old["limits"][name].as_u64().or_else(|| erlang_number(terms.as_str()?, name));
    let mut rows = Vec::new();
    for (name, unit, remedy) in [
        (
            "max_message_size",
            "bytes",
            "larger messages stay on the old broker: raise limits.message_bytes_max",
        ),
        ("consumer_timeout", "ms", "slow consumers are interrupted: raise limits.consumer_timeout_ms"),
    ] {
        let own = new["limits"][name].as_u64().unwrap_or_default();
        let theirs = of_old(name);
        let shown = theirs.map_or_else(|| "unknown".to_owned(), |limit| limit.to_string());
        let details = format!("{shown} on the old broker, {own} {unit} in Warren");
        // Zero means no limit.
        let fits = own == 0 || theirs.is_some_and(|limit| (1..=own).contains(&limit));
        let (result, details) = if fits { (OK, details) } else { (DIFFERS, format!("{details}; {remedy}")) };
        rows.push(finding(result, "limit", &json!({"name": name}), &details));
    }
    rows.extend(queues.iter().filter_map(|queue| delivery_limit(old, queue)));

    let mut connections = api.list_pages("connections")?;
    connections.retain(|connection| !links::owns(connection));
    let node_limit = &new["limits"]["connections_max"];
    rows.extend(capacity(
        &json!({"name": "connections_max"}),
        node_limit,
        connections.len(),
        LINK_CONNECTIONS,
    ));
    for limits in api.list("vhost-limits")? {
        let used = connections.iter().filter(|connection| connection["vhost"] == limits["vhost"]).count();
        let object = json!({"vhost": limits["vhost"], "name": "max-connections"});
        rows.extend(capacity(&object, &limits["value"]["max-connections"], used, LINK_CONNECTIONS));
    }
    let (user, _) = api.login().unwrap_or_default();
    let own_connections = || connections.iter().filter(|connection| connection["user"] == user);
    let channels = own_connections().filter_map(|connection| connection["channels"].as_u64()).sum::<u64>();
    let vhosts = api.list("vhosts")?.len() as u64;
    for limits in items(&api.get("user-limits").unwrap_or_default()).iter().filter(|it| it["user"] == user) {
        for (name, used, needed) in [
            ("max-connections", own_connections().count(), vhosts * LINK_CONNECTIONS),
            ("max-channels", usize::try_from(channels).unwrap_or(usize::MAX), queues.len() as u64),
        ] {
            let object = json!({"name": format!("{name} of {user}")});
            rows.extend(capacity(&object, &limits["value"][name], used, needed));
        }
    }
    Ok(rows)
}

/// Returns whether the links fit into a limit, if it is set.
fn capacity(object: &Value, limit: &Value, used: usize, needed: u64) -> Option<Value> {
    let limit = limit.as_u64()?;
    let details = format!("{limit} allowed, {used} in use, the links need {needed}");
    Some(if (used as u64).saturating_add(needed) < limit {
        finding(OK, "limit", object, &details)
    } else {
        finding(
            DIFFERS,
            "limit",
            object,
            &format!("{details}; raise the limit, or clients will be unable to connect"),
        )
    })
}

fn delivery_limit(old: &Value, queue: &Value) -> Option<Value> {
    let set =
        [&queue["arguments"]["x-delivery-limit"], &queue["effective_policy_definition"]["delivery-limit"]];
    let has_default = is_warren(old) || !cell_text(&old["rabbitmq_version"]).starts_with("3.");
    let (result, details) = match set.into_iter().filter_map(Value::as_u64).min() {
        Some(limit @ 0..=2) => (
            DIFFERS,
            format!(
                "delivery limit {limit}; each link failure counts as a delivery attempt, so \
                               raise the limit first"
            ),
        ),
        _ if queue["type"] != "quorum" => return None,
        Some(limit) => (OK, format!("delivery limit {limit} on both brokers")),
        None if set.iter().any(|limit| !limit.is_null()) => return None,
        None if has_default => (OK, format!("delivery limit {DEFAULT_DELIVERY_LIMIT} on both brokers")),
        None => (
            DIFFERS,
            format!(
                "no delivery limit on the old broker, {DEFAULT_DELIVERY_LIMIT} in Warren; to remove it, \
                 set delivery-limit to -1 in a policy"
            ),
        ),
    };
    Some(finding(result, "limit", queue, &details))
}

/// Finds `{name,123}`.
fn erlang_number(terms: &str, name: &str) -> Option<u64> {
    let mut values = terms.split('{').filter_map(|term| term.strip_prefix(name)?.strip_prefix(','));
    values.find_map(|rest| rest.split('}').next()?.trim().parse().ok())
}
