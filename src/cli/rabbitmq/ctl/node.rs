//! The commands about the node itself: health checks, its status, and taking it out of service.

use std::time::{Duration, Instant};

use rustix::process::{Pid, test_kill_process};
use serde_json::{Map, Value, json};
use warren_protocol::negotiation::COMPATIBLE_VERSION;

use super::super::plugins;
use super::arguments::Formatter;
use super::call::Call;
use super::{Command, EXIT_FAILED, EXIT_UNAVAILABLE, EXIT_USAGE, Outcome, command};
use crate::cli::error::CliError;
use crate::cli::http::{ApiClient, encode_segment, reason};
use crate::cli::output::{cell_text, field_text, items, print_line, print_progress};
use crate::cli::terminal::Line;

/// Time for which the commands that wait do so, unless `--timeout` is given. It is that of RabbitMQ's `await_startup`.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PASSED: &str = "The check has passed";
const RUNNING: &str = concat!("Warren ", env!("CARGO_PKG_VERSION"), " is fully booted and running");

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    // Liveness probes use these two, and must not restart a node because it is drained.
    command("ping", "", |call| call.get("version").map(|_| call.remark("Ping succeeded"))),
    command("is_running", "", |call| call.get("version").map(|_| call.remark(RUNNING))),
    command("check_running", "", check_running),
    command("check_port_connectivity", "", check_running),
    command("check_virtual_hosts", "", check_running),
    command("node_health_check", "", check_running),
    command("start_app", "", check_running),
    command("check_local_alarms", "", |call| report(call, &["is-in-service", "local-alarms"])),
    command("check_alarms", "", |call| report(call, &["is-in-service", "alarms"])),
    command("check_port_listener PORT", "", |call| report(call, &["port-listener/{PORT}"])),
    command("check_protocol_listener PROTOCOL", "", |call| report(call, &["protocol-listener/{PROTOCOL}"])),
    command("check_certificate_expiration", "", check_certificates),
    command("check_if_node_is_quorum_critical", "", |call| report(call, &["node-is-quorum-critical"])),
    command("check_if_node_is_mirror_sync_critical", "", |call| report(call, &["node-is-quorum-critical"])),
    command("check_for_quorum_queues_without_an_elected_leader", "", check_leaders),
    command("check_if_new_quorum_queue_replicas_have_finished_initial_sync", "", check_initial_sync),
    command("check_if_cluster_has_classic_queue_mirroring_policy", "", check_mirroring_policies),
    command("await_startup", "", |call| await_check(call, "is-in-service")),
    // The control socket leads to the node, so the file with its process ID is not read.
    command("wait [FILE]", "", |call| await_check(call, "is-in-service")),
    command("await_online_nodes COUNT", "", await_online_nodes),
    command("await_online_quorum_plus_one", "", |call| await_check(call, "node-is-quorum-critical")),
    command("await_online_synchronized_mirror", "", |call| await_check(call, "node-is-quorum-critical")),

    command("version", "", |call| { call.print_value(COMPATIBLE_VERSION); Ok(()) }),
    command("server_version", "Asking node {node} for its RabbitMQ version...",
        |call| call.get("overview").map(|overview| call.print_value(&field_text(&overview, "rabbitmq_version")))),
    command("listeners", "Asking node {node} to report its protocol listeners ...", print_listeners),
    command("alarms", "Asking node {node} to report any known resource alarms ...", print_alarms),
    command("status", "Status of node {node} ...", status),
    command("cluster_status", "Cluster status of node {node} ...", cluster_status),

    command("drain", "Will put node {node} into maintenance mode ...", |call| drain(call, true)),
    command("revive", "Will put node {node} back into regular operating mode ...", |call| drain(call, false)),
    command("rebalance [TYPE]", "", |call| call.send("POST", "rebalance/queues", &Value::Null)),
    command("post_upgrade", "", |call| call.send("POST", "rebalance/queues", &Value::Null)),
    command("stop [FILE]", "Stopping and halting node {node} ...", stop),
    command("shutdown", "Shutting down node {node} ...", stop),
];

