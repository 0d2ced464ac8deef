//! Lists everything on the old broker that matters for a migration, as `ok`, `differs` or `unsupported`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use warren_config::Port;

use super::progress::{clients, publish_rate};
use super::{Migration, is_upstream, is_warren, limits, links, must_wait};
use crate::cli::definitions::send_import;
use crate::cli::error::CliError;
use crate::cli::output::{cell_text, items};

pub(super) const COLUMNS: [&str; 5] = ["result", "kind", "vhost", "name", "details"];

pub(super) const OK: &str = "ok";
pub(super) const DIFFERS: &str = "differs";
const UNSUPPORTED: &str = "unsupported";

/// The names of listeners and connections contain this word if they use the one protocol that Warren lacks.
const MISSING_PROTOCOL: &str = "stream";

/// Returns rows with [`COLUMNS`].
pub(super) fn findings(migration: &Migration, definitions: &Value) -> Result<Vec<Value>, CliError> {
    let (old, node) = (migration.old.api(), &migration.node);
    let overview = old.get("overview")?;
    let (report, _) = send_import(node, definitions, None, true)?;
    let (own_overview, queues) = (node.get("overview")?, old.list_pages("queues")?);
    let mut rows = vec![version("old", &overview), version("new", &own_overview)];
    rows.extend(listeners(&overview, &own_overview));
    rows.extend(imports(&report));
    rows.extend(cautions(migration, definitions));
    rows.extend(leftovers(migration, definitions)?);
    rows.extend(queues.iter().filter(|_| !is_warren(&overview)).filter_map(dropped_duplicates));
    rows.extend(limits::findings(migration, [&overview, &own_overview], &queues)?);
    rows.extend(queues.iter().map(queue));
    rows.extend(clients(old)?.iter().map(client));
    Ok(rows)
}

pub(super) fn finding(result: &str, kind: &str, object: &Value, details: &str) -> Value {
    json!({"result": result, "kind": kind, "vhost": object["vhost"], "name": object["name"], "details": details})
}

fn version(name: &str, overview: &Value) -> Value {
    let product = overview["product_name"].as_str().unwrap_or("RabbitMQ");
    let version = overview.get("product_version").unwrap_or_else(|| &overview["rabbitmq_version"]);
    finding(OK, "broker", &json!({"name": name}), &format!("{product} {}", cell_text(version)))
}

/// Reports the ports of the old broker for protocols that Warren lacks, or for which its port is closed.
fn listeners(overview: &Value, own_overview: &Value) -> Vec<Value> {
    let names = |overview: &Value| -> BTreeSet<_> {
        items(&overview["listeners"]).iter().map(|listener| cell_text(&listener["protocol"])).collect()
    };
    let report = |name: &String| {
        let object = json!({"name": name});
        if name.contains(MISSING_PROTOCOL) {
            return Some(finding(UNSUPPORTED, "listener", &object, "clients must use another protocol"));
        }
        let port = Port::OPTIONAL.iter().find(|port| port.name == name)?;
        Some(finding(DIFFERS, "listener", &object, &format!("disabled in Warren; set {}", port.setting)))
    };
    names(overview).difference(&names(own_overview)).filter_map(report).collect()
}

/// Counts the definitions that can be imported unchanged. Lists the others, and those that give access.
fn imports(report: &Value) -> Vec<Value> {
    let (mut counts, mut listed, mut problems) = (BTreeMap::<_, u64>::new(), Vec::new(), Vec::new());
    for object in items(&report["objects"]) {
        let kind = cell_text(&object["kind"]);
        listed.extend(
            object["details"]
                .as_str()
                .filter(|_| object["outcome"] != "failed")
                .map(|details| finding(OK, &kind, object, details)),
        );
        match object["reason"].as_str() {
            None => *counts.entry(kind).or_default() += 1,
            Some(reason) if object["outcome"] == "failed" => {
                problems.push(finding(UNSUPPORTED, &kind, object, reason));
            }
            Some(reason) => problems.push(finding(DIFFERS, &kind, object, reason)),
        }
    }
    let count_row =
        |(kind, count)| finding(OK, "definitions", &json!({"name": kind}), &format!("{count} to import"));
    counts.into_iter().map(count_row).chain(listed).chain(problems).collect()
}

