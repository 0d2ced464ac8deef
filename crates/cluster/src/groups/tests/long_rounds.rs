//! Inputs that may keep a leader busy for longer than the election timeout.

use super::cluster::{Session, TestCluster, publish};

#[test]
fn a_leader_sends_heartbeats_beside_its_rounds_after_a_burst_of_small_messages() {
    for (count, is_burst) in [(1_000, false), (40_000, true)] {
        let mut cluster = TestCluster::new();
        let (queue, leader) = (cluster.declare("q"), cluster.leader());
        let mut inputs = Vec::new();
        Session::new(leader).request(&cluster, leader, queue, publish(&vec!["m"; count]));
        let task = &mut cluster.nodes.get_mut(&leader).unwrap().task;
        task.mailbox.take(&mut inputs);
        task.note_message_count(&inputs);
        assert_eq!(task.long_rounds_until_ms > task.now_ms, is_burst);
    }
}
