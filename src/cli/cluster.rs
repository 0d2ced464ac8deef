//! `warren cluster`: shows and manages a cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use warren::config::Config;
use warren::node::{
    ClusterReply, ClusterRequest, ClusterStatus, RequestTarget, join_cluster, send_cluster_request,
};

use super::cluster_table::status_text;
use super::{Access, ApiClient, CliError, Output, confirm, print_line, print_result, terminal_width};
use crate::settings;

/// Interval for checking whether a leaving node has left.
const LEAVE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for checking whether all replicas are in sync.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `warren cluster`.
#[derive(Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
    /// Configuration file of a node on this machine
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Data directory of a node on this machine
    #[arg(long, global = true, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Cluster port of a node; uses the secret or certificates of --config
    #[arg(long, global = true, value_name = "HOST:PORT")]
    peer: Option<String>,
    #[command(flatten)]
    access: Access,
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Shows nodes and Raft groups
    Status {
        /// Also show replicated queues
        #[arg(long)]
        queues: bool,
        /// Wait until all nodes are up and all replicas are in sync; fails after this time
        #[arg(long, value_name = "SECONDS")]
        wait: Option<u64>,
        /// With --wait: also wait for this number of nodes
        #[arg(long, value_name = "NUMBER", default_value_t = 1)]
        nodes: usize,
    },
    /// Adds the node of --config to a cluster before its first start
    Join {
        /// Cluster port of a member [default: cluster.seeds]
        #[arg(value_name = "HOST:PORT")]
        seed: Option<String>,
    },
    /// Moves all replicas of a node to other nodes and removes it from the cluster
    Leave {
        /// Name or number [default: the connected node]
        node: Option<String>,
        /// Leave even if queues are deleted whose only replica is on this node
        #[arg(long)]
        force: bool,
        /// Do not wait until the node has left
        #[arg(long)]
        no_wait: bool,
    },
    /// Removes a permanently lost node from the cluster
    Forget {
        /// Name or number
        node: String,
    },
    /// Lets the connected node continue alone after most nodes were lost for good
    ///
    /// Everything that this node did not receive is lost: messages that only the other nodes have confirmed,
    /// and queues without a replica on this node. Refused while another node of the cluster is up. The
    /// other nodes can join again with empty data directories, but must never start with their old data.
    ContinueAlone,
    /// Transfers the leadership of a group to another member
    Transfer {
        /// Number of the group
        group: u16,
        /// Name or number of the new leader
        node: String,
    },
    /// Distributes the leaders evenly over the nodes
    Rebalance,
    /// Switches to the formats of the new release after all nodes were upgraded
    ///
    /// Enables its new features. Afterwards no node can return to the previous release. Also for a single node.
    FinalizeUpgrade,
    /// Transfers all leaders of a node to other nodes until it restarts
    Drain {
        /// Name or number [default: the connected node]
        node: Option<String>,
        /// Allow the node to lead groups again
        #[arg(long)]
        end: bool,
    },
}

/// The connection to a node of the cluster.
enum Connection {
    Direct(RequestTarget),
    Http(Box<ApiClient>),
}

impl Connection {
    async fn send(&self, request: ClusterRequest) -> Result<ClusterReply, CliError> {
        match self {
            Self::Direct(target) => send_cluster_request(target, request).await.map_err(CliError::usage),
            Self::Http(client) => send_over_http(client, request),
        }
    }

    async fn status(&self, queues: bool) -> Result<ClusterStatus, CliError> {
        match self.send(ClusterRequest::Status { queues }).await? {
            ClusterReply::Status(status) => Ok(*status),
            ClusterReply::Done(_) => Err(unexpected_reply()),
        }
    }
}