fn check_with(call: &Call<'_>, client: &ApiClient, checks: &[&str]) -> Outcome {
    for check in checks {
        let response = client.request("GET", &call.path(&format!("health/checks/{check}")), None)?;
        if !response.status.is_success() {
            return Err(CliError::new(EXIT_UNAVAILABLE, reason(&response.body)));
        }
    }
    Ok(())
}

fn check(call: &Call<'_>, checks: &[&str]) -> Outcome {
    check_with(call, &call.client(), checks)
}

fn report(call: &Call<'_>, checks: &[&str]) -> Outcome {
    print_verdict(call, check(call, checks), PASSED)
}

/// Fails if there are problems, and names them after `reason`.
fn report_problems(call: &Call<'_>, reason: &str, problems: &[String]) -> Outcome {
    let failure = || CliError::new(EXIT_UNAVAILABLE, format!("{reason}: {}", problems.join(", ")));
    print_verdict(call, if problems.is_empty() { Ok(()) } else { Err(failure()) }, PASSED)
}

/// As in RabbitMQ, the JSON for a failed check goes to standard error.
fn print_verdict(call: &Call<'_>, verdict: Outcome, success: &str) -> Outcome {
    match (verdict, call.arguments().formatter()) {
        (Ok(()), Formatter::Json) => Line::json(&json!({"result": "ok", "message": success})).print(),
        (Ok(()), _) => call.remark(success),
        (Err(error), Formatter::Json) if error.code == EXIT_UNAVAILABLE => {
            print_progress(Line::json(&json!({"result": "error", "message": error.text})).as_str());
            return Err(CliError::new(error.code, ""));
        }
        (Err(error), _) => return Err(error),
    }
    Ok(())
}

fn check_running(call: &Call<'_>) -> Outcome {
    print_verdict(call, check(call, &["is-in-service"]), RUNNING)
}

fn check_leaders(call: &Call<'_>) -> Outcome {
    let scope = if call.options().is_global { "all-vhosts" } else { "vhost/{vhost}" };
    report(call, &[&format!("quorum-queues-without-elected-leaders/{scope}")])
}

/// A new replica becomes a voter as soon as it has caught up with its leader.
fn check_initial_sync(call: &Call<'_>) -> Outcome {
    let cluster = call.get("cluster")?;
    let is_new = |member: &Value| member["node"] == cluster["reporting_node"] && member["is_voter"] == false;
    let groups = items(&cluster["groups"]).iter().filter(|group| items(&group["members"]).iter().any(is_new));
    let numbers: Vec<_> = groups.map(|group| field_text(group, "group")).collect();
    report_problems(call, "The replicas of these Raft groups on this node are still catching up", &numbers)
}

fn check_mirroring_policies(call: &Call<'_>) -> Outcome {
    let lists = [call.get("policies")?, call.get("operator-policies")?];
    let mirroring = lists.iter().flat_map(items).filter(|policy| !policy["definition"]["ha-mode"].is_null());
    let names: Vec<_> = mirroring
        .map(|policy| format!("'{}' in vhost '{}'", field_text(policy, "name"), field_text(policy, "vhost")))
        .collect();
    report_problems(call, "These policies enable classic queue mirroring", &names)
}

fn check_certificates(call: &Call<'_>) -> Outcome {
    let unit = encode_segment(call.options().unit.as_deref().unwrap_or("weeks"));
    report(call, &[&format!("certificate-expiration/{}/{unit}", call.options().within)])
}

