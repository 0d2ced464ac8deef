//! `warren cluster`: shows and manages a cluster.

use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use warren_server::{ClusterStatus, join_cluster};

use super::access::{Access, Output};
use super::cluster_table::status_lines;
use super::error::CliError;
use super::http::ApiClient;
use super::output::{print_json, print_progress, print_result};
use super::terminal::{Line, terminal_width};

/// Interval for checking whether a leaving node has left.
const LEAVE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for checking whether all replicas are in sync.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
    #[command(flatten)]
    access: Access,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Shows nodes and Raft groups
    Status {
        /// Also show replicated queues
        #[arg(long)]
        queues: bool,
        /// Wait until all nodes are up, serve clients, and have their replicas in sync; fails after this time
        #[arg(long, value_name = "SECONDS")]
        wait: Option<u64>,
        /// With --wait: also wait for this number of nodes
        #[arg(long, value_name = "NUMBER", default_value_t = 1)]
        nodes: usize,
    },
    /// Adds the node configured by --config to a cluster; run it before the node's first start
    Join {
        /// Cluster address (host:port) of an existing member [default: cluster.seeds]
        #[arg(value_name = "HOST:PORT")]
        seed: Option<String>,
    },
    /// Moves all replicas of a node to other nodes and removes it from the cluster
    Leave {
        /// Name of the node [default: the connected node]
        node: Option<String>,
        /// Do not wait until the node has left
        #[arg(long)]
        no_wait: bool,
    },
    /// Removes a permanently lost node from the cluster
    Forget {
        /// Name of the node
        node: String,
    },
    /// Lets the connected node continue alone after a majority of the nodes is permanently lost
    ///
    /// Everything that this node did not receive is lost: messages that only the other nodes have confirmed,
    /// and queues without a replica on this node. The command is refused while another node of the cluster is up. The
    /// other nodes can join again with empty data directories, but must never start with their old data. If other
    /// nodes still have their disks, first save their messages as docs/guides/disasters.md describes.
    ContinueAlone,
    /// Transfers the leadership of a Raft group to another member
    Transfer {
        /// Number of the Raft group
        group: u16,
        /// Name of the new leader
        node: String,
    },
    /// Distributes the leaders evenly over the nodes
    Rebalance,
    /// Switches to the formats of the new release after all nodes were upgraded
    ///
    /// This enables the features of the new release. Afterwards no node can be downgraded to the previous
    /// release. The command also works on a standalone node.
    FinalizeUpgrade,
    /// Moves the leaders and clients of a node to other nodes until it restarts
    Drain {
        /// Name of the node [default: the connected node]
        node: Option<String>,
        /// End the drain, so that the node serves clients and leads Raft groups again
        #[arg(long)]
        end: bool,
    },
}

pub(super) fn run(ClusterArgs { command, access }: ClusterArgs) -> Result<(), CliError> {
    let send = |command, body| send(&access.client()?, command, &body);
    let text = match command {
        ClusterCommand::Status { queues, wait, nodes } => {
            let client = access.client()?;
            let status = match wait {
                Some(seconds) => wait_until_in_sync(&client, Duration::from_secs(seconds), nodes, queues)?,
                None => status(&client, queues)?,
            };
            match access.output {
                Output::Json => print_json(&status),
                output => status_lines(&status, output, terminal_width()).iter().for_each(Line::print),
            }
            return Ok(());
        }
        ClusterCommand::Join { seed } => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| CliError::usage(format!("cannot start: {error}")))?;
            runtime.block_on(join_cluster(access.node_config()?, seed)).map_err(CliError::usage)?
        }
        ClusterCommand::Leave { node, no_wait } => {
            let name = node.as_deref().unwrap_or("the connected node");
            access.confirm(&format!("remove {name} from the cluster"))?;
            leave(&access.client()?, node.as_deref(), no_wait)?
        }
        ClusterCommand::Forget { node } => {
            access.confirm(&format!("remove {node} from the cluster"))?;
            send("forget", json!({"node": node}))?
        }
        ClusterCommand::ContinueAlone => {
            let loss = "remove all other nodes, and lose everything that the connected node did not receive";
            access.confirm(loss)?;
            send("continue-alone", json!({}))?
        }
        ClusterCommand::Transfer { group, node } => send("transfer", json!({"group": group, "node": node}))?,
        ClusterCommand::Rebalance => send("rebalance", json!({}))?,
        ClusterCommand::FinalizeUpgrade => {
            access.confirm("finalize the upgrade, so that no node can return to the previous release")?;
            send("finalize-upgrade", json!({}))?
        }
        ClusterCommand::Drain { node, end } => send("drain", json!({"node": node, "on": !end}))?,
    };
    print_result(&text, access.output);
    Ok(())
}

