//! Health checks for load balancers and monitoring: 200 if healthy, otherwise 503 with the reason.

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::get;
use hyper::StatusCode;
use serde_json::{Value, json};
use warren_broker::arguments::describe_object;
use warren_broker::channel::unacked::Settlement;
use warren_protocol::properties::Properties;
use warren_server::statistics::{NodeStats, StoppedPart};
use warren_server::{Control, GroupOverview, Publication, QueueOverview, QueueSpec, expiring_certificates};

use super::nodes;
use super::rights::Rights;
use crate::http::{Api, ApiError, ApiResult, Caller, Monitoring, NamePattern, reply};

pub(super) fn routes() -> Router<Api> {
    let check = |path: &str| format!("/api/health/checks/{path}");
    Router::new()
        .route(&check("alarms"), get(alarms))
        .route(&check("local-alarms"), get(local_alarms))
        .route(&check("certificate-expiration/{within}/{unit}"), get(certificate_expiration))
        .route(&check("port-listener/{port}"), get(port_listener))
        .route(&check("protocol-listener/{protocol}"), get(protocol_listener))
        .route(&check("stopped-parts"), get(stopped_parts))
        .route(&check("storage"), get(storage))
        .route(&check("virtual-hosts"), get(always_ok))
        .route(&check("node-is-quorum-critical"), get(node_is_quorum_critical))
        .route(&check("node-is-mirror-sync-critical"), get(node_is_quorum_critical))
        .route(&check("quorum-queues-without-elected-leaders/all-vhosts"), get(without_leaders))
        .route(
            &check("quorum-queues-without-elected-leaders/all-vhosts/pattern/{pattern}"),
            get(without_leaders),
        )
        .route(&check("quorum-queues-without-elected-leaders/vhost/{vhost}"), get(without_leaders_in))
        .route(
            &check("quorum-queues-without-elected-leaders/vhost/{vhost}/pattern/{pattern}"),
            get(without_leaders_in),
        )
        .route(&check("metadata-store/initialized"), get(metadata_store))
        .route(&check("metadata-store/initialized/with-data"), get(metadata_store))
        .route(&check("is-in-service"), get(is_in_service))
        .route(&check("ready-to-serve-clients"), get(ready_to_serve_clients))
        .route(&check("below-node-connection-limit"), get(below_connection_limit))
        .route(&check("reached-target-cluster-size"), get(reached_target_cluster_size))
        .route("/api/aliveness-test/{vhost}", get(aliveness))
        .route("/api/healthchecks/node", get(local_alarms))
        .route("/api/healthchecks/node/{node}", get(node_by_name))
}

fn ok() -> Response {
    reply::json(&json!({"status": "ok"}))
}

fn failed(reason: &str, mut details: Value) -> Response {
    details["status"] = json!("failed");
    details["reason"] = json!(reason);
    reply::with_status(StatusCode::SERVICE_UNAVAILABLE, &details)
}

/// Fails if there are problems, and lists them in the field `name`.
fn ok_without(name: &str, problems: impl IntoIterator<Item = Value>, reason: &str) -> Response {
    let problems = Vec::from_iter(problems);
    if problems.is_empty() { ok() } else { failed(reason, json!({name: problems})) }
}

/// Always succeeds: a node that lacks anything essential would not have started.
async fn always_ok(_: Caller) -> Response {
    ok()
}

fn alarms_of(node: &NodeStats) -> impl Iterator<Item = Value> {
    let all = [
        (node.resources.memory_alarm, "memory"),
        (node.resources.disk_alarm, "disk"),
        (node.resources.majority_alarm, "cluster_majority"),
    ];
    let name = node.name.clone();
    all.into_iter()
        .filter(|(is_on, _)| *is_on)
        .map(move |(_, resource)| json!({"node": name, "resource": resource}))
}