/// Repeats an attempt until it succeeds or the time is over.
fn wait_for(call: &Call<'_>, attempt: impl Fn(&ApiClient) -> Outcome) -> Outcome {
    let end = Instant::now() + call.arguments().timeout.unwrap_or(LONG_TIMEOUT);
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let result = attempt(&call.client_with_timeout(left.max(POLL_INTERVAL)));
        if result.is_ok() || Instant::now() >= end {
            return result;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Like [`wait_for`], for a node that may not run yet, and whose name can therefore be checked only afterwards.
fn await_node(call: &Call<'_>, attempt: impl Fn(&ApiClient) -> Outcome) -> Outcome {
    wait_for(call, attempt).and_then(|()| call.require_own_node())
}

fn await_check(call: &Call<'_>, check: &str) -> Outcome {
    await_node(call, |client| check_with(call, client, &[check]))
}

fn await_online_nodes(call: &Call<'_>) -> Outcome {
    let wanted = call
        .value("COUNT")
        .parse::<usize>()
        .map_err(|_| CliError::new(EXIT_USAGE, "COUNT must be a number"))?;
    await_node(call, |client| {
        let online =
            items(&client.get("cluster")?["nodes"]).iter().filter(|node| node["is_up"] == true).count();
        let missing =
            || CliError::new(EXIT_UNAVAILABLE, format!("only {online} of {wanted} nodes are online"));
        if online >= wanted { Ok(()) } else { Err(missing()) }
    })
}

fn drain(call: &Call<'_>, is_on: bool) -> Outcome {
    call.send("POST", "cluster/drain", &json!({"on": is_on}))
}

/// Waits for the end of the process, because scripts start the next one at once, which needs its ports and its data.
fn stop(call: &Call<'_>) -> Outcome {
    if call.options().is_idempotent && call.is_node_absent() {
        return Ok(());
    }
    let own = call.get("nodes/{node}")?;
    call.send("POST", "local/stop", &Value::Null)?;
    let Some(pid) = field_text(&own, "os_pid").parse().ok().and_then(Pid::from_raw) else { return Ok(()) };
    wait_for(call, |_| match is_running(pid) {
        true => Err(CliError::new(EXIT_FAILED, "the node is still stopping")),
        false => Ok(()),
    })
}

/// A process whose parent has not collected it yet still takes signals, but has closed its files with its last thread.
fn is_running(pid: Pid) -> bool {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).unwrap_or_default();
    test_kill_process(pid).is_ok() && !(status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n"))
}

/// Returns the listeners of a node in the form of RabbitMQ's status.
fn listeners(overview: &Value, node: &Value) -> Vec<Value> {
    let own = items(&overview["listeners"]).iter().filter(|listener| listener["node"] == *node);
    own.map(|it| json!({"node": node, "port": it["port"], "protocol": it["protocol"], "interface": it["ip_address"]}))
        .collect()
}

fn describe_listener(listener: &Value) -> String {
    let [interface, port, protocol] =
        ["interface", "port", "protocol"].map(|name| field_text(listener, name));
    format!("{interface}, port: {port}, protocol: {protocol}")
}

fn print_listeners(call: &Call<'_>) -> Outcome {
    let overview = call.get("overview")?;
    let own = listeners(&overview, &overview["node"]);
    match call.arguments().formatter() {
        Formatter::Json => {
            Line::json(&json!({"result": "ok", "node": overview["node"], "listeners": own})).print();
        }
        _ => {
            own.iter()
                .for_each(|listener| print_line(&format!("Interface: {}", describe_listener(listener))));
        }
    }
    Ok(())
}

fn alarms(node: &Value) -> Vec<Value> {
    let active = [("mem_alarm", "memory"), ("disk_free_alarm", "disk")]
        .into_iter()
        .filter(|(name, _)| node[name] == true);
    active
        .map(|(_, resource)| json!({"type": "resource_limit", "resource": resource, "node": node["name"]}))
        .collect()
}

fn describe_alarm(alarm: &Value) -> String {
    let resource = if alarm["resource"] == "disk" { "Free disk space" } else { "Memory" };
    format!("{resource} alarm on node {}", field_text(alarm, "node"))
}

fn print_alarms(call: &Call<'_>) -> Outcome {
    let active: Vec<_> = items(&call.get("nodes")?).iter().flat_map(alarms).collect();
    match call.arguments().formatter() {
        Formatter::Json => {
            Line::json(&json!({"result": "ok", "node": call.node_name()?, "alarms": active})).print();
        }
        _ if active.is_empty() => {
            print_line(&call.text("Node {node} reported no alarms, local or clusterwide"));
        }
        _ => active.iter().for_each(|alarm| print_line(&describe_alarm(alarm))),
    }
    Ok(())
}

/// Prints `whole` in the format `json`, and otherwise the sections with their titles.
fn print_status(call: &Call<'_>, whole: &Value, sections: &[(&str, Vec<String>)]) {
    if call.arguments().formatter() == Formatter::Json {
        return Line::json(whole).print();
    }
    for (title, lines) in sections {
        let lines = lines.iter().map(String::as_str).chain(lines.is_empty().then_some("(none)"));
        [title, ""].into_iter().chain(lines).chain([""]).for_each(print_line);
    }
}

/// Returns the name and the bytes of the unit for the sizes in the status.
fn size_unit(call: &Call<'_>) -> Result<(String, f64), CliError> {
    let name = call.options().unit.as_deref().unwrap_or("gb").to_lowercase();
    let bytes = match name.as_str() {
        "bytes" => 1.0,
        "kb" | "kilobytes" => 1e3,
        "mb" | "megabytes" => 1e6,
        "gb" | "gigabytes" => 1e9,
        _ => {
            return Err(CliError::new(
                EXIT_USAGE,
                format!("unit '{name}' is not supported; use bytes, kb, mb or gb"),
            ));
        }
    };
    Ok((name, bytes))
}

fn status(call: &Call<'_>) -> Outcome {
    let (overview, node, cluster) = (call.get("overview")?, call.get("nodes/{node}")?, call.get("cluster")?);
    let is_draining = |member: &Value| member["name"] == node["name"] && member["is_draining"] == true;
    let status = json!({
        "pid": field_text(&node, "os_pid").parse::<u64>().ok(),
        "uptime": node["uptime"].as_u64().map(|ms| ms / 1000),
        "is_under_maintenance": items(&cluster["nodes"]).iter().any(is_draining),
        "rabbitmq_version": overview["rabbitmq_version"],
        "product_name": overview["product_name"],
        "product_version": overview["product_version"],
        "active_plugins": plugins::active(&listeners(&overview, &node["name"])),
        "data_directory": node["db_dir"],
        "alarms": alarms(&node),
        "memory": {"strategy": "rss", "total": {"rss": node["mem_used"]}},
        "vm_memory_high_watermark_limit": node["mem_limit"],
        "file_descriptors": {"total_used": node["fd_used"], "total_limit": node["fd_total"]},
        "disk_free": node["disk_free"],
        "disk_free_limit": node["disk_free_limit"],
        "totals": {
            "connection_count": overview["object_totals"]["connections"],
            "queue_count": overview["object_totals"]["queues"],
            "virtual_host_count": items(&call.get("vhosts?columns=name")?).len(),
        },
        "listeners": listeners(&overview, &node["name"]),
    });
    let lines = |fields: &[(&str, &str)]| -> Vec<_> {
        fields.iter().map(|(label, path)| format!("{label}: {}", field_text(&status, path))).collect()
    };
    let mut runtime = lines(&[
        ("OS PID", "pid"),
        ("Uptime (seconds)", "uptime"),
        ("Is under maintenance?", "is_under_maintenance"),
        ("Product name", "product_name"),
        ("Product version", "product_version"),
        ("RabbitMQ version", "rabbitmq_version"),
    ]);
    runtime.push(format!("Node name: {}", field_text(&node, "name")));
    let (unit, unit_bytes) = size_unit(call)?;
    let size = |name: &str| {
        format!("{} {unit}", (node[name].as_f64().unwrap_or_default() / unit_bytes * 1e4).round() / 1e4)
    };
    let memory = vec![
        format!("Total memory used: {}", size("mem_used")),
        "Calculation strategy: rss".to_owned(),
        format!("Memory high watermark setting: {0}, computed to: {0}", size("mem_limit")),
    ];
    let disk = vec![
        format!("Low free disk space watermark: {}", size("disk_free_limit")),
        format!("Free disk space: {}", size("disk_free")),
    ];
    let totals = [
        ("Connection count", "totals.connection_count"),
        ("Queue count", "totals.queue_count"),
        ("Virtual host count", "totals.virtual_host_count"),
    ];
    let listeners =
        items(&status["listeners"]).iter().map(|it| format!("Interface: {}", describe_listener(it)));
    let sections = [
        ("Runtime", runtime),
        (
            "Plugins",
            items(&status["active_plugins"]).iter().map(|it| format!(" * {}", cell_text(it))).collect(),
        ),
        ("Data directory", lines(&[("Node data directory", "data_directory")])),
        ("Alarms", items(&status["alarms"]).iter().map(describe_alarm).collect()),
        ("Memory", memory),
        ("File Descriptors", vec![format!("Total: {}, limit: {}", node["fd_used"], node["fd_total"])]),
        ("Free Disk Space", disk),
        ("Totals", lines(&totals)),
        ("Listeners", listeners.collect()),
    ];
    print_status(call, &status, &sections);
    Ok(())
}

fn cluster_status(call: &Call<'_>) -> Outcome {
    let (overview, nodes, cluster) = (call.get("overview")?, call.get("nodes")?, call.get("cluster")?);
    let (members, name) = (items(&cluster["nodes"]), |node: &Value| field_text(node, "name"));
    let running = || members.iter().filter(|member| member["is_up"] == true);
    let by_node =
        |value: &dyn Fn(&Value) -> Value| running().map(|it| (name(it), value(it))).collect::<Map<_, _>>();
    let maintenance = |it: &Value| {
        if it["is_draining"] == true { "marked for maintenance" } else { "not under maintenance" }
    };
    let version = field_text(&overview, "rabbitmq_version");
    let alarms: Vec<_> = items(&nodes).iter().flat_map(alarms).collect();
    let (all, up): (Vec<_>, Vec<_>) = (members.iter().map(name).collect(), running().map(name).collect());
    let status = json!({
        "cluster_name": overview["cluster_name"],
        "disk_nodes": all,
        "ram_nodes": [],
        "running_nodes": up,
        "versions": by_node(&|it| json!({"rabbitmq_name": "Warren", "rabbitmq_version": version, "product_version": it["version"]})),
        "maintenance_status": by_node(&|it| maintenance(it).into()),
        "alarms": alarms,
        // A minority takes no writes, so the nodes never have partitions in RabbitMQ's sense.
        "partitions": {},
        "listeners": by_node(&|it| listeners(&overview, &it["name"]).into()),
        "feature_flags": call.get("feature-flags")?,
    });
    let listeners = running().flat_map(|member| listeners(&overview, &member["name"]));
    let sections = [
        ("Basics", vec![format!("Cluster name: {}", field_text(&overview, "cluster_name"))]),
        ("Disk Nodes", all),
        ("Running Nodes", up),
        (
            "Versions",
            running().map(|it| format!("{}: Warren {}", name(it), field_text(it, "version"))).collect(),
        ),
        (
            "Maintenance status",
            running().map(|it| format!("Node: {}, status: {}", name(it), maintenance(it))).collect(),
        ),
        ("Alarms", alarms.iter().map(describe_alarm).collect()),
        ("Network Partitions", Vec::new()),
        (
            "Listeners",
            listeners
                .map(|it| format!("Node: {}, interface: {}", field_text(&it, "node"), describe_listener(&it)))
                .collect(),
        ),
    ];
    print_status(call, &status, &sections);
    Ok(())
}