fn send_over_http(client: &ApiClient, request: ClusterRequest) -> Result<ClusterReply, CliError> {
    let (command, body) = match request {
        ClusterRequest::Status { queues } => {
            let status = client.get(&format!("cluster/status?queues={queues}"))?;
            let status = serde_json::from_value(status).map_err(|_| unexpected_reply())?;
            return Ok(ClusterReply::Status(status));
        }
        ClusterRequest::Leave { node, force } => ("leave", json!({"node": node, "force": force})),
        ClusterRequest::Forget { node } => ("forget", json!({"node": node})),
        ClusterRequest::ContinueAlone => ("continue-alone", json!({})),
        ClusterRequest::Transfer { group, node } => ("transfer", json!({"group": group, "node": node})),
        ClusterRequest::Rebalance => ("rebalance", json!({})),
        ClusterRequest::FinalizeUpgrade => ("finalize-upgrade", json!({})),
        ClusterRequest::Drain { node, on } => ("drain", json!({"node": node, "on": on})),
    };
    let reply = client.call("POST", &format!("cluster/{command}"), Some(&body))?;
    let message = reply.get("message").and_then(serde_json::Value::as_str);
    Ok(ClusterReply::Done(message.ok_or_else(unexpected_reply)?.to_owned()))
}

fn unexpected_reply() -> CliError {
    CliError::usage("unexpected reply: the node runs another version of Warren")
}

/// Runs a command and prints its result. Progress messages go to `progress`.
pub(crate) async fn run(cluster: ClusterArgs, progress: impl FnMut(&str)) -> Result<(), CliError> {
    let output = cluster.access.output;
    let connection = connection(&cluster)?;
    let request = match cluster.command {
        ClusterCommand::Join { seed } => {
            let config = config(cluster.config.as_deref(), cluster.data_dir)?;
            print_result(&join_cluster(config, seed).await.map_err(CliError::usage)?, output);
            return Ok(());
        }
        ClusterCommand::Status { queues, wait, nodes } => {
            if let Some(seconds) = wait {
                wait_until_in_sync(&connection, Duration::from_secs(seconds), nodes).await?;
            }
            print_status(&connection.status(queues).await?, output);
            return Ok(());
        }
        ClusterCommand::Leave { node, force, no_wait } => {
            let name = node.as_deref().unwrap_or("the connected node");
            confirm(&cluster.access, &format!("remove {name} from the cluster"))?;
            print_result(&leave(&connection, node, force, no_wait, progress).await?, output);
            return Ok(());
        }
        ClusterCommand::Forget { node } => {
            confirm(&cluster.access, &format!("remove {node} from the cluster permanently"))?;
            ClusterRequest::Forget { node }
        }
        ClusterCommand::ContinueAlone => {
            let loss = "remove all other nodes, and lose everything that the connected node did not receive";
            confirm(&cluster.access, loss)?;
            ClusterRequest::ContinueAlone
        }
        ClusterCommand::Transfer { group, node } => ClusterRequest::Transfer { group, node },
        ClusterCommand::Rebalance => ClusterRequest::Rebalance,
        ClusterCommand::FinalizeUpgrade => {
            confirm(
                &cluster.access,
                "finalize the upgrade, so that no node can return to the previous release",
            )?;
            ClusterRequest::FinalizeUpgrade
        }
        ClusterCommand::Drain { node, end } => ClusterRequest::Drain { node, on: !end },
    };
    match connection.send(request).await? {
        ClusterReply::Done(text) => print_result(&text, output),
        ClusterReply::Status(status) => print_status(&status, output),
    }
    Ok(())
}

fn config(file: Option<&std::path::Path>, data_dir: Option<PathBuf>) -> Result<Config, CliError> {
    let mut config = settings::for_file(file).map_err(CliError::usage)?;
    if let Some(data_dir) = data_dir {
        config.node.data_dir = data_dir;
    }
    Ok(config)
}

/// Chooses the connection. Without an option it is the HTTP API of the default node, as for other commands.
fn connection(cluster: &ClusterArgs) -> Result<Connection, CliError> {
    let is_local = cluster.config.is_some() || cluster.data_dir.is_some();
    if cluster.peer.is_none() && (cluster.access.has_node_option() || !is_local) {
        return Ok(Connection::Http(Box::new(ApiClient::new(cluster.access.target()?))));
    }
    let config = config(cluster.config.as_deref(), cluster.data_dir.clone())?;
    Ok(Connection::Direct(match &cluster.peer {
        Some(address) => {
            let security = config.cluster.map(|cluster| cluster.security);
            RequestTarget::Address(address.clone(), security.unwrap_or_default())
        }
        None => RequestTarget::Directory(config.node.data_dir),
    }))
}

fn print_status(status: &ClusterStatus, output: Output) {
    match output {
        Output::Json => print_line(&serde_json::to_string_pretty(status).unwrap_or_default()),
        Output::Text | Output::Tsv => print_line(&status_text(status, output, terminal_width())),
    }
}

