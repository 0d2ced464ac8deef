//! Disks that need long for a sync. A preloaded library delays or holds the syncs of a node while a file exists.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::runtime::Runtime;

use super::declarations::{declare, is_confirmed, open};
use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use super::program;

/// Below `storage.stall_timeout_ms`, and long enough to tell a wait for the disk from a busy machine.
pub(super) const SYNC: Duration = Duration::from_secs(2);
/// One queue for each group.
const QUEUES: [&str; 4] = ["a", "b", "c", "d"];

const LIBRARY: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

static int call_late(const char *name, int file) {
    if (!access(getenv("SLOW_DISK_FLAG"), F_OK)) sleep(SECONDS);
    while (!access(getenv("STALLED_DISK_FLAG"), F_OK)) usleep(10000);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(file);
}
int fsync(int file) { return call_late("fsync", file); }
int fdatasync(int file) { return call_late("fdatasync", file); }
"#;

/// Returns the file whose existence makes the disk of a node slow.
pub(super) fn flag(nodes: &Nodes, index: usize) -> PathBuf {
    nodes.dir().join(format!("slow{index}"))
}

/// Returns the file during whose existence no sync of a node ends.
pub(super) fn stall_flag(nodes: &Nodes, index: usize) -> PathBuf {
    nodes.dir().join(format!("stalled{index}"))
}

/// Starts three nodes with the library and these environment variables, and waits until the cluster is healthy.
pub(super) fn start_with_library(settings: &[(&str, &str)]) -> Nodes {
    let mut nodes = Nodes::not_started(3);
    let (source, library) = (nodes.dir().join("slow.c"), nodes.dir().join("slow.so"));
    std::fs::write(&source, LIBRARY).expect("a file");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", &format!("-DSECONDS={}", SYNC.as_secs()), "-o"]);
    assert!(compiler.args([&library, &source]).arg("-ldl").status().expect("cc runs").success());
    for index in 0..nodes.count() {
        let [library, slow, stalled] = [&library, &flag(&nodes, index), &stall_flag(&nodes, index)]
            .map(|path| path.display().to_string());
        let variables =
            [("LD_PRELOAD", &*library), ("SLOW_DISK_FLAG", &slow), ("STALLED_DISK_FLAG", &stalled)];
        nodes.start_program(index, &program(), &[&variables, settings].concat());
    }
    nodes.await_healthy();
    nodes
}

/// Starts three nodes with the library, and waits until each leads a group with a queue.
fn start(runtime: &Runtime) -> Nodes {
    let nodes = start_with_library(&[]);
    runtime.block_on(async {
        let (_connection, channel) = open(&nodes.addresses()[0]).await;
        for queue in QUEUES {
            declare(&channel, queue).await;
        }
    });
    eventually("balanced leaders", || {
        let is_balanced = |node: &Value| node["leaders"] == 1 || node["leaders"] == 2;
        status(&nodes)["nodes"].as_array()?.iter().all(is_balanced).then_some(())
    });
    nodes
}

fn status(nodes: &Nodes) -> Value {
    HttpApi::at(&nodes.management()[0]).get("/cluster").1
}

/// Returns the status of the node with this index.
fn status_of(nodes: &Nodes, index: usize) -> Option<Value> {
    let name = format!("node{}", index + 1);
    status(nodes)["nodes"].as_array()?.iter().find(|node| node["name"] == name).cloned()
}

/// Returns the median time of five runs, so that a single pause of the machine does not count.
async fn median_time(mut action: impl AsyncFnMut(usize)) -> Duration {
    let mut times = Vec::new();
    for run in 0..5 {
        let started = Instant::now();
        action(run).await;
        times.push(started.elapsed());
    }
    times.sort();
    times[2]
}

#[test]
fn one_slow_disk_is_reported_and_delays_neither_confirms_nor_declarations() {
    let runtime = Runtime::new().expect("a runtime");
    let mut nodes = start(&runtime);
    // The leader of the metadata group is the hardest case, because it also runs the planner.
    let slow = eventually("the leader of the metadata group", || {
        let leader = status(&nodes)["groups"][0]["leader"].clone();
        (0..3).find(|index| status_of(&nodes, *index).is_some_and(|node| node["node"] == leader))
    });
    std::fs::write(flag(&nodes, slow), "").expect("a file");
    let check_declarations = async |through: usize, prefix: &str| {
        let (_connection, channel) = open(&nodes.addresses()[through]).await;
        let time =
            median_time(async |run| _ = declare(&channel, &format!("{prefix}{through}.{run}")).await).await;
        assert!(time < SYNC / 2, "a declaration through node {} takes {time:?}", through + 1);
    };
    runtime.block_on(check_declarations((slow + 1) % 3, "early"));
    eventually("the slow node to lose its leaders", || {
        status_of(&nodes, slow).filter(|node| node["has_slow_disk"] == true && node["leaders"] == 0)
    });
    nodes.await_log(slow, "the disk of this node is much slower");
    let report = nodes.command(0, &["status", "--wait", "1"]).expect_err("the cluster is not healthy");
    assert!(report.contains("slow disk"), "{report}");
    runtime.block_on(async {
        // The clients of the slow node itself do not wait for its disk either.
        for through in 0..3 {
            check_declarations(through, "late").await;
            let (_connection, channel) = open(&nodes.addresses()[through]).await;
            for queue in QUEUES {
                let time = median_time(async |_| assert!(is_confirmed(&channel, queue).await)).await;
                assert!(time < SYNC / 2, "a confirm of {queue} through node {} takes {time:?}", through + 1);
            }
        }
        let (_connection, channel) = open(&nodes.addresses()[slow]).await;
        declare(&channel, "last").await;
    });
    // The node has applied declarations that its disk does not have yet. It must start all the same.
    nodes.kill(slow);
    nodes.start_node(slow);
    nodes.await_healthy();
    assert_eq!(HttpApi::at(&nodes.management()[slow]).get("/queues/%2f/last").0, 200);
    eventually("the node to lead again", || status_of(&nodes, slow).filter(|node| node["leaders"] != 0));
}

#[test]
fn a_cluster_of_equally_slow_disks_keeps_working() {
    let runtime = Runtime::new().expect("a runtime");
    let nodes = start(&runtime);
    (0..3).for_each(|index| std::fs::write(flag(&nodes, index), "").expect("a file"));
    runtime.block_on(async {
        let (_connection, channel) = open(&nodes.addresses()[1]).await;
        declare(&channel, "new").await;
        for queue in QUEUES {
            assert!(is_confirmed(&channel, queue).await);
        }
    });
    for index in 0..3 {
        assert!(!nodes.log_of(index).contains("much slower"), "node {} counts as slow", index + 1);
    }
}
