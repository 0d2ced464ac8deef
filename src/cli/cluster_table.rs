//! The output of `warren cluster status` as text.

use warren_server::{ClusterStatus, GroupMember, GroupOverview, NodeStatus, QueueOverview};

use super::access::Output;
use super::output::text_table;
use super::terminal::Line;

const NODE_COLUMNS: [&str; 8] =
    ["node", "state", "leaders", "replicas", "zone", "address", "client address", "version"];
const GROUP_COLUMNS: [&str; 7] =
    ["group", "leader", "queues", "in sync", "lag entries", "lag bytes", "members"];
const QUEUE_COLUMNS: [&str; 7] = ["vhost", "queue", "group", "leader", "in sync", "lag entries", "members"];

/// Returns the status as text or as tab-separated lines. Tables fit `width`.
pub(crate) fn status_lines(status: &ClusterStatus, output: Output, width: Option<usize>) -> Vec<Line> {
    let up = status.nodes.iter().filter(|node| node.is_up).count();
    let is_leaderless = status.groups.iter().any(|group| !group.has_leader());
    let mut lines = Vec::new();
    if output == Output::Text {
        let cluster = if status.cluster.is_empty() {
            "no cluster".to_owned()
        } else {
            format!("cluster {}", status.cluster)
        };
        lines.push(format!("{cluster}: {up} of {} nodes up", status.nodes.len()));
        if is_leaderless && up * 2 <= status.nodes.len() {
            lines.push(
                "no majority: replicated queues are unavailable until more nodes are up, their data is still \
                 on disk"
                    .to_owned(),
            );
        }
        for node in status.nodes.iter().filter(|node| node.is_up && node.has_slow_disk) {
            lines.push(format!(
                "the disk of node '{}' takes {} ms per write or sync, much longer than on the other nodes: \
                 check or replace it",
                node.name, node.disk_delay_ms
            ));
        }
        lines.push(version_line(status));
        lines.push(String::new());
    }
    let mut lines: Vec<_> = lines.iter().map(|line| Line::text(line)).collect();
    let nodes: Vec<_> = status.nodes.iter().map(|node| node_row(node, is_leaderless)).collect();
    let groups: Vec<_> = status.groups.iter().map(|group| group_cells(status, group).to_vec()).collect();
    let mut sections = vec![(NODE_COLUMNS.as_slice(), nodes), (GROUP_COLUMNS.as_slice(), groups)];
    if !status.queues.is_empty() {
        let row = |queue: &QueueOverview| {
            let unknown = GroupOverview { group: queue.group, ..GroupOverview::default() };
            let group = status.groups.iter().find(|group| group.group == queue.group).unwrap_or(&unknown);
            let [group, leader, _, in_sync, lag, _, members] = group_cells(status, group);
            vec![queue.vhost.clone(), queue.name.clone(), group, leader, in_sync, lag, members]
        };
        sections.push((QUEUE_COLUMNS.as_slice(), status.queues.iter().map(row).collect()));
    }
    for (at, (columns, rows)) in sections.iter().enumerate() {
        if at > 0 {
            lines.push(Line::text(""));
        }
        if output == Output::Text {
            lines.extend(text_table(columns, rows, width, true).lines.iter().map(|line| Line::text(line)));
        } else {
            lines.push(Line::cells(columns));
            lines.extend(rows.iter().map(|row| Line::cells(row)));
        }
    }
    lines
}

fn version_line(status: &ClusterStatus) -> String {
    let line = format!("cluster version {}", status.version());
    if status.conversion().is_some() {
        let reason = status.conversion_obstacle().map(|obstacle| format!("; {obstacle}")).unwrap_or_default();
        let state = match status.has_conversion_begun() {
            true => "the conversion of the data has begun, and only copies lead back to the earlier release",
            false => "no client is admitted until the data is converted",
        };
        return format!("{line} ({state}{reason})");
    }
    match (status.next_version(), status.finalize_in_s()) {
        (Ok(None), _) => line,
        (Ok(Some(next)), Some(seconds)) => {
            format!(
                "{line} (all nodes support {next}, which takes effect within {} min)",
                seconds.div_ceil(60).max(1)
            )
        }
        (Ok(Some(next)), None) => {
            format!("{line} (all nodes support {next}: run `warren cluster finalize-upgrade`)")
        }
        (Err(problem), _) => format!("{line} ({problem})"),
    }
}

/// Returns the row of a node. While a group has no leader, its members are unknown, so a count of 0 replicas
/// may be wrong.
fn node_row(node: &NodeStatus, is_leaderless: bool) -> Vec<String> {
    let state = match node {
        NodeStatus { is_up: false, .. } => "down",
        NodeStatus { is_leaving: true, .. } => "leaving",
        NodeStatus { is_draining: true, .. } => "draining",
        NodeStatus { has_slow_disk: true, .. } => "slow disk",
        _ => "up",
    };
    vec![
        node.name.clone(),
        state.to_owned(),
        node.leaders.to_string(),
        if is_leaderless && node.replicas == 0 { "-".to_owned() } else { node.replicas.to_string() },
        or_dash(node.zone.as_deref().unwrap_or_default()),
        or_dash(&node.address),
        or_dash(&node.client_address),
        or_dash(&node.version),
    ]
}