async fn alarms(caller: Caller) -> Response {
    let nodes = caller.control.statistics().node_list().await.value;
    ok_without("alarms", nodes.iter().flat_map(alarms_of), "There are alarms in effect in the cluster")
}

async fn local_alarms(caller: Caller) -> Response {
    let node = caller.control.statistics().own_node().await;
    ok_without("alarms", alarms_of(&node), "There are alarms in effect on the node")
}

/// Fails if a queue, group or task has stopped on any node. The reason names them only to users who may see all vhosts.
async fn stopped_parts(caller: Caller) -> Response {
    let mut stopped = Vec::new();
    for node in &caller.control.statistics().node_list().await.value {
        let describe = |it: &StoppedPart| format!("{} on {} ({})", it.part, node.name, it.reason);
        stopped.extend(node.stopped.iter().map(describe));
    }
    match (stopped.is_empty(), caller.is_monitoring()) {
        (true, _) => ok(),
        (false, true) => failed(&stopped.join(", "), json!({"stopped": stopped})),
        (false, false) => failed("a queue, group or task has stopped", json!({})),
    }
}

/// Fails while a node of the cluster knows of damage in its data directory.
async fn storage(caller: Caller) -> Response {
    let nodes = caller.control.statistics().node_list().await.value;
    let damaged: Vec<_> = nodes.iter().filter(|node| node.storage.damaged_places > 0).collect();
    let names: Vec<_> = damaged.iter().map(|node| node.name.as_str()).collect();
    let reason = format!(
        "Stored data is damaged on {}; the node's log names the damaged place and the remedy",
        names.join(", ")
    );
    let fields =
        |node: &&NodeStats| json!({"node": node.name, "damaged_places": node.storage.damaged_places});
    ok_without("nodes", damaged.iter().map(fields), &reason)
}

async fn node_by_name(caller: Caller, Path(name): Path<String>) -> ApiResult {
    let node = nodes::find(&caller.control, &name).await?;
    Ok(ok_without("alarms", alarms_of(&node), "There are alarms in effect on the node"))
}

async fn certificate_expiration(
    _: Caller,
    State(api): State<Api>,
    Path((within, unit)): Path<(String, String)>,
) -> ApiResult {
    let within: i64 = within
        .parse()
        .ok()
        .filter(|within| *within >= 0)
        .ok_or_else(|| ApiError::bad_request("Invalid expiration value."))?;
    let days = match unit.as_str() {
        "days" => 1,
        "weeks" => 7,
        "months" => 30,
        "years" => 365,
        _ => {
            let reason = "Time unit not recognised. Supported units: days, weeks, months, years.";
            return Err(ApiError::bad_request(reason));
        }
    };
    let expired = expiring_certificates(&api.config, within.saturating_mul(days));
    let expired = expired.iter().map(|certificate| json!(certificate));
    Ok(ok_without("expired", expired, "Certificates expiring"))
}

async fn port_listener(caller: Caller, Path(port): Path<String>) -> ApiResult {
    let port: u16 = port.parse().map_err(|_| ApiError::bad_request("Invalid port"))?;
    let ports: Vec<u16> = caller.control.listeners().into_iter().map(|(_, address)| address.port()).collect();
    if ports.contains(&port) {
        return Ok(reply::json(&json!({"status": "ok", "port": port})));
    }
    Ok(failed("No active listener", json!({"missing": port, "ports": ports})))
}

async fn protocol_listener(caller: Caller, Path(names): Path<String>) -> Response {
    let requested: Vec<_> = names.split(',').map(protocol).collect();
    let mut protocols: Vec<_> =
        caller.control.listeners().into_iter().map(|(protocol, _)| protocol).collect();
    protocols.dedup();
    let missing: Vec<_> =
        requested.iter().filter(|requested| !protocols.contains(&requested.as_str())).collect();
    // RabbitMQ 3 accepts one protocol, RabbitMQ 4 a list.
    match (requested.as_slice(), missing.is_empty()) {
        ([requested], true) => reply::json(&json!({"status": "ok", "protocol": requested})),
        (_, true) => reply::json(&json!({"status": "ok", "protocols": protocols})),
        ([_], false) => failed("No active listener", json!({"missing": names, "protocols": protocols})),
        (_, false) => failed("No active listener", json!({"missing": missing, "protocols": protocols})),
    }
}