/// Sends a command and returns the node's message for the operator.
fn send(client: &ApiClient, command: &str, body: &Value) -> Result<String, CliError> {
    let reply = client.call("POST", &format!("cluster/{command}"), Some(body))?;
    reply["message"].as_str().map(str::to_owned).ok_or_else(unexpected_reply)
}

fn status(client: &ApiClient, queues: bool) -> Result<ClusterStatus, CliError> {
    let status = client.get(&format!("cluster/status?queues={queues}"))?;
    serde_json::from_value(status).map_err(|_| unexpected_reply())
}

fn unexpected_reply() -> CliError {
    CliError::usage("unexpected reply: the node runs another version of Warren")
}

/// Returns why the next node should not be stopped yet.
fn unfinished_work(status: &ClusterStatus) -> Option<String> {
    if !status.is_complete() {
        Some("not all nodes are up and in sync".to_owned())
    } else if status.nodes.iter().any(|node| node.cluster_versions.conversion.is_some()) {
        Some("the data of an earlier release is still being converted".to_owned())
    } else if status.is_moving_replicas {
        Some("replicas are still being moved".to_owned())
    } else {
        let drained = status.nodes.iter().find(|node| node.is_draining && !node.is_leaving)?;
        Some(format!(
            "node '{}' is drained and serves no clients: restart it, or run `warren cluster drain \
                      --end` for it",
            drained.name
        ))
    }
}

/// Returns the status that has ended the wait. Another request could fail, because a node reopens its API after a conversion.
fn wait_until_in_sync(
    client: &ApiClient,
    timeout: Duration,
    nodes: usize,
    queues: bool,
) -> Result<ClusterStatus, CliError> {
    let until = Instant::now() + timeout;
    loop {
        let mut table = Vec::new();
        let problem = match status(client, queues) {
            Ok(status) if status.nodes.len() < nodes => {
                CliError::usage(format!("the cluster has only {} of {nodes} nodes", status.nodes.len()))
            }
            Ok(status) => {
                let Some(problem) = unfinished_work(&status) else { return Ok(status) };
                table = status_lines(&status, Output::Text, None);
                CliError::usage(problem)
            }
            Err(problem) => problem,
        };
        if Instant::now() >= until {
            table.iter().for_each(|line| print_progress(line.as_str()));
            return Err(problem);
        }
        sleep(SYNC_POLL_INTERVAL);
    }
}

/// Removes a node from the cluster and waits until it has left.
fn leave(client: &ApiClient, node: Option<&str>, no_wait: bool) -> Result<String, CliError> {
    let before = status(client, false)?;
    let find_leaving = |status: &ClusterStatus| {
        let is_leaving = |number: u16, name: &str| match node {
            Some(given) => name == given || number.to_string() == given,
            None => number == before.reporting_node,
        };
        status.nodes.iter().find(|member| is_leaving(member.node, &member.name)).cloned()
    };
    let text = send(client, "leave", &json!({"node": node}))?;
    if no_wait {
        return Ok(text);
    }
    print_progress(&text);
    let is_connected_node =
        find_leaving(&before).is_some_and(|leaving| leaving.node == before.reporting_node);
    let mut reported = String::new();
    loop {
        sleep(LEAVE_POLL_INTERVAL);
        match status(client, false) {
            Ok(status) => {
                let Some(leaving) = find_leaving(&status) else {
                    return Ok("the node has left the cluster".to_owned());
                };
                let line =
                    format!("{} replicas and {} leaders left to move", leaving.replicas, leaving.leaders);
                if line != reported {
                    print_progress(&line);
                    reported = line;
                }
            }
            // The connected node stops once it has left.
            Err(_) if is_connected_node => return Ok("the node has left the cluster and stopped".to_owned()),
            Err(problem) => return Err(problem),
        }
    }
}