/// Returns definitions that can be imported, but need the operator's attention while both brokers run.
fn cautions(migration: &Migration, definitions: &Value) -> Vec<Value> {
    let mut rows = Vec::new();
    let mut add = |kind: &str, details: &str, applies: &dyn Fn(&Value) -> bool| {
        let objects = items(&definitions[format!("{kind}s")]).iter().filter(|object| applies(object));
        rows.extend(objects.map(|object| finding(DIFFERS, kind, object, details)));
    };
    add(
        "parameter",
        "the shovel is imported in the last step; until then it runs only on the old broker",
        &|parameter| must_wait(parameter) && !is_upstream(parameter),
    );
    add(
        "parameter",
        "the upstream is imported in the last step, but the cluster name is not; afterwards delete the \
         upstream on the old broker, or messages will arrive twice",
        &|parameter| must_wait(parameter) && is_upstream(parameter),
    );
    add("exchange", "delayed messages are not counted: wait until all are due", &|exchange| {
        exchange["type"] == "x-delayed-message"
    });
    let (old_login, own_login) = (migration.old.api().login(), migration.node.login());
    add(
        "user",
        "the import replaces the password and tags of the user that runs this command with those \
         on the old broker",
        &|user| own_login != old_login && own_login.is_some_and(|(name, _)| user["name"] == name),
    );
    let (link_user, _) = old_login.unwrap_or_default();
    add(
        "vhost",
        "the user in AMQP_URI needs permissions in this vhost, or the migration links will fail",
        &|vhost| {
            !items(&definitions["permissions"])
                .iter()
                .any(|granted| granted["user"] == link_user && granted["vhost"] == vhost["name"])
        },
    );
    rows
}

/// Returns the definitions that only Warren has. An import deletes nothing, so they may have been deleted on the old
/// broker since an earlier run.
fn leftovers(migration: &Migration, definitions: &Value) -> Result<Vec<Value>, CliError> {
    let (own, (own_user, _)) =
        (migration.node.get("definitions")?, migration.node.login().unwrap_or_default());
    let mut rows = Vec::new();
    for (kind, list, fields) in [
        ("user", "users", &["name"][..]),
        ("permission", "permissions", &["user"]),
        ("policy", "policies", &["name"]),
        ("binding", "bindings", &["source", "destination", "routing_key"]),
    ] {
        let key = |object: &Value| {
            let name: Vec<_> = fields.iter().map(|field| cell_text(&object[field])).collect();
            (cell_text(&object["vhost"]), name.join(" "))
        };
        let known: BTreeSet<_> = items(&definitions[list]).iter().map(key).collect();
        for (vhost, name) in items(&own[list]).iter().map(key).filter(|key| !known.contains(key)) {
            if name != own_user || matches!(kind, "policy" | "binding") {
                let details = "only in Warren; if it was deleted on the old broker, delete it here too";
                rows.push(finding(DIFFERS, kind, &json!({"vhost": vhost, "name": name}), details));
            }
        }
    }
    Ok(rows)
}

/// Returns a finding for a queue with an argument that has no effect in a plain RabbitMQ, but removes messages in Warren.
fn dropped_duplicates(queue: &Value) -> Option<Value> {
    let names = ["x-message-deduplication", "x-producer-sequences"];
    let name = names.into_iter().find(|name| !queue["arguments"][name].is_null())?;
    let details =
        format!("{name} drops duplicates in Warren, also among moved messages; RabbitMQ may ignore it");
    Some(finding(DIFFERS, "queue", queue, &details))
}

fn queue(queue: &Value) -> Value {
    let [messages, consumers] =
        ["messages", "consumers"].map(|name| queue[name].as_u64().unwrap_or_default());
    let details = format!("{messages} messages, {} published/s, {consumers} consumers", publish_rate(queue));
    match links::obstacle(queue) {
        None => finding(OK, "queue", queue, &details),
        Some(obstacle) => finding(DIFFERS, "queue", queue, &format!("{details}; {obstacle}")),
    }
}

fn client(client: &Value) -> Value {
    let [count, user, protocol] = ["connections", "user", "protocol"].map(|name| cell_text(&client[name]));
    // RabbitMQ reports the protocol of a new connection only after some seconds.
    let is_missing = protocol.to_lowercase().contains(MISSING_PROTOCOL);
    let result = if is_missing { UNSUPPORTED } else { OK };
    let object = json!({"vhost": client["vhost"], "name": client["address"]});
    finding(result, "client", &object, &format!("{count} connections of {user}, {protocol}"))
}