fn protocol(name: &str) -> String {
    match name.to_ascii_lowercase().as_str() {
        "amqp" | "amqp091" | "amqp0-9-1" | "amqp0.9.1" | "amqp091/0-9-1" | "amqp10" | "amqp1.0"
        | "amqp1_0" => "amqp".to_owned(),
        "amqps" | "amqp-ssl" | "amqp_ssl" => "amqp/ssl".to_owned(),
        "stomps" | "stomp-ssl" | "stomp_ssl" | "stomp+tls" => "stomp/ssl".to_owned(),
        "web-stomp" | "web_stomp" | "webstomp" => "http/web-stomp".to_owned(),
        "web-stomp/ssl" | "web_stomp/ssl" => "https/web-stomp".to_owned(),
        "mqtts" | "mqtt-ssl" | "mqtt_ssl" | "mqtt+tls" => "mqtt/ssl".to_owned(),
        "web-mqtt" | "web_mqtt" | "webmqtt" => "http/web-mqtt".to_owned(),
        "web-mqtt/ssl" | "web_mqtt/ssl" => "https/web-mqtt".to_owned(),
        other => other.to_owned(),
    }
}

/// Checks whether Raft groups would lose their majority without this node, or have already lost it. All users
/// see the result, but only the queues of virtual hosts that they have access to.
async fn node_is_quorum_critical(caller: Caller) -> ApiResult {
    let status = caller.control.cluster().status(true).await?;
    if status.nodes.len() < 2 {
        return Ok(reply::json(&json!({"status": "ok", "reason": "single node cluster"})));
    }
    let is_up = |number| status.nodes.iter().any(|node| node.node == number && node.is_up);
    let is_critical = |group: &GroupOverview| {
        let is_member = group.members.iter().any(|member| member.node == status.reporting_node);
        // A replica that is damaged, has stopped or is far behind cannot take this node's place in the majority.
        let others = group
            .members
            .iter()
            .filter(|member| member.node != status.reporting_node && is_up(member.node) && member.is_in_sync)
            .count();
        // The members of a group without a leader are unknown.
        !group.has_leader() || is_member && group.members.len() > 1 && others < group.members.len() / 2 + 1
    };
    let groups: Vec<_> = status.groups.iter().filter(|group| is_critical(group)).collect();
    if groups.is_empty() {
        return Ok(ok());
    }
    let is_visible = |vhost: &str| caller.is_monitoring() || caller.control.may_access_vhost(vhost);
    let queues: Vec<_> = status
        .queues
        .iter()
        .filter(|queue| is_visible(&queue.vhost) && groups.iter().any(|group| group.group == queue.group))
        .map(queue_fields)
        .collect();
    let reason = "There are quorum queues that would lose their quorum if the target node is shut down";
    Ok(failed(reason, json!({"queues": queues})))
}

fn queue_fields(queue: &QueueOverview) -> Value {
    let QueueOverview { name, vhost, .. } = queue;
    let readable_name = describe_object("queue", name, vhost);
    json!({"name": name, "readable_name": readable_name, "virtual_host": vhost, "type": "quorum"})
}

async fn without_leaders(caller: Monitoring, pattern: Option<Path<String>>) -> ApiResult {
    leaderless(&caller.control, None, pattern.as_ref().map(|Path(pattern)| pattern.as_str())).await
}

async fn without_leaders_in(caller: Caller, Path(path): Path<Vec<String>>) -> ApiResult {
    let vhost = path.first().ok_or_else(ApiError::object_not_found)?;
    caller.require_visible(vhost)?;
    leaderless(&caller.control, Some(vhost), path.get(1).map(String::as_str)).await
}

