//! Named delayed messages and transactional messages, also while their leader is killed.

use serde_json::json;

use super::http_api::{self, eventually};
use super::nodes::Nodes;
use super::{alone, program, rounds};
use crate::support::waiting::*;
use crate::support::waiting_load::Scenario;
use crate::support::wire::{Dial, HttpApi};

const SMALL_BUFFERS: [(&str, &str); 2] =
    [("WARREN_MEMORY__MESSAGES_BYTES", "1048576"), ("WARREN_LIMITS__MAILBOX_BYTES", "65536")];

fn start() -> Nodes {
    let mut nodes = Nodes::not_started(3);
    (0..3).for_each(|index| nodes.start_program(index, &program(), &SMALL_BUFFERS));
    nodes.await_healthy();
    nodes
}

/// Returns the node with samples of a metric, which only the leader has.
fn leader(nodes: &Nodes, metric: &str) -> usize {
    let has_samples = |address: &String| {
        let text = ureq::get(format!("http://{address}/metrics"))
            .call()
            .and_then(|mut page| page.body_mut().read_to_string());
        text.is_ok_and(|text| text.contains(&format!("{metric}{{")))
    };
    eventually("a leader", || nodes.metrics().iter().position(has_samples))
}

/// Kills the leader, and restarts it when another node has taken over.
fn replace_leader(nodes: &mut Nodes, metric: &str) {
    let index = leader(nodes, metric);
    nodes.kill(index);
    leader(nodes, metric);
    nodes.start_program(index, &program(), &SMALL_BUFFERS);
    nodes.await_healthy();
}

fn scenario(nodes: &Nodes) -> Scenario {
    Scenario::new(nodes.addresses(), HttpApi::at(&nodes.management()[0]), 3 * rounds())
}

#[test]
fn bank_transfers_match_the_database_when_leaders_are_killed() {
    let _alone = alone();
    let mut nodes = start();
    scenario(&nodes).bank_transfers(|| replace_leader(&mut nodes, "warren_half_messages"));
}

#[test]
fn confirmed_cancellations_hold_when_leaders_are_killed() {
    let _alone = alone();
    let mut nodes = start();
    scenario(&nodes).cancellations(|| replace_leader(&mut nodes, "warren_delayed_messages"));
}

/// The commits fill the connection to a group, which their messages need too.
#[test]
fn many_commits_do_not_block_their_own_messages() {
    let _alone = alone();
    let nodes = start();
    let conn = Dial::to(&nodes.addresses()[0]).open();
    let ch = conn.channel(1);
    shop(ch, "direct", HOUR_MS, HOUR_MS).ok();
    let one_in_each_group = ["a", "b", "c", "d"];
    one_in_each_group.iter().for_each(|queue| bind_new(ch, queue, "quorum", "shop"));
    let conn = Dial::to(&nodes.addresses()[leader(&nodes, "warren_half_messages")]).open();
    all_acked(&conn, 0..3000, |ch, id| prepare(ch, id, id));
    all_acked(&conn, 0..3000, |ch, id| resolve(ch, "commit", id));
    one_in_each_group.iter().for_each(|queue| ch.await_ready(queue, 3000));
}

#[test]
fn the_next_leader_knows_outcomes_and_check_counts() {
    let _alone = alone();
    let mut nodes = start();
    let conn = Dial::to(&nodes.addresses()[0]).open();
    let ch = confirming(&conn, 1);
    shop(ch, "direct", 1, 1).arg("x-transaction-check-max", 3).ok();
    bind_new(ch, "q", "quorum", "shop");
    all_acked(&conn, 0..3, |ch, id| prepare(ch, id, id));
    acked(ch, resolve(ch, "commit", "0"));
    acked(ch, resolve(ch, "rollback", "1"));
    let first = leader(&nodes, "warren_half_messages");
    nodes.kill(first);
    for index in [(first + 1) % 3, (first + 2) % 3] {
        let api = http_api::HttpApi::at(&nodes.management()[index]);
        let in_doubt = || api.get("/exchanges/%2F/shop/transactions?state=in_doubt").1["messages"][0].clone();
        let half = eventually("a message in doubt", || Some(in_doubt()).filter(|half| !half.is_null()));
        assert_eq!((&half["transaction_id"], &half["checks"]), (&json!("2"), &json!(3)));
        let conn = Dial::to(&nodes.addresses()[index]).open();
        let ch = confirming(&conn, 1);
        for (action, id, reason) in [
            ("rollback", "0", "ALREADY_COMMITTED"),
            ("commit", "1", "ALREADY_ROLLED_BACK"),
            ("commit", "9", "NO_HALF_MESSAGE"),
        ] {
            let ask =
                || Some(response(ch, resolve(ch, action, id).mandatory())).filter(|text| text != "nack");
            assert_eq!(eventually("a reason", ask), format!("{reason} nack"));
        }
    }
    let other = (first + 1) % 3;
    let api = http_api::HttpApi::at(&nodes.management()[other]);
    let commit = || api.request("POST", "/exchanges/%2F/shop/transactions/2/commit", &json!({})).0;
    eventually("the commit", || (commit() == 204).then_some(()));
    eventually("both messages", || (api.get("/queues/%2F/q/messages").1["scanned"] == 2).then_some(()));
}