fn group_cells(status: &ClusterStatus, group: &GroupOverview) -> [String; 7] {
    let name = |node: u16| {
        let found = status.nodes.iter().find(|known| known.node == node);
        found.map_or_else(|| node.to_string(), |known| known.name.clone())
    };
    let number = if group.group == 0 { "0 (metadata)".to_owned() } else { group.group.to_string() };
    if !group.has_leader() {
        return [&number, "none", "-", "-", "-", "-", "-"].map(str::to_owned);
    }
    let member = |member: &GroupMember| match member {
        GroupMember { is_receiving_snapshot: true, .. } => {
            format!("{} (receiving snapshot)", name(member.node))
        }
        GroupMember { is_voter: false, .. } => format!("{} (new)", name(member.node)),
        _ => name(member.node),
    };
    let members: Vec<_> = group.members.iter().map(member).collect();
    let in_sync = group.in_sync().count();
    let (lag_entries, lag_bytes) = group.lag();
    [
        number,
        name(group.leader),
        group.queues.to_string(),
        format!("{in_sync} of {}", group.members.len()),
        lag_entries.to_string(),
        lag_bytes.to_string(),
        members.join(", "),
    ]
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_text(status: &ClusterStatus, output: Output, width: Option<usize>) -> String {
        status_lines(status, output, width).iter().map(Line::as_str).collect::<Vec<_>>().join("\n")
    }

    fn status() -> ClusterStatus {
        let node = |node: u16, is_up| NodeStatus {
            node,
            name: format!("node{node}"),
            address: format!("127.0.0.1:{}", 25681 + node),
            client_address: format!("127.0.0.1:{}", 5671 + node),
            is_up,
            version: if is_up { "0.1.0".to_owned() } else { String::new() },
            leaders: u64::from(is_up),
            replicas: 2,
            ..NodeStatus::default()
        };
        let member = |node, is_voter, is_in_sync, lag_entries| GroupMember {
            node,
            is_voter,
            is_in_sync,
            lag_entries,
            lag_bytes: lag_entries * 100,
            is_receiving_snapshot: false,
        };
        let led = GroupOverview {
            group: 1,
            leader: 2,
            term: 3,
            commit_index: 9,
            queues: 4,
            members: vec![member(1, true, true, 0), member(2, true, true, 0), member(3, false, false, 12)],
            members_version: 5,
            requested_replicas: 0,
        };
        ClusterStatus {
            is_moving_replicas: false,
            cluster: "00000000000000aa".to_owned(),
            reporting_node: 1,
            replicas: 3,
            nodes: vec![node(1, true), node(2, true), node(3, false)],
            groups: vec![GroupOverview::default(), led],
            queues: vec![QueueOverview { vhost: "/".to_owned(), name: "orders".to_owned(), group: 1 }],
        }
    }

    #[test]
    fn the_text_shows_nodes_groups_and_queues() {
        let expected = "\
cluster 00000000000000aa: 2 of 3 nodes up
cluster version 1

node   state  leaders  replicas  zone  address          client address  version
node1  up     1        2         -     127.0.0.1:25682  127.0.0.1:5672  0.1.0
node2  up     1        2         -     127.0.0.1:25683  127.0.0.1:5673  0.1.0
node3  down   0        2         -     127.0.0.1:25684  127.0.0.1:5674  -

group         leader  queues  in sync  lag entries  lag bytes  members
0 (metadata)  none    -       -        -            -          -
1             node2   4       2 of 3   12           1200       node1, node2, node3 (new)

vhost  queue   group  leader  in sync  lag entries  members
/      orders  1      node2   2 of 3   12           node1, node2, node3 (new)";
        assert_eq!(status_text(&status(), Output::Text, None), expected);
        let tsv = status_text(&status(), Output::Tsv, None);
        assert!(tsv.starts_with("node\tstate\t") && tsv.contains("\nnode1\tup\t1\t2\t"), "{tsv}");
    }

    #[test]
    fn without_a_majority_the_text_says_where_the_data_is() {
        let mut status = status();
        status.groups.truncate(1);
        status.queues.clear();
        for (node, is_up) in status.nodes.iter_mut().zip([true, false, false]) {
            (node.is_up, node.leaders, node.replicas) = (is_up, 0, 0);
        }
        let expected = "\
cluster 00000000000000aa: 1 of 3 nodes up
no majority: replicated queues are unavailable until more nodes are up, their data is still on disk
cluster version 1

node   state  leaders  replicas  zone  address          client address  version
node1  up     0        -         -     127.0.0.1:25682  127.0.0.1:5672  0.1.0
node2  down   0        -         -     127.0.0.1:25683  127.0.0.1:5673  0.1.0
node3  down   0        -         -     127.0.0.1:25684  127.0.0.1:5674  -

group         leader  queues  in sync  lag entries  lag bytes  members
0 (metadata)  none    -       -        -            -          -";
        assert_eq!(status_text(&status, Output::Text, None), expected);
    }

    #[test]
    fn a_node_without_a_cluster_is_described_as_such() {
        let mut status = status();
        status.cluster.clear();
        status.nodes.truncate(1);
        status.nodes[0].address.clear();
        let text = status_text(&status, Output::Text, None);
        assert!(text.starts_with("no cluster: 1 of 1 nodes up\n"), "{text}");
        assert!(text.contains("  -        127.0.0.1:5672 "), "{text}");
    }
}
