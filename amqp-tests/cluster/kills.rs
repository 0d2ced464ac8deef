//! Killed, paused and restarted processes.

use std::time::{Duration, Instant};

use super::load::Load;
use super::nodes::Nodes;
use super::rounds;
use crate::support::wait::is_long;

/// Maximum time without a confirm after a kill. One second on an idle machine; other tests may be running
/// here.
const GAP_MAX: Duration = Duration::from_secs(5);

#[test]
fn confirmed_messages_survive_killed_nodes() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    for round in 0..rounds() * 6 {
        let index = round % nodes.count();
        load.kill_and_restart(&mut nodes, index);
    }
    let gaps = load.finish();
    assert!(gaps.iter().all(|(_, gap)| *gap < GAP_MAX), "{gaps:?}");
}

/// Durations of the pauses in seconds; the longest only with `scripts/test --long`.
fn pause_durations() -> Vec<u64> {
    let longest = is_long().then_some(30);
    std::iter::repeat_n([1, 2, 4, 8], rounds()).flatten().chain(longest).collect()
}

#[test]
fn confirmed_messages_survive_paused_nodes() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    for (round, seconds) in pause_durations().into_iter().enumerate() {
        let index = round % nodes.count();
        load.fault("pause");
        nodes.signal(index, "STOP");
        let start_time = Instant::now();
        if seconds > 4 {
            // Long enough for other nodes to become leaders.
            load.await_progress();
        }
        std::thread::sleep(Duration::from_secs(seconds).saturating_sub(start_time.elapsed()));
        nodes.signal(index, "CONT");
        load.await_progress();
        load.await_healthy(&mut nodes);
    }
    load.finish();
}

#[test]
fn confirmed_messages_survive_killing_all_nodes() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    for _ in 0..rounds() {
        load.await_progress();
        load.fault("power loss");
        (0..nodes.count()).for_each(|index| nodes.kill(index));
        (0..nodes.count()).for_each(|index| nodes.start_node(index));
        load.await_healthy(&mut nodes);
    }
    load.finish();
}

#[test]
fn confirmed_messages_survive_a_rolling_restart() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    for index in 0..nodes.count() {
        load.fault("restart");
        nodes.stop(index);
        nodes.start_node(index);
        load.await_healthy(&mut nodes);
    }
    let gaps = load.finish();
    assert!(gaps.iter().all(|(_, gap)| *gap < GAP_MAX), "{gaps:?}");
}

#[test]
fn a_normal_start_logs_no_warnings() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    for index in 0..nodes.count() {
        let log = nodes.log_of(index);
        let warnings: Vec<_> =
            log.lines().filter(|line| line.contains(" WARN ") || line.contains(" ERROR ")).collect();
        assert!(warnings.is_empty(), "node {}: {warnings:#?}", index + 1);
    }
}