async fn leaderless(control: &Control, vhost: Option<&str>, pattern: Option<&str>) -> ApiResult {
    let pattern = NamePattern::new(pattern.unwrap_or(""))?;
    let status = control.cluster().status(true).await?;
    let has_leader =
        |group| status.groups.iter().any(|overview| overview.group == group && overview.has_leader());
    let is_leaderless =
        |queue: &&QueueOverview| !has_leader(queue.group) && vhost.is_none_or(|vhost| *queue.vhost == *vhost);
    let mut queues: Vec<_> = status.queues.iter().filter(is_leaderless).collect();
    pattern.retain(&mut queues, |queue| Some((&*queue.name).into()))?;
    let reason = "Detected quorum queues without an elected leader";
    Ok(ok_without("queues", queues.into_iter().map(queue_fields), reason))
}

/// A running node has loaded its metadata. In a cluster, the metadata group must also have a leader.
async fn metadata_store(caller: Caller) -> ApiResult {
    let status = caller.control.cluster().status(false).await?;
    if status.groups.iter().all(|overview| overview.group != 0 || overview.has_leader()) {
        return Ok(ok());
    }
    Ok(failed("Metadata store has not yet reported as initialized", json!({})))
}

/// Fails together with the readiness probe.
async fn is_in_service(caller: Caller) -> Response {
    match caller.control.cluster().out_of_service() {
        Some(_) => failed("this rabbit node is not currently available to serve", json!({})),
        None => ok(),
    }
}

async fn ready_to_serve_clients(caller: Caller) -> Response {
    match caller.control.cluster().out_of_service() {
        Some(_) => failed("the rabbit node is not currently available to serve", json!({})),
        None => connections(&caller.control.statistics().own_node().await),
    }
}

async fn below_connection_limit(caller: Caller) -> Response {
    connections(&caller.control.statistics().own_node().await)
}

fn connections(node: &NodeStats) -> Response {
    let (current, limit) = (node.clients.connections, node.clients.connections_max);
    if limit == 0 || current < limit {
        return reply::json(&json!({"status": "ok", "current": current, "limit": limit}));
    }
    failed("node connection limit is reached", json!({"current": current, "limit": limit}))
}

/// The seeds are the initial nodes of the cluster, so their number is the target size.
/// Needs no login, because RabbitMQ's Kubernetes operator uses it as the startup probe.
async fn reached_target_cluster_size(State(api): State<Api>) -> ApiResult {
    let target = api.config.cluster.as_ref().map_or(1, |cluster| cluster.seeds.len());
    let online = api.control.cluster().status(false).await?.nodes.iter().filter(|node| node.is_up).count();
    if online >= target {
        return Ok(ok());
    }
    let reason = format!("target cluster size not reached: {online} of {target} nodes are online");
    Ok(failed(&reason, json!({"online": online, "target": target})))
}

/// Publishes a message to a test queue of the virtual host and gets it, with the permissions of the user.
async fn aliveness(caller: Caller, Path(vhost): Path<String>) -> ApiResult {
    caller.require_access(&vhost)?;
    let queue = "aliveness-test";
    Rights::new(&caller, &vhost).configure_queue(queue)?;
    caller.control.apply(QueueSpec::default().declare(&vhost, queue)).await?;
    let publication = Publication {
        vhost: vhost.clone(),
        exchange: String::new(),
        routing_key: queue.to_owned(),
        properties: Properties::default(),
        body: b"test_message".to_vec(),
    };
    caller.control.messages().publish(&publication).await?;
    let messages = caller.control.messages().get(&vhost, queue, 1, Settlement::Ack, None).await?;
    if messages.is_empty() {
        return Ok(failed("the test message was not received", json!({})));
    }
    Ok(ok())
}