async fn wait_until_in_sync(
    connection: &Connection,
    timeout: Duration,
    nodes: usize,
) -> Result<(), CliError> {
    let until = tokio::time::Instant::now() + timeout;
    loop {
        let problem = match connection.status(false).await {
            Ok(status) if status.nodes.len() < nodes => {
                CliError::usage(format!("the cluster has only {} of {nodes} nodes", status.nodes.len()))
            }
            Ok(status) if status.is_complete() => return Ok(()),
            Ok(status) => {
                let text = status_text(&status, Output::Text, None);
                CliError::usage(format!("not all nodes are up and in sync\n\n{text}"))
            }
            Err(problem) => problem,
        };
        if tokio::time::Instant::now() >= until {
            return Err(problem);
        }
        tokio::time::sleep(SYNC_POLL_INTERVAL).await;
    }
}

/// Removes a node from the cluster and waits until it has left.
async fn leave(
    connection: &Connection,
    node: Option<String>,
    force: bool,
    no_wait: bool,
    mut progress: impl FnMut(&str),
) -> Result<String, CliError> {
    let before = connection.status(false).await?;
    let find_leaving = |status: &ClusterStatus| {
        let is_leaving = |number: u16, name: &str| match &node {
            Some(given) => name == given || number.to_string() == *given,
            None => number == before.reporting_node,
        };
        status.nodes.iter().find(|member| is_leaving(member.node, &member.name)).cloned()
    };
    let request = ClusterRequest::Leave { node: node.clone(), force };
    let ClusterReply::Done(text) = connection.send(request).await? else { return Err(unexpected_reply()) };
    if no_wait {
        return Ok(text);
    }
    progress(&text);
    let is_connected_node =
        find_leaving(&before).is_some_and(|leaving| leaving.node == before.reporting_node);
    let mut reported = None;
    loop {
        tokio::time::sleep(LEAVE_POLL_INTERVAL).await;
        match connection.status(false).await {
            Ok(status) => match find_leaving(&status) {
                None => return Ok("the node has left the cluster".to_owned()),
                Some(left) if reported != Some((left.replicas, left.leaders)) => {
                    reported = Some((left.replicas, left.leaders));
                    progress(&format!(
                        "{} replicas and {} leaders left to move",
                        left.replicas, left.leaders
                    ));
                }
                Some(_) => {}
            },
            // The connected node stops once it has left.
            Err(_) if is_connected_node => return Ok("the node has left the cluster and stopped".to_owned()),
            Err(problem) => return Err(problem),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        cluster: ClusterArgs,
    }

    #[test]
    fn the_command_line_definition_is_valid() {
        Line::command().debug_assert();
    }

    #[test]
    fn the_node_of_a_command_differs_from_the_connected_node() {
        for command in ["forget b", "leave b", "drain b", "transfer 3 b"] {
            let words = ["cluster"].into_iter().chain(command.split(' '));
            let Line { cluster } = Line::try_parse_from(words).unwrap();
            assert!(!cluster.access.has_node_option() && cluster.peer.is_none(), "{command}");
            let options = ["cluster", "--node", "http://c:15672", "--peer", "c:25682", "--output", "json"];
            let words = options.into_iter().chain(command.split(' '));
            let Line { cluster } = Line::try_parse_from(words).unwrap();
            assert!(cluster.access.has_node_option(), "{command}");
            assert_eq!(cluster.peer.as_deref(), Some("c:25682"), "{command}");
            assert_eq!(cluster.access.output, Output::Json, "{command}");
        }
    }

    #[test]
    fn options_select_the_connection() {
        let connection = |options: &str| {
            let words = ["cluster", "status"].into_iter().chain(options.split_whitespace());
            connection(&Line::try_parse_from(words).unwrap().cluster).unwrap()
        };
        assert!(matches!(connection(""), Connection::Http(_)));
        assert!(matches!(connection("--node http://c:15672"), Connection::Http(_)));
        assert!(matches!(connection("--node http://c:15672 --data-dir d"), Connection::Http(_)));
        assert!(matches!(connection("--data-dir d"), Connection::Direct(RequestTarget::Directory(_))));
        assert!(matches!(connection("--peer c:25682"), Connection::Direct(RequestTarget::Address(..))));
    }
}
