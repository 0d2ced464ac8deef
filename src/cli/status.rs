//! `warren status` and `warren health`.

use clap::Args;
use serde_json::{Value, json};

use super::access::{Access, Output};
use super::error::CliError;
use super::http::{ApiClient, encode_segment, reason};
use super::output::{field_text, items, print_cells, print_json, print_object, print_warning};

#[derive(Args, Debug)]
pub(crate) struct Health {
    /// Checks such as alarms, local-alarms, virtual-hosts, port-listener/5672, certificate-expiration/4/weeks
    /// [default: alarms, stopped-parts, storage, virtual-hosts, node-is-quorum-critical, is-in-service]
    checks: Vec<String>,
    #[command(flatten)]
    access: Access,
}

const DEFAULT_CHECKS: [&str; 6] =
    ["alarms", "stopped-parts", "storage", "virtual-hosts", "node-is-quorum-critical", "is-in-service"];

pub(crate) fn status(access: &Access) -> Result<(), CliError> {
    let node = access.client()?;
    let overview = node.get("overview")?;
    let mut pairs = vec![("address", node.address().to_owned())];
    for (name, path) in [
        ("product", "product_name"),
        ("version", "product_version"),
        ("cluster", "cluster_name"),
        ("node", "node"),
        ("connections", "object_totals.connections"),
        ("channels", "object_totals.channels"),
        ("exchanges", "object_totals.exchanges"),
        ("queues", "object_totals.queues"),
        ("consumers", "object_totals.consumers"),
        ("messages ready", "queue_totals.messages_ready"),
        ("messages unacknowledged", "queue_totals.messages_unacknowledged"),
        ("commits pending", "queue_totals.commits_pending"),
        ("publish rate", "message_stats.publish_details.rate"),
        ("deliver rate", "message_stats.deliver_get_details.rate"),
        ("unroutable, dropped", "message_stats.drop_unroutable"),
        ("unroutable, returned", "message_stats.return_unroutable"),
    ] {
        pairs.push((name, field_text(&overview, path)));
    }
    pairs.push(("alarms", alarm_text(&node)?));
    pairs.push(("findings", findings_text(&node).unwrap_or_else(|| "none".to_owned())));
    let stopped = node.request("GET", "health/checks/stopped-parts", None)?;
    if stopped.status.as_u16() == 503 {
        pairs.push(("stopped", reason(&stopped.body)));
    }
    print_object(&pairs, &overview, access.output);
    Ok(())
}

/// Counts the findings that need action, if there are any.
fn findings_text(node: &ApiClient) -> Option<String> {
    let count = node.list("findings").ok()?.iter().filter(|finding| finding["severity"] != "note").count();
    (count > 0).then(|| format!("{count}; see `warren doctor`"))
}

/// Describes the resource alarms of all nodes; empty if the user is not allowed to see them.
fn alarm_text(node: &ApiClient) -> Result<String, CliError> {
    let response = node.request("GET", "health/checks/alarms", None)?;
    Ok(match response.status.as_u16() {
        200 => "none".to_owned(),
        503 => alarm_names(&response.body),
        _ => String::new(),
    })
}

/// Describes the alarms in the response of a health check, such as `memory on node1`. Empty for other checks.
fn alarm_names(response: &Value) -> String {
    let description = |alarm| format!("{} on {}", field_text(alarm, "resource"), field_text(alarm, "node"));
    items(&response["alarms"]).iter().map(description).collect::<Vec<_>>().join(", ")
}

pub(crate) fn health(health: &Health) -> Result<(), CliError> {
    let node = health.access.client()?;
    let defaults = || DEFAULT_CHECKS.iter().map(|check| (*check).to_owned()).collect();
    let checks: Vec<String> = if health.checks.is_empty() { defaults() } else { health.checks.clone() };
    let mut results = Vec::new();
    let mut failed = Vec::new();
    for check in checks {
        let path: Vec<_> = check.split('/').map(encode_segment).collect();
        let path = format!("health/checks/{}", path.join("/"));
        let response = node.request("GET", &path, None)?;
        let is_ok = response.status.is_success();
        if !is_ok && response.status.as_u16() != 503 {
            return Err(node.rejection("GET", &path, &response));
        }
        let details = if is_ok { String::new() } else { failure_text(&response.body) };
        if health.access.output != Output::Json {
            print_cells(&[if is_ok { "ok" } else { "failed" }, &format!("{check}{details}")]);
        }
        results.push(json!({"check": check, "ok": is_ok, "response": response.body}));
        if !is_ok {
            failed.push(check);
        }
    }
    if health.access.output == Output::Json {
        print_json(&results);
    }
    // These checks decide about restarts of the node, so problems of applications must not fail them.
    if health.checks.is_empty()
        && health.access.output == Output::Text
        && let Some(findings) = findings_text(&node)
    {
        print_warning(&format!("findings: {findings}"));
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(CliError::new(CliError::UNHEALTHY, format!("{} is unhealthy: {}", node.address(), failed.join(", "))))
}

fn failure_text(response: &Value) -> String {
    let alarms = alarm_names(response);
    let names = if alarms.is_empty() { alarms } else { format!(": {alarms}") };
    format!(": {}{names}", reason(response))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_health_check_names_the_active_alarms() {
        let alarms = json!([{"node": "a", "resource": "memory"}, {"node": "b", "resource": "disk"}]);
        let response = json!({"status": "failed", "reason": "There are alarms", "alarms": alarms});
        assert_eq!(failure_text(&response), ": There are alarms: memory on a, disk on b");
        assert_eq!(
            failure_text(&json!({"reason": "No active listener", "missing": 1})),
            ": No active listener"
        );
    }
}
